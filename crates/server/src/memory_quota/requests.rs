//! Memory of requests, from before they are read until they are answered.
//!
//! Most are small beside what there is for all, and have it together. Of the others there is one at a time, whatever its size: so
//! one that comes slowly holds up only its like.

use std::pin::pin;

use proto::{Entering, Need, Room};
use tokio::time::timeout;

use super::{Held, LOOK, MemoryQuota};

/// What a key of a request takes beside its bytes: decoded, in stored form, and as a change.
const FIELD_BYTES: usize = 256;

/// Has large requests wait for their part of `bytes_max`, and for as much again in decoded form. `answers` knows the clients that
/// take no answers: their streams stand still, and hold the room of their requests.
pub(crate) fn entering(bytes_max: usize, answers: MemoryQuota) -> Entering {
    let quotas = || (MemoryQuota::new(bytes_max), MemoryQuota::new(1));
    let (received, decoded) = (quotas(), quotas());
    Entering::counted(move |need| {
        let ((together, alone), bytes) = match need {
            Need::Bytes(bytes) => (&received, bytes),
            Need::Fields(fields) => (&decoded, fields * FIELD_BYTES),
        };
        let quota = if bytes <= bytes_max / 4 { together } else { alone }.clone();
        let answers = answers.clone();
        async move {
            let room = reserve(&quota, bytes, &answers).await;
            // To read it, and to do what it says, takes long.
            runtime::aside::turn().await;
            Box::new(room) as Room
        }
    })
}

/// Waits for `bytes` of `quota`, and meanwhile ends the connections whose `answers` do not leave.
async fn reserve(quota: &MemoryQuota, bytes: usize, answers: &MemoryQuota) -> Held {
    let mut reserving = pin!(quota.reserve(bytes));
    loop {
        match timeout(LOOK, &mut reserving).await {
            Ok(room) => return room,
            Err(_) => answers.end_stuck_connections(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{super::Connection, *};

    #[tokio::test(start_paused = true)]
    async fn a_waiting_request_ends_a_connection_that_takes_no_answers() {
        const ALL: usize = 1 << 20;
        let (requests, answers) = (MemoryQuota::new(ALL), MemoryQuota::new(ALL));
        let room = reserve(&requests, ALL, &answers).await;
        let stuck = Connection::new().serve(async {
            let _held = (room, answers.count(vec![0; ALL / 2].into()));
            tokio::time::sleep(60 * LOOK).await;
        });
        let (served, room) = tokio::join!(stuck, reserve(&requests, ALL, &answers));
        assert_eq!((served, room.bytes(), answers.held()), (None, ALL, 0));
    }
}

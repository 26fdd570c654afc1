//! Memory of requests, from before they are read until they are answered.
//!
//! Most are small beside what there is for all, and have it together. Of the others there is one at a time, whatever its size: so
//! one that comes slowly holds up only its like.
//!
//! Requests of medium size have a quota of their own, so that they never queue behind large ones. Each connection may also have
//! one of them beyond that quota: a client that floods the store, or stands still, does not stop the others.

use std::sync::Arc;

use proto::{Backlog, Entering, Need, Room};
use types::limits;

use super::{Connection, MemoryQuota, resident};

/// Has requests wait for their part of `bytes_max`, and for as much again in decoded form. Unary calls that wait may take
/// `backlog_bytes`.
pub fn entering(bytes_max: usize, backlog_bytes: usize, answers: MemoryQuota) -> Entering {
    let quotas = Arc::new(Quotas::new(bytes_max, answers));
    let backlog = Backlog::new(backlog_bytes, limits::GRPC_REQUEST_WINDOW_BYTES as usize);
    Entering::counted(backlog, move |need| Arc::clone(&quotas).room(need))
}

struct Quotas {
    bytes_max: usize,
    /// For large requests that share the memory, and for those that have it alone.
    received: [MemoryQuota; 2],
    decoded: [MemoryQuota; 2],
    medium: MemoryQuota,
    /// Knows the clients that take no answers: their streams stand still, and hold the room of their requests.
    answers: MemoryQuota,
}

impl Quotas {
    fn new(bytes_max: usize, answers: MemoryQuota) -> Quotas {
        let large = || [bytes_max, 1].map(MemoryQuota::new);
        let medium = MemoryQuota::new(bytes_max);
        Quotas { bytes_max, received: large(), decoded: large(), medium, answers }
    }

    async fn room(self: Arc<Self>, need: Need) -> Room {
        match need {
            Need::Bytes(bytes) => self.large(&self.received, bytes).await,
            Need::Fields(fields) => self.large(&self.decoded, fields * Need::FIELD_BYTES).await,
            Need::Medium(bytes) => tokio::select! {
                biased;
                Some(own) = Connection::own_room() => Box::new(own) as Room,
                shared = self.medium.reserve(bytes, &self.answers) => Box::new(shared),
            },
        }
    }

    async fn large(&self, [together, alone]: &[MemoryQuota; 2], bytes: usize) -> Room {
        let quota = if bytes <= self.bytes_max / 4 { together } else { alone };
        let room = quota.reserve(bytes, &self.answers).await;
        resident::pace(bytes).await;
        // To read it, and to do what it says, takes long.
        runtime::aside::turn().await;
        Box::new(room)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::{super::LOOK, *};

    const ALL: usize = 1 << 20;

    #[tokio::test]
    async fn a_flood_of_medium_requests_waits_and_other_connections_go_on() {
        let quotas = Arc::new(Quotas::new(ALL, MemoryQuota::new(ALL)));
        let at_once = |need| Arc::clone(&quotas).room(need).now_or_never();
        let flood = async || -> Vec<Room> {
            (0..100).map_while(|_| at_once(Need::Medium(ALL / 4))).collect()
        };
        let first = Connection::new().serve(flood()).await.unwrap();
        let second = Connection::new().serve(flood()).await.unwrap();
        assert_eq!((first.len(), second.len()), (1 + 4, 1));
        assert!(at_once(Need::Bytes(ALL / 4)).is_some());
        drop(first);
        assert_eq!(quotas.medium.held(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiting_request_ends_a_connection_that_takes_no_answers() {
        let (requests, answers) = (MemoryQuota::new(ALL), MemoryQuota::new(ALL));
        let room = requests.reserve(ALL, &answers).await;
        let stuck = Connection::new().serve(async {
            let _held = (room, answers.count(vec![0; ALL / 2].into()));
            tokio::time::sleep(60 * LOOK).await;
        });
        let (served, room) = tokio::join!(stuck, requests.reserve(ALL, &answers));
        assert_eq!((served, room.bytes(), answers.held()), (None, ALL, 0));
    }
}

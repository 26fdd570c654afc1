//! Memory quotas for requests. A request is charged from before it is read until its response is
//! sent.
//!
//! Large requests of up to a quarter of the quota share it. Requests above that size are admitted
//! one at a time, whatever their size, so a slow upload only delays other oversized requests.
//!
//! Medium-sized requests have their own quota and never queue behind large ones. Each connection
//! may also have one medium-sized request in flight beyond that quota. A client that floods the
//! store or stalls therefore cannot block other clients.

use std::sync::Arc;

use proto::{Backlog, Entering, Need, Room};
use types::limits;

use super::{Connection, MemoryQuota, resident};

/// Creates the admission control for requests. Received requests share `bytes_max` bytes, and their
/// decoded forms share another `bytes_max`. Queued unary calls may buffer up to `backlog_bytes`.
pub fn entering(bytes_max: usize, backlog_bytes: usize, answers: MemoryQuota) -> Entering {
    let quotas = Arc::new(Quotas::new(bytes_max, answers));
    let backlog = Backlog::new(backlog_bytes, limits::GRPC_REQUEST_WINDOW_BYTES as usize);
    Entering::counted(backlog, move |need| Arc::clone(&quotas).room(need))
}

struct Quotas {
    bytes_max: usize,
    /// Two quotas: one that large requests share, and one that admits oversized requests one at a
    /// time.
    received: [MemoryQuota; 2],
    decoded: [MemoryQuota; 2],
    medium: MemoryQuota,
    /// Used to find and close connections whose clients do not read responses. Their stalled
    /// streams also hold request memory.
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
        // Reading and processing a large request is slow, so move to the large-request pool.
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

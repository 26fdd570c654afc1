//! Memory quotas for requests. A request reserves memory before it is read, and releases the memory
//! when its response is sent.
//!
//! Large requests share one quota, of which no client gets all (see `budget.rs`). A slow upload
//! therefore delays only its own client and oversized requests.
//!
//! Medium-sized requests have their own quota and never queue behind large requests. In addition,
//! each connection may have one medium-sized request in flight that does not count against this
//! quota. A client that floods the store or stalls therefore cannot block other clients.

use std::sync::Arc;

use proto::{Backlog, MemoryDemand, Permit, RequestQuota};
use types::limits;

use super::{Connection, MemoryQuota, resident};

/// Creates the admission control for requests. The encoded bytes of large requests are limited to
/// `bytes_max` in total, and their decoded messages to another `bytes_max`. Unary calls that are
/// waiting for a permit may buffer up to `backlog_bytes` in total, and `window_bytes` each.
pub fn request_quota(
    bytes_max: usize,
    mut backlog_bytes: usize,
    window_bytes: u32,
    response_quota: MemoryQuota,
) -> RequestQuota {
    // With a larger stream window, a few waiting calls could exhaust their connection's window.
    if window_bytes > limits::GRPC_REQUEST_WINDOW_BYTES {
        backlog_bytes = backlog_bytes.min(limits::GRPC_REQUESTS_WINDOW_BYTES as usize / 2);
    }

    let quotas = Arc::new(Quotas::new(bytes_max, response_quota));
    let backlog = Backlog::new(backlog_bytes, window_bytes as usize);
    RequestQuota::new(backlog, move |demand| Arc::clone(&quotas).acquire(demand))
}

struct Quotas {
    /// The quotas for the encoded bytes of large requests, and for their decoded messages.
    received: MemoryQuota,
    decoded: MemoryQuota,
    medium: MemoryQuota,
    /// The response quota, used to find and close connections whose clients have stopped reading
    /// responses. Closing such a connection also frees the memory of its requests.
    response_quota: MemoryQuota,
}

impl Quotas {
    fn new(bytes_max: usize, response_quota: MemoryQuota) -> Quotas {
        let [received, decoded, medium] = [bytes_max; 3].map(MemoryQuota::new);
        Quotas { received, decoded, medium, response_quota }
    }

    async fn acquire(self: Arc<Self>, demand: MemoryDemand) -> Permit {
        match demand {
            MemoryDemand::Bytes(bytes) => self.acquire_large(&self.received, bytes).await,
            MemoryDemand::Fields(fields) => {
                self.acquire_large(&self.decoded, fields * MemoryDemand::FIELD_BYTES).await
            }
            MemoryDemand::Medium(bytes) => tokio::select! {
                biased;
                Some(permit) = Connection::dedicated_permit() => Box::new(permit) as Permit,
                shared = self.medium.reserve(bytes, &self.response_quota) => Box::new(shared),
            },
        }
    }

    async fn acquire_large(&self, quota: &MemoryQuota, bytes: usize) -> Permit {
        let permit = quota.reserve(bytes, &self.response_quota).await;
        resident::pace(bytes).await;
        // Reading and processing a large request is slow, so move to the large-request pool.
        runtime::offload::enter_heavy().await;
        Box::new(permit)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::{super::STUCK_CHECK_INTERVAL, *};

    const QUOTA_BYTES: usize = 1 << 20;

    #[tokio::test]
    async fn medium_request_flood_does_not_block_other_connections() {
        let quotas = Arc::new(Quotas::new(QUOTA_BYTES, MemoryQuota::new(QUOTA_BYTES)));
        let try_acquire = |demand| Arc::clone(&quotas).acquire(demand).now_or_never();
        let flood = async || -> Vec<Permit> {
            (0..100).map_while(|_| try_acquire(MemoryDemand::Medium(QUOTA_BYTES / 4))).collect()
        };
        let first = Connection::new(Connection::LOCAL).serve(flood()).await.unwrap();
        let second = Connection::new(([192, 0, 2, 1], 1).into()).serve(flood()).await.unwrap();
        assert_eq!((first.len(), second.len()), (1 + 3, 1 + 1));
        assert!(try_acquire(MemoryDemand::Bytes(QUOTA_BYTES / 4)).is_some());
        drop((first, second));
        assert_eq!(quotas.medium.reserved_bytes(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_request_closes_stuck_connection() {
        let requests = MemoryQuota::new(QUOTA_BYTES);
        let response_quota = MemoryQuota::new(QUOTA_BYTES);
        let permit = requests.reserve(QUOTA_BYTES, &response_quota).await;
        let stuck = Connection::new(Connection::LOCAL).serve(async {
            let _reservations = (permit, response_quota.charge(vec![0; QUOTA_BYTES / 2].into()));
            tokio::time::sleep(60 * STUCK_CHECK_INTERVAL).await;
        });
        let (served, permit) = tokio::join!(stuck, requests.reserve(QUOTA_BYTES, &response_quota));
        assert_eq!(
            (served, permit.bytes(), response_quota.reserved_bytes()),
            (None, QUOTA_BYTES, 0)
        );
    }
}

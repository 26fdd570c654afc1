//! Collects the locks for a lock scan response, subject to the memory quota.
//!
//! A response that does not fit in the quota fails instead of being truncated. Clients interpret a
//! response with fewer locks than the limit as the end of the region's locks.

use std::{future::Future, time::Duration};

use prost::Message as _;
use proto::kvrpcpb::LockInfo;
use rpc::admission::memory_quota::Reservation;
use storage::Error;
use txn::Lock;
use types::{Bytes, KeyRange};

use super::convert_txn::{SharedLockForm, found_lock, nest_holders};
use crate::kv::reads::Reads;

/// A page of locks, and the key to resume from.
type Page = (Vec<(Bytes, Lock)>, Option<Bytes>);

/// Lists up to `limit` locks in `range`, or all locks if `limit` is 0. `scan_page` is called for
/// each page with the remaining range and the remaining limit. A nested shared lock counts as one
/// lock. A flat list can exceed the limit to include all holders of its last key.
///
/// If the locks do not fit in the memory quota, drops the locks collected so far, waits for memory
/// and restarts the scan.
///
/// # Errors
/// Returns any error from `scan_page`. Also fails if no memory becomes available in time,
/// or if the locks can never fit in the quota.
pub(crate) async fn list<F>(
    reads: &Reads,
    timeout: Option<Duration>,
    range: KeyRange,
    limit: u32,
    form: SharedLockForm,
    mut scan_page: impl FnMut(KeyRange, usize) -> F,
) -> Result<Vec<LockInfo>, Error>
where
    F: Future<Output = Result<Page, Error>>,
{
    let limit = if limit == 0 { usize::MAX } else { limit as usize };
    let deadline = reads.deadline_after(timeout);
    let mut listed = FoundLocks::new(reads.memory().empty_reservation());
    let mut rest = range.clone();

    while listed.locks.len() < limit {
        let (found, next) = scan_page(rest.clone(), limit - listed.locks.len()).await?;
        listed.extend(found, form);

        // If the quota is exhausted, release the memory, wait for enough, and restart the scan.
        if !listed.reservation.grow(listed.bytes) {
            let bytes = listed.bytes;
            drop(listed);
            listed = FoundLocks::new(reads.wait_for_memory(bytes, deadline).await?);
            rest = range.clone();
            continue;
        }

        match next {
            Some(next) => rest.start = next,
            None => break,
        }
        tokio::task::yield_now().await;
    }
    Ok(listed.into_locks())
}

/// The locks collected so far, and their memory reservation.
#[derive(Debug)]
struct FoundLocks {
    locks: Vec<LockInfo>,
    bytes: usize,
    reservation: Reservation,
}

impl FoundLocks {
    fn new(reservation: Reservation) -> FoundLocks {
        FoundLocks { locks: Vec::new(), bytes: 0, reservation }
    }

    fn extend(&mut self, found: Vec<(Bytes, Lock)>, form: SharedLockForm) {
        let mut found = found.into_iter().peekable();
        while let Some((key, lock)) = found.next() {
            let lock = if lock.is_shared() && form == SharedLockForm::Nested {
                let mut holders = vec![found_lock((key.clone(), lock))];
                while let Some(holder) = found.next_if(|(next, _)| *next == key) {
                    holders.push(found_lock(holder));
                }
                self.bytes += holders.len() * size_of::<LockInfo>();
                nest_holders(holders)
            } else {
                found_lock((key, lock))
            };

            self.bytes += size_of::<LockInfo>() + lock.encoded_len();
            self.locks.push(lock);
        }
    }

    /// Returns the locks for the response, attaching the memory reservation to the last lock.
    fn into_locks(mut self) -> Vec<LockInfo> {
        if let Some(last) = self.locks.last_mut() {
            last.key = self.reservation.attach_to(std::mem::take(&mut last.key));
        }
        self.locks
    }
}

#[cfg(test)]
mod tests {
    use std::{
        future::{Ready, ready},
        pin::pin,
        sync::Arc,
        task::{Context, Poll, Waker},
    };

    use runtime::{Pool, sim::SimClock};
    use txn::LockKind;
    use types::{TimeStamp, limits};

    use super::*;
    use rpc::admission::memory_quota::MemoryQuota;

    /// Returns a scan function that yields `count` pages, each with 256 KiB of locks.
    fn pages(count: usize) -> impl FnMut(KeyRange, usize) -> Ready<Result<Page, Error>> {
        let key = Bytes::from(vec![b'k'; limits::KEY_BYTES_MAX]);
        // Each lock holds two maximum-size keys: the locked key and the primary.
        let lock = Lock::new(LockKind::Put, key.clone(), TimeStamp(1), 1);
        move |rest, _| {
            let next = Bytes::from(vec![0; rest.start.len() + 1]);
            let next = Some(next).filter(|next| next.len() < count);
            ready(Ok((vec![(key.clone(), lock.clone()); 16], next)))
        }
    }

    #[tokio::test]
    async fn scan_waits_for_quota_and_rejects_oversized_result() {
        let clock = Arc::new(SimClock::new(Duration::ZERO));
        let pool = Pool::start("reads", 1, 32, clock.clone()).unwrap();
        let quota = MemoryQuota::new(1 << 20);
        let timeout = Duration::from_secs(60);
        let admission = crate::kv::admission::Admission::for_test(clock.clone());
        let reads = Reads::new(pool, admission, clock, timeout, quota.clone());
        let mut cx = Context::from_waker(Waker::noop());

        let other_response = [(); 2].map(|()| quota.charge(vec![0; 600 << 10].into()));
        {
            let mut scan =
                pin!(list(&reads, None, KeyRange::all(), 0, SharedLockForm::Flat, pages(3)));
            // The scan yields after each page, so poll repeatedly to reach the quota wait.
            for _ in 0..4 {
                assert!(scan.as_mut().poll(&mut cx).is_pending());
            }
            assert_eq!(quota.reserved_bytes(), 1200 << 10, "a waiting scan should hold no memory");

            drop(other_response);
            let polled = testkit::eventually_blocking(
                "the scan finishes",
                || scan.as_mut().poll(&mut cx),
                Poll::is_ready,
            );
            let Poll::Ready(Ok(found)) = polled else { panic!("the scan failed: {polled:?}") };
            assert_eq!(found.len(), 3 * 16);
            assert!(quota.reserved_bytes() >= 3 << 18);
        }
        assert_eq!(quota.reserved_bytes(), 0);

        let rejected = list(&reads, None, KeyRange::all(), 0, SharedLockForm::Flat, pages(5)).await;
        assert!(matches!(rejected, Err(Error::ResponseTooLarge(_))), "{rejected:?}");
        reads.stop();
    }
}

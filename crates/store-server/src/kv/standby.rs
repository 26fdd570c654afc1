//! The write fence of a standby cluster. `scheduler/stores/standby.rs` describes how stores get the
//! token.
//!
//! A write is accepted only if it carries the cluster's fencing token. Both an ordinary cluster and
//! an ordinary write have the token 0, which costs one atomic load. The token guards against
//! mistakes and stale followers. It is not a credential.
//!
//! The token also closes the standby to transactional readers while the follower writes parts of
//! transactions. The snapshots from that time stay unreadable.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use futures_util::{StreamExt as _, stream};
use proto::kvrpcpb::Context;
use rpc::{auth::Role, methods::KvMethod};
use scheduler::STANDBY_LEASE;
use storage::{Error, Storage};
use tokio::{
    sync::{Notify, OwnedRwLockReadGuard, RwLock},
    time::{Instant, sleep},
};
use types::{
    RegionError, RegionId, TimeStamp,
    limits::RETRY_STOPPED_AFTER,
    standby::{CLOSED_BIT, SOURCE_PREFIX},
    sync::Mutex,
};

/// The number of regions that are flushed concurrently, and therefore share an fsync.
const FLUSHES_MAX: usize = 256;

/// Decides which writes a store accepts.
#[derive(Debug, Default)]
pub(crate) struct WriteFence {
    token: AtomicU64,
    /// The newest token before which no write is in flight.
    confirmed: AtomicU64,
    lease_end: Mutex<Option<Instant>>,
    /// The timestamp of the first snapshot that holds whole transactions.
    start_ts: AtomicU64,
    /// Each write with a token holds a read lock.
    in_flight: Arc<RwLock<()>>,
    changed: Notify,
}

/// Delays the confirmation of the next token. Hold it until the request has completed.
pub(crate) type FenceGuard = Option<OwnedRwLockReadGuard<()>>;

impl WriteFence {
    /// Admits a request, or rejects it if it may change data and lacks the cluster's token.
    #[inline]
    pub(crate) fn admit(&self, method: KvMethod, token: Option<u64>) -> Result<FenceGuard, Error> {
        if !may_change_data(method) {
            return Ok(None);
        }
        match token {
            Some(token) => self.admit_follower(token),
            None => self.check_writable().map(|()| None),
        }
    }

    /// Rejects a transactional read at `read_ts` if its snapshot may hold a part of a transaction.
    #[inline]
    pub(crate) fn admit_read(&self, read_ts: TimeStamp) -> Result<(), Error> {
        if self.token.load(Ordering::Acquire) == 0 {
            return Ok(());
        }

        // Without a lease, the standby may have been closed without this store's confirmation.
        let lease_end = self.lease_end.lock();
        check_lease(*lease_end)?;
        if self.token.load(Ordering::Acquire) & CLOSED_BIT != 0 {
            return Err(busy("the standby is loading data, and has no consistent snapshot yet"));
        }
        if read_ts.0 < self.start_ts.load(Ordering::Acquire) {
            return Err(Error::InvalidRequest(format!(
                "cannot read at timestamp {read_ts}: the standby has loaded data since then; read \
                 again in a new transaction"
            )));
        }
        Ok(())
    }

    /// Sets the first readable timestamp. It must be set before the token that opens the standby.
    pub(crate) fn set_start_ts(&self, start_ts: u64) {
        self.start_ts.store(start_ts, Ordering::Release);
    }

    /// Returns an error if the cluster rejects ordinary writes.
    pub(crate) fn check_writable(&self) -> Result<(), Error> {
        if self.token.load(Ordering::Acquire) == 0 { Ok(()) } else { Err(Error::Standby) }
    }

    /// Returns the token to confirm to the scheduler.
    pub(crate) fn confirmed(&self) -> u64 {
        self.confirmed.load(Ordering::Acquire)
    }

    /// Enforces `token`, which the scheduler returned to a poll that started at `polled_at`.
    pub(crate) fn set_token(&self, token: u64, polled_at: Instant) {
        let mut lease_end = self.lease_end.lock();
        *lease_end = Some(polled_at + STANDBY_LEASE);
        if self.token.swap(token, Ordering::AcqRel) != token {
            tracing::info!(token, is_standby = token != 0, "write fence changed");
            self.changed.notify_one();
        }
    }

    /// Waits for a new token, and confirms it once all earlier writes have completed.
    pub(crate) async fn confirm_next(&self, storage: &Storage) {
        self.changed.notified().await;
        let token = self.token.load(Ordering::Acquire);
        drop(self.in_flight.write().await);

        // Ordinary writes hold no lock, and a cancelled request leaves its proposal behind.
        let regions: Vec<_> = storage.regions().iter().map(|region| region.id).collect();
        stream::iter(regions).for_each_concurrent(FLUSHES_MAX, |id| flush(storage, id)).await;
        self.confirmed.store(token, Ordering::Release);
    }

    fn admit_follower(&self, token: u64) -> Result<FenceGuard, Error> {
        // Lock before the check, so that a confirmation cannot miss this write.
        let guard = Arc::clone(&self.in_flight).try_read_owned();
        let guard = guard.map_err(|_| busy("the standby's fencing token is changing"))?;
        let lease_end = self.lease_end.lock();
        check_lease(*lease_end)?;
        if token != self.token.load(Ordering::Acquire) {
            return Err(Error::StaleStandbyToken);
        }
        Ok(Some(guard))
    }
}

fn check_lease(end: Option<Instant>) -> Result<(), Error> {
    if end.is_none_or(|end| Instant::now() >= end) {
        return Err(busy("cannot renew the standby's fencing token at the scheduler"));
    }
    Ok(())
}

fn busy(reason: &str) -> Error {
    RegionError::ServerIsBusy { reason: reason.to_owned(), retry_after: RETRY_STOPPED_AFTER }.into()
}

/// Returns whether the fence applies to `method`. Readers may resolve locks, and a fenced writer
/// may remove its own.
#[inline]
fn may_change_data(method: KvMethod) -> bool {
    match method {
        KvMethod::KvBatchRollback
        | KvMethod::KvPessimisticRollback
        | KvMethod::PhysicalScanLock
        | KvMethod::SplitRegion => false,
        _ => method.role() != Role::Read,
    }
}

pub(super) fn token_of(context: &Context) -> Option<u64> {
    context.request_source.strip_prefix(SOURCE_PREFIX)?.parse().ok()
}

/// Waits until this store's proposals to a region are applied, or until it is not the leader. The
/// next leader applies or discards them before it serves.
async fn flush(storage: &Storage, region: RegionId) {
    while let Some(view) = storage.raft().views().find(region).filter(|view| view.is_leader()) {
        let Err(error) = storage.write_barrier(view.region).await else { return };
        tracing::debug!(%region, %error, "cannot flush the region's writes; retrying");
        sleep(RETRY_STOPPED_AFTER).await;
    }
}

#[cfg(test)]
mod tests {
    use types::Code;

    use super::*;

    fn put(fence: &WriteFence, token: u64) -> storage::Result<FenceGuard> {
        let request_source = format!("{SOURCE_PREFIX}{token}");
        let context = Context { request_source, ..Context::default() };
        fence.admit(KvMethod::RawPut, token_of(&context))
    }

    #[tokio::test(start_paused = true)]
    async fn reader_needs_an_open_standby_a_later_snapshot_and_a_lease() {
        let fence = WriteFence::default();
        let read = |ts| fence.admit_read(TimeStamp(ts)).map_err(|error| error.code());
        fence.set_token(7 | CLOSED_BIT, Instant::now());
        assert_eq!(read(u64::MAX), Err(Code::ServerIsBusy));

        fence.set_start_ts(20);
        fence.set_token(7, Instant::now());
        assert_eq!([read(19), read(20)], [Err(Code::InvalidRequest), Ok(())]);

        tokio::time::advance(STANDBY_LEASE).await;
        assert_eq!(read(20), Err(Code::ServerIsBusy));
    }

    #[tokio::test(start_paused = true)]
    async fn follower_needs_the_current_token_and_a_lease() {
        let fence = WriteFence::default();
        fence.set_token(7, Instant::now());
        assert!(matches!(put(&fence, 6), Err(Error::StaleStandbyToken)));
        let admitted = put(&fence, 7).unwrap();
        assert!(fence.in_flight.try_write().is_err());
        drop(admitted);

        tokio::time::advance(STANDBY_LEASE).await;
        assert_eq!(put(&fence, 7).unwrap_err().code(), Code::ServerIsBusy);
        assert!(fence.check_writable().is_err());

        fence.set_token(0, Instant::now());
        assert!(matches!(put(&fence, 7), Err(Error::StaleStandbyToken)));
        assert!(fence.check_writable().is_ok());
    }
}

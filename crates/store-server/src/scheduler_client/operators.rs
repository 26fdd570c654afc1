//! Executes the scheduler's operator steps. Also runs region splits, because a split needs IDs from
//! the scheduler.
//!
//! This module never retries. The scheduler resends a step until a heartbeat shows that the step
//! has finished, and the raftstore requests a split again at its next split check.

use std::{collections::BTreeSet, fmt, num::NonZeroU64, sync::Arc};

use raftstore::{SplitChild, store::RequestKind};
use runtime::LogLimiter;
use scheduler::DispatchedStep;
use store_control::operator::{self, Action};
use tokio::{runtime::Handle, time::Instant};
use types::{
    Bytes, Code, Region, RegionEpoch, RegionId, StoreId, limits::SPLITS_IN_FLIGHT_MAX, sync::Mutex,
};

use super::{Result, SchedulerClient, SchedulerError};
use crate::task::boxed;

/// Submits an admin request to one of this store's regions. Never blocks and does not report the
/// result.
pub(crate) type Admin = Arc<dyn Fn(RegionId, RegionEpoch, RequestKind) + Send + Sync>;

/// Executes operator steps and splits on a store's regions. Clones share the same state and can be
/// used from any thread.
#[derive(Clone)]
pub(crate) struct OperatorRunner {
    inner: Arc<Inner>,
}

struct Inner {
    store: StoreId,
    scheduler: SchedulerClient,
    admin: Admin,
    runtime: Handle,
    /// The regions whose split is waiting for IDs from the scheduler.
    splitting: Mutex<BTreeSet<RegionId>>,
    /// Limits the warnings, because every split fails while the scheduler is down.
    failure_log: Mutex<LogLimiter>,
    started_at: Instant,
}

impl OperatorRunner {
    /// Creates a runner. Must be called on the Tokio runtime that should run the scheduler
    /// requests.
    pub(crate) fn new(store: StoreId, scheduler: SchedulerClient, admin: Admin) -> OperatorRunner {
        let inner = Inner {
            store,
            scheduler,
            admin,
            runtime: Handle::current(),
            splitting: Mutex::default(),
            failure_log: Mutex::default(),
            started_at: Instant::now(),
        };
        OperatorRunner { inner: Arc::new(inner) }
    }

    /// Executes an operator step, unless the region's epoch has changed since the step was issued.
    pub(crate) fn execute(&self, step: DispatchedStep) {
        let DispatchedStep { region: id, epoch, instruction, .. } = step;
        match operator::action(instruction) {
            Some(Action::Submit(kind)) => (self.inner.admin)(id, epoch, kind),
            Some(Action::SplitAt(keys)) => self.spawn_split(id, async move |inner| {
                match inner.scheduler.region_by_id(id).await? {
                    Some(region) if region.epoch == epoch => inner.split(region, keys).await,
                    _ => Ok(()),
                }
            }),
            None => {}
        }
    }

    /// Allocates IDs and proposes a split at `keys`, for a region that this store leads.
    pub(crate) fn split(&self, region: Region, keys: Vec<Bytes>) {
        self.spawn_split(region.id, async move |inner| inner.split(region, keys).await);
    }

    /// Splits a hot region, if another store can take over some of its work.
    pub(crate) fn split_for_load(&self, split: raftstore::traffic::LoadSplit) {
        self.spawn_split(split.region.id, async move |inner| {
            if split.needs_spare_store
                && inner.scheduler.serving_stores().await? <= split.region.peers.len()
            {
                return Ok(());
            }
            inner.split(Region::clone(&split.region), vec![split.key]).await
        });
    }

    /// Runs a split in the background. Does nothing if the region is already splitting or too many
    /// splits are in flight.
    fn spawn_split<S>(&self, region: RegionId, split: impl FnOnce(Arc<Inner>) -> S)
    where
        S: Future<Output = Result<()>> + Send + 'static,
    {
        let mut splitting = self.inner.splitting.lock();
        if splitting.len() >= SPLITS_IN_FLIGHT_MAX || !splitting.insert(region) {
            return;
        }
        drop(splitting);

        let inner = Arc::clone(&self.inner);
        let split = split(Arc::clone(&inner));
        self.inner.runtime.spawn(boxed(async move {
            if let Err(error) = split.await {
                inner.log_failure(region, &error);
            }
            inner.splitting.lock().remove(&region);
        }));
    }
}

impl Inner {
    /// Allocates IDs and proposes a split at the `keys` that are inside the region.
    async fn split(&self, region: Region, keys: Vec<Bytes>) -> Result<()> {
        let keys = operator::split_keys(&region, keys);
        if keys.is_empty() {
            return Ok(());
        }
        let children = split_children(&self.scheduler, &region, keys).await?;
        (self.admin)(region.id, region.epoch, RequestKind::Split { children });
        Ok(())
    }

    fn log_failure(&self, region: RegionId, error: &SchedulerError) {
        let Some(suppressed) = self.failure_log.lock().admit(self.started_at.elapsed()) else {
            return;
        };
        tracing::warn!(
            store = self.store.0,
            region = region.0,
            %error,
            code = %error.code,
            suppressed = NonZeroU64::new(suppressed),
            "region split failed"
        );
    }
}

/// Allocates IDs from the scheduler and returns the new regions for a split of `region` at `keys`.
/// There must be at most `SPLIT_REGIONS_MAX` keys.
pub(crate) async fn split_children(
    scheduler: &SchedulerClient,
    region: &Region,
    keys: Vec<Bytes>,
) -> Result<Vec<SplitChild>> {
    let count = u32::try_from(keys.len()).unwrap_or(u32::MAX);
    if !rpc::admission::memory_quota::has_memory_for_regions(keys.len()) {
        let message =
            format!("not enough memory for {count} more regions: raise memory.limit or add stores");
        return Err(SchedulerError::new(Code::ServerIsBusy, message));
    }

    let ids = scheduler.ask_batch_split(region, count).await?;
    if ids.len() != keys.len() {
        let message = format!(
            "requested IDs for {count} new regions, but the scheduler returned {}",
            ids.len()
        );
        return Err(SchedulerError::new(Code::Bug, message));
    }
    Ok(operator::split_children(keys, ids))
}

impl fmt::Debug for OperatorRunner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "OperatorRunner({:?})", self.inner.scheduler)
    }
}

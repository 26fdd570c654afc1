//! Runs the scheduler's operator steps, and splits, which need ids from the scheduler.
//!
//! Nothing is retried here. The scheduler repeats a step until a heartbeat shows its result, and the store asks again at its
//! next split check.

use std::{
    collections::BTreeSet,
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use raftstore::{SplitChild, store::RequestKind};
use scheduler::Order;
use store_control::operator::{self, Action};
use tokio::runtime::Handle;
use types::{Bytes, Code, Region, RegionEpoch, RegionId, limits::SPLITS_UNDER_WAY_MAX};

use super::{Result, SchedulerClient, SchedulerError};

/// Proposes something to a region of this store. Never blocks; nobody waits for what comes of it.
pub(crate) type Admin = Arc<dyn Fn(RegionId, RegionEpoch, RequestKind) + Send + Sync>;

/// Carries out what is wanted of the regions of a store. Clones share it; all may be used on any thread.
#[derive(Clone)]
pub(crate) struct OperatorRunner {
    inside: Arc<Inside>,
}

struct Inside {
    placement: SchedulerClient,
    admin: Admin,
    runtime: Handle,
    /// Regions for whose split the scheduler is being asked for ids.
    splitting: Mutex<BTreeSet<RegionId>>,
}

impl OperatorRunner {
    /// Must be called on the runtime on which the scheduler is to be asked.
    pub(crate) fn new(placement: SchedulerClient, admin: Admin) -> OperatorRunner {
        let (runtime, splitting) = (Handle::current(), Mutex::default());
        OperatorRunner { inside: Arc::new(Inside { placement, admin, runtime, splitting }) }
    }

    /// Does what the scheduler wants, if the region is still as it was when that was wanted.
    pub(crate) fn carry_out(&self, order: Order) {
        let Order { region: id, epoch, instruction, .. } = order;
        match operator::action(instruction) {
            Some(Action::Submit(kind)) => (self.inside.admin)(id, epoch, kind),
            Some(Action::SplitAt(keys)) => self.begin_split(id, async move |inside| {
                match inside.placement.region_by_id(id).await? {
                    Some(region) if region.epoch == epoch => inside.split(region, keys).await,
                    _ => Ok(()),
                }
            }),
            None => {}
        }
    }

    /// Splits a region that is led here at `keys`: asks for ids and proposes it.
    pub(crate) fn split(&self, region: Region, keys: Vec<Bytes>) {
        self.begin_split(region.id, async move |inside| inside.split(region, keys).await);
    }

    /// Splits a region in the background, unless that is under way already or too many others are.
    fn begin_split<S>(&self, region: RegionId, split: impl FnOnce(Arc<Inside>) -> S)
    where
        S: Future<Output = Result<()>> + Send + 'static,
    {
        let mut splitting = self.inside.splitting();
        if SPLITS_UNDER_WAY_MAX <= splitting.len() || !splitting.insert(region) {
            return;
        }
        drop(splitting);
        let inside = Arc::clone(&self.inside);
        let split = split(Arc::clone(&inside));
        self.inside.runtime.spawn(async move {
            if let Err(error) = split.await {
                tracing::debug!(region = region.0, %error, code = %error.code, "a region was not split");
            }
            inside.splitting().remove(&region);
        });
    }
}

impl Inside {
    /// Asks for ids and proposes a split at those of `keys` that lie inside of the region.
    async fn split(&self, region: Region, keys: Vec<Bytes>) -> Result<()> {
        let keys = operator::split_keys(&region, keys);
        if keys.is_empty() {
            return Ok(());
        }
        let children = split_children(&self.placement, &region, keys).await?;
        (self.admin)(region.id, region.epoch, RequestKind::Split { children });
        Ok(())
    }

    fn splitting(&self) -> MutexGuard<'_, BTreeSet<RegionId>> {
        self.splitting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The regions that a split of `region` at `keys`, `SPLIT_REGIONS_MAX` at most, makes; with ids of the scheduler.
pub(crate) async fn split_children(
    placement: &SchedulerClient,
    region: &Region,
    keys: Vec<Bytes>,
) -> Result<Vec<SplitChild>> {
    let count = u32::try_from(keys.len()).unwrap_or(u32::MAX);
    if !rpc::admission::memory_quota::has_room_for_regions(keys.len()) {
        let message = format!(
            "there is no memory for {count} more regions: raise memory.limit or add stores"
        );
        return Err(SchedulerError::new(Code::ServerIsBusy, message));
    }
    let ids = placement.ask_batch_split(region, count).await?;
    if ids.len() != keys.len() {
        let message = format!("{count} new regions have {} ids", ids.len());
        return Err(SchedulerError::new(Code::Bug, message));
    }
    Ok(operator::split_children(keys, ids))
}

impl fmt::Debug for OperatorRunner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "OperatorRunner({:?})", self.inside.placement)
    }
}

//! The folder of a scheduler that is made anew.

use std::{path::Path, sync::Arc};

use config::StartError;
use runtime::{
    Clock, Fs,
    real::{RealClock, RealFs},
};
use scheduler::{ClusterConfig, Now, recovery::Rebuilt};
use types::{ClusterId, Code, StoreId};

use super::store_dirs;

/// Puts a scheduler that knows what `rebuilt` says into the data directory `data`, as a whole or not at all. Its regions are to
/// have `replicas` replicas. Blocks.
///
/// # Errors
/// There is a scheduler already, which is not touched; the disk failed.
pub fn write_scheduler(data: &Path, rebuilt: Rebuilt, replicas: usize) -> Result<(), StartError> {
    let (fs, clock): (Arc<dyn Fs>, _) = (Arc::new(RealFs::new()), RealClock::new());
    let now = Now { monotonic: clock.monotonic(), wall_ms: clock.wall_ms() };
    let max_peer_count = u32::try_from(replicas).unwrap_or(u32::MAX);
    let scheduler = rebuilt.into_scheduler(now, ClusterConfig { max_peer_count });
    Ok(scheduler::create(fs, &data.join("scheduler"), &scheduler)?)
}

/// A store in the data directory `data` whose scheduler was there, too, and is gone: beginning a new cluster beside it would
/// only hide that.
pub(crate) fn find_orphan(
    fs: &dyn Fs,
    data: &Path,
) -> Result<Option<(StoreId, ClusterId)>, StartError> {
    if scheduler::exists(fs, &data.join("scheduler"))? {
        return Ok(None);
    }
    let stores = store_dirs::stores(fs, data)?;
    Ok(stores.first().map(|(_, store, cluster)| (*store, *cluster)))
}

/// Why the scheduler in the data directory `data` did not open. Damage has a remedy here that stores do not have.
pub(crate) fn damaged(data: &Path, error: scheduler::Error) -> StartError {
    let start = StartError::from(error);
    if start.code() != Code::Corrupt {
        return start;
    }
    let data = data.display();
    start.with_remedy(format!(
        "move {data}/scheduler away; then restart this member if the other schedulers have a quorum, or else rebuild it from \
         the stores: tinykv recover scheduler --data {data}"
    ))
}

/// What a process says that would begin a new cluster beside such a store.
pub(crate) fn orphaned(data: &Path, (store, cluster): (StoreId, ClusterId)) -> StartError {
    let data = data.display();
    let message = format!(
        "{data}/scheduler is missing, but store {store} of cluster {cluster} is in the same directory"
    );
    StartError::new(Code::SchedulerLost, message)
        .with_remedy(format!("tinykv recover scheduler --data {data}"))
}

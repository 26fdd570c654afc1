//! Detects a lost or corrupt scheduler directory, and writes a rebuilt replacement.

use std::{path::Path, sync::Arc};

use config::StartError;
use encryption::MasterKeys;
use runtime::{
    Clock, Fs,
    real::{RealClock, RealFs},
};
use scheduler::{ClusterConfig, Now, recovery::Rebuilt};
use types::{ClusterId, Code, StoreId};

use super::{BackedUp, store_dirs};

/// Atomically writes the `rebuilt` scheduler state into the data directory `data`, with a replica
/// count of `replicas`. Blocks the calling thread.
///
/// # Errors
/// Fails on an I/O error. Fails without a write if `backed_up` is invalid, or if the directory
/// already holds a scheduler.
pub fn write_scheduler(
    data: &Path,
    rebuilt: Rebuilt,
    backed_up: BackedUp,
    replicas: usize,
    masters: &MasterKeys,
) -> Result<(), StartError> {
    let fs: Arc<dyn Fs> = Arc::new(RealFs::new());
    let clock = RealClock::new();
    let now = Now { monotonic: clock.monotonic(), wall_ms: clock.wall_ms() };
    let max_peer_count = u32::try_from(replicas).unwrap_or(u32::MAX);
    let mut scheduler = rebuilt.into_scheduler(now, ClusterConfig { max_peer_count });
    backed_up.add_to(&mut scheduler, now).map_err(|reason| {
        StartError::new(Code::InvalidRequest, reason)
            .with_remedy("use the version of tinykv that took the backup, or omit --backup")
    })?;
    Ok(scheduler_group::create(fs, &config::scheduler_dir(data, 0), &scheduler, masters)?)
}

/// Checks whether the data directory `data` contains a store but no scheduler directory. If so,
/// returns the store's ID and cluster ID.
///
/// Such a store means that the scheduler's data is lost or elsewhere. The caller must report that
/// instead of bootstrapping a new cluster, which the store would not belong to.
pub(crate) fn find_orphan(
    fs: &dyn Fs,
    data: &Path,
) -> Result<Option<(StoreId, ClusterId)>, StartError> {
    if scheduler_group::exists(fs, &config::scheduler_dir(data, 0))? {
        return Ok(None);
    }
    let stores = store_dirs::stores(fs, data)?;
    Ok(stores.first().map(|(_, store, cluster)| (*store, *cluster)))
}

/// Converts an error from opening the scheduler in the data directory `data` into a startup error.
/// If the scheduler's data is corrupt, adds instructions for recovering it.
pub(crate) fn open_error(data: &Path, error: scheduler::Error) -> StartError {
    let start = StartError::from(error);
    if start.code() != Code::Corrupt {
        return start;
    }
    let data = data.display();
    start.with_remedy(format!(
        "move {data}/scheduler aside; then restart this member if the other schedulers have a \
         quorum, or else rebuild the scheduler from the stores: tinykv recover scheduler --data \
         {data}"
    ))
}

/// Returns the startup error for a data directory that contains a store but has lost its scheduler
/// directory (see [`find_orphan`]).
pub(crate) fn orphan_error(data: &Path, (store, cluster): (StoreId, ClusterId)) -> StartError {
    let data = data.display();
    let message = format!(
        "{data}/scheduler is missing, but store {store} of cluster {cluster} is in the same \
         directory"
    );
    StartError::new(Code::SchedulerLost, message).with_remedy(format!(
        "if this store has a separate scheduler, such as tinyscheduler-server, start that \
         scheduler, and start the store with --roles store (tinykv-server: without -standalone); \
         only if the scheduler's data is lost, run: tinykv recover scheduler --data {data}"
    ))
}

//! The data of a store: its folder, engine, Raft log and snapshots, and who it is.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use config::{ApiModeSource, Config, EngineKind, StartError, SyncMode, bytes};
use engine::{
    Engine, Kind,
    data_dir::{self, DataDir, Expected, Identity, LockedDir, Owner, Role},
};
use raft_log::{RaftLog, RaftLogWriter};
use raftstore::snapshot::Snapshots;
use rpc::process::{Process, blocking};
use runtime::{Fs, sim::SimFs};
use storage::{StoreIdent, identity};
use types::{Code, Peer, PeerId, PeerRole, Region, RegionEpoch, RegionId, StoreId};

use super::{
    disk,
    fsync::{SyncedFs, Syncs},
};
use crate::scheduler_client::{ClusterState, SchedulerClient};

/// Everything that a store keeps.
#[derive(Debug)]
pub(crate) struct StoreData {
    pub(crate) ident: StoreIdent,
    pub(crate) engine: Arc<dyn Engine>,
    pub(crate) log: RaftLog,
    pub(crate) log_writer: RaftLogWriter,
    pub(crate) snapshots: Snapshots,
    /// Locked as long as this lives. `None`: nothing is kept.
    pub(crate) dir: Option<DataDir>,
}

impl StoreData {
    /// Opens the data of a store, making it somebody if it is new: the first store of the cluster, or one more.
    ///
    /// # Errors
    /// The folder is in use, damaged, of a newer format, or of something else; the scheduler gives no ids.
    pub(crate) async fn open(
        config: &Arc<Config>,
        nth: usize,
        process: &Process,
        placement: &SchedulerClient,
        cluster: &ClusterState,
    ) -> Result<StoreData, StartError> {
        let path = store_dir(config, nth);
        let opened = open_engine(config, process, placement, cluster, path.clone()).await?;
        let (engine, ident, dir) = opened;
        let keeps = dir.is_some();
        let fs: Arc<dyn Fs> = match (keeps, config.storage.sync) {
            (false, _) => Arc::new(SimFs::new()),
            (true, SyncMode::Os) => {
                Arc::new(SyncedFs { fs: process.fs.clone(), syncs: Syncs::None })
            }
            (true, SyncMode::Always) => match config.raftstore.test_sync_delay {
                Duration::ZERO => process.fs.clone(),
                delay => {
                    tracing::warn!(?delay, "syncs are delayed: raftstore.test-sync-delay");
                    Arc::new(SyncedFs { fs: process.fs.clone(), syncs: Syncs::Late(delay) })
                }
            },
        };
        let cache_bytes = bytes(config.memory.raft_log());
        // Reads what the log has: seconds, after a long life.
        let (log, log_writer, snapshots) = blocking(move || {
            if !keeps {
                fs.create_dir_all(&path).map_err(|error| io(&path, error))?;
            }
            let options = if keeps {
                raft_log::Options::on_disk(disk::space(&path).0)
            } else {
                raft_log::Options::in_memory()
            };
            let options = raft_log::Options { cache_bytes, ..options };
            let opened = RaftLog::open(Arc::clone(&fs), &path.join("raft"), &options);
            let (log, log_writer) = opened.map_err(raftstore::Error::Log)?;
            let snapshots = Snapshots::open(fs, &path.join("snapshots"))?;
            Ok::<_, raftstore::Error>((log, log_writer, snapshots))
        })
        .await?;
        Ok(StoreData { ident, engine, log, log_writer, snapshots, dir })
    }
}

fn store_dir(config: &Config, nth: usize) -> PathBuf {
    config.node.data_dir.join(format!("store-{}", nth + 1))
}

/// The state of the cluster that store `nth` is about to join. The first store of an empty cluster chooses the API mode here.
///
/// # Errors
/// The scheduler does not respond, or the store was given another API mode than the cluster has.
pub(crate) async fn agree_on_api_mode(
    config: &Config,
    nth: usize,
    process: &Process,
    placement: &SchedulerClient,
) -> Result<ClusterState, StartError> {
    let mut cluster = placement.cluster_state().await?;
    if !config.keeps_nothing() {
        let (fs, path) = (process.fs.clone(), store_dir(config, nth));
        let found =
            blocking(move || Ok::<_, StartError>(data_dir::look(&*fs, &path).ok().flatten()));
        if found.await?.is_some_and(|found| found.cluster_id != cluster.cluster_id) {
            // A store of another cluster must not choose this one's mode. Opening its directory reports the mismatch.
            return Ok(cluster);
        }
    }
    let wanted = config.storage.api;
    if cluster.is_api_undecided {
        (cluster.api, cluster.is_api_undecided) = (placement.choose_api_mode(wanted).await?, false);
    }
    let api = cluster.api;
    if api != wanted && process.api_source != ApiModeSource::Cluster {
        let message = format!(
            "the cluster was created with storage.api = \"{api}\", this store is started with \"{wanted}\""
        );
        let remedy = format!(
            "to join this cluster, remove storage.api (or TiKV's storage.api-version and storage.enable-ttl) from the store's \
             settings; for a {wanted} cluster, start new schedulers with empty data directories and storage.api = \"{wanted}\""
        );
        return Err(StartError::new(Code::DataDirMismatch, message).with_remedy(remedy));
    }
    Ok(cluster)
}

fn io(path: &Path, error: std::io::Error) -> raftstore::Error {
    raftstore::Error::Engine(engine::Error::Io {
        operation: "creation of a folder",
        path: path.to_owned(),
        source: Arc::new(error),
    })
}

/// Larger memtables only cost: every step of a search in them misses the processor's caches.
const MEMTABLE_BYTES_MAX: u64 = 32 << 20;

/// What is in memory needs as much of the disk twice, in journal and table: a small disk has small memtables, of a share of it.
const MEMTABLES_PER_DISK: u64 = 64;
const MEMTABLE_BYTES_MIN: u64 = 1 << 20;

/// Bytes of a memtable, for a limit in memory and a disk of `capacity` bytes; 0: not known.
fn memtable_bytes(in_memory: u64, capacity: u64) -> u64 {
    // Each may be there twice: one that is filled, and one that is on its way down.
    let most = (in_memory / 4).min(MEMTABLE_BYTES_MAX);
    match capacity / MEMTABLES_PER_DISK {
        0 => most,
        share => most.min(share.max(MEMTABLE_BYTES_MIN)),
    }
}

/// Opens the engine and says who the store is, making it somebody if it is new.
async fn open_engine(
    config: &Arc<Config>,
    process: &Process,
    placement: &SchedulerClient,
    cluster: &ClusterState,
    path: PathBuf,
) -> Result<(Arc<dyn Engine>, StoreIdent, Option<DataDir>), StartError> {
    let kind = match config.storage.engine {
        EngineKind::Memory => Kind::Memory,
        EngineKind::Fjall => Kind::Fjall,
        EngineKind::RocksDb => Kind::RocksDb,
    };
    let capacity = if kind == Kind::Memory { 0 } else { disk::space(&path).0 };
    let options = engine_options(config, capacity);
    if kind == Kind::Memory {
        let engine = engine::open(kind, &path, &options)?;
        let ident = new_identity(&*engine, placement, cluster).await?;
        return Ok((engine, ident, None));
    }
    // Opening recovers a journal: seconds, after a crash.
    let (fs, engine_path) = (process.fs.clone(), path.join("engine"));
    let (locked, engine) = blocking(move || {
        let locked = LockedDir::lock(fs, &path)?;
        Ok::<_, StartError>((locked, engine::open(kind, &engine_path, &options)?))
    })
    .await?;
    if locked.is_new() {
        let ident = identity_for_new_dir(&*engine, placement, cluster, locked.path()).await?;
        let owner = Owner::Store { id: ident.store_id, engine: kind };
        // Last: a folder with this file is complete.
        let identity = Identity { cluster_id: ident.cluster_id, api_mode: ident.api, owner };
        let dir = blocking(move || locked.create(identity)).await?;
        return Ok((engine, ident, Some(dir)));
    }
    let expected = Expected {
        role: Role::Store { engine: Some(kind) },
        cluster_id: Some(cluster.cluster_id),
        api_mode: Some(cluster.api),
    };
    let dir = blocking(move || locked.open(&expected)).await?;
    let Some(found) = identity::load(&*engine)? else {
        let message =
            format!("{} says that it is complete, but its engine is empty", dir.path().display());
        return Err(StartError::new(Code::Corrupt, message));
    };
    Ok((engine, found.ident, Some(dir)))
}

/// Makes an empty engine a store of the cluster, durably. The first store begins with the first regions; others begin
/// with none, and are given replicas by the scheduler.
async fn new_identity(
    engine: &dyn Engine,
    placement: &SchedulerClient,
    cluster: &ClusterState,
) -> Result<StoreIdent, StartError> {
    let is_first = !placement.is_bootstrapped().await?;
    let store_id = StoreId(placement.alloc_id().await?);
    let mut regions = Vec::new();
    if is_first {
        for range in identity::bootstrap_ranges(cluster.api) {
            let id = RegionId(placement.alloc_id().await?);
            let peer =
                Peer { id: PeerId(placement.alloc_id().await?), store_id, role: PeerRole::Voter };
            regions.push(Region { id, range, epoch: RegionEpoch::FIRST, peers: vec![peer] });
        }
    }
    let ident = StoreIdent { cluster_id: cluster.cluster_id, store_id, api: cluster.api };
    identity::bootstrap(engine, &ident, &regions)?;
    Ok(ident)
}

/// The options of an engine on a disk of `capacity` bytes.
fn engine_options(config: &Config, capacity: u64) -> engine::Options {
    let memtable_bytes = memtable_bytes(config.memory.memtables().0, capacity);
    engine::Options {
        cache_bytes: config.memory.block_cache(config.node.stores).0,
        row_cache_bytes: config.memory.row_cache(config.node.stores).0,
        memtable_bytes,
        // As much is in the trees of writes that wait for each other.
        memtables_bytes: config.memory.memtables().0 / 2,
        table_bytes: config.memory.table().0,
        worker_threads: config.memory.merges(),
        // The Raft log repeats what a crash takes.
        write_buffer_bytes: memtable_bytes,
        table_bytes_per_second: config.rocksdb.rate_bytes_per_sec.0,
        ..engine::Options::default()
    }
}

/// The identity of a store whose directory has no FORMAT file.
async fn identity_for_new_dir(
    engine: &dyn Engine,
    placement: &SchedulerClient,
    cluster: &ClusterState,
    dir: &Path,
) -> Result<StoreIdent, StartError> {
    Ok(match identity::load(engine)? {
        // A creation that was cut short just before its last step, or FORMAT was removed: never begin again over
        // what may be data.
        Some(found)
            if found.ident.cluster_id == cluster.cluster_id && found.ident.api == cluster.api =>
        {
            found.ident
        }
        Some(found) => {
            let message = format!(
                "{} has no FORMAT file, but its engine holds store {} of cluster {}",
                dir.display(),
                found.ident.store_id,
                found.ident.cluster_id
            );
            return Err(StartError::new(Code::DataDirMismatch, message));
        }
        None => new_identity(engine, placement, cluster).await?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memtables_are_small_on_a_small_disk() {
        const MIB: u64 = 1 << 20;
        let of = |in_memory: u64, disk: u64| memtable_bytes(in_memory * MIB, disk * MIB) / MIB;
        assert_eq!(of(1024, 0), 32, "who does not say has room");
        assert_eq!(of(1024, 100_000), 32);
        assert_eq!(of(64, 100_000), 16);
        assert_eq!(of(1024, 512), 8);
        assert_eq!(of(1024, 32), 1);
    }
}

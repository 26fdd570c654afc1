//! Opens a store's persistent state: its data directory, identity, engine, Raft log and snapshots.

use std::{
    path::Path,
    sync::{Arc, OnceLock, mpsc},
    time::Duration,
};

use config::{ApiModeSource, Compression, Config, Machine, StartError, SyncMode, bytes};
use encryption::DirKeys;
use engine::{
    Engine, Kind,
    data_dir::{self, DataDir, Expected, Identity, LockedDir, Owner, Role},
};
use raft_log::{RaftLog, RaftLogWriter};
use raftstore::{snapshot::Snapshots, store::DiskSpace};
use rpc::process::{Process, blocking};
use runtime::{Fs, file_guard, platform::Fallback, real::RealFs, sim::SimFs};
use storage::{StoreIdent, identity};
use types::{Code, Peer, PeerId, PeerRole, Region, RegionEpoch, RegionId, StoreId, sync::Mutex};

use super::resources::{StoreResources, stores_on_disk};
use super::{
    disk::{self, Disk},
    fsync::{SyncPolicy, SyncedFs},
    upkeep::Upkeep,
};
use crate::{
    scheduler_client::{ClusterState, SchedulerClient},
    start_error,
    workers::key_rotation::KeyRotation,
};

/// How long a stopping store waits for its jobs. A job on a hung disk must not block the shutdown.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The data of an in-memory store. A store that starts on the same value again finds its identity,
/// its engine and its Raft log, as it would in a data directory. Clones share the data.
#[derive(Clone, Debug, Default)]
pub struct StoreMemory {
    engine: Arc<OnceLock<Arc<dyn Engine>>>,
    fs: SimFs,
}

/// The persistent state of a store.
#[derive(Debug)]
pub(crate) struct StoreData {
    pub(crate) ident: StoreIdent,
    pub(crate) engine: Arc<dyn Engine>,
    pub(crate) engine_closed: EngineClosed,
    pub(crate) log: RaftLog,
    pub(crate) log_writer: RaftLogWriter,
    pub(crate) snapshots: Snapshots,
    /// Holds the data directory lock. `None` for an in-memory store.
    pub(crate) dir: Option<Arc<DataDir>>,
    /// `None` for an in-memory store.
    pub(crate) disk: Option<Arc<Disk>>,
    /// `None` for an in-memory store.
    pub(crate) upkeep: Option<Upkeep>,
    /// The data keys, if the store is encrypted.
    keys: Option<Arc<DirKeys>>,
    /// The size limit of the Raft log.
    pub(crate) log_bytes_max: u64,
}

/// Tells when a store's engine has closed.
#[derive(Clone, Debug)]
pub(crate) struct EngineClosed(Arc<Mutex<mpsc::Receiver<()>>>);

impl EngineClosed {
    /// Blocks until the last job that uses the engine has ended, such as a snapshot scan. Waiting for
    /// the engine itself covers every kind of thread and task.
    pub(crate) fn wait(&self) {
        if self.0.lock().recv_timeout(JOIN_TIMEOUT) == Err(mpsc::RecvTimeoutError::Timeout) {
            tracing::warn!("a background job still uses the engine of the stopped store");
        }
    }
}

impl StoreData {
    /// Opens the store's data. If the store is new, first allocates its identity.
    ///
    /// # Errors
    /// Returns an error if the directory is locked, is corrupt, has a newer format, or belongs to
    /// another cluster or role. Also fails if the scheduler cannot allocate IDs.
    pub(crate) async fn open(
        config: &Arc<Config>,
        nth: usize,
        process: &Process,
        scheduler: &SchedulerClient,
        cluster: &ClusterState,
        memory: &StoreMemory,
        resources: &StoreResources,
    ) -> Result<StoreData, StartError> {
        let path = config::store_dir(&config.node.data_dir, nth);
        let disk = Arc::new(Disk::new(process.fs.clone(), path.clone()));
        let (close_signal, closed) = mpsc::channel();
        let is_in_memory = config.is_in_memory();
        let sharers = u64::from(stores_on_disk(config, &path));
        let options = engine::Options {
            close_signal: Some(close_signal),
            keeps_orphans: true,
            pacer: Some(resources.pacer(&path, &process.clock)),
            ..engine_options(config, if is_in_memory { 0 } else { disk::space(&path).0 / sharers })
        };
        let opened =
            open_engine(config, process, scheduler, cluster, memory, &disk, options).await?;
        let (engine, ident, persistent) = opened;
        let (dir, keys) = persistent.unzip();
        let keys = keys.filter(|keys| keys.keyring().is_enabled()).map(Arc::new);
        let keyring = keys.as_ref().map(|keys| keys.keyring().clone()).unwrap_or_default();

        let is_persistent = dir.is_some();
        let fs = if is_persistent {
            disk.wrap(fs_with_sync_policy(config, process))
        } else {
            Arc::new(memory.fs.clone())
        };
        let cache_bytes = bytes(config.memory.raft_log());
        let capacity =
            if is_persistent { disk::space(&path).0 / sharers } else { config.memory.limit.0 };
        let log_bytes_max =
            store_control::log_bytes_max(config.raftstore.raft_log_purge_threshold.0, capacity);

        // Opening the Raft log reads its contents, which can take seconds on a long-running store.
        let snapshot_engine = Arc::clone(&engine);
        let is_embedded = config.server.addr.is_empty();
        let log_disk = Arc::clone(&disk);
        let (log, log_writer, snapshots, upkeep) = blocking(move || {
            if !is_persistent {
                fs.create_dir_all(&path).map_err(|error| create_dir_error(&path, error))?;
            }
            let options = if is_persistent {
                // A low limit needs the small segments of the disk that would have this limit.
                raft_log::Options::on_disk(capacity.min(log_bytes_max.saturating_mul(10)))
            } else {
                raft_log::Options::in_memory()
            };
            let options = raft_log::Options { cache_bytes, keyring: keyring.clone(), ..options };
            let log_dir = path.join("raft");
            let opened = RaftLog::open(Arc::clone(&fs), &log_dir, &options);
            let (log, mut log_writer) =
                opened.map_err(raftstore::Error::Log).map_err(start_error::from_raftstore)?;
            if let bytes @ 1.. = log.statistics().torn_bytes {
                let path = log_dir.display();
                tracing::warn!(%path, bytes, "discarded a torn write at the end of the Raft log");
            }

            let dir = path.join("snapshots");
            let engine = Arc::clone(&snapshot_engine);
            let snapshots = Snapshots::open_with_keys(fs.clone(), &dir, snapshot_engine, keyring)
                .map_err(start_error::from_raftstore)?;

            let upkeep = is_persistent.then(|| Upkeep {
                engine,
                log: log.clone(),
                log_fs: fs,
                log_dir,
                is_embedded,
            });
            if let Some(upkeep) = &upkeep {
                let is_low = log_disk.check_space(&*upkeep.engine) < DiskSpace::Sufficient;
                let done = upkeep.before_start(&mut log_writer, &snapshots, is_low);
                done.map_err(start_error::from_raftstore)?;
            }
            Ok::<_, StartError>((log, log_writer, snapshots, upkeep))
        })
        .await?;

        let dir = dir.map(Arc::new);
        let disk = is_persistent.then_some(disk);
        Ok(StoreData {
            ident,
            engine,
            engine_closed: EngineClosed(Arc::new(Mutex::new(closed))),
            log,
            log_writer,
            snapshots,
            dir,
            disk,
            upkeep,
            keys,
            log_bytes_max,
        })
    }

    /// Returns the task that completes a key rotation, if the store is encrypted.
    pub(crate) fn key_rotation(&self, config: &Config) -> Option<KeyRotation> {
        let keys = self.keys.clone()?;
        let engine = self.engine.clone();
        Some(KeyRotation::new(config, keys, engine, self.log.clone(), self.snapshots.clone()))
    }
}

/// Returns the file system for the Raft log and snapshots, with the configured fsync behaviour.
fn fs_with_sync_policy(config: &Config, process: &Process) -> Arc<dyn Fs> {
    let delay = config.raftstore.test_sync_delay;
    let policy = match config.storage.sync {
        SyncMode::Os => SyncPolicy::Skip,
        SyncMode::Always if delay == Duration::ZERO => return process.fs.clone(),
        SyncMode::Always => {
            tracing::warn!(?delay, "fsyncs are artificially delayed by raftstore.test-sync-delay");
            SyncPolicy::Delay(delay)
        }
    };
    Arc::new(SyncedFs { fs: process.fs.clone(), policy, read_delay: Duration::ZERO })
}

/// Returns the state of the cluster that store `nth` is about to join. If the cluster has no API
/// mode yet, proposes the store's configured mode.
///
/// # Errors
/// Returns an error if the scheduler does not respond, or if the store's configured API mode
/// differs from the cluster's.
pub(crate) async fn agree_on_api_mode(
    config: &Config,
    nth: usize,
    process: &Process,
    scheduler: &SchedulerClient,
) -> Result<ClusterState, StartError> {
    let mut cluster = scheduler.cluster_state().await?;
    if !config.is_in_memory() {
        // The directory is not locked yet, so its files must not be guarded.
        let path = config::store_dir(&config.node.data_dir, nth);
        let found = blocking(move || {
            // An unreadable identity is reported later, when the directory is opened.
            Ok::<_, StartError>(data_dir::read_identity(&RealFs, &path).ok().flatten())
        });
        if let Some(found) = found.await?.filter(|found| found.cluster_id != cluster.cluster_id) {
            if let Owner::Store { id, .. } = found.owner {
                let endpoints = &config.scheduler.endpoints;
                scheduler.announce_mismatch(endpoints, id, found.cluster_id).await?;
            }

            // A store from another cluster must not choose this cluster's API mode. The cluster ID
            // mismatch is reported later, when the store's data directory is opened.
            return Ok(cluster);
        }
    }

    let configured = config.storage.api;
    if cluster.is_api_undecided {
        cluster.api = scheduler.choose_api_mode(configured).await?;
        cluster.is_api_undecided = false;
    }

    let api = cluster.api;
    if api != configured && process.api_source != ApiModeSource::Cluster {
        let message = format!(
            "the cluster was created with storage.api = \"{api}\", but this store is configured \
             with \"{configured}\""
        );
        let remedy = format!(
            "to join this cluster, remove storage.api (or TiKV's storage.api-version and \
             storage.enable-ttl) from the store's settings; for a {configured} cluster, start new \
             schedulers with empty data directories and storage.api = \"{configured}\""
        );
        return Err(StartError::new(Code::DataDirMismatch, message).with_remedy(remedy));
    }
    Ok(cluster)
}

/// Selects the files that list SSTs: the manifest, its checkpoints and the stages. The engine checks
/// the SSTs itself.
fn engine_file_kind(path: &Path) -> Option<file_guard::Kind> {
    let name = path.file_name()?.to_str()?;
    let lists_ssts = name.starts_with("MANIFEST") || name.starts_with("STAGE-");
    lists_ssts.then_some(file_guard::Kind::Metadata)
}

/// Logs the optional system calls that the store lacks. `tinykv doctor` usually runs outside the
/// store's sandbox, and may find others.
fn log_fallbacks(dir: &Path) {
    match std::fs::File::options().read(true).write(true).open(dir.join("LOCK")) {
        Ok(file) => {
            for Fallback { call, effect, .. } in runtime::platform::fallbacks(&file) {
                tracing::info!(call, effect, "optional system call is unavailable");
            }
        }
        Err(error) => tracing::debug!(%error, "cannot probe the optional system calls"),
    }
}

fn create_dir_error(path: &Path, error: std::io::Error) -> StartError {
    start_error::from_raftstore(raftstore::Error::Engine(engine::Error::Io {
        operation: "create directory",
        path: path.to_owned(),
        source: Arc::new(error),
    }))
}

/// Opens the engine and loads the store's identity, creating the identity if the store is new. Also
/// returns the data directory and its keys, unless the store is in memory.
async fn open_engine(
    config: &Arc<Config>,
    process: &Process,
    scheduler: &SchedulerClient,
    cluster: &ClusterState,
    memory: &StoreMemory,
    disk: &Arc<Disk>,
    options: engine::Options,
) -> Result<(Arc<dyn Engine>, StoreIdent, Option<(DataDir, DirKeys)>), StartError> {
    let path = disk.dir.clone();
    if config.is_in_memory() {
        let empty = engine::open(Kind::Memory, &path, &options)?;
        let engine = Arc::clone(memory.engine.get_or_init(|| empty));
        let ident = match identity::load(&*engine).map_err(start_error::from_storage)? {
            Some(found) => found.ident,
            None => new_identity(&*engine, scheduler, cluster).await?,
        };
        return Ok((engine, ident, None));
    }

    // The process's file system waits for a descriptor, but the engine can close an SST instead.
    let dirs = Arc::clone(process.files.dirs());
    let mut engine_fs = disk.wrap(process.files.wrap(dirs, engine_file_kind));
    let delay = config.storage.test_read_delay;
    if !delay.is_zero() {
        tracing::warn!(?delay, "SST reads are artificially delayed by storage.test-read-delay");
        engine_fs = Arc::new(SyncedFs {
            fs: engine_fs,
            policy: SyncPolicy::Delay(Duration::ZERO),
            read_delay: delay,
        });
    }

    let expected = Expected {
        role: Role::Store,
        cluster_id: Some(cluster.cluster_id),
        api_mode: Some(cluster.api),
    };

    // A migration can rewrite all data, and so take hours.
    let fs = disk.wrap(process.fs.clone());
    let disk = Arc::clone(disk);
    let masters = config.master_keys()?;
    let (locked, keys, engine) = blocking(move || {
        let mut locked = LockedDir::lock_with_keys(Arc::clone(&fs), &path, &masters)?;
        // A directory that this store cannot use must stay as it is.
        locked.check(&expected)?;
        if migrate::needs_migration(&*fs, &path)? {
            let dir = path.display();
            tracing::warn!(%dir, "data directory has an old format, and is migrated for good");
        }

        if let Err(error) = disk.prepare_start() {
            tracing::warn!(%error, "failed to release reserved disk space");
        }

        log_fallbacks(&path);

        let keys = locked.open_keys()?;
        let options = engine::Options { keyring: keys.keyring().clone(), ..options };
        migrate::run(&engine_fs, &mut locked, &options)?;
        let engine = engine::open_on(&engine_fs, Kind::Lsm, &path.join("engine"), &options)?;
        Ok::<_, StartError>((locked, keys, engine))
    })
    .await?;

    // The guard outlives the store, and must not keep its engine open.
    let checked = Arc::downgrade(&engine);
    process.files.add_check(move || checked.upgrade().map_or(Vec::new(), |it| it.check_files()));

    // Initialize a new directory.
    if locked.is_new() {
        let ident = identity_for_new_dir(&*engine, scheduler, cluster, locked.path()).await?;
        let owner = Owner::Store { id: ident.store_id, engine: Kind::Lsm };
        // Write the FORMAT file last, because it marks the directory as fully initialized.
        let identity = Identity { cluster_id: ident.cluster_id, api_mode: ident.api, owner };
        let dir = blocking(move || locked.create(identity)).await?;
        return Ok((engine, ident, Some((dir, keys))));
    }

    let dir = locked.open(&expected)?;
    let Some(found) = identity::load(&*engine).map_err(start_error::from_storage)? else {
        let message = format!(
            "data directory {} is marked as initialized, but its engine is empty",
            dir.path().display()
        );
        return Err(StartError::new(Code::Corrupt, message));
    };
    Ok((engine, found.ident, Some((dir, keys))))
}

/// Allocates an identity for a new store and persists the identity in the empty engine. The
/// cluster's first store also creates the initial regions. Other stores start empty, and the
/// scheduler later moves replicas to them.
async fn new_identity(
    engine: &dyn Engine,
    scheduler: &SchedulerClient,
    cluster: &ClusterState,
) -> Result<StoreIdent, StartError> {
    let is_first = !scheduler.is_bootstrapped().await?;
    let store_id = StoreId(scheduler.alloc_id().await?);
    let mut regions = Vec::new();
    if is_first {
        for range in identity::bootstrap_ranges(cluster.api) {
            let id = RegionId(scheduler.alloc_id().await?);
            let peer =
                Peer { id: PeerId(scheduler.alloc_id().await?), store_id, role: PeerRole::Voter };
            regions.push(Region { id, range, epoch: RegionEpoch::FIRST, peers: vec![peer] });
        }
    }
    let ident = StoreIdent { cluster_id: cluster.cluster_id, store_id, api: cluster.api };
    identity::bootstrap(engine, &ident, &regions).map_err(start_error::from_storage)?;
    Ok(ident)
}

/// Returns the engine options for a disk of `capacity` bytes.
fn engine_options(config: &Config, capacity: u64) -> engine::Options {
    let resources = config.engine_resources(Machine::processors()).for_disk(capacity);
    let compression = match config.storage.compression {
        Compression::Lz4 => engine::Compression::Lz4,
        Compression::Zstd => engine::Compression::Zstd,
        Compression::None => engine::Compression::None,
        _ => engine::Compression::Auto,
    };

    // The stores of a process share half of its descriptors. Connections and logs need the rest.
    let process_limit = runtime::platform::open_file_limit().unwrap_or(u64::MAX);
    let open_files = process_limit / 2 / (config.node.stores as u64).max(1);

    // Other processes also use the machine's memory, so the store counts on half of its share.
    let memory = Machine::detect().memory.map_or(0, |memory| memory.0);
    let share = memory / (config.node.stores as u64).max(1);

    engine::Options {
        page_cache_bytes: share.saturating_sub(config.memory.limit.0) / 2,
        cache_bytes: config.memory.block_cache(config.node.stores).0,
        row_cache_bytes: config.memory.row_cache(config.node.stores).0,
        index_bytes: config.memory.indexes().0,
        memtable_bytes: resources.write_buffer.0,
        sst_bytes: resources.sst.0,
        compression,
        nowait_reads: config.storage.nowait_reads,
        open_files: open_files.try_into().unwrap_or(u16::MAX),
        worker_threads: resources.compaction_threads,
        ..engine::Options::default()
    }
}

/// Returns the identity of a store whose directory has no FORMAT file.
async fn identity_for_new_dir(
    engine: &dyn Engine,
    scheduler: &SchedulerClient,
    cluster: &ClusterState,
    dir: &Path,
) -> Result<StoreIdent, StartError> {
    let Some(found) = identity::load(engine).map_err(start_error::from_storage)? else {
        return new_identity(engine, scheduler, cluster).await;
    };

    // The engine already has an identity. Either initialization was interrupted before it wrote the
    // FORMAT file, or the file was removed. Never reinitialize an engine that may contain data.
    let ident = found.ident;
    if ident.cluster_id != cluster.cluster_id || ident.api != cluster.api {
        let message = format!(
            "{} has no FORMAT file, but its engine holds store {} of cluster {}",
            dir.display(),
            ident.store_id,
            ident.cluster_id
        );
        return Err(StartError::new(Code::DataDirMismatch, message));
    }
    Ok(ident)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn engines_share_half_of_the_open_file_limit() {
        // The limit applies to the whole test process, so vary the store count instead.
        let limit = runtime::platform::open_file_limit().unwrap_or(u64::MAX);
        for share in [32, 128] {
            let mut config = Config::default();
            config.node.stores = (limit / 2 / share).try_into().unwrap();

            let open_files = u64::from(engine_options(&config, 1 << 40).open_files);
            assert!((share..2 * share).contains(&open_files), "{open_files} of {limit}");
        }
    }
}

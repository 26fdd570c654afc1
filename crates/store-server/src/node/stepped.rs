//! A store without sockets, workers and a scheduler, whose caller runs the raftstore's threads. The
//! cost meter uses it to run the production path of a request on virtual time.

use std::{error::Error, path::Path, sync::Arc, time::Duration};

use config::{Config, bytes};
use engine::Engine;
use futures_util::stream::BoxStream;
use proto::{Batch, tikvpb::BatchCommandsResponse};
use raft_log::RaftLog;
use raftstore::{
    RegionReport,
    shell::{Events, StepFn},
    snapshot::Snapshots,
    store::DiskSpace,
};
use rpc::process::Process;
use runtime::Rng;
use storage::{LockDurability, Replication, Storage, StorageOptions, StoreIdent};
use tonic::Status;
use transport::StoreTransport;
use types::{Bytes, Region, RegionId};

use super::settings;
use crate::{
    SchedulerClient,
    kv::{KvService, feedback::Feedback, latency::RpcLatency},
    service::batch_commands::BatchCommands,
};

/// A store that works only when it is stepped or polled. Only its read pool has threads.
#[non_exhaustive]
pub struct SteppedStore {
    /// The transport, which the caller must connect to the other stores.
    pub transport: Arc<StoreTransport>,
    /// Steps the raftstore.
    pub step: StepFn,
    kv: KvService,
}

impl SteppedStore {
    /// Opens a store on a bootstrapped `engine`, with its Raft log in `dir`.
    pub fn open(
        config: &Config,
        process: &Process,
        ident: &StoreIdent,
        engine: Arc<dyn Engine>,
        dir: &Path,
    ) -> Result<SteppedStore, Box<dyn Error>> {
        let Process { clock, fs, .. } = process;
        let &StoreIdent { cluster_id, store_id, .. } = ident;

        // Ordinary reads and writes never call the scheduler.
        let scheduler = client::scheduler::Scheduler::new(["127.0.0.1:1"], Duration::ZERO)?;
        let scheduler = SchedulerClient::Remote(Arc::new(scheduler));
        let addresses = Arc::new(scheduler.clone());
        let options = transport::Options::default();
        let (transport, _) = StoreTransport::new(cluster_id, store_id, 1, addresses, options);

        let cache_bytes = bytes(config.memory.raft_log());
        let options = raft_log::Options { cache_bytes, ..Default::default() };
        let (log, log_writer) = RaftLog::open(fs.clone(), &dir.join("raft"), &options)?;
        let snapshots = Snapshots::open(fs.clone(), &dir.join("snapshots"), engine.clone())?;
        let log_bytes_max = config.raftstore.raft_log_purge_threshold.0;
        let replication = Replication {
            config: settings::store_config(config, store_id, log_bytes_max),
            tick: raftstore::TICK,
            log,
            log_writer,
            snapshots: snapshots.clone(),
            transport: transport.clone(),
            events: Arc::new(NoScheduler),
            rng: Rng::new(store_id.0),
            disk_space: Arc::new(DiskSpace::default),
        };
        let locks =
            settings::lock_policy(&settings::with_lock_defaults(config, LockDurability::InMemory));
        let options = StorageOptions { locks, ..Default::default() };
        let (storage, step) = Storage::stepped(engine, clock.clone(), replication, options)?;
        transport.start(Arc::new(storage.raft().clone()), snapshots);

        let reads = settings::read_pool(
            config,
            process,
            &Default::default(),
            settings::admission(config, process),
        )?;
        let latency = RpcLatency::new(clock.clone(), store_id);
        let feedback = Feedback::new(0);
        let kv = KvService::new(storage, scheduler, Default::default(), latency, reads, feedback);

        let ticked = kv.clone();
        tokio::spawn(async move {
            ticked.reads().admission().keep_ticking(ticked.storage(), None).await;
        });
        Ok(SteppedStore { transport, step, kv })
    }

    /// Returns the storage layer.
    pub fn storage(&self) -> &Storage {
        self.kv.storage()
    }

    /// Returns whether the read pool has work.
    pub fn is_reading(&self) -> bool {
        let pool = self.kv.reads().statistics();
        pool.running + pool.waiting > 0
    }

    /// Serves a BatchCommands stream.
    pub fn serve(
        &self,
        requests: BoxStream<'static, Result<Batch, Status>>,
    ) -> BoxStream<'static, Result<BatchCommandsResponse, Status>> {
        Box::pin(BatchCommands::new(self.kv.clone(), requests, Default::default(), None, false))
    }
}

/// Discards what a store would send to the scheduler.
#[derive(Debug)]
struct NoScheduler;

impl Events for NoScheduler {
    fn report(&self, _: RegionReport) {}
    fn fetch_region(&self, _: RegionId, _: Bytes) {}
    fn ask_split(&self, _: Region, _: Vec<Bytes>) {}
    fn report_split(&self, _: Vec<Region>) {}
    fn stopped(&self, _: &raftstore::Error) {}
}

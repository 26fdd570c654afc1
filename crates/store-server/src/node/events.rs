//! Connects the raftstore to the scheduler. Raftstore events become heartbeats and scheduler
//! requests, and operator steps become proposals.

use std::{
    path::PathBuf,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};

use config::StopCause;
use engine::Engine;
use raftstore::{RegionEvent, RegionReport, shell::Events, traffic::TrafficReport};
use rpc::process::Process;
use storage::{RaftHandle, Storage};
use tokio::{
    runtime::Handle,
    sync::{Semaphore, watch},
    task::JoinSet,
};
use types::{Bytes, KeyRange, Region, RegionId, limits, sync::Mutex};

use super::{Context, disk, health::Health};
use crate::{
    node::{
        leader_transfer::{LeaderTransfer, Outcome},
        leadership::Leadership,
        region_log::RegionLog,
    },
    scheduler_client::{
        SchedulerClient, StoreReport,
        heartbeats::{Heartbeats, Reporting},
        operators::OperatorRunner,
        registration::Registrar,
        unreported::Unreported,
    },
    task::boxed,
    workers::resolved_ts::Resolver,
};

/// Dispatches raftstore events.
#[derive(Debug)]
pub(super) struct StoreEvents {
    process: Process,
    scheduler: SchedulerClient,
    runtime: Handle,
    unreported: Unreported,
    /// Limits the number of concurrent region lookups.
    lookups: Arc<Semaphore>,
    /// The event handlers, set once the store is running. Region reports that arrive before then
    /// are dropped, and `connect` requests them again.
    receivers: OnceLock<Receivers>,
    /// The outcome of the leader transfers during graceful shutdown.
    transfer_outcome: watch::Sender<Option<Outcome>>,
    /// The durable log mark, which the registrar reports.
    log_mark: watch::Sender<u64>,
    leadership: Leadership,
    region_log: RegionLog,
}

/// The components that handle raftstore events.
#[derive(Debug)]
struct Receivers {
    heartbeats: Heartbeats,
    operators: OperatorRunner,
    resolver: Resolver,
    raft: RaftHandle,
}

impl Events for StoreEvents {
    fn report(&self, report: RegionReport) {
        self.leadership.on_report(&report);
        if let Some(receivers) = self.receivers.get() {
            receivers.heartbeats.send(report);
        }
    }

    fn leadership_lost(&self, region: RegionId) {
        self.leadership.on_leadership_lost(region);
    }

    fn region_changed(&self, event: RegionEvent) {
        self.region_log.on_event(&event);
    }

    fn snapshot_failed(&self, region: RegionId, error: &raftstore::Error) {
        self.region_log.on_snapshot_failed(region, error);
    }

    fn fetch_region(&self, region: RegionId, start_key: Bytes) {
        let Some(receivers) = self.receivers.get() else { return };
        // If too many lookups are in flight, skip this one. The raftstore will ask again.
        let Ok(permit) = Arc::clone(&self.lookups).try_acquire_owned() else { return };
        let scheduler = self.scheduler.clone();
        let raft = receivers.raft.clone();
        self.runtime.spawn(boxed(async move {
            match scheduler.region_or_successor(region, start_key).await {
                Ok(Some(found)) => raft.region_fetched(found),
                Ok(None) => {}
                Err(error) => tracing::debug!(%region, %error, "region lookup failed"),
            }
            drop(permit);
        }));
    }

    fn allocate_id(&self) {
        let Some(receivers) = self.receivers.get() else { return };
        let Ok(permit) = Arc::clone(&self.lookups).try_acquire_owned() else { return };
        let scheduler = self.scheduler.clone();
        let raft = receivers.raft.clone();
        self.runtime.spawn(boxed(async move {
            match scheduler.alloc_id().await {
                Ok(id) => raft.id_allocated(id),
                Err(error) => tracing::debug!(%error, "ID allocation failed"),
            }
            drop(permit);
        }));
    }

    fn report_log_mark(&self, mark: u64) {
        self.log_mark.send_replace(mark);
    }

    fn ask_split(&self, region: Region, keys: Vec<Bytes>) {
        if let Some(receivers) = self.receivers.get() {
            receivers.operators.split(region, keys);
        }
    }

    fn ask_load_split(&self, split: raftstore::traffic::LoadSplit) {
        if let Some(receivers) = self.receivers.get() {
            receivers.operators.split_for_load(split);
        }
    }

    fn report_split(&self, regions: Vec<Region>) {
        let report = self.unreported.track(&regions);
        let scheduler = self.scheduler.clone();
        self.runtime.spawn(boxed(async move {
            if let Err(error) = scheduler.report_batch_split(&regions).await {
                // No retry is needed, because the regions' next heartbeats also report the split.
                tracing::debug!(%error, "failed to report split to scheduler");
            }
            drop(report);
        }));
    }

    fn scan_locks(&self, since: u64) {
        if let Some(receivers) = self.receivers.get() {
            receivers.resolver.start_scan(since);
        }
    }

    fn leaders_drained(&self, transferred: usize, remaining: usize) {
        self.transfer_outcome.send_replace(Some(Outcome { transferred, remaining }));
    }

    fn stopped(&self, error: &raftstore::Error) {
        self.process.stop(StopCause { code: error.code(), message: error.to_string() });
    }
}

impl StoreEvents {
    pub(super) fn new(context: &Context<'_>) -> StoreEvents {
        StoreEvents {
            process: context.process.clone(),
            scheduler: context.scheduler.clone(),
            runtime: Handle::current(),
            unreported: context.unreported.clone(),
            lookups: Arc::new(Semaphore::new(limits::REGION_LOOKUPS_MAX)),
            receivers: OnceLock::new(),
            transfer_outcome: watch::Sender::new(None),
            log_mark: watch::Sender::new(0),
            leadership: Leadership::new(context.meta.id, context.process.clock.clone()),
            region_log: RegionLog::new(context.meta.id, context.process.clock.clone()),
        }
    }

    /// Starts the heartbeats and registration renewal. Returns the handle that transfers leaders at
    /// shutdown.
    pub(super) fn connect(
        &self,
        context: &Context<'_>,
        storage: &Storage,
        registrar: Registrar,
        tasks: &mut JoinSet<()>,
    ) -> LeaderTransfer {
        let &Context { config, process, ref scheduler, .. } = context;
        let raft = storage.raft().clone();
        let operators = OperatorRunner::new(context.meta.id, scheduler.clone(), {
            let raft = raft.clone();
            Arc::new(move |region, epoch, kind| raft.admin(region, epoch, kind))
        });

        let is_stopping = Arc::clone(&context.is_stopping);
        let reporting = reporting(context, storage, &operators, &is_stopping);
        let interval = reporting.store_interval;
        let reregister = Arc::clone(&reporting.reregister);
        let heartbeats = Heartbeats::start(scheduler.clone(), reporting, process, tasks);
        let live = context.live.clone();
        let activity = context.admission.activity().clone();
        let renewals = registrar.keep_renewing(
            interval,
            live,
            reregister,
            self.log_mark.subscribe(),
            activity.clone(),
            process.clone(),
        );
        tasks.spawn(boxed(renewals));

        let transfer = LeaderTransfer {
            heartbeats: heartbeats.clone(),
            is_stopping,
            outcome: self.transfer_outcome.subscribe(),
            timeout: config.server.graceful_shutdown_timeout,
        };

        let resolver =
            Resolver::new(storage.clone(), scheduler.clone(), process.clock.clone(), activity);
        let receivers = Receivers { heartbeats, operators, resolver, raft: raft.clone() };
        // Startup calls `connect` only once, so the cell is empty.
        let _ = self.receivers.set(receivers);

        // Region reports were dropped until `receivers` was set, so request them again.
        raft.report_all();
        transfer
    }
}

/// Builds the data sources for heartbeats, and the handler for operator steps from the scheduler.
fn reporting(
    context: &Context<'_>,
    storage: &Storage,
    operators: &OperatorRunner,
    is_stopping: &Arc<AtomicBool>,
) -> Reporting {
    let Context { config, meta, engine, dir, .. } = context;
    let raft = storage.raft();
    let reporter = StoreReporter {
        engine: Arc::clone(engine),
        storage: storage.clone(),
        dir: dir.clone(),
        stores_on_disk: dir
            .as_ref()
            .map_or(1, |dir| super::resources::stores_on_disk(context.config, dir)),
        health: context.health.clone(),
        start_timestamp_s: meta.start_timestamp_s,
        is_stopping: Arc::clone(is_stopping),
        reported_traffic: Mutex::default(),
    };

    Reporting {
        store: meta.clone(),
        reregister: Arc::default(),
        seen: {
            let storage = storage.clone();
            Box::new(move || storage.seen())
        },
        tick: raftstore::TICK,
        store_interval: config
            .raftstore
            .pd_store_heartbeat_tick_interval
            .min(config::STORE_HEARTBEAT_INTERVAL_MAX),
        store_report: Box::new(move || reporter.report()),
        resolved_ts: {
            let storage = storage.clone();
            Box::new(move || storage.resolved_ts(&KeyRange::all()))
        },
        resolve_interval: config.resolved_ts.advance_ts_interval,
        resend: {
            let raft = raft.clone();
            Box::new(move || raft.report_all())
        },
        set_eviction: {
            let health = context.health.clone();
            Box::new(move |eviction| health.set_eviction(eviction))
        },
        on_step: {
            let operators = operators.clone();
            Box::new(move |step| operators.execute(step))
        },
    }
}

/// Collects the contents of a store heartbeat.
struct StoreReporter {
    engine: Arc<dyn Engine>,
    storage: Storage,
    dir: Option<PathBuf>,
    stores_on_disk: u32,
    health: Health,
    start_timestamp_s: u64,
    /// Set when the store is shutting down.
    is_stopping: Arc<AtomicBool>,
    /// The store's cumulative traffic as of the previous heartbeat.
    reported_traffic: Mutex<TrafficReport>,
}

impl StoreReporter {
    fn report(&self) -> StoreReport {
        let space = |dir| disk::space_for_data(dir, &*self.engine);
        let (capacity, available) = self.dir.as_deref().map_or((0, 0), space);
        let log_bytes = if self.dir.is_some() { self.storage.log_disk_bytes() } else { 0 };

        let mut reported = self.reported_traffic.lock();
        let total = self.storage.raft().views().store_traffic();
        let traffic = total.since(&std::mem::replace(&mut *reported, total));
        drop(reported);

        let mut health = self.health.report();
        health.stores_on_disk = self.stores_on_disk;
        StoreReport {
            traffic,
            store_id: self.storage.ident().store_id,
            capacity,
            available,
            used: self.engine.statistics().disk_bytes + log_bytes,
            regions: u32::try_from(self.storage.regions().len()).unwrap_or(u32::MAX),
            start_timestamp_s: self.start_timestamp_s,
            is_busy: self.is_stopping.load(Ordering::Relaxed),
            receiving_snapshots: self.storage.raft().health().receiving_snapshots as u32,
            health,
            ..StoreReport::default()
        }
    }
}

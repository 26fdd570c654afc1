//! Drives one run: starts the nodes and workloads, executes the fault plan, does the final reads,
//! and checks the histories.
//!
//! A cluster run uses API V2, which supports raw and transactional keys together. A one-store run
//! keeps the default settings and runs only the raw workload. The seed determines the fault plan
//! and the affected nodes, but not the thread interleaving. A failure may therefore not reproduce,
//! so a failed run keeps its logs and data.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    time::Duration,
};

use anyhow::{Context, bail};
use bytes::Bytes;
use check::{
    history::{Action, Content},
    transactions::{CheckResult as TxnCheckResult, Key, Writer},
};
use testkit::{
    cluster::{Addresses, Cluster, ClusterLaunch},
    network::Network,
};
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep},
};

use crate::{
    admin::Admin,
    connect::{
        AVAILABILITY_TIMEOUT, POLL_INTERVAL, STORES, dial_all, dial_stores, probe_dialer, retry,
        wait_for, wait_for_replication, watch_regions, workload_dialer,
    },
    dial::Dialer,
    direct::{Direct, RAW, ReadAs, Readers, Regions},
    disk::FileSystem,
    disks::Disks,
    emptied, fsync_delay,
    health::{HealthWatch, Outage},
    history::Recorder,
    lists,
    load::{Profile, RawLoad, Tally},
    merges::{reshape, workload_keys},
    monitor::Monitor,
    nemesis::{Nemesis, Scenario, plan, plan_scheduler_faults, plan_sick_stores},
    pollers::Pollers,
    probe::Probe,
    report::{Event, Report},
    sick,
    stage::{Stage, millis},
    txn_history::TxnRecorder,
    txn_load::{TxnLoad, fill, read_snapshot},
    txns::ReadMethod,
    verify::{HARNESS_TASK, Pending, read_back},
};

/// The number of workload clients. Each client has its own region cache.
const CLIENTS: u64 = 3;

/// The number of raw workload tasks per client.
const TASKS_PER_CLIENT: u16 = 4;

/// The number of transactional workload tasks per client.
const TXN_TASKS_PER_CLIENT: u16 = 4;

/// The number of availability probe clients.
const PROBES: u64 = 2;

/// How long a node may take to start.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a node may take to exit after SIGTERM.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(15);

/// The cluster settings. Small regions and short Raft logs trigger splits, merges, log compaction
/// and snapshots within minutes. Election timeouts keep their defaults.
const SETTINGS: [&str; 9] = [
    "storage.api=v2",
    "coprocessor.region-max-keys=24",
    "coprocessor.region-split-keys=12",
    "raftstore.split-region-check-tick-interval=1s",
    "raftstore.raft-log-gc-count-limit=300",
    "raftstore.raft-log-gc-tick-interval=1s",
    "schedule.split-merge-interval=1s",
    "gc.poll-safe-point-interval=2s",
    "memory.limit=128MiB",
];

/// The configuration of a run.
#[derive(Clone, Debug)]
pub struct Options {
    /// The tinykv binary under test.
    pub binary: PathBuf,
    /// The directory for the nodes' data and logs.
    pub dir: PathBuf,
    /// The topology and the faults to inject.
    pub mode: Mode,
    /// The file system of the loop disks.
    pub file_system: FileSystem,
    /// The time limit, after which no new nemesis starts.
    pub limit: Option<Duration>,
    /// The request rate of a cluster's workloads.
    pub profile: Profile,
    /// The random seed for the fault plan and the workloads.
    pub seed: u64,
    /// Additional settings for all nodes, as `KEY=VALUE`.
    pub settings: Vec<String>,
    /// An older tinykv binary, for upgrade tests. The cluster starts with this binary, and is then
    /// upgraded, downgraded and upgraded again.
    pub older: Option<PathBuf>,
}

/// The topology and the faults of a run.
#[derive(Clone, Debug)]
pub enum Mode {
    /// All cluster nemeses against three stores and one scheduler member.
    AllFaults {
        /// The number of store kills. Other faults are injected in proportion to this number.
        kills: u32,
        /// The nemeses to run. An empty list selects all nemeses.
        only: Vec<Nemesis>,
    },
    /// Repeated leader faults in a three-member scheduler, followed by membership changes. Clients
    /// must see no errors.
    SchedulerFaults {
        /// The number of scheduler leader faults.
        leader_faults: u32,
        /// The interval between faults.
        interval: Duration,
    },
    /// Lasting faults against four stores and three scheduler members.
    SickStores {
        /// The number of faults, unless the time limit ends the run earlier.
        faults: u32,
        /// The nemeses to run. An empty list selects all lasting faults.
        only: Vec<Nemesis>,
        /// How long a fault stays in place after the cluster has reacted to it.
        hold: Duration,
    },
    /// Judges `tinykv status` on three stores and three scheduler members.
    Health {
        /// The time without faults at the start.
        fault_free: Duration,
        /// The number of long outages that follow.
        outages: usize,
    },
    /// Three stores without faults, on which many regions are emptied and must merge. Clients must
    /// see no errors.
    EmptiedRegions {
        /// The number of regions to empty.
        regions: u32,
    },
    /// Faults against a single process that runs the scheduler and the only store.
    OneStore {
        /// The kind of fault.
        scenario: Scenario,
        /// The number of faults.
        rounds: u32,
        /// The number of concurrent workload tasks.
        writers: u16,
    },
}

impl Options {
    fn launch(&self) -> ClusterLaunch {
        let (schedulers, stores, settings) = match self.mode {
            Mode::AllFaults { .. } => (1, STORES, &SETTINGS[..]),
            Mode::SchedulerFaults { .. } | Mode::Health { .. } => (3, STORES, &SETTINGS[..]),
            Mode::SickStores { .. } => (3, sick::STORES, &sick::SETTINGS[..]),
            Mode::EmptiedRegions { .. } => (1, STORES, &emptied::SETTINGS[..]),
            Mode::OneStore { .. } => (0, 1, &[][..]),
        };
        let settings = settings.iter().map(ToString::to_string);
        ClusterLaunch {
            binary: self.binary.clone(),
            older: self.older.clone(),
            dir: self.dir.clone(),
            schedulers,
            stores,
            has_spare: matches!(self.mode, Mode::SchedulerFaults { .. }),
            settings: settings.chain(self.settings.clone()).collect(),
            addresses: Addresses::Proxied,
            is_detached: false,
            start_timeout: START_TIMEOUT,
            shutdown_timeout: SHUTDOWN_TIMEOUT,
        }
    }

    fn plan(&self, rng: &mut fastrand::Rng) -> Vec<Nemesis> {
        let mut plan = match &self.mode {
            Mode::AllFaults { kills, only } => plan(*kills, only, rng),
            Mode::SchedulerFaults { leader_faults, .. } => {
                plan_scheduler_faults(*leader_faults, rng)
            }
            Mode::SickStores { faults, only, .. } => plan_sick_stores(*faults, only, rng),
            Mode::Health { fault_free, outages } => {
                let outages = Outage::ALL.into_iter().cycle().take(*outages).map(Nemesis::Outage);
                [Nemesis::NoFault(*fault_free)].into_iter().chain(outages).collect()
            }
            Mode::EmptiedRegions { regions } => vec![Nemesis::EmptyRegions(*regions)],
            Mode::OneStore { scenario, rounds, .. } => scenario.plan(*rounds, rng),
        };
        if self.older.is_some() {
            plan.splice(0..0, Nemesis::UPGRADE);
        }
        plan
    }

    /// Returns the range of the quiet period between two faults, in milliseconds.
    fn quiet_ms(&self) -> (u64, u64) {
        match self.mode {
            Mode::OneStore { scenario: Scenario::Kill, .. } => (20, 500),
            Mode::OneStore { scenario: Scenario::Pause, .. } => (50, 300),
            Mode::OneStore { scenario: Scenario::PowerCut, .. } => (50, 800),
            Mode::OneStore { scenario: Scenario::DiskFull, .. } => (100, 400),
            Mode::AllFaults { .. }
            | Mode::SchedulerFaults { .. }
            | Mode::SickStores { .. }
            | Mode::Health { .. }
            | Mode::EmptiedRegions { .. } => (200, 800),
        }
    }

    /// Returns the size of each loop disk in MiB. The one-store power cut scenario writes at full
    /// speed and must not fill the disk, so it gets a larger disk.
    fn disk_mib(&self) -> u64 {
        match self.mode {
            Mode::OneStore { scenario: Scenario::PowerCut, .. } => 2048,
            Mode::SickStores { .. } => 1024,
            _ => 512,
        }
    }

    fn has_lasting_faults(&self) -> bool {
        matches!(self.mode, Mode::SickStores { .. } | Mode::Health { .. })
    }

    fn has_sick_stores(&self) -> bool {
        matches!(self.mode, Mode::SickStores { .. })
    }
}

/// Executes a run and returns the report. Errors are recorded in the report. After each nemesis,
/// `progress` is called with the event and the number of planned nemeses.
pub async fn run(options: Options, progress: impl Fn(&Event, usize)) -> Report {
    let report = match options.mode {
        Mode::AllFaults { kills, .. } => Report::new(options.seed, kills, 0),
        Mode::SchedulerFaults { leader_faults, .. } => Report::new(options.seed, 0, leader_faults),
        Mode::Health { .. } => Report::new(options.seed, 0, 0),
        Mode::SickStores { .. } => Report::sick_stores(options.seed),
        Mode::EmptiedRegions { regions } => Report::emptied_regions(options.seed, regions),
        Mode::OneStore { scenario, rounds, .. } => {
            Report::one_store(options.seed, scenario, rounds)
        }
    };

    let monitor = Monitor::default();
    let recorder = Recorder::new(monitor.clone());
    let txns = TxnRecorder::new(monitor.clone());
    let plan = Vec::new();
    let last = BTreeMap::new();
    let mut run = Run { options, plan, report, recorder, txns, monitor, last, last_txns: None };

    let begin = Instant::now();
    let outcome = run.execute(&progress).await;
    run.report.seconds = begin.elapsed().as_secs();
    run.finish(outcome)
}

struct Run {
    options: Options,
    plan: Vec<Nemesis>,
    report: Report,
    recorder: Recorder,
    txns: TxnRecorder,
    monitor: Monitor,
    /// The final content of each raw key.
    last: BTreeMap<Bytes, Content>,
    /// The timestamp of the final snapshot, and the last writer of each transactional key in that
    /// snapshot.
    last_txns: Option<(u64, BTreeMap<Key, Writer>)>,
}

impl Run {
    async fn execute(&mut self, progress: &impl Fn(&Event, usize)) -> anyhow::Result<()> {
        let Some(mut stage) = self.start_nodes().await? else { return Ok(()) };
        let outcome = if stage.cluster.is_one_store() {
            self.test_one_store(&mut stage, progress).await
        } else {
            self.test_cluster(&mut stage, progress).await
        };
        stage.stop_load().await;
        self.report.merges = stage.regions.merges();
        self.report.moves = stage.regions.moves();
        self.report.record_failures(stage.failures.clone());
        outcome.with_context(|| stage.cluster.log_tails())?;
        for node_id in [stage.cluster.stores(), stage.cluster.schedulers()].concat() {
            stage.cluster.stop(node_id).await?;
        }
        Ok(())
    }

    /// Plans the faults and starts the nodes. Returns `None` if the run is skipped on this machine.
    async fn start_nodes(&mut self) -> anyhow::Result<Option<Stage>> {
        let mut rng = fastrand::Rng::with_seed(self.options.seed);
        self.plan = self.options.plan(&mut rng);
        let mut cluster = Cluster::new(self.options.launch())?;
        let disks = self.create_disks(&mut cluster);
        if self.report.is_skipped() {
            return Ok(None);
        }
        if disks.is_none() {
            cluster.ignore_disk_usage();
        }
        if self.options.has_lasting_faults() {
            fsync_delay::install(&mut cluster)?;
        }

        let network = Network::start(&cluster).await?;
        for node_id in cluster.node_ids() {
            cluster.start(node_id)?;
            // The proxies need the node's process ID before the node opens a connection.
            network.update_pids(&cluster);
        }
        if self.options.has_sick_stores() {
            sick::wait_until_healthy(&Admin::of(&cluster)).await?;
        }
        let starts = vec![millis(cluster.wait_until_ready().await?)];

        let mut clients =
            dial_all(&cluster.endpoints(), self.options.seed, 1, self.dialer()).await?;
        Ok(Some(Stage {
            cluster,
            network,
            disks,
            probe: Probe::new(self.options.profile.probe_interval),
            tso_probe: Probe::new(self.options.profile.probe_interval),
            client: clients.remove(0),
            direct: Vec::new(),
            regions: Regions::default(),
            recorder: self.recorder.clone(),
            txns: self.txns.clone(),
            monitor: self.monitor.clone(),
            health: HealthWatch::new(self.monitor.clone()),
            load: None,
            failures: Tally::default(),
            writers: if let Mode::OneStore { writers, .. } = self.options.mode {
                writers
            } else {
                0
            },
            hold: match self.options.mode {
                Mode::SickStores { hold, .. } => hold,
                _ => Duration::ZERO,
            },
            starts,
            rng,
            begin: Instant::now(),
        }))
    }

    /// Creates loop disks if the plan needs them. If the machine does not support loop disks,
    /// removes the disk faults from the plan.
    fn create_disks(&mut self, cluster: &mut Cluster) -> Option<Disks> {
        let needs: BTreeSet<_> =
            self.plan.iter().filter(|n| n.needs_disks()).map(|n| n.name()).collect();
        if needs.is_empty() {
            return None;
        }
        let disks = Disks::create(cluster, self.options.file_system, self.options.disk_mib());
        if let Err(reason) = &disks {
            self.report.skipped = needs.iter().map(|name| format!("{name}: {reason}")).collect();
            self.plan.retain(|nemesis| !nemesis.needs_disks());
        }
        disks.ok()
    }

    /// Returns the client configuration. Clients use a short per-attempt timeout only if the run
    /// injects store faults and there are other replicas to fail over to.
    fn dialer(&self) -> fn(u64) -> Dialer {
        if matches!(self.options.mode, Mode::AllFaults { .. }) || self.options.has_lasting_faults()
        {
            workload_dialer
        } else {
            Dialer::without_failover
        }
    }

    async fn test_one_store(
        &mut self,
        stage: &mut Stage,
        progress: &impl Fn(&Event, usize),
    ) -> anyhow::Result<()> {
        stage.start_one_store_load();
        self.inject_faults(stage, progress).await?;
        stage.crash().await?;
        stage.recover().await.context("after the last round")?;
        self.report.record_startups(stage.starts.clone());
        Ok(())
    }

    async fn test_cluster(
        &mut self,
        stage: &mut Stage,
        progress: &impl Fn(&Event, usize),
    ) -> anyhow::Result<()> {
        let client = stage.client.clone();
        let profile = self.options.profile;
        let other_seed = self.options.seed.wrapping_add(1);
        let mut clients =
            dial_all(&stage.cluster.endpoints(), other_seed, CLIENTS - 1, self.dialer()).await?;
        clients.insert(0, client.clone());
        stage.direct = dial_stores(&stage.cluster, &client).await?;
        wait_for_replication(&client, &stage.regions).await?;
        if let Mode::EmptiedRegions { regions } = self.options.mode {
            stage.fill_regions(regions).await?;
        }
        // These tasks keep running during the final reads.
        let mut background = JoinSet::new();
        background.spawn(watch_regions(client.clone(), stage.regions.clone()));
        // A run with lasting faults must pass on a machine that is too slow for short timeouts.
        let dialer = if self.options.has_lasting_faults() { workload_dialer } else { probe_dialer };
        stage
            .start_probes(&dial_all(&stage.cluster.endpoints(), other_seed, PROBES, dialer).await?);
        let _pollers = Pollers::start(
            &stage.cluster,
            client.cluster_id(),
            &self.monitor,
            profile.poll_interval,
        )?;
        if !stage.probe.succeeds_within(AVAILABILITY_TIMEOUT).await {
            bail!("the new cluster did not acknowledge a write within {AVAILABILITY_TIMEOUT:?}");
        }
        wait_for(async || fill(&client, &self.txns).await.map(Some))
            .await
            .context("cannot initialise the transactional keys")?;

        let mut bulk_tasks = JoinSet::new();
        if self.options.has_sick_stores() {
            bulk_tasks = stage.prepare_sick_stores(profile).await?;
        }

        stage.health.start(&client, Admin::of(&stage.cluster), &mut background);
        stage.begin = Instant::now();
        let seed = stage.rng.u64(..);
        let recorder = &self.recorder;
        let txns = &self.txns;
        let load =
            RawLoad::start(&clients, TASKS_PER_CLIENT, recorder, &self.monitor, profile, seed);
        let txn_load = TxnLoad::start(&clients, TXN_TASKS_PER_CLIENT, txns, profile, seed);
        let readers =
            Readers::start(&stage.direct, &stage.regions, recorder, txns, &client, profile, seed);
        let (stop_lists, stopped) = watch::channel(false);
        let lists = matches!(self.options.mode, Mode::AllFaults { .. }).then(|| {
            let monitor = self.monitor.clone();
            let rng = fastrand::Rng::with_seed(seed);
            tokio::spawn(lists::run(clients[0].txn(), monitor, profile, rng, stopped))
        });

        let outcome = match self.options.mode {
            Mode::EmptiedRegions { .. } => self.inject_faults(stage, progress).await,
            _ => self.inject_faults_among_merges(stage, &mut background, progress).await,
        };
        bulk_tasks.shutdown().await;
        stage.failures.add(load.stop().await);
        stage.failures.add(txn_load.stop().await);
        stop_lists.send_replace(true);
        if let Some(lists) = lists {
            self.report.serializable_commits = lists.await?;
        }
        self.report.direct_reads = readers.stop().await;
        self.report.regions = stage.regions.count();
        outcome?;
        self.read_final_state(stage).await
    }

    /// Reads every key from the leader and from each replica, after the workloads have stopped.
    async fn read_final_state(&mut self, stage: &mut Stage) -> anyhow::Result<()> {
        let client = &stage.client;
        let read = async || read_back(client, &self.recorder, Pending::MayApply).await;
        self.last = if self.options.has_sick_stores() {
            retry(sick::REACTION_TIMEOUT, read).await?
        } else {
            read().await?
        };
        for key in self.recorder.keys() {
            for store in &stage.direct {
                let has_read = self.read_replica(store, &stage.regions, &key).await?;
                self.report.replica_reads += u64::from(has_read);
            }
        }
        // This read also resolves the locks left by crashed clients.
        let last =
            wait_for(async || read_snapshot(client, &self.txns, ReadMethod::Batch).await.map(Some))
                .await;
        self.last_txns = Some(last.context("cannot read the final transactional snapshot")?);

        if self.options.has_sick_stores() {
            Admin::of(&stage.cluster).verify(sick::REACTION_TIMEOUT).await?;
            self.report.verified = true;
        }
        stage.check_no_exits().await
    }

    /// Starts tasks in `background` that merge and split both workloads' regions, and then injects
    /// the faults.
    async fn inject_faults_among_merges(
        &mut self,
        stage: &mut Stage,
        background: &mut JoinSet<()>,
        progress: &impl Fn(&Event, usize),
    ) -> anyhow::Result<()> {
        for keys in workload_keys() {
            let client = stage.client.clone();
            let regions = stage.regions.clone();
            let endpoints = stage.cluster.endpoints();
            background.spawn(reshape(client, endpoints, regions, keys, stage.rng.fork()));
        }
        self.inject_faults(stage, progress).await?;
        // A merge needs all stores, so a short run may not have completed one yet.
        stage.wait_for_merges().await
    }

    async fn inject_faults(
        &mut self,
        stage: &mut Stage,
        progress: &impl Fn(&Event, usize),
    ) -> anyhow::Result<()> {
        let mut next = stage.begin;
        for nemesis in &self.plan {
            if self.options.limit.is_some_and(|limit| stage.begin.elapsed() > limit) {
                break;
            }

            self.report
                .record_quiet_period(stage.quiet_period(next, self.options.quiet_ms()).await?);
            if let Mode::SchedulerFaults { interval, .. } = self.options.mode {
                next = Instant::now() + interval;
            }

            let event = stage
                .execute(*nemesis)
                .await
                .with_context(|| format!("{} failed", nemesis.name()))?;
            progress(&event, self.plan.len());
            self.report.record_event(*nemesis, event);
        }
        Ok(())
    }

    /// Checks the histories and completes the report. If the run failed, also writes the histories
    /// to the run's directory.
    fn finish(self, outcome: anyhow::Result<()>) -> Report {
        let mut report = self.report;
        report.counts = self.recorder.counts();
        report.txn_counts = self.txns.counts();
        report.timestamps = self.monitor.oracle().timestamps();
        report.ids = self.monitor.oracle().ids();

        let raw_result = self.recorder.check(&self.last);
        let txn_result = self.txns.check(self.last_txns.as_ref());
        let mut others: Vec<String> =
            self.monitor.violations().iter().map(ToString::to_string).collect();
        others.extend(outcome.err().map(|error| format!("{error:#}")));

        // Ignore errors when writing the dumps, because the report already lists the violations.
        if !raw_result.violations.is_empty() || !others.is_empty() {
            let text = format!("{}\n{}", raw_result.violations.join("\n"), raw_result.dump);
            let _ = std::fs::write(self.options.dir.join("history.txt"), text);
        }
        if txn_result != TxnCheckResult::default() || !others.is_empty() {
            let _ = std::fs::write(self.options.dir.join("transactions.txt"), self.txns.dump());
        }

        report.finish(raw_result, &txn_result, &others);
        report
    }

    /// Reads `key` from one store. Returns false if all replicas of the key are on other stores.
    async fn read_replica(
        &self,
        store: &Direct,
        regions: &Regions,
        key: &Bytes,
    ) -> anyhow::Result<bool> {
        let begin = Instant::now();
        loop {
            // The scheduler's list has a gap until both halves of a split have reported.
            let region = wait_for(async || Ok(regions.locate(RAW, key))).await;
            let region = region.with_context(|| format!("no region contains {key:?}"))?;
            if region.peers.len() >= STORES && !store.has_replica(&region) {
                return Ok(false);
            }

            let invocation = self.recorder.invoke(HARNESS_TASK, key, Action::Read);
            match store.get(&region, key.clone(), ReadAs::Replica, AVAILABILITY_TIMEOUT).await {
                Ok(found) => {
                    self.recorder.read(invocation, found.as_deref());
                    return Ok(true);
                }
                // Retry, because the region may have just split, merged or elected a new leader.
                Err(failure) => {
                    self.recorder.failed(invocation, &failure);
                    if begin.elapsed() > AVAILABILITY_TIMEOUT {
                        bail!("final replica read from {} failed: {failure}", store.node_id);
                    }
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

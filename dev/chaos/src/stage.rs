//! Executes nemeses against a cluster under load.
//!
//! A nemesis completes when all nodes are running, all links are healed, and a new write has been
//! acknowledged. Only then is the nemesis counted as executed. The run fails if recovery takes
//! longer than `AVAILABILITY_TIMEOUT`.

use std::{process::ExitStatus, time::Duration};

use anyhow::{Context, bail};
use testkit::{
    cluster::{Cluster, NodeId, Version},
    network::{Flow, Network},
};
use tokio::time::{Instant, sleep, sleep_until};

use crate::{
    connect::AVAILABILITY_TIMEOUT,
    dial::Tinykv,
    direct::{Direct, RAW, ReadAs, Regions},
    disks::Disks,
    health::HealthWatch,
    history::Recorder,
    load::{RawLoad, Tally},
    monitor::Monitor,
    nemesis::{Nemesis, partition},
    probe::{PROBE_KEY, Probe},
    report::Event,
    txn_history::TxnRecorder,
};

/// The timeout of the leader read that tests whether a store is the leader.
const LEADER_READ_TIMEOUT: Duration = Duration::from_millis(500);

/// The polling interval while a region has no leader.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How long a node may take to exit after a disk failure or after its removal from the cluster.
pub(crate) const EXIT_TIMEOUT: Duration = Duration::from_secs(15);

/// The range of the latency added to slow links, in milliseconds.
const SLOW_MS: std::ops::Range<u64> = 20..200;

/// The nodes, clients and checkers of a run.
pub struct Stage {
    /// The node processes.
    pub cluster: Cluster,
    /// The proxies between the processes.
    pub network: Network,
    /// The stores' loop disks, if the plan needs them.
    pub disks: Option<Disks>,
    /// Measures how long writes are unavailable.
    pub probe: Probe,
    /// Measures how long timestamps are unavailable.
    pub tso_probe: Probe,
    /// The client for the harness's own requests.
    pub client: Tinykv,
    /// A direct connection to each store. Empty in one-store mode.
    pub direct: Vec<Direct>,
    /// The last known regions. Empty in one-store mode.
    pub regions: Regions,
    /// The history of raw operations.
    pub recorder: Recorder,
    /// The history of transactions.
    pub txns: TxnRecorder,
    /// Checks IDs and timestamps.
    pub monitor: Monitor,
    /// Checks the verdicts of `tinykv status`.
    pub health: HealthWatch,
    /// The raw workload, while it is running.
    pub load: Option<RawLoad>,
    /// The accumulated failures of all stopped workloads.
    pub failures: Tally,
    /// The number of workload tasks in one-store mode.
    pub writers: u16,
    /// How long a lasting fault stays in place after the cluster has reacted to it.
    pub hold: Duration,
    /// Startup times in one-store mode, in milliseconds.
    pub starts: Vec<u64>,
    /// The random number generator that picks the affected nodes and the delays.
    pub rng: fastrand::Rng,
    /// The start time of the workload.
    pub begin: Instant,
}

impl Stage {
    /// Starts the write probe and the timestamp probe on `clients`.
    pub(crate) fn start_probes(&mut self, clients: &[Tinykv]) {
        self.probe.start_writes(clients);
        self.tso_probe.start_timestamps(clients, &self.monitor);
    }

    /// Stops the raw workload and the probes. In-flight operations stay indeterminate.
    pub(crate) async fn stop_load(&mut self) {
        self.probe.stop().await;
        self.tso_probe.stop().await;
        if let Some(load) = self.load.take() {
            self.failures.add(load.stop().await);
        }
    }

    /// Injects a fault, heals it, and waits for the cluster to recover.
    ///
    /// # Errors
    /// Returns an error if the fault cannot be injected, a node misbehaves, or the cluster does not
    /// recover. The run must then stop.
    pub async fn execute(&mut self, nemesis: Nemesis) -> anyhow::Result<Event> {
        let at = Instant::now();
        self.probe.open_window();
        self.tso_probe.open_window();

        let target = match nemesis {
            Nemesis::KillLeader => {
                let leader = self.leader().await?;
                self.kill(&[leader]).await?
            }
            Nemesis::KillOne => {
                let store = self.any_store();
                self.kill(&[store]).await?
            }
            Nemesis::KillAll => self.kill(&self.cluster.stores()).await?,
            Nemesis::Pause => {
                let store = self.any_store();
                self.pause(store, 4000).await?
            }
            Nemesis::PauseLeader => {
                let leader = self.leader().await?;
                self.pause(leader, 4000).await?
            }
            Nemesis::KillScheduler => self.kill_scheduler().await?,
            Nemesis::RollingRestart => self.rolling_restart().await?,
            Nemesis::Partition => self.partition().await?,
            Nemesis::PowerCut => {
                let store = self.any_store();
                self.power_cut(&[store]).await?
            }
            Nemesis::PowerCutAll => self.power_cut(&self.cluster.stores()).await?,
            Nemesis::SyncFailure => self.sync_failure().await?,
            Nemesis::DiskFull => self.disk_full().await?,
            Nemesis::Sick(sickness) => Box::pin(self.sicken(sickness)).await?,
            Nemesis::Outage(outage) => self.outage(outage).await?,
            Nemesis::NoFault(time) => self.run_without_faults(time).await?,
            Nemesis::Upgrade => self.switch_version(Version::Newer).await?,
            Nemesis::Downgrade => self.switch_version(Version::Older).await?,
            Nemesis::RaiseLevel => self.raise_level().await?,
            Nemesis::EmptyRegions(regions) => self.empty_regions(regions).await?,
            Nemesis::KillSchedulerLeader
            | Nemesis::PauseSchedulerLeader
            | Nemesis::PartitionSchedulerLeader => self.lose_scheduler_leader(nemesis).await?,
            Nemesis::ReplaceSchedulers => self.replace_schedulers().await?,
            Nemesis::DrainStore => self.drain_store().await?,
            Nemesis::KillUnderLoad => self.kill_under_load().await?,
            Nemesis::KillDuringStartup => self.kill_during_startup().await?,
            Nemesis::PauseUnderLoad => self.pause_under_load().await?,
            Nemesis::PowerCutUnderLoad
            | Nemesis::PowerCutAfterLoad
            | Nemesis::PowerCutDuringStartup => self.power_cut_one_store(nemesis).await?,
            Nemesis::DiskNearlyFull => self.disk_nearly_full().await?,
            Nemesis::DiskCompletelyFull => self.disk_completely_full().await?,
        };

        self.wait_available()
            .await
            .with_context(|| format!("after {} {target}", nemesis.name()))?;
        Ok(Event {
            nemesis: nemesis.name().to_owned(),
            whom: target,
            at_ms: millis(at.duration_since(self.begin)),
            took_ms: millis(at.elapsed()),
            gap_ms: millis(self.probe.longest_gap()),
            pause_ms: millis(self.tso_probe.longest_gap()),
        })
    }

    /// Runs the workload without faults for a random time between `from` and `to` milliseconds, and
    /// at least until `next`. Returns the longest interval without an acknowledged write, in
    /// milliseconds.
    ///
    /// # Errors
    /// Returns an error if the cluster is unavailable or a node has exited.
    pub async fn quiet_period(
        &mut self,
        next: Instant,
        (from, to): (u64, u64),
    ) -> anyhow::Result<u64> {
        self.probe.open_window();
        sleep(self.random_delay(from, to)).await;
        sleep_until(next).await;
        // Check availability now, so that an existing outage is not attributed to the next fault.
        self.wait_available().await.context("between faults")?;
        Ok(millis(self.probe.longest_gap()))
    }

    pub(crate) fn any_store(&mut self) -> NodeId {
        let stores = self.cluster.stores();
        stores[self.rng.usize(0..stores.len())]
    }

    pub(crate) fn random_delay(&mut self, from: u64, to: u64) -> Duration {
        Duration::from_millis(self.rng.u64(from..to))
    }

    /// Returns the leader of the region that contains the probe key. The leader is found by sending
    /// a leader read to each store.
    async fn leader(&self) -> anyhow::Result<NodeId> {
        let begin = Instant::now();
        while begin.elapsed() < AVAILABILITY_TIMEOUT {
            if let Some(region) = self.regions.locate(RAW, &PROBE_KEY) {
                for store in &self.direct {
                    let read = store.get(&region, PROBE_KEY, ReadAs::Leader, LEADER_READ_TIMEOUT);
                    if read.await.is_ok() {
                        return Ok(store.node_id);
                    }
                }
            }
            sleep(LEADER_POLL_INTERVAL).await;
        }
        bail!("the probe's region had no leader for {AVAILABILITY_TIMEOUT:?}")
    }

    /// Waits until all started nodes are ready and both probes succeed. Fails if a node has exited
    /// unexpectedly.
    pub(crate) async fn wait_available(&mut self) -> anyhow::Result<()> {
        self.network.update_pids(&self.cluster);
        self.cluster.wait_until_ready().await?;
        if !self.probe.succeeds_within(AVAILABILITY_TIMEOUT).await {
            bail!("writes were unavailable for {AVAILABILITY_TIMEOUT:?} with all nodes running");
        }
        if !self.tso_probe.succeeds_within(AVAILABILITY_TIMEOUT).await {
            bail!("the TSO was unavailable for {AVAILABILITY_TIMEOUT:?} with all nodes running");
        }
        self.check_no_exits().await
    }

    /// Fails if a node has exited unexpectedly.
    pub(crate) async fn check_no_exits(&mut self) -> anyhow::Result<()> {
        let exited = self.cluster.reap_unexpected_exits().await?;
        if !exited.is_empty() {
            bail!("{}", exited.join("\n"));
        }
        Ok(())
    }

    pub(crate) fn start(&mut self, node_ids: &[NodeId]) -> anyhow::Result<()> {
        for node_id in node_ids {
            self.cluster.start(*node_id)?;
        }
        self.network.update_pids(&self.cluster);
        Ok(())
    }

    async fn kill(&mut self, node_ids: &[NodeId]) -> anyhow::Result<String> {
        self.cluster.kill(node_ids)?;
        sleep(self.random_delay(100, 2500)).await;
        self.start(node_ids)?;
        Ok(names(node_ids))
    }

    pub(crate) async fn pause(&mut self, node_id: NodeId, max_ms: u64) -> anyhow::Result<String> {
        self.cluster.process(node_id)?.pause()?;
        let delay = self.random_delay(500, max_ms);
        sleep(delay).await;
        self.cluster.process(node_id)?.resume()?;
        Ok(format!("{node_id} for {} ms", delay.as_millis()))
    }

    async fn kill_scheduler(&mut self) -> anyhow::Result<String> {
        let schedulers = self.cluster.schedulers();
        self.cluster.kill(&schedulers)?;
        let delay = self.random_delay(500, 3000);
        sleep(delay).await;
        // Stores must keep serving writes without the scheduler.
        if !self.probe.succeeds_within(AVAILABILITY_TIMEOUT).await {
            bail!(
                "writes were unavailable for {AVAILABILITY_TIMEOUT:?} while the scheduler was down"
            );
        }
        self.start(&schedulers)?;
        Ok(format!("for {} ms", delay.as_millis()))
    }

    async fn rolling_restart(&mut self) -> anyhow::Result<String> {
        for node_id in self.cluster.stores() {
            self.cluster.stop(node_id).await?;
            self.start(&[node_id])?;
            self.wait_available().await?;
            // Let this store catch up before restarting the next store.
            sleep(self.random_delay(300, 600)).await;
        }
        Ok(names(&self.cluster.stores()))
    }

    async fn partition(&mut self) -> anyhow::Result<String> {
        let center = if self.rng.bool() { self.leader().await? } else { self.any_store() };
        let stores = self.cluster.stores();
        let schedulers = self.cluster.schedulers();
        let partition = partition(center, &stores, &schedulers, &mut self.rng);
        let flow = if partition.is_slow {
            Flow::Slow(self.random_delay(SLOW_MS.start, SLOW_MS.end))
        } else {
            Flow::Cut
        };
        for (from, to) in partition.links {
            self.network.set(from, to, flow);
        }
        sleep(self.random_delay(1500, 4500)).await;
        self.network.heal();
        Ok(partition.name)
    }

    async fn power_cut(&mut self, node_ids: &[NodeId]) -> anyhow::Result<String> {
        // Kill the stores before cutting the power. An fsync that is in progress during the file
        // system shutdown may falsely succeed (docs/internals/testing.md). A running store would
        // then acknowledge Raft entries to its peers even though the entries are lost.
        self.cluster.kill(node_ids)?;
        let disks = self.disks()?;
        for node_id in node_ids {
            disks.cut_power(*node_id)?;
        }
        for node_id in node_ids {
            disks.remount(*node_id)?;
        }
        sleep(self.random_delay(100, 1500)).await;
        self.start(node_ids)?;
        Ok(names(node_ids))
    }

    async fn sync_failure(&mut self) -> anyhow::Result<String> {
        let node_id = if self.rng.bool() { self.leader().await? } else { self.any_store() };
        // Pause the store during the power cut, so that no in-progress fsync can falsely succeed.
        let process = self.cluster.process(node_id)?;
        process.pause()?;
        process.wait_stopped(EXIT_TIMEOUT).await?;
        self.disks()?.cut_power(node_id)?;
        self.cluster.process(node_id)?.resume()?;
        let status = self.await_exit_on_disk_failure(node_id).await?;
        self.disks()?.remount(node_id)?;
        self.start(&[node_id])?;
        Ok(format!("{node_id} ({status})"))
    }

    /// Waits for a store to exit after its disk has failed. The exit status must be an error.
    pub(crate) async fn await_exit_on_disk_failure(
        &mut self,
        node_id: NodeId,
    ) -> anyhow::Result<ExitStatus> {
        let Some(status) = self.cluster.process(node_id)?.wait_exit(EXIT_TIMEOUT).await? else {
            bail!("{node_id} did not exit within {EXIT_TIMEOUT:?} of its disk failure");
        };
        if status.success() {
            bail!(
                "{node_id} should exit with an error after its disk failed, but exited with \
                 {status}"
            );
        }
        // The process has been reaped, so drop its handle.
        self.cluster.mark_exited(node_id);
        Ok(status)
    }

    pub(crate) fn disks(&mut self) -> anyhow::Result<&mut Disks> {
        self.disks.as_mut().context("the stores have no loop disks")
    }

    async fn disk_full(&mut self) -> anyhow::Result<String> {
        let node_id = if self.rng.bool() { self.leader().await? } else { self.any_store() };
        let completely = self.rng.u32(0..3) == 0;
        let disks = self.disks()?;
        disks.fill(node_id, completely)?;
        sleep(self.random_delay(1000, 3000)).await;

        let mut details = if completely { "completely full" } else { "nearly full" }.to_owned();
        let exited = self.cluster.process(node_id)?.wait_exit(Duration::ZERO).await?;
        if let Some(status) = exited {
            // A store may exit on a completely full disk to avoid a partial write. On a nearly full
            // disk, the store must keep running.
            if !completely {
                bail!("{node_id} exited with {status} although its disk had free space");
            }
            details = format!("{details}, exited with {status}");
            self.cluster.mark_exited(node_id);
        } else if self.rng.bool() {
            // Also test recovery from a crash that happened while the disk was full.
            self.cluster.kill(&[node_id])?;
            details += ", killed";
        }

        self.disks()?.free(node_id)?;
        if !self.cluster.is_running(node_id) {
            self.start(&[node_id])?;
        }
        Ok(format!("{node_id} {details}"))
    }
}

/// Nemeses for upgrades and downgrades.
impl Stage {
    /// Restarts every node with `version`, one at a time in random order. Each node is randomly
    /// stopped with SIGTERM or SIGKILL.
    async fn switch_version(&mut self, version: Version) -> anyhow::Result<String> {
        let mut node_ids = self.cluster.node_ids();
        self.rng.shuffle(&mut node_ids);
        for node_id in &node_ids {
            if self.rng.bool() {
                self.cluster.stop(*node_id).await?;
            } else {
                self.cluster.kill(&[*node_id])?;
            }
            self.cluster.node_mut(*node_id).version = version;
            self.start(&[*node_id])?;
            self.wait_available()
                .await
                .with_context(|| format!("after changing the version of {node_id}"))?;
            sleep(self.random_delay(500, 2000)).await;
        }
        Ok(names(&node_ids))
    }

    /// Raises the feature level, and checks that a store then fails to start with the older version.
    async fn raise_level(&mut self) -> anyhow::Result<String> {
        // An older version with the same feature level can still open the data.
        let level =
            crate::connect::wait_for(async || self.client.feature_level().await.map(Some)).await?;
        if level == types::FeatureLevel::NEWEST {
            return Ok(format!("both versions support feature level {level}"));
        }

        let begin = Instant::now();
        // Retry, because stores only report their supported level to the scheduler periodically.
        while let Err(error) = self.cluster.run_cli(&["level", "raise"]) {
            if begin.elapsed() > AVAILABILITY_TIMEOUT {
                return Err(error.context("cannot raise the feature level"));
            }
            sleep(self.random_delay(300, 600)).await;
        }

        // At first, the store may not know the new level yet, and only the scheduler rejects it.
        // After a restart, the store has also persisted the level.
        let node_id = self.any_store();
        self.fail_to_roll_back(node_id).await?;
        self.wait_available().await?;
        self.fail_to_roll_back(node_id).await?;
        Ok(format!("{node_id} failed to start on the older version as expected"))
    }

    /// Checks that a store exits on the older version, and restarts it on the newer version.
    async fn fail_to_roll_back(&mut self, node_id: NodeId) -> anyhow::Result<()> {
        self.cluster.stop(node_id).await?;
        self.cluster.node_mut(node_id).version = Version::Older;
        self.start(&[node_id])?;
        let Some(status) = self.cluster.process(node_id)?.wait_exit(EXIT_TIMEOUT).await? else {
            bail!(
                "{node_id} kept running on a version that does not support the cluster's feature \
                 level"
            );
        };
        let log = self.cluster.process(node_id)?.log_tail();
        if status.success() {
            bail!("{node_id} exited without an error on the older version\n{log}");
        }

        self.cluster.mark_exited(node_id);
        self.cluster.node_mut(node_id).version = Version::Newer;
        self.start(&[node_id])
    }
}

fn names(node_ids: &[NodeId]) -> String {
    node_ids.iter().map(NodeId::to_string).collect::<Vec<_>>().join(" ")
}

pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

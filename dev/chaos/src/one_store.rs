//! Nemeses for a single process that runs the scheduler and the only store.
//!
//! There are no other replicas to mask data loss, and every fault also hits the scheduler. After
//! each crash, the harness reads all keys back before it resumes the workload, so that new writes
//! cannot hide a lost write.

use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use bytes::Bytes;
use check::history::{Action, Observation};
use testkit::cluster::NodeId;
use tokio::time::{Instant, sleep};

use crate::{
    dial::Dialer,
    history::{Power, Recorder},
    kv::{CallResult, Failure, Kv},
    load::{Profile, RawLoad},
    nemesis::Nemesis,
    stage::{Stage, millis},
    values::LARGE,
    verify::{HARNESS_TASK, Pending, read_back},
};

const STORE: NodeId = NodeId::Store(1);

/// The timeout for writes to succeed again after SIGCONT, or after disk space is freed.
const WRITABLE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the workload continues after a power cut. The store must detect the disk failure while
/// it handles these writes.
const LOAD_AFTER_CUT: Duration = Duration::from_millis(200);

/// The maximum number of large puts that the store may accept on a full disk. The first puts may
/// still succeed, because the WAL is preallocated.
const FILL_PUTS_MAX: u32 = 4096;

/// The number of keys with large values.
const FILL_KEYS: u32 = 64;

/// The error code for a full disk.
const DISK_FULL: &str = "TK6002";

impl Stage {
    pub(crate) async fn kill_under_load(&mut self) -> anyhow::Result<String> {
        self.crash().await?;
        self.restart().await
    }

    pub(crate) async fn kill_during_startup(&mut self) -> anyhow::Result<String> {
        self.crash().await?;
        loop {
            self.start_partway().await?;
            self.crash().await?;
            // With probability 0.25, also interrupt the next recovery.
            if self.rng.u32(0..4) != 0 {
                return self.restart().await;
            }
        }
    }

    pub(crate) async fn pause_under_load(&mut self) -> anyhow::Result<String> {
        let description = self.pause(STORE, 2500).await?;
        let resumed = Instant::now();
        // Wait for two acknowledged writes per writer. The first response may have been sent before
        // the pause, so it does not prove that the store makes progress.
        let target_writes =
            self.recorder.counts().acknowledged_writes + 2 * u64::from(self.writers);
        while self.recorder.counts().acknowledged_writes < target_writes {
            ensure!(
                resumed.elapsed() < WRITABLE_TIMEOUT,
                "no progress for {WRITABLE_TIMEOUT:?} after SIGCONT"
            );
            sleep(Duration::from_millis(5)).await;
        }
        self.stop_load().await;
        read_back(&self.client, &self.recorder, Pending::MayApply).await?;
        self.start_one_store_load();
        Ok(description)
    }

    pub(crate) async fn power_cut_one_store(&mut self, nemesis: Nemesis) -> anyhow::Result<String> {
        let during_startup = nemesis == Nemesis::PowerCutDuringStartup;
        if nemesis == Nemesis::PowerCutUnderLoad || (during_startup && self.rng.bool()) {
            self.cut_power_under_load().await?;
        } else {
            self.cut_power_without_load().await?;
        }
        if during_startup {
            loop {
                self.start_partway().await?;
                self.cut_power_without_load().await?;
                if self.rng.u32(0..4) != 0 {
                    break;
                }
            }
        }
        self.restart().await
    }

    async fn cut_power_under_load(&mut self) -> anyhow::Result<()> {
        self.recorder.set_power(Power::Failing);
        self.disks()?.cut_power(STORE)?;
        self.recorder.set_power(Power::Off);
        sleep(LOAD_AFTER_CUT).await;
        self.stop_load().await;
        self.recorder.set_power(Power::On);
        self.await_exit_on_disk_failure(STORE).await?;
        self.disks()?.remount(STORE)
    }

    /// Stops the workload, then cuts the power. Unlike a cut under load, this cut ignores no
    /// responses, so even the last acknowledged write must survive.
    async fn cut_power_without_load(&mut self) -> anyhow::Result<()> {
        self.stop_load().await;
        self.disks()?.cut_power(STORE)?;
        // Kill the store, because an idle store may not notice the disk failure for a long time.
        self.cluster.kill(&[STORE])?;
        self.disks()?.remount(STORE)
    }

    /// Nearly fills the disk. The store must reject writes with the disk-full error code, keep
    /// serving reads, and accept writes again once space is freed.
    pub(crate) async fn disk_nearly_full(&mut self) -> anyhow::Result<String> {
        let failure = self.fill_disk(false).await?;
        let is_disk_full =
            matches!(&failure, Failure::Rejected(reason) if reason.contains(DISK_FULL));
        ensure!(is_disk_full, "a nearly full disk returned \"{failure}\" instead of {DISK_FULL}");
        read_back(&self.client, &self.recorder, Pending::MayApply).await?;
        self.disks()?.free(STORE)?;
        let freed = Instant::now();
        while let Err(failure) = self.put_large(1).await {
            let may_retry =
                matches!(failure, Failure::Rejected(_)) && freed.elapsed() < WRITABLE_TIMEOUT;
            ensure!(may_retry, "writes still fail after disk space was freed: {failure}");
            sleep(Duration::from_millis(50)).await;
        }
        self.restart_after_full_disk().await
    }

    /// Fills the disk completely. The store may exit, but must not lose any acknowledged write.
    pub(crate) async fn disk_completely_full(&mut self) -> anyhow::Result<String> {
        self.fill_disk(true).await?;
        let exit = self.cluster.process(STORE)?.wait_exit(Duration::from_secs(1)).await?;
        if exit.is_some() {
            self.cluster.mark_exited(STORE);
        } else {
            read_back(&self.client, &self.recorder, Pending::MayApply).await?;
        }
        self.disks()?.free(STORE)?;
        let description = self.restart_after_full_disk().await?;
        Ok(exit.map_or(description, |status| format!("{STORE} ({status})")))
    }

    /// Fills the disk, writes large values, and returns the first failure.
    async fn fill_disk(&mut self, completely: bool) -> anyhow::Result<Failure> {
        self.stop_load().await;
        self.disks()?.fill(STORE, completely)?;
        for number in 0..FILL_PUTS_MAX {
            if let Err(failure) = self.put_large(number % FILL_KEYS).await {
                return Ok(failure);
            }
        }
        bail!("a full disk accepted {FILL_PUTS_MAX} large writes")
    }

    async fn put_large(&self, number: u32) -> CallResult<()> {
        let key = Bytes::from(format!("{LARGE}{number:05}"));
        let value = self.recorder.new_value();
        let invocation = self.recorder.invoke(HARNESS_TASK, &key, Action::Put(value));
        let response = self.client.put(key.clone(), Recorder::bytes(&key, value)).await;
        match &response {
            Ok(()) => self.recorder.completed(invocation, Observation::Nothing),
            Err(failure) => self.recorder.failed(invocation, failure),
        }
        response
    }

    async fn restart_after_full_disk(&mut self) -> anyhow::Result<String> {
        if self.cluster.is_running(STORE) {
            self.cluster.kill(&[STORE])?;
        }
        let description = self.restart().await?;
        let put = self.put_large(0).await;
        put.map_err(|failure| {
            anyhow!("a write failed after a restart with free space: {failure}")
        })?;
        Ok(description)
    }

    /// Kills the store and then stops the workload. Fails if the store had already exited.
    pub(crate) async fn crash(&mut self) -> anyhow::Result<()> {
        let exited = self.cluster.reap_unexpected_exits().await?;
        ensure!(exited.is_empty(), "{}", exited.join("\n"));
        self.cluster.kill(&[STORE])?;
        self.stop_load().await;
        Ok(())
    }

    /// Starts the store and sleeps for a random time, so that the next fault hits during startup or
    /// shortly afterwards.
    async fn start_partway(&mut self) -> anyhow::Result<()> {
        let last = Duration::from_millis(
            *self.starts.last().context("no earlier startup time was recorded")?,
        );
        self.start(&[STORE])?;
        sleep(last.mul_f64(self.rng.f64() * 1.3)).await;
        Ok(())
    }

    /// Starts the crashed store and checks its data.
    pub(crate) async fn recover(&mut self) -> anyhow::Result<()> {
        self.start(&[STORE])?;
        self.starts.push(millis(self.cluster.wait_until_ready().await?));
        // Use a new client, because the old client may still be in reconnect backoff.
        let client =
            Dialer::without_failover(self.rng.u64(..)).dial(&self.cluster.endpoints()).await;
        self.client = client.map_err(|failure| anyhow!("cannot connect: {failure}"))?;
        read_back(&self.client, &self.recorder, Pending::Final).await.map(drop)
    }

    /// Recovers the store and resumes the workload. Returns the store's name for the report.
    async fn restart(&mut self) -> anyhow::Result<String> {
        self.recover().await?;
        self.start_one_store_load();
        Ok(STORE.to_string())
    }

    pub(crate) fn start_one_store_load(&mut self) {
        let clients = [self.client.clone()];
        let seed = self.rng.u64(..);
        let recorder = &self.recorder;
        let monitor = &self.monitor;
        self.load = Some(RawLoad::start(
            &clients,
            self.writers,
            recorder,
            monitor,
            Profile::SATURATING,
            seed,
        ));
        self.start_probes(&clients);
    }
}

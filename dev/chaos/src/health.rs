//! Compares the verdict of `tinykv status` with what clients experience.
//!
//! Canary requests cover the raw workload's ranges and the TSO in every cluster run. The command runs
//! only while the checker can judge its verdict, so a run with brief faults never waits for it.

use std::{sync::Arc, time::Duration};

use anyhow::ensure;
use bytes::Bytes;
use check::health::{HealthChecker, RECOVERY_MAX};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use types::sync::Mutex;

use crate::{
    admin::Admin,
    connect::retry,
    dial::Tinykv,
    fsync_delay::{self, Files, HANG},
    kv::Kv,
    load,
    monitor::{Monitor, Violation},
    probe::PROBE_KEY,
    sick::{REACTION_TIMEOUT, wait_until_healthy},
    stage::Stage,
};

/// The pause between two verdicts, and between two requests of a canary.
const INTERVAL: Duration = Duration::from_secs(1);
const CANARY_TIMEOUT: Duration = Duration::from_secs(8);

/// A fault that makes ranges or the TSO unavailable for as long as it lasts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outage {
    /// Every store reaches the schedulers and the clients, but no other store.
    CutStores,
    /// The Raft logs of this many stores hang.
    HangLogs(usize),
    /// Two of the three stores are killed.
    KillStores,
    /// Two of the three schedulers are killed.
    KillSchedulers,
}

impl Outage {
    pub(crate) const ALL: [Outage; 5] = [
        Outage::CutStores,
        Outage::HangLogs(3),
        Outage::KillStores,
        Outage::HangLogs(2),
        Outage::KillSchedulers,
    ];
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Canary {
    Get(Bytes),
    Delete(Bytes),
    Put,
    Timestamp,
}

/// Feeds the checker, and reports its violations. Clones share their state.
#[derive(Clone)]
pub struct HealthWatch {
    state: Arc<Mutex<State>>,
    monitor: Monitor,
    begin: Instant,
}

#[derive(Default)]
struct State {
    checker: HealthChecker<Canary>,
    must_be_healthy: bool,
    verdicts: u64,
}

impl HealthWatch {
    pub(crate) fn new(monitor: Monitor) -> HealthWatch {
        HealthWatch { state: Arc::default(), monitor, begin: Instant::now() }
    }

    pub(crate) fn start(&self, client: &Tinykv, admin: Admin, tasks: &mut JoinSet<()>) {
        let mut canaries = vec![Canary::Put, Canary::Timestamp];
        for number in (0..load::KEYS).step_by(12) {
            // The key never exists, so it does not affect the workload's history.
            let key = Bytes::from([&load::key(number)[..], b"/canary"].concat());
            canaries.extend([Canary::Get(key.clone()), Canary::Delete(key)]);
        }
        for canary in canaries {
            tasks.spawn(self.clone().send_requests(client.clone(), canary));
        }
        tasks.spawn(self.clone().fetch_verdicts(admin));
    }

    /// Requires every verdict to be healthy for `time`.
    async fn expect_healthy(&self, time: Duration) -> anyhow::Result<String> {
        self.state.lock().checker.on_repaired(self.now() - RECOVERY_MAX);
        self.state.lock().must_be_healthy = true;
        let verdicts = self.count_verdicts(time).await?;
        self.state.lock().must_be_healthy = false;
        self.state.lock().checker.allow_alarms();
        Ok(format!("{verdicts} verdicts without faults"))
    }

    /// Waits for a judged verdict, and then counts the verdicts for `time`.
    async fn count_verdicts(&self, time: Duration) -> anyhow::Result<u64> {
        self.state.lock().verdicts = 0;
        let has_verdict = async || {
            ensure!(self.state.lock().verdicts > 0, "no verdict could be judged");
            Ok(())
        };
        retry(REACTION_TIMEOUT, has_verdict).await?;
        sleep(time).await;
        Ok(self.state.lock().verdicts)
    }

    async fn send_requests(self, client: Tinykv, canary: Canary) {
        loop {
            sleep(INTERVAL).await;
            let sent_at = self.now();
            let request = async {
                match canary.clone() {
                    Canary::Get(key) => client.get(key).await.map(drop),
                    Canary::Delete(key) => client.delete(key).await,
                    Canary::Put => client.put(PROBE_KEY, Bytes::from_static(b"probe")).await,
                    Canary::Timestamp => client.timestamp().await.map(drop),
                }
            };
            let result = timeout(CANARY_TIMEOUT, request).await;

            let mut state = self.state.lock();
            match result {
                Ok(Ok(())) => state.checker.on_success(&canary),
                _ => self.report(state.checker.on_failure(canary.clone(), sent_at, self.now())),
            }
        }
    }

    async fn fetch_verdicts(self, admin: Admin) {
        let can_judge =
            |state: &State| state.must_be_healthy || state.checker.is_outage(self.now());
        loop {
            sleep(INTERVAL).await;
            if !can_judge(&self.state.lock()) {
                continue;
            }

            let problems = match admin.status().await {
                Ok(status) if status.healthy => Vec::new(),
                Ok(status) => vec![format!("{:?}", status.problems)],
                Err(error) => vec![format!("{error:#}")],
            };
            let mut state = self.state.lock();
            state.verdicts += u64::from(can_judge(&state));
            self.report(state.checker.on_verdict(self.now(), &problems));
        }
    }

    fn report(&self, verdict: check::Verdict) {
        if let Err(violation) = verdict {
            self.monitor.report(Violation::Other(violation.to_string()));
        }
    }

    /// Returns the checker's time. Its offset lets a run require a healthy verdict from the start.
    fn now(&self) -> Duration {
        self.begin.elapsed() + RECOVERY_MAX
    }
}

impl Stage {
    /// Holds an outage until verdicts about it have been judged, and then judges the recovery.
    pub(crate) async fn outage(&mut self, outage: Outage) -> anyhow::Result<String> {
        let mut nodes = match outage {
            Outage::KillSchedulers => self.cluster.schedulers(),
            _ => self.cluster.stores(),
        };
        self.rng.shuffle(&mut nodes);
        match outage {
            Outage::CutStores => {
                for (a, b) in [(0, 1), (0, 2), (1, 2)] {
                    self.cut_links(nodes[a], &[nodes[b]]);
                }
            }
            Outage::HangLogs(count) => {
                for store in &nodes[..count] {
                    fsync_delay::set(&mut self.cluster, *store, Files::Log, HANG)?;
                }
            }
            Outage::KillStores | Outage::KillSchedulers => self.cluster.kill(&nodes[..2])?,
        }

        // A healthy verdict is refuted only when a request that starts after it has failed.
        let verdicts = self.health.count_verdicts(3 * CANARY_TIMEOUT).await?;

        match outage {
            Outage::CutStores => self.network.heal(),
            Outage::HangLogs(count) => {
                for store in &nodes[..count] {
                    fsync_delay::clear(&self.cluster, *store)?;
                }
            }
            Outage::KillStores | Outage::KillSchedulers => self.start(&nodes[..2])?,
        }
        self.cluster.wait_until_ready().await?;
        sleep(RECOVERY_MAX).await;
        let recovery = self.health.expect_healthy(5 * INTERVAL).await?;
        Ok(format!("{outage:?}, {verdicts} verdicts in the outage, {recovery}"))
    }

    /// Injects no fault, and allows no alarm.
    pub(crate) async fn run_without_faults(&mut self, time: Duration) -> anyhow::Result<String> {
        wait_until_healthy(&Admin::of(&self.cluster)).await?;
        self.health.expect_healthy(time).await
    }
}

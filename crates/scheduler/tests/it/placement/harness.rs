//! The test harness for the scheduling scripts: a scheduler and a simulated cluster that sends it
//! heartbeats.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    time::Duration,
};

use runtime::Rng;
use scheduler::{
    DispatchedStep, Instruction, LogPosition, Now, OperatorInfo, RegionInfo, Scheduler, Store,
    StoreStats,
    testing::{self, Decision, LoadOverride},
};
use types::{ApiMode, ClusterId, RegionId, StoreId};

use super::notation::{format_operator_status, format_region, format_step};

/// A simulated store.
#[derive(Clone, Debug, Default)]
pub(crate) struct SimStore {
    pub(crate) stats: StoreStats,
    /// Whether the store has stopped sending heartbeats.
    pub(crate) is_disconnected: bool,
}

pub(super) struct Harness {
    pub(crate) scheduler: Scheduler,
    pub(crate) stores: BTreeMap<u64, SimStore>,
    pub(crate) load_overrides: BTreeMap<StoreId, LoadOverride>,
    /// The last heartbeat of each region.
    pub(crate) regions: BTreeMap<u64, RegionInfo>,
    /// The last operator step sent to each region.
    pub(crate) steps: BTreeMap<u64, DispatchedStep>,
    /// The regions that have stopped sending periodic heartbeats.
    pub(crate) muted: BTreeSet<u64>,
    now: Duration,
    rng: Rng,
}

impl Harness {
    pub(crate) fn new() -> Harness {
        let mut scheduler = Scheduler::new(ClusterId(7), ApiMode::V1);
        // Skip the low IDs, which the scripts use for regions, stores and peers.
        let _ = scheduler.alloc_id(999).unwrap();
        Harness {
            scheduler,
            stores: BTreeMap::new(),
            load_overrides: BTreeMap::new(),
            regions: BTreeMap::new(),
            steps: BTreeMap::new(),
            muted: BTreeSet::new(),
            now: Duration::from_secs(1000),
            rng: Rng::new(1),
        }
    }

    pub(crate) fn store(&self, id: u64) -> Store {
        Store { id: StoreId(id), address: format!("host{id}"), ..Store::default() }
    }

    /// Registers a store. The first one bootstraps the cluster.
    pub(crate) fn put_store(&mut self, id: u64) -> scheduler::Result<()> {
        let store = self.store(id);
        if self.scheduler.is_bootstrapped().value {
            let _ = self.scheduler.put_store(store)?;
        } else {
            let _ = self.scheduler.bootstrap(store, Vec::new(), ApiMode::V1)?;
        }
        testing::set_time(&mut self.scheduler, self.now);
        let stats = StoreStats {
            store_id: StoreId(id),
            capacity: 1000,
            available: 900,
            ..StoreStats::default()
        };
        self.stores.insert(id, SimStore { stats, is_disconnected: false });
        self.store_heartbeat(id);
        Ok(())
    }

    pub(crate) fn store_heartbeat(&mut self, id: u64) {
        let now = self.clock();
        let sim_store = &self.stores[&id];
        if !sim_store.is_disconnected {
            // Ignore the result. The scheduler rejects heartbeats from tombstone stores, and the
            // scripts do not test that.
            let _ = self.scheduler.store_heartbeat(now, sim_store.stats.clone());
        }
    }

    /// Sends a region heartbeat and returns the formatted step or error from the response.
    pub(crate) fn report(&mut self, info: RegionInfo) -> String {
        let id = info.region.id.0;
        self.regions.insert(id, info.clone());
        match self.scheduler.region_heartbeat(info) {
            Ok(response) => response.value.map_or(String::new(), |step| self.record_step(step)),
            Err(error) => format!("rejected: {error}"),
        }
    }

    fn record_step(&mut self, step: DispatchedStep) -> String {
        let text = format_step(&step);
        self.steps.insert(step.region.0, step);
        text
    }

    pub(crate) fn take_steps(&mut self) -> String {
        let mut out = String::new();
        for step in self.scheduler.take_dispatched_steps().value {
            writeln!(out, "{}", self.record_step(step)).unwrap();
        }
        out
    }

    /// Executes a step as the region leader would, then sends a heartbeat.
    pub(crate) fn execute_step(&mut self, id: u64, step: &DispatchedStep) -> String {
        let mut info = self.regions[&id].clone();
        if let Err(reason) = self.apply(&mut info, &step.instruction, true) {
            return format!("the leader rejects the step: {reason}");
        }
        let text = format_region(&info);
        let next = self.report(info);
        format!("{text}\n{next}")
    }

    /// Applies an instruction to a region. A merge also removes the right region.
    fn apply(
        &mut self,
        info: &mut RegionInfo,
        instruction: &Instruction,
        new_peers_lag: bool,
    ) -> Result<(), &'static str> {
        let Instruction::Merge { source } = instruction else {
            return testing::execute(info, instruction, new_peers_lag);
        };
        let right = self.regions.get(&source.id.0).filter(|right| right.region == *source);
        testing::merge(info, right.ok_or("the right region has changed")?)?;
        self.regions.remove(&source.id.0);
        Ok(())
    }

    /// Executes pending steps until the scheduler sends no more.
    pub(crate) fn execute_all_steps(&mut self) -> String {
        let mut out = String::new();
        while let Some((id, step)) = self.steps.pop_first() {
            let Some(mut info) = self.regions.get(&id).cloned() else { continue };
            if info.region.epoch != step.epoch
                || self.apply(&mut info, &step.instruction, false).is_err()
            {
                continue;
            }
            if self.report(info).is_empty() {
                writeln!(out, "{}", format_region(&self.regions[&id])).unwrap();
            }
        }
        out
    }

    fn heartbeat_stores(&mut self) {
        let stores: Vec<u64> = self.stores.keys().copied().collect();
        for id in stores {
            self.store_heartbeat(id);
        }
    }

    /// Sends a heartbeat for every unmuted region whose leader's store is still sending heartbeats.
    fn report_all(&mut self) -> String {
        let regions: Vec<RegionInfo> = self.regions.values().cloned().collect();
        let mut out = String::new();
        for info in regions {
            let leader = info.leader.and_then(|leader| self.stores.get(&leader.store_id.0));
            let is_muted = self.muted.contains(&info.region.id.0);
            if leader.is_some_and(|sim_store| !sim_store.is_disconnected) && !is_muted {
                let step = self.report(info);
                if !step.is_empty() {
                    writeln!(out, "{step}").unwrap();
                }
            }
        }
        out
    }

    pub(crate) fn advance_time(&mut self, seconds: u64) {
        self.now += Duration::from_secs(seconds);
        testing::set_time(&mut self.scheduler, self.now);
        self.heartbeat_stores();
        self.report_all();
    }

    /// Runs the scheduling loop for `time`. Returns a timeline of new steps and finished operators.
    /// Resent steps are omitted.
    pub(crate) fn run_for(&mut self, time: Duration) -> String {
        let start = self.now;
        let end = self.now + time;
        let mut out = String::new();

        while self.now < end {
            self.now += Duration::from_millis(100);
            let before = self.scheduler.operators().value;
            if self.now.as_millis().is_multiple_of(10_000) {
                self.heartbeat_stores();
            }
            if self.now.as_millis().is_multiple_of(60_000) {
                self.report_all();
            }

            let at = (self.now - start).as_secs_f64();
            let now = self.clock();
            self.scheduler.tick(now);

            for operator in before {
                self.print_if_finished(at, &operator, &mut out);
            }
            for step in self.scheduler.take_dispatched_steps().value {
                let is_new = self.steps.get(&step.region.0) != Some(&step);
                let text = self.record_step(step);
                if is_new {
                    writeln!(out, "[{at:.1}] {text}").unwrap();
                }
            }
        }
        out
    }

    fn print_if_finished(&self, at: f64, before: &OperatorInfo, out: &mut String) {
        let current = self.scheduler.operator(before.region);
        let is_running = current.as_ref().is_ok_and(|current| {
            current.value.status == scheduler::Status::Running
                && current.value.steps == before.steps
        });
        if !is_running {
            let text = current
                .map_or("not found".to_owned(), |current| format_operator_status(&current.value));
            writeln!(out, "[{at:.1}] region {}: {text}", before.region).unwrap();
        }
    }

    pub(crate) fn decide(&mut self, decision: Decision) -> Option<OperatorInfo> {
        testing::decide(&self.scheduler, decision, &self.load_overrides, &mut self.rng)
    }

    pub(crate) fn filters(&self) -> String {
        let mut out = String::new();
        for &id in self.stores.keys() {
            let [peer, removal, leader] = testing::filter_reasons(&self.scheduler, StoreId(id))
                .map(|reason| reason.map_or("yes", |reason| reason.name()));
            writeln!(out, "store {id}: new peer: {peer}; removal: {removal}; new leader: {leader}")
                .unwrap();
        }
        out
    }

    pub(crate) fn restart(&mut self) {
        let config = self.scheduler.schedule_config().clone();
        let records = self.scheduler.snapshot();
        let position = self.scheduler.position();
        self.scheduler = Scheduler::recover(records, position).unwrap();
        self.scheduler.set_schedule_config(config);
        self.steps.clear();
        assert!(position > LogPosition(0) && RegionId(0).is_none());
    }

    pub(crate) fn clock(&self) -> Now {
        Now { monotonic: self.now, wall_ms: 1_000_000 + self.now.as_millis() as u64 }
    }
}

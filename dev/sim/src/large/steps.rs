//! Measures how long scheduling holds the lock, with five replicas in three unequal zones.
//!
//! A store restarts, then the smallest zone is lost, and then another scheduler takes over. Stores
//! execute each operator step within a tick.

use std::{cell::RefCell, time::Duration};

use runtime::Rng;
use scheduler::{
    ClusterConfig, Now, RegionInfo, STEP_BUDGET, ScheduleConfig, Scheduler, StoreStats, testing,
};
use serde::Serialize;
use types::{Peer, PeerId, PeerRole, StoreId, limits};

use super::{Stores, bootstrap_scheduler, cpu_time, region};

thread_local! {
    /// The CPU times at the start and at the end of each step.
    static STEP_TIMES: RefCell<Vec<Duration>> = RefCell::default();
}

/// The measurements of one stage.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Stage {
    /// What happens in the stage.
    pub name: &'static str,
    /// The CPU time of the longest tick, which runs all scheduling steps.
    pub tick_ms_max: f64,
    /// The CPU time of the longest scheduling step.
    pub step_ms_max: f64,
    /// The store comparisons of the largest step since the scheduler started.
    pub comparisons_max: usize,
    /// The number of operator steps that the stores executed.
    pub operator_steps: usize,
    /// The number of leaders on the store that restarts.
    pub leaders: usize,
    /// The CPU time for copying the state, which a log compaction does under the lock.
    pub copy_ms: f64,
}

struct Cluster {
    core: Scheduler,
    model: Stores,
    /// The stores up to this ID are running.
    running: u64,
    now: Now,
}

/// Runs all stages. The restarted store gets a minute for every 10,000 leaders.
///
/// # Panics
/// Panics with fewer than ten stores, or if a step on up to 100 stores exceeds its budget.
pub fn measure(stores: u64, regions: u64) -> Vec<Stage> {
    assert!(stores >= 10, "three unequal zones need at least ten stores");
    let zones = [0..stores / 2, stores / 2..stores * 4 / 5, stores * 4 / 5..stores];
    let restart_seconds = (60 * regions / stores).div_ceil(10_000);
    let mut rng = Rng::new(1);
    let mut regions: Vec<RegionInfo> = (0..regions).map(|number| region(number, stores)).collect();
    for (number, info) in (0u64..).zip(&mut regions) {
        let mut chosen = vec![number % stores];
        for (zone, count) in zones.iter().zip([2, 2, 1]) {
            while chosen.iter().filter(|&store| zone.contains(store)).count() < count {
                let store = rng.range(zone.clone());
                if !chosen.contains(&store) {
                    chosen.push(store);
                }
            }
        }
        let peer = |store: u64| Peer {
            id: PeerId(1 << 40 | number << 10 | store),
            store_id: StoreId(store + 1),
            role: PeerRole::Voter,
        };
        info.region.peers = chosen.into_iter().map(peer).collect();
        info.leader = info.region.peers.first().copied();
    }

    let mut core = bootstrap_scheduler(stores, &regions);
    let configured = core.put_cluster_config(ClusterConfig { max_peer_count: 5 });
    let _ = configured.expect("the cluster should be bootstrapped");
    for zone in &zones {
        let labels = [("zone".into(), zone.start.to_string())].into();
        for store in zone.clone() {
            let _ =
                core.label_store(StoreId(store + 1), &labels).expect("the label should be valid");
        }
    }
    let model = Stores { regions, ..Stores::default() };
    let now = Now { monotonic: Duration::ZERO, wall_ms: 1 << 40 };
    let mut cluster = Cluster { core, model, running: stores, now };
    let mut stages = vec![cluster.run("balancing", 5)];

    cluster.elect_without(|store| store == 1);
    stages.push(cluster.run("store restart", restart_seconds));

    cluster.running = zones[2].start;
    cluster.elect_without(|store| store > zones[2].start);
    stages.push(cluster.run("lost zone", 30));

    let recovered = Scheduler::recover(cluster.core.snapshot(), cluster.core.position());
    cluster.core = recovered.expect("the snapshot should be valid");
    cluster.model.changed_regions = (0..cluster.model.regions.len()).collect();
    stages.push(cluster.run("failover", 30));

    let is_bounded = stages.iter().all(|stage| stage.comparisons_max <= STEP_BUDGET);
    assert!(is_bounded || stores > 100, "a step exceeded its budget: {stages:?}");
    stages
}

impl Cluster {
    fn elect_without(&mut self, is_down: impl Fn(u64) -> bool) {
        for (number, info) in self.model.regions.iter_mut().enumerate() {
            if info.leader.is_some_and(|leader| is_down(leader.store_id.0)) {
                let can_lead =
                    |peer: &&Peer| peer.role == PeerRole::Voter && !is_down(peer.store_id.0);
                info.leader =
                    info.region.peers.iter().filter(can_lead).cycle().nth(number % 11).copied();
                self.model.changed_regions.push(number);
            }
        }
    }

    fn run(&mut self, name: &'static str, seconds: u64) -> Stage {
        let Cluster { core, model, running, now } = self;
        core.set_schedule_config(ScheduleConfig {
            location_labels: vec!["zone".into()],
            leader_schedule_limit: 64,
            max_store_down_time: Duration::from_secs(20),
            ..ScheduleConfig::default()
        });

        testing::observe_steps(core, || STEP_TIMES.with_borrow_mut(|times| times.push(cpu_time())));
        let mut stage = Stage { name, ..Stage::default() };
        for tick in 0..10 * seconds {
            now.monotonic += limits::PATROL_INTERVAL;
            for store_id in (1..=*running).filter(|_| tick.is_multiple_of(100)).map(StoreId) {
                let stats = StoreStats { store_id, ..StoreStats::default() };
                let _ = core.store_heartbeat(*now, stats).expect("the store should be registered");
            }
            let mut steps = Vec::new();
            for number in std::mem::take(&mut model.changed_regions) {
                let response = core.region_heartbeat(model.regions[number].clone());
                steps.extend(response.expect("the heartbeat should be current").value);
            }

            stage.tick_ms_max = stage.tick_ms_max.max(cpu_ms(|| core.tick(*now)));
            steps.extend(core.take_dispatched_steps().value);
            stage.operator_steps += steps.len();
            for step in &steps {
                model.execute(step);
            }
            drop(core.take_outbox());
        }

        let leaders = model.regions.iter().filter_map(|info| info.leader);
        stage.leaders = leaders.filter(|leader| leader.store_id == StoreId(1)).count();
        let longest = STEP_TIMES.take().chunks(2).map(|step| step[1] - step[0]).max();
        stage.step_ms_max = longest.unwrap_or_default().as_secs_f64() * 1e3;
        stage.comparisons_max = testing::largest_step(core);
        stage.copy_ms = cpu_ms(|| core.copy_state());
        stage
    }
}

/// Returns the CPU time of `run`, without that for dropping its result.
fn cpu_ms<T>(run: impl FnOnce() -> T) -> f64 {
    let start = cpu_time();
    let _result = std::hint::black_box(run());
    cpu_time().saturating_sub(start).as_secs_f64() * 1e3
}

#[cfg(test)]
mod tests {
    #[test]
    fn steps_stay_within_their_budget_and_make_progress() {
        let stages = super::measure(10, 5_000);
        // Four transfers per tick would return only 120 of the 500 leaders.
        assert!(stages[1].leaders >= 450, "{stages:?}");
        assert!(stages[3].operator_steps >= 400, "{stages:?}");
    }
}

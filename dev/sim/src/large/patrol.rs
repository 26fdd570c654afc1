//! Measures what placement rules add to the patrol's check of a well-placed region.

use std::{collections::BTreeMap, time::Duration};

use scheduler::{
    LabelConstraint, LabelOp, Now, PlacementRule, RegionInfo, ReplicationState, RuleBundle,
    RuleGroup, RuleRole, ScheduleConfig, Scheduler, Selector, StoreStats,
};
use types::{KeyRange, StoreId, limits};

use super::{REPLICAS, bootstrap_scheduler, cpu_time, region};

/// The number of consecutive regions that share a policy.
const REGIONS_PER_POLICY: usize = 100;

/// The ticks of one measurement. Both measurements end before a store counts as disconnected.
const TICKS: u32 = 80;

/// Returns the patrol's CPU time with a policy for every hundred regions, relative to that without.
pub(super) fn policy_cost(stores: u64, regions: u64) -> f64 {
    // Each region has its leader in zone 0, and one voter in each other zone.
    let mut regions: Vec<RegionInfo> = (0..regions).map(|number| region(number, stores)).collect();
    for info in &mut regions {
        let first = info.region.id.0 % (stores / REPLICAS) * REPLICAS + 1;
        for (store, peer) in (first..).zip(&mut info.region.peers) {
            peer.store_id = StoreId(store);
        }
        info.leader = info.region.peers.first().copied();
    }

    let mut core = bootstrap_scheduler(stores, &regions);
    core.set_schedule_config(ScheduleConfig {
        location_labels: vec!["zone".into()],
        leader_schedule_limit: 0,
        region_schedule_limit: 0,
        ..ScheduleConfig::default()
    });

    let mut now = Now { monotonic: Duration::ZERO, wall_ms: 1 << 40 };
    for store_id in (1..=stores).map(StoreId) {
        let labels = [("zone".into(), ((store_id.0 - 1) % REPLICAS).to_string())].into();
        let _ = core.label_store(store_id, &labels).expect("the label should be valid");
        let stats = StoreStats { store_id, ..StoreStats::default() };
        let _ = core.store_heartbeat(now, stats).expect("the store should be registered");
    }

    let without = patrol(&mut core, &mut now);
    let bundles: BTreeMap<_, _> = regions.chunks(REGIONS_PER_POLICY).map(policy).collect();
    let _ = core.put_rule_bundles(bundles).expect("the rules should be valid");
    assert!(
        regions.iter().all(|info| core.replication_state(info) == ReplicationState::Replicated)
    );
    patrol(&mut core, &mut now).div_duration_f64(without)
}

/// Returns a group with a leader rule and an overlapping voter rule, which no other group has.
fn policy(regions: &[RegionInfo]) -> (String, RuleBundle) {
    let first = &regions[0].region;
    let range = KeyRange::new(
        first.range.start.clone(),
        regions[regions.len() - 1].region.range.end.clone(),
    );
    let rule = |role: RuleRole, count, op, zone: &str| PlacementRule {
        id: role.name().into(),
        range: range.clone(),
        count,
        selector: Selector::new(
            role,
            vec![LabelConstraint::new("zone".into(), op, vec![zone.into()])],
        ),
        ..PlacementRule::default()
    };

    let id = format!("table-{}", first.id);
    let rules = [
        rule(RuleRole::Leader, 1, LabelOp::In, "0"),
        rule(RuleRole::Voter, 2, LabelOp::NotIn, &id),
    ];
    (id, RuleBundle { group: RuleGroup { index: 1, overrides: true }, rules: rules.into() })
}

fn patrol(core: &mut Scheduler, now: &mut Now) -> Duration {
    let start = cpu_time();
    for _ in 0..TICKS {
        now.monotonic += limits::PATROL_INTERVAL;
        core.tick(*now);
    }
    assert_eq!(core.operators().value, [], "well-placed regions should stay");
    cpu_time().saturating_sub(start)
}

//! Converts the health in a store heartbeat to and from protobuf.

use std::time::Duration;

use proto::pdpb::{StoreHealth, store_health};
use types::health::network::Latency;
use types::{
    DiskLevel, HealthReport, RegionId, StoreId,
    health::{Problem, ProblemKind},
};

/// Encodes a store's health.
pub fn to_proto(report: &HealthReport) -> StoreHealth {
    let saturate = |count: u128| u64::try_from(count).unwrap_or(u64::MAX);
    let disk = match report.disk {
        DiskLevel::Full => store_health::DiskLevel::Full,
        DiskLevel::Low => store_health::DiskLevel::Low,
        _ => store_health::DiskLevel::Sufficient,
    };

    StoreHealth {
        problems: report.problems.iter().flatten().map(problem_to_proto).collect(),
        has_prober: report.problems.is_some(),
        disk: disk.into(),
        disk_latency_us: saturate(report.disk_latency.as_micros()),
        fsync_age_ms: saturate(report.fsync_age.as_millis()),
        engine_stall_ms: saturate(report.engine_stall.as_millis()),
        apply_stall_ms: saturate(report.apply_stall.as_millis()),
        corrupt_regions: report.corrupt_regions.iter().map(|id| id.0).collect(),
        corrupt_count: report.corrupt_count,
        rebuilt_replicas: report.rebuilt_replicas,
        unreachable_stores: report.unreachable_stores.iter().map(|id| id.0).collect(),
        round_trip_ms: report.network.map(|it| saturate(it.current.as_millis())),
        baseline_round_trip_ms: report.network.map_or(0, |it| saturate(it.baseline.as_millis())),
        log_bytes: report.log_bytes,
        apply_backlog_bytes: report.apply_backlog_bytes,
        is_backlogged: report.is_backlogged,
        limits_writes: report.limits_writes,
        is_disk_slow: report.is_disk_slow,
        disk_speed_percent: report.disk_speed_percent,
        is_forwarded: report.is_forwarded,
        stale_key_bytes: report.stale_key_bytes,
        master_key: report.master_key.clone(),
        listed_keys: report.listed_keys.clone(),
        stores_on_disk: report.stores_on_disk,
    }
}

/// Decodes a store's health.
pub fn from_proto(health: &StoreHealth) -> HealthReport {
    let mut report = HealthReport::default();
    report.problems =
        health.has_prober.then(|| health.problems.iter().map(problem_from_proto).collect());
    report.disk = match health.disk() {
        store_health::DiskLevel::Sufficient => DiskLevel::Sufficient,
        store_health::DiskLevel::Low => DiskLevel::Low,
        store_health::DiskLevel::Full => DiskLevel::Full,
    };
    report.disk_latency = Duration::from_micros(health.disk_latency_us);
    report.fsync_age = Duration::from_millis(health.fsync_age_ms);
    report.engine_stall = Duration::from_millis(health.engine_stall_ms);
    report.apply_stall = Duration::from_millis(health.apply_stall_ms);
    report.corrupt_regions = health.corrupt_regions.iter().copied().map(RegionId).collect();
    report.corrupt_count = health.corrupt_count;
    report.rebuilt_replicas = health.rebuilt_replicas;
    report.unreachable_stores = health.unreachable_stores.iter().copied().map(StoreId).collect();
    report.network =
        health.round_trip_ms.map(|ms| Latency::from_millis(ms, health.baseline_round_trip_ms));
    report.log_bytes = health.log_bytes;
    report.apply_backlog_bytes = health.apply_backlog_bytes;
    report.is_backlogged = health.is_backlogged;
    report.limits_writes = health.limits_writes;
    report.is_disk_slow = health.is_disk_slow;
    report.disk_speed_percent = health.disk_speed_percent;
    report.is_forwarded = health.is_forwarded;
    report.stale_key_bytes = health.stale_key_bytes;
    report.master_key.clone_from(&health.master_key);
    report.listed_keys.clone_from(&health.listed_keys);
    report.stores_on_disk = health.stores_on_disk;
    report
}

fn problem_to_proto(problem: &Problem) -> store_health::Problem {
    let regions = problem.regions.iter().map(|id| id.0).collect();
    store_health::Problem {
        kind: problem.kind.name().to_owned(),
        count: problem.count,
        regions,
        clients: problem.clients.clone(),
        bottleneck: problem.bottleneck.clone(),
    }
}

fn problem_from_proto(encoded: &store_health::Problem) -> Problem {
    let mut problem = Problem::new(ProblemKind::from_name(&encoded.kind));
    problem.count = encoded.count;
    problem.clients.clone_from(&encoded.clients);
    problem.bottleneck.clone_from(&encoded.bottleneck);
    problem.regions = encoded.regions.iter().copied().map(RegionId).collect();
    problem
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn health_round_trips() {
        let problem = |kind| store_health::Problem {
            clients: Vec::new(),
            bottleneck: Some("cpu".into()),
            kind,
            count: 2,
            regions: vec![3],
        };
        let health = StoreHealth {
            problems: ProblemKind::ALL.iter().map(|&(_, name)| problem(name.into())).collect(),
            has_prober: true,
            disk: 1,
            disk_latency_us: 2,
            fsync_age_ms: 3,
            engine_stall_ms: 4,
            apply_stall_ms: 5,
            corrupt_regions: vec![6],
            corrupt_count: 7,
            rebuilt_replicas: 8,
            unreachable_stores: vec![9],
            round_trip_ms: Some(30),
            baseline_round_trip_ms: 31,
            log_bytes: 10,
            apply_backlog_bytes: 11,
            is_backlogged: true,
            limits_writes: true,
            is_disk_slow: true,
            disk_speed_percent: Some(12),
            is_forwarded: true,
            stale_key_bytes: Some(0),
            master_key: "old".to_owned(),
            listed_keys: vec!["new".to_owned()],
            stores_on_disk: 2,
        };
        assert_eq!(to_proto(&from_proto(&health)), health);
        assert_eq!(from_proto(&StoreHealth::default()), HealthReport::default());
    }
}

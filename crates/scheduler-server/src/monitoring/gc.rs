//! Reports the state of GC. The metrics and `tinykv status` diagnose the same report.

use std::{fmt, time::Duration};

use client::ClusterState;
use health::{
    NEARLY_EMPTY_BYTES, api,
    gc::{Advice, GcProblem},
};
use prometheus_client::encoding::DescriptorEncoder;
use rpc::monitoring::metrics::gauges;
use scheduler::{GcState, Now, Response, Scheduler, ServiceSafePoint};
use types::{KeyRange, barrier::BarrierName, key, limits::REGION_WEIGHT_MIN};

use super::metrics::{ClusterMetrics, SCAN_BATCH_SIZE};
use crate::{
    gc::{self, Collector, LastRound, Outcome},
    service::pd::is_hidden_barrier,
};

/// Returns the safe points and barriers of the cluster and its keyspaces.
pub(crate) fn report(
    scheduler: &mut Scheduler,
    now: Now,
    collector: &Collector,
) -> scheduler::Result<Response<api::GcReport>> {
    let states = scheduler.all_gc_states(now)?;
    let tidb = scheduler.is_used_by_tidb();
    let life_time = collector.life_time(scheduler);
    let tidb_absence = scheduler.tidb_absence(now);
    let mut transactions = scheduler.tidb_transactions();
    let mut scopes = states.value.into_iter().map(|state| Scope {
        name: state
            .keyspace
            .and_then(|id| Some(scheduler.keyspace_by_id(id).ok()?.value.name.clone())),
        tidb_transactions: transactions.remove(&state.keyspace).unwrap_or_default(),
        unfinished_rounds: scheduler.unfinished_gc_rounds(state.keyspace),
        state,
    });

    let now_s = now.wall_ms / 1000;
    let cluster = scopes.next().expect("the first GC state should be the cluster's");
    let keyspaces = scopes.filter_map(|scope| {
        let safe_points = scope.safe_points(now_s);
        Some(api::KeyspaceSafePoints { id: scope.state.keyspace?, name: scope.name, safe_points })
    });

    let report = api::GcReport {
        cluster: cluster.safe_points(now_s),
        keyspaces: keyspaces.collect(),
        used_by_tidb: tidb.value,
        tidb_absent_seconds: tidb_absence.map(|absence| absence.as_secs()),
        life_time_ms: life_time.map(millis),
        round_interval_ms: life_time.map(gc::interval).map(millis),
        last_round: collector.last_round().map(describe_round),
        other_collector_seconds_ago: cluster.state.since_other_collector().map(|ago| ago.as_secs()),
    };
    Ok(Response { value: report, after: states.after.max(tidb.after) })
}

/// Encodes the GC metrics, if this member is the leader.
pub(super) fn encode(
    cluster: &ClusterMetrics,
    collector: &Collector,
    encoder: &mut DescriptorEncoder<'_>,
) -> fmt::Result {
    let found = cluster.query(|scheduler, now| Ok((report(scheduler, now, collector)?, now)));
    let Some((report, now)) = found else { return Ok(()) };
    let state = health::gc::GcState::new(report.value, now.wall_ms);

    let mut ages = Vec::new();
    let mut problems = Vec::new();
    let mut add = |id, keyspace: String, safe_points: [u64; 2], advice: Option<Advice>| {
        let labels = |name, value: &str| vec![("keyspace", keyspace.clone()), (name, value.into())];
        for (kind, safe_point) in ["txn", "gc"].into_iter().zip(safe_points) {
            let age = if safe_point == 0 { 0 } else { state.age_seconds(safe_point) };
            ages.push((labels("type", kind), age as f64));
        }

        let has_data = || cluster.query(|core, _| has_much_txn_data(core, id)) == Some(true);
        let found = advice.map(|it| it.problem).filter(|it| *it != GcProblem::Off || has_data());
        for (problem, name) in GcProblem::ALL {
            problems.push((labels("problem", name), f64::from(found == Some(problem))));
        }
    };
    add(None, String::new(), [state.txn_safe_point, state.gc_safe_point], state.cluster_advice());
    for keyspace in &state.keyspaces {
        let safe_points = [keyspace.txn_safe_point, keyspace.gc_safe_point];
        add(Some(keyspace.id), keyspace.label(), safe_points, state.keyspace_advice(keyspace));
    }

    gauges(
        encoder,
        "tinykv_gc_safe_point_age_seconds",
        "Age of the txn and GC safe points, or 0 before the first round",
        ages,
    )?;
    gauges(
        encoder,
        "tinykv_gc_problem",
        "1 if GC has the problem in the keyspace, or in the cluster if that label is empty, else 0",
        problems,
    )
}

/// Estimates from the first regions whether a keyspace, or the cluster, needs a collector.
fn has_much_txn_data(scheduler: &Scheduler, keyspace: Option<u64>) -> scheduler::Result<bool> {
    let key_mode = scheduler.key_mode()?.value;
    let ranges = match keyspace {
        None => ClusterState::new(scheduler.api_mode(), key_mode).txn_ranges(),
        Some(id) => {
            let prefix = [b"x", &id.to_be_bytes()[5..]].concat();
            vec![KeyRange::prefix(prefix)]
        }
    };

    let mut bytes = 0;
    for mut range in ranges {
        if range != KeyRange::all() {
            range = KeyRange::new(key::encode(&range.start), key::encode(&range.end));
        }
        for info in scheduler.scan_regions(&range, SCAN_BATCH_SIZE)?.value {
            // The data in a shared region may belong to another keyspace.
            if keyspace.is_some() && !range.covers(&info.region.range) {
                continue;
            }
            // An empty region may report the minimum size.
            bytes += info.approximate_size.saturating_sub(REGION_WEIGHT_MIN);
        }
    }
    Ok(bytes > NEARLY_EMPTY_BYTES)
}

/// The cluster, or a keyspace with its own safe points.
struct Scope {
    state: GcState,
    /// The keyspace's name. A rebuilt scheduler may know only the ID.
    name: Option<String>,
    tidb_transactions: Vec<ServiceSafePoint>,
    unfinished_rounds: u64,
}

impl Scope {
    fn safe_points(&self, now_s: u64) -> api::SafePoints {
        let GcState { txn_safe_point, gc_safe_point, barriers, .. } = &self.state;
        let barrier = |barrier: &ServiceSafePoint| {
            let expires = i64::try_from(now_s).unwrap_or(0).saturating_add(barrier.ttl_seconds);
            api::ServiceSafePoint {
                service_id: String::from_utf8_lossy(&barrier.service).into_owned(),
                expired_at: expires,
                safe_point: barrier.safe_point.0,
            }
        };

        let listed = barriers.iter().filter(|barrier| !is_hidden_barrier(barrier.name()));
        let mut services: Vec<_> = listed.map(barrier).collect();
        services.push(api::ServiceSafePoint {
            service_id: BarrierName::GcWorker.to_string(),
            expired_at: i64::MAX,
            safe_point: txn_safe_point.0,
        });
        let clients = barriers.iter().filter(|barrier| barrier.is_client_barrier());

        api::SafePoints {
            service_gc_safe_points: services,
            min_service_gc_safe_point: txn_safe_point.0,
            gc_safe_point: gc_safe_point.0,
            unfinished_rounds: self.unfinished_rounds,
            transactions: clients.chain(&self.tidb_transactions).map(barrier).collect(),
        }
    }
}

fn describe_round(round: LastRound) -> health::gc::LastRound {
    let (locks_resolved, skipped, error) = match round.outcome {
        Outcome::Finished(round) => (round.locks_resolved, None, None),
        Outcome::Skipped(reason) => (0, Some(reason.to_owned()), None),
        Outcome::Failed(code, error) => (0, None, Some(format!("{error} [{code}]"))),
    };
    health::gc::LastRound {
        seconds_ago: round.finished_at.elapsed().as_secs(),
        duration_ms: millis(round.duration),
        locks_resolved,
        skipped,
        error,
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

//! HTTP handlers that show the state of GC, and delete a service safe point.

use std::time::Duration;

use axum::{
    Extension,
    extract::{Path, State},
};
use health::api;
use scheduler::{GcState, ServiceSafePoint};
use types::barrier::BarrierName;

use super::{ApiResult, call_core, respond, success};
use crate::{
    gc::{self, Collector, LastRound, Outcome},
    service::pd::{PdService, is_hidden_barrier},
};

/// Returns the GC safe point, the txn safe point and the service safe points. The txn safe point
/// cannot advance past any service safe point.
///
/// In addition to PD's fields, the response describes automatic GC, the open transactions of
/// tinykv's clients and TiDB's servers, and the keyspaces that have their own safe points.
pub(super) async fn safe_points(
    State(pd): State<PdService>,
    Extension(collector): Extension<Collector>,
) -> ApiResult {
    let (mut scopes, is_used_by_tidb, now_s) = call_core(&pd, |scheduler, now| {
        let states = scheduler.all_gc_states(now)?;
        let tidb = scheduler.is_used_by_tidb();
        let mut transactions = scheduler.tidb_transactions();
        let scopes = states.value.into_iter().map(|state| Scope {
            name: state
                .keyspace
                .and_then(|id| Some(scheduler.keyspace_by_id(id).ok()?.value.name.clone())),
            tidb_transactions: transactions.remove(&state.keyspace).unwrap_or_default(),
            unfinished_rounds: scheduler.unfinished_gc_rounds(state.keyspace),
            state,
        });
        let value = (scopes.collect::<Vec<_>>(), tidb.value, now.wall_ms / 1000);
        Ok(scheduler::Response { value, after: states.after.max(tidb.after) })
    })
    .await?;

    let cluster = scopes.remove(0);
    let keyspaces = scopes.into_iter().filter_map(|scope| {
        let safe_points = scope.safe_points(now_s);
        Some(api::KeyspaceSafePoints { id: scope.state.keyspace?, name: scope.name, safe_points })
    });

    let report = api::GcReport {
        cluster: cluster.safe_points(now_s),
        keyspaces: keyspaces.collect(),
        used_by_tidb: is_used_by_tidb,
        life_time_ms: collector.life_time().map(millis),
        round_interval_ms: collector.life_time().map(gc::interval).map(millis),
        last_round: collector.last_round().map(describe_round),
        other_collector_seconds_ago: cluster.state.since_other_collector().map(|ago| ago.as_secs()),
    };
    respond(&report)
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

/// Deletes a service safe point, so that it no longer blocks GC.
pub(super) async fn delete_service_safe_point(
    State(pd): State<PdService>,
    Path(id): Path<String>,
) -> ApiResult {
    call_core(&pd, move |scheduler, now| scheduler.remove_gc_barrier(now, id.as_bytes())).await?;
    success("Delete service GC safepoint successfully.")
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

//! HTTP handlers that show the GC safe point and the service safe points, and delete a service safe
//! point.

use axum::extract::{Path, State};
use scheduler::ServiceSafePoint;
use serde_json::{Value, json};

use super::{ApiResult, call_core, success};
use crate::service::pd::{PdService, is_owner_record};

/// The service ID under which the txn safe point appears in the list of service safe points.
const GC_WORKER: &str = "gc_worker";

/// Returns the GC safe point, the txn safe point and the service safe points. The txn safe point
/// cannot advance past any service safe point.
pub(super) async fn safe_points(State(pd): State<PdService>) -> ApiResult {
    let (state, now_s) = call_core(&pd, |scheduler, now| {
        let state = scheduler.gc_state(now)?;
        Ok(scheduler::Response { value: (state.value, now.wall_ms / 1000), after: state.after })
    })
    .await?;
    let barrier = |barrier: &ServiceSafePoint| {
        let expires = i64::try_from(now_s).unwrap_or(0).saturating_add(barrier.ttl_seconds);
        service_json(&String::from_utf8_lossy(&barrier.service), expires, barrier.safe_point.0)
    };
    let listed = state.barriers.iter().filter(|barrier| !is_owner_record(barrier));
    let mut services: Vec<Value> = listed.map(barrier).collect();
    services.push(service_json(GC_WORKER, i64::MAX, state.txn_safe_point.0));
    Ok(axum::Json(json!({
        "service_gc_safe_points": services,
        "min_service_gc_safe_point": state.txn_safe_point.0,
        "gc_safe_point": state.gc_safe_point.0,
    })))
}

/// Deletes a service safe point, so that it no longer blocks GC.
pub(super) async fn delete_service_safe_point(
    State(pd): State<PdService>,
    Path(id): Path<String>,
) -> ApiResult {
    call_core(&pd, move |scheduler, now| scheduler.remove_gc_barrier(now, id.as_bytes())).await?;
    success("Delete service GC safepoint successfully.")
}

fn service_json(id: &str, expired_at: i64, safe_point: u64) -> Value {
    json!({ "service_id": id, "expired_at": expired_at, "safe_point": safe_point })
}

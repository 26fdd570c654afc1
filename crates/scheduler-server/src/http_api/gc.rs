//! HTTP handlers that show the state of GC, and remove what holds GC back.

use axum::{
    Extension,
    extract::{Path, State},
};

use super::{ApiResult, call_core, respond, success};
use crate::{gc::Collector, monitoring::gc::report, service::pd::PdService};

/// Returns the GC safe point, the txn safe point and the service safe points. The txn safe point
/// cannot advance past any service safe point.
///
/// In addition to PD's fields, the response describes automatic GC, the open transactions of
/// tinykv's clients and TiDB's servers, and the keyspaces that have their own safe points.
pub(super) async fn safe_points(
    State(pd): State<PdService>,
    Extension(collector): Extension<Collector>,
) -> ApiResult {
    respond(&call_core(&pd, |scheduler, now| report(scheduler, now, &collector)).await?)
}

/// Deletes a service safe point, so that it no longer blocks GC.
pub(super) async fn delete_service_safe_point(
    State(pd): State<PdService>,
    Path(id): Path<String>,
) -> ApiResult {
    call_core(&pd, move |scheduler, now| scheduler.remove_gc_barrier(now, id.as_bytes())).await?;
    success("Delete service GC safepoint successfully.")
}

/// Resumes automatic GC in a cluster that TiDB no longer uses.
pub(super) async fn forget_tidb(State(pd): State<PdService>) -> ApiResult {
    call_core(&pd, |scheduler, now| scheduler.forget_tidb(now)).await?;
    success("Automatic GC no longer waits for TiDB.")
}

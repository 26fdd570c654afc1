//! HTTP handlers for manual leader eviction, in the form of PD's `evict-leader-scheduler`.
//!
//! As in PD, that scheduler exists while at least one store is evicted. Requests for PD's other
//! schedulers are rejected as unsupported.

use std::collections::BTreeSet;

use axum::{
    Json, Router,
    extract::{Path, State},
    http::{Method, StatusCode, Uri},
    response::{IntoResponse, Response},
    routing::{any, delete, get, post},
};
use serde_json::{Map, Value, json};
use types::StoreId;

use super::{ApiError, ApiResult, boxed, call_core, parse_object, success, to_object, unsupported};
use crate::service::pd::PdService;

/// The name of PD's scheduler.
pub(super) const NAME: &str = "evict-leader-scheduler";

/// The routes are not nested, because the response to an unsupported request names its full path.
pub(super) fn router() -> Router<PdService> {
    Router::new()
        .route("/pd/api/v1/schedulers", post(boxed(create)))
        .route("/pd/api/v1/schedulers/{name}", any(boxed(remove)))
        .route("/pd/api/v1/scheduler-config/evict-leader-scheduler/list", get(boxed(list)))
        .route("/pd/api/v1/scheduler-config/evict-leader-scheduler/config", post(boxed(add_store)))
        .route(
            "/pd/api/v1/scheduler-config/evict-leader-scheduler/delete/{id}",
            delete(boxed(remove_store)),
        )
}

/// Returns the manually evicted stores.
pub(super) async fn stores(pd: &PdService) -> Result<BTreeSet<StoreId>, ApiError> {
    call_core(pd, |scheduler, _| Ok(scheduler.manually_evicted_stores())).await
}

async fn create(pd: State<PdService>, uri: Uri, body: String) -> Response {
    let request = parse_object(&body).unwrap_or_default();
    if request.get("name").is_some_and(|name| name == NAME) {
        add_store(pd, body).await.into_response()
    } else {
        unsupported::wrong_method(Method::POST, uri).await
    }
}

async fn add_store(State(pd): State<PdService>, body: String) -> ApiResult {
    let request = parse_object(&body)?;
    let is_set = |name: &str| request.get(name).is_some_and(|value| !value.is_null());
    if is_set("ranges") {
        return Err(ApiError::bad_request(
            "cannot evict key ranges: omit ranges to evict all leaders",
        ));
    }
    // The batch size only tunes PD's speed.
    if is_set("batch") && !is_set("store_id") {
        return success("The batch size is ignored.");
    }
    let Some(id) = request.get("store_id").and_then(Value::as_u64) else {
        return Err(ApiError::bad_request("invalid store_id: expected a numeric store ID"));
    };

    call_core(&pd, move |scheduler, _| scheduler.evict_leaders(StoreId(id))).await?;
    success("The scheduler has been applied to the store.")
}

async fn list(State(pd): State<PdService>) -> ApiResult {
    let all_keys = |id: StoreId| (id.to_string(), json!([{ "start-key": "", "end-key": "" }]));
    let ranges: Map<String, Value> = to_object(stores(&pd).await?.into_iter().map(all_keys));
    if ranges.is_empty() {
        return Err(not_found());
    }
    Ok(Json(json!({ "store-id-ranges": ranges })))
}

/// Ends all manual evictions, or only that of store N if the scheduler's name ends with `-N`.
async fn remove(
    pd: State<PdService>,
    Path(name): Path<String>,
    method: Method,
    uri: Uri,
) -> Response {
    let suffix = name.strip_prefix(NAME).filter(|_| method == Method::DELETE);
    if suffix == Some("") {
        return remove_all(&pd).await.into_response();
    }
    match suffix.and_then(|suffix| suffix.strip_prefix('-')?.parse().ok()) {
        Some(id) => remove_store(pd, Path(id)).await.into_response(),
        None => unsupported::unknown_route(method, uri).await,
    }
}

async fn remove_all(pd: &PdService) -> ApiResult {
    let removed = call_core(pd, |scheduler, _| {
        let mut stores = scheduler.manually_evicted_stores();
        for &id in &stores.value {
            stores.after = scheduler.allow_leaders(id).after;
        }
        Ok(stores)
    });
    if removed.await?.is_empty() { Err(not_found()) } else { success("The scheduler is removed.") }
}

async fn remove_store(State(pd): State<PdService>, Path(id): Path<u64>) -> ApiResult {
    if call_core(&pd, move |scheduler, _| Ok(scheduler.allow_leaders(StoreId(id)))).await? {
        return success("The store is no longer evicted.");
    }
    let message = format!("scheduler not found: store {id} is not evicted manually");
    Err(ApiError(StatusCode::NOT_FOUND, message))
}

/// PD's clients match on the start of this message.
fn not_found() -> ApiError {
    ApiError(StatusCode::NOT_FOUND, "scheduler not found: no store is evicted manually".to_owned())
}

//! HTTP handlers for the cluster's feature level. This API is a tinykv extension. PD has no feature
//! levels, and derives a cluster version from the store versions instead.

use axum::{Json, extract::State};
use serde_json::{Value, json};
use types::FeatureLevel;

use super::{ApiError, ApiResult, call_core, parse_object};
use crate::service::pd::PdService;

/// Returns the cluster's feature level and the highest level that each store supports.
pub(super) async fn show(State(pd): State<PdService>) -> ApiResult {
    let levels = call_core(&pd, |scheduler, _| scheduler.levels()).await?;
    let stores = levels.stores.iter().map(
        |(id, address, supported)| json!({ "id": id.0, "address": address, "supported_level": supported.0 }),
    );
    Ok(Json(json!({
        "level": levels.cluster.0,
        "newest": FeatureLevel::NEWEST.0,
        "stores": stores.collect::<Vec<Value>>(),
    })))
}

/// Raises the feature level to `N`, given the body `{"level": N}`. An empty body selects the
/// highest level that this scheduler supports.
pub(super) async fn raise(State(pd): State<PdService>, body: String) -> ApiResult {
    let level = match body.trim() {
        "" => FeatureLevel::NEWEST,
        body => {
            let level = parse_object(body)?.get("level").and_then(Value::as_u64);
            let level = level.and_then(|level| u32::try_from(level).ok());
            FeatureLevel(level.ok_or_else(|| {
                ApiError::bad_request("invalid level: expected a non-negative integer")
            })?)
        }
    };
    call_core(&pd, move |scheduler, _| scheduler.raise_level(level)).await?;
    show(State(pd)).await
}

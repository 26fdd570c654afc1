//! HTTP handlers for the minimum resolved timestamp. No transaction can still commit at or below
//! this timestamp, so any replica can serve stale reads below it. Each store reports its resolved
//! timestamp about once per second.

use axum::{
    Json,
    extract::{Path, Query, State},
};
use scheduler::{StoreFilter, StoreInfo, StoreState};
use serde_json::{Map, Value, json};

use super::{ApiError, ApiResult, call_core, to_object};
use crate::service::pd::PdService;

/// The placeholder resolved timestamp for a store that is unknown, is a tombstone, or leads no
/// regions. No transaction can commit on such a store. As in PD, the placeholder is the maximum
/// value, so that it never lowers the minimum across stores.
const NO_RESOLVED_TS: u64 = u64::MAX;

/// Returns the minimum resolved timestamp across all stores. With `?scope=cluster`, the response
/// also lists each store's own resolved timestamp. With store IDs, as in `?scope=1,2`, both the
/// minimum and the list cover only those stores.
pub(super) async fn by_scope(
    State(pd): State<PdService>,
    Query(parameters): Query<Vec<(String, String)>>,
) -> ApiResult {
    let scope = parameters.iter().find(|(name, _)| name == "scope");
    let scope = scope.map(|(_, scope)| scope.as_str()).unwrap_or_default();
    let store_ids = match scope {
        "" | "cluster" => None,
        ids => Some(ids.split(',').map(str::parse).collect::<Result<Vec<u64>, _>>()),
    };
    let store_ids = store_ids.transpose().map_err(|_| {
        ApiError::bad_request(
            "invalid scope: expected `cluster` or a comma-separated list of store IDs",
        )
    })?;

    let (min_ts, stores) = min_resolved_ts(&pd, store_ids).await?;
    let stores = if scope.is_empty() { Value::Null } else { stores.into() };
    Ok(to_response(min_ts, stores))
}

/// Returns the resolved timestamp of one store.
pub(super) async fn by_store(State(pd): State<PdService>, Path(id): Path<u64>) -> ApiResult {
    let (min_ts, _) = min_resolved_ts(&pd, Some(vec![id])).await?;
    Ok(to_response(min_ts, Value::Null))
}

/// Returns the minimum resolved timestamp over the stores in `store_ids`, along with each store's
/// own resolved timestamp. `None` selects all stores.
async fn min_resolved_ts(
    pd: &PdService,
    store_ids: Option<Vec<u64>>,
) -> Result<(u64, Map<String, Value>), ApiError> {
    let known = call_core(pd, |scheduler, _| scheduler.all_stores(StoreFilter::All)).await?;
    let store_ids = store_ids.unwrap_or_else(|| known.iter().map(|info| info.store.id.0).collect());
    let resolved_ts_of = |id: &u64| {
        let has_leaders = |info: &&StoreInfo| {
            info.store.id.0 == *id
                && info.store.state != StoreState::Tombstone
                && info.regions.leaders > 0
        };
        known.iter().find(has_leaders).map_or(NO_RESOLVED_TS, |info| info.resolved_ts.0)
    };
    let min_ts = store_ids.iter().map(resolved_ts_of).min().unwrap_or(NO_RESOLVED_TS);
    Ok((min_ts, to_object(store_ids.iter().map(|id| (id.to_string(), resolved_ts_of(id).into())))))
}

fn to_response(min_ts: u64, stores: Value) -> Json<Value> {
    Json(json!({
        "is_real_time": true,
        "min_resolved_ts": min_ts,
        "persist_interval": "1s",
        "stores_min_resolved_ts": stores,
    }))
}

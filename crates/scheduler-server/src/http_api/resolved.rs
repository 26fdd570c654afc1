//! HTTP handlers for the minimum resolved timestamp, up to which all commits are known. Clients can
//! do stale reads below it on any replica. Stores report it about once per second.

use axum::{
    Json,
    extract::{Path, Query, State},
};
use scheduler::{StoreFilter, StoreInfo, StoreState};
use serde_json::{Map, Value, json};

use super::{Answer, Refused, ask};
use crate::service::pd::PdService;

/// PD's value for a store that is unknown, a tombstone or has no leaders. Such a store has no
/// commits to wait for.
const NOTHING: u64 = u64::MAX;

/// Returns the minimum resolved timestamp over all stores. `?scope=cluster` adds the value of each
/// store, and `?scope=1,2` restricts the response to the listed stores.
pub(super) async fn of_scope(
    State(pd): State<PdService>,
    Query(parameters): Query<Vec<(String, String)>>,
) -> Answer {
    let scope = parameters.iter().find(|(name, _)| name == "scope");
    let scope = scope.map(|(_, scope)| scope.as_str()).unwrap_or_default();
    let named = match scope {
        "" | "cluster" => None,
        ids => Some(ids.split(',').map(str::parse).collect::<Result<Vec<u64>, _>>()),
    };
    let named = named.transpose().map_err(|_| {
        Refused::bad_request("invalid scope: expected `cluster` or a comma-separated list of store IDs")
    })?;
    let (least, stores) = least(&pd, named).await?;
    let stores = if scope.is_empty() { Value::Null } else { stores.into() };
    Ok(answer(least, stores))
}

/// Returns the resolved timestamp of one store.
pub(super) async fn of_store(State(pd): State<PdService>, Path(id): Path<u64>) -> Answer {
    let (least, _) = least(&pd, Some(vec![id])).await?;
    Ok(answer(least, Value::Null))
}

/// Returns the minimum resolved timestamp over the given stores, or over all stores if `None`,
/// along with each store's value.
async fn least(
    pd: &PdService,
    named: Option<Vec<u64>>,
) -> Result<(u64, Map<String, Value>), Refused> {
    let known = ask(pd, |scheduler, _| scheduler.all_stores(StoreFilter::All)).await?;
    let named = named.unwrap_or_else(|| known.iter().map(|info| info.store.id.0).collect());
    let of = |id: &u64| {
        let leads = |info: &&StoreInfo| {
            info.store.id.0 == *id
                && info.store.state != StoreState::Tombstone
                && 0 < info.regions.leaders
        };
        known.iter().find(leads).map_or(NOTHING, |info| info.resolved_ts.0)
    };
    let least = named.iter().map(of).min().unwrap_or(NOTHING);
    Ok((least, named.iter().map(|id| (id.to_string(), of(id).into())).collect()))
}

fn answer(least: u64, stores: Value) -> Json<Value> {
    Json(json!({
        "is_real_time": true,
        "min_resolved_ts": least,
        "persist_interval": "1s",
        "stores_min_resolved_ts": stores,
    }))
}

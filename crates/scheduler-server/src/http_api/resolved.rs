//! Up to where every commit is known: clients read the past below it at any replica. Stores say it every second or so.

use axum::{
    Json,
    extract::{Path, Query, State},
};
use scheduler::{StoreFilter, StoreInfo, StoreState};
use serde_json::{Map, Value, json};

use super::{Answer, Refused, ask};
use crate::service::pd::PdService;

/// PD's word for a store that is none, or leads nothing: no commit is to be waited for there.
const NOTHING: u64 = u64::MAX;

/// Of all stores; with `?scope=cluster` also of each, and with `?scope=1,2` of those alone.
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
        Refused::bad_request("scope is `cluster`, or ids of stores with commas between them")
    })?;
    let (least, stores) = least(&pd, named).await?;
    let stores = if scope.is_empty() { Value::Null } else { stores.into() };
    Ok(answer(least, stores))
}

/// Of one store.
pub(super) async fn of_store(State(pd): State<PdService>, Path(id): Path<u64>) -> Answer {
    let (least, _) = least(&pd, Some(vec![id])).await?;
    Ok(answer(least, Value::Null))
}

/// The least timestamp of the named stores, or of all, and that of each.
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

//! The cluster's feature level. A path of our own: PD has a cluster version, which follows from those of the stores.

use axum::{Json, extract::State};
use serde_json::{Value, json};
use types::FeatureLevel;

use super::{Answer, Refused, ask, object};
use crate::service::pd::PdService;

/// The level, and the newest one that each store knows.
pub(super) async fn show(State(pd): State<PdService>) -> Answer {
    let levels = ask(&pd, |scheduler, _| scheduler.levels()).await?;
    let stores = levels
        .stores
        .iter()
        .map(|(id, address, knows)| json!({ "id": id.0, "address": address, "knows": knows.0 }));
    Ok(Json(json!({
        "level": levels.cluster.0,
        "newest": FeatureLevel::NEWEST.0,
        "stores": stores.collect::<Vec<Value>>(),
    })))
}

/// Raises it to `{"level": N}`, or without a body to the newest one that the scheduler knows.
pub(super) async fn raise(State(pd): State<PdService>, body: String) -> Answer {
    let level = match body.trim() {
        "" => FeatureLevel::NEWEST,
        body => {
            let level = object(body)?.get("level").and_then(Value::as_u64);
            let level = level.and_then(|level| u32::try_from(level).ok());
            FeatureLevel(level.ok_or_else(|| Refused::bad_request("level takes a whole number"))?)
        }
    };
    ask(&pd, move |scheduler, _| scheduler.raise_level(level)).await?;
    show(State(pd)).await
}

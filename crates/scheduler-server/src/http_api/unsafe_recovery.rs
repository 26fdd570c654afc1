//! Stores that are lost for good with the majorities of regions: PD's paths for `recovery/quorum_loss.rs`.
//!
//! PD makes no plan that could be looked at before; `tinykv recover regions` does.

use std::time::{Duration, SystemTime};

use axum::{
    Json, Router,
    extract::State,
    routing::{get, post},
};
use serde_json::{Map, Value, json};
use types::StoreId;

use super::{Answer, Refused, done, object};
use crate::recovery::{Stage, quorum_loss::QuorumRecovery};

pub(super) fn router(majorities: QuorumRecovery) -> Router {
    Router::new()
        .route("/admin/unsafe/remove-failed-stores", post(begin))
        .route("/admin/unsafe/remove-failed-stores/show", get(show))
        .with_state(majorities)
}

/// Gives stores up: `{"stores": [4, 5]}`. It ends when everything is back that can be, whatever `timeout` says.
async fn begin(State(majorities): State<QuorumRecovery>, body: String) -> Answer {
    majorities.begin(&stores(&object(&body)?)?).await?;
    done("Request has been accepted.")
}

/// What was done so far.
async fn show(State(majorities): State<QuorumRecovery>) -> Json<Value> {
    let stages = majorities.progress().stages;
    if stages.is_empty() {
        Json(json!([{ "info": "No on-going recovery." }]))
    } else {
        Json(stages.iter().map(stage_json).collect())
    }
}

fn stores(request: &Map<String, Value>) -> Result<Vec<StoreId>, Refused> {
    if request.get("auto-detect").and_then(Value::as_bool) == Some(true) {
        return Err(Refused::bad_request("auto-detect is not served here: name the stores"));
    }
    let stores = request.get("stores").and_then(Value::as_array);
    let ids = stores.and_then(|ids| ids.iter().map(|id| id.as_u64().map(StoreId)).collect());
    ids.ok_or_else(|| Refused::bad_request("Store ids are invalid"))
}

/// A stage with PD's fields, of which those are left out that are empty.
fn stage_json(stage: &Stage) -> Value {
    let time = SystemTime::UNIX_EPOCH + Duration::from_millis(stage.time_ms);
    let time = humantime::format_rfc3339_millis(time).to_string();
    let mut object = Map::new();
    object.insert("info".to_owned(), stage.info.clone().into());
    object.insert("time".to_owned(), time.replace('T', " ").trim_end_matches('Z').into());
    if !stage.actions.is_empty() {
        let actions = stage.actions.iter();
        let actions =
            actions.map(|(store, lines)| (format!("store {store}"), lines.clone().into()));
        object.insert("actions".to_owned(), Value::Object(actions.collect()));
    }
    if !stage.details.is_empty() {
        object.insert("details".to_owned(), stage.details.clone().into());
    }
    Value::Object(object)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_and_answers_are_pds() {
        let read = |request: Value| {
            stores(request.as_object().expect("is an object")).map_err(|refused| refused.1)
        };
        assert_eq!(
            read(json!({ "stores": [4, 5], "timeout": 300 })),
            Ok(vec![StoreId(4), StoreId(5)])
        );
        for wrong in [json!({}), json!({ "stores": "4" }), json!({ "stores": [-1] })] {
            assert_eq!(read(wrong), Err("Store ids are invalid".to_owned()));
        }
        assert!(read(json!({ "auto-detect": true })).is_err());

        let stage = Stage {
            time_ms: 1_766_316_000_123,
            info: "Unsafe recovery brings regions back".to_owned(),
            actions: vec![(StoreId(1), vec!["region 2 goes on alone".to_owned()])],
            details: Vec::new(),
        };
        let expected = json!({
            "info": "Unsafe recovery brings regions back",
            "time": "2025-12-21 11:20:00.123",
            "actions": { "store 1": ["region 2 goes on alone"] },
        });
        assert_eq!(stage_json(&stage), expected);
    }
}

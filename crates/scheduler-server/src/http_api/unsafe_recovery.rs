//! PD's unsafe recovery routes, for regions that lost quorum because stores failed permanently. The
//! recovery itself is in `recovery/quorum_loss.rs`.
//!
//! PD's API has no way to preview the recovery plan. Use `tinykv recover regions` for that.

use std::time::{Duration, SystemTime};

use axum::{
    Json, Router,
    extract::State,
    routing::{get, post},
};
use serde_json::{Map, Value, json};
use types::StoreId;

use super::{ApiError, ApiResult, boxed, parse_object, success, to_object};
use crate::recovery::{Stage, quorum_loss::QuorumRecovery};

pub(super) fn router(recovery: QuorumRecovery) -> Router {
    Router::new()
        .route("/admin/unsafe/remove-failed-stores", post(boxed(start)))
        .route("/admin/unsafe/remove-failed-stores/show", get(boxed(show)))
        .with_state(recovery)
}

/// Starts unsafe recovery. The body lists the IDs of the failed stores, as in `{"stores": [4, 5]}`.
/// PD's `timeout` field is ignored: recovery runs until every recoverable region is available
/// again.
async fn start(State(recovery): State<QuorumRecovery>, body: String) -> ApiResult {
    let stores = parse_store_ids(&parse_object(&body)?)?;
    // This route shows no plan, so a script's empty list must not start a recovery.
    if stores.is_empty() {
        return Err(scheduler::Error::invalid("no store specified").into());
    }

    recovery.start(&stores).await?;
    success("Request has been accepted.")
}

/// Returns the progress of unsafe recovery, as the list of stages recorded so far.
async fn show(State(recovery): State<QuorumRecovery>) -> Json<Value> {
    let stages = recovery.progress().stages;
    if stages.is_empty() {
        Json(json!([{ "info": "No on-going recovery." }]))
    } else {
        Json(stages.iter().map(stage_json).collect())
    }
}

fn parse_store_ids(request: &Map<String, Value>) -> Result<Vec<StoreId>, ApiError> {
    if request.get("auto-detect").and_then(Value::as_bool) == Some(true) {
        return Err(ApiError::bad_request(
            "auto-detect is not supported: list the failed stores explicitly",
        ));
    }
    let stores = request.get("stores").and_then(Value::as_array);
    let ids = stores.and_then(|ids| ids.iter().map(|id| id.as_u64().map(StoreId)).collect());
    // The message is copied from PD.
    ids.ok_or_else(|| ApiError::bad_request("Store ids are invalid"))
}

/// Converts a recovery stage to PD's JSON format, omitting empty fields.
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
        object.insert("actions".to_owned(), Value::Object(to_object(actions)));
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
    fn request_and_response_formats_match_pd() {
        let read = |request: Value| {
            parse_store_ids(request.as_object().expect("request should be a JSON object"))
                .map_err(|error| error.1)
        };
        assert_eq!(
            read(json!({ "stores": [4, 5], "timeout": 300 })),
            Ok(vec![StoreId(4), StoreId(5)])
        );
        for invalid in [json!({}), json!({ "stores": "4" }), json!({ "stores": [-1] })] {
            assert_eq!(read(invalid), Err("Store ids are invalid".to_owned()));
        }
        assert!(read(json!({ "auto-detect": true })).is_err());

        let stage = Stage {
            time_ms: 1_766_316_000_123,
            info: "Unsafe recovery is recovering regions".to_owned(),
            actions: vec![(StoreId(1), vec!["force leader for region 2".to_owned()])],
            details: Vec::new(),
        };
        let expected = json!({
            "info": "Unsafe recovery is recovering regions",
            "time": "2025-12-21 11:20:00.123",
            "actions": { "store 1": ["force leader for region 2"] },
        });
        assert_eq!(stage_json(&stage), expected);
    }
}

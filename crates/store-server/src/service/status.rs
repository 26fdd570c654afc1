//! A store's HTTP status server. It serves health probes, metrics, TiKV's `/status` and `/config`,
//! and `/compact`.

use std::sync::Arc;

use axum::{
    Json, Router,
    extract::{RawQuery, State},
    http::{Method, StatusCode, Uri},
    response::{IntoResponse, Response},
    routing::{get, post},
};
use config::Changes;
use engine::Engine;
use rpc::{
    TIKV_VERSION,
    monitoring::probes::{self, Probes},
    net::unsupported,
};
use serde_json::{Value, json};
use storage::Storage;
use tokio::sync::Mutex;
use types::ApiMode;

use crate::scheduler_client::settings::SettingsSync;

/// Builds the routes of the status server.
pub(crate) fn router(
    probes: Probes,
    settings: Arc<SettingsSync>,
    storage: Storage,
    engine: Arc<dyn Engine>,
) -> Router {
    let status = move || {
        let ident = *storage.ident();
        let regions = storage.regions().len();
        async move {
            Json(json!({
                "version": env!("CARGO_PKG_VERSION"),
                "tikv_version": TIKV_VERSION,
                "cluster_id": ident.cluster_id.0,
                "store_id": ident.store_id.0,
                "regions": regions,
            }))
        }
    };

    let compaction_lock = Arc::new(Mutex::new(()));
    let compact = move || compact(Arc::clone(&engine), Arc::clone(&compaction_lock));

    probes::router(probes)
        .route("/status", get(status))
        .route("/config", get(show_config).post(change_config).with_state(settings))
        .route("/compact", post(compact))
        .method_not_allowed_fallback(wrong_method)
        .fallback(unknown_route)
}

async fn show_config(State(settings): State<Arc<SettingsSync>>) -> Json<Value> {
    let config = settings.config();
    let mut json = config.to_json();

    // Clients read TiKV's numeric `storage.api-version` setting from this endpoint.
    json["storage"]["api-version"] = match config.storage.api {
        ApiMode::V1 | ApiMode::V1Ttl => 1.into(),
        ApiMode::V2 => 2.into(),
    };
    json["storage"]["enable-ttl"] = config.storage.api.has_ttl().into();
    Json(json)
}

/// Changes live settings on all nodes. TiDB's `SET CONFIG` shows the body of an error to its user.
async fn change_config(
    State(settings): State<Arc<SettingsSync>>,
    RawQuery(query): RawQuery,
    body: String,
) -> Result<&'static str, (StatusCode, String)> {
    let reject = |reason: String| (StatusCode::BAD_REQUEST, reason);
    if query.is_some_and(|query| query.contains("persist=false")) {
        return Err(reject("temporary settings (persist=false) are not supported".to_owned()));
    }
    let object = serde_json::from_str(&body)
        .map_err(|error| reject(format!("invalid request body: {error}")))?;
    let changes = Changes::from_json(object).map_err(|error| reject(error.to_string()))?;

    match settings.change(changes).await {
        Ok(Ok(())) => Ok("The config is updated for the whole cluster.\n"),
        Ok(Err(reason)) => Err(reject(reason)),
        Err(error) => {
            let message = format!("the change is not confirmed: {error} [{}]", error.code);
            Err((StatusCode::SERVICE_UNAVAILABLE, message))
        }
    }
}

async fn wrong_method(method: Method, uri: Uri) -> Response {
    let alternative = unsupported::SEE_METHODS;
    unsupported::response(StatusCode::METHOD_NOT_ALLOWED, &method, uri.path(), alternative)
}

async fn unknown_route(method: Method, uri: Uri) -> Response {
    let alternative = match uri.path().split('/').nth(1) {
        Some("pd" | "api" | "dashboard") => "this is a store, so send the request to a scheduler",
        Some("debug") => unsupported::USE_PROFILER,
        Some("region") => "use `tinykv regions`",
        Some("ready") => "use /readyz",
        _ => unsupported::SEE_ROUTES,
    };
    unsupported::response(StatusCode::NOT_FOUND, &method, uri.path(), alternative)
}

/// Compacts all data in the engine and responds when the compaction has finished. The compaction
/// continues if the client disconnects. Only one manual compaction can run at a time.
async fn compact(engine: Arc<dyn Engine>, compaction_lock: Arc<Mutex<()>>) -> Response {
    let Ok(guard) = compaction_lock.try_lock_owned() else {
        return (StatusCode::CONFLICT, "a compaction is already in progress\n").into_response();
    };
    let compacted = tokio::task::spawn_blocking(move || {
        let _guard = guard;
        let before = engine.statistics().disk_bytes;
        engine.compact().map(|()| (before, engine.statistics().disk_bytes))
    });
    match compacted.await {
        Ok(Ok((before, after))) => {
            Json(json!({ "disk_bytes_before": before, "disk_bytes": after })).into_response()
        }
        Ok(Err(error)) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")).into_response(),
    }
}

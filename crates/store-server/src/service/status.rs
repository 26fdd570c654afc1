//! A store's HTTP status server. It serves health probes, metrics, TiKV's `/status` and `/config`,
//! and `/compact`.

use std::sync::Arc;

use axum::{
    Json, Router,
    http::{Method, StatusCode, Uri},
    response::{IntoResponse, Response},
    routing::{get, post},
};
use config::Config;
use engine::Engine;
use rpc::{
    TIKV_VERSION,
    monitoring::probes::{self, Probes},
    net::unsupported,
};
use serde_json::json;
use storage::Storage;
use tokio::sync::Mutex;

/// Builds the routes of the status server.
pub(crate) fn router(
    probes: Probes,
    config: Arc<Config>,
    storage: Storage,
    engine: Arc<dyn Engine>,
) -> Router {
    let config_json = config.to_json();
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

    // Clients read TiKV's numeric `storage.api-version` setting from this endpoint.
    let config = move || {
        let mut config_json = config_json.clone();
        let version = match config.storage.api {
            types::ApiMode::V1 | types::ApiMode::V1Ttl => 1,
            types::ApiMode::V2 => 2,
        };
        if let Some(storage) =
            config_json.get_mut("storage").and_then(|storage| storage.as_object_mut())
        {
            storage.insert("api-version".to_owned(), version.into());
            storage.insert("enable-ttl".to_owned(), config.storage.api.has_ttl().into());
        }
        async move { Json(config_json) }
    };

    let compaction_lock = Arc::new(Mutex::new(()));
    let compact = move || compact(Arc::clone(&engine), Arc::clone(&compaction_lock));

    probes::router(probes)
        .route("/status", get(status))
        .route("/config", get(config))
        .route("/compact", post(compact))
        .method_not_allowed_fallback(wrong_method)
        .fallback(unknown_route)
}

async fn wrong_method(method: Method, uri: Uri) -> Response {
    let alternative = if uri.path() == "/config" {
        "change the setting in the store's configuration file or with --config, and restart the store"
    } else {
        unsupported::SEE_METHODS
    };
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

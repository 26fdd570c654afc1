//! The subset of PD's HTTP API that clients, scripts and pd-ctl use, served on the scheduler's port
//! in PD's JSON format.
//!
//! All handlers query the scheduler behind [`PdService`], so HTTP and gRPC responses are
//! consistent. Keys are printed as upper-case hex, as in PD. Callers can change replica placement
//! (`stores.rs`, `operators.rs`) and scheduling limits (`settings.rs`).

mod eviction;
mod faults;
mod gc;
mod handler;
mod keyspaces;
mod labels;
mod levels;
mod members;
mod ok_to_stop;
mod operators;
mod placement_rules;
mod placement_state;
mod region_queries;
pub(crate) mod region_scan;
mod regions;
mod resolved;
mod settings;
mod store_labels;
mod stores;
mod traffic;
mod unsafe_recovery;
mod unsupported;

use axum::{
    Json, Router,
    extract::{Path, State},
    http::StatusCode,
    response::{IntoResponse, Redirect, Response},
    routing::{delete, get, post},
};
use proto::pdpb::{self, pd_server::Pd as _};
use rpc::{
    TIKV_VERSION,
    monitoring::probes::{self, Probes},
    net::web_guard,
};
use scheduler::{Now, Scheduler};
use serde_json::{Map, Value, json};
use tonic::{Request, Status};
use types::catalogue::CATALOGUE;

use crate::{recovery::quorum_loss::QuorumRecovery, service::pd::PdService};
use handler::boxed;
pub(crate) use labels::parse_label_rule;
pub(crate) use placement_rules::parse_bundle;
pub(crate) use unsupported::explain_unsupported;

/// Builds the scheduler's HTTP router.
pub(crate) fn router(probes: Probes, pd: PdService, recovery: QuorumRecovery) -> Router {
    let api = Router::new()
        .route("/version", get(boxed(version)))
        .route("/status", get(boxed(status)))
        .route("/ping", get(boxed(async || "")))
        .route("/cluster", get(boxed(cluster)))
        .route("/cluster/status", get(boxed(cluster_status)))
        .route("/stores", get(boxed(stores::list)))
        .route("/stores/check", get(boxed(stores::by_state_name)))
        .route("/stores/progress", get(boxed(stores::progress)))
        .route("/stores/remove-tombstone", delete(boxed(stores::remove_tombstones)))
        .route("/store/{id}", get(boxed(stores::by_id)).delete(boxed(stores::remove)))
        .route("/store/{id}/state", post(boxed(stores::set_state)))
        .route("/regions", get(boxed(regions::all)))
        .route("/regions/count", get(boxed(regions::count)))
        .route("/regions/summary", get(boxed(regions::summary)))
        .route("/regions/key", get(boxed(regions::from_key)))
        .route("/regions/replicated", get(boxed(placement_state::replicated)))
        .route("/regions/placement", get(boxed(placement_state::progress)))
        .route("/regions/check/misplaced", get(boxed(placement_state::misplaced)))
        .route("/regions/store/{id}", get(boxed(regions::by_store)))
        .route("/regions/check/{what}", get(boxed(regions::by_check)))
        .route("/region/id/{id}", get(boxed(regions::by_id)))
        .route("/region/key/{key}", get(boxed(regions::by_key)))
        .route("/hotspot/regions/read", get(boxed(traffic::read_regions)))
        .route("/hotspot/regions/write", get(boxed(traffic::write_regions)))
        .route("/hotspot/stores", get(boxed(traffic::stores)))
        .route("/stats/region", get(boxed(traffic::region_stats)))
        .route("/operators", get(boxed(operators::list)).post(boxed(operators::add)))
        .route(
            "/operators/{region}",
            get(boxed(operators::by_region)).delete(boxed(operators::cancel)),
        )
        .route("/schedulers", get(boxed(operators::schedulers)))
        .route("/config", get(boxed(settings::all)).post(boxed(settings::change_any)))
        .route(
            "/config/schedule",
            get(boxed(settings::schedule)).post(boxed(settings::change_schedule)),
        )
        .route(
            "/config/replicate",
            get(boxed(settings::replication)).post(boxed(settings::change_replication)),
        )
        .route("/config/cluster-version", get(boxed(async || Json(TIKV_VERSION))))
        .route("/settings", get(boxed(settings::overview)))
        .route("/admin/log", post(boxed(settings::change_log_level)))
        .route("/feature-level", get(boxed(levels::show)).post(boxed(levels::raise)))
        .route("/gc/safepoint", get(boxed(gc::safe_points)))
        .route("/gc/safepoint/{id}", delete(boxed(gc::delete_service_safe_point)))
        .route("/gc/tidb", delete(boxed(gc::forget_tidb)))
        .route("/min-resolved-ts", get(boxed(resolved::by_scope)))
        .route("/min-resolved-ts/{store}", get(boxed(resolved::by_store)))
        .route("/faults", get(boxed(faults::list)))
        .route("/ok-to-stop", get(boxed(ok_to_stop::check)))
        .route("/backups", get(boxed(backups)))
        .merge(labels::router())
        .merge(members::router())
        .merge(placement_rules::router())
        .merge(region_queries::router())
        .merge(store_labels::router())
        .with_state(pd.clone());

    let router = Router::new()
        .route("/", get(boxed(async || Redirect::temporary("/dashboard"))))
        .nest("/pd/api/v1", api.merge(unsafe_recovery::router(recovery)))
        .merge(eviction::router().with_state(pd.clone()))
        .nest("/pd/api/v2", keyspaces::router().with_state(pd))
        .route("/api/v1/errors", get(boxed(errors)))
        .route("/api/v1/errors/{code}", get(boxed(error_by_code)))
        .merge(probes::router(probes));

    // The handlers accept form-typed bodies, which any web page can make a browser send.
    web_guard::reject_cross_origin(router)
}

/// An error response. As in PD, the body is a JSON string.
#[derive(Debug)]
struct ApiError(StatusCode, String);

impl ApiError {
    fn bad_request(message: impl Into<String>) -> ApiError {
        ApiError(StatusCode::BAD_REQUEST, message.into())
    }
}

impl From<scheduler::Error> for ApiError {
    fn from(error: scheduler::Error) -> ApiError {
        use scheduler::Error;
        let code = match &error {
            Error::StoreNotFound { .. }
            | Error::OperatorNotFound { .. }
            | Error::KeyspaceNotFound => StatusCode::NOT_FOUND,
            Error::StoreTombstone { .. } => StatusCode::GONE,
            Error::Invalid { .. } | Error::KeyTooLarge { .. } | Error::StoreAlive { .. } => {
                StatusCode::BAD_REQUEST
            }
            Error::LevelNotSupported { .. }
            | Error::NotEnoughStores { .. }
            | Error::KeyspaceExists => StatusCode::CONFLICT,
            Error::Busy { .. } | Error::Recovering { .. } | Error::NotLeader { .. } => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        ApiError(code, format!("{error} [{}]", error.code()))
    }
}

impl From<Status> for ApiError {
    fn from(status: Status) -> ApiError {
        let code = match status.code() {
            tonic::Code::NotFound | tonic::Code::Unknown => StatusCode::NOT_FOUND,
            tonic::Code::InvalidArgument => StatusCode::BAD_REQUEST,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        ApiError(code, status.message().to_owned())
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        (self.0, Json(self.1)).into_response()
    }
}

type ApiResult = Result<Json<Value>, ApiError>;

/// Runs `call` on the scheduler core and returns its result. Before returning, waits until every
/// state change that the result reflects is durable.
async fn call_core<T: Send + 'static>(
    pd: &PdService,
    call: impl FnOnce(&mut Scheduler, Now) -> scheduler::Result<scheduler::Response<T>> + Send,
) -> Result<T, ApiError> {
    Ok(pd.scheduler().run(call).await?)
}

/// Parses a request body as a JSON object.
fn parse_object(body: &str) -> Result<Map<String, Value>, ApiError> {
    parse_body(body)
}

/// Parses a JSON request body. The `Content-Type` header is ignored, because curl labels every body
/// as form data by default, even if the body is JSON.
fn parse_body<T: serde::de::DeserializeOwned>(body: &str) -> Result<T, ApiError> {
    serde_json::from_str(body)
        .map_err(|error| ApiError::bad_request(format!("invalid request body: {error}")))
}

/// Builds a JSON object. Unlike `collect`, this does not instantiate a sort for each caller.
fn to_object(fields: impl Iterator<Item = (String, Value)>) -> Map<String, Value> {
    let mut object = Map::new();
    object.extend(fields);
    object
}

/// Builds a response from one of the types in [`health::api`], which tinykv's tools also read. The
/// conversion to a [`Value`] sorts the fields by name.
fn respond(body: &impl serde::Serialize) -> ApiResult {
    Ok(Json(json!(body)))
}

/// Builds the response for a request that succeeded in changing something. As in PD, the body is
/// `message` encoded as a JSON string. The handlers use the same message texts as PD.
fn success(message: &str) -> ApiResult {
    Ok(Json(message.into()))
}

async fn version() -> Json<Value> {
    Json(json!({ "version": format!("v{TIKV_VERSION}") }))
}

async fn status(State(pd): State<PdService>) -> Json<Value> {
    Json(json!({
        "version": format!("v{TIKV_VERSION}"),
        "git_hash": rpc::BINARY,
        "build_ts": "",
        "start_timestamp": pd.start_timestamp_s(),
    }))
}

async fn cluster(State(pd): State<PdService>) -> ApiResult {
    let request = Request::new(pdpb::GetClusterConfigRequest { header: pd.request_header() });
    let cluster = pd.get_cluster_config(request).await?.into_inner().cluster.unwrap_or_default();
    Ok(Json(json!({ "id": cluster.id, "max_peer_count": cluster.max_peer_count })))
}

async fn cluster_status(State(pd): State<PdService>) -> ApiResult {
    let request = Request::new(pdpb::IsBootstrappedRequest { header: pd.request_header() });
    let is_initialized = pd.is_bootstrapped(request).await?.into_inner().bootstrapped;
    Ok(Json(json!({ "is_initialized": is_initialized, "replication_status": "" })))
}

/// Returns the progress of continuous backups and of a standby. Does not wait for durability,
/// because `tinykv status` must work while this member's disk hangs.
async fn backups(State(pd): State<PdService>) -> Result<Json<health::Backups>, ApiError> {
    let progress = call_core(&pd, |scheduler, now| {
        let value = crate::monitoring::backups::progress(scheduler, now.wall_ms);
        Ok(scheduler::Response { value, after: scheduler::LogPosition::default() })
    });
    progress.await.map(Json)
}

async fn errors() -> Json<Value> {
    Json(CATALOGUE.iter().map(error_entry).collect())
}

fn error_entry(entry: &types::catalogue::Entry) -> Value {
    json!({
        "code": entry.code, "title": entry.title, "cause": entry.cause, "try": entry.remedy,
        "retryable": entry.retryable,
    })
}

async fn error_by_code(Path(code): Path<String>) -> Response {
    match types::Code::parse(&code) {
        Some(code) => Json(error_entry(code.entry())).into_response(),
        None => {
            (StatusCode::NOT_FOUND, Json(json!({ "title": format!("unknown error code {code}") })))
                .into_response()
        }
    }
}

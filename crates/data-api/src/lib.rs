//! The JSON API for keys and values, which `openapi.json` describes.
//!
//! Every scheduler member serves the API itself, as an ordinary client of the cluster. The stores
//! therefore see the node's certificate, and the handlers must enforce the caller's role and key
//! prefix before they send anything.
//!
//! | file | contents |
//! |---|---|
//! | `handlers.rs` | one handler per route |
//! | `request.rs` | the options, the key in the path and the caller's permissions |
//! | `body.rs` | the JSON request bodies |
//! | `encoding.rs` | keys, values and versions in JSON |
//! | `admission.rs` | the limits on memory and concurrency |
//! | `cluster.rs` | the client, the choice of the key mode, and retries |
//! | `operation.rs` | one attempt at a request, on either kind of key |
//! | `scan.rs`, `cursor.rs`, `digest.rs` | one page of a scan |
//! | `cas.rs` | compare-and-swap |
//! | `delete_range.rs` | range deletions |
//! | `txn.rs` | conditional transactions |
//! | `latches.rs` | the queue of the transactions that share a key |
//! | `watch.rs` | watches, as server-sent events |
//! | `error.rs` | the HTTP status of each error |
#![forbid(unsafe_code)]

mod admission;
mod body;
mod cas;
mod cluster;
mod cursor;
mod delete_range;
mod digest;
mod encoding;
mod error;
mod handlers;
mod latches;
mod operation;
mod request;
mod scan;
mod txn;
mod watch;

use std::{fmt::Debug, sync::Arc};

use axum::{
    Router,
    extract::Request,
    middleware,
    response::Response,
    routing::{any, get, post},
};
use config::Config;
use http::{HeaderValue, StatusCode, header};
use rpc::{
    net::{
        listen::Phase,
        web_guard::{self, Problem},
    },
    process::Process,
};
use types::{ClusterId, Code, FeatureLevel, KeyMode};

use admission::Admission;
use cluster::Cluster;

const OPENAPI: &str = include_str!("openapi.json");

/// The scheduler member that serves the API. The methods read the member's local state, which may
/// be stale, and never wait for another node.
pub trait Host: Debug + Send + Sync {
    /// Returns the ID of the member's cluster.
    fn cluster_id(&self) -> ClusterId;

    /// Returns the address that the member advertises.
    fn address(&self) -> &str;

    /// Returns the advertised addresses of all members, or none if the member has failed.
    fn member_addresses(&self) -> Vec<String>;

    /// Returns the pinned key mode, if the member knows one.
    fn key_mode(&self) -> Option<KeyMode>;

    /// Returns the default key mode of a keyspace, if the member knows the keyspace.
    fn default_key_mode(&self, keyspace: u32) -> Option<KeyMode>;

    /// Returns the cluster's feature level, or `None` if the member has failed.
    fn feature_level(&self) -> Option<FeatureLevel>;
}

/// The state that all requests share.
#[derive(Debug)]
struct Api {
    admission: Admission,
    watches: Arc<watch::Watches>,
    cluster: Cluster,
    phase: tokio::sync::watch::Receiver<Phase>,
}

/// Builds the routes of the API.
pub fn router(config: &Config, host: Box<dyn Host>, process: &Process) -> Router {
    let address = host.address().to_owned();
    let routes = if config.http.data_api {
        let cluster = Cluster::new(config, host, process);
        routes().with_state(Arc::new(Api {
            admission: Admission::new(),
            watches: Arc::new(watch::Watches::new(config.memory.http_watchers())),
            cluster,
            phase: process.phase(),
        }))
    } else {
        Router::new().route("/api/v1/{*unknown}", any(disabled))
    };
    let routes = web_guard::protect(routes, config, &address);
    routes.route_layer(middleware::map_response(restrict_browsers))
}

fn routes() -> Router<Arc<Api>> {
    let openapi = async || ([(header::CONTENT_TYPE, "application/json")], OPENAPI);
    Router::new()
        .route("/api/v1/kv/{*key}", get(handlers::get).put(handlers::put).delete(handlers::delete))
        .route("/api/v1/scan", get(handlers::scan_by_query).post(handlers::scan))
        .route("/api/v1/count", get(handlers::count_by_query).post(handlers::count))
        .route("/api/v1/cas", post(handlers::cas))
        .route("/api/v1/add", post(handlers::add))
        .route("/api/v1/set_ttl", post(handlers::set_ttl))
        .route("/api/v1/delete_range", post(handlers::delete_range))
        .route("/api/v1/txn", post(handlers::txn))
        .route("/api/v1/watch", get(watch::open))
        .route("/api/v1/openapi.json", get(openapi))
        .method_not_allowed_fallback(wrong_method)
        .route("/api/v1/{*unknown}", any(unknown_route))
}

/// Stops a browser from caching a response, and from running a stored value as a page.
async fn restrict_browsers(mut response: Response) -> Response {
    let policy = HeaderValue::from_static("default-src 'none'; frame-ancestors 'none'; sandbox");
    response.headers_mut().insert(header::CONTENT_SECURITY_POLICY, policy);
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

async fn disabled() -> Problem {
    Problem::new(StatusCode::NOT_FOUND, Code::Unsupported, "the JSON API is disabled")
        .with_cause("Only `tinykv dev` serves the JSON API by default.")
        .with_remedy("restart the scheduler with --config http.data-api=true")
}

async fn wrong_method(request: Request) -> Problem {
    let detail = format!("this route does not support {}", request.method());
    Problem::new(StatusCode::METHOD_NOT_ALLOWED, Code::InvalidRequest, detail)
        .with_remedy("use a method that the Allow header lists")
}

async fn unknown_route(request: Request) -> Problem {
    let path = request.uri().path();
    if path.trim_end_matches('/') == "/api/v1/kv" {
        return error::invalid("the path has no key")
            .with_remedy("use /api/v1/kv/KEY, or list keys with POST /api/v1/scan");
    }
    let detail = format!("unknown route {}", types::key::display(path.as_bytes()));
    Problem::new(StatusCode::NOT_FOUND, Code::InvalidRequest, detail)
        .with_remedy("GET /api/v1/openapi.json lists the routes")
}

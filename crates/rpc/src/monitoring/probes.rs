//! The `/livez`, `/readyz`, `/healthz` and `/metrics` endpoints, which stores and schedulers both
//! serve.
//!
//! A node is live if it responds at all. It is ready if it accepts requests and passes its role's
//! [`ReplicationCheck`]. `?verbose` adds one line per readiness check.
//!
//! Nodes never consult each other's readiness, so a node that is not ready cannot block a start.

use std::{fmt::Debug, sync::Arc};

use axum::{
    Router,
    extract::{Query, State},
    http::{StatusCode, header},
    response::{IntoResponse, Response},
    routing::get,
};
use config::StopCause;
use futures_util::{
    FutureExt as _,
    future::{BoxFuture, Either},
};
use http::Request;
use serde::Deserialize;
use tokio::sync::{Mutex, watch};

use super::{certificates::CertificateMetrics, metrics::Metrics};
use crate::{
    net::{
        gate::{Gated, StartupGate},
        listen::Phase,
        mux::{HttpMux, RequestBody, ResponseFuture, serve_http},
        sse,
    },
    process::Process,
};

/// The paths of the liveness and readiness probes.
pub(crate) const PATHS: [&str; 3] = ["/livez", "/readyz", "/healthz"];

/// The result of a readiness check. Both variants describe the node's state in one line.
pub type CheckResult = Result<&'static str, String>;

/// The readiness check that differs between stores and schedulers.
pub trait ReplicationCheck: Debug + Send + Sync {
    /// Checks that the node is part of a quorum, and has caught up since it started.
    fn check(&self) -> BoxFuture<'_, CheckResult>;
}

/// The process state that the probe endpoints report on.
#[derive(Clone, Debug)]
pub struct Probes {
    pub(crate) metrics: Arc<Metrics>,
    scrape_permit: Arc<Mutex<()>>,
    pub(crate) phase: watch::Receiver<Phase>,
    pub(crate) stopped: watch::Receiver<Option<StopCause>>,
    replication: Arc<dyn ReplicationCheck>,
}

impl Probes {
    /// Creates the probes for `process`, and adds the certificate metrics to `metrics`.
    pub fn new(
        process: &Process,
        metrics: Metrics,
        replication: Arc<dyn ReplicationCheck>,
    ) -> Probes {
        let metrics = Arc::new(metrics.with(CertificateMetrics(process.access.security.clone())));
        Probes {
            metrics,
            scrape_permit: Arc::default(),
            phase: process.phase(),
            stopped: process.stopped.subscribe(),
            replication,
        }
    }
}

#[derive(Debug, Deserialize)]
struct Verbosity {
    verbose: Option<String>,
}

/// Returns a router for the probe endpoints.
pub fn router(probes: Probes) -> Router {
    Router::new()
        .route("/livez", get(async || "ok\n"))
        .route("/readyz", get(ready))
        .route("/healthz", get(ready))
        .route("/metrics", get(metrics))
        .with_state(probes)
}

/// Returns the router to use while startup is blocked. It reports the process as live but not
/// ready, and calls `reason` for the current cause.
pub fn starting(reason: impl Fn() -> String + Clone + Send + Sync + 'static) -> Router {
    let not_ready = move |request: axum::extract::Request| {
        let is_once = request.uri().query().is_some_and(|query| query.contains("once=true"));
        if request.uri().path() == "/api/v1/watch"
            && !is_once
            && let Some(retry) = sse::retry_response(request.headers(), "server is starting")
        {
            return std::future::ready(retry);
        }

        let text = format!("- server is starting: {}\nnot ready\n", reason());
        std::future::ready((StatusCode::SERVICE_UNAVAILABLE, text).into_response())
    };
    Router::new().route("/livez", get(async || "ok\n")).fallback(not_ready)
}

/// A store's status port responds to probes while the store opens its data, which can take longer
/// than a liveness probe allows. Other requests wait until the store has started.
impl Gated for HttpMux {
    type Early = ();

    fn on_request(gate: &StartupGate<HttpMux>, request: Request<RequestBody>) -> ResponseFuture {
        if gate.services().is_none() && PATHS.contains(&request.uri().path()) {
            let reason = || "opening the store and registering it with the scheduler".to_owned();
            return Either::Left(serve_http(starting(reason), request));
        }

        let gate = gate.clone();
        let response = async move {
            let HttpMux(router) = gate.opened().await;
            serve_http(router.clone(), request).await
        };
        Either::Left(response.boxed())
    }
}

async fn ready(State(probes): State<Probes>, Query(verbosity): Query<Verbosity>) -> Response {
    let replication = probes.replication.check().await;
    let phase = match *probes.phase.borrow() {
        Phase::Running => Ok("server is accepting requests"),
        Phase::Draining | Phase::Stopped => Err("server is stopping".to_owned()),
    };
    let storage = match &*probes.stopped.borrow() {
        None => Ok("storage is writable"),
        Some(cause) => Err(format!("storage has stopped: {} [{}]", cause.message, cause.code)),
    };

    let checks = [phase, storage, replication];
    let lines = checks.each_ref().map(|check| match check {
        Ok(state) => format!("+ {state}"),
        Err(reason) => format!("- {reason}"),
    });

    let (status, summary) = if checks.iter().all(Result::is_ok) {
        (StatusCode::OK, "ok\n")
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, "not ready\n")
    };
    if verbosity.verbose.is_some() || status != StatusCode::OK {
        (status, format!("{}\n{summary}", lines.join("\n"))).into_response()
    } else {
        (status, summary).into_response()
    }
}

async fn metrics(State(probes): State<Probes>) -> Response {
    const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

    // A scrape visits every region, so scrapes take turns outside the threads that serve requests.
    let permit = probes.scrape_permit.lock_owned().await;
    match tokio::task::spawn_blocking(move || (probes.metrics.encode(), permit)).await {
        Ok((text, _)) => ([(header::CONTENT_TYPE, OPEN_METRICS)], text).into_response(),
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, error.to_string()).into_response(),
    }
}

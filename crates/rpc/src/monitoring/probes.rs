//! The `/livez`, `/readyz`, `/healthz` and `/metrics` endpoints, which stores and schedulers both
//! serve.
//!
//! A process is live if it responds at all, and ready if it accepts requests. `?verbose` adds one
//! line per readiness check.

use std::sync::Arc;

use axum::{
    Router,
    extract::{Query, State},
    http::{StatusCode, header},
    response::{IntoResponse, Response},
    routing::get,
};
use config::StopCause;
use serde::Deserialize;
use tokio::sync::watch;

use super::{certificates::CertificateMetrics, metrics::Metrics};
use crate::{net::listen::Phase, process::Process};

/// The process state that the probe endpoints report on.
#[derive(Clone, Debug)]
pub struct Probes {
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) phase: watch::Receiver<Phase>,
    pub(crate) stopped: watch::Receiver<Option<StopCause>>,
}

impl Probes {
    /// Creates the probes for `process`, and adds the certificate metrics to `metrics`.
    pub fn new(process: &Process, metrics: Metrics) -> Probes {
        let metrics = Arc::new(metrics.with(CertificateMetrics(process.access.security.clone())));
        Probes { metrics, phase: process.phase(), stopped: process.stopped.subscribe() }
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
    let not_ready = move || {
        let text = format!("- server is starting: {}\nnot ready\n", reason());
        std::future::ready((StatusCode::SERVICE_UNAVAILABLE, text))
    };
    Router::new().route("/livez", get(async || "ok\n")).fallback(not_ready)
}

async fn ready(State(probes): State<Probes>, Query(verbosity): Query<Verbosity>) -> Response {
    let running = *probes.phase.borrow() == Phase::Running;
    let stopped = probes.stopped.borrow().clone();

    let mut lines = Vec::new();
    lines.push(if running {
        "+ server is accepting requests".to_owned()
    } else {
        "- server is stopping".to_owned()
    });
    lines.push(match &stopped {
        None => "+ storage is writable".to_owned(),
        Some(cause) => format!("- storage has stopped: {} [{}]", cause.message, cause.code),
    });

    let (status, summary) = if running && stopped.is_none() {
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
    ([(header::CONTENT_TYPE, OPEN_METRICS)], probes.metrics.encode()).into_response()
}

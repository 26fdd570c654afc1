//! The routes from which `tinykv debug bundle` gets what one member knows.
//!
//! The routes need no quorum, and work with the dashboard turned off. Their responses contain no
//! keys, so they serve the same clients as the PD routes.

use std::{sync::Arc, time::Duration};

use crate::model;
use axum::{
    Json, Router,
    extract::{Path, State},
    http::StatusCode,
    routing::get,
};
use client::dial;
use config::Config;
use health::redact;
use proto::internal::{ConsoleEvent, ProbeRequest};
use rpc::{net::web_guard, process::Process};
use runtime::Clock;
use serde_json::{Value, json};
use tokio::sync::Mutex;

use crate::collector::{
    compute_view,
    facts::Detail,
    nodes::{NO_RESPONSE, Nodes},
    offload,
    recorder::Records,
    service::ConsoleService,
    source,
    view::View,
};

/// The time limit for a store. It is half of the command's default timeout.
const STORE_TIMEOUT: Duration = Duration::from_secs(5);

/// The number of unavailable regions in a report. They take about 100 KB.
const REGIONS_MAX: usize = 1000;

const HOUR_MS: u64 = 3_600_000;

type Failure = (StatusCode, String);

struct Diagnostics {
    config: Arc<Config>,
    local: ConsoleService,
    clock: Arc<dyn Clock>,
    /// A report lists all regions in memory, so the member builds one report at a time.
    report_permit: Mutex<()>,
}

pub(crate) fn router(config: &Arc<Config>, local: ConsoleService, process: &Process) -> Router {
    let address = local.pd.member().client_address.clone();
    let diagnostics = Diagnostics {
        config: Arc::clone(config),
        local,
        clock: Arc::clone(&process.clock),
        report_permit: Mutex::default(),
    };
    let router = Router::new()
        .route("/api/v1/diagnostics", get(member_report))
        .route("/api/v1/diagnostics/stores/{id}", get(store_report))
        .with_state(Arc::new(diagnostics));
    web_guard::protect_from_browsers(router, config, &address)
}

async fn member_report(State(this): State<Arc<Diagnostics>>) -> Result<Json<Value>, Failure> {
    let _permit = this.report_permit.lock().await;
    let nodes = Nodes::new(this.local.pd.clone(), &this.config);
    let now_ms = this.clock.wall_ms();
    let (view, _) =
        compute_view(&nodes, &this.local, now_ms, Detail::Regions).await.ok_or_else(stopped)?;

    let mut report = json!({
        "member_id": this.local.pd.member().id,
        "settings": this.config.to_json(),
    });
    let recorder = this.local.recorder.clone();
    let complete = move || {
        report["view"] = describe_view(&view, now_ms);
        if let Some(recorder) = recorder {
            let records = recorder.records();
            report["events"] = records.timeline.newest_first().into_iter().map(event).collect();
            report["history"] = json!({
                "hour": history(&records, HOUR_MS, now_ms),
                "day": history(&records, 24 * HOUR_MS, now_ms),
            });
        }
        redact::json(&mut report);
        report
    };

    let (report, _) = offload(complete).await.ok_or_else(stopped)?;
    Ok(Json(report))
}

async fn store_report(
    State(this): State<Arc<Diagnostics>>,
    Path(id): Path<u64>,
) -> Result<Json<Value>, Failure> {
    let nodes = Nodes::new(this.local.pd.clone(), &this.config);
    let topology = nodes.topology().ok_or_else(stopped)?;
    let store = topology.live_stores().find(|store| store.id.0 == id);
    let store = store.ok_or_else(|| (StatusCode::NOT_FOUND, format!("store {id} not found")))?;

    let failed = |reason: &str| {
        (StatusCode::BAD_GATEWAY, format!("store {id} at {}: {reason}", store.address))
    };
    let request = ProbeRequest { cluster_id: nodes.cluster_id(), node_id: id, is_detailed: true };
    let call = async { nodes.store(store)?.diagnose(request).await };
    let response =
        tokio::time::timeout(STORE_TIMEOUT, call).await.map_err(|_| failed(NO_RESPONSE))?;
    let report = response.map_err(|status| failed(&dial::reason(&status)))?.into_inner();

    let parse = |text: &str| {
        serde_json::from_str::<Value>(text).map_err(|error| failed(&error.to_string()))
    };
    Ok(Json(json!({
        "metrics": report.metrics,
        "settings": parse(&report.settings_json)?,
        "slow_requests": parse(&report.slow_requests_json)?,
    })))
}

fn describe_view(view: &View, now_ms: u64) -> Value {
    let describe = |region: &model::Region| {
        let stores: Vec<u64> = region.replicas.iter().map(|replica| replica.store).collect();
        json!({ "id": region.id, "leader_store": region.leader, "stores": stores })
    };
    let unavailable = view.regions.regions.iter().filter(|region| region.health.is_unavailable);
    let store = |store: &model::Store| {
        let model::Store { id, address, state, version, .. } = store;
        json!({ "id": id, "address": address, "state": state, "version": version })
    };
    let member = |member: &model::Scheduler| {
        let model::Scheduler { id, address, state, name, .. } = member;
        json!({ "id": id, "address": address, "state": state, "name": name })
    };

    json!({
        "now_ms": now_ms,
        "problems": view.problems,
        "notes": view.notes,
        "stores": view.nodes.stores.iter().map(store).collect::<Value>(),
        "schedulers": view.nodes.schedulers.iter().map(member).collect::<Value>(),
        "region_count": view.regions.regions.len(),
        "unavailable_regions": unavailable.take(REGIONS_MAX).map(describe).collect::<Value>(),
    })
}

fn event(event: &ConsoleEvent) -> Value {
    let severity = event.severity().as_str_name().to_lowercase();
    json!({ "at_ms": event.at_ms, "severity": severity, "message": event.message })
}

fn history(records: &Records, span_ms: u64, now_ms: u64) -> Value {
    let samples = records.history.last(span_ms, now_ms);
    let cluster: Vec<_> = samples.iter().copied().map(source::sample).collect();
    json!({ "cluster": cluster, "nodes": source::node_history(&samples) })
}

fn stopped() -> Failure {
    (StatusCode::SERVICE_UNAVAILABLE, "the scheduler has stopped".to_owned())
}

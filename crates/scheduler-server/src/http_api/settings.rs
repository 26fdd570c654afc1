//! HTTP handlers for the scheduling configuration. The `schedule` section holds the scheduling
//! limits, and the `replication` section holds the replica count and placement constraints.
//!
//! Changes made here are persisted, and override the configuration that the scheduler is started
//! with.

use axum::{
    Json,
    extract::{RawQuery, State},
};
use config::{Section, change_placement, placement_to_json};
use scheduler::{ClusterConfig, LogPosition, Response as CoreResponse, Scheduler};
use serde_json::{Map, Value, json};

use super::{ApiError, ApiResult, call_core, parse_object, success};
use crate::service::pd::PdService;

const MAX_REPLICAS: &str = "max-replicas";

/// The names of the settings in the `replication` section. A request may omit the `replication.`
/// prefix from these names.
const REPLICATION: [&str; 3] = [MAX_REPLICAS, "location-labels", "isolation-level"];

/// Returns all settings, grouped by section.
pub(super) async fn all(State(pd): State<PdService>) -> ApiResult {
    let Json(schedule) = schedule(State(pd.clone())).await?;
    let Json(replication) = replication(State(pd)).await?;
    Ok(Json(json!({ "schedule": schedule, "replication": replication })))
}

/// Updates settings in any section. Keys have the form `NAME` or `SECTION.NAME`.
pub(super) async fn change_any(
    State(pd): State<PdService>,
    RawQuery(query): RawQuery,
    body: String,
) -> ApiResult {
    if query.is_some_and(|query| query.contains("ttlSecond=")) {
        let reason = "temporary settings (ttlSecond) are not supported: change the setting and revert it \
             later";
        return Err(ApiError::bad_request(reason));
    }

    let mut schedule = Map::new();
    let mut replication = Map::new();
    for (name, value) in parse_object(&body)? {
        let (section, key) = name.split_once('.').unwrap_or(("", &name));
        let to = match section {
            "replication" => &mut replication,
            "" if REPLICATION.contains(&key) => &mut replication,
            "" | "schedule" => &mut schedule,
            _ => return Err(ApiError::bad_request(format!("config item {name} not found"))),
        };
        to.insert(key.to_owned(), value);
    }

    if !schedule.is_empty() {
        put_schedule(&pd, schedule).await?;
    }
    if !replication.is_empty() {
        put_replication(&pd, replication).await?;
    }
    success("The config is updated.")
}

/// Returns the `schedule` section.
pub(super) async fn schedule(State(pd): State<PdService>) -> ApiResult {
    let settings = call_core(&pd, |scheduler, _| {
        let value = placement_to_json(scheduler.schedule_config(), Section::Schedule);
        Ok(CoreResponse { value, after: LogPosition::default() })
    });
    Ok(Json(json!(settings.await?)))
}

/// Updates the `schedule` section.
pub(super) async fn change_schedule(State(pd): State<PdService>, body: String) -> ApiResult {
    put_schedule(&pd, parse_object(&body)?).await?;
    success("The config is updated.")
}

/// Returns the `replication` section.
pub(super) async fn replication(State(pd): State<PdService>) -> ApiResult {
    let settings = call_core(&pd, |scheduler, _| {
        let CoreResponse { value, after } = scheduler.cluster_config()?;
        let mut settings = placement_to_json(scheduler.schedule_config(), Section::Replication);
        settings.insert(MAX_REPLICAS, json!(value.max_peer_count));
        Ok(CoreResponse { value: settings, after })
    });
    Ok(Json(json!(settings.await?)))
}

/// Updates the `replication` section.
pub(super) async fn change_replication(State(pd): State<PdService>, body: String) -> ApiResult {
    put_replication(&pd, parse_object(&body)?).await?;
    success("The config is updated.")
}

async fn put_schedule(pd: &PdService, values: Map<String, Value>) -> Result<(), ApiError> {
    let changed =
        call_core(pd, move |scheduler, _| Ok(apply_section(scheduler, Section::Schedule, &values)));
    changed.await?.map_err(ApiError::bad_request)
}

async fn put_replication(pd: &PdService, mut values: Map<String, Value>) -> Result<(), ApiError> {
    let max_peer_count = values.remove(MAX_REPLICAS).map(parse_max_replicas).transpose()?;

    let changed = call_core(pd, move |scheduler, _| {
        // Validate everything before persisting anything, so that the update is atomic.
        let mut candidate = scheduler.schedule_config().clone();
        if let Err(reason) = change_placement(&mut candidate, Section::Replication, &values) {
            return Ok(CoreResponse { value: Err(reason), after: LogPosition::default() });
        }

        let configured = match max_peer_count {
            Some(max_peer_count) => {
                scheduler.put_cluster_config(ClusterConfig { max_peer_count })?.after
            }
            None => LogPosition::default(),
        };
        let CoreResponse { value, after } = apply_section(scheduler, Section::Replication, &values);
        Ok(CoreResponse { value, after: after.max(configured) })
    });
    changed.await?.map_err(ApiError::bad_request)
}

/// Accepts the replica count as a string too, because pd-ctl sends every value as a string.
fn parse_max_replicas(value: Value) -> Result<u32, ApiError> {
    let count = match value {
        Value::String(text) => text.parse().ok(),
        other => other.as_u64().and_then(|number| u32::try_from(number).ok()),
    };
    count.ok_or_else(|| {
        ApiError::bad_request(format!("invalid {MAX_REPLICAS}: expected a non-negative integer"))
    })
}

/// Applies and persists the settings of one section. Changes nothing if any value is invalid.
fn apply_section(
    scheduler: &mut Scheduler,
    section: Section,
    values: &Map<String, Value>,
) -> CoreResponse<Result<(), String>> {
    let mut schedule = scheduler.schedule_config().clone();
    match change_placement(&mut schedule, section, values) {
        Ok(settings) => {
            scheduler.set_schedule_config(schedule);
            let CoreResponse { value, after } = scheduler.put_settings(settings);
            CoreResponse { value: Ok(value), after }
        }
        Err(reason) => CoreResponse { value: Err(reason), after: LogPosition::default() },
    }
}

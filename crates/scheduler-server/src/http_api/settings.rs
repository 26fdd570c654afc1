//! HTTP handlers for live settings: PD's configuration routes, and `/settings` for `tinykv config`.

use std::collections::BTreeMap;

use axum::{
    Extension, Json,
    extract::{RawQuery, State},
};
use config::{
    ChangeError, Changes, Section, SettingInfo, is_live, placement_to_json, setting_name,
};
use health::api;
use scheduler::{LogPosition, Response as CoreResponse};
use serde_json::{Map, Value, json};

use super::{
    ApiError, ApiResult, call_core, parse_body, parse_object, placement_rules::success_with,
    respond, success, to_object,
};
use crate::{
    service::pd::PdService,
    settings::{Overview, Settings},
};

/// The name prefixes of the settings that have no effect on a store.
const SCHEDULER_ONLY: [&str; 6] =
    ["gc.life-time", "http.", "node.name", "replication.", "schedule.", "scheduler."];

/// PD's replication switches, which have fixed values here.
const FIXED_SWITCHES: [(&str, &str); 3] = [
    ("enable-placement-rules", "true"),
    ("enable-placement-rules-cache", "false"),
    ("strictly-match-label", "false"),
];

impl From<ChangeError> for ApiError {
    fn from(error: ChangeError) -> ApiError {
        ApiError::bad_request(error.to_string())
    }
}

/// Returns the scheduler's live settings, grouped by section.
pub(super) async fn all(
    State(pd): State<PdService>,
    Extension(settings): Extension<Settings>,
) -> ApiResult {
    let Json(schedule) = schedule(State(pd.clone())).await?;
    let Json(replication) = replication(State(pd)).await?;
    let config = settings.committed().await?.to_json();
    Ok(Json(json!({
        "schedule": schedule,
        "replication": replication,
        "log": { "level": config["log"]["level"] },
        "gc": { "life-time": config["gc"]["life-time"] },
    })))
}

/// Returns the `schedule` section.
pub(super) async fn schedule(State(pd): State<PdService>) -> ApiResult {
    let settings = call_core(&pd, |scheduler, _| {
        let mut value = placement_to_json(scheduler.schedule_config(), Section::Schedule);
        // PD's Go types decode a switch only from a string.
        value.entry("enable-joint-consensus").and_modify(|it| *it = it.to_string().into());
        Ok(CoreResponse { value, after: LogPosition::default() })
    });
    Ok(Json(json!(settings.await?)))
}

/// Returns the `replication` section.
pub(super) async fn replication(State(pd): State<PdService>) -> ApiResult {
    let settings = call_core(&pd, |scheduler, _| {
        let CoreResponse { value, after } = scheduler.cluster_config()?;
        let mut settings = placement_to_json(scheduler.schedule_config(), Section::Replication);
        settings.insert("max-replicas", json!(value.max_peer_count));
        settings.extend(FIXED_SWITCHES.map(|(name, fixed)| (name, fixed.into())));
        Ok(CoreResponse { value: settings, after })
    });
    Ok(Json(json!(settings.await?)))
}

/// Returns every setting with its origin, and with the values of the stores that differ.
pub(super) async fn overview(Extension(settings): Extension<Settings>) -> ApiResult {
    let Overview { overrides, config, stores } = settings.overview().await?;

    let describe = |SettingInfo { name, value, origin, .. }| {
        let affects_stores = !SCHEDULER_ONLY.iter().any(|prefix| name.starts_with(prefix));
        let mut differing = BTreeMap::new();
        for (id, values) in &stores {
            if let Some(own) = values.as_ref().and_then(|values| values.get(&name))
                && affects_stores
                && *own != value
            {
                differing.insert(id.0, own.clone());
            }
        }
        api::Setting { live: is_live(&name), name, value, origin, stores: differing }
    };
    let pending = stores.iter().filter(|(_, values)| values.is_none()).map(|(id, _)| id.0);

    respond(&api::SettingsOverview {
        settings: config.describe().into_iter().map(describe).collect(),
        overrides: overrides.0,
        pending_stores: pending.collect(),
    })
}

/// Updates settings in any section.
pub(super) async fn change_any(
    State(pd): State<PdService>,
    Extension(settings): Extension<Settings>,
    RawQuery(query): RawQuery,
    body: String,
) -> ApiResult {
    if query.is_some_and(|query| query.contains("ttlSecond=")) {
        let reason = "temporary settings (ttlSecond) are not supported: change the setting and \
                      revert it later";
        return Err(ApiError::bad_request(reason));
    }
    change(&pd, &settings, parse_object(&body)?).await
}

/// Updates the `schedule` section.
pub(super) async fn change_schedule(
    State(pd): State<PdService>,
    Extension(settings): Extension<Settings>,
    body: String,
) -> ApiResult {
    change(&pd, &settings, parse_section("schedule", &body)?).await
}

/// Updates the `replication` section.
pub(super) async fn change_replication(
    State(pd): State<PdService>,
    Extension(settings): Extension<Settings>,
    body: String,
) -> ApiResult {
    change(&pd, &settings, parse_section("replication", &body)?).await
}

/// Updates `log.level`. The body is a JSON string.
pub(super) async fn change_log_level(
    Extension(settings): Extension<Settings>,
    body: String,
) -> ApiResult {
    let changes = Changes([("log.level".to_owned(), Some(parse_body(&body)?))].into());
    settings.change(&changes).await??;
    success("The log level is updated.")
}

async fn change(pd: &PdService, settings: &Settings, mut values: Map<String, Value>) -> ApiResult {
    // Tools post a whole section back after they have changed one of its values.
    for (name, fixed) in FIXED_SWITCHES {
        for name in [name.to_owned(), format!("replication.{name}")] {
            let Some(value) = values.remove(&name) else { continue };
            if value != fixed && value != (fixed == "true") {
                let reason = format!("cannot change {name}: it is always {fixed} in tinykv");
                return Err(ApiError::bad_request(reason));
            }
        }
    }

    let names: Vec<_> = values.keys().filter_map(|name| setting_name(name).ok()).collect();
    settings.change(&Changes::from_json(values)?).await??;

    // The change is committed, so a loss of leadership must not fail the request any more.
    let mut warnings = pd.scheduler().inspect(|member| member.state().setting_warnings())?;
    warnings.retain(|(name, _)| names.contains(name));
    success_with("The config is updated.", warnings.into_iter().map(|(_, text)| text).collect())
}

/// Parses the values of one section, and gives them their full names.
fn parse_section(section: &str, body: &str) -> Result<Map<String, Value>, ApiError> {
    let values = parse_object(body)?.into_iter();
    Ok(to_object(values.map(|(key, value)| (format!("{section}.{key}"), value))))
}

//! HTTP handlers for PD's placement rules, rule groups and bundles (a group with its rules).
//!
//! tinykv places all regions by the same replication settings, which appear here as the rule
//! `pd/default`. A request to add a rule, or to remove that one, is rejected. Requests that leave
//! the rules unchanged succeed: TiDB clears the rules of every dropped or truncated table, and
//! configures a group for TiFlash even if there is no TiFlash.

use std::collections::BTreeMap;

use axum::{
    Json, Router,
    extract::{Path, Query, State},
    http::StatusCode,
    routing::{get, post},
};
use scheduler::{Response, RuleGroup};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{ApiError, ApiResult, call_core, parse_body, success};
use crate::service::pd::PdService;

const DEFAULT_GROUP: &str = "pd";
const DEFAULT_RULE: &str = "default";

pub(super) fn router() -> Router<PdService> {
    Router::new()
        .route("/config/rules", get(all_rules).post(set_rules))
        .route("/config/rules/batch", post(change_rules))
        .route("/config/rules/group/{group}", get(rules_of_group))
        .route("/config/rule", post(set_rule))
        .route("/config/rule/{group}/{id}", get(rule).delete(remove_rule))
        .route("/config/rule_groups", get(all_groups))
        .route("/config/rule_group", post(set_group))
        .route("/config/rule_group/{group}", get(group).delete(reset_group))
        .route("/config/placement-rule", get(all_bundles).post(set_bundles))
        .route("/config/placement-rule/{group}", get(bundle).post(set_bundle).delete(clear_bundle))
}

/// The fields that identify a rule, and those of an operation in a batch.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Rule {
    group_id: String,
    id: String,
    action: String,
    delete_by_id_prefix: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Bundle {
    group_id: String,
    rules: Option<Vec<Rule>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Group {
    id: String,
    index: i64,
    r#override: bool,
}

async fn all_rules(State(pd): State<PdService>) -> ApiResult {
    Ok(Json(rules_json(&pd, DEFAULT_GROUP).await?.into()))
}

async fn rules_of_group(State(pd): State<PdService>, Path(group): Path<String>) -> ApiResult {
    Ok(Json(rules_json(&pd, &group).await?.into()))
}

async fn rule(State(pd): State<PdService>, Path((group, id)): Path<(String, String)>) -> ApiResult {
    let found = rules_json(&pd, &group).await?.into_iter().find(|rule| rule["id"] == id);
    let missing = || ApiError(StatusCode::NOT_FOUND, format!("rule {group}/{id} not found"));
    found.map(Json).ok_or_else(missing)
}

async fn set_rule(body: String) -> ApiResult {
    let rule: Rule = parse_body(&body)?;
    Err(unsupported("set", &rule.group_id, &rule.id))
}

async fn set_rules(body: String) -> ApiResult {
    match parse_list::<Rule>(&body)?.first() {
        Some(rule) => Err(unsupported("set", &rule.group_id, &rule.id)),
        None => success("Update rules successfully."),
    }
}

async fn change_rules(body: String) -> ApiResult {
    for Rule { group_id, id, action, delete_by_id_prefix } in parse_list(&body)? {
        match action.as_str() {
            "add" => return Err(unsupported("set", &group_id, &id)),
            "del" if id == DEFAULT_RULE || delete_by_id_prefix && DEFAULT_RULE.starts_with(&id) => {
                check_not_default_group(&group_id)?;
            }
            "del" => {}
            _ => return Err(ApiError::bad_request(format!("unknown rule action {action:?}"))),
        }
    }
    success("Batch operations successfully.")
}

async fn remove_rule(Path((group, id)): Path<(String, String)>) -> ApiResult {
    if id == DEFAULT_RULE {
        check_not_default_group(&group)?;
    }
    success("Delete rule successfully.")
}

async fn all_groups(State(pd): State<PdService>) -> ApiResult {
    Ok(Json(groups(&pd).await?.iter().map(|(id, group)| group_json(id, *group)).collect()))
}

/// Returns a group's settings. Unlike in PD, a group that was never configured has the default
/// settings, because TiDB logs a warning for status 404.
async fn group(State(pd): State<PdService>, Path(id): Path<String>) -> ApiResult {
    Ok(Json(group_json(&id, groups(&pd).await?.remove(&id).unwrap_or_default())))
}

async fn set_group(State(pd): State<PdService>, body: String) -> ApiResult {
    let Group { id, index, r#override: overrides } = parse_body(&body)?;
    let group = RuleGroup { index, overrides };
    call_core(&pd, move |scheduler, _| scheduler.put_rule_group(id, group)).await?;
    success("Update rule group successfully.")
}

async fn reset_group(State(pd): State<PdService>, Path(id): Path<String>) -> ApiResult {
    call_core(&pd, move |scheduler, _| scheduler.put_rule_group(id, RuleGroup::default())).await?;
    success("Delete rule group successfully.")
}

async fn all_bundles(State(pd): State<PdService>) -> ApiResult {
    let mut bundles = Vec::new();
    for (id, group) in groups(&pd).await? {
        bundles.push(bundle_json(&pd, &id, group).await?);
    }
    Ok(Json(bundles.into()))
}

async fn bundle(State(pd): State<PdService>, Path(id): Path<String>) -> ApiResult {
    let group = groups(&pd).await?.remove(&id).unwrap_or_default();
    bundle_json(&pd, &id, group).await.map(Json)
}

/// Replaces the given bundles. Without the parameter `partial`, also removes all other bundles.
async fn set_bundles(
    Query(parameters): Query<BTreeMap<String, String>>,
    body: String,
) -> ApiResult {
    parse_list::<Bundle>(&body)?.iter().try_for_each(Bundle::check_changes_nothing)?;
    if parameters.get("partial").is_none_or(|partial| partial == "false") {
        check_not_default_group(DEFAULT_GROUP)?;
    }
    success("Update rules and groups successfully.")
}

async fn set_bundle(Path(group_id): Path<String>, body: String) -> ApiResult {
    Bundle { group_id, ..parse_body(&body)? }.check_changes_nothing()?;
    success("Update group and rules successfully.")
}

async fn clear_bundle(Path(group): Path<String>) -> ApiResult {
    check_not_default_group(&group)?;
    success("Delete group and rules successfully.")
}

impl Bundle {
    fn check_changes_nothing(&self) -> Result<(), ApiError> {
        match self.rules.iter().flatten().next() {
            Some(rule) => Err(unsupported("set", &self.group_id, &rule.id)),
            None => check_not_default_group(&self.group_id),
        }
    }
}

/// Rejects the removal of a group's rules if they include the default rule.
fn check_not_default_group(group: &str) -> Result<(), ApiError> {
    if group == DEFAULT_GROUP { Err(unsupported("remove", group, DEFAULT_RULE)) } else { Ok(()) }
}

fn unsupported(action: &str, group: &str, id: &str) -> ApiError {
    ApiError::bad_request(format!(
        "cannot {action} placement rule {group}/{id}: tinykv does not support placement rules or \
         policies; set replication.max-replicas and replication.location-labels for the whole \
         cluster instead"
    ))
}

/// Parses a JSON list. Go encodes an empty list as `null`.
fn parse_list<T: serde::de::DeserializeOwned>(body: &str) -> Result<Vec<T>, ApiError> {
    Ok(parse_body::<Option<Vec<T>>>(body)?.unwrap_or_default())
}

/// Returns the configured groups and the default group.
async fn groups(pd: &PdService) -> Result<BTreeMap<String, RuleGroup>, ApiError> {
    let mut groups = call_core(pd, |scheduler, _| Ok(scheduler.rule_groups())).await?;
    groups.entry(DEFAULT_GROUP.to_owned()).or_default();
    Ok(groups)
}

async fn rules_json(pd: &PdService, group: &str) -> Result<Vec<Value>, ApiError> {
    if group != DEFAULT_GROUP {
        return Ok(Vec::new());
    }
    let rules = call_core(pd, |scheduler, _| {
        let (Response { value: cluster, after }, schedule) =
            (scheduler.cluster_config()?, scheduler.schedule_config());
        let rule = json!({
            "group_id": DEFAULT_GROUP,
            "id": DEFAULT_RULE,
            "start_key": "",
            "end_key": "",
            "role": "voter",
            "is_witness": false,
            "count": cluster.max_peer_count,
            "location_labels": schedule.location_labels,
            "isolation_level": schedule.isolation_level.as_deref().unwrap_or_default(),
        });
        Ok(Response { value: vec![rule], after })
    });
    rules.await
}

fn group_json(id: &str, group: RuleGroup) -> Value {
    json!({ "id": id, "index": group.index, "override": group.overrides })
}

async fn bundle_json(pd: &PdService, id: &str, group: RuleGroup) -> Result<Value, ApiError> {
    Ok(json!({
        "group_id": id,
        "group_index": group.index,
        "group_override": group.overrides,
        "rules": rules_json(pd, id).await?,
    }))
}

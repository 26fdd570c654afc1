//! HTTP handlers for PD's placement rules, rule groups and bundles (a group with its rules).
//!
//! A rule can only set the number of voters in a key range. A rule that asks for more, such as a
//! label constraint, is rejected. The replication settings appear as the rule `pd/default`, which
//! these routes cannot change.

use std::collections::BTreeMap;

use axum::{
    Json, Router,
    extract::{Path, Query, State},
    http::StatusCode,
    routing::{get, post},
};
use health::api::ReplicaCount;
use scheduler::{DEFAULT_RULE_GROUP, PlacementRule, Response, RuleBundle, RuleGroup, Scheduler};
use serde::Deserialize;
use serde_json::{Value, json};
use types::{KeyRange, hex};

use super::{
    ApiError, ApiResult, boxed, call_core, parse_body, regions::from_hex, respond, success,
};
use crate::service::pd::PdService;

const DEFAULT_RULE: &str = "default";

pub(super) fn router() -> Router<PdService> {
    Router::new()
        .route("/config/rules", get(boxed(all_rules)).post(boxed(set_rules)))
        .route("/config/rules/batch", post(boxed(change_rules)))
        .route("/config/rules/group/{group}", get(boxed(rules_of_group)))
        .route("/config/rules/replicas", get(boxed(replica_counts)))
        .route("/config/rule", post(boxed(set_rule)))
        .route("/config/rule/{group}/{id}", get(boxed(rule)).delete(boxed(remove_rule)))
        .route("/config/rule_groups", get(boxed(all_groups)))
        .route("/config/rule_group", post(boxed(set_group)))
        .route("/config/rule_group/{group}", get(boxed(group)).delete(boxed(reset_group)))
        .route("/config/placement-rule", get(boxed(all_bundles)).post(boxed(set_bundles)))
        .route(
            "/config/placement-rule/{group}",
            get(boxed(bundle)).post(boxed(set_bundle)).delete(boxed(clear_bundle)),
        )
}

/// A rule, or an operation in a batch.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Rule {
    group_id: String,
    id: String,
    index: i64,
    r#override: bool,
    start_key: String,
    end_key: String,
    role: String,
    count: u32,
    is_witness: bool,
    label_constraints: Option<Vec<Constraint>>,
    location_labels: Option<Vec<String>>,
    isolation_level: String,
    action: String,
    delete_by_id_prefix: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Constraint {
    key: String,
    op: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Bundle {
    group_id: String,
    group_index: i64,
    group_override: bool,
    rules: Option<Vec<Rule>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Group {
    id: String,
    index: i64,
    r#override: bool,
}

/// A change to the rules of one group.
enum Edit {
    Put(PlacementRule),
    Remove { id: String, is_prefix: bool },
}

async fn all_rules(State(pd): State<PdService>) -> ApiResult {
    let listing = Listing::read(&pd, None).await?;
    Ok(Json(listing.groups().flat_map(|id| listing.rules_json(id)).collect()))
}

async fn rules_of_group(State(pd): State<PdService>, Path(group): Path<String>) -> ApiResult {
    Ok(Json(Listing::read(&pd, Some(&group)).await?.rules_json(&group).into()))
}

async fn rule(State(pd): State<PdService>, Path((group, id)): Path<(String, String)>) -> ApiResult {
    let rules = Listing::read(&pd, Some(&group)).await?.rules_json(&group);
    let missing = || ApiError(StatusCode::NOT_FOUND, format!("rule {group}/{id} not found"));
    rules.into_iter().find(|rule| rule["id"] == id).map(Json).ok_or_else(missing)
}

/// Lists the keys at which the rules change the number of replicas. PD has no such route.
async fn replica_counts(State(pd): State<PdService>) -> ApiResult {
    let read = call_core(&pd, |scheduler, _| {
        let default = scheduler.cluster_config()?;
        let after = default.after.max(scheduler.rule_bundles().after);
        Ok(Response { value: (scheduler.replica_overrides().clone(), default.value), after })
    });
    let (overrides, config) = read.await?;
    let segments = overrides.0.iter().map(|segment| {
        let count = segment.replicas(config.max_peer_count as usize);
        ReplicaCount { start_key: hex::lower(&segment.start), count }
    });
    respond(&segments.collect::<Vec<_>>())
}

async fn set_rule(State(pd): State<PdService>, body: String) -> ApiResult {
    edit_rules(&pd, vec![parse_body::<Rule>(&body)?.into_put()?]).await?;
    success("Update rule successfully.")
}

async fn set_rules(State(pd): State<PdService>, body: String) -> ApiResult {
    let edits = parse_list(&body)?.into_iter().map(Rule::into_put);
    edit_rules(&pd, edits.collect::<Result<_, _>>()?).await?;
    success("Update rules successfully.")
}

async fn change_rules(State(pd): State<PdService>, body: String) -> ApiResult {
    let edits = parse_list(&body)?.into_iter().map(|rule: Rule| match rule.action.as_str() {
        "add" => rule.into_put(),
        "del" => removal(rule.group_id, rule.id, rule.delete_by_id_prefix),
        action => Err(ApiError::bad_request(format!("unknown rule action {action:?}"))),
    });
    edit_rules(&pd, edits.collect::<Result<_, _>>()?).await?;
    success("Batch operations successfully.")
}

async fn remove_rule(
    State(pd): State<PdService>,
    Path((group, id)): Path<(String, String)>,
) -> ApiResult {
    edit_rules(&pd, vec![removal(group, id, false)?]).await?;
    success("Delete rule successfully.")
}

async fn all_groups(State(pd): State<PdService>) -> ApiResult {
    let listing = Listing::read(&pd, None).await?;
    Ok(Json(listing.groups().map(|id| listing.group_json(id)).collect()))
}

/// Returns a group's settings. Unlike in PD, a group that was never configured has the default
/// settings, because TiDB logs a warning for status 404.
async fn group(State(pd): State<PdService>, Path(id): Path<String>) -> ApiResult {
    Ok(Json(Listing::read(&pd, Some(&id)).await?.group_json(&id)))
}

async fn set_group(State(pd): State<PdService>, body: String) -> ApiResult {
    let Group { id, index, r#override: overrides } = parse_body(&body)?;
    put_group(&pd, id, RuleGroup { index, overrides }).await?;
    success("Update rule group successfully.")
}

async fn reset_group(State(pd): State<PdService>, Path(id): Path<String>) -> ApiResult {
    put_group(&pd, id, RuleGroup::default()).await?;
    success("Delete rule group successfully.")
}

async fn all_bundles(State(pd): State<PdService>) -> ApiResult {
    let listing = Listing::read(&pd, None).await?;
    Ok(Json(listing.groups().map(|id| listing.bundle_json(id)).collect()))
}

async fn bundle(State(pd): State<PdService>, Path(id): Path<String>) -> ApiResult {
    Ok(Json(Listing::read(&pd, Some(&id)).await?.bundle_json(&id)))
}

/// Replaces the given bundles. Without the parameter `partial`, PD also removes all other bundles.
async fn set_bundles(
    State(pd): State<PdService>,
    Query(parameters): Query<BTreeMap<String, String>>,
    body: String,
) -> ApiResult {
    if parameters.get("partial").is_none_or(|partial| partial == "false") {
        return Err(default_rule_is_fixed());
    }
    put_bundles(&pd, parse_list(&body)?).await?;
    success("Update rules and groups successfully.")
}

async fn set_bundle(
    State(pd): State<PdService>,
    Path(group_id): Path<String>,
    body: String,
) -> ApiResult {
    put_bundles(&pd, vec![Bundle { group_id, ..parse_body(&body)? }]).await?;
    success("Update group and rules successfully.")
}

async fn clear_bundle(State(pd): State<PdService>, Path(group_id): Path<String>) -> ApiResult {
    put_bundles(&pd, vec![Bundle { group_id, ..Bundle::default() }]).await?;
    success("Delete group and rules successfully.")
}

async fn put_bundles(pd: &PdService, requested: Vec<Bundle>) -> Result<(), ApiError> {
    let bundles = requested.into_iter().map(Bundle::convert).collect::<Result<_, _>>()?;
    call_core(pd, move |scheduler, _| scheduler.put_rule_bundles(bundles)).await
}

async fn put_group(pd: &PdService, id: String, group: RuleGroup) -> Result<(), ApiError> {
    let put = call_core(pd, move |scheduler, _| {
        let bundle = RuleBundle { group, ..stored_bundle(scheduler, &id) };
        scheduler.put_rule_bundles([(id, bundle)].into())
    });
    put.await
}

/// Atomically applies edits, each with its group ID, in order.
async fn edit_rules(pd: &PdService, edits: Vec<(String, Edit)>) -> Result<(), ApiError> {
    let put = call_core(pd, move |scheduler, _| {
        let mut edited: BTreeMap<String, BTreeMap<String, PlacementRule>> = BTreeMap::new();
        for (group, edit) in edits {
            let rules = edited.entry(group).or_insert_with_key(|group| {
                let mut by_id = BTreeMap::new();
                let stored = stored_bundle(scheduler, group).rules;
                by_id.extend(stored.iter().map(|rule| (rule.id.clone(), rule.clone())));
                by_id
            });
            apply_edit(rules, edit);
        }

        let mut bundles = BTreeMap::new();
        for (id, rules) in edited {
            let group = stored_bundle(scheduler, &id).group;
            bundles.insert(id, RuleBundle { group, rules: rules.into_values().collect() });
        }
        scheduler.put_rule_bundles(bundles)
    });
    put.await
}

/// Applies `edit` to the rules of one group, which are indexed by ID.
fn apply_edit(rules: &mut BTreeMap<String, PlacementRule>, edit: Edit) {
    match edit {
        Edit::Put(rule) => {
            rules.insert(rule.id.clone(), rule);
        }
        Edit::Remove { id, is_prefix: false } => {
            rules.remove(&id);
        }
        Edit::Remove { id: prefix, is_prefix: true } => {
            while let Some((id, _)) = rules.range(prefix.clone()..).next()
                && id.starts_with(&prefix)
            {
                rules.remove(&id.clone());
            }
        }
    }
}

fn stored_bundle(scheduler: &Scheduler, id: &str) -> RuleBundle {
    scheduler.rule_bundles().value.get(id).cloned().unwrap_or_default()
}

fn removal(group: String, id: String, is_prefix: bool) -> Result<(String, Edit), ApiError> {
    let is_default = id == DEFAULT_RULE || is_prefix && DEFAULT_RULE.starts_with(&id);
    if group == DEFAULT_RULE_GROUP && is_default {
        return Err(default_rule_is_fixed());
    }
    Ok((group, Edit::Remove { id, is_prefix }))
}

fn default_rule_is_fixed() -> ApiError {
    ApiError::bad_request(format!(
        "cannot replace or remove placement rule {DEFAULT_RULE_GROUP}/{DEFAULT_RULE}; set \
         replication.max-replicas instead, and replace other bundles with partial=true"
    ))
}

/// Parses a bundle in the form that these routes return. Returns its group ID too.
pub(crate) fn parse_bundle(json: &str) -> Result<(String, RuleBundle), String> {
    parse_body(json).and_then(Bundle::convert).map_err(|ApiError(_, reason)| reason)
}

impl Bundle {
    fn convert(self) -> Result<(String, RuleBundle), ApiError> {
        let Bundle { group_id, group_index, group_override, rules } = self;
        if group_id == DEFAULT_RULE_GROUP {
            return Err(default_rule_is_fixed());
        }
        let rules = rules.into_iter().flatten().map(|rule| rule.convert(&group_id));
        let rules = rules.collect::<Result<_, _>>()?;
        let group = RuleGroup { index: group_index, overrides: group_override };
        Ok((group_id, RuleBundle { group, rules }))
    }
}

impl Rule {
    fn into_put(self) -> Result<(String, Edit), ApiError> {
        let group = self.group_id.clone();
        let rule = self.convert(&group)?;
        Ok((group, Edit::Put(rule)))
    }

    fn convert(self, group: &str) -> Result<PlacementRule, ApiError> {
        if let Some(feature) = self.unsupported_feature() {
            return Err(ApiError::bad_request(format!(
                "cannot set placement rule {group}/{}: tinykv does not support {feature}; set only \
                 the number of voters, such as FOLLOWERS in a placement policy",
                self.id
            )));
        }
        let range = KeyRange { start: from_hex(&self.start_key)?, end: from_hex(&self.end_key)? };
        let Rule { id, index, r#override: overrides, count, .. } = self;
        Ok(PlacementRule { id, index, overrides, range, count })
    }

    fn unsupported_feature(&self) -> Option<&'static str> {
        // Some versions of TiDB exclude TiFlash stores in every rule, which has no effect here.
        let excludes_tiflash =
            |Constraint { key, op }: &Constraint| key == "engine" && op == "notIn";
        if !self.label_constraints.iter().flatten().all(excludes_tiflash) {
            Some("label constraints")
        } else if self.role != "voter" || self.is_witness {
            Some("roles other than voter")
        } else if self.location_labels.iter().flatten().next().is_some()
            || !self.isolation_level.is_empty()
        {
            Some("location labels or an isolation level in a rule")
        } else {
            None
        }
    }
}

/// Parses a JSON list. Go encodes an empty list as `null`.
fn parse_list<T: serde::de::DeserializeOwned>(body: &str) -> Result<Vec<T>, ApiError> {
    Ok(parse_body::<Option<Vec<T>>>(body)?.unwrap_or_default())
}

/// A copy of some bundles, from which a response is built outside the scheduler's lock.
struct Listing {
    bundles: BTreeMap<String, RuleBundle>,
    default_rule: Value,
}

impl Listing {
    /// Reads the bundle of one group, or of all groups.
    async fn read(pd: &PdService, group: Option<&str>) -> Result<Listing, ApiError> {
        let group = group.map(str::to_owned);
        let listing = call_core(pd, move |scheduler, _| {
            let config = scheduler.cluster_config()?;
            let stored = scheduler.rule_bundles();
            let mut bundles = if group.is_none() { stored.value.clone() } else { BTreeMap::new() };
            let id = group.unwrap_or_else(|| DEFAULT_RULE_GROUP.to_owned());
            bundles.insert(id.clone(), stored_bundle(scheduler, &id));

            let id = DEFAULT_RULE.to_owned();
            let count = config.value.max_peer_count;
            let rule = PlacementRule { id, count, ..PlacementRule::default() };
            let mut default_rule = rule_json(DEFAULT_RULE_GROUP, &rule);
            let schedule = scheduler.schedule_config();
            default_rule["location_labels"] = json!(schedule.location_labels);
            default_rule["isolation_level"] =
                schedule.isolation_level.as_deref().unwrap_or_default().into();
            let after = config.after.max(stored.after);
            Ok(Response { value: Listing { bundles, default_rule }, after })
        });
        listing.await
    }

    fn groups(&self) -> impl Iterator<Item = &str> {
        self.bundles.keys().map(String::as_str)
    }

    fn rules_json(&self, group: &str) -> Vec<Value> {
        if group == DEFAULT_RULE_GROUP {
            return vec![self.default_rule.clone()];
        }
        self.bundles[group].rules.iter().map(|rule| rule_json(group, rule)).collect()
    }

    fn group_json(&self, id: &str) -> Value {
        let group = self.bundles[id].group;
        json!({ "id": id, "index": group.index, "override": group.overrides })
    }

    fn bundle_json(&self, id: &str) -> Value {
        let group = self.bundles[id].group;
        json!({
            "group_id": id,
            "group_index": group.index,
            "group_override": group.overrides,
            "rules": self.rules_json(id),
        })
    }
}

/// Describes a rule. As in PD, its keys are in lowercase hex, unlike those of a region.
fn rule_json(group: &str, rule: &PlacementRule) -> Value {
    json!({
        "group_id": group,
        "id": rule.id,
        "index": rule.index,
        "override": rule.overrides,
        "start_key": hex::lower(&rule.range.start),
        "end_key": hex::lower(&rule.range.end),
        "role": "voter",
        "is_witness": false,
        "count": rule.count,
    })
}

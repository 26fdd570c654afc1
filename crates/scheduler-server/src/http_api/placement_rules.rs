//! HTTP handlers for PD's placement rules, rule groups and bundles (a group with its rules).
//!
//! The count, location labels and isolation level of the rule `pd/default` are the replication
//! settings. Rules for witnesses and for TiFlash are rejected. So are unknown fields, because a
//! mistyped field would drop a constraint or widen a range.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use axum::{
    Extension, Json, Router,
    extract::{DefaultBodyLimit, Path, Query, State},
    http::StatusCode,
    routing::{get, post},
};
use config::Changes;
use health::api::ReplicaCount;
use scheduler::{
    DEFAULT_RULE, DEFAULT_RULE_GROUP, LabelConstraint, LabelOp, PlacementRule, Response,
    RuleBundle, RuleFit, RuleGroup, RuleRole, RuleWarning, Scheduler, Selector, StoreCheck,
};
use serde::{Deserialize, de::IgnoredAny};
use serde_json::{Value, json};
use types::{KeyMode, KeyRange, Peer, RegionId};

use super::{
    ApiError, ApiResult, boxed, call_core, parse_body,
    regions::{from_hex, peer_json},
    respond, success,
};
use crate::{service::pd::PdService, settings::Settings};

/// A restore sends all rules in one request. That is up to 32,768 rules of about 500 bytes.
const BODY_BYTES_MAX: usize = 16 << 20;

/// The number of warnings in the response to a change.
const WARNINGS_MAX: usize = 8;

pub(super) fn router() -> Router<PdService> {
    Router::new()
        .route("/config/rules", get(boxed(all_rules)).post(boxed(set_rules)))
        .route("/config/rules/batch", post(boxed(change_rules)))
        .route("/config/rules/group/{group}", get(boxed(rules_of_group)))
        .route("/config/rules/region/{id}", get(boxed(rules_of_region)))
        .route("/config/rules/region/{id}/detail", get(boxed(fit_of_region)))
        .route("/config/rules/key/{key}", get(boxed(rules_of_key)))
        .route("/config/rules/replicas", get(boxed(replica_counts)))
        .route("/config/rules/warnings", get(boxed(warnings)))
        .route("/config/rule", post(boxed(set_rule)))
        .route("/config/rule/{group}/{id}", get(boxed(rule)).delete(boxed(remove_rule)))
        .route("/config/rule/{group}/{id}/stores", get(boxed(stores_of_rule)))
        .route("/config/rule_groups", get(boxed(all_groups)))
        .route("/config/rule_group", post(boxed(set_group)))
        .route("/config/rule_group/{group}", get(boxed(group)).delete(boxed(reset_group)))
        .route("/config/placement-rule", get(boxed(all_bundles)).post(boxed(set_bundles)))
        .route(
            "/config/placement-rule/{group}",
            get(boxed(bundle)).post(boxed(set_bundle)).delete(boxed(clear_bundle)),
        )
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
}

type Bundles = BTreeMap<String, RuleBundle>;

/// The arguments of every handler that changes rules.
type Context = (State<PdService>, Extension<Settings>, Query<Parameters>);

/// The query parameters of a change. PD has only `partial` and `regexp`.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Parameters {
    check: Option<String>,
    dry_run: bool,
    key_mode: Option<String>,
    partial: Option<String>,
    regexp: Option<String>,
}

/// A rule, or an operation in a batch.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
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
    // PD sets these two, so they are in the files that pd-ctl has saved.
    #[serde(rename = "version")]
    _version: IgnoredAny,
    #[serde(rename = "create_timestamp")]
    _create_timestamp: IgnoredAny,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Constraint {
    key: String,
    op: String,
    values: Option<Vec<String>>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Bundle {
    group_id: String,
    group_index: i64,
    group_override: bool,
    rules: Option<Vec<Rule>>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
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

async fn rules_of_region(State(pd): State<PdService>, Path(id): Path<u64>) -> ApiResult {
    let found = call_core(&pd, |scheduler, _| scheduler.get_region_by_id(RegionId(id))).await?;
    let missing = || ApiError(StatusCode::NOT_FOUND, format!("region {id} not found"));
    effective_rules(&pd, &found.ok_or_else(missing)?.region.range.start).await
}

/// Returns the peers that fill each rule of a region.
async fn fit_of_region(State(pd): State<PdService>, Path(id): Path<u64>) -> ApiResult {
    let read = call_core(&pd, |scheduler, _| {
        let Response { value: listing, after } = Listing::new(scheduler, Bundles::new())?;
        let found = scheduler.get_region_by_id(RegionId(id))?;
        let value = found.value.map(|info| (listing, scheduler.rule_fits(&info)));
        Ok(Response { value, after: after.max(found.after) })
    });
    let missing = || ApiError(StatusCode::NOT_FOUND, format!("region {id} not found"));
    let (listing, (fits, orphans)) = read.await?.ok_or_else(missing)?;

    let list = |peers: &[Peer]| peers.iter().map(peer_json).collect::<Value>();
    let fits = fits.iter().map(|RuleFit { group, rule, peers, wrong_role, .. }| {
        let rule = listing.rule_json(group, rule);
        json!({ "rule": rule, "peers": list(peers), "peers-different-role": list(wrong_role) })
    });
    Ok(Json(json!({ "rule-fits": fits.collect::<Value>(), "orphan-peers": list(&orphans) })))
}

/// Lists the IDs of the stores that match a rule. PD has no such route.
async fn stores_of_rule(
    State(pd): State<PdService>,
    Path((group, id)): Path<(String, String)>,
) -> ApiResult {
    let read = call_core(&pd, |scheduler, _| {
        let bundle = scheduler.rule_bundle(&group);
        let rule = bundle.rules.iter().find(|rule| rule.id == id);
        Ok(committed(scheduler, rule.map(|rule| scheduler.matching_stores(&rule.selector))))
    });
    let missing = || ApiError(StatusCode::NOT_FOUND, format!("rule {group}/{id} not found"));
    Ok(Json(read.await?.ok_or_else(missing)?.iter().map(|store| store.0).collect()))
}

/// Lists the warnings about rule groups and replication settings. PD has no such route.
async fn warnings(State(pd): State<PdService>) -> ApiResult {
    let read = call_core(&pd, |scheduler, _| {
        let mut settings = scheduler.setting_warnings();
        let labels = scheduler.location_label_warnings().into_iter();
        settings.extend(labels.map(|text| ("replication.location-labels", text)));
        Ok(committed(scheduler, (scheduler.rule_warnings().to_vec(), settings)))
    });
    let (rules, settings) = read.await?;

    let rules = rules.iter().map(|warning| {
        json!({ "groups": Vec::from_iter(groups_of(warning)), "message": describe(warning) })
    });
    let settings = settings.iter().map(|(name, text)| json!({ "setting": name, "message": text }));
    Ok(Json(rules.chain(settings).collect()))
}

async fn rules_of_key(State(pd): State<PdService>, Path(key): Path<String>) -> ApiResult {
    effective_rules(&pd, &from_hex(&key)?).await
}

/// Lists the rules that cover `key` and are not overridden.
async fn effective_rules(pd: &PdService, key: &[u8]) -> ApiResult {
    let rules = call_core(pd, |scheduler, _| {
        let Response { value: listing, after } = Listing::new(scheduler, Bundles::new())?;
        let rules = scheduler.rules_at(key);
        let value = rules.iter().map(|(group, rule)| listing.rule_json(group, rule)).collect();
        Ok(Response { value, after })
    });
    rules.await.map(Json)
}

/// Lists the keys at which the rules change the number of replicas. PD has no such route.
async fn replica_counts(State(pd): State<PdService>) -> ApiResult {
    let read = call_core(&pd, |scheduler, _| {
        let default = scheduler.cluster_config()?;
        let after = default.after.max(scheduler.rule_bundles().after);
        Ok(Response { value: scheduler.replica_overrides().clone(), after })
    });
    let overrides = read.await?;
    let segments = overrides.0.iter().map(|segment| ReplicaCount {
        start_key: hex::encode(&segment.start),
        count: segment.replicas,
    });
    respond(&segments.collect::<Vec<_>>())
}

async fn set_rule(context: Context, body: String) -> ApiResult {
    let warnings = edit_rules(context, vec![parse_body::<Rule>(&body)?.into_put()?]).await?;
    success_with("Update rule successfully.", warnings)
}

async fn set_rules(context: Context, body: String) -> ApiResult {
    let edits = parse_list(&body)?.into_iter().map(Rule::into_put);
    let warnings = edit_rules(context, edits.collect::<Result<_, _>>()?).await?;
    success_with("Update rules successfully.", warnings)
}

async fn change_rules(context: Context, body: String) -> ApiResult {
    let edits = parse_list(&body)?.into_iter().map(|rule: Rule| match rule.action.as_str() {
        "add" => rule.into_put(),
        "del" => {
            Ok((rule.group_id, Edit::Remove { id: rule.id, is_prefix: rule.delete_by_id_prefix }))
        }
        action => Err(ApiError::bad_request(format!("unknown rule action {action:?}"))),
    });
    let warnings = edit_rules(context, edits.collect::<Result<_, _>>()?).await?;
    success_with("Batch operations successfully.", warnings)
}

async fn remove_rule(context: Context, Path((group, id)): Path<(String, String)>) -> ApiResult {
    let warnings =
        edit_rules(context, vec![(group, Edit::Remove { id, is_prefix: false })]).await?;
    success_with("Delete rule successfully.", warnings)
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

async fn set_group(context: Context, body: String) -> ApiResult {
    let Group { id, index, r#override: overrides } = parse_body(&body)?;
    let warnings = put_group(context, id, RuleGroup { index, overrides }).await?;
    success_with("Update rule group successfully.", warnings)
}

async fn reset_group(context: Context, Path(id): Path<String>) -> ApiResult {
    let warnings = put_group(context, id, RuleGroup::default()).await?;
    success_with("Delete rule group successfully.", warnings)
}

async fn all_bundles(State(pd): State<PdService>) -> ApiResult {
    let listing = Listing::read(&pd, None).await?;
    Ok(Json(listing.groups().map(|id| listing.bundle_json(id)).collect()))
}

async fn bundle(State(pd): State<PdService>, Path(id): Path<String>) -> ApiResult {
    Ok(Json(Listing::read(&pd, Some(&id)).await?.bundle_json(&id)))
}

/// Replaces the given bundles. As in PD, all other bundles are removed unless the parameter
/// `partial` is present, with any value.
async fn set_bundles(context: Context, body: String) -> ApiResult {
    let (_, _, parameters) = &context;
    let is_partial = parameters.partial.is_some();
    let requested = parse_list(&body)?.into_iter().map(Bundle::convert);
    let mut bundles: Bundles = requested.collect::<Result<_, _>>()?;

    let put = update(context, |scheduler| {
        if !is_partial {
            let stored = scheduler.rule_bundles().value.keys().cloned();
            for id in stored.chain([DEFAULT_RULE_GROUP.to_owned()]) {
                bundles.entry(id).or_default();
            }
        }
        bundles
    });
    let warnings = put.await?;
    success_with("Update rules and groups successfully.", warnings)
}

async fn set_bundle(context: Context, Path(group_id): Path<String>, body: String) -> ApiResult {
    let bundle = Bundle { group_id, ..parse_body(&body)? }.convert()?;
    let warnings = update(context, |_| [bundle].into()).await?;
    success_with("Update group and rules successfully.", warnings)
}

async fn clear_bundle(context: Context, Path(id): Path<String>) -> ApiResult {
    let (_, _, parameters) = &context;
    if parameters.regexp.is_some() {
        return Err(ApiError::bad_request("regexp is not supported: delete each group by its ID"));
    }
    let warnings = update(context, |_| [(id, RuleBundle::default())].into()).await?;
    success_with("Delete group and rules successfully.", warnings)
}

async fn put_group(
    context: Context,
    id: String,
    group: RuleGroup,
) -> Result<Vec<String>, ApiError> {
    let put = update(context, |scheduler| {
        let bundle = RuleBundle { group, ..scheduler.rule_bundle(&id) };
        [(id, bundle)].into()
    });
    put.await
}

/// Atomically applies edits, each with its group ID, in order.
async fn edit_rules(context: Context, edits: Vec<(String, Edit)>) -> Result<Vec<String>, ApiError> {
    let put = update(context, |scheduler| {
        let mut edited: BTreeMap<String, BTreeMap<String, PlacementRule>> = BTreeMap::new();
        for (group, edit) in edits {
            let rules = edited.entry(group).or_insert_with_key(|group| {
                let mut by_id = BTreeMap::new();
                let stored = scheduler.rule_bundle(group).rules;
                by_id.extend(stored.iter().map(|rule| (rule.id.clone(), rule.clone())));
                by_id
            });
            apply_edit(rules, edit);
        }

        let mut bundles = BTreeMap::new();
        for (id, rules) in edited {
            let group = scheduler.rule_bundle(&id).group;
            bundles.insert(id, RuleBundle { group, rules: rules.into_values().collect() });
        }
        bundles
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

/// Stores the bundles that `build` returns, and the replication settings in `pd/default`. Changes
/// nothing if either is rejected. Returns the warnings about those bundles.
async fn update(
    (State(pd), Extension(settings), Query(parameters)): Context,
    build: impl FnOnce(&Scheduler) -> Bundles + Send,
) -> Result<Vec<String>, ApiError> {
    let check = match parameters.check.as_deref() {
        None | Some("any-match") => StoreCheck::AnyMatch,
        Some("satisfiable") => StoreCheck::Satisfiable,
        Some("contained") => StoreCheck::Contained,
        Some("skip") => StoreCheck::Skip,
        Some(other) => {
            return Err(ApiError::bad_request(format!(
                "unknown check {other:?}: expected any-match, satisfiable, contained or skip"
            )));
        }
    };

    let put = call_core(&pd, |scheduler, _| {
        let mut bundles = build(scheduler);
        let changes = take_settings(scheduler, &mut bundles);
        if let Some(changes) = &changes {
            settings.check(scheduler, changes)?;
        }
        if parameters.dry_run {
            scheduler.check_rule_bundles(bundles, check)?;
            return Ok(committed(scheduler, Vec::new()));
        }

        if let Some(mode) = &parameters.key_mode {
            scheduler.check_rule_bundles(bundles.clone(), check)?;
            pin_key_mode(scheduler, mode)?;
        }
        let with_rules = bundles.iter().filter(|(_, bundle)| !bundle.rules.is_empty());
        let groups: BTreeSet<String> = with_rules.map(|(id, _)| id.clone()).collect();
        let _ = scheduler.put_checked_rule_bundles(bundles, check)?;
        if let Some(changes) = &changes {
            settings.apply(scheduler, changes)?;
        }

        let all = scheduler.rule_warnings().iter();
        let own = all.filter(|warning| groups_of(warning).any(|id| groups.contains(id)));
        Ok(committed(scheduler, own.take(WARNINGS_MAX).map(describe).collect()))
    });
    put.await
}

/// Appends warnings to PD's success message. Also logs them, because TiDB and pd-ctl show no response.
pub(super) fn success_with(message: &str, warnings: Vec<String>) -> ApiResult {
    let mut message = message.to_owned();
    for warning in warnings {
        tracing::warn!(warning, "placement may not work as intended");
        message += &format!(" Warning: {warning}.");
    }
    success(&message)
}

fn groups_of(warning: &RuleWarning) -> impl Iterator<Item = &String> {
    [&warning.group].into_iter().chain(&warning.rival)
}

fn describe(warning: &RuleWarning) -> String {
    format!("{}; {}", warning.message, warning.remedy)
}

/// Returns a response that waits until the rules, the stores and the settings are committed.
fn committed<T>(scheduler: &Scheduler, value: T) -> Response<T> {
    let after = scheduler.rule_bundles().after.max(scheduler.cluster_response(()).after);
    Response { value, after }
}

/// Pins the key mode for which the rules' keys are encoded, so that no write can choose the other.
fn pin_key_mode(scheduler: &mut Scheduler, name: &str) -> scheduler::Result<()> {
    let mode = [KeyMode::Raw, KeyMode::Txn].into_iter().find(|mode| mode.name() == name);
    let reason = match mode {
        Some(mode) if scheduler.pin_key_mode(mode)?.value == mode => return Ok(()),
        Some(_) => "the cluster has the other key mode",
        None => "key_mode must be raw or transactional",
    };
    Err(scheduler::Error::invalid(format!("cannot set rules for {name} keys: {reason}")))
}

/// Removes the location labels and the isolation level from `pd/default`, and returns them if they
/// change the settings. Like any rule, `pd/default` inherits the settings if it has neither.
fn take_settings(scheduler: &Scheduler, bundles: &mut Bundles) -> Option<Changes> {
    let rules = Arc::make_mut(&mut bundles.get_mut(DEFAULT_RULE_GROUP)?.rules);
    let selector = &mut rules.iter_mut().find(|rule| rule.id == DEFAULT_RULE)?.selector;
    let labels = std::mem::take(&mut selector.location_labels);
    let level = selector.isolation_level.take();
    if labels.is_empty() && level.is_none() {
        return None;
    }

    let current = scheduler.schedule_config();
    let mut changes = BTreeMap::new();
    if !labels.is_empty() && labels != current.location_labels {
        changes.insert("replication.location-labels".to_owned(), Some(labels.join(",")));
    }
    if level != current.isolation_level {
        changes.insert("replication.isolation-level".to_owned(), Some(level.unwrap_or_default()));
    }
    (!changes.is_empty()).then_some(Changes(changes))
}

/// Parses a bundle in the form that these routes return. Returns its group ID too.
pub(crate) fn parse_bundle(json: &str) -> Result<(String, RuleBundle), String> {
    parse_body(json).and_then(Bundle::convert).map_err(|ApiError(_, reason)| reason)
}

impl Bundle {
    fn convert(self) -> Result<(String, RuleBundle), ApiError> {
        let Bundle { group_id, group_index, group_override, rules } = self;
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
        let selector = self.selector().map_err(|reason| {
            ApiError::bad_request(format!("invalid placement rule {group}/{}: {reason}", self.id))
        })?;
        let range = KeyRange { start: from_hex(&self.start_key)?, end: from_hex(&self.end_key)? };
        let Rule { id, index, r#override: overrides, count, .. } = self;
        Ok(PlacementRule { id, index, overrides, range, count, selector })
    }

    fn selector(&self) -> Result<Selector, String> {
        if self.is_witness {
            return Err("tinykv does not support witnesses; use a follower".to_owned());
        }
        let role = RuleRole::ALL.into_iter().find(|role| role.name() == self.role);
        let role = role.ok_or_else(|| {
            format!("unknown role {:?}: expected voter, leader, follower or learner", self.role)
        })?;
        let constraints = self.label_constraints.iter().flatten().map(Constraint::convert);

        let mut selector = Selector::new(role, constraints.collect::<Result<_, _>>()?);
        selector.location_labels = self.location_labels.clone().unwrap_or_default();
        selector.isolation_level = Some(self.isolation_level.clone()).filter(|it| !it.is_empty());
        Ok(selector)
    }
}

impl Constraint {
    fn convert(&self) -> Result<LabelConstraint, String> {
        let op = LabelOp::ALL.into_iter().find(|op| op.name() == self.op).ok_or_else(|| {
            format!("unknown op {:?}: expected in, notIn, exists or notExists", self.op)
        })?;
        let values = self.values.clone().unwrap_or_default();
        if op == LabelOp::In
            && self.key.eq_ignore_ascii_case("engine")
            && values.iter().any(|value| value.starts_with("tiflash"))
        {
            return Err("tinykv does not support TiFlash".to_owned());
        }
        Ok(LabelConstraint::new(self.key.clone(), op, values))
    }
}

/// Parses a JSON list. Go encodes an empty list as `null`.
fn parse_list<T: serde::de::DeserializeOwned>(body: &str) -> Result<Vec<T>, ApiError> {
    Ok(parse_body::<Option<Vec<T>>>(body)?.unwrap_or_default())
}

/// A copy of some bundles, from which a response is built outside the scheduler's lock.
struct Listing {
    bundles: Bundles,
    location_labels: Vec<String>,
    isolation_level: String,
}

impl Listing {
    fn new(scheduler: &Scheduler, bundles: Bundles) -> scheduler::Result<Response<Listing>> {
        let after = scheduler.cluster_config()?.after.max(scheduler.rule_bundles().after);
        let schedule = scheduler.schedule_config();
        let location_labels = schedule.location_labels.clone();
        let isolation_level = schedule.isolation_level.clone().unwrap_or_default();
        Ok(Response { value: Listing { bundles, location_labels, isolation_level }, after })
    }

    /// Reads the bundle of one group, or of all groups.
    async fn read(pd: &PdService, group: Option<&str>) -> Result<Listing, ApiError> {
        let listing = call_core(pd, |scheduler, _| {
            let stored = scheduler.rule_bundles().value;
            let mut bundles = if group.is_none() { stored.clone() } else { Bundles::new() };
            let id = group.unwrap_or(DEFAULT_RULE_GROUP);
            bundles.insert(id.to_owned(), scheduler.rule_bundle(id));
            Listing::new(scheduler, bundles)
        });
        listing.await
    }

    fn groups(&self) -> impl Iterator<Item = &str> {
        self.bundles.keys().map(String::as_str)
    }

    fn rules_json(&self, group: &str) -> Vec<Value> {
        self.bundles[group].rules.iter().map(|rule| self.rule_json(group, rule)).collect()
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

    /// Describes a rule. As in PD, its keys are in lowercase hex, unlike those of a region, and
    /// empty optional fields are omitted.
    fn rule_json(&self, group: &str, rule: &PlacementRule) -> Value {
        let Selector { role, constraints, location_labels, isolation_level, .. } = &rule.selector;
        let mut json = json!({
            "group_id": group,
            "id": rule.id,
            "index": rule.index,
            "override": rule.overrides,
            "start_key": hex::encode(&rule.range.start),
            "end_key": hex::encode(&rule.range.end),
            "role": role.name(),
            "is_witness": false,
            "count": rule.count,
        });

        if !constraints.is_empty() {
            json["label_constraints"] = constraints.iter().map(constraint_json).collect();
        }
        if !location_labels.is_empty() {
            json["location_labels"] = json!(location_labels);
        }
        if let Some(level) = isolation_level {
            json["isolation_level"] = json!(level);
        }
        if group == DEFAULT_RULE_GROUP && rule.id == DEFAULT_RULE {
            json["location_labels"] = json!(self.location_labels);
            json["isolation_level"] = json!(self.isolation_level);
        }
        json
    }
}

fn constraint_json(constraint: &LabelConstraint) -> Value {
    let mut json = json!({ "key": constraint.key, "op": constraint.op.name() });
    if !constraint.values.is_empty() {
        json["values"] = json!(constraint.values);
    }
    json
}

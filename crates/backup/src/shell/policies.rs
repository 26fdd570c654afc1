//! Restores the scheduler's policies: resource groups, placement rules and label rules.

use std::{collections::BTreeSet, time::Duration};

use client::{
    Client, Kind,
    shell::{
        admin::Method,
        policy::{Policies, PolicyKind},
    },
};
use serde_json::Value;
use tokio::time::{Instant, sleep};
use types::{ApiMode, KeyRange};
use xxhash_rust::xxh3::xxh3_64;

use super::{OnConflict, RestoreOptions, retry::with_retries};
use crate::{
    Error, Manifest, Result, Target,
    routes::Route,
    rules::{Bundle, source_bounds},
};

/// How long a restore waits for one range to reach its stores. An empty range needs seconds.
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(60);

const POLL_INTERVAL: Duration = Duration::from_millis(200);

const BREACH: &str = "data may be stored outside its placement rules";

/// How a restore or a standby treats the backup's placement rules.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Placement {
    /// Waits until the ranges have left the stores that the rules exclude, and fails if they
    /// cannot. Does not wait for a missing replica.
    #[default]
    Check,
    /// Stores the rules even if the stores cannot satisfy them, and does not wait.
    Force,
    /// Leaves the cluster's rules unchanged.
    Skip,
}

/// The problems that did not stop [`restore`].
#[derive(Debug, Default)]
pub(super) struct Outcome {
    /// The reason why some policies were not restored.
    pub(super) skipped: Option<String>,
    /// A warning that the placement rules are stored but not met, or were not checked.
    pub(super) unmet: Option<String>,
}

/// Writes the policies of a backup, and treats existing policies like existing keys.
///
/// A rejected policy does not fail the restore, because the data does not need the role `admin`.
/// The exception is a rule that selects stores.
///
/// # Errors
/// Returns an error before any write if the cluster rejects such a rule, or if it defines a policy
/// differently and `on_conflict` is [`OnConflict::Fail`]. Also returns an error if the scheduler
/// stays unavailable.
pub(super) async fn restore(
    client: &Client,
    policies: &Policies,
    on_conflict: OnConflict,
    placement: Placement,
) -> Result<Outcome> {
    match write_differences(client, policies, on_conflict, placement).await {
        Ok(unmet) => Ok(Outcome { skipped: None, unmet }),
        Err(error) => Ok(Outcome { skipped: Some(rejection(error)?), unmet: None }),
    }
}

/// Finds the conflicts that would fail [`restore`], and writes nothing.
pub(super) async fn check(
    client: &Client,
    policies: &Policies,
    on_conflict: OnConflict,
    placement: Placement,
) -> Result<Outcome> {
    let existing = match with_retries(async || client.policies().await).await {
        Ok(existing) => existing,
        Err(error) => return Ok(Outcome { skipped: Some(rejection(error)?), unmet: None }),
    };

    let changed = differences(policies, &existing, on_conflict, placement)?;
    let warning = "the restore would also change resource groups or rules; a dry run does not \
                   check that the cluster accepts them";
    Ok(Outcome { skipped: None, unmet: (!changed.is_empty()).then(|| warning.to_owned()) })
}

/// Returns the placement rules for a restore that selects or moves keys. Omits the groups that
/// also cover other keys.
///
/// # Errors
/// Returns an error if such a group selects stores, and the cluster has no group with its ID.
pub(super) async fn moved_rules(
    client: &Client,
    manifest: &Manifest,
    options: &RestoreOptions,
    routes: &[&Route],
    api_mode: ApiMode,
) -> Result<Policies> {
    let RestoreOptions { target, keyspace, .. } = options;
    let source_api = manifest.header.api;
    let is_whole = keyspace.is_none() && *target == Target::all();
    // A second copy of the keys needs its own groups, because the original may be in the cluster.
    let is_copy = target.from != target.to || (keyspace.is_some() && source_api != ApiMode::V2);
    let copy_id =
        xxh3_64(&[keyspace.as_deref().unwrap_or("").as_bytes(), b"/", &target.to].concat());

    let mut moved = Policies::new();
    for (name @ (kind, id), definition) in &manifest.policies {
        if *kind != PolicyKind::PlacementRules || options.placement == Placement::Skip {
            continue;
        }
        let bundle = Bundle::parse(definition)?;
        let stays = |range: KeyRange| {
            let mut moving = routes.iter().filter(|route| route.target.from != route.target.to);
            range == KeyRange::all()
                || (source_api == api_mode
                    && !moving.any(|route| source_bounds(route, source_api).overlaps(&range)))
        };
        if is_whole && bundle.ranges().all(stays) {
            moved.insert(name.clone(), definition.clone());
            continue;
        }

        // The group `pd` is the default for all keys, so it cannot move.
        let new_id = if is_copy { format!("{id}@{copy_id:016x}") } else { id.clone() };
        match bundle.moved(&new_id, routes, source_api, api_mode).filter(|_| id != "pd") {
            Some(bundle) if bundle.rules().is_empty() => {}
            Some(bundle) => {
                moved.insert((*kind, new_id), bundle.0.to_string().into());
            }
            None if !bundle.selects_stores() || options.placement == Placement::Force => {}
            None if with_retries(async || client.policies().await).await?.contains_key(name) => {}
            None => {
                return Err(Error::Placement(format!(
                    "group {id:?} extends beyond the restored keyspace or prefix"
                )));
            }
        }
    }
    Ok(moved)
}

/// Returns a warning if the placement rules are not met.
async fn write_differences(
    client: &Client,
    policies: &Policies,
    on_conflict: OnConflict,
    placement: Placement,
) -> Result<Option<String>> {
    let mut selecting = Vec::new();
    for (name @ (kind, _), definition) in policies {
        if *kind == PolicyKind::PlacementRules && placement != Placement::Skip {
            let bundle = Bundle::parse(definition)?;
            selecting.extend(bundle.selects_stores().then_some((name, bundle)));
        }
    }
    let existing = match with_retries(async || client.policies().await).await {
        Err(error) if !selecting.is_empty() => return Err(Error::Placement(rejection(error)?)),
        existing => existing?,
    };

    let changed = differences(policies, &existing, on_conflict, placement)?;

    // Rule groups may be valid only together, so they change in one request.
    let (groups, others): (BTreeSet<_>, BTreeSet<_>) =
        changed.into_iter().partition(|(kind, _)| *kind == PolicyKind::PlacementRules);
    let mut unmet = None;
    if placement != Placement::Skip && !groups.is_empty() {
        let mut bundles = Vec::new();
        for name @ (_, id) in &groups {
            bundles.push(match policies.get(name) {
                Some(definition) => Bundle::parse(definition)?,
                None => Bundle(with_retries(async || client.initial_rule_bundle(id).await).await?),
            });
        }
        unmet = put_rules(client, &bundles, placement).await?;
    }
    // This precedes the label rules, which can stop scheduling.
    if placement == Placement::Check {
        for (name, bundle) in &selecting {
            // A restore into existing data must not depend on a move that the cluster already owed.
            // Without such data, the rules may be those that an interrupted restore has stored.
            if groups.contains(name) || on_conflict == OnConflict::Fail {
                wait_until_contained(client, bundle).await?;
            } else if unmet.is_none() {
                unmet = find_breach(client, bundle).await?;
            }
        }
    }

    for name @ (kind, id) in others {
        with_retries(async || client.set_policy(*kind, id, policies.get(name)).await).await?;
    }
    Ok(unmet)
}

/// Returns the names of the policies to write or to remove.
fn differences<'a>(
    policies: &'a Policies,
    existing: &'a Policies,
    on_conflict: OnConflict,
    placement: Placement,
) -> Result<Vec<&'a (PolicyKind, String)>> {
    let mut changed = Vec::new();
    if on_conflict == OnConflict::Overwrite {
        changed.extend(existing.keys().filter(|name| !policies.contains_key(name)));
    }
    for (name @ (kind, id), definition) in policies {
        match (existing.get(name), on_conflict) {
            _ if *kind == PolicyKind::PlacementRules && placement == Placement::Skip => {}
            (Some(current), _) if current == definition => {}
            (Some(current), _)
                if *kind == PolicyKind::PlacementRules
                    && Bundle::parse(current)? == Bundle::parse(definition)? => {}
            (Some(_), OnConflict::Keep) => {}
            (Some(_), OnConflict::Fail) => return Err(Error::PolicyConflict(*kind, id.clone())),
            (Some(_), OnConflict::Overwrite) | (None, _) => changed.push(name),
        }
    }
    Ok(changed)
}

/// Stores `bundles`. Returns a warning if the stores cannot satisfy them.
async fn put_rules(
    client: &Client,
    bundles: &[Bundle],
    placement: Placement,
) -> Result<Option<String>> {
    let body: Value = bundles.iter().map(|bundle| bundle.0.clone()).collect();
    if !bundles.iter().any(Bundle::selects_stores) {
        return post_rules(client, &body, "skip").await.map(|()| None);
    }

    let Err(error) = post_rules(client, &body, "satisfiable").await else { return Ok(None) };
    let reason = rejection(error)?;
    let (check, warning) = match placement {
        Placement::Force => ("skip", BREACH),
        _ => ("contained", "the placement rules are restored, although a check failed"),
    };
    match post_rules(client, &body, check).await {
        Ok(()) => Ok(Some(format!("{warning}: {reason}"))),
        Err(error) => Err(Error::Placement(rejection(error)?)),
    }
}

async fn post_rules(client: &Client, body: &Value, check: &str) -> Result<()> {
    let path = format!("/pd/api/v1/config/placement-rule?partial=true&check={check}");
    with_retries(async || Ok(client.admin().request(Method::Post(body.clone()), &path).await?))
        .await?;
    Ok(())
}

/// Waits until the ranges of `bundle` have no replica on a store that their rules exclude.
async fn wait_until_contained(client: &Client, bundle: &Bundle) -> Result<()> {
    for range in distinct_ranges(bundle) {
        let deadline = Instant::now() + PLACEMENT_TIMEOUT;
        while let Some(reason) = check_contained(client, &range).await? {
            if Instant::now() >= deadline {
                return Err(Error::Placement(format!(
                    "they are stored, but not met yet: {reason}"
                )));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}

/// Returns a warning if a range of `bundle` may have a replica on an excluded store.
async fn find_breach(client: &Client, bundle: &Bundle) -> Result<Option<String>> {
    for range in distinct_ranges(bundle) {
        if let Some(reason) = check_contained(client, &range).await? {
            return Ok(Some(format!("{BREACH}: {reason}")));
        }
    }
    Ok(None)
}

/// Returns the scheduler's reason if `range` may have a replica on an excluded store.
async fn check_contained(client: &Client, range: &KeyRange) -> Result<Option<String>> {
    let [start, end] = [&range.start, &range.end].map(hex::encode);
    let path = format!("/pd/api/v1/regions/placement?startKey={start}&endKey={end}");
    let progress: Value = with_retries(async || Ok(client.admin().get(&path).await?)).await?;

    if progress["on_excluded_stores"] == 0 {
        return Ok(None);
    }
    let reason = progress["reasons"][0]["reason"].as_str();
    Ok(Some(reason.unwrap_or("a region has not reported").to_owned()))
}

fn distinct_ranges(bundle: &Bundle) -> Vec<KeyRange> {
    let mut ranges: Vec<KeyRange> = bundle.ranges().collect();
    ranges.dedup();
    ranges
}

/// Returns the message if the cluster has rejected a request, and any other error as an error.
fn rejection(error: Error) -> Result<String> {
    match error {
        Error::Cluster(error) if error.kind() == Kind::Refused => Ok(error.to_string()),
        error => Err(error),
    }
}

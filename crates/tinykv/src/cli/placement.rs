//! `tinykv placement`: lists, sets and removes the placement of keys, as PD's placement rules.
//!
//! Each placement is an overriding rule group for one key range. The group's index grows with the
//! length of the prefix, so the most specific placement wins. The scheduler validates the rules,
//! and applies each change atomically.

mod keys;
mod report;
mod rules;
pub(super) mod warnings;

use std::{
    hash::{DefaultHasher, Hash as _, Hasher as _},
    time::Duration,
};

use clap::{ArgGroup, Args, Subcommand};
use client::Client;
use serde_json::json;
use types::{
    ApiMode, Code, KeyRange,
    replicas::{GROUP_PREFIX, group_index},
};

use self::{
    keys::{KeyArgs, KeyCodec},
    report::Selection,
    rules::{Bundle, RuleArgs},
};
use super::{
    CliError, Exit, Global,
    connection::{block_on, connect},
    key_mode::{PinNotice, note},
    output,
    pd::Method,
};

const BUNDLES_PATH: &str = "/pd/api/v1/config/placement-rule";
const PROGRESS_PATH: &str = "/pd/api/v1/regions/placement";

/// Arguments for `tinykv placement`.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:\n  \
    tinykv placement set --cluster --isolation zone\n  \
    tinykv placement set --prefix eu/ --in country=de,fr --leader country=de --wait 5m\n  \
    tinykv placement set --keyspace shop --learners 1:zone=c\n  \
    tinykv placement remove --prefix eu/")]
pub(super) struct PlacementArgs {
    #[command(subcommand)]
    action: Option<Action>,
    /// Wait up to this long until the placement is met. Exits with code 8 if it is not.
    #[arg(long, global = true, value_name = "DURATION", value_parser = output::parse_duration)]
    wait: Option<Duration>,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List placements with their progress, including the rules of TiDB and other tools.
    List(KeyArgs),
    /// Set or replace a placement. It inherits nothing from the placement of a shorter prefix.
    ///
    /// LABELS selects stores: zone=a,b is either zone, zone!=c any other zone, disk=* any store
    /// with that label, and disk!=* any store without it. zone=a,disk=ssd requires both labels.
    #[command(group = required_keys())]
    Set {
        #[command(flatten)]
        keys: KeyArgs,
        #[command(flatten)]
        rules: Box<RuleArgs>,
    },
    /// Remove a placement. Its keys then follow the enclosing placement.
    #[command(group = required_keys())]
    Remove(KeyArgs),
}

fn required_keys() -> ArgGroup {
    ArgGroup::new("keys").args(["cluster", "keyspace", "prefix"]).multiple(true).required(true)
}

/// Runs `tinykv placement`, and prints the placements that it has listed or affected.
pub(super) fn run(global: &Global, args: PlacementArgs) -> Result<(), CliError> {
    block_on(async {
        let client = connect(global).await?;
        client.require_tinykv()?;
        let codec = KeyCodec::read(&client).await?;

        let selection = match &args.action {
            None => Selection::All,
            Some(Action::List(keys)) => Selection::InEffect(codec.ranges(keys)?),
            Some(Action::Set { keys, rules }) => {
                let mut notice = PinNotice::new(&client).await?;
                let groups = set(&client, &codec, keys, rules).await?;
                notice.check(global, &client).await;
                warnings::show_matching_stores(global, &client, &groups[0]).await;
                warnings::warn_about_groups(global, &groups).await;
                Selection::Groups(groups)
            }
            Some(Action::Remove(keys)) => {
                let ranges = codec.ranges(keys)?;
                remove(&client, &codec, &ranges).await?;
                note(global, "removed the placement");
                Selection::InEffect(ranges)
            }
        };
        report::print(global, &client, &selection, args.wait).await
    })
}

/// Replaces the placement of `keys`, and returns the IDs of the new groups.
async fn set(
    client: &Client,
    codec: &KeyCodec,
    keys: &KeyArgs,
    rules: &RuleArgs,
) -> Result<Vec<String>, CliError> {
    let ranges = codec.ranges(keys)?;
    let defaults = client.admin().get("/pd/api/v1/config/replicate").await?;

    let mut bundles = bundles_without(client, &ranges).await?;
    let mut groups = Vec::new();
    for range in &ranges {
        // The ID appears in logs, so it must not contain the prefix.
        let mut hasher = DefaultHasher::new();
        codec.describe(range).hash(&mut hasher);
        let group_id = format!("{GROUP_PREFIX}{:016x}", hasher.finish());

        bundles.retain(|bundle| bundle.group_id != group_id);
        groups.push(group_id.clone());
        let rules = rules.build(range, &defaults)?;
        let group_index = group_index(range, keys.prefix().len());
        bundles.push(Bundle { group_id, group_index, group_override: true, rules });
    }

    // The bounds are valid in one key mode only, so the scheduler pins it along with the change.
    let mut path = format!("{BUNDLES_PATH}?partial=true&check=satisfiable");
    if codec.state.api_mode == ApiMode::V1 && ranges != [KeyRange::all()] {
        path += &format!("&key_mode={}", codec.single_mode(keys)?);
    }
    let response = client.admin().request(Method::Post(json!(bundles)), &path).await;
    match response.map_err(CliError::from) {
        Err(error) if error.code() == Some(Code::InvalidRequest) => Err(error
            .with_cause("The scheduler rejected the placement, and changed nothing.")
            .with_remedy("run `tinykv stores` to list the stores and their labels")
            .with_exit(Exit::Refused)),
        response => response.map(|_| groups),
    }
}

async fn remove(client: &Client, codec: &KeyCodec, ranges: &[KeyRange]) -> Result<(), CliError> {
    let bundles = bundles_without(client, ranges).await?;
    if bundles.is_empty() {
        return Err(CliError::usage(format!("no placement is set for {}", codec.list(ranges)))
            .with_cause("The command removes only what `tinykv placement set` has created.")
            .with_remedy("run `tinykv placement` to list the placements")
            .with_exit(Exit::NotFound));
    }
    let path = format!("{BUNDLES_PATH}?partial=true");
    client.admin().request(Method::Post(json!(bundles)), &path).await?;
    Ok(())
}

/// Returns the bundles that delete this command's rules for exactly `ranges`. The rules are found
/// by their range, because a restore can move them to other keys.
async fn bundles_without(client: &Client, ranges: &[KeyRange]) -> Result<Vec<Bundle>, CliError> {
    let mut bundles: Vec<Bundle> = client.admin().get(BUNDLES_PATH).await?;
    bundles.retain(|bundle| {
        bundle.group_id.starts_with(GROUP_PREFIX)
            && bundle.rules.iter().any(|rule| ranges.contains(&rule.range()))
    });
    for bundle in &mut bundles {
        bundle.rules.retain(|rule| !ranges.contains(&rule.range()));
        if bundle.rules.is_empty() {
            *bundle = Bundle { group_id: bundle.group_id.clone(), ..Bundle::default() };
        }
    }
    Ok(bundles)
}

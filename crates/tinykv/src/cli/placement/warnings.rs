//! Prints what the scheduler makes of rules and replication settings: the stores that match, and
//! likely mistakes. These checks follow a change that is already stored, so a failure only warns.

use std::collections::BTreeSet;

use client::Client;
use serde::Deserialize;

use super::{BUNDLES_PATH, rules::Bundle};
use crate::cli::{
    CliError, Global,
    key_mode::note,
    output::{count, warn},
    pd,
};

#[derive(Deserialize)]
struct Warning {
    #[serde(default)]
    groups: Vec<String>,
    setting: Option<String>,
    message: String,
}

/// Warns if a setting lacks its usual effect. `names` are full names.
pub(in crate::cli) async fn warn_about_settings(global: &Global, names: &[&str]) {
    if names.iter().any(|name| name.starts_with("replication.")) {
        print(global, |it| it.setting.as_deref().is_some_and(|name| names.contains(&name))).await;
    }
}

/// Prints the warnings that involve one of the rule `groups`.
pub(super) async fn warn_about_groups(global: &Global, groups: &[String]) {
    let groups = BTreeSet::from_iter(groups);
    print(global, |warning| warning.groups.iter().any(|id| groups.contains(id))).await;
}

/// Prints the stores that match each rule of one of this command's groups.
pub(super) async fn show_matching_stores(global: &Global, client: &Client, group: &str) {
    let show = async {
        let bundle: Bundle = client.admin().get(&format!("{BUNDLES_PATH}/{group}")).await?;
        for rule in bundle.rules {
            let path = format!("/pd/api/v1/config/rule/{group}/{}/stores", rule.id);
            let ids: Vec<u64> = client.admin().get(&path).await?;
            let ids: Vec<_> = ids.iter().map(u64::to_string).collect();
            let stores = count(ids.len(), "matching store");
            note(global, &format!("{rule}: {stores} ({})", ids.join(", ")));
        }
        Ok::<_, CliError>(())
    };
    if let Err(error) = show.await {
        warn(global, &format!("cannot list the matching stores: {error}"));
    }
}

async fn print(global: &Global, is_selected: impl Fn(&Warning) -> bool) {
    match pd::get::<Vec<Warning>>(global, "config/rules/warnings").await {
        Ok(warnings) => {
            for warning in warnings.into_iter().filter(is_selected) {
                warn(global, &warning.message);
            }
        }
        Err(error) => {
            warn(global, &format!("cannot check for unknown labels and overriding rules: {error}"));
        }
    }
}

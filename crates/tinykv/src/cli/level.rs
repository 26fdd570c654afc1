//! `tinykv level`: shows the cluster's feature level, or raises it to finalize an upgrade.

use std::io::{self, Write as _};

use clap::{Args, Subcommand};
use client::FeatureLevels;
use serde_json::json;
use types::FeatureLevel;

use super::{
    CliError, Format, Global,
    connection::{block_on, connect},
    output::{Align, table},
};

/// Arguments for `tinykv level`.
#[derive(Debug, Args)]
#[command(
    after_long_help = "Examples:\n  tinykv level            show the cluster's level and the highest level that \
         each store supports\n  tinykv level raise      finalize an upgrade, once all stores and \
         scheduler members run the new version"
)]
pub(super) struct LevelArgs {
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Raise the cluster's feature level to finalize an upgrade.
    ///
    /// This cannot be undone. Afterwards, the cluster rejects nodes whose version does not support
    /// the new level.
    Raise {
        /// Target feature level [default: the highest level that the scheduler supports].
        level: Option<u32>,
    },
}

/// Runs `tinykv level`. Prints the feature levels, after raising the cluster's level if requested.
pub(super) fn run(global: &Global, args: LevelArgs) -> Result<(), CliError> {
    let levels = block_on(async {
        let client = connect(global).await?;
        Ok(match args.action {
            None => client.feature_levels().await?,
            Some(Action::Raise { level }) => {
                client.raise_feature_level(level.map(FeatureLevel)).await?
            }
        })
    })?;
    Ok(io::stdout().lock().write_all(show(&levels, global.output).as_bytes())?)
}

fn show(levels: &FeatureLevels, format: Format) -> String {
    let FeatureLevels { cluster, newest, stores, .. } = levels;
    match format {
        Format::Json => {
            let store = |store: &client::StoreLevel| json!({ "id": store.id.0, "address": store.address, "supported_level": store.knows.0 });
            let stores: Vec<_> = stores.iter().map(store).collect();
            format!("{}\n", json!({ "level": cluster.0, "newest": newest.0, "stores": stores }))
        }
        Format::Plain => format!("{cluster}\n"),
        Format::Table => {
            let next = if cluster >= newest {
                "up to date"
            } else if stores.iter().all(|store| store.knows >= *newest) {
                "run `tinykv level raise` to finalize the upgrade"
            } else {
                "some stores run an older version than the scheduler"
            };

            let rows = stores.iter().map(|store| {
                vec![store.id.to_string(), store.address.clone(), store.knows.to_string()]
            });
            let columns = [
                ("STORE", Align::Left),
                ("ADDRESS", Align::Left),
                ("SUPPORTED LEVEL", Align::Left),
            ];
            format!("feature level {cluster} · {next}\n{}", table(&columns, rows))
        }
    }
}

#[cfg(test)]
mod tests {
    use client::StoreLevel;
    use types::StoreId;

    use super::*;

    fn levels(cluster: u32, supported: [u32; 2]) -> FeatureLevels {
        let mut levels = FeatureLevels::default();
        levels.cluster = FeatureLevel(cluster);
        levels.newest = FeatureLevel(2);
        for (id, supported) in (1..).zip(supported) {
            let mut store = StoreLevel::default();
            store.id = StoreId(id);
            store.address = format!("10.0.0.{id}:20160");
            store.knows = FeatureLevel(supported);
            levels.stores.push(store);
        }
        levels
    }

    #[test]
    fn shows_next_upgrade_step() {
        insta::assert_snapshot!(show(&levels(1, [2, 1]), Format::Table), @r"
        feature level 1 · some stores run an older version than the scheduler
        STORE  ADDRESS         SUPPORTED LEVEL
        1      10.0.0.1:20160  2
        2      10.0.0.2:20160  1
        ");
        let first = |levels| show(&levels, Format::Table).lines().next().map(str::to_owned);
        let finalize = "feature level 1 · run `tinykv level raise` to finalize the upgrade";
        assert_eq!(first(levels(1, [2, 2])).as_deref(), Some(finalize));
        assert_eq!(first(levels(2, [2, 2])).as_deref(), Some("feature level 2 · up to date"));
        assert_eq!(show(&levels(2, [2, 2]), Format::Plain), "2\n");
        let json: serde_json::Value =
            serde_json::from_str(&show(&levels(1, [2, 1]), Format::Json)).unwrap();
        assert_eq!((&json["level"], &json["stores"][1]["supported_level"]), (&1.into(), &1.into()));
    }
}

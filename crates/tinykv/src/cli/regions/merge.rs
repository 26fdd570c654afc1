//! `tinykv regions merge`: starts PD's `merge-region` operator and waits for its outcome.

use std::time::Duration;

use clap::Args;
use serde_json::json;
use types::Code;

use crate::cli::{
    CliError, Exit, Format, Global,
    pd::{self, Method},
};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Arguments for `tinykv regions merge`.
#[derive(Debug, Args)]
pub(super) struct MergeArgs {
    /// ID of the region whose replicas move if the two regions are on different stores.
    #[arg(requires = "target")]
    source: Option<u64>,
    /// ID of the adjacent region.
    target: Option<u64>,
}

impl MergeArgs {
    /// Returns the IDs of the source and the target, if the command has them.
    pub(super) fn ids(&self) -> Option<(u64, u64)> {
        self.source.zip(self.target)
    }
}

/// Merges the regions and returns the text to print. The wait is bounded by the operator's timeout.
pub(super) async fn run(global: &Global, (source, target): (u64, u64)) -> Result<String, CliError> {
    let body =
        json!({ "name": "merge-region", "source_region_id": source, "target_region_id": target });
    let remedy = "run `tinykv regions` to list regions in key order, or `tinykv operators` to list \
                  running operators";
    let started = pd::request(global, Method::Post(body), "operators").await;
    started.map_err(|error| error.with_remedy_if_invalid(remedy))?;
    let failure = wait(global, source).await?;

    // The regions decide the outcome. Stores may finish a merge whose operator has ended.
    let (kept, removed) = match (exists(global, source).await?, exists(global, target).await?) {
        (true, false) => (source, target),
        (false, true) => (target, source),
        _ => {
            let message = format!("regions {source} and {target} were not merged");
            return Err(CliError::new(Code::ServerIsBusy, message)
                .with_cause(failure.unwrap_or("the regions changed right after the merge".into()))
                .with_remedy("check the stores with `tinykv status`, then run the command again")
                .with_exit(Exit::Refused));
        }
    };

    Ok(match global.output {
        Format::Json => format!("{}\n", json!({ "id": kept, "removed_id": removed })),
        Format::Plain => format!("{kept}\n"),
        Format::Table => format!("merged region {removed} into region {kept}\n"),
    })
}

/// Waits until the region's merge operator has ended. Returns the reason unless it succeeded.
async fn wait(global: &Global, region: u64) -> Result<Option<String>, CliError> {
    loop {
        let response = pd::find(global, &format!("operators/{region}")).await?.unwrap_or_default();
        let text = response.as_str().and_then(|text| text.strip_prefix("status: "));
        let status = text.and_then(|text| text.split_once(", operator: admin-merge-region"));
        let reason = match status.map(|(status, _)| status) {
            Some("RUNNING") => {
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
            Some("SUCCESS") => return Ok(None),
            Some("TIMEOUT") => "the operator timed out",
            Some(other) => other.trim_start_matches("CANCEL (").trim_end_matches(')'),
            None => "the operator was lost or replaced, possibly in a scheduler failover",
        };
        return Ok(Some(reason.to_owned()));
    }
}

async fn exists(global: &Global, region: u64) -> Result<bool, CliError> {
    Ok(pd::find(global, &format!("region/id/{region}")).await?.is_some())
}

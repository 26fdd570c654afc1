//! `tinykv regions merge`: starts PD's `merge-region` operator and waits for its outcome.

use std::time::Duration;

use clap::Args;
use health::api::OperatorStatus;
use serde_json::{Value, json};
use types::Code;

use crate::cli::{
    CliError, Exit, Format, Global,
    pd::{self, Method},
};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// PD's name for a merge operator that an administrator has started.
const OPERATOR_NAME: &str = "admin-merge-region";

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
        let response: Option<String> = pd::find(global, &format!("operators/{region}")).await?;
        let operator = response.as_deref().and_then(OperatorStatus::decode);
        let status = operator.filter(|(_, name)| *name == OPERATOR_NAME).map(|(status, _)| status);
        let reason = match status {
            Some(OperatorStatus::Running) => {
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
            Some(OperatorStatus::Success) => return Ok(None),
            Some(OperatorStatus::Timeout) => "the operator timed out".to_owned(),
            Some(OperatorStatus::Canceled(reason)) => reason,
            Some(OperatorStatus::Replaced) | None => {
                "the operator was lost or replaced, possibly in a scheduler failover".to_owned()
            }
        };
        return Ok(Some(reason));
    }
}

async fn exists(global: &Global, region: u64) -> Result<bool, CliError> {
    Ok(pd::find::<Value>(global, &format!("region/id/{region}")).await?.is_some())
}

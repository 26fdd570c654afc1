//! Measures write latency while the stores run full compactions.

use std::{fmt, time::Duration};

use clap::Args;
use client::{Security, shell::http};
use futures_util::future::try_join_all;
use serde::Serialize;

use super::disturbance::{Disturbance, open_loaded, while_disturbed};
use crate::{
    error::Error,
    generator::{
        args::LoadArgs,
        clock,
        report::print,
        target::{Servers, Target, tikv::TikvTarget},
        workload::Workload,
    },
};

/// The timeout for one store's full compaction.
const COMPACTION_TIMEOUT: Duration = Duration::from_secs(600);

/// Arguments of `bench compaction`.
#[derive(Clone, Debug, Args)]
pub(crate) struct CompactionArgs {
    #[command(flatten)]
    pub(crate) load: LoadArgs,
}

/// The report of `bench compaction`.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct CompactionReport {
    #[serde(flatten)]
    pub(crate) disturbance: Disturbance,
    /// The number of full compactions that each store completed.
    pub(crate) compactions: u32,
}

/// Runs `tinykv bench compaction`.
pub(crate) async fn run(
    args: CompactionArgs,
    endpoints: &[String],
    json: bool,
) -> Result<(), Error> {
    let target = open_loaded(&args.load, endpoints).await?;
    print(&measure_compaction(&target, &args.load).await?, json)
}

/// Measures writes in a baseline window, and then in a window during which all stores run
/// back-to-back full compactions.
///
/// # Errors
/// Returns `Usage` if no status address is known, or `Store` if a store does not support compaction
/// requests or fails one.
pub(crate) async fn measure_compaction(
    target: &TikvTarget,
    load: &LoadArgs,
) -> Result<CompactionReport, Error> {
    let Servers { status: stores, security, .. } = target.servers();
    if stores.is_empty() {
        return Err(Error::Usage(
            "cannot trigger compactions: no store status address is known; pass one with --status"
                .to_owned(),
        ));
    }

    let compacting = async {
        tokio::time::sleep(load.warmup).await;
        let end = clock::now() + load.seconds;
        let mut compactions = 0;
        while clock::now() < end {
            try_join_all(stores.iter().map(|store| compact(store, security))).await?;
            compactions += 1;
        }
        Ok(compactions)
    };

    let (disturbance, compactions) =
        while_disturbed(target, Workload::RawPut, load, compacting).await?;
    Ok(CompactionReport { disturbance, compactions })
}

/// Triggers a full compaction on a store and waits for it to finish.
async fn compact(status_address: &str, security: &Security) -> Result<(), Error> {
    let failed = |reason: String| Error::Store { address: status_address.to_owned(), reason };
    let response = http::send(security, status_address, "POST /compact", "", COMPACTION_TIMEOUT)
        .await
        .map_err(|error| failed(error.to_string()))?;
    if response.is_success() {
        Ok(())
    } else {
        Err(failed(format!("POST /compact: {} {}", response.status, response.body.trim())))
    }
}

impl fmt::Display for CompactionReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}\n  compactions  {} per store", self.disturbance, self.compactions)
    }
}

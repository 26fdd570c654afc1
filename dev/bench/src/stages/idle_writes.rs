//! Measures what a cluster without clients writes to its disks.

use anyhow::Context;
use bench::process::{self, ResourceUsage};
use tokio::time::sleep;

use super::{Figures, STORES, Setup, figures};

pub(super) async fn run(setup: &Setup) -> anyhow::Result<Figures> {
    let cluster = setup.cluster(STORES, &[]).await?;
    let client = cluster.client().await?;
    let mut txn = client.txn().begin().await?;
    txn.put("key", "value").await?;
    txn.commit().await?;
    drop(client);

    // With rounds of 3 s, the window includes one of an idle cluster's rare checks.
    let window = 60 * setup.seconds;
    sleep(8 * setup.seconds).await;
    let before = process::usage(&cluster.pids());
    sleep(window).await;
    let usage = ResourceUsage::between(before, process::usage(&cluster.pids()));
    let bytes = usage.and_then(|it| it.written_bytes).context("cannot read the I/O counters")?;

    let kib = bytes as f64 / 1024.0 / STORES as f64 * 60.0 / window.as_secs_f64();
    Ok(figures([("idle_writes.kib_per_minute", Some(kib))]))
}

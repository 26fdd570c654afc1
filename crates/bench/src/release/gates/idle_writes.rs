//! Measures what a cluster without clients writes to its disks.

use client::{Client, Options};
use tokio::time::sleep;

use super::{
    args::GatesArgs,
    gate::{Gate, Threshold},
    stages::Measured,
};
use crate::{
    error::Error,
    generator::{
        interrupt::unless_signalled,
        process::{self, ResourceUsage},
    },
};

const STORES: usize = 3;

pub(super) async fn run(args: &GatesArgs) -> Measured {
    unless_signalled(async {
        let cluster = args.cluster(STORES, &[]).await?;
        let client = Client::connect(cluster.endpoints(), Options::default()).await?;
        let mut txn = client.txn().begin().await?;
        txn.put("key", "value").await?;
        txn.commit().await?;
        drop(client);

        // With rounds of 3 s, the window includes one of an idle cluster's rare checks.
        let window = 60 * args.seconds;
        sleep(8 * args.seconds).await;
        let before = process::usage(&cluster.pids());
        sleep(window).await;
        let usage = ResourceUsage::between(before, process::usage(&cluster.pids()));
        let bytes = usage.and_then(|usage| usage.written_bytes);
        let bytes = bytes.ok_or_else(|| Error::Audit("cannot read the I/O counters".to_owned()))?;

        let kib = bytes as f64 / 1024.0 / STORES as f64 * 60.0 / window.as_secs_f64();
        let gate =
            Gate::new("", "idle writes: KiB per store and minute", Threshold::AtMost(100.0), kib);
        Ok(vec![gate.named("idle_writes.kib_per_minute")])
    })
    .await
}

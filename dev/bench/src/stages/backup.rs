//! Measures the latency of puts during a backup, and the throughput of a restore. The clusters have
//! a single store, so that replication does not multiply the disk writes.

use anyhow::ensure;
use bench::{args::LoadArgs, keys::KEY_BYTES, workload::Workload};
use client::Checksum;
use types::KeyRange;

use super::{Figures, Setup, figures, mb_per_s};
use crate::{
    cluster::{Cluster, backup_dir},
    disturbance::Baseline,
};

const ONE_REPLICA: [&str; 1] = ["replication.max-replicas=1"];

pub(super) async fn run(setup: &Setup) -> anyhow::Result<Figures> {
    let backup_dir = backup_dir()?;
    let dir = backup_dir.path().display().to_string();
    let load = setup.load(&format!("--value-size 4096 --keys {}", 524_288 / setup.scale_down));
    let load = LoadArgs { seconds: 3 * setup.seconds, ..load };
    let bytes = load.keys * (KEY_BYTES + load.value_size) as u64;

    let source = setup.cluster(1, &ONE_REPLICA).await?;
    let target = source.open(Workload::RawGet, &load).await?;
    let baseline = Baseline::measure(&target, Workload::RawPut, &load).await?;
    let backing_up = async {
        tokio::time::sleep(load.warmup).await;
        source.run(&["backup", &dir]).await
    };
    let (puts, backup_time) = baseline.measure_during(backing_up).await?;

    // A raw backup taken during writes is not a consistent snapshot. Take a second backup now that
    // writes have stopped, so that the original and restored checksums can be compared.
    source.run(&["backup", &dir]).await?;
    let original = checksum(&source).await?;
    drop((target, source));

    let restored = setup.cluster(1, &ONE_REPLICA).await?;
    let restore_time = restored.run(&["restore", &dir]).await?;
    ensure!(checksum(&restored).await? == original, "the restored data differs from the original");

    Ok(figures([
        ("backup.mb_per_s", Some(mb_per_s(bytes, backup_time))),
        ("backup.p99_ratio", Some(puts.p99_ratio)),
        ("backup.restore_mb_per_s", Some(mb_per_s(bytes, restore_time))),
    ]))
}

async fn checksum(cluster: &Cluster) -> client::Result<Checksum> {
    cluster.client().await?.raw().checksum(KeyRange::all()).await
}

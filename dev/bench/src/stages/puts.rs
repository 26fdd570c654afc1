//! Measures put latency relative to etcd, with three replicas on each side.

use bench::{compare::Side, workload::Workload};

use super::{Figures, STORES, Setup, figures};
use crate::etcd::{self, Reads};

pub(super) async fn run(setup: &Setup) -> anyhow::Result<Figures> {
    let cluster = setup.cluster(STORES, &[]).await?;
    let compare = async |options: &str| {
        let workload = Workload::RawPut;
        let load = setup.load(&format!("--keys 10000 {options}"));
        let ours = cluster.side("tinykv", workload, &load).await?;
        let target =
            etcd::open(&setup.launcher, STORES, Reads::Linearizable, workload, &load).await?;
        setup.compare(&ours, &Side { name: "etcd", target, workload }, &load).await
    };

    let one_client = compare("--clients 1").await?;

    // Tail latencies are only comparable at equal request rates.
    let rounds = compare("--clients 64").await?.rounds;
    let capacity = rounds.iter().map(|it| it.theirs.ops_per_s).sum::<f64>() / rounds.len() as f64;
    let half_load = compare(&format!("--rate {}", (capacity / 2.0).max(1.0))).await?;

    Ok(figures([
        ("puts.p50_ratio", one_client.p50_ratio_median),
        ("puts.p99_ratio_at_half_of_etcd", half_load.p99_ratio_median),
    ]))
}

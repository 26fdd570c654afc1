//! Measures the overhead of TLS, encryption at rest and serializability.

use bench::workload::Workload;

use super::{Figures, STORES, Setup, figures};
use crate::cluster::Cluster;

/// Compares two clusters that are identical except that one uses TLS.
pub(super) async fn tls(setup: &Setup) -> anyhow::Result<Figures> {
    let plain = setup.cluster(STORES, &[]).await?;
    let encrypted = setup.launcher.start_with_tls(STORES, plain.certificates().await?).await?;

    let workloads = [
        ("tls.gets", Workload::RawGet, "--clients 64"),
        ("tls.batched_gets", Workload::RawGet, "--clients 256 --batch 16"),
        ("tls.puts", Workload::RawPut, "--clients 64"),
        ("tls.batched_puts", Workload::RawPut, "--clients 256 --batch 16"),
    ];
    compare_with_plaintext(setup, &encrypted, &plain, &workloads).await
}

/// Compares two clusters that are identical except that one is encrypted at rest.
pub(super) async fn encryption(setup: &Setup) -> anyhow::Result<Figures> {
    let memory = "memory.limit=128MiB";
    let plain = setup.cluster(STORES, &[memory]).await?;
    let key_file = format!("security.encryption.key-file={}", plain.key_file().await?.display());
    let encrypted = setup.cluster(STORES, &[memory, &key_file]).await?;

    // The caches hold plaintext, so only the gets of a larger dataset decrypt anything.
    let large = format!("--clients 64 --value-size 2048 --keys {}", 100_000 / setup.scale_down);
    let workloads = [
        ("encryption.puts", Workload::RawPut, "--clients 64"),
        ("encryption.uncached_gets", Workload::RawGet, &large),
    ];
    compare_with_plaintext(setup, &encrypted, &plain, &workloads).await
}

/// Compares uncontended transactions that read four keys and write another one.
pub(super) async fn serializable(setup: &Setup) -> anyhow::Result<Figures> {
    let cluster = setup.cluster(STORES, &[]).await?;
    let keys = 100_000 / setup.scale_down;
    let options = format!("--clients 64 --keys {keys} --keys-per-txn 5 --writes-per-txn 1");
    let load = setup.load(&format!("{options} --serializable"));

    let workload = Workload::TxnMixed;
    let ours = cluster.side("serializable", workload, &load).await?;
    let theirs = cluster.side("snapshot isolation", workload, &setup.load(&options)).await?;
    let comparison = setup.compare(&ours, &theirs, &load).await?;
    Ok(figures([
        ("serializable.throughput_ratio", comparison.ratio_median),
        ("serializable.cpu_ratio", comparison.cpu_ratio_median),
    ]))
}

/// Returns the throughput ratio of each workload, which has a name and options.
async fn compare_with_plaintext(
    setup: &Setup,
    encrypted: &Cluster,
    plain: &Cluster,
    workloads: &[(&str, Workload, &str)],
) -> anyhow::Result<Figures> {
    let mut figures = Figures::new();
    for &(name, workload, options) in workloads {
        let load = setup.load(options);
        let ours = encrypted.side("encrypted", workload, &load).await?;
        let theirs = plain.side("plaintext", workload, &load).await?;
        let comparison = setup.compare(&ours, &theirs, &load).await?;
        figures.insert(format!("{name}.throughput_ratio"), comparison.ratio_median);
    }
    Ok(figures)
}

//! The stages that measure the overhead of TLS, encryption at rest, serializability and backups.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use client::{CallOptions, Client, Options};
use types::KeyRange;

use super::{
    args::GatesArgs,
    gate::{Gate, Threshold},
    stages::{Measured, STORES, or_nan, summary, throughput_gate},
};
use crate::{
    error::Error,
    generator::{
        args::{LoadArgs, TargetName},
        clock, compare,
        disk::measure_disk,
        interrupt::unless_signalled,
        keys::KEY_BYTES,
        open::{open, open_cluster},
        run::generator,
        target::Target,
        workload::Workload,
    },
    release::{
        cluster::{Cluster, tinykv},
        disturbance::while_disturbed,
    },
};

/// The workloads on which encryption is compared with plaintext: name, label, type and options.
const RAW_WORKLOADS: [(&str, &str, Workload, &str); 4] = [
    ("gets", "gets, 64 clients", Workload::RawGet, "--clients 64"),
    ("batched_gets", "batched gets, 256 clients", Workload::RawGet, "--clients 256 --batch 16"),
    ("puts", "puts, 64 clients", Workload::RawPut, "--clients 64"),
    ("batched_puts", "batched puts, 256 clients", Workload::RawPut, "--clients 256 --batch 16"),
];

/// Compares two clusters that are identical except that one uses TLS.
pub(super) async fn tls(args: &GatesArgs) -> Measured {
    let plain = unless_signalled(args.cluster(STORES, &[])).await?;
    let files = plain.certificates().await?;
    let encrypted = unless_signalled(args.cluster_with(STORES, &[], Some(files))).await?;

    let mut gates = Vec::new();
    for (name, what, workload, line) in RAW_WORKLOADS {
        let load = args.load(line);
        let comparison = compare(args, workload, (&encrypted, &load), (&plain, &load)).await?;
        let what = format!("TLS, {what}: throughput relative to plaintext");
        gates.push(cost_gate(&format!("tls.{name}"), &what, 0.85, &comparison));
    }
    Ok(gates)
}

/// Compares two clusters that are identical except that one is encrypted at rest.
pub(super) async fn encryption(args: &GatesArgs) -> Measured {
    let memory = "memory.limit=128MiB";
    let plain = unless_signalled(args.cluster(STORES, &[memory])).await?;
    let key_file = format!("security.encryption.key-file={}", plain.key_file().await?.display());
    let encrypted = unless_signalled(args.cluster(STORES, &[memory, &key_file])).await?;

    // The caches hold plaintext, so only the gets of a larger dataset decrypt anything.
    let large = format!("--clients 64 --value-size 2048 --keys {}", 100_000 / args.scale_down);
    let uncached =
        ("uncached_gets", "gets of 200 MB, 64 clients", Workload::RawGet, large.as_str());

    let mut gates = Vec::new();
    for (name, what, workload, line) in RAW_WORKLOADS.into_iter().chain([uncached]) {
        let load = args.load(line);
        let comparison = compare(args, workload, (&encrypted, &load), (&plain, &load)).await?;
        let what = format!("encryption at rest, {what}: throughput relative to plaintext");
        gates.push(cost_gate(&format!("encryption.{name}"), &what, 0.9, &comparison));
    }
    Ok(gates)
}

/// Compares uncontended transactions that read four keys and write another one.
pub(super) async fn serializable(args: &GatesArgs) -> Measured {
    let cluster = unless_signalled(args.cluster(STORES, &[])).await?;
    let keys = 100_000 / args.scale_down;
    let line = format!("--clients 64 --keys {keys} --keys-per-txn 5 --writes-per-txn 1");
    let serializable = (&cluster, &args.load(&format!("{line} --serializable")));
    let snapshot = (&cluster, &args.load(&line));

    let comparison = compare(args, Workload::TxnMixed, serializable, snapshot).await?;
    let what = "serializable transactions, 64 clients: throughput relative to snapshot isolation";
    Ok(vec![cost_gate("serializable", what, 0.5, &comparison)])
}

/// Runs a workload in alternating rounds on two clusters, or with two sets of options.
async fn compare(
    args: &GatesArgs,
    workload: Workload,
    ours: (&Cluster, &LoadArgs),
    baseline: (&Cluster, &LoadArgs),
) -> Result<compare::Comparison, Error> {
    let target = async |(cluster, load): (&Cluster, &LoadArgs)| {
        let load = LoadArgs { security: cluster.security().clone(), ..load.clone() };
        open(TargetName::Tinykv, workload, &load, &cluster.endpoints()).await
    };
    let load = ours.1;
    let ours = unless_signalled(target(ours)).await?;
    let baseline = unless_signalled(target(baseline)).await?;

    let generate = |target: &dyn Target| generator(workload, load, target);
    let plan = load.plan(load.warmup);
    let rounds = compare::run(&*ours, &*baseline, generate, plan, args.rounds).await?;
    Ok(summary(load, rounds))
}

fn cost_gate(name: &str, what: &str, ratio_min: f64, comparison: &compare::Comparison) -> Gate {
    let gate = throughput_gate("", what, Threshold::AtLeast(ratio_min), comparison);
    let cpu_ratio = or_nan(comparison.cpu_ratio_median);
    let note = format!("{}; CPU ratio {cpu_ratio:.2}", gate.note);
    gate.named(&format!("{name}.throughput_ratio"))
        .with_figure(&format!("{name}.cpu_ratio"), cpu_ratio)
        .with_note(note)
}

/// Measures the latency of puts during a backup and the throughput of a restore. Uses a single
/// store, so that replication does not multiply the disk writes.
pub(super) async fn backup(args: &GatesArgs) -> Measured {
    const ONE: [&str; 1] = ["replication.max-replicas=1"];
    let backup_dir = TmpfsDir::create()?;
    let dir = backup_dir.0.display().to_string();
    let cluster = unless_signalled(args.cluster(1, &ONE)).await?;
    let load = args.load(&format!("--value-size 4096 --keys {}", 524_288 / args.scale_down));
    let load = LoadArgs { seconds: 3 * args.seconds, ..load };
    let target = open_cluster(&load, &cluster.endpoints()).await?;
    unless_signalled(target.load(load.seed)).await?;
    let bytes = load.keys * (KEY_BYTES + load.value_size) as u64;
    let mb_per_s = |took: Duration| bytes as f64 / 1e6 / took.as_secs_f64();

    let backing_up = async {
        tokio::time::sleep(load.warmup).await;
        timed(&cluster, &["backup", &dir]).await
    };
    let (during_backup, took) =
        while_disturbed(&target, Workload::RawPut, &load, backing_up).await?;
    let note = format!(
        "{:.1} ms vs {:.1} ms baseline; {:.0} MB/s",
        during_backup.disturbed.p99_us as f64 / 1e3,
        during_backup.quiet.p99_us as f64 / 1e3,
        mb_per_s(took)
    );
    // A raw backup taken during writes is not a consistent snapshot. Take a second backup now that
    // writes have stopped, so that the original and restored checksums can be compared.
    timed(&cluster, &["backup", &dir]).await?;
    let before = checksum(&cluster).await?;
    drop((target, cluster));

    let disk = measure_disk(args.data_dir.as_deref(), args.seconds).await?.mb_per_s;
    let cluster = unless_signalled(args.cluster(1, &ONE)).await?;
    let restored = mb_per_s(timed(&cluster, &["restore", &dir]).await?);
    if checksum(&cluster).await? != before {
        return Err(Error::Audit(
            "the restored cluster's checksum differs from the original".to_owned(),
        ));
    }
    let what = "puts during a backup: p99 relative to baseline";
    let restore_label = "restore: throughput relative to disk bandwidth";
    Ok(vec![
        Gate::new("", what, Threshold::AtMost(2.0), during_backup.p99_ratio)
            .named("backup.p99_ratio")
            .with_figure("backup.mb_per_s", mb_per_s(took))
            .with_note(note),
        Gate::new("", restore_label, Threshold::AtLeast(0.5), restored / disk)
            .with_figure("backup.restore_mb_per_s", restored)
            .with_note(format!("restore {restored:.0} MB/s, disk {disk:.0} MB/s")),
    ])
}

/// Runs a `tinykv` subcommand against the cluster and returns its duration.
async fn timed(cluster: &Cluster, command: &[&str]) -> Result<Duration, Error> {
    let started = clock::now();
    let [endpoint] = cluster.endpoints();
    unless_signalled(tinykv(&[command, &["--endpoints", &endpoint]].concat())).await?;
    Ok(clock::now() - started)
}

/// Returns the checksum of all raw key-value pairs in the cluster.
async fn checksum(cluster: &Cluster) -> Result<client::Checksum, Error> {
    let call = CallOptions { timeout: Duration::from_secs(120), ..CallOptions::default() };
    let options = Options { call, ..Options::default() };
    let client = Client::connect(cluster.endpoints(), options).await?;
    Ok(client.raw().checksum(KeyRange::all()).await?)
}

/// A temporary directory on tmpfs, deleted on drop. Backups are written to tmpfs so that they do
/// not compete with the store for the disk.
pub(super) struct TmpfsDir(pub(super) PathBuf);

impl TmpfsDir {
    pub(super) fn create() -> Result<TmpfsDir, Error> {
        let name = format!("tinykv-bench-{}", std::process::id());
        let path = Path::new("/dev/shm").join(name);
        match fs::create_dir(&path) {
            Ok(()) => Ok(TmpfsDir(path)),
            Err(source) => Err(Error::File { path, source }),
        }
    }
}

impl Drop for TmpfsDir {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

//! Measures the consumers of the change feed: the latency of a watch, and the lag and the cost of a
//! continuous backup.

use std::{collections::HashMap, time::Duration};

use client::{Client, Watch, WatchEvent, WatchOptions};
use tokio::time::{sleep, timeout};
use types::{Bytes, KeyMode, TimeStamp};

use super::{
    args::GatesArgs,
    costs::TmpfsDir,
    gate::{Gate, Threshold},
    stages::{Measured, STORES, summary, throughput_gate},
};
use crate::{
    error::Error,
    generator::{
        args::{LoadArgs, TargetName},
        clock,
        compare::Round,
        interrupt::unless_signalled,
        measure::measure,
        open::open,
        process::{self, ResourceUsage},
        progress::Progress,
        report::WindowStats,
        run::generator,
        target::Target,
        workload::Workload,
    },
    release::{cluster::Cluster, disturbance::stats_unless_interrupted},
};

/// The pause between the commits that the watch observes.
const COMMIT_PAUSE: Duration = Duration::from_millis(5);

/// The number of distinct region boundaries under the watched prefix.
const BOUNDARIES: u64 = 10_000;

/// The interval between samples of the backup's checkpoint.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);

/// How long the watch or the backup may take to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) async fn run(args: &GatesArgs) -> Measured {
    let mut gates = vec![unless_signalled(watch_latency(args)).await?];
    gates.extend(unless_signalled(continuous_backup(args)).await?);
    Ok(gates)
}

async fn start_cluster(args: &GatesArgs) -> Result<(Cluster, Client), Error> {
    let cluster = args.cluster(STORES, &["storage.key-mode=txn"]).await?;
    let client = Client::connect(cluster.endpoints(), client::Options::default()).await?;
    Ok((cluster, client))
}

pub(super) async fn run_watches(args: &GatesArgs) -> Measured {
    unless_signalled(watches(args)).await
}

/// Measures watches on one cluster, whose watched prefix gets more and more regions.
async fn watches(args: &GatesArgs) -> Measured {
    let (cluster, client) = start_cluster(args).await?;
    let mut gates = Vec::new();
    for (regions, p50_max) in [(1, 5.0), (20, 250.0), (1_000, 250.0)] {
        split(args, &client, regions).await?;
        let latencies = latencies_ms(args, &client).await?;
        let what = format!("commit to watcher, {regions} regions: p50 in ms");
        let gate = Gate::new("", what, Threshold::AtMost(p50_max), percentile(&latencies, 50))
            .named(&format!("watches.p50_ms_{regions}_regions"));
        gates.push(gate.with_note(format!("p99 {:.0} ms", percentile(&latencies, 99))));
    }
    let small_start = start_cpu(&cluster).await?;

    // The baseline comes last, so that leftover work cannot make the watch look cheaper.
    split(args, &client, 5_000).await?;
    let mut watch = open_watch(&client).await?;
    let consume = async {
        while watch.next().await?.is_some() {}
        Ok::<_, Error>(())
    };
    let watched = tokio::select! {
        cores = idle_cores(args, &cluster) => cores?,
        Err(error) = consume => return Err(error),
    };
    drop(watch);
    let baseline = idle_cores(args, &cluster).await?;
    let what = "idle watch, 5000 regions: added cores of client and servers";
    let gate = Gate::new("", what, Threshold::AtMost(0.02), watched - baseline)
        .named("watches.idle_cores");
    gates.push(gate.with_note(format!("{watched:.3} with the watch, {baseline:.3} without")));

    split(args, &client, BOUNDARIES).await?;
    let large_start = start_cpu(&cluster).await?;
    let what = "watch start, 10000 regions: client CPU relative to 1000";
    let gate =
        Gate::new("", what, Threshold::AtMost(15.0), large_start.div_duration_f64(small_start));
    gates.push(gate.with_note(format!("{large_start:.0?} and {small_start:.0?}")));
    Ok(gates)
}

/// Divides the watched prefix evenly, and lets the new regions settle.
async fn split(args: &GatesArgs, client: &Client, regions: u64) -> Result<(), Error> {
    let regions = regions.div_ceil(args.scale_down);
    let key = |n| Bytes::from(format!("watched/{:04}", n * BOUNDARIES / regions));
    let keys: Vec<_> = (1..regions).map(|n| client.txn_layout().region_key(&key(n))).collect();

    let deadline = clock::now() + CATCH_UP_TIMEOUT;
    for batch in keys.chunks(500) {
        while client.split_regions(batch).await? < 100 {
            if clock::now() > deadline {
                return Err(Error::Audit(format!("cannot split into {regions} regions")));
            }
        }
    }
    sleep(args.seconds).await;
    Ok(())
}

async fn open_watch(client: &Client) -> Result<Watch, Error> {
    let mut options = WatchOptions::prefix("watched/");
    options.key_mode = Some(KeyMode::Txn);
    Ok(client.watch(options).await?)
}

/// Returns the CPU time that a client without cached routes needs to open a watch.
async fn start_cpu(cluster: &Cluster) -> Result<Duration, Error> {
    let client = Client::connect(cluster.endpoints(), client::Options::default()).await?;
    let before = runtime::platform::cpu_time();
    open_watch(&client).await?;
    Ok(runtime::platform::cpu_time() - before)
}

/// Returns the cores that this process and the cluster use once the leaders have stopped moving.
async fn idle_cores(args: &GatesArgs, cluster: &Cluster) -> Result<f64, Error> {
    let deadline = clock::now() + CATCH_UP_TIMEOUT;
    loop {
        let leaders = cluster.pd().leader_counts().await?;
        sleep(2 * args.seconds).await;
        if cluster.pd().leader_counts().await? == leaders || clock::now() > deadline {
            break;
        }
    }

    let pids = [cluster.pids(), vec![std::process::id()]].concat();
    let window = 5 * args.seconds;
    let before = process::usage(&pids);
    sleep(window).await;
    let usage = ResourceUsage::between(before, process::usage(&pids));
    let usage = usage.ok_or_else(|| Error::Audit("cannot read the CPU times".to_owned()))?;
    Ok(usage.cpu.div_duration_f64(window))
}

async fn watch_latency(args: &GatesArgs) -> Result<Gate, Error> {
    let (_cluster, client) = start_cluster(args).await?;
    let latencies = latencies_ms(args, &client).await?;
    let note = format!("p50 {:.0} ms; {} commits", percentile(&latencies, 50), latencies.len());
    let what = "commit to watcher: p99 in ms";
    Ok(Gate::new("", what, Threshold::AtMost(200.0), percentile(&latencies, 99)).with_note(note))
}

fn percentile(sorted: &[f64], percent: usize) -> f64 {
    sorted[sorted.len() * percent / 100]
}

/// Returns the sorted times from the start of a commit until a watch delivers it.
async fn latencies_ms(args: &GatesArgs, client: &Client) -> Result<Vec<f64>, Error> {
    let commits = (2 * args.seconds).div_duration_f64(COMMIT_PAUSE) as usize + 1;
    let mut watch = open_watch(client).await?;

    let write = async {
        let mut sent = Vec::new();
        for n in 0..commits {
            // The prime stride spreads the commits over the regions.
            let key = Bytes::from(format!("watched/{:04}/{n}", n as u64 * 7919 % BOUNDARIES));
            let mut txn = client.txn().begin().await?;
            txn.put(key.clone(), "value").await?;
            sent.push((key, clock::now()));
            txn.commit().await?;
            sleep(COMMIT_PAUSE).await;
        }
        Ok::<_, Error>(sent)
    };
    let read = async {
        let mut received = HashMap::new();
        let mut last_put = clock::now();
        while received.len() < commits {
            if let Some(WatchEvent::Put { key, .. }) = watch.next().await? {
                last_put = clock::now();
                received.insert(key, last_put);
            } else if clock::now() > last_put + CATCH_UP_TIMEOUT {
                return Err(Error::Audit("the watch has missed a commit".to_owned()));
            }
        }
        Ok(received)
    };
    let (sent, received) = tokio::try_join!(write, read)?;

    let mut latencies: Vec<Duration> = sent.iter().map(|(key, at)| received[key] - *at).collect();
    latencies.sort_unstable();
    Ok(latencies.iter().map(|latency| latency.as_secs_f64() * 1e3).collect())
}

/// Alternates between two clusters, one of which has a continuous backup. One cluster would not do,
/// because its stores keep their logs for minutes after a backup has stopped.
async fn continuous_backup(args: &GatesArgs) -> Measured {
    let dir = TmpfsDir::create()?;
    let (baseline, _) = start_cluster(args).await?;
    let (mut cluster, client) = start_cluster(args).await?;
    cluster.spawn(&["backup", &dir.0.display().to_string(), "--follow"])?;
    let mut backup = Backup { cluster, client, lag_max_ms: 0 };

    // By default, a window is longer than the interval between two segments.
    let load = args.load("--clients 64");
    let load = LoadArgs { warmup: args.seconds, seconds: 4 * args.seconds, ..load };
    let target = async |cluster: &Cluster| {
        open(TargetName::Tinykv, Workload::TxnWrite, &load, &cluster.endpoints()).await
    };
    let with_backup = target(&backup.cluster).await?;
    let without_backup = target(&baseline).await?;
    backup.catch_up().await?;

    let mut rounds = Vec::new();
    for round in 1..=args.rounds {
        let theirs = measure_writes(&*without_backup, &load).await?;
        let ours = tokio::select! {
            stats = measure_writes(&*with_backup, &load) => stats?,
            Err(error) = backup.sample_until(TimeStamp::MAX) => return Err(error),
        };
        // The backup's backlog must not slow down the next baseline.
        backup.catch_up().await?;
        rounds.push(Round::new(round, ours, theirs));
    }

    let lag = "continuous backup: largest checkpoint lag in seconds";
    let cost = "transactions, continuous backup: throughput relative to baseline";
    Ok(vec![
        Gate::new("", lag, Threshold::AtMost(20.0), backup.lag_max_ms as f64 / 1e3)
            .named("changes.lag_s"),
        throughput_gate("", cost, Threshold::AtLeast(0.9), &summary(&load, rounds))
            .named("changes.throughput_ratio"),
    ])
}

async fn measure_writes(target: &dyn Target, load: &LoadArgs) -> Result<WindowStats, Error> {
    let generator = generator(Workload::TxnWrite, load, target);
    let progress = Progress::new("transactions");
    stats_unless_interrupted(measure(target, generator, &load.plan(load.warmup), &progress).await?)
}

/// A cluster with a continuous backup.
struct Backup {
    cluster: Cluster,
    client: Client,
    lag_max_ms: u64,
}

impl Backup {
    async fn catch_up(&mut self) -> Result<(), Error> {
        let now = self.client.timestamp().await?;
        timeout(CATCH_UP_TIMEOUT, self.sample_until(now)).await.map_err(|_| Error::NotReady {
            program: "the continuous backup",
            seconds: CATCH_UP_TIMEOUT.as_secs(),
            reason: "its checkpoint has not caught up".to_owned(),
        })?
    }

    /// Samples the lag until the checkpoint has reached `target`.
    async fn sample_until(&mut self, target: TimeStamp) -> Result<(), Error> {
        loop {
            self.cluster.check_spawned()?;
            if let Some(checkpoint) = self.cluster.pd().backup_checkpoint().await? {
                let now = self.client.timestamp().await?;
                let lag_ms = now.physical_ms().saturating_sub(checkpoint.physical_ms());
                self.lag_max_ms = self.lag_max_ms.max(lag_ms);
                if checkpoint >= target {
                    return Ok(());
                }
            }
            sleep(SAMPLE_INTERVAL).await;
        }
    }
}

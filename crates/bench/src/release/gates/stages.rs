//! Defines the cluster, load and gates of each stage.
//!
//! Loads are written as command-line options for `bench raw-put` or `bench compare`, so that each
//! measurement can be reproduced on its own.

use super::{
    args::GatesArgs,
    first_read,
    gate::{Gate, Threshold},
};
use crate::{
    error::Error,
    generator::{
        args::{BaselineName, CompareArgs, LoadArgs},
        compare::{self, BaselineInfo, Comparison, Round},
        disk::measure_disk,
        interrupt::unless_signalled,
        measure::measure,
        open::{open_cluster, open_gets},
        progress::Progress,
        report::{RunParams, WindowStats},
        run::{generator, run_comparison},
        target::Target,
        workload::Workload,
    },
    release::{
        aggregates::{AggregatesArgs, measure_aggregates},
        cluster::Cluster,
        compaction::measure_compaction,
        disturbance::{Disturbance, stats_unless_interrupted},
        idle::{self, IdleArgs},
        neighbors::{NeighborsArgs, measure_neighbors},
        regions::{open_split, round_robin_puts},
        replica::{ReplicaReport, measure_replica, move_replica},
    },
};

/// The default number of stores in a cluster.
pub(super) const STORES: usize = 3;

/// Settings that prevent splits by size and by load, so that the whole dataset stays in one region.
const LARGE_REGIONS: [&str; 6] = [
    "coprocessor.region-max-size=64GiB",
    "coprocessor.region-split-size=32GiB",
    "coprocessor.region-max-keys=1000000000",
    "coprocessor.region-split-keys=500000000",
    "split.qps-threshold=0",
    "split.byte-threshold=0",
];

pub(super) type Measured = Result<Vec<Gate>, Error>;

/// The options added to every comparison with etcd.
const ETCD: &str = "--members 3 --keys 10000";

/// Measures get throughput relative to etcd (gates G4 and G5).
pub(super) async fn gets(args: &GatesArgs) -> Measured {
    let cluster = unless_signalled(args.cluster(STORES, &[])).await?;
    let gets = async |line: &str| compare_with_etcd(args, &cluster, Workload::RawGet, line).await;
    let linearizable = gets("--clients 64").await?;
    let stale = gets("--clients 256 --batch 16 --stale-reads").await?;

    Ok(vec![
        throughput_gate(
            "G4",
            "gets, 64 clients: throughput relative to etcd",
            Threshold::AtLeast(2.5),
            &linearizable,
        ),
        throughput_gate(
            "G5",
            "batched gets, 256 clients: throughput relative to etcd stale reads",
            Threshold::AtLeast(10.0),
            &stale,
        ),
    ])
}

/// Measures put throughput, CPU cost and latency relative to etcd (gates G6 to G10).
pub(super) async fn puts(args: &GatesArgs) -> Measured {
    let cluster = unless_signalled(args.cluster(STORES, &[])).await?;
    let puts = async |line: &str| compare_with_etcd(args, &cluster, Workload::RawPut, line).await;
    let many = puts("--clients 64").await?;
    let batched = puts("--clients 256 --batch 16").await?;
    let one = puts("--clients 1").await?;

    let mut gates = vec![
        throughput_gate(
            "G6",
            "puts, 64 clients: throughput relative to etcd",
            Threshold::AtLeast(2.5),
            &many,
        ),
        Gate::new(
            "G7",
            "puts, 64 clients: CPU per put relative to etcd",
            Threshold::AtMost(0.4),
            or_nan(many.cpu_ratio_median),
        ),
        throughput_gate(
            "G8",
            "batched puts, 256 clients: throughput relative to etcd unary puts",
            Threshold::AtLeast(6.0),
            &batched,
        ),
        Gate::new(
            "G9",
            "puts, 1 client: p50 relative to etcd",
            Threshold::AtMost(0.75),
            or_nan(one.p50_ratio_median),
        )
        .named("puts.p50_ratio"),
    ];

    // Compare tail latency at equal request rates.
    for (system, capacity) in [
        ("etcd", mean(&many, |round| round.theirs.ops_per_s)),
        ("tinykv", mean(&many, |round| round.ours.ops_per_s)),
    ] {
        let at_rate = puts(&format!("--clients 64 --rate {:.0}", capacity / 2.0)).await?;
        let what = format!("puts at half of {system}'s capacity: p99 relative to etcd");
        let p99 = |stats: fn(&Round) -> &WindowStats| {
            mean(&at_rate, |round| stats(round).p99_us as f64) / 1e3
        };
        let ours = p99(|round| &round.ours);
        let theirs = p99(|round| &round.theirs);
        let note =
            format!("at {:.0} ops/s: tinykv {ours:.1} ms, etcd {theirs:.1} ms", capacity / 2.0);
        let name = format!("puts.p99_ratio_at_half_of_{system}");
        let ratio = or_nan(at_rate.p99_ratio_median);
        gates.push(
            Gate::new("G10", what, Threshold::AtMost(0.5), ratio).named(&name).with_note(note),
        );
    }
    Ok(gates)
}

/// Measures fsyncs per put, and compares throughput and CPU cost on many regions with a single
/// region (gates G12, G16 and G19).
pub(super) async fn regions(args: &GatesArgs) -> Measured {
    let one = unless_signalled(args.cluster(STORES, &[])).await?;
    let mut gates = Vec::new();
    for (clients, threshold) in [(1, 1.0), (64, 0.15), (256, 0.05)] {
        let load = args.load(&format!("--clients {clients}"));
        let stats = measure_puts(&one, &load).await?;
        let syncs = or_nan(stats.syncs_per_put) / STORES as f64;
        let what = format!("fsyncs per put per replica, {clients} clients");
        gates.push(Gate::new("G12", what, Threshold::AtMost(threshold), syncs));
    }

    let many = unless_signalled(args.cluster(STORES, &[])).await?;
    let load = args.load("--clients 256");
    let max_regions = 10_000 / args.scale_down;
    let one = open_cluster(&load, &one.endpoints()).await?;
    for (regions, min_throughput, max_cpu) in
        [(1_000 / args.scale_down, 0.9, None), (max_regions, 0.7, Some(2.0))]
    {
        let many = unless_signalled(open_split(&load, &many.endpoints(), regions)).await?;
        // Write the same keys in the same order to both clusters.
        let generate = |target: &dyn Target| round_robin_puts(target, &load, max_regions);
        let plan = load.plan(load.warmup);
        let rounds = compare::run(&many, &one, generate, plan, args.rounds).await?;
        let comparison = summary(&load, rounds);

        let what = format!("{} regions: throughput relative to one region", many.routes().count());
        gates.push(throughput_gate("G16", &what, Threshold::AtLeast(min_throughput), &comparison));
        let what = format!("{} regions: CPU per put relative to one region", many.routes().count());
        let threshold = max_cpu.map_or(Threshold::None, Threshold::AtMost);
        let cpu = comparison.cpu_ratio_median;
        gates.push(Gate::new("G19", what, threshold, or_nan(cpu)));
    }
    Ok(gates)
}

/// Measures CPU usage, memory usage and restart time with many idle regions (gates G17, G18 and
/// G26).
pub(super) async fn idle(args: &GatesArgs) -> Measured {
    let mut cluster = unless_signalled(args.cluster(STORES, &[])).await?;
    let regions = 10_000 / args.scale_down;
    let security = client::Security::default();
    let idle = IdleArgs { regions: Some(regions), seconds: 10 * args.seconds, security };
    let report = unless_signalled(idle::measure(&idle, &cluster.endpoints())).await?;
    let cpu = report.idle.cpu_percent;
    let note = format!(
        "{:.1}% with one region; splits took {:.1} s",
        report.before.map_or(f64::NAN, |before| before.cpu_percent),
        or_nan(report.split_seconds)
    );
    let kib = or_nan(report.bytes_per_replica) / 1024.0;

    let load = args.load(&format!("--keys {regions}"));
    let target = open_cluster(&load, &cluster.endpoints()).await?;
    unless_signalled(target.load(load.seed)).await?;
    drop(target);
    let start = restart(&mut cluster, &load, &format!("{regions} regions"))
        .await?
        .named("idle.first_read_s");
    let what = format!("{regions} idle regions: % of one CPU, all stores combined");
    Ok(vec![
        Gate::new("G17", what, Threshold::AtMost(5.0), cpu)
            .named("idle.cpu_percent")
            .with_note(note),
        Gate::new("G18", "idle regions: KiB of memory per replica", Threshold::AtMost(4.0), kib)
            .named("idle.kib_per_replica"),
        start,
    ])
}

/// Measures put latency during compaction, and restart time with 1 GiB of data (gates G20 and G26).
pub(super) async fn data(args: &GatesArgs) -> Measured {
    let mut cluster = unless_signalled(args.cluster(STORES, &[])).await?;
    let stored = args.load(&format!("--value-size 16384 --keys {}", 65_536 / args.scale_down));
    let target = unless_signalled(open_split(&stored, &cluster.endpoints(), 32)).await?;
    unless_signalled(target.load(stored.seed)).await?;
    drop(target);

    let load = LoadArgs { seconds: 3 * args.seconds, ..args.load("--clients 64") };
    let target = open_cluster(&load, &cluster.endpoints()).await?;
    let report = measure_compaction(&target, &load).await?;
    drop(target);

    let disturbance = &report.disturbance;
    let note = format!(
        "{:.1} ms vs {:.1} ms baseline; {} compactions",
        disturbance.disturbed.p99_us as f64 / 1e3,
        disturbance.quiet.p99_us as f64 / 1e3,
        report.compactions
    );
    let log = cluster.disk_bytes("raft") as f64 / STORES as f64 / f64::from(1 << 30);
    let start =
        restart(&mut cluster, &stored, &format!("1 GiB of data, {log:.2} GiB of Raft log")).await?;

    let what = "puts during compaction: p99 relative to baseline";
    let ratio = disturbance.p99_ratio;
    let worst = "puts during compaction: worst second relative to request rate";
    Ok(vec![
        Gate::new("G20", what, Threshold::AtMost(3.0), ratio).with_note(note),
        Gate::new("G20", worst, Threshold::AtLeast(0.6), disturbance.worst_second),
        start,
    ])
}

/// Measures the speed of a replica move and its effect on put latency (gate G27).
pub(super) async fn replica(args: &GatesArgs) -> Measured {
    let limited = replica_move(args, &[]).await?;
    let unlimited = replica_move(args, &["server.snap-io-max-bytes-per-sec=0"]).await?;
    let disk = measure_disk(args.data_dir.as_deref(), args.seconds).await?;

    let speed = |id, what: &str, threshold, report: &ReplicaReport| {
        let note =
            format!("{:.0} MB in {:.1} s", report.bytes as f64 / 1e6, report.replica_seconds);
        Gate::new(id, what, threshold, report.mb_per_s).with_note(note)
    };
    let latency = |id, what: &str, threshold, report: &ReplicaReport| {
        let quiet = report.disturbance.quiet.p99_us as f64 / 1e3;
        let disturbed = report.disturbance.disturbed.p99_us as f64 / 1e3;
        let what = format!("puts during {what}: p99 relative to baseline");
        Gate::new(id, what, threshold, report.disturbance.p99_ratio)
            .with_note(format!("{disturbed:.1} ms vs {quiet:.1} ms baseline"))
    };
    Ok(vec![
        speed("G27", "unthrottled replica move: MB/s", Threshold::AtLeast(150.0), &unlimited),
        latency("G27", "replica move", Threshold::AtMost(3.0), &limited).named("replica.p99_ratio"),
        speed("", "replica move: MB/s", Threshold::None, &limited).named("replica.mb_per_s"),
        latency("", "unthrottled move", Threshold::None, &unlimited),
        Gate::new("", "disk bandwidth for a large write: MB/s", Threshold::None, disk.mb_per_s),
        Gate::new(
            "",
            "fsyncs during a large write: p99 relative to idle disk",
            Threshold::None,
            disk.p99_ratio(),
        ),
    ])
}

/// Measures the speed of a replica move between distant stores.
pub(super) async fn distance(args: &GatesArgs) -> Measured {
    let mut cluster = unless_signalled(args.cluster(STORES + 1, &LARGE_REGIONS)).await?;
    let keys = 262_144 / args.scale_down;
    let load = args.load(&format!("--value-size 4096 --keys {keys}"));
    let target = open_cluster(&load, &cluster.endpoints()).await?;
    unless_signalled(target.load(load.seed)).await?;

    // Loading is faster without the delay. The pause lets the restarted stores elect a leader.
    unless_signalled(cluster.delay_stores(std::time::Duration::from_millis(100))).await?;
    tokio::time::sleep(std::time::Duration::from_secs(10)).await;
    let route = target.routes().find(&target.dataset().key(0));
    let region = route.map_or(0, |route| route.context.region_id);
    let took = unless_signalled(move_replica(&cluster.pd(), region)).await?;

    let mb_per_s = keys as f64 * 4096.0 / 1e6 / took.as_secs_f64();
    let what = "replica move at a 100 ms round trip: MB/s";
    Ok(vec![Gate::new("", what, Threshold::AtLeast(50.0), mb_per_s)])
}

/// Moves a 1 GiB replica in a new cluster with these additional settings.
async fn replica_move(args: &GatesArgs, settings: &[&str]) -> Result<ReplicaReport, Error> {
    let settings = [&LARGE_REGIONS, settings].concat();
    let cluster = unless_signalled(args.cluster(STORES + 1, &settings)).await?;
    let load = args.load(&format!("--value-size 4096 --keys {}", 262_144 / args.scale_down));
    let load = LoadArgs { seconds: 3 * args.seconds, ..load };
    let target = open_cluster(&load, &cluster.endpoints()).await?;
    unless_signalled(target.load(load.seed)).await?;
    measure_replica(&target, &cluster.pd(), &load).await
}

/// Measures transactional writes (gates G23 and G24) and snapshot reads.
pub(super) async fn txns(args: &GatesArgs) -> Measured {
    // API V2 allows raw and transactional data in the same cluster.
    let api = ["storage.api=v2"];
    let cluster = unless_signalled(args.cluster(STORES, &api)).await?;
    let one_key = compare_with_etcd(args, &cluster, Workload::TxnWrite, "--clients 64").await?;
    let writes = async |line: &str| {
        let line = format!("--clients 64 --keys-per-txn 2 --across-regions 2 {line}");
        compare_with(args, &cluster, BaselineName::RawPut, Workload::TxnWrite, &line).await
    };
    let two_regions = writes("").await?;
    let two_regions_batched = writes("--batch 16").await?;
    drop(cluster);

    let single_replica = [api[0], "replication.max-replicas=1"];
    let one = unless_signalled(args.cluster(1, &single_replica)).await?;
    let reads = async |line: &str| {
        compare_with(args, &one, BaselineName::Echo, Workload::TxnRead, line).await
    };
    let unary = reads("--clients 64").await?;
    let batched = reads("--clients 256 --batch 16").await?;

    let get = mean(&batched, |round| or_nan(round.ours.server_cpu_us_per_op));
    let call = mean(&unary, |round| or_nan(round.theirs.server_cpu_us_per_op));
    Ok(vec![
        throughput_gate(
            "G23",
            "single-key transactions: throughput relative to etcd",
            Threshold::AtLeast(1.5),
            &one_key,
        ),
        cpu_gate(
            "G24",
            "2-key, 2-region transactions: CPU relative to a raw put",
            Threshold::AtMost(5.0),
            &two_regions,
        ),
        cpu_gate(
            "",
            "batched 2-key, 2-region transactions: CPU relative to a raw put",
            Threshold::None,
            &two_regions_batched,
        ),
        throughput_gate(
            "",
            "KvGet, 64 clients: throughput relative to the echo server",
            Threshold::AtLeast(0.6),
            &unary,
        ),
        Gate::new("", "batched KvGet, 256 clients: µs of CPU per get", Threshold::AtMost(8.0), get)
            .with_note(format!("echo server unary call: {call:.0} µs (the target assumes 15 µs)")),
    ])
}

/// Measures the CPU cost of SQL point queries, and KvGet latency during aggregates.
pub(super) async fn sql(args: &GatesArgs) -> Measured {
    let cluster = unless_signalled(args.cluster(1, &["replication.max-replicas=1"])).await?;
    let queries = async |workload: Workload| {
        compare_with(args, &cluster, BaselineName::TxnRead, workload, "--clients 64").await
    };
    let by_key = queries(Workload::SqlPoint).await?;
    let by_index = queries(Workload::SqlIndex).await?;

    let load = LoadArgs { seconds: 10 * args.seconds, ..args.load("--clients 64") };
    let endpoints = cluster.endpoints();
    let gets = unless_signalled(open_gets(Workload::SqlPoint, &load, &endpoints)).await?;
    let aggregates = AggregatesArgs { rounds: args.rounds, aggregates: 1, load };
    let during_aggregates = measure_aggregates(&gets, &aggregates).await?;
    let ratio = during_aggregates.p99_ratio_median;

    Ok(vec![
        cpu_gate(
            "",
            "SQL query by primary key: CPU relative to KvGet",
            Threshold::AtMost(3.0),
            &by_key,
        ),
        cpu_gate(
            "",
            "SQL query by unique index: CPU relative to KvGet",
            Threshold::AtMost(3.0),
            &by_index,
        ),
        Gate::new(
            "",
            "KvGet during aggregates: p99 relative to baseline",
            Threshold::AtMost(2.0),
            ratio,
        ),
    ])
}

/// Measures one client's latency and the store's memory while noisy neighbors send maximum-size
/// requests.
pub(super) async fn neighbors(args: &GatesArgs) -> Measured {
    const MEMORY_MIB: u32 = 1024;
    let memory = format!("memory.limit={MEMORY_MIB}MiB");
    let mut settings = vec!["storage.api=v2", "replication.max-replicas=1", &memory];
    settings.extend(LARGE_REGIONS);
    let cluster = unless_signalled(args.cluster(1, &settings)).await?;

    let load = LoadArgs { seconds: 3 * args.seconds, ..args.load("") };
    let neighbors_args = NeighborsArgs { neighbors: 64, kinds: Vec::new(), load };
    let report = measure_neighbors(&neighbors_args, &cluster.endpoints()).await?;

    let p99 = |what: &str, disturbance: &Disturbance| {
        let name = format!("neighbors.{what}_p99_ms");
        let what = format!("{what} with 64 noisy neighbors: p99 relative to baseline");
        let ms = |stats: &WindowStats| stats.p99_us as f64 / 1e3;
        let disturbed = ms(&disturbance.disturbed);
        let baseline = ms(&disturbance.quiet);
        let note = format!("{disturbed:.1} ms vs {baseline:.1} ms baseline");
        Gate::new("", what, Threshold::AtMost(5.0), disturbance.p99_ratio)
            .with_figure(&name, disturbed)
            .with_note(note)
    };

    let peak = report.peak_bytes.map(|bytes| bytes as f64 / f64::from(1 << 20));
    let survived = if report.survived == Some(true) { "" } else { "the store process EXITED" };
    let threshold = Threshold::AtMost(f64::from(MEMORY_MIB));
    let (slowest, time) = report.time_ratio();
    let (largest, memory) = report.memory_ratio();
    let grows = |what: &str, kind: &str, ratio| {
        Gate::new("", what, Threshold::AtMost(11.0), ratio).with_note(kind.to_owned())
    };

    Ok(vec![
        p99("gets", &report.gets),
        p99("puts", &report.puts),
        Gate::new("", "64 noisy neighbors: peak store memory in MiB", threshold, or_nan(peak))
            .named("neighbors.peak_mib")
            .with_failures((report.survived != Some(true)).into())
            .with_note(survived.to_owned()),
        grows("10x larger request: worst latency ratio", slowest, time),
        grows("10x larger request: worst memory ratio", largest, memory),
    ])
}

/// Compares put performance with an added fsync delay against the normal disk.
pub(super) async fn slow_disk(args: &GatesArgs) -> Measured {
    let normal = unless_signalled(args.cluster(STORES, &[])).await?;
    let slow = unless_signalled(args.cluster(STORES, &["raftstore.test-sync-delay=2ms"])).await?;

    let mut gates = Vec::new();
    for (what, line) in [
        ("puts, 1 client", "--clients 1"),
        ("puts, 64 clients", "--clients 64"),
        ("batched puts, 256 clients", "--clients 256 --batch 16"),
    ] {
        let load = args.load(line);
        let slow = open_cluster(&load, &slow.endpoints()).await?;
        let normal = open_cluster(&load, &normal.endpoints()).await?;
        let generate = |target: &dyn Target| generator(Workload::RawPut, &load, target);
        let rounds =
            compare::run(&slow, &normal, generate, load.plan(load.warmup), args.rounds).await?;
        let comparison = summary(&load, rounds);

        let what = format!("fsync +2 ms, {what}: relative throughput");
        let p50 = |stats: fn(&Round) -> &WindowStats| {
            mean(&comparison, |round| stats(round).p50_us as f64) / 1e3
        };
        let ours = p50(|round| &round.ours);
        let theirs = p50(|round| &round.theirs);
        let gate = throughput_gate("", &what, Threshold::None, &comparison);
        let note = format!("{}; p50 {ours:.1} ms vs {theirs:.1} ms without the delay", gate.note);
        gates.push(gate.with_note(note));
    }
    Ok(gates)
}

/// Compares the cluster with etcd, using the load options in `line`.
async fn compare_with_etcd(
    args: &GatesArgs,
    cluster: &Cluster,
    workload: Workload,
    line: &str,
) -> Result<Comparison, Error> {
    compare_with(args, cluster, BaselineName::Etcd, workload, &format!("{ETCD} {line}")).await
}

/// Compares the cluster with a baseline, using the load options in `line`.
async fn compare_with(
    args: &GatesArgs,
    cluster: &Cluster,
    with: BaselineName,
    workload: Workload,
    line: &str,
) -> Result<Comparison, Error> {
    let load = args.load(line);
    let rounds = args.rounds;
    run_comparison(&CompareArgs { workload, with, rounds, load }, &cluster.endpoints()).await
}

/// Measures raw puts on one cluster, without a baseline.
async fn measure_puts(cluster: &Cluster, load: &LoadArgs) -> Result<WindowStats, Error> {
    let target = open_cluster(load, &cluster.endpoints()).await?;
    let generator = generator(Workload::RawPut, load, &target);
    let progress = Progress::new("puts");
    stats_unless_interrupted(measure(&target, generator, &load.plan(load.warmup), &progress).await?)
}

async fn restart(cluster: &mut Cluster, load: &LoadArgs, with: &str) -> Result<Gate, Error> {
    let recovery = unless_signalled(first_read::after_kill(cluster, load)).await?;
    let note = format!("all readers succeeded by {:.2} s", recovery.last.as_secs_f64());
    let what = format!("kill -9 of all stores, {with}: seconds to first read");
    Ok(Gate::new("G26", what, Threshold::AtMost(5.0), recovery.first.as_secs_f64()).with_note(note))
}

/// Summarises the rounds of a comparison between two tinykv clusters.
pub(super) fn summary(load: &LoadArgs, rounds: Vec<Round>) -> Comparison {
    let params = RunParams::new(Workload::RawPut, "tinykv", load.batch, load);
    let baseline =
        BaselineInfo { with: "tinykv", with_batch: load.batch.unwrap_or(0), with_members: None };
    Comparison::new(params, baseline, rounds)
}

/// Builds a gate from a comparison's median throughput ratio.
pub(super) fn throughput_gate(
    gate: &'static str,
    what: &str,
    threshold: Threshold,
    comparison: &Comparison,
) -> Gate {
    let ours = mean(comparison, |round| round.ours.ops_per_s);
    let note = format!("{}; {ours:.0} ops/s", spread(comparison, |round| round.ratio));
    Gate::new(gate, what, threshold, or_nan(comparison.ratio_median))
        .with_failures(comparison.errors)
        .with_note(note)
}

/// Builds a gate from a comparison's median ratio of server CPU time per request.
fn cpu_gate(gate: &'static str, what: &str, threshold: Threshold, comparison: &Comparison) -> Gate {
    let ours = mean(comparison, |round| or_nan(round.ours.server_cpu_us_per_op));
    let note = format!("{}; {ours:.0} µs", spread(comparison, |round| round.cpu_ratio));
    Gate::new(gate, what, threshold, or_nan(comparison.cpu_ratio_median))
        .with_failures(comparison.errors)
        .with_note(note)
}

/// Formats the range of the per-round ratios, followed by the error count if any request failed.
fn spread(comparison: &Comparison, ratio: impl Fn(&Round) -> Option<f64>) -> String {
    let (lowest, highest) = comparison
        .rounds
        .iter()
        .filter_map(ratio)
        .fold((f64::INFINITY, 0.0_f64), |(lowest, highest), ratio| {
            (lowest.min(ratio), highest.max(ratio))
        });
    let errors = match comparison.errors {
        0 => String::new(),
        errors => format!("; {errors} ERRORS"),
    };
    format!("{lowest:.2} to {highest:.2}{errors}")
}

fn mean(comparison: &Comparison, of: impl Fn(&Round) -> f64) -> f64 {
    comparison.rounds.iter().map(of).sum::<f64>() / comparison.rounds.len().max(1) as f64
}

/// Converts an unknown value to NaN, which fails every threshold.
pub(super) fn or_nan(value: Option<f64>) -> f64 {
    value.unwrap_or(f64::NAN)
}

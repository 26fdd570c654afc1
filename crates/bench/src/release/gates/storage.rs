//! Measures the storage engine's write amplification and disk usage on a store that holds far more
//! data than memory.
//!
//! The stage loads keys in ascending order, overwrites random keys, and then deletes all of them.
//! The store idles after each phase, and its writes during that time count towards the phase. An
//! engine therefore gains nothing by postponing compactions. All figures include the Raft log.

use std::{cell::RefCell, time::Duration};

use client::{CallOptions, Client, Options, RawClient};
use futures_util::future::try_join_all;
use types::KeyRange;

use super::{
    args::GatesArgs,
    gate::{Gate, Threshold},
    stages::Measured,
};
use crate::{
    error::Error,
    generator::{
        clock,
        interrupt::unless_signalled,
        keys::{Dataset, KEY_BYTES, Values},
        process::{self, ResourceUsage},
        progress::Progress,
        record::histogram,
        report::Micros,
    },
    release::cluster::Cluster,
};

const KEYS: u64 = 3_000_000;
const OVERWRITES: u64 = 1_240_000;
const VALUE_BYTES: usize = 1_000;
const WRITERS: usize = 256;
const MEMORY_LIMIT_MIB: u32 = 512;

/// The idle time after each phase, in multiples of `--seconds`. The default gives two minutes.
const IDLE_FACTOR: u32 = 40;

/// The number of pairs that a timed scan requests.
const SCAN_LIMIT: usize = 1_000;

/// The request timeout. It must cover the range deletion, which can take minutes on a slow disk.
const TIMEOUT: Duration = Duration::from_secs(600);

const MIB: f64 = (1 << 20) as f64;

/// Runs the three phases on a new cluster with one store.
pub(super) async fn run(args: &GatesArgs) -> Measured {
    let memory_limit = format!("memory.limit={MEMORY_LIMIT_MIB}MiB");
    unless_signalled(async {
        let cluster = args.cluster(1, &["replication.max-replicas=1", &memory_limit]).await?;
        measure(args, &cluster).await
    })
    .await
}

async fn measure(args: &GatesArgs, cluster: &Cluster) -> Measured {
    let call = CallOptions { timeout: TIMEOUT, attempt: TIMEOUT, ..CallOptions::default() };
    let options = Options { call, ..Options::default() };
    let raw = Client::connect(cluster.endpoints(), options).await?.raw();
    let keys = KEYS / args.scale_down;
    let overwrites = OVERWRITES / args.scale_down;
    let dataset = Dataset::new(b"", keys, VALUE_BYTES);
    let range = KeyRange::new(dataset.key(0), dataset.end().clone());
    let mib = |pairs: u64| pairs as f64 * (KEY_BYTES + VALUE_BYTES) as f64 / MIB;
    let idle = IDLE_FACTOR * args.seconds;

    let loading = put_all(&raw, &dataset, 0..keys, Progress::new("loading keys"));
    let load = Phase::measure(cluster, idle, loading).await?;

    let mut rng = fastrand::Rng::with_seed(1);
    let random_keys = (0..overwrites).map(|_| rng.u64(..keys));
    let overwriting = put_all(&raw, &dataset, random_keys, Progress::new("overwriting keys"));
    let overwrite = Phase::measure(cluster, idle, overwriting).await?;
    let live_scan = timed_scan(&raw, &dataset, &range, SCAN_LIMIT).await?;

    let deleting = async {
        let start = clock::now();
        raw.delete_range(range.clone()).await?;
        Ok(format!("took {:.2} s", (clock::now() - start).as_secs_f64()))
    };
    let delete = Phase::measure(cluster, idle, deleting).await?;
    let empty_scan = timed_scan(&raw, &dataset, &range, 0).await?;

    let peak_mib =
        process::peak_bytes(&cluster.store_pids()).map_or(f64::NAN, |bytes| bytes as f64 / MIB);
    let at_most =
        |what, limit: f64, measured| Gate::new("", what, Threshold::AtMost(limit), measured);
    let load_disk = load.disk_mib / mib(keys);
    let scan_ratio = empty_scan / live_scan;

    Ok(vec![
        at_most("load: bytes written per byte loaded", 2.8, load.written_mib / mib(keys))
            .named("storage.load_amplification")
            .with_figure("storage.load_per_s", keys as f64 / load.seconds)
            .with_note(load.note),
        Gate::new("", "load: disk usage relative to live data", Threshold::None, load_disk)
            .named("storage.load_disk_ratio"),
        at_most(
            "overwrite: bytes written per byte overwritten",
            6.0,
            overwrite.written_mib / mib(overwrites),
        )
        .named("storage.overwrite_amplification")
        .with_figure("storage.overwrite_per_s", overwrites as f64 / overwrite.seconds)
        .with_note(overwrite.note),
        at_most("overwrite: disk usage relative to live data", 1.4, overwrite.disk_mib / mib(keys))
            .named("storage.overwrite_disk_ratio"),
        at_most("delete all: MiB written", 200.0, delete.written_mib).with_note(delete.note),
        at_most("delete all: disk usage in MiB", 300.0, delete.disk_mib)
            .named("storage.deleted_disk_mib"),
        at_most("delete all: scan latency relative to a scan of live keys", 1.0, scan_ratio)
            .with_note(format!("{:.1} ms vs {:.1} ms", empty_scan * 1e3, live_scan * 1e3)),
        at_most("peak resident memory in MiB", MEMORY_LIMIT_MIB.into(), peak_mib)
            .named("storage.peak_mib"),
    ])
}

/// The disk costs of one phase, including the idle time after it.
struct Phase {
    /// The data that the store wrote to disk, or NaN if the kernel does not report it.
    written_mib: f64,
    /// The size of the store's data directory at the end.
    disk_mib: f64,
    /// The duration of the work, without the idle time.
    seconds: f64,
    /// A summary of the phase's speed.
    note: String,
}

impl Phase {
    /// Runs `work`, which returns the phase's note, and then leaves the store idle for `idle`.
    async fn measure(
        cluster: &Cluster,
        idle: Duration,
        work: impl Future<Output = Result<String, Error>>,
    ) -> Result<Phase, Error> {
        let pids = cluster.store_pids();
        let before = process::usage(&pids);
        let start = clock::now();
        let note = work.await?;
        let seconds = (clock::now() - start).as_secs_f64();

        tokio::time::sleep(idle).await;
        let usage = ResourceUsage::between(before, process::usage(&pids));
        let written = usage.and_then(|usage| usage.written_bytes);
        Ok(Phase {
            written_mib: written.map_or(f64::NAN, |bytes| bytes as f64 / MIB),
            disk_mib: cluster.disk_bytes("store-1") as f64 / MIB,
            seconds,
            note,
        })
    }
}

/// Puts a random value under each of the dataset's keys in `indexes`, using [`WRITERS`] concurrent
/// writers. Returns a summary of the throughput and the p99 latency.
pub(super) async fn put_all(
    raw: &RawClient,
    dataset: &Dataset,
    indexes: impl Iterator<Item = u64>,
    progress: Progress,
) -> Result<String, Error> {
    let total = indexes.size_hint().0 as u64;
    let mut rng = fastrand::Rng::with_seed(total);
    let mut values = Values::of(dataset, &mut rng);
    let pairs = RefCell::new(indexes.map(|index| {
        let key = dataset.key(index);
        let value = values.build(&key, &mut rng);
        (key, value)
    }));
    let next_pair = || pairs.borrow_mut().next();

    let latencies = RefCell::new(histogram());
    let writer = || async {
        while let Some((key, value)) = next_pair() {
            let sent = clock::now();
            raw.put(key, value).await?;
            let mut latencies = latencies.borrow_mut();
            latencies.saturating_record((clock::now() - sent).as_micros() as u64);
            progress.count(latencies.len(), total);
        }
        Ok::<(), Error>(())
    };

    let start = clock::now();
    try_join_all((0..WRITERS).map(|_| writer())).await?;
    let throughput = total as f64 / (clock::now() - start).as_secs_f64();
    let p99 = Micros(latencies.borrow().value_at_quantile(0.99));
    Ok(format!("{throughput:.0} puts/s, p99 {p99}"))
}

/// Scans the first [`SCAN_LIMIT`] pairs of `range`, and returns the latency in seconds.
///
/// # Errors
/// Returns `Audit` unless the scan returns exactly `expected` pairs with valid values.
async fn timed_scan(
    raw: &RawClient,
    dataset: &Dataset,
    range: &KeyRange,
    expected: usize,
) -> Result<f64, Error> {
    let start = clock::now();
    let pairs = raw.scan(range.clone(), SCAN_LIMIT).await?;
    let seconds = (clock::now() - start).as_secs_f64();
    let valid = pairs.iter().filter(|pair| dataset.verify(&pair.key, &pair.value).is_ok()).count();
    if (pairs.len(), valid) != (expected, expected) {
        return Err(Error::Audit(format!(
            "a scan returned {} pairs, of which {valid} were valid; expected {expected}",
            pairs.len()
        )));
    }
    Ok(seconds)
}

//! Measures the storage engine's write amplification and disk usage on a store that holds far more
//! data than memory.
//!
//! The stage loads keys in ascending order, overwrites random keys, and then deletes all of them.
//! The store idles after each phase, and its writes during that time count towards the phase. An
//! engine therefore gains nothing by postponing compactions. All figures include the Raft log.

use std::{
    cell::{Cell, RefCell},
    time::Duration,
};

use anyhow::ensure;
use bench::{
    clock,
    keys::{Dataset, KEY_BYTES, Values},
    process::{self, ResourceUsage},
    progress::Progress,
};
use client::RawClient;
use futures_util::future::try_join_all;

use super::{Figures, MIB, Setup, figures};
use crate::cluster::Cluster;

const KEYS: u64 = 3_000_000;
const OVERWRITES: u64 = 1_240_000;
const VALUE_BYTES: usize = 1_000;
const WRITERS: usize = 256;

/// The idle time after each phase, in multiples of `--seconds`. The default gives two minutes.
const IDLE_FACTOR: u32 = 40;

/// The number of pairs that verify the data after a phase.
const SCAN_LIMIT: usize = 1_000;

pub(super) async fn run(setup: &Setup) -> anyhow::Result<Figures> {
    let cluster = &setup.cluster(1, &["replication.max-replicas=1", "memory.limit=512MiB"]).await?;
    let raw = cluster.client().await?.raw();
    let keys = KEYS / setup.scale_down;
    let overwrites = OVERWRITES / setup.scale_down;
    let dataset = Dataset::new(keys, VALUE_BYTES);
    let range = dataset.range_from(dataset.key(0));
    let mib = |pairs: u64| pairs as f64 * (KEY_BYTES + VALUE_BYTES) as f64 / MIB;
    let idle = IDLE_FACTOR * setup.seconds;

    let loading = put_all(&raw, &dataset, 0..keys, Progress::new("loading keys"));
    let load = Phase::measure(cluster, idle, loading).await?;

    let mut rng = fastrand::Rng::with_seed(1);
    let random_keys = (0..overwrites).map(|_| rng.u64(..keys));
    let overwriting = put_all(&raw, &dataset, random_keys, Progress::new("overwriting keys"));
    let overwrite = Phase::measure(cluster, idle, overwriting).await?;
    let pairs = raw.scan(range.clone(), SCAN_LIMIT).await?;
    ensure!(pairs.len() == SCAN_LIMIT, "a scan returned only {} pairs", pairs.len());
    dataset.verify_scan(&pairs)?;

    let deleting = async { Ok(raw.delete_range(range.clone()).await?) };
    let delete = Phase::measure(cluster, idle, deleting).await?;
    ensure!(raw.scan(range, SCAN_LIMIT).await?.is_empty(), "keys remain after the deletion");

    let peak_bytes = process::peak_bytes(&cluster.store_pids());
    Ok(figures([
        ("storage.load_amplification", load.written_mib.map(|it| it / mib(keys))),
        ("storage.load_disk_ratio", Some(load.disk_mib / mib(keys))),
        ("storage.load_per_s", Some(keys as f64 / load.seconds)),
        ("storage.overwrite_amplification", overwrite.written_mib.map(|it| it / mib(overwrites))),
        ("storage.overwrite_disk_ratio", Some(overwrite.disk_mib / mib(keys))),
        ("storage.overwrite_per_s", Some(overwrites as f64 / overwrite.seconds)),
        ("storage.deleted_disk_mib", Some(delete.disk_mib)),
        ("storage.peak_mib", peak_bytes.map(|bytes| bytes as f64 / MIB)),
    ]))
}

/// The disk costs of one phase, including the idle time after it.
struct Phase {
    /// The data that the store wrote to disk, or `None` if the kernel does not report it.
    written_mib: Option<f64>,
    /// The size of the store's data directory at the end.
    disk_mib: f64,
    /// The duration of the work, without the idle time.
    seconds: f64,
}

impl Phase {
    /// Runs `work`, and then leaves the store idle for `idle`.
    async fn measure(
        cluster: &Cluster,
        idle: Duration,
        work: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<Phase> {
        let pids = cluster.store_pids();
        let before = process::usage(&pids);
        let start = clock::now();
        work.await?;
        let seconds = (clock::now() - start).as_secs_f64();

        tokio::time::sleep(idle).await;
        let usage = ResourceUsage::between(before, process::usage(&pids));
        let written = usage.and_then(|usage| usage.written_bytes);
        Ok(Phase {
            written_mib: written.map(|bytes| bytes as f64 / MIB),
            disk_mib: cluster.store_disk_bytes() as f64 / MIB,
            seconds,
        })
    }
}

/// Puts a random value under each of the dataset's keys in `indexes`, using [`WRITERS`] concurrent
/// writers.
async fn put_all(
    raw: &RawClient,
    dataset: &Dataset,
    indexes: impl Iterator<Item = u64>,
    progress: Progress,
) -> anyhow::Result<()> {
    let total = indexes.size_hint().0 as u64;
    let mut rng = fastrand::Rng::with_seed(total);
    let mut values = Values::of(dataset, &mut rng);
    let pairs = RefCell::new(indexes.map(|index| {
        let key = dataset.key(index);
        let value = values.build(&key, &mut rng);
        (key, value)
    }));
    let next_pair = || pairs.borrow_mut().next();

    let written = Cell::new(0);
    let writer = || async {
        while let Some((key, value)) = next_pair() {
            raw.put(key, value).await?;
            written.set(written.get() + 1);
            progress.count(written.get(), total);
        }
        anyhow::Ok(())
    };

    try_join_all((0..WRITERS).map(|_| writer())).await?;
    Ok(())
}

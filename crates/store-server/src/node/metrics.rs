//! How a store is, as metrics that somebody is woken by: regions, disk, and how long writes take in the log and in the engine.
//! Names are TiKV's, so that its dashboards fill.

use std::{fmt, path::PathBuf, sync::Arc};

use engine::Engine;
use prometheus_client::{collector::Collector, encoding::DescriptorEncoder};
use rpc::monitoring::metrics::{Scale, counter, gauge, gauges, histograms};
use storage::Storage;

use super::disk;
use crate::{
    kv::reads::Reads,
    transport::{COUNTERS, Counter, Counters},
};

/// A store's metrics under TiKV's names.
#[derive(Debug)]
pub(crate) struct StoreHealth {
    pub(crate) storage: Storage,
    pub(crate) engine: Arc<dyn Engine>,
    /// `None`: nothing is kept.
    pub(crate) dir: Option<PathBuf>,
}

impl Collector for StoreHealth {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let kind = |name: &str| vec![("type", name.to_owned())];
        let views = self.storage.raft().views().all();
        let leaders = views.iter().filter(|view| view.leads()).count();
        gauges(
            &mut encoder,
            "tikv_raftstore_region_count",
            "Regions with a replica here, and those that are led here",
            [(kind("region"), views.len() as f64), (kind("leader"), leaders as f64)],
        )?;
        let leaderless = views.iter().filter(|view| view.leader.is_none()).count();
        gauges(
            &mut encoder,
            "tikv_raftstore_leader_missing",
            "Replicas here that know no leader",
            [(Vec::new(), leaderless as f64)],
        )?;
        let of_engine = |name: &str| vec![("db", "kv".to_owned()), ("type", name.to_owned())];
        let engine::Statistics { disk_bytes, stalls, .. } = self.engine.statistics();
        let average = stalls.total.as_micros() as f64 / stalls.count.max(1) as f64;
        gauges(
            &mut encoder,
            "tikv_engine_write_stall",
            "Microseconds that a write waited when the engine was behind, since the start",
            [
                (of_engine("write_stall_average"), average),
                (of_engine("write_stall_max"), stalls.longest.as_micros() as f64),
            ],
        )?;
        // A counter would get the suffix `_total`, which TiKV's name does not have.
        gauges(
            &mut encoder,
            "tikv_engine_stall_micro_seconds",
            "The sum of these waits",
            [(vec![("db", "kv".to_owned())], stalls.total.as_micros() as f64)],
        )?;
        let used = disk_bytes as f64;
        gauges(
            &mut encoder,
            "tikv_engine_size_bytes",
            "Bytes in the engine's files, of all column families",
            [(of_engine("all"), used)],
        )?;
        let space = |dir: &PathBuf| disk::space_for_data(dir, &*self.engine);
        let (capacity, available) = self.dir.as_ref().map_or((0, 0), space);
        gauges(
            &mut encoder,
            "tikv_store_size_bytes",
            "The disk, what is free for data, and what the data take",
            [
                (kind("capacity"), capacity as f64),
                (kind("available"), available as f64),
                (kind("used"), used),
            ],
        )?;
        let statistics = self.storage.statistics();
        histograms(
            &mut encoder,
            "tikv_raftstore_append_log_duration_seconds",
            "Time until entries of the Raft log are on the disk",
            Scale::Micros,
            [(Vec::new(), &statistics.sync_micros)].into_iter(),
        )?;
        histograms(
            &mut encoder,
            "tikv_raftstore_apply_log_duration_seconds",
            "Time to apply what is committed; a stall of the engine shows here",
            Scale::Micros,
            [(Vec::new(), &statistics.apply_micros)].into_iter(),
        )
    }
}

/// What a store did and holds.
#[derive(Debug)]
pub(crate) struct StoreMetrics {
    pub(crate) storage: Storage,
    pub(crate) engine: Arc<dyn Engine>,
}

impl Collector for StoreMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let e = &mut encoder;
        let storage = self.storage.statistics();
        counter(
            e,
            "tinykv_storage_groups",
            "Groups of writes committed, each with one sync",
            storage.groups,
        )?;
        counter(e, "tinykv_storage_commands", "Write commands committed", storage.commands)?;
        counter(
            e,
            "tinykv_storage_written_bytes",
            "Bytes of keys and values committed",
            storage.bytes,
        )?;
        counter(e, "tinykv_storage_syncs", "Syncs done for groups of writes", storage.syncs)?;
        histograms(
            e,
            "tinykv_storage_group_commands",
            "Write commands in a group",
            Scale::One,
            [(Vec::new(), &storage.group_sizes)].into_iter(),
        )?;
        histograms(
            e,
            "tinykv_storage_sync_seconds",
            "Time of a sync for a group",
            Scale::Micros,
            [(Vec::new(), &storage.sync_micros)].into_iter(),
        )?;
        gauge(
            e,
            "tinykv_storage_waiting",
            "Writes that wait for their group",
            None,
            storage.waiting as f64,
        )?;
        encode_engine(e, &*self.engine)
    }
}

fn encode_engine(e: &mut DescriptorEncoder<'_>, engine: &dyn Engine) -> fmt::Result {
    let engine = engine.statistics();
    counter(e, "tinykv_engine_batches", "Batches written to the engine", engine.batches)?;
    counter(
        e,
        "tinykv_engine_batch_bytes",
        "Bytes of keys and values in them",
        engine.batch_bytes,
    )?;
    counter(e, "tinykv_engine_syncs", "Syncs of the engine's journal", engine.syncs)?;
    let (disk, memory, cache) =
        (engine.disk_bytes as f64, engine.memory_bytes as f64, engine.cache_bytes as f64);
    gauge(e, "tinykv_engine_disk_bytes", "Bytes in the engine's files", None, disk)?;
    gauge(e, "tinykv_engine_memtable_bytes", "Bytes in the engine's memtables", None, memory)?;
    gauge(e, "tinykv_engine_cache_bytes", "Bytes in the engine's block cache", None, cache)
}

/// Reads that took long, and memory that answers hold.
#[derive(Debug)]
pub(crate) struct ReadMetrics(pub(crate) Reads);

impl Collector for ReadMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let e = &mut encoder;
        let pool = self.0.statistics();
        gauge(
            e,
            "tikv_unified_read_pool_running_tasks",
            "Reads in the read pool, with those that wait",
            None,
            (pool.running + pool.waiting) as f64,
        )?;
        gauge(
            e,
            "tikv_unified_read_pool_thread_count",
            "Threads of the read pool",
            None,
            pool.threads as f64,
        )?;
        gauge(e, "tinykv_read_pool_waiting", "Reads that wait in it", None, pool.waiting as f64)?;
        histograms(
            e,
            "tinykv_read_pool_wait_seconds",
            "Time that a read waited for a thread of it",
            Scale::Micros,
            [(Vec::new(), &pool.waited)].into_iter(),
        )?;
        counter(
            e,
            "tinykv_read_pool_put_back",
            "Long reads that had to begin anew, since too many others were long",
            pool.put_back,
        )?;
        counter(
            e,
            "tinykv_read_pool_refused",
            "Reads that were refused, since too many others waited",
            pool.refused,
        )?;
        let held = self.0.memory().held() as f64;
        gauge(e, "tinykv_coprocessor_memory_bytes", "Memory of answers", None, held)
    }
}

/// What was sent to other stores and came from them.
#[derive(Debug)]
pub(crate) struct TransportMetrics(pub(crate) Arc<Counters>);

impl TransportMetrics {
    const METRICS: [(Counter, &str, &str); COUNTERS] = [
        (Counter::Sent, "messages_sent", "Messages sent to other stores"),
        (Counter::SentBatches, "batches_sent", "Batches that they left in"),
        (Counter::SentBytes, "bytes_sent", "Bytes of those batches"),
        (
            Counter::DroppedFull,
            "messages_dropped_full",
            "Messages dropped because too many waited for their store",
        ),
        (
            Counter::DroppedDisconnected,
            "messages_dropped_disconnected",
            "Messages dropped because their store was not there",
        ),
        (
            Counter::DroppedInvalid,
            "messages_dropped_invalid",
            "Messages dropped because nobody would take them: a bug",
        ),
        (Counter::Received, "messages_received", "Messages that came from other stores"),
        (Counter::ReceivedBatches, "batches_received", "Batches that they came in"),
        (Counter::ReceivedBytes, "bytes_received", "Bytes of those batches"),
        (
            Counter::ReceivedDropped,
            "messages_received_dropped",
            "Messages that came and found the store too busy",
        ),
        (Counter::Damaged, "damaged", "Batches and parts of snapshots with a wrong checksum"),
        (Counter::Refused, "streams_refused", "Streams of other stores that were refused"),
        (Counter::Disconnects, "disconnects", "Streams to other stores that ended or never began"),
        (Counter::SnapshotsSent, "snapshots_sent", "Snapshots that arrived at another store"),
        (Counter::SnapshotsNotSent, "snapshots_not_sent", "Snapshots that did not"),
        (Counter::SnapshotBytesSent, "snapshot_bytes_sent", "Bytes of snapshots sent"),
        (Counter::SnapshotsReceived, "snapshots_received", "Snapshots that arrived here"),
        (Counter::SnapshotsNotReceived, "snapshots_not_received", "Snapshots that did not"),
        (Counter::SnapshotBytesReceived, "snapshot_bytes_received", "Bytes of snapshots received"),
    ];
}

impl Collector for TransportMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        for (counted, name, help) in TransportMetrics::METRICS {
            let name = format!("tinykv_transport_{name}");
            counter(&mut encoder, &name, help, self.0.get(counted))?;
        }
        Ok(())
    }
}

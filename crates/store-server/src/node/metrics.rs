//! Prometheus collectors for a store: regions, disk space, the write path, the engine, reads and
//! the transport. The metrics that operators alert on use TiKV's names, so that TiKV dashboards
//! work.

use std::{
    fmt,
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
};

use engine::{ColumnFamily, Engine, TableStatistics};
use prometheus_client::{collector::Collector, encoding::DescriptorEncoder};
use rpc::monitoring::metrics::{Scale, counter, gauge, gauges, histograms};
use storage::Storage;
use store_control::admission::Lane;
use transport::{COUNTERS, Counter, Counters};

use super::disk;
use crate::kv::reads::Reads;

/// Exports a store's health metrics under TiKV's names.
#[derive(Debug)]
pub(crate) struct StoreHealth {
    pub(crate) storage: Storage,
    pub(crate) engine: Arc<dyn Engine>,
    /// The data directory, or `None` for an in-memory store.
    pub(crate) dir: Option<PathBuf>,
}

impl Collector for StoreHealth {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        self.encode_regions(&mut encoder)?;

        // TiDB's CALIBRATE RESOURCE expects this metric without labels, not even `{}`.
        gauge(
            &mut encoder,
            "tikv_server_cpu_cores_quota",
            "Number of CPU cores that the process may use",
            None,
            config::Machine::processors() as f64,
        )?;

        self.encode_engine_and_disk(&mut encoder)?;
        self.encode_locks(&mut encoder)?;
        self.encode_durations(&mut encoder)
    }
}

impl StoreHealth {
    fn encode_regions(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let views = self.storage.raft().views().all();
        let leaders = views.iter().filter(|view| view.is_leader()).count();
        gauges(
            encoder,
            "tikv_raftstore_region_count",
            "Number of regions with a peer on this store (type=region) and with their leader on \
             this store (type=leader)",
            [(type_label("region"), views.len() as f64), (type_label("leader"), leaders as f64)],
        )?;

        let leaderless = views.iter().filter(|view| view.leader.is_none()).count();
        gauges(
            encoder,
            "tikv_raftstore_leader_missing",
            "Number of peers on this store that do not know their region's leader",
            [(Vec::new(), leaderless as f64)],
        )
    }

    fn encode_engine_and_disk(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let engine_labels = |name: &str| vec![("db", "kv".to_owned()), ("type", name.to_owned())];
        let engine::Statistics { disk_bytes, stalls, .. } = self.engine.statistics();
        let average = stalls.total.as_micros() as f64 / stalls.count.max(1) as f64;
        gauges(
            encoder,
            "tikv_engine_write_stall",
            "Average and maximum duration of engine write stalls since the store started, in \
             microseconds",
            [
                (engine_labels("write_stall_average"), average),
                (engine_labels("write_stall_max"), stalls.longest.as_micros() as f64),
            ],
        )?;

        // Export this counter as a gauge. The encoder appends `_total` to counter names, and the
        // name would then differ from TiKV's.
        gauges(
            encoder,
            "tikv_engine_stall_micro_seconds",
            "Total duration of engine write stalls since the store started, in microseconds",
            [(vec![("db", "kv".to_owned())], stalls.total.as_micros() as f64)],
        )?;

        let used = disk_bytes as f64;
        gauges(
            encoder,
            "tikv_engine_size_bytes",
            "Size of the engine's files across all column families, in bytes",
            [(engine_labels("all"), used)],
        )?;

        let space = |dir: &PathBuf| disk::space_for_data(dir, &*self.engine);
        let (capacity, available) = self.dir.as_ref().map_or((0, 0), space);
        gauges(
            encoder,
            "tikv_store_size_bytes",
            "Disk capacity, space available for data, and space used by the engine, in bytes",
            [
                (type_label("capacity"), capacity as f64),
                (type_label("available"), available as f64),
                (type_label("used"), used),
            ],
        )
    }

    fn encode_locks(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let locks = self.storage.lock_statistics();
        gauge(
            encoder,
            "tikv_pessimistic_lock_memory_size",
            "Memory used by in-memory pessimistic locks, in bytes",
            None,
            locks.bytes as f64,
        )?;
        counter(
            encoder,
            "tinykv_pessimistic_locks_in_memory",
            "Number of pessimistic locks that were granted without waiting for the Raft log",
            locks.inserted,
        )?;
        counter(
            encoder,
            "tinykv_pessimistic_locks_overflowed",
            "Number of pessimistic locks that used the Raft log because of a memory limit",
            locks.overflowed,
        )?;
        counter(
            encoder,
            "tinykv_pessimistic_locks_flushed",
            "Number of in-memory locks that were replicated for a leader transfer, split or merge",
            locks.flushed,
        )?;
        counter(
            encoder,
            "tinykv_pessimistic_locks_lost",
            "Number of in-memory locks that were dropped when a leader stepped down",
            locks.lost,
        )
    }

    fn encode_durations(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let statistics = self.storage.statistics();
        histograms(
            encoder,
            "tikv_raftstore_append_log_duration_seconds",
            "Time to persist a group of Raft log entries to disk",
            Scale::Micros,
            [(Vec::new(), &statistics.sync_micros)].into_iter(),
        )?;
        histograms(
            encoder,
            "tikv_raftstore_apply_log_duration_seconds",
            "Time to apply committed Raft entries, including engine write stalls",
            Scale::Micros,
            [(Vec::new(), &statistics.apply_micros)].into_iter(),
        )
    }
}

fn type_label(name: &str) -> Vec<(&'static str, String)> {
    vec![("type", name.to_owned())]
}

/// Exports the metrics of a store's write path and engine.
#[derive(Debug)]
pub(crate) struct StoreMetrics {
    pub(crate) storage: Storage,
    pub(crate) engine: Arc<dyn Engine>,
}

impl Collector for StoreMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let e = &mut encoder;
        encode_feeds(e, self.storage.feed_statistics())?;

        let help = "Transactional reads served at or below a replica's resolved timestamp";
        counter(e, "tinykv_stale_reads", help, self.storage.stale_reads())?;
        let help = "Transactional reads served by a follower or learner after a read index";
        counter(e, "tinykv_follower_reads", help, self.storage.follower_reads())?;

        let storage = self.storage.statistics();
        counter(
            e,
            "tinykv_storage_groups",
            "Write groups persisted to the Raft log, each with one fsync",
            storage.groups,
        )?;
        counter(
            e,
            "tinykv_storage_commands",
            "Write commands submitted to Raft",
            storage.commands,
        )?;
        counter(
            e,
            "tinykv_storage_written_bytes",
            "Bytes written to the Raft log, including rewritten entries",
            storage.bytes,
        )?;
        counter(e, "tinykv_storage_syncs", "Fsyncs of the Raft log", storage.syncs)?;

        histograms(
            e,
            "tinykv_storage_group_commands",
            "Number of Raft entries persisted per Raft log fsync",
            Scale::One,
            [(Vec::new(), &storage.group_sizes)].into_iter(),
        )?;
        histograms(
            e,
            "tinykv_storage_sync_seconds",
            "Duration of a Raft log fsync",
            Scale::Micros,
            [(Vec::new(), &storage.sync_micros)].into_iter(),
        )?;

        gauge(
            e,
            "tinykv_storage_waiting",
            "Requests currently waiting in the raftstore's queue",
            None,
            storage.waiting as f64,
        )?;
        gauge(
            e,
            "tinykv_raft_log_disk_bytes",
            "Size of the Raft log's files, in bytes",
            None,
            self.storage.log_disk_bytes() as f64,
        )?;

        let help = "Elections that followers started because they had not heard from a leader";
        counter(e, "tinykv_raft_elections", help, self.storage.raft().health().elections)?;

        if let Some(pacer) = self.engine.pacer() {
            encode_disk(e, pacer)?;
        }
        encode_engine(e, &*self.engine, self.storage.raft().health().write_limit)
    }
}

fn encode_disk(e: &mut DescriptorEncoder<'_>, pacer: &engine::Pacer) -> fmt::Result {
    let [requests, background] = pacer.statistics();
    for (name, owner, io) in
        [("disk", "requests", requests), ("disk_background", "background work", background)]
    {
        let help = format!("Latency of the SST reads of {owner} that missed the page cache");
        let reads = [(Vec::new(), &io.read_micros)].into_iter();
        histograms(e, &format!("tinykv_{name}_read_seconds"), &help, Scale::Micros, reads)?;

        let help = format!("Bytes of SSTs that {owner} read from disk");
        counter(e, &format!("tinykv_{name}_read_bytes"), &help, io.read_bytes)?;
        let help = format!("Time for which the pacer delayed the I/O of {owner}");
        counter(
            e,
            &format!("tinykv_{name}_paced_milliseconds"),
            &help,
            io.paced.as_millis() as u64,
        )?;
        let help = format!("Random reads, or units of 64 KiB, that {owner} may have in flight");
        gauge(e, &format!("tinykv_{name}_queue_depth"), &help, None, io.depth as f64)?;
    }
    Ok(())
}

fn encode_feeds(e: &mut DescriptorEncoder<'_>, feeds: storage::FeedStatistics) -> fmt::Result {
    counter(
        e,
        "tinykv_feed_log_pages",
        "Change feed pages read from the Raft log",
        feeds.log_pages,
    )?;
    counter(e, "tinykv_feed_scan_pages", "Change feed pages that needed a scan", feeds.scan_pages)?;
    counter(
        e,
        "tinykv_feed_log_bytes",
        "Bytes of Raft entries read for change feeds",
        feeds.log_bytes,
    )?;
    counter(
        e,
        "tinykv_feed_scanned_records",
        "Records scanned for change feeds",
        feeds.scanned_records,
    )?;
    counter(
        e,
        "tinykv_feed_sent_bytes",
        "Approximate bytes returned to change feeds",
        feeds.sent_bytes,
    )
}

fn encode_engine(
    e: &mut DescriptorEncoder<'_>,
    engine: &dyn Engine,
    leader_limit: Option<u64>,
) -> fmt::Result {
    let rate = engine.write_rate();
    let help = "Work that compactions owe, relative to the level at which steady writes hold it";
    gauge(e, "tinykv_engine_compaction_debt", help, None, rate.debt_percent as f64 / 100.0)?;
    let help =
        "Bytes per second that compactions can follow for good, or 0 before the first large one";
    gauge(e, "tinykv_engine_write_capacity", help, None, rate.capacity.unwrap_or(0) as f64)?;
    let help = "Bytes that flushes and compactions process per second of their running time, or 0 \
                without a recent flush";
    gauge(e, "tinykv_engine_disk_speed", help, None, rate.disk_speed.unwrap_or(0) as f64)?;
    let help = "Bytes per second that compactions, GC and followers let the store write, or 0 without \
                a limit";
    let limit = rate.limit.into_iter().chain(leader_limit).min();
    gauge(e, "tinykv_engine_write_limit", help, None, limit.unwrap_or(0) as f64)?;

    let engine = engine.statistics();
    counter(e, "tinykv_engine_batches", "Write batches applied to the engine", engine.batches)?;
    counter(
        e,
        "tinykv_engine_batch_bytes",
        "Bytes of keys and values in the write batches applied to the engine",
        engine.batch_bytes,
    )?;
    counter(e, "tinykv_engine_syncs", "Explicit syncs of the engine", engine.syncs)?;
    counter(
        e,
        "tinykv_engine_stalls",
        "Writes that waited for a full write buffer",
        engine.stalls.count,
    )?;
    if let Some(tables) = &engine.tables {
        encode_tables(e, tables)?;
        encode_caches(e, &engine)?;
    }

    let disk = engine.disk_bytes as f64;
    let memory = engine.memory_bytes as f64;
    let cache = engine.cache_bytes as f64;
    gauge(e, "tinykv_engine_disk_bytes", "Size of the engine's files, in bytes", None, disk)?;
    gauge(
        e,
        "tinykv_engine_memtable_bytes",
        "Size of the engine's memtables, in bytes",
        None,
        memory,
    )?;
    gauge(
        e,
        "tinykv_engine_cache_bytes",
        "Size of the engine's caches, SST indexes and filters, in bytes",
        None,
        cache,
    )
}

fn encode_tables(e: &mut DescriptorEncoder<'_>, tables: &[TableStatistics]) -> fmt::Result {
    let by_cf = |value: fn(&TableStatistics) -> u64| {
        ColumnFamily::ALL
            .map(|cf| (vec![("cf", cf.name().to_owned())], value(&tables[cf as usize]) as f64))
    };

    gauges(e, "tinykv_engine_runs", "Sorted runs in the lsm engine", by_cf(|cf| cf.runs))?;
    gauges(e, "tinykv_engine_ssts", "Live SSTs in the lsm engine", by_cf(|cf| cf.ssts))?;
    gauges(
        e,
        "tinykv_engine_compaction_backlog_bytes",
        "Size of the lsm engine's SSTs that are waiting for compaction, in bytes",
        by_cf(|cf| cf.pending_bytes),
    )?;
    gauges(
        e,
        "tinykv_engine_sst_bytes",
        "Size of the lsm engine's live SSTs on disk, in bytes",
        by_cf(|cf| cf.file_bytes),
    )?;
    gauges(
        e,
        "tinykv_engine_sst_uncompressed_bytes",
        "Size of the data in the lsm engine's live SSTs before compression, in bytes",
        by_cf(|cf| cf.data_bytes),
    )?;

    let data_bytes: u64 = tables.iter().map(|cf| cf.data_bytes).sum();
    let file_bytes: u64 = tables.iter().map(|cf| cf.file_bytes).sum();
    let ratio = if file_bytes == 0 { 1.0 } else { data_bytes as f64 / file_bytes as f64 };
    gauge(
        e,
        "tinykv_engine_compression_ratio",
        "Uncompressed size of the lsm engine's SSTs, divided by their size on disk",
        None,
        ratio,
    )
}

fn encode_caches(e: &mut DescriptorEncoder<'_>, engine: &engine::Statistics) -> fmt::Result {
    for (name, cache) in [("block", engine.block_cache), ("index", engine.index_cache)] {
        let metric = format!("tinykv_engine_{name}_cache");
        let place = format!("in the lsm engine's {name} cache");
        counter(e, &format!("{metric}_hits"), &format!("Hits {place}"), cache.hits)?;
        counter(e, &format!("{metric}_misses"), &format!("Misses {place}"), cache.misses)?;
    }
    Ok(())
}

/// Exports the metrics of the read pool and the response memory quota.
#[derive(Debug)]
pub(crate) struct ReadMetrics(pub(crate) Reads);

impl Collector for ReadMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let e = &mut encoder;
        let pool = self.0.statistics();
        let [short, long, disk] =
            [Lane::Read, Lane::LongRead, Lane::Disk].map(|it| self.0.admission().statistics(it));
        let help = "Short reads and commands that missed the caches and moved to the read pool";
        counter(e, "tinykv_read_pool_cold", help, pool.cold)?;
        let help = "Cold reads and commands that wait for admission because the disk is saturated";
        gauge(e, "tinykv_disk_waiting", help, None, disk.waiting as f64)?;
        let help = "Threads that the read pool failed to start";
        counter(e, "tinykv_read_pool_spawn_failures", help, pool.spawn_failures)?;

        let waiting = pool.waiting + (short.waiting + long.waiting) as usize;
        gauge(
            e,
            "tikv_unified_read_pool_running_tasks",
            "Reads that are running or queued in the read pool",
            None,
            (pool.running + waiting) as f64,
        )?;
        gauge(
            e,
            "tikv_unified_read_pool_thread_count",
            "Number of reads that may use a CPU in the read pool at once",
            None,
            pool.threads as f64,
        )?;
        gauge(
            e,
            "tinykv_read_pool_waiting",
            "Reads that are queued in the read pool",
            None,
            waiting as f64,
        )?;

        histograms(
            e,
            "tinykv_read_pool_wait_seconds",
            "Time a read waited for a read pool thread",
            Scale::Micros,
            [(Vec::new(), &pool.waited)].into_iter(),
        )?;

        counter(
            e,
            "tinykv_read_pool_put_back",
            "Long reads that were restarted because the read pool was running too many long reads",
            pool.requeued,
        )?;
        counter(
            e,
            "tinykv_read_pool_refused",
            "Reads rejected because the store was overloaded",
            short.rejected + long.rejected + disk.rejected,
        )?;

        let cache = self.0.cache_validator();
        counter(
            e,
            "tinykv_coprocessor_cache_hits",
            "Coprocessor requests that skipped their scan because TiDB's cached response was valid",
            cache.hits.load(Ordering::Relaxed),
        )?;
        counter(
            e,
            "tinykv_coprocessor_cache_misses",
            "Coprocessor requests that enabled TiDB's cache but had to scan",
            cache.misses.load(Ordering::Relaxed),
        )?;
        counter(
            e,
            "tinykv_coprocessor_cache_uncacheable",
            "Coprocessor cache misses whose response TiDB must not cache",
            cache.uncacheable.load(Ordering::Relaxed),
        )?;

        counter(
            e,
            "tinykv_memory_long_waits",
            "Requests that waited a second or more for request or response memory",
            self.0.memory().long_waits(),
        )?;

        let reserved = self.0.memory().reserved_bytes() as f64;
        gauge(
            e,
            "tinykv_coprocessor_memory_bytes",
            "Memory reserved for read and coprocessor responses, in bytes",
            None,
            reserved,
        )
    }
}

/// Exports the metrics of the Raft transport between stores.
#[derive(Debug)]
pub(crate) struct TransportMetrics(pub(crate) Arc<Counters>);

impl TransportMetrics {
    const METRICS: [(Counter, &str, &str); COUNTERS] = [
        (Counter::Sent, "messages_sent", "Raft messages sent to other stores"),
        (Counter::SentBatches, "batches_sent", "Raft message batches sent to other stores"),
        (Counter::SentBytes, "bytes_sent", "Bytes of Raft message batches sent to other stores"),
        (
            Counter::DroppedFull,
            "messages_dropped_full",
            "Outgoing Raft messages dropped because the queue for the destination store was full",
        ),
        (
            Counter::DroppedDisconnected,
            "messages_dropped_disconnected",
            "Outgoing Raft messages dropped because the destination store was disconnected",
        ),
        (
            Counter::DroppedInvalid,
            "messages_dropped_invalid",
            "Outgoing Raft messages dropped because they were invalid, which indicates a bug",
        ),
        (Counter::Received, "messages_received", "Raft messages received from other stores"),
        (
            Counter::ReceivedBatches,
            "batches_received",
            "Raft message batches received from other stores",
        ),
        (
            Counter::ReceivedBytes,
            "bytes_received",
            "Bytes of Raft message batches received from other stores",
        ),
        (
            Counter::ReceivedDropped,
            "messages_received_dropped",
            "Incoming Raft messages dropped because this store's message queue was full",
        ),
        (
            Counter::Corrupt,
            "damaged",
            "Raft message batches and snapshot parts received with a checksum mismatch",
        ),
        (
            Counter::Rejected,
            "streams_refused",
            "Incoming Raft and snapshot streams that this store rejected",
        ),
        (
            Counter::Disconnects,
            "disconnects",
            "Raft streams to other stores that disconnected or failed to connect",
        ),
        (Counter::SnapshotsSent, "snapshots_sent", "Snapshots successfully sent to other stores"),
        (
            Counter::SnapshotsNotSent,
            "snapshots_not_sent",
            "Snapshots that this store failed to send",
        ),
        (
            Counter::SnapshotBytesSent,
            "snapshot_bytes_sent",
            "Bytes of snapshot data sent to other stores, including failed transfers",
        ),
        (
            Counter::SnapshotsReceived,
            "snapshots_received",
            "Snapshots successfully received from other stores",
        ),
        (
            Counter::SnapshotsNotReceived,
            "snapshots_not_received",
            "Incoming snapshots that failed or were rejected",
        ),
        (
            Counter::SnapshotBytesReceived,
            "snapshot_bytes_received",
            "Bytes of snapshot data received from other stores, including failed transfers",
        ),
    ];
}

impl Collector for TransportMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        for (id, name, help) in TransportMetrics::METRICS {
            let name = format!("tinykv_transport_{name}");
            counter(&mut encoder, &name, help, self.0.get(id))?;
        }
        Ok(())
    }
}

//! Tests that the poll thread keeps running while the engine or the disk does not.

use std::sync::{
    atomic::{AtomicBool, Ordering},
    mpsc::Receiver,
};

use engine::{Result, Statistics, WriteBatch};

use super::*;

const STORE: StoreId = StoreId(1);

/// An engine that reports a write stall on request, and records which threads write.
#[derive(Debug)]
pub(super) struct StallingEngine {
    inner: Arc<MemoryEngine>,
    is_stalled: AtomicBool,
    writers: Mutex<Vec<String>>,
}

impl StallingEngine {
    pub(super) fn new(inner: Arc<MemoryEngine>) -> StallingEngine {
        StallingEngine { inner, is_stalled: AtomicBool::new(false), writers: Mutex::default() }
    }
}

impl Engine for StallingEngine {
    fn inner(&self) -> Option<&dyn Engine> {
        Some(&*self.inner)
    }

    fn ingest(&self, name: &str, ranges: &[(ColumnFamily, KeyRange)]) -> Result<()> {
        self.inner.ingest(name, ranges)
    }

    fn would_block(&self, _: usize) -> bool {
        self.is_stalled.load(Ordering::SeqCst)
    }

    fn write(&self, batch: WriteBatch) -> Result<()> {
        self.writers.lock().extend(std::thread::current().name().map(str::to_owned));
        self.inner.write(batch)
    }

    fn snapshot(&self) -> Result<Arc<dyn Snapshot>> {
        self.inner.snapshot()
    }

    fn sync(&self) -> Result<()> {
        self.inner.sync()
    }

    fn progress(&self) -> engine::Progress {
        self.inner.progress()
    }

    fn flush(&self) -> Result<()> {
        self.inner.flush()
    }

    fn compact(&self) -> Result<()> {
        self.inner.compact()
    }

    fn approximate_size(&self, cf: ColumnFamily, range: &KeyRange) -> Result<u64> {
        self.inner.approximate_size(cf, range)
    }

    fn middle_key(&self, cf: ColumnFamily, range: &KeyRange) -> Result<Option<Bytes>> {
        self.inner.middle_key(cf, range)
    }

    fn statistics(&self) -> Statistics {
        self.inner.statistics()
    }
}

/// Submits a put to a region without waiting for the result.
fn start_put(handle: &Handle, region_id: RegionId) -> Receiver<Outcome> {
    let key = Bytes::from("a");
    let command = command(&[put("a", "1")]);
    let kind = RequestKind::Write {
        first: key.clone(),
        last: key,
        command,
        term: None,
        unlogged_locks: Vec::new(),
        is_urgent: false,
    };
    let (sender, outcome) = channel();
    handle.request(region_id, RegionEpoch::FIRST, kind, ChannelWaiter(sender));
    outcome
}

#[test]
fn poll_thread_does_not_write_to_a_stalled_engine() {
    let cluster = Cluster::new(1);
    let engine = &cluster.nodes[&STORE].engine;
    engine.is_stalled.store(true, Ordering::SeqCst);
    cluster.put("a", "1");

    engine.writers.lock().clear();
    for _ in 0..20 {
        cluster.put("a", "2");
    }
    assert!(engine.writers.lock().iter().all(|thread| thread == "raft-apply"));
}

#[test]
fn poll_thread_does_not_fsync_on_a_slow_disk() {
    let cluster = Cluster::new(1);
    let handle = &cluster.nodes[&STORE].handle;
    let (fs, _) = &cluster.disks[&STORE];
    let hang_fsync = || {
        cluster.put("a", "1");
        fs.hold_syncs();
        let probe = || {
            start_put(handle, RegionId(1));
            handle.log_sync_age()
        };
        eventually_blocking("the fsync is slow", probe, |age| *age > Duration::from_millis(20));
    };

    hang_fsync();
    fs.release_syncs();

    hang_fsync();
    let rejection = start_put(handle, RegionId(99)).recv_timeout(RESPONSE_TIMEOUT);
    assert!(rejection.is_ok(), "the poll thread should still respond");
    fs.release_syncs();
    eventually_blocking("no fsync is in flight", || handle.log_sync_age(), Duration::is_zero);
}

/// Such a store also receives no leaders from another stalled store.
#[test]
fn store_with_a_stalled_engine_avoids_leaders_although_it_has_nothing_to_apply() {
    let cluster = Cluster::new(3);
    cluster.put("a", "1");
    let (stalled, _) = cluster.leader(b"a");
    cluster.nodes[&stalled].engine.is_stalled.store(true, Ordering::SeqCst);

    eventually_blocking("the leader moves", || cluster.leader(b"a").0, |store| *store != stalled);
}

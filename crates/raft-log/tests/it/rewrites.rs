//! Tests appends that race with a rewrite. An append is injected either after the rewrite has read
//! an entry, or just before the rewritten write group is fsynced.

use std::{
    fmt, io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use raft_log::{LogBatch, RaftLog};
use runtime::{
    File, Fs,
    fs::{Cached, FileLock},
    sim::SimFs,
};
use types::{Bytes, sync::Mutex};

use crate::model::{Model, Op, batch, dir, entries, open, small};

/// The I/O operation at which a hook runs.
#[derive(Clone, Copy, Debug, PartialEq)]
enum IoPoint {
    Read,
    Sync,
}

type Hook = Box<dyn FnOnce() + Send>;

/// A one-shot hook that runs at the next matching I/O operation.
#[derive(Clone, Default)]
struct HookSlot(Arc<Mutex<Option<(IoPoint, Hook)>>>);

impl HookSlot {
    fn set(&self, point: IoPoint, hook: Hook) {
        *self.0.lock() = Some((point, hook));
    }

    fn fire(&self, current: IoPoint) {
        let hook = self.0.lock().take_if(|(point, _)| *point == current);
        if let Some((_, hook)) = hook {
            hook();
        }
    }
}

impl fmt::Debug for HookSlot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("HookSlot")
    }
}

/// A file system wrapper that runs a hook during I/O.
#[derive(Clone, Debug)]
struct HookedFs {
    inner: SimFs,
    hook_slot: HookSlot,
}

impl Fs for HookedFs {
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.inner.create_dir_all(dir)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let inner = self.inner.open(path)?;
        Ok(Arc::new(HookedFile { inner, hook_slot: self.hook_slot.clone() }))
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.inner.exists(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        self.inner.list(dir)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.inner.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.inner.remove(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.inner.sync_dir(dir)
    }

    fn lock(&self, path: &Path) -> io::Result<Option<FileLock>> {
        self.inner.lock(path)
    }
}

#[derive(Debug)]
struct HookedFile {
    inner: Arc<dyn File>,
    hook_slot: HookSlot,
}

impl File for HookedFile {
    fn len(&self) -> io::Result<u64> {
        self.inner.len()
    }

    fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.inner.read_exact_at(bytes, offset)?;
        self.hook_slot.fire(IoPoint::Read);
        Ok(())
    }

    fn read_cached(&self, _: &mut [u8], _: u64) -> Cached {
        Cached::Miss
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.inner.write_all_at(bytes, offset)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.inner.set_len(len)
    }

    fn sync(&self) -> io::Result<()> {
        self.hook_slot.fire(IoPoint::Sync);
        self.inner.sync()
    }
}

/// Returns the concurrent changes to test on region 1. That region has entries 1 to 6 and a state
/// record in the oldest segment.
fn changes() -> Vec<Vec<Op>> {
    let region = 1;
    vec![
        vec![],
        vec![Op::CompactTo { region, index: 3 }],
        vec![Op::CompactTo { region, index: 6 }],
        vec![Op::Append { region, entries: entries(2, 3, &["new"]) }],
        vec![Op::Append { region, entries: entries(2, 1, &["a", "b", "c", "d", "e", "f", "g"]) }],
        vec![Op::Append { region, entries: entries(2, 7, &["one more"]) }],
        vec![Op::Reset { region, index: 40, term: 4 }],
        vec![Op::Remove { region }],
        vec![Op::Remove { region }, Op::Append { region, entries: entries(1, 1, &["again"]) }],
        vec![Op::PutState { region, state: Bytes::from_static(b"later") }],
    ]
}

#[test]
fn changes_during_rewrite_are_preserved() {
    for point in [IoPoint::Read, IoPoint::Sync] {
        for ops in changes() {
            rewrite(point, &ops);
        }
    }
}

#[test]
fn rewrite_step_ends_after_a_few_disk_reads() {
    let fs = Arc::new(HookedFs { inner: SimFs::new(), hook_slot: HookSlot::default() });
    let options = raft_log::Options { segment_bytes: 256 << 10, ..Default::default() };
    let (log, mut writer) = RaftLog::open(fs, dir(), &options).unwrap();

    // Only these small entries stay live in the first segment.
    log.append(batch(&[Op::Append { region: 1, entries: entries(1, 1, &["v"; 32]) }])).unwrap();
    for index in 1..=600 {
        let mut batch = LogBatch::new();
        batch.append(9, entries(1, index, &[&"x".repeat(1000)])).compact_to(9, index);
        log.append(batch).unwrap();
        writer.sync().unwrap();
    }

    let model = Model::from_log(&log).unwrap();
    let mut steps = 0;
    crate::repeat_while(|| {
        let before = log.statistics().rewritten_bytes;
        let has_more = writer.maintain(1 << 20).unwrap().more;
        steps += usize::from(log.statistics().rewritten_bytes > before);
        has_more
    });
    assert_eq!((steps, Model::from_log(&log).unwrap()), (4, model));
}

/// Fills a log until maintenance rewrites region 1, and appends `ops` at the given `point` of the
/// rewrite.
fn rewrite(point: IoPoint, ops: &[Op]) {
    let fs = SimFs::new();
    let hook_slot = HookSlot::default();
    let hooked: Arc<dyn Fs> =
        Arc::new(HookedFs { inner: fs.clone(), hook_slot: hook_slot.clone() });
    let (log, mut writer) = RaftLog::open(hooked, dir(), &small()).unwrap();

    // Region 1 stays in the oldest segment, while region 9 grows the log until a rewrite is due.
    let mut first = LogBatch::new();
    first.append(1, entries(1, 1, &["1", "22", "333", "4444", "55555", "666666"]));
    first.put_state(1, Bytes::from_static(b"first"));
    log.append(first).unwrap();
    let mut index = 0;
    while log.statistics().disk_bytes < small().purge_bytes + 2048 {
        index += 1;
        let mut batch = LogBatch::new();
        batch.append(9, entries(1, index, &["0123456789012345678901234567890123456789"]));
        batch.compact_to(9, index - 1);
        log.append(batch).unwrap();
        writer.sync().unwrap();
    }

    let mut model = Model::from_log(&log).unwrap();
    let injected = Arc::new(AtomicBool::new(false));
    while !injected.load(Ordering::Relaxed) {
        let log = log.clone();
        let ops = ops.to_vec();
        let injected = injected.clone();
        let hook = move || {
            // Skip the fsyncs of footers and spares that precede the rewrite.
            if point == IoPoint::Read || log.statistics().rewritten_bytes > 0 {
                log.append(batch(&ops)).unwrap();
                injected.store(true, Ordering::Relaxed);
            }
        };
        hook_slot.set(point, Box::new(hook));
        assert!(writer.maintain(10_000).unwrap().more);
    }

    model.apply(ops);
    assert_eq!(Model::from_log(&log).unwrap(), model, "{point:?}, {ops:?}");
    writer.sync().unwrap();
    crate::repeat_while(|| writer.maintain(10_000).unwrap().more);
    assert_eq!(Model::from_log(&log).unwrap(), model, "{point:?}, {ops:?}");

    let (log, _writer) = open(&fs, &small()).unwrap();
    assert_eq!(Model::from_log(&log).unwrap(), model, "{point:?}, {ops:?}");
}

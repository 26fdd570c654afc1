//! Tests for the log's disk usage: sparse segments, spares, and the queries that log GC uses.

use raft_log::{LogBatch, Options, RaftLog, RaftLogWriter};
use runtime::{Fs, Rng, sim::SimFs};
use types::Bytes;

use crate::model::{Model, any_len, batch, dir, entries, open, small};

const SEGMENT_BYTES: u64 = 32 << 10;

/// Returns options whose purge threshold these tests never reach.
fn options() -> Options {
    Options { segment_bytes: SEGMENT_BYTES as u32, purge_bytes: u64::MAX, ..Options::default() }
}

fn last_index(log: &RaftLog, region: u64) -> u64 {
    log.bounds(region).unwrap_or_default().last_index
}

/// Appends one entry of `len` bytes and syncs it.
fn append(log: &RaftLog, writer: &mut RaftLogWriter, region: u64, len: usize) {
    let mut batch = LogBatch::new();
    batch.append(region, entries(1, last_index(log, region) + 1, &[&"x".repeat(len)]));
    log.append(batch).unwrap();
    writer.sync().unwrap();
}

/// Appends entries to region 1 until `count` more segments have been opened.
fn fill(log: &RaftLog, writer: &mut RaftLogWriter, count: u64) {
    let segments = log.statistics().segments + count;
    while log.statistics().segments < segments {
        append(log, writer, 1, 1000);
    }
}

/// Discards all entries of region 1.
fn compact(log: &RaftLog) {
    let mut batch = LogBatch::new();
    batch.compact_to(1, last_index(log, 1));
    log.append(batch).unwrap();
}

fn maintain(writer: &mut RaftLogWriter) {
    crate::repeat_while(|| writer.maintain(4096).unwrap().more);
}

fn file_bytes(fs: &SimFs) -> u64 {
    fs.list(dir()).unwrap().iter().map(|path| fs.open(path).unwrap().len().unwrap()).sum()
}

#[test]
fn only_sparse_segments_are_rewritten_below_purge_threshold() {
    for (len, segments) in [(1000, 1), (4000, 3)] {
        let fs = SimFs::new();
        let (log, mut writer) = open(&fs, &options()).unwrap();
        append(&log, &mut writer, 2, len);
        fill(&log, &mut writer, 2);
        compact(&log);
        maintain(&mut writer);
        writer.sync().unwrap();
        assert_eq!(log.statistics().segments, segments, "with {len} live bytes");
        let (recovered, _writer) = open(&fs.crash(&mut Rng::new(1)), &options()).unwrap();
        assert_eq!(Model::from_log(&recovered).unwrap(), Model::from_log(&log).unwrap());
    }
}

#[test]
fn idle_log_rewrites_the_states_of_many_regions() {
    let (log, mut writer) = open(&SimFs::new(), &options()).unwrap();
    let mut batch = LogBatch::new();
    for region in 2..40 {
        batch.put_state(region, Bytes::from_static(b"vote"));
    }
    log.append(batch).unwrap();
    fill(&log, &mut writer, 1);
    compact(&log);
    maintain(&mut writer);
    assert_eq!(log.statistics().segments, 2);
    log.set_idle(true);
    maintain(&mut writer);
    assert_eq!(log.statistics().segments, 1);
}

#[test]
fn recycling_reuses_segments_without_preallocating() {
    let (log, mut writer) = open(&SimFs::new(), &Options { grow_bytes: 0, ..options() }).unwrap();
    append(&log, &mut writer, 2, 10);
    for _ in 0..5 {
        fill(&log, &mut writer, 3);
        crate::repeat_while(|| writer.recycle(4096).unwrap().more);
        compact(&log);
        crate::repeat_while(|| writer.recycle(4096).unwrap().more);
        assert_eq!((log.statistics().segments, log.statistics().spares), (1, 3));
    }
    assert_eq!((log.statistics().spares_used, log.statistics().zeroed_bytes), (12, 0));
}

#[test]
fn log_without_segments_reuses_no_spare() {
    let fs = SimFs::new();
    let (log, mut writer) = open(&fs, &options()).unwrap();
    fill(&log, &mut writer, 3);
    compact(&log);
    maintain(&mut writer);
    assert!(log.statistics().spares > 0);
    drop((log, writer));

    let files = fs.list(dir()).unwrap();
    for segment in files.iter().filter(|path| path.extension() == Some("log".as_ref())) {
        fs.remove(segment).unwrap();
    }
    let (log, mut writer) = open(&fs, &options()).unwrap();
    append(&log, &mut writer, 2, 10);
    drop((log, writer));

    let (log, _writer) = open(&fs, &options()).unwrap();
    assert_eq!((last_index(&log, 1), last_index(&log, 2)), (0, 1));
}

#[test]
fn idle_log_deletes_spares_until_it_is_busy_again() {
    let fs = SimFs::new();
    let (log, mut writer) = open(&fs, &options()).unwrap();
    fill(&log, &mut writer, 4);
    append(&log, &mut writer, 1, 20_000);
    compact(&log);
    maintain(&mut writer);
    assert_eq!(log.statistics().spares, 3);

    let files = |writer: &mut RaftLogWriter| {
        maintain(writer);
        fs.list(dir()).unwrap().len()
    };
    log.set_idle(true);
    assert_eq!(files(&mut writer), 1);

    log.set_idle(false);
    append(&log, &mut writer, 1, 100);
    assert_eq!(files(&mut writer), 1, "a short burst should not preallocate");

    append(&log, &mut writer, 1, 20_000);
    maintain(&mut writer);
    assert_eq!(log.statistics().spares, 1);
}

#[test]
fn restart_does_not_preallocate() {
    let fs = SimFs::new();
    let (log, mut writer) = open(&fs, &options()).unwrap();
    append(&log, &mut writer, 1, 20_000);
    drop((log, writer));
    let (log, mut writer) = open(&fs, &options()).unwrap();
    append(&log, &mut writer, 1, 100);
    maintain(&mut writer);
    assert_eq!(log.statistics().spares, 0);
}

#[test]
fn disk_bytes_match_the_files() {
    for seed in 0..20 {
        let fs = SimFs::new();
        let mut rng = Rng::new(seed);
        let mut model = Model::default();
        let options = Options { grow_bytes: 256 * (seed % 2) as u32, ..small() };
        let (mut log, mut writer) = open(&fs, &options).unwrap();

        for _ in 0..300 {
            match rng.range(0..20) {
                0 => {
                    writer.sync().unwrap();
                    drop((log, writer));
                    (log, writer) = open(&fs, &options).unwrap();
                }
                1 => log.set_idle(rng.chance(0.3)),
                2..6 => drop(writer.sync().unwrap()),
                6..14 => drop(writer.maintain(700).unwrap()),
                _ => {
                    let ops = model.random_ops(&mut rng, any_len);
                    log.append(batch(&ops)).unwrap();
                    model.apply(&ops);
                }
            }
            assert_eq!(log.statistics().disk_bytes, file_bytes(&fs), "seed {seed}");
        }
        assert_eq!(Model::from_log(&log).unwrap(), model, "seed {seed}");
    }
}

#[test]
fn old_entries_are_found_after_a_rewrite() {
    let (log, mut writer) = open(&SimFs::new(), &options()).unwrap();
    // Region 2 gets one entry in each of three segments.
    for len in [100, 4000] {
        append(&log, &mut writer, 2, len);
        fill(&log, &mut writer, 1);
    }
    append(&log, &mut writer, 2, 100);
    assert_eq!([1, 2, 3].map(|keep| log.last_old_index(2, keep)), [Some(2), Some(1), None]);
    assert_eq!([1, 2, 3].map(|keep| log.old_entries(2, keep)), [2, 1, 0]);
    assert_eq!([2, 3].map(|keep| log.has_old_entries(keep)), [true, false]);
    // The rewrite moves the first entry behind the third one.
    compact(&log);
    maintain(&mut writer);
    assert_eq!([1, 2, 3, 4].map(|at| log.is_old_entry(2, at, 1)), [false, true, false, false]);
    assert_eq!((log.last_old_index(2, 1), log.last_old_index(9, 1)), (Some(2), None));
}

#[test]
fn shrinking_frees_the_spares_and_the_active_segment() {
    let fs = SimFs::new();
    let options = Options { segment_bytes: 4 << 20, ..Options::default() };
    let (log, mut writer) = open(&fs, &options).unwrap();
    let data = "x".repeat(1 << 20);
    for index in 1..=8 {
        let mut batch = LogBatch::new();
        batch.append(1, entries(1, index, &[&data])).compact_to(1, index);
        log.append(batch).unwrap();
        writer.sync().unwrap();
        crate::repeat_while(|| writer.maintain(1 << 20).unwrap().more);
    }

    // A full disk must not prevent it.
    fs.set_capacity(Some(fs.used_bytes()));
    writer.shrink().unwrap();
    assert!(fs.used_bytes() < 1 << 20, "{} bytes are left", fs.used_bytes());
    let (log, _writer) = open(&fs.crash(&mut Rng::new(0)), &options).unwrap();
    assert_eq!(log.bounds(1).unwrap().base_index, 8);
}

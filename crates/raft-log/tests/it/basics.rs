//! Tests of the basic Raft log API, one property per test.

use std::sync::Arc;

use raft_log::{Bounds, Error, LogBatch, Options, RaftLog, STATE_BYTES_MAX, Ticket};
use runtime::{Fs, Rng, real::RealFs, sim::SimFs};
use types::Bytes;

use crate::model::{Model, any_len, batch, dir, entries, open, small};

fn text(log: &RaftLog, region: u64, low: u64, high: u64, max_bytes: usize) -> Vec<String> {
    let entries = log.entries(region, low, high, max_bytes).unwrap();
    let text = |data: &Bytes| String::from_utf8(data.to_vec()).unwrap();
    entries.iter().map(|entry| format!("{}:{}", entry.index, text(&entry.data))).collect()
}

#[test]
fn entries_are_readable_immediately_and_durable_after_sync() {
    let fs = SimFs::new();
    let (log, mut writer) = open(&fs, &Options::default()).unwrap();
    let mut batch = LogBatch::new();
    batch.append(7, entries(1, 1, &["a", "b"])).put_state(7, Bytes::from_static(b"hard"));
    assert_eq!(log.append(batch).unwrap(), Ticket(1));
    assert_eq!(text(&log, 7, 1, 3, usize::MAX), ["1:a", "2:b"]);
    assert_eq!(log.state(7).unwrap(), "hard");
    assert_eq!(log.durable(), Ticket(0));
    assert_eq!(writer.sync().unwrap(), Ticket(1));
    assert_eq!(log.durable(), Ticket(1));

    let syncs = fs.syncs();
    assert_eq!(writer.sync().unwrap(), Ticket(1));
    assert_eq!(fs.syncs(), syncs, "sync without pending batches should not fsync");
}

#[test]
fn pending_batches_share_one_write_and_fsync() {
    let fs = SimFs::new();
    let (log, mut writer) = open(&fs, &Options::default()).unwrap();
    log.append(LogBatch::new()).unwrap();
    writer.sync().unwrap();
    for region in 1..100 {
        let mut batch = LogBatch::new();
        batch.append(region, entries(1, 1, &["x", "y"]));
        log.append(batch).unwrap();
    }
    let operations = fs.operations();
    let syncs = fs.syncs();
    assert_eq!(writer.sync().unwrap(), Ticket(100));
    // The third operation writes the sync mark.
    assert_eq!((fs.operations() - operations, fs.syncs() - syncs), (3, 1));
}

#[test]
fn opening_empty_log_creates_no_files() {
    let fs = SimFs::new();
    drop(open(&fs, &Options::default()).unwrap());
    assert_eq!(fs.list(dir()).unwrap(), Vec::<std::path::PathBuf>::new());
}

#[test]
fn reads_respect_size_limit_but_return_one_entry() {
    let (log, _writer) = open(&SimFs::new(), &small()).unwrap();
    let mut batch = LogBatch::new();
    batch.append(1, entries(1, 1, &["12345678", "12345678", "12345678"]));
    log.append(batch).unwrap();
    let cost = 8 + RaftLog::ENTRY_OVERHEAD;
    let count = |max| log.entries(1, 1, 4, max).unwrap().len();
    assert_eq!([count(0), count(2 * cost - 1), count(2 * cost), count(usize::MAX)], [1, 1, 2, 3]);
    assert_eq!(log.entries(1, 3, 3, 0).unwrap(), []);
}

#[test]
fn out_of_range_reads_return_compacted_or_unavailable() {
    let (log, _writer) = open(&SimFs::new(), &small()).unwrap();
    let mut batch = LogBatch::new();
    batch.append(1, entries(3, 1, &["a", "b", "c", "d"])).compact_to(1, 2);
    log.append(batch).unwrap();
    let bounds = Bounds { base_index: 2, base_term: 3, last_index: 4 };
    assert_eq!(log.bounds(1), Some(bounds));
    assert_eq!((log.term(1, 2).unwrap(), log.term(1, 4).unwrap()), (3, 3));
    for (low, high) in [(2, 4), (0, 1), (1, 9)] {
        let result = log.entries(1, low, high, 0);
        assert!(matches!(result, Err(Error::Compacted { base_index: 2, .. })), "{result:?}");
    }
    assert!(matches!(log.term(1, 1), Err(Error::Compacted { index: 1, .. })));
    assert!(matches!(log.term(1, 5), Err(Error::Unavailable { last_index: 4, .. })));
    assert!(matches!(log.entries(1, 3, 6, 0), Err(Error::Unavailable { index: 5, .. })));
    assert!(matches!(log.term(1, u64::MAX), Err(Error::Unavailable { .. })));

    assert_eq!((log.bounds(2), log.state(2)), (None, None));
    assert_eq!(log.term(2, 0).unwrap(), 0);
    assert!(matches!(log.term(2, 1), Err(Error::Unavailable { last_index: 0, .. })));
    assert!(matches!(log.entries(2, 1, 2, 0), Err(Error::Unavailable { .. })));
}

#[test]
fn append_overwrites_log_suffix() {
    let (log, mut writer) = open(&SimFs::new(), &small()).unwrap();
    for (term, first, data) in
        [(1, 1, &["a", "b", "c"][..]), (2, 2, &["B"][..]), (3, 3, &["C", "D"][..])]
    {
        let mut batch = LogBatch::new();
        batch.append(1, entries(term, first, data));
        log.append(batch).unwrap();
        writer.sync().unwrap();
    }
    assert_eq!(text(&log, 1, 1, 5, usize::MAX), ["1:a", "2:B", "3:C", "4:D"]);
    assert_eq!([1, 2, 3].map(|index| log.term(1, index).unwrap()), [1, 2, 3]);
}

#[test]
fn reset_clears_entries_and_keeps_state() {
    let (log, _writer) = open(&SimFs::new(), &small()).unwrap();
    let mut batch = LogBatch::new();
    batch.append(1, entries(1, 1, &["a"])).put_state(1, Bytes::from_static(b"s")).reset(1, 50, 4);
    batch.append(1, entries(4, 51, &["b"]));
    log.append(batch).unwrap();
    let bounds = Bounds { base_index: 50, base_term: 4, last_index: 51 };
    assert_eq!((log.bounds(1), log.state(1).unwrap()), (Some(bounds), Bytes::from_static(b"s")));
}

#[test]
fn removed_region_can_be_recreated() {
    let fs = SimFs::new();
    let (log, mut writer) = open(&fs, &small()).unwrap();
    let mut batch = LogBatch::new();
    batch.append(1, entries(1, 1, &["a"])).put_state(1, Bytes::new()).remove(1).remove(9);
    log.append(batch).unwrap();
    assert_eq!((log.regions(), log.bounds(1), log.state(1)), (vec![], None, None));
    let mut batch = LogBatch::new();
    batch.put_state(1, Bytes::from_static(b"new"));
    log.append(batch).unwrap();
    writer.sync().unwrap();
    let (log, _writer) = open(&fs, &small()).unwrap();
    assert_eq!(log.bounds(1), Some(Bounds::default()));
    assert_eq!(log.state(1).unwrap(), "new");
}

#[test]
fn invalid_batch_is_rejected_atomically() {
    let (log, _writer) = open(&SimFs::new(), &small()).unwrap();
    let mut batch = LogBatch::new();
    batch.reset(1, 10, 2).append(1, entries(2, 11, &["a", "b"]));
    log.append(batch).unwrap();
    let before = Model::from_log(&log).unwrap();

    let expect_rejection = |build: &dyn Fn(&mut LogBatch) -> &mut LogBatch| {
        let mut batch = LogBatch::new();
        batch.put_state(1, Bytes::from_static(b"x")).reset(5, 1, 1);
        build(&mut batch);
        let error = log.append(batch).unwrap_err();
        assert_eq!(
            Model::from_log(&log).unwrap(),
            before,
            "rejected batch must not change the log"
        );
        error.to_string()
    };

    let gap = "region 1: cannot append entry 14, expected index 13";
    assert_eq!(expect_rejection(&|batch| batch.append(1, entries(2, 14, &["d"]))), gap);
    let mut with_gap = entries(2, 13, &["c"]);
    with_gap.extend(entries(2, 15, &["e"]));
    let gap = "region 1: cannot append entry 15, expected index 14";
    assert_eq!(expect_rejection(&|batch| batch.append(1, with_gap.clone())), gap);
    let gap = "region 3: cannot append entry 2, expected index 1";
    assert_eq!(expect_rejection(&|batch| batch.append(3, entries(1, 2, &["d"]))), gap);

    let compacted = "region 1: index 10 is compacted (base index is 10)";
    assert_eq!(expect_rejection(&|batch| batch.append(1, entries(2, 10, &["d"]))), compacted);
    let unavailable = "region 1: index 13 is past the last index 12";
    assert_eq!(expect_rejection(&|batch| batch.compact_to(1, 13)), unavailable);

    let large = "state of 65537 bytes exceeds the limit of 65536 bytes";
    let state = Bytes::from(vec![0; STATE_BYTES_MAX + 1]);
    assert_eq!(expect_rejection(&|batch| batch.put_state(1, state.clone())), large);

    // Validation takes earlier operations in the same batch into account.
    let unavailable = "region 1: index 11 is past the last index 0";
    assert_eq!(expect_rejection(&|batch| batch.remove(1).compact_to(1, 11)), unavailable);
}

#[test]
fn oversized_entry_gets_its_own_segment() {
    let fs = SimFs::new();
    let (log, mut writer) = open(&fs, &small()).unwrap();
    let large = "x".repeat(10_000);
    for (first, data) in [(1, "a"), (2, &large), (3, "c")] {
        let mut batch = LogBatch::new();
        batch.append(1, entries(1, first, &[data]));
        log.append(batch).unwrap();
    }
    writer.sync().unwrap();
    let before = Model::from_log(&log).unwrap();
    assert_eq!(log.statistics().segments, 3);
    crate::repeat_while(|| writer.maintain(1 << 20).unwrap().more);
    let (log, _writer) = open(&fs, &small()).unwrap();
    assert_eq!(Model::from_log(&log).unwrap(), before);
    assert_eq!(text(&log, 1, 3, 4, 0), ["3:c"]);
}

#[test]
fn evicted_entries_are_read_from_disk() {
    let fs = SimFs::new();
    let options = Options { cache_bytes: 1, ..Options::default() };
    let (log, mut writer) = open(&fs, &options).unwrap();
    let mut batch = LogBatch::new();
    batch.append(1, entries(1, 1, &["one", "", "three"])).append(2, entries(1, 1, &["other"]));
    log.append(batch).unwrap();
    assert_eq!(text(&log, 1, 1, 4, usize::MAX), ["1:one", "2:", "3:three"]);
    assert_eq!(log.statistics().entries_read, 0, "unwritten entries should stay cached");
    writer.sync().unwrap();
    assert_eq!(log.statistics().cache_bytes, 0);
    assert_eq!(text(&log, 1, 1, 4, usize::MAX), ["1:one", "2:", "3:three"]);
    assert_eq!(log.entries(1, 2, 3, 0).unwrap()[0].kind, 1);
    assert_eq!(log.statistics().entries_read, 4);
}

#[test]
fn cache_evicts_in_append_order() {
    let options = Options { cache_bytes: 3 * (128 + 10), ..Options::default() };
    let (log, mut writer) = open(&SimFs::new(), &options).unwrap();
    for index in 1..=3 {
        let mut batch = LogBatch::new();
        batch.append(1, entries(1, index, &["0123456789"]));
        batch.append(2, entries(1, index, &["0123456789"]));
        log.append(batch).unwrap();
        writer.sync().unwrap();
    }
    let reads = |region, index| {
        let before = log.statistics().entries_read;
        log.entries(region, index, index + 1, 0).unwrap();
        log.statistics().entries_read - before
    };
    assert_eq!([1, 2, 3].map(|index| reads(1, index)), [1, 1, 0]);
    assert_eq!([1, 2, 3].map(|index| reads(2, index)), [1, 0, 0]);
}

#[test]
fn obsolete_segments_are_recycled() {
    let fs = SimFs::new();
    let (log, mut writer) = open(&fs, &small()).unwrap();

    for index in 1..=200 {
        let mut batch = LogBatch::new();
        batch.append(1, entries(1, index, &["0123456789012345678901234567890123456789"]));
        batch.compact_to(1, index.saturating_sub(5));
        log.append(batch).unwrap();
        writer.sync().unwrap();
        crate::repeat_while(|| writer.maintain(512).unwrap().more);
    }

    let statistics = log.statistics();
    assert!(statistics.segments <= 2, "{statistics:?}");
    assert!(statistics.spares_used > 10, "{statistics:?}");
    assert!(
        statistics.zeroed_bytes <= 2048,
        "segments should be recycled, not preallocated: {statistics:?}"
    );
    let files = fs.list(dir()).unwrap();
    assert!(files.len() as u64 == statistics.segments + statistics.spares, "{files:?}");
    assert_eq!(statistics.rewritten_bytes, 0);
}

#[test]
fn segment_without_spare_preallocates_ahead_of_writes() {
    let fs = SimFs::new();
    let options = Options { segment_bytes: 2 << 20, grow_bytes: 256 << 10, ..small() };
    let (log, mut writer) = open(&fs, &options).unwrap();
    let path = dir().join("00000000000000000001.log");
    let len = || fs.open(&path).unwrap().len().unwrap();
    let data = "x".repeat(4000);
    let append = |log: &RaftLog, index| {
        let mut batch = LogBatch::new();
        batch.append(1, entries(1, index, &[data.as_str()]));
        log.append(batch)
    };

    let mut lengths = Vec::new();
    for index in 1.. {
        append(&log, index).unwrap();
        writer.sync().unwrap();
        if lengths.last() != Some(&len()) {
            lengths.push(len());
        }
        if log.statistics().written_bytes > 1 << 20 {
            break;
        }
    }

    // The file grows by 64 KiB first, and then doubles until the growth step reaches `grow_bytes`.
    assert!((64 << 10..70 << 10).contains(&lengths[0]), "{lengths:?}");
    assert!(lengths.len() <= 8, "{lengths:?}");
    assert!(lengths.windows(2).all(|pair| pair[1] - pair[0] < 270 << 10), "{lengths:?}");
    drop((log, writer));

    // After a restart, the log reuses the preallocated space.
    let before = len();
    let (log, mut writer) = open(&fs, &options).unwrap();
    append(&log, log.bounds(1).unwrap().last_index + 1).unwrap();
    writer.sync().unwrap();
    assert!(
        len() < before + 4096 && log.statistics().zeroed_bytes == 0,
        "file should not grow again, but has {} bytes",
        len()
    );
}

#[test]
fn lagging_and_idle_regions_are_rewritten() {
    let fs = SimFs::new();
    let (log, mut writer) = open(&fs, &small()).unwrap();
    let mut batch = LogBatch::new();
    batch.append(1, entries(1, 1, &["a", "b", "c"])).put_state(1, Bytes::from_static(b"one"));
    batch.reset(2, 70, 7).put_state(3, Bytes::from_static(b"three"));
    log.append(batch).unwrap();

    for index in 1..=500 {
        let mut batch = LogBatch::new();
        batch.append(9, entries(1, index, &["0123456789012345678901234567890123456789"]));
        batch.compact_to(9, index.saturating_sub(5));
        log.append(batch).unwrap();
        writer.sync().unwrap();
        crate::repeat_while(|| writer.maintain(512).unwrap().more);
    }

    let before = Model::from_log(&log).unwrap();
    assert_eq!(text(&log, 1, 1, 4, usize::MAX), ["1:a", "2:b", "3:c"]);
    let statistics = log.statistics();
    assert!(statistics.rewritten_bytes > 0 && statistics.disk_bytes <= 8192 + 3 * 2048);
    let first = fs.list(dir()).unwrap()[0].clone();
    assert!(
        !first.ends_with("00000000000000000001.log"),
        "first segment should have been freed: {first:?}"
    );

    let (log, _writer) = open(&fs, &small()).unwrap();
    assert_eq!(Model::from_log(&log).unwrap(), before);
    assert_eq!(log.bounds(2), Some(Bounds { base_index: 70, base_term: 7, last_index: 70 }));
}

#[test]
fn mostly_live_log_is_not_rewritten() {
    let (log, mut writer) = open(&SimFs::new(), &small()).unwrap();
    let data = "x".repeat(300);
    for index in 1..=40 {
        let mut batch = LogBatch::new();
        batch.append(1, entries(1, index, &[&data]));
        batch.append(2, entries(1, index, &["small"]));
        log.append(batch).unwrap();
        writer.sync().unwrap();
        crate::repeat_while(|| writer.maintain(1 << 20).unwrap().more);
    }
    assert!(log.statistics().disk_bytes > small().purge_bytes);
    assert_eq!(log.statistics().rewritten_bytes, 0);

    let mut batch = LogBatch::new();
    batch.compact_to(1, 40).compact_to(2, 40);
    log.append(batch).unwrap();
    writer.sync().unwrap();
    crate::repeat_while(|| writer.maintain(1 << 20).unwrap().more);
    assert!(log.statistics().segments <= 5, "{:?}", log.statistics());
}

#[test]
fn log_matches_model_on_real_file_system() {
    let dir = tempfile::tempdir().unwrap();
    let open = || {
        let fs = Arc::new(RealFs::new());
        RaftLog::open(fs, &dir.path().join("raft"), &small()).unwrap()
    };
    let mut rng = Rng::new(3);
    let mut model = Model::default();
    let mut spares_used = 0;

    for _ in 0..4 {
        let (log, mut writer) = open();
        assert_eq!(Model::from_log(&log).unwrap(), model);
        for _ in 0..50 {
            let ops = model.random_ops(&mut rng, any_len);
            log.append(batch(&ops)).unwrap();
            model.apply(&ops);
            writer.sync().unwrap();
            crate::repeat_while(|| writer.maintain(1000).unwrap().more);
        }
        assert_eq!(Model::from_log(&log).unwrap(), model);
        spares_used += log.statistics().spares_used;
    }
    assert!(spares_used > 0);
}

#[test]
fn invalid_segment_size_is_rejected() {
    for segment_bytes in [0, 1023, (1 << 30) + 1] {
        let result = open(&SimFs::new(), &Options { segment_bytes, ..Options::default() });
        assert!(result.unwrap_err().to_string().contains("segments of"));
    }
}

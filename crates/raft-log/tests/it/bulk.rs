//! Tests of large entries: their compression, and the bytes that a bulk load writes.

use encryption::testing::rotations;
use raft_log::{LogEntry, Options, RaftLog, RaftLogWriter, Statistics};
use runtime::{Rng, sim::SimFs};

use crate::model::{Model, Op, batch, open, small};

fn append(region: u64, index: u64, data: Vec<u8>) -> Op {
    Op::Append { region, entries: vec![LogEntry { term: 1, index, kind: 1, data: data.into() }] }
}

fn random_bytes(rng: &mut Rng, len: usize) -> Vec<u8> {
    let mut data = vec![0; len];
    rng.fill(&mut data);
    data
}

/// Appends and fsyncs each payload, and runs all maintenance after each.
fn load(log: &RaftLog, writer: &mut RaftLogWriter, payloads: Vec<Vec<u8>>) -> Statistics {
    for data in payloads {
        let index = log.bounds(1).map_or(0, |bounds| bounds.last_index) + 1;
        log.append(batch(&[append(1, index, data)])).unwrap();
        writer.sync().unwrap();
        crate::repeat_while(|| writer.maintain(1 << 20).unwrap().more);
    }
    log.statistics()
}

#[test]
fn log_compresses_only_once_it_may() {
    let (log, mut writer) = open(&SimFs::new(), &Options::default()).unwrap();
    let payloads = || vec![b"a long key".repeat(1000); 10];
    assert_eq!(load(&log, &mut writer, payloads()).appended_bytes, 100_000);
    assert_eq!(log.bytes(1), 100_000);

    log.enable_compression();
    assert_eq!(load(&log, &mut writer, payloads()).appended_bytes, 200_000);
    assert!(log.bytes(1) < 102_000, "{}", log.bytes(1));
}

#[test]
fn read_limit_counts_the_original_size() {
    for cache_bytes in [0, 25_000, 1 << 20] {
        let options = Options { cache_bytes, ..Options::default() };
        let (log, mut writer) = open(&SimFs::new(), &options).unwrap();
        log.enable_compression();
        load(&log, &mut writer, vec![vec![7; 10_000]; 5]);

        for (max_bytes, count) in [(0, 1), (20_063, 1), (20_064, 2), (45_000, 4), (usize::MAX, 5)] {
            let entries = log.entries(1, 1, 6, max_bytes).unwrap();
            assert_eq!(entries.len(), count, "{max_bytes} bytes with a cache of {cache_bytes}");
            assert!(entries.iter().all(|entry| entry.kind == 1 && entry.data == vec![7; 10_000]));
        }
    }
}

#[test]
fn compressed_entries_survive_rewrites_crashes_and_key_rotations() {
    let rng = &mut Rng::new(1);
    for [before, during, after] in rotations() {
        let options = |keyring| Options { keyring, compress_bytes_min: 100, ..small() };
        let fs = SimFs::new();
        let (log, mut writer) = open(&fs, &options(before)).unwrap();
        log.enable_compression();

        // The garbage of region 2 makes maintenance rewrite the entries of region 1.
        let mut model = Model::default();
        for index in 1..=40 {
            let ops = [
                append(1, index, random_bytes(rng, 10).repeat(index as usize * 3)),
                append(2, index, random_bytes(rng, 900)),
                Op::CompactTo { region: 2, index },
            ];
            log.append(batch(&ops)).unwrap();
            model.apply(&ops);
            writer.sync().unwrap();
            crate::repeat_while(|| writer.maintain(500).unwrap().more);
        }
        assert!(log.statistics().rewritten_bytes > 0 && log.bytes(1) < 5000);
        assert_eq!(Model::from_log(&log).unwrap(), model);

        let fs = fs.crash(rng);
        let (log, mut writer) = open(&fs, &options(during)).unwrap();
        crate::repeat_while(|| writer.maintain(500).unwrap().more);
        assert_eq!(log.statistics().stale_key_bytes, 0);

        let (log, _writer) = open(&fs.crash(rng), &options(after)).unwrap();
        assert_eq!(Model::from_log(&log).unwrap(), model);
    }
}

#[test]
fn only_small_writes_are_worth_preallocation() {
    let rng = &mut Rng::new(1);
    let fs = SimFs::new();
    let options = Options { segment_bytes: 4 << 20, ..Options::default() };
    let (log, mut writer) = open(&fs, &options).unwrap();

    // The small entries are the commits between the prewrites of a load.
    let payloads = [100_000, 100].repeat(100).into_iter().map(|len| random_bytes(rng, len));
    let bulk = load(&log, &mut writer, payloads.collect());
    assert!(bulk.segments == 3 && bulk.zeroed_bytes < bulk.written_bytes / 10, "{bulk:?}");

    let small = load(&log, &mut writer, vec![vec![1; 1000]; 30]);
    assert!(small.zeroed_bytes >= bulk.zeroed_bytes + u64::from(options.grow_bytes), "{small:?}");

    let (reopened, _writer) = open(&fs.crash(rng), &options).unwrap();
    assert_eq!(Model::from_log(&reopened).unwrap(), Model::from_log(&log).unwrap());
}

#[test]
fn only_sustained_small_writes_are_worth_a_spare() {
    let rng = &mut Rng::new(1);
    let options = Options { segment_bytes: 1 << 20, ..Options::default() };
    let (log, mut writer) = open(&SimFs::new(), &options).unwrap();

    // The load fills more than half of its last segment.
    load(&log, &mut writer, (0..17).map(|_| random_bytes(rng, 100_000)).collect());
    let trickle = load(&log, &mut writer, vec![vec![1; 1000]; 50]);
    assert_eq!((trickle.segments, trickle.spares), (2, 0), "{trickle:?}");

    let sustained = load(&log, &mut writer, vec![vec![1; 3000]; 300]);
    assert_eq!((sustained.segments, sustained.spares), (3, 1), "{sustained:?}");
}

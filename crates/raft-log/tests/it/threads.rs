//! Runs readers and appenders concurrently while the writer frees and recycles segments.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
};

use raft_log::{Error, LogBatch, LogEntry, Options, RaftLog};
use runtime::{Rng, sim::SimFs, task};
use types::Bytes;

use crate::model::{Model, batch, open, small};

const READERS: u64 = 3;

/// Returns the deterministic payload for the entry at `index` in `region`.
fn data(region: u64, index: u64) -> Bytes {
    Bytes::from(format!("entry {index} of region {region}, and some more"))
}

fn read_at_random(log: &RaftLog, done: &AtomicBool, seed: u64) -> u64 {
    let mut rng = Rng::new(seed);
    let mut read = 0;
    while !done.load(Ordering::Relaxed) {
        let region = rng.range(1..4);
        let Some(bounds) = log.bounds(region) else { continue };
        let low = rng.range(bounds.base_index..=bounds.last_index) + 1;

        match log.entries(region, low, bounds.last_index + 1, 1000) {
            Ok(entries) => {
                for (index, entry) in (low..).zip(&entries) {
                    assert_eq!((entry.index, &entry.data), (index, &data(region, index)));
                }
                read += entries.len() as u64;
            }
            // The log was compacted after the bounds were read.
            Err(Error::Compacted { .. }) => {}
            Err(error) => panic!("unexpected read error: {error}"),
        }
    }
    read
}

#[test]
fn reads_are_correct_while_segments_are_recycled() {
    let fs = SimFs::new();
    // Disable the cache so that reads go to the segment files.
    let options = Options { cache_bytes: 0, ..small() };
    let (log, mut writer) = open(&fs, &options).unwrap();
    let done = Arc::new(AtomicBool::new(false));
    let readers: Vec<_> = (0..READERS)
        .map(|seed| {
            let log = log.clone();
            let done = done.clone();
            task::spawn("reader", move || read_at_random(&log, &done, seed)).unwrap()
        })
        .collect();

    for index in 1..=2000 {
        let mut batch = LogBatch::new();
        for region in 1..4 {
            // Region 3 advances slowly, so its entries must be rewritten.
            let index = if region == 3 { index / 50 } else { index };
            if log.bounds(region).map_or(0, |bounds| bounds.last_index) < index {
                let data = data(region, index);
                batch.append(region, vec![LogEntry { term: 1, index, kind: 0, data }]);
                batch.compact_to(region, index.saturating_sub(8));
            }
        }
        log.append(batch).unwrap();
        writer.sync().unwrap();
        crate::repeat_while(|| writer.maintain(500).unwrap().more);
    }

    done.store(true, Ordering::Relaxed);
    let read: u64 = readers.into_iter().map(|reader| reader.join().unwrap()).sum();
    let statistics = log.statistics();
    println!("{read} entries read, {statistics:?}");
    assert!(statistics.rewritten_bytes > 0 && statistics.spares_used > 0);
}

#[test]
fn concurrent_appends_during_rewrites_are_preserved() {
    let fs = SimFs::new();
    let options = Options { cache_bytes: 0, ..small() };
    let (log, mut writer) = open(&fs, &options).unwrap();
    let writer_iterations = Arc::new(AtomicU64::new(0));

    let appender = {
        let log = log.clone();
        let writer_iterations = writer_iterations.clone();
        task::spawn("appender", move || {
            let mut rng = Rng::new(1);
            let mut model = Model::default();
            // Keep appending until at least one rewrite has run concurrently.
            let mut appends = 0;
            while appends < 4000 || (appends < 400_000 && log.statistics().rewritten_bytes == 0) {
                appends += 1;
                // Wait for the writer thread, so that the appender cannot outrun it under any
                // thread scheduling. A writer that falls behind finds only dead entries in the oldest
                // segment, and never rewrites any.
                while writer_iterations.load(Ordering::Relaxed) < appends {
                    thread::yield_now();
                }
                let ops = model.random_ops(&mut rng, |rng| rng.range(0..60) as usize);
                log.append(batch(&ops)).unwrap();
                model.apply(&ops);
            }
            model
        })
        .unwrap()
    };

    while !appender.is_finished() {
        writer.sync().unwrap();
        writer.maintain(1000).unwrap();
        writer_iterations.fetch_add(1, Ordering::Relaxed);
    }
    let model = appender.join().unwrap();

    writer.sync().unwrap();
    crate::repeat_while(|| writer.maintain(1000).unwrap().more);
    assert_eq!(Model::from_log(&log).unwrap(), model);
    assert!(log.statistics().rewritten_bytes > 0);

    let (log, _writer) = open(&fs, &options).unwrap();
    assert_eq!(Model::from_log(&log).unwrap(), model);
}

#[test]
fn concurrent_appends_get_sequential_tickets_and_persist() {
    let fs = SimFs::new();
    let (log, mut writer) = open(&fs, &small()).unwrap();
    let appenders: Vec<_> = (1..=4)
        .map(|region| {
            let log = log.clone();
            task::spawn("appender", move || {
                let mut last = None;
                for index in 1..=200 {
                    let mut batch = LogBatch::new();
                    let data = data(region, index);
                    batch.append(region, vec![LogEntry { term: 1, index, kind: 0, data }]);
                    last = last.max(Some(log.append(batch).unwrap()));
                }
                last
            })
            .unwrap()
        })
        .collect();

    // Sync and run maintenance while the other threads append.
    for _ in 0..100 {
        writer.sync().unwrap();
        writer.maintain(1000).unwrap();
    }

    let last = appenders.into_iter().map(|appender| appender.join().unwrap()).max();
    assert_eq!(Some(writer.sync().unwrap()), last.flatten());
    assert_eq!(writer.sync().unwrap().0, 4 * 200);

    let before = Model::from_log(&log).unwrap();
    let (log, _writer) = open(&fs.crash(&mut Rng::new(1)), &small()).unwrap();
    assert_eq!(Model::from_log(&log).unwrap(), before);
    assert_eq!(log.bounds(4).unwrap().last_index, 200);
}

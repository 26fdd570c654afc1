//! Benchmarks the MVCC cursor against a raw engine scan of the same data. The raw scan covers both
//! the write records and the long values in the `default` column family.
//!
//! `cargo run --release -p txn --example scan -- [ROWS] [VALUE_BYTES]`

use std::{error::Error, hint::black_box, time::Duration};

use engine::{ColumnFamily, Kind, Options, Snapshot, WriteBatch};
use runtime::{Clock, real::RealClock};
use txn::{CursorOptions, Key, Read, SHORT_VALUE_MAX, Write, WriteKind};
use types::{Bytes, KeyRange, TimeStamp};

const ROUNDS: usize = 5;

fn main() -> Result<(), Box<dyn Error>> {
    let mut args = std::env::args().skip(1);
    let rows: u64 = args.next().as_deref().unwrap_or("1000000").parse()?;
    let value_bytes: usize = args.next().as_deref().unwrap_or("64").parse()?;
    let dir = tempfile::tempdir()?;
    let engine = engine::open(Kind::Lsm, dir.path(), &Options::default())?;
    for first in (0..rows).step_by(1000) {
        let mut batch = WriteBatch::new();
        for row in first..rows.min(first + 1000) {
            put(&mut batch, row, vec![row as u8; value_bytes].into());
        }
        engine.write(batch)?;
    }
    engine.flush()?;

    let snapshot = engine.snapshot()?;
    let clock = RealClock::new();
    let forward = CursorOptions::default();
    let scan_kinds: [(&str, Option<CursorOptions>); 4] = [
        ("engine", None),
        ("forward", Some(forward)),
        ("reverse", Some(CursorOptions { reverse: true, ..forward })),
        ("keys only", Some(CursorOptions { key_only: true, ..forward })),
    ];
    let mut times = vec![Vec::new(); scan_kinds.len()];
    // Round 0 is a warm-up and is not measured.
    for round in 0..=ROUNDS {
        for ((_, options), times) in scan_kinds.iter().zip(&mut times) {
            let started = clock.monotonic();
            let found = match options {
                None => raw_scan(&*snapshot)?,
                Some(options) => scan(&*snapshot, *options)?,
            };
            assert_eq!(found, rows);
            if round > 0 {
                times.push(clock.monotonic() - started);
            }
        }
    }
    let medians: Vec<Duration> = times.iter_mut().map(|times| median(times)).collect();
    println!("{rows} rows with {value_bytes}-byte values, median of {ROUNDS} rounds:");
    for ((name, _), median) in scan_kinds.iter().zip(&medians) {
        let rate = rows as f64 / median.as_secs_f64() / 1e6;
        let ratio = medians[0].as_secs_f64() / median.as_secs_f64();
        println!("{name:>9}: {rate:6.2} million rows/s, {ratio:.2} relative to a raw engine scan");
    }
    Ok(())
}

/// Adds a committed row to `batch`.
fn put(batch: &mut WriteBatch, row: u64, value: Bytes) {
    let key = Key::new([b"t\x80\0\0\0\0\0\0\x07_r", &row.to_be_bytes()[..]].concat());
    let start_ts = TimeStamp(10);
    let commit_ts = TimeStamp(11);
    let mut write = Write::new(WriteKind::Put, start_ts);
    if value.len() <= SHORT_VALUE_MAX {
        write.short_value = Some(value);
    } else {
        batch.put(ColumnFamily::Default, key.at(start_ts), value)
    }
    batch.put(ColumnFamily::Write, key.at(commit_ts), write.encode());
}

/// Iterates over all write records and long values, and returns the number of write records.
fn raw_scan(snapshot: &dyn Snapshot) -> Result<u64, engine::Error> {
    raw_scan_cf(snapshot, ColumnFamily::Default)?;
    raw_scan_cf(snapshot, ColumnFamily::Write)
}

fn raw_scan_cf(snapshot: &dyn Snapshot, cf: ColumnFamily) -> Result<u64, engine::Error> {
    let mut iter = snapshot.iter(cf, &KeyRange::all())?;
    let mut valid = iter.seek_to_first()?;
    let mut rows = 0;
    while valid {
        black_box((iter.key(), iter.value()));
        rows += 1;
        valid = iter.next()?;
    }
    Ok(rows)
}

fn scan(snapshot: &dyn Snapshot, options: CursorOptions) -> Result<u64, txn::Error> {
    let read = Read::at(TimeStamp(20));
    let mut cursor = read.cursor(snapshot, &KeyRange::all(), options)?;
    let mut rows = 0;
    while let Some(pair) = cursor.next()? {
        black_box(pair);
        rows += 1;
    }
    Ok(rows)
}

fn median(times: &mut [Duration]) -> Duration {
    times.sort_unstable();
    times[times.len() / 2]
}

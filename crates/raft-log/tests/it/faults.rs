//! Tests for I/O failures, full disks, and corrupt or missing files.

use std::path::PathBuf;

use raft_log::{Error, LogBatch, Maintenance, Options, RaftLog, RaftLogWriter, Ticket};
use runtime::{Fs, Rng, sim::SimFs};
use types::Bytes;

use crate::model::{Model, dir, entries, open, small};

fn append(log: &RaftLog, index: u64) -> Result<Ticket, Error> {
    let mut batch = LogBatch::new();
    batch.append(1, entries(1, index, &["0123456789012345678901234567890123456789"]));
    log.append(batch)
}

/// Returns a log with several segments. All segments except the last are sealed.
fn filled(fs: &SimFs) -> (RaftLog, RaftLogWriter) {
    let (log, mut writer) = open(fs, &small()).unwrap();
    for index in 1..=60 {
        append(&log, index).unwrap();
        writer.sync().unwrap();
        crate::repeat_while(|| writer.maintain(1 << 20).unwrap().more);
    }
    assert!(log.statistics().segments > 3);
    (log, writer)
}

fn segments(fs: &SimFs) -> Vec<PathBuf> {
    let mut files = fs.list(dir()).unwrap();
    files.retain(|path| path.extension().unwrap() == "log");
    files
}

fn is_poisoned<T>(result: Result<T, Error>) -> bool {
    matches!(result, Err(Error::Failed(disk::Error::Poisoned { .. })))
}

#[test]
fn failed_fsync_poisons_the_log() {
    for failing in 0..3 {
        let fs = SimFs::new();
        let (log, mut writer) = open(&fs, &small()).unwrap();
        for index in 1..=3 {
            append(&log, index).unwrap();
            writer.sync().unwrap();
        }
        // Let `failing` more fsyncs succeed, then fail one.
        fs.fail_sync(failing);
        let mut index = 3;
        let failure = loop {
            index += 1;
            append(&log, index).unwrap();
            if let Err(error) = writer.sync() {
                break error;
            }
        };
        assert!(failure.to_string().contains("fsync of the raft log"), "{failure}");
        let durable = log.durable();
        assert_eq!(durable, Ticket(index - 1));
        // Later fsyncs would succeed, but they would not cover the failed write, so the log must
        // stay poisoned.
        assert!(is_poisoned(append(&log, index + 1)));
        assert!(is_poisoned(writer.sync()));
        assert!(is_poisoned(writer.maintain(1000)));
        assert!(is_poisoned(log.entries(1, 1, 2, 0)));
        assert_eq!(log.durable(), durable);

        // The batch whose fsync failed may or may not survive a crash. Either way, the recovered
        // contents must be durable.
        for seed in 0..20 {
            let fs = fs.crash(&mut Rng::new(seed));
            let (log, _writer) = open(&fs, &small()).unwrap();
            let last = log.bounds(1).unwrap().last_index;
            assert!(last == index || last == index - 1, "unexpected last index {last}");
            let reopened = open(&fs.crash(&mut Rng::new(seed)), &small()).unwrap().0;
            assert_eq!(reopened.bounds(1).unwrap().last_index, last);
        }
    }
}

#[test]
fn recovery_after_failed_fsync_makes_recovered_data_durable() {
    // Each iteration fails a different fsync: a write group's fsync, the directory fsync for a new
    // segment, or the fsync of one of the new segment's first write groups.
    for failing in 0..4 {
        let fs = SimFs::new();
        let (log, mut writer) = open(&fs, &small()).unwrap();
        append_long(&log, 1).unwrap();
        writer.sync().unwrap();

        fs.fail_sync(failing);
        let mut index = 1;
        loop {
            index += 1;
            append_long(&log, index).unwrap();
            if writer.sync().is_err() {
                break;
            }
        }
        drop((log, writer));

        // Restart the process without a reboot. The failed write is visible in the page cache, but
        // a later fsync would not flush it unless recovery writes the data again.
        let (log, mut writer) = open(&fs, &small()).unwrap();
        let last = log.bounds(1).unwrap().last_index;
        assert!(last == index || last == index - 1, "unexpected last index {last}");
        append_long(&log, last + 1).unwrap();
        writer.sync().unwrap();

        for seed in 0..50 {
            let (log, _writer) = open(&fs.crash(&mut Rng::new(seed)), &small()).unwrap();
            assert_eq!(log.bounds(1).unwrap().last_index, last + 1);
        }
    }
}

/// Appends an entry that is large enough for its write group to occupy its own sectors.
fn append_long(log: &RaftLog, index: u64) -> Result<Ticket, Error> {
    let mut batch = LogBatch::new();
    batch.append(1, entries(1, index, &[&"x".repeat(700)]));
    log.append(batch)
}

#[test]
fn recovery_zeroes_torn_write() {
    let fs = SimFs::new();
    let (log, mut writer) = open(&fs, &small()).unwrap();
    append_long(&log, 1).unwrap();
    writer.sync().unwrap();
    let path = &segments(&fs)[0];
    let end = fs.open(path).unwrap().len().unwrap() as usize;
    append_long(&log, 2).unwrap();
    writer.sync().unwrap();
    drop((log, writer));
    let len = fs.open(path).unwrap().len().unwrap() as usize;
    fs.flip_bit(path, 8 * (len - 1)).unwrap();
    open(&fs, &small()).unwrap();
    let bytes = fs.read(path).unwrap().unwrap();
    assert!(bytes[end + disk::sync_mark::BYTES..].iter().all(|byte| *byte == 0));
    // The discarded write group must not reappear, even if the corrupt bit flips back.
    fs.flip_bit(path, 8 * (len - 1)).unwrap();
    assert_eq!(open(&fs, &small()).unwrap().0.bounds(1).unwrap().last_index, 1);
}

#[test]
fn corrupt_last_write_group_is_not_a_torn_write() {
    let options = Options { grow_bytes: 256, ..small() };
    for restarts in 0..2 {
        let fs = SimFs::new();
        let (log, mut writer) = open(&fs, &options).unwrap();
        append(&log, 1).unwrap();
        writer.sync().unwrap();
        let start = log.statistics().written_bytes as usize;
        append(&log, 2).unwrap();
        writer.sync().unwrap();
        let end = log.statistics().written_bytes as usize;
        for _ in 0..restarts {
            open(&fs, &options).unwrap();
        }

        let path = &segments(&fs)[0];
        for bit in 8 * start..8 * end {
            fs.flip_bit(path, bit).unwrap();
            let error = open(&fs, &options).unwrap_err().to_string();
            assert!(error.contains(&format!("its sync mark exists at offset {end}")), "{error}");
            fs.flip_bit(path, bit).unwrap();
        }
        assert_eq!(open(&fs, &options).unwrap().0.bounds(1).unwrap().last_index, 2);
    }
}

#[test]
fn maintenance_failure_poisons_the_log() {
    let fs = SimFs::new();
    let (log, mut writer) = filled(&fs);
    let mut batch = LogBatch::new();
    batch.compact_to(1, 60);
    log.append(batch).unwrap();
    writer.sync().unwrap();
    fs.fail_sync(0);
    writer.maintain(1 << 20).unwrap_err();
    assert!(is_poisoned(append(&log, 61)));
}

#[test]
fn full_disk_skips_spare_preallocation() {
    let fs = SimFs::new();
    let (log, mut writer) = open(&fs, &small()).unwrap();
    // The first segment has no spare, so it grows with each write group.
    for index in 1..=8 {
        append(&log, index).unwrap();
        writer.sync().unwrap();
    }
    let used = fs.open(&segments(&fs)[0]).unwrap().len().unwrap();
    assert!(used >= 1024);
    fs.set_capacity(Some(used + 500));
    assert!(writer.maintain(300).unwrap().more, "first chunk of the spare should fit");
    let Maintenance { more, .. } = writer.maintain(300).unwrap();
    assert!(!more, "preallocation should not be retried on a full disk");
    assert_eq!(log.statistics().spares, 0);
    assert_eq!(fs.list(dir()).unwrap().len(), 1);

    fs.set_capacity(None);
    for index in 9..=50 {
        append(&log, index).unwrap();
        writer.sync().unwrap();
        crate::repeat_while(|| writer.maintain(1 << 20).unwrap().more);
    }
    assert!(log.statistics().spares_used > 0, "preallocation should resume for the next segment");
}

#[test]
fn full_disk_skips_footer_without_data_loss() {
    let fs = SimFs::new();
    let (log, mut writer) = open(&fs, &small()).unwrap();
    let mut index = 0;
    while log.statistics().segments < 2 {
        index += 1;
        append(&log, index).unwrap();
        writer.sync().unwrap();
    }

    let len = |path: &PathBuf| fs.open(path).unwrap().len().unwrap();
    let used: u64 = segments(&fs).iter().map(len).sum();
    fs.set_capacity(Some(used + 10));
    writer.maintain(1000).unwrap();
    fs.set_capacity(None);

    index += 1;
    append(&log, index).unwrap();
    writer.sync().unwrap();

    let before = Model::from_log(&log).unwrap();
    drop((log, writer));
    let (log, _writer) = open(&fs, &small()).unwrap();
    assert_eq!(Model::from_log(&log).unwrap(), before);
}

#[test]
fn restart_on_a_full_disk_keeps_durable_data() {
    let fs = SimFs::new();
    let (log, mut writer) = open(&fs, &small()).unwrap();
    append(&log, 1).unwrap();
    writer.sync().unwrap();
    fs.set_capacity(Some(fs.open(&segments(&fs)[0]).unwrap().len().unwrap() + 20));
    let ticket = append(&log, 2).unwrap();
    assert!(writer.sync().unwrap() < ticket);
    drop((log, writer));
    let (log, _writer) = open(&fs, &small()).unwrap();
    assert_eq!(log.bounds(1).unwrap().last_index, 1, "recovery should succeed on a full disk");
}

#[test]
fn writes_wait_for_space_and_lose_nothing() {
    let mut waits = 0;
    for seed in 0..40 {
        let mut rng = Rng::new(seed);
        let fs = SimFs::new();
        let (log, mut writer) = open(&fs, &small()).unwrap();
        let mut durable_index = 0;
        for index in 1..=150 {
            fs.set_capacity(Some(log.statistics().disk_bytes + rng.range(0..3).pow(12)));
            let mut batch = LogBatch::new();
            batch.put_state(index % 40 + 2, index.to_string().into());
            if index > 6 {
                batch.compact_to(1, index - 5);
            }
            log.append(batch).unwrap();
            let ticket = append(&log, index).unwrap();

            let is_durable = writer.sync().unwrap() == ticket;
            assert_eq!(log.statistics().is_waiting_for_space, !is_durable);
            assert_eq!(log.statistics().unsynced_bytes == 0, is_durable);
            if is_durable {
                durable_index = index;
            } else {
                waits += 1;
            }
            crate::repeat_while(|| writer.maintain(500).unwrap().more);

            let (recovered, _) = open(&fs.crash(&mut rng), &small()).unwrap();
            assert!(recovered.bounds(1).unwrap_or_default().last_index >= durable_index);
        }

        fs.set_capacity(None);
        writer.sync().unwrap();
        let expected = Model::from_log(&log).unwrap();
        let (recovered, _) = open(&fs.crash(&mut rng), &small()).unwrap();
        assert_eq!(Model::from_log(&recovered).unwrap(), expected);
    }
    assert!(waits > 100, "only {waits} writes found the disk full");
}

#[test]
fn missing_segment_is_detected() {
    let fs = SimFs::new();
    drop(filled(&fs));
    let segments = segments(&fs);

    // Even a missing last segment is detected, because the previous segment is sealed.
    for missing in &segments {
        let fs = fs.crash(&mut Rng::new(0));
        fs.remove(missing).unwrap();
        let error = open(&fs, &small()).unwrap_err().to_string();

        let position = segments.iter().position(|path| path == missing).unwrap();
        let expected = match position.checked_sub(1) {
            None => format!("/raft is corrupt: raft log write groups 1 to {} are missing", {
                let next = segments[1].file_stem().unwrap().to_str().unwrap();
                next.parse::<u64>().unwrap() - 1
            }),
            Some(before) => format!("{} is corrupt: at offset ", segments[before].display()),
        };
        assert!(error.starts_with(&expected), "{error}");
    }
}

#[test]
fn missing_first_segment_is_detected_without_replay_errors() {
    let fs = SimFs::new();
    let (log, mut writer) = open(&fs, &small()).unwrap();

    // Region 5 appears only in the first segment, and region 1 is removed in the end. Replaying
    // only the later segments therefore finds no inconsistency.
    let mut batch = LogBatch::new();
    batch.put_state(5, Bytes::from_static(b"vote"));
    log.append(batch).unwrap();
    for _ in 0..40 {
        let mut batch = LogBatch::new();
        batch.append(1, entries(1, 1, &["a", "b"])).remove(1);
        log.append(batch).unwrap();
        writer.sync().unwrap();
    }
    drop((log, writer));

    let segments = segments(&fs);
    assert!(segments.len() > 1);
    fs.remove(&segments[0]).unwrap();
    let error = open(&fs, &small()).unwrap_err().to_string();
    assert!(error.contains("are missing"), "{error}");
}

#[test]
fn recovery_succeeds_without_footers() {
    let fs = SimFs::new();
    let (log, writer) = filled(&fs);
    let before = Model::from_log(&log).unwrap();
    drop((log, writer));
    for path in segments(&fs) {
        let file = fs.open(&path).unwrap();
        let len = file.len().unwrap();
        file.write_all_at(&[0; 48], len - 48).unwrap();
    }
    let (log, _writer) = open(&fs, &small()).unwrap();
    assert_eq!(Model::from_log(&log).unwrap(), before);
}

#[test]
fn newer_format_version_is_rejected() {
    let fs = SimFs::new();
    let (log, mut writer) = open(&fs, &small()).unwrap();
    append(&log, 1).unwrap();
    writer.sync().unwrap();
    drop((log, writer));
    let path = &segments(&fs)[0];
    let mut frame = fs.read(path).unwrap().unwrap();
    frame[3] = 2;
    let crc = crc32c::crc32c(&frame[..44]);
    frame[44..48].copy_from_slice(&crc.to_be_bytes());
    fs.open(path).unwrap().write_all_at(&frame, 0).unwrap();
    let error = open(&fs, &small()).unwrap_err();
    assert!(
        matches!(error, Error::Failed(disk::Error::NewerFormat { found: 2, supported: 1, .. })),
        "{error}"
    );
}

#[test]
fn corrupt_entry_read_reports_entry_and_poisons_log() {
    let fs = SimFs::new();
    drop(filled(&fs));

    let path = segments(&fs)[0].clone();
    let bytes = fs.read(&path).unwrap().unwrap();
    let data = b"0123456789012345678901234567890123456789";
    let at = bytes.windows(data.len()).position(|window| window == data).unwrap();
    fs.flip_bit(&path, at * 8 + 3).unwrap();

    let (log, _writer) = open(&fs, &small()).unwrap();
    let message = log.entries(1, 1, 2, 0).unwrap_err().to_string();
    let offset = at - 1;
    assert_eq!(
        message,
        format!(
            "{} is corrupt: at offset {offset}: checksum mismatch for entry 1 of region 1",
            path.display()
        )
    );
    assert!(is_poisoned(append(&log, 61)));
}

#[test]
fn foreign_files_are_ignored() {
    let fs = SimFs::new();
    drop(filled(&fs));
    let note = dir().join("note.txt");
    fs.open(&note).unwrap();
    let (log, mut writer) = open(&fs, &small()).unwrap();
    append(&log, 61).unwrap();
    writer.sync().unwrap();
    assert!(fs.exists(&note).unwrap());
}

#[test]
fn log_reopens_with_different_segment_size() {
    let fs = SimFs::new();
    let (log, writer) = filled(&fs);
    let before = Model::from_log(&log).unwrap();
    drop((log, writer));

    for segment_bytes in [1024, 100_000, 2048] {
        let options = Options { segment_bytes, ..small() };
        let (log, mut writer) = open(&fs, &options).unwrap();
        assert_eq!(Model::from_log(&log).unwrap(), before);
        for id in 2..20 {
            let mut batch = LogBatch::new();
            batch.append(id, entries(1, 1, &["abc"])).remove(id);
            log.append(batch).unwrap();
            writer.sync().unwrap();
            crate::repeat_while(|| writer.maintain(10_000).unwrap().more);
        }
    }

    let (log, _writer) = open(&fs, &small()).unwrap();
    assert_eq!(Model::from_log(&log).unwrap(), before);
}

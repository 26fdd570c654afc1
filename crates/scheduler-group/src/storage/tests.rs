//! Log and snapshot tests, covering the encoding, torn writes, corruption, log rotation and I/O
//! errors.
//!
//! Each test here checks one behaviour of the storage layer. `tests/it/crash.rs` tests the core and
//! storage together under thousands of random crashes.

use runtime::{Rng, sim::SimFs};
use types::{ApiMode, ClusterId};

use super::*;

const CREATED: Record = Record::Created { cluster_id: ClusterId(7), api_mode: ApiMode::V1 };

fn dir() -> &'static Path {
    Path::new("/s")
}

fn log_path() -> PathBuf {
    dir().join("LOG-1")
}

fn disk() -> (SimFs, Arc<dyn Fs>) {
    let fs = SimFs::new();
    fs.create_dir_all(dir()).unwrap();
    fs.sync_dir(Path::new("/")).unwrap();
    (fs.clone(), Arc::new(fs))
}

fn create(fs: &Arc<dyn Fs>) -> Storage {
    Storage::create(Arc::clone(fs), dir(), &[CREATED], LogPosition(1), 10_000).unwrap()
}

fn open(fs: &Arc<dyn Fs>) -> Result<Recovered> {
    Storage::open(Arc::clone(fs), dir(), 10_000)
}

/// Returns an `IdWindow` record for each window end.
fn records(ends: impl IntoIterator<Item = u64>) -> Vec<Record> {
    ends.into_iter().map(|end| Record::IdWindow { end }).collect()
}

fn append(storage: &mut Storage, ends: impl IntoIterator<Item = u64>) -> Result<()> {
    let mut batch = Batch::new(storage.position);
    for record in &records(ends) {
        batch.push(record);
    }
    storage.append(batch)
}

/// Creates a log with the batches `[2]`, `[3, 4]` and `[5]`. Also returns the end offsets of the
/// header and each batch.
fn three_batches() -> (SimFs, Arc<dyn Fs>, Vec<u64>) {
    let (sim, fs) = disk();
    let mut storage = create(&fs);
    let mut ends = vec![storage.len];
    for batch in [2..=2, 3..=4, 5..=5] {
        append(&mut storage, batch).unwrap();
        ends.push(storage.len);
    }
    // The kernel has written the sync mark back.
    storage.log.sync().unwrap();
    (sim, fs, ends)
}

/// The size of the sync mark at the end of a log.
const MARK_BYTES: u64 = sync_mark::BYTES as u64;

fn message<T: std::fmt::Debug>(result: Result<T>) -> String {
    result.unwrap_err().to_string()
}

#[test]
fn files_match_golden_encoding() {
    let (_, fs) = disk();
    let mut storage = create(&fs);
    append(&mut storage, [2, 3]).unwrap();
    let hex = |name: &str| {
        let bytes = fs.read(&dir().join(name)).unwrap().unwrap();
        hex::encode(&bytes)
    };
    // Each frame has a length, checksum and version. The snapshot payload has a type, sequence
    // number, position and count, followed by length-prefixed records.
    let snapshot = "00000028 6e891990 01  01 0000000000000001 0000000000000001 0000000000000001 \
                    0000000a 01 0000000000000007 00";
    let header = "00000012 41fc942f 01  02 0000000000000001 0000000000000001";
    let batch = "00000028 02106f95 01  03 0000000000000001 00000002 \
                 00000009 07 0000000000000002 00000009 07 0000000000000003";
    assert_eq!(hex("SNAPSHOT"), snapshot.replace(' ', ""));
    let mark = "ff544c53 9cd77926";
    assert_eq!(hex("LOG-1"), [header, batch, mark].concat().replace(' ', ""));
}

#[test]
fn appended_batches_survive_crash() {
    let (sim, _, _) = three_batches();
    for seed in 0..100 {
        let fs: Arc<dyn Fs> = Arc::new(sim.crash(&mut Rng::new(seed)));
        let Recovered { records: found, position, truncated_bytes, mut storage, group } =
            open(&fs).unwrap();
        assert_eq!(group, None);
        assert_eq!(found, [vec![CREATED], records(2..=5)].concat());
        assert_eq!((position, truncated_bytes), (LogPosition(5), 0));
        append(&mut storage, [6]).unwrap();
        assert_eq!(open(&fs).unwrap().position, LogPosition(6));
    }
}

#[test]
fn torn_last_batch_is_truncated_at_any_offset() {
    let (sim, _, ends) = three_batches();
    let intact = sim.read(&log_path()).unwrap().unwrap();
    for len in ends[2]..ends[3] {
        let sim = sim.crash(&mut Rng::new(0));
        let torn = sim.open(&log_path()).unwrap();
        torn.set_len(len).unwrap();
        // Lost data may also read back as zeros.
        torn.set_len(if len % 2 == 0 { len } else { intact.len() as u64 }).unwrap();
        let file_len = torn.len().unwrap();

        let fs: Arc<dyn Fs> = Arc::new(sim);
        let mut recovered = open(&fs).unwrap();
        assert_eq!(
            (recovered.position, recovered.truncated_bytes),
            (LogPosition(4), file_len - ends[2])
        );

        append(&mut recovered.storage, [50]).unwrap();
        let reopened = open(&fs).unwrap();
        assert_eq!(reopened.records, [vec![CREATED], records([2, 3, 4, 50])].concat());
        assert_eq!(reopened.truncated_bytes, 0);
    }
}

#[test]
fn truncation_is_durable_before_next_append() {
    // If the truncation were not durable, a crash could bring the torn bytes back behind newly
    // appended batches.
    let (sim, fs, _) = three_batches();
    fs.open(&log_path())
        .unwrap()
        .write_all_at(&[0xee; 3000], sim.read(&log_path()).unwrap().unwrap().len() as u64)
        .unwrap();
    let recovered = open(&fs).unwrap();
    assert_eq!(recovered.truncated_bytes, 3000);
    for seed in 0..100 {
        let after: Arc<dyn Fs> = Arc::new(sim.crash(&mut Rng::new(seed)));
        assert!(open(&after).unwrap().truncated_bytes <= MARK_BYTES);
    }
}

#[test]
fn replayed_data_survives_next_crash() {
    // A process that is killed before its fsync, or whose fsync fails, leaves data in the page
    // cache. The next process serves requests based on that data, so it must first make the data
    // durable.
    for is_killed in [false, true] {
        let (sim, fs, _) = three_batches();
        if is_killed {
            let mut batch = Batch::new(LogPosition(5));
            batch.push(&Record::IdWindow { end: 6 });
            let len = sim_len(&fs) - MARK_BYTES;
            sim.open(&log_path()).unwrap().write_all_at(&format::encode_batch(batch), len).unwrap();
        } else {
            let mut storage = open(&fs).unwrap().storage;
            sim.fail_sync(0);
            append(&mut storage, [6]).unwrap_err();
            assert!(matches!(append(&mut storage, [6]), Err(Error::Poisoned { .. })));
        }

        assert_eq!(open(&fs).unwrap().position, LogPosition(6));
        for seed in 0..100 {
            let after: Arc<dyn Fs> = Arc::new(sim.crash(&mut Rng::new(seed)));
            assert_eq!(open(&after).unwrap().position, LogPosition(6));
        }
    }
}

#[test]
fn corruption_of_any_batch_reports_file_and_offset() {
    let (sim, _, ends) = three_batches();
    for bit in 0..ends[3] as usize * 8 {
        let sim = sim.crash(&mut Rng::new(0));
        sim.flip_bit(&log_path(), bit).unwrap();
        let fs: Arc<dyn Fs> = Arc::new(sim);
        let error = message(open(&fs));
        let offset = ends.iter().rfind(|&&end| end as usize * 8 <= bit).copied().unwrap_or(0);
        let expected = format!("/s/LOG-1 is corrupt: at offset {offset}: ");
        assert!(error.starts_with(&expected), "bit {bit}: {error}");
        assert_eq!(sim_len(&fs), ends[3] + MARK_BYTES, "a corrupt log should not be truncated");
    }
}

fn sim_len(fs: &Arc<dyn Fs>) -> u64 {
    fs.open(&log_path()).unwrap().len().unwrap()
}

#[test]
fn corrupt_snapshot_is_rejected() {
    let (sim, _, _) = three_batches();
    let path = dir().join("SNAPSHOT");
    let len = sim.read(&path).unwrap().unwrap().len();
    for bit in 0..len * 8 {
        let sim = sim.crash(&mut Rng::new(0));
        sim.flip_bit(&path, bit).unwrap();
        let error = message(open(&(Arc::new(sim) as Arc<dyn Fs>)));
        assert!(error.starts_with("/s/SNAPSHOT is corrupt: at offset 0: "), "{error}");
    }
}

#[test]
fn missing_file_is_reported_as_corruption() {
    for name in ["SNAPSHOT", "LOG-1"] {
        let (_, fs, _) = three_batches();
        fs.remove(&dir().join(name)).unwrap();
        assert_eq!(message(open(&fs)), format!("/s/{name} is corrupt: the file is missing"));
    }
}

#[test]
fn log_of_another_snapshot_is_rejected() {
    let (_, fs, _) = three_batches();
    let mut storage = open(&fs).unwrap().storage;
    let old_log = fs.read(&log_path()).unwrap().unwrap();
    storage.put_snapshot(&[CREATED], LogPosition(5)).unwrap();
    fs.replace(&dir().join("LOG-2"), &old_log).unwrap();
    let error = message(open(&fs));
    assert!(
        error.contains("/s/LOG-2") && error.contains("the log header does not match SNAPSHOT"),
        "{error}"
    );
}

#[test]
fn log_is_kept_if_its_snapshot_is_outdated_or_missing() {
    let (_, fs, _) = three_batches();
    let snapshot = dir().join("SNAPSHOT");
    let old = [&snapshot, &log_path()].map(|path| (path.clone(), fs.read(path).unwrap().unwrap()));
    let mut storage = open(&fs).unwrap().storage;
    storage.put_snapshot(&[CREATED], LogPosition(5)).unwrap();
    append(&mut storage, [6]).unwrap();

    for (path, bytes) in &old {
        fs.replace(path, bytes).unwrap();
    }
    assert!(message(open(&fs)).starts_with("/s/LOG-2 is corrupt: SNAPSHOT is older"));
    fs.remove(&snapshot).unwrap();
    let created = Storage::create(Arc::clone(&fs), dir(), &[CREATED], LogPosition(1), 10_000);
    assert!(message(created).starts_with("/s/LOG-1 is corrupt: SNAPSHOT is missing"));
    assert_eq!(fs.list(dir()).unwrap(), [log_path(), dir().join("LOG-2")]);
}

#[test]
fn copy_of_a_log_is_not_a_leftover() {
    let (_, fs, _) = three_batches();
    let copy = dir().join("LOG-1.saved");
    fs.replace(&copy, b"records").unwrap();
    open(&fs).unwrap();
    assert!(fs.exists(&copy).unwrap());
}

#[test]
fn snapshot_replaces_log_and_covers_unappended_records() {
    let (_, fs, _) = three_batches();
    let mut storage = open(&fs).unwrap().storage;
    storage.put_snapshot(&[vec![CREATED], records([9])].concat(), LogPosition(9)).unwrap();
    append(&mut storage, [10]).unwrap();
    let names: Vec<_> = fs.list(dir()).unwrap();
    assert_eq!(names, [dir().join("LOG-2"), dir().join("SNAPSHOT")]);
    let recovered = open(&fs).unwrap();
    assert_eq!(recovered.records, [vec![CREATED], records([9, 10])].concat());
    assert_eq!(recovered.position, LogPosition(10));
}

#[test]
fn snapshot_is_needed_once_log_exceeds_limit_and_snapshot_size() {
    let (_, fs) = disk();
    let mut storage =
        Storage::create(Arc::clone(&fs), dir(), &[CREATED], LogPosition(1), 1000).unwrap();
    let mut end = 2;
    while !storage.needs_snapshot() {
        append(&mut storage, [end]).unwrap();
        end += 1;
    }
    assert!(storage.len > 1000);
    let large = [vec![CREATED], records(2..1000)].concat();
    storage.put_snapshot(&large, LogPosition(1000)).unwrap();
    while !storage.needs_snapshot() {
        append(&mut storage, [end]).unwrap();
        end += 1;
    }
    assert!(storage.len > storage.snapshot_len && storage.snapshot_len > 1000);
}

#[test]
fn log_rotation_is_atomic_at_every_crash_point() {
    let mut rng = Rng::new(9);
    let mut outcome_counts = [0, 0];
    for operations in 0.. {
        let (sim, fs, _) = three_batches();
        let mut storage = open(&fs).unwrap().storage;
        sim.cut_power_after(operations);
        let succeeded =
            storage.put_snapshot(&[vec![CREATED], records([6])].concat(), LogPosition(6)).is_ok();

        // Removing the old log file is the last step, and may fail harmlessly.
        let intact = sim.operations();
        for _ in 0..30 {
            let fs: Arc<dyn Fs> = Arc::new(sim.crash(&mut rng));
            let mut recovered = open(&fs).unwrap();
            let is_new = recovered.records == [vec![CREATED], records([6])].concat();
            assert!(is_new || recovered.records == [vec![CREATED], records(2..=5)].concat());
            assert!(is_new || !succeeded, "an acknowledged snapshot was lost");
            outcome_counts[usize::from(is_new)] += 1;
            append(&mut recovered.storage, [100]).unwrap();
            let reopened = open(&fs).unwrap();
            assert_eq!(reopened.records.last(), Some(&Record::IdWindow { end: 100 }));
            assert_eq!(fs.list(dir()).unwrap().len(), 2, "leftover files should be removed");
        }

        if succeeded && sim.operations() == intact && operations > 20 {
            break;
        }
    }

    assert!(
        outcome_counts.iter().all(|&count| count > 50),
        "both outcomes should occur often: {outcome_counts:?}"
    );
}

#[test]
fn io_error_poisons_storage_and_full_disk_leaves_a_torn_write() {
    for failing in 0..4 {
        let (sim, fs, _) = three_batches();
        let mut storage = open(&fs).unwrap().storage;
        sim.fail_sync(failing);
        let failed = storage.put_snapshot(&[CREATED], LogPosition(5)).unwrap_err();
        assert!(matches!(failed, Error::Io { .. }), "{failed}");
        assert!(matches!(append(&mut storage, [6]), Err(Error::Poisoned { .. })));
        assert!(matches!(
            storage.put_snapshot(&[CREATED], LogPosition(5)),
            Err(Error::Poisoned { .. })
        ));
    }

    let (sim, fs, ends) = three_batches();
    let mut storage = open(&fs).unwrap().storage;
    sim.set_capacity(Some(sim_len(&fs) + 100));
    let failed = append(&mut storage, 6..100).unwrap_err();
    assert!(matches!(failed, Error::DiskFull { .. }), "{failed}");

    drop(storage);
    sim.set_capacity(None);
    assert_eq!(
        open(&fs).unwrap().position,
        LogPosition(5),
        "a partial batch should be discarded as a torn write"
    );
    assert_eq!(sim_len(&fs), ends[3] + MARK_BYTES);
}

#[test]
fn record_containing_encoded_batch_does_not_break_recovery() {
    // A service ID can hold arbitrary bytes, including an encoded batch. If the surrounding batch
    // is torn, recovery could mistake the embedded batch for intact data that was appended later,
    // and the scheduler would fail to start. This must not happen if the embedded batch's position
    // is at or before the torn batch's position.
    for position in [2, 5] {
        let (_, fs, ends) = three_batches();
        let mut storage = open(&fs).unwrap().storage;
        let mut inner = Batch::new(LogPosition(position));
        inner.push(&Record::IdWindow { end: 9 });
        let mut batch = Batch::new(LogPosition(5));
        let service = format::encode_batch(inner).into();
        batch.push(&Record::ServiceSafePointPut {
            service,
            safe_point: types::TimeStamp(1),
            expires_at: 1,
        });
        storage.append(batch).unwrap();

        let torn = fs.open(&log_path()).unwrap();
        torn.set_len(storage.len - 1).unwrap();
        assert_eq!(open(&fs).unwrap().position, LogPosition(5));
        assert_eq!(sim_len(&fs), ends[3] + MARK_BYTES);
    }
}

/// Tests for the group log format. Behaviour shared with the standalone format is tested above.
mod group {
    use raft::{ConfState, EntryKind};

    use super::*;

    fn entry(index: u64, term: u64, data: &[u8]) -> Entry {
        Entry { term, index, kind: EntryKind::Normal, data: data.to_vec().into() }
    }

    fn write(term: u64, entries: Vec<Entry>) -> Write {
        Write { hard_state: HardState { term, vote: 1, commit: 5 }, entries }
    }

    /// Creates a standalone member and converts it to the group format with a snapshot at index 5.
    fn converted_member() -> (SimFs, Arc<dyn Fs>, Storage) {
        let (sim, fs, _) = three_batches();
        let mut storage = open(&fs).unwrap().storage;
        let conf = ConfState { learners: vec![8], ..ConfState::of_voters([1]) };
        let meta = SnapshotMeta { index: 5, term: 2, conf };
        let records = [vec![CREATED], records([9])].concat();
        let raft_state = write(2, vec![]);
        storage.put_group_snapshot(&meta, &records, LogPosition(7), &raft_state).unwrap();
        (sim, fs, storage)
    }

    fn group_log(fs: &Arc<dyn Fs>) -> GroupLog {
        open(fs).unwrap().group.unwrap()
    }

    #[test]
    fn member_without_its_hard_state_does_not_open() {
        let (_, fs, storage) = converted_member();
        drop(storage);

        // The first frame is the header, and the second one has the hard state.
        let path = dir().join("LOG-2");
        let bytes = fs.read(&path).unwrap().unwrap();
        let (_, _, header_len) = types::codec::get_record(&bytes).unwrap();
        fs.open(&path).unwrap().set_len(header_len as u64 + 1).unwrap();

        let error = open(&fs).unwrap_err().to_string();
        assert!(error.contains("lost the member's term and vote"), "{error}");
    }

    #[test]
    fn group_files_match_golden_encoding() {
        let (_, fs, mut storage) = converted_member();
        storage.write(&write(3, vec![entry(6, 3, b"ab")])).unwrap();
        let hex = |name: &str| {
            let bytes = fs.read(&dir().join(name)).unwrap().unwrap();
            hex::encode(&bytes)
        };

        // The snapshot frame starts with a length, checksum and version. Its payload has a type and
        // sequence number, the Raft index, term and membership, a position and count, and the
        // records. `S` matches any checksum digit.
        let snapshot = "00000066 SSSSSSSS 02  01 0000000000000002 0000000000000005 0000000000000002 00000001 \
             0000000000000001 00000000 00000001 0000000000000008 00000000 00 0000000000000007 \
             0000000000000002 0000000a 01 0000000000000007 00 00000009 07 0000000000000009";
        let header = "00000012 SSSSSSSS 02  02 0000000000000002 0000000000000007";
        let raft_state = "0000002e SSSSSSSS 02  04 0000000000000000 0000000000000002 0000000000000001 \
             0000000000000005 0000000000000000 00000000";
        let written = "0000003d SSSSSSSS 02  04 0000000000000001 0000000000000003 0000000000000001 \
             0000000000000005 0000000000000006 00000001 0000000000000003 00 00000002 6162";

        let matches_golden = |found: &str, golden: &str| {
            let golden = golden.replace(' ', "");
            found.len() == golden.len()
                && found.chars().zip(golden.chars()).all(|(a, b)| a == b || b == 'S')
        };
        assert!(matches_golden(&hex("SNAPSHOT"), snapshot), "{}", hex("SNAPSHOT"));
        assert!(
            matches_golden(
                &hex("LOG-2"),
                &[header, raft_state, written, "ff544c53 SSSSSSSS"].concat()
            ),
            "{}",
            hex("LOG-2")
        );
    }

    #[test]
    fn write_replaces_entries_from_its_first_index() {
        let (sim, fs, mut storage) = converted_member();
        assert_eq!(group_log(&fs).entries, []);
        storage.write(&write(2, (6..=9).map(|index| entry(index, 2, b"old")).collect())).unwrap();
        storage.write(&write(3, vec![])).unwrap();
        storage.write(&write(3, vec![entry(8, 3, b"new")])).unwrap();
        for seed in 0..20 {
            let fs: Arc<dyn Fs> = Arc::new(sim.crash(&mut Rng::new(seed)));
            let GroupLog { base, hard_state, entries } = group_log(&fs);
            assert_eq!((base.index, base.term, &base.conf.learners[..]), (5, 2, &[8][..]));
            assert_eq!(hard_state, HardState { term: 3, vote: 1, commit: 5 });
            let expected = [entry(6, 2, b"old"), entry(7, 2, b"old"), entry(8, 3, b"new")];
            assert_eq!(entries, expected);
        }
    }

    #[test]
    fn torn_write_is_truncated_but_earlier_corruption_is_rejected() {
        let (_, fs, mut storage) = converted_member();
        let path = dir().join("LOG-2");
        storage.write(&write(2, vec![entry(6, 2, b"a")])).unwrap();
        let intact = storage.len;
        storage.write(&write(2, vec![entry(7, 2, b"b")])).unwrap();
        let log = fs.open(&path).unwrap();
        log.set_len(storage.len - 1).unwrap();
        let recovered = open(&fs).unwrap();
        assert_eq!(recovered.truncated_bytes, storage.len - 1 - intact);
        let mut storage = recovered.storage;
        storage.write(&write(2, vec![entry(7, 2, b"c")])).unwrap();
        assert_eq!(group_log(&fs).entries[1], entry(7, 2, b"c"));
        log.write_all_at(b"x", intact - 1).unwrap();
        let error = message(open(&fs));
        assert!(error.contains("so this is not a torn write"), "{error}");
    }

    #[test]
    fn conversion_to_group_format_is_atomic() {
        let mut rng = Rng::new(4);
        let mut outcome_counts = [0, 0];
        for operations in 0..40 {
            let (sim, fs, _) = three_batches();
            let mut storage = open(&fs).unwrap().storage;
            sim.cut_power_after(operations);
            let meta = SnapshotMeta::default();
            let raft_state = Write::default();
            let succeeded =
                storage.put_group_snapshot(&meta, &[CREATED], LogPosition(5), &raft_state).is_ok();

            for _ in 0..20 {
                let fs: Arc<dyn Fs> = Arc::new(sim.crash(&mut rng));
                let recovered = open(&fs).unwrap();
                assert!(recovered.group.is_some() || !succeeded);
                assert_eq!(recovered.position, LogPosition(5));
                outcome_counts[usize::from(recovered.group.is_some())] += 1;
            }
        }

        assert!(
            outcome_counts.iter().all(|&count| count > 50),
            "both outcomes should occur often: {outcome_counts:?}"
        );
    }
}

fn open_with(fs: &SimFs, keyring: &Keyring) -> Result<Recovered> {
    Storage::open_with_keys(Arc::new(fs.clone()), dir(), 10_000, keyring.clone())
}

#[test]
fn encryption_resumes_after_power_loss_at_every_operation() {
    let [[_, during, after], _] = encryption::testing::rotations();
    let (original, _, _) = three_batches();
    let rng = &mut Rng::new(1);
    for operations in 0.. {
        let fs = original.crash(rng);
        fs.cut_power_after(operations);
        let is_done = open_with(&fs, &during).is_ok();

        let fs = fs.crash(rng);
        if !is_done {
            open_with(&fs, &during).unwrap();
        }
        let fs = fs.crash(rng);
        let found = open_with(&fs, &after).unwrap().records;
        assert!(!fs.exists(&log_path()).unwrap(), "the plaintext log must be deleted");
        assert_eq!(found, [vec![CREATED], records(2..=5)].concat());
        if is_done {
            break;
        }
    }
}

#[test]
fn undecryptable_last_batch_is_not_a_torn_write() {
    let keyring = Keyring::ephemeral();
    let (sim, fs) = disk();
    let position = LogPosition(1);
    let mut storage =
        Storage::create_with_keys(fs, dir(), &[CREATED], position, 10_000, keyring.clone())
            .unwrap();
    let start = storage.len;
    append(&mut storage, [2]).unwrap();

    // A torn write is still truncated.
    let torn = sim.crash(&mut Rng::new(0));
    torn.open(&log_path()).unwrap().set_len(storage.len - 1).unwrap();
    assert_eq!(open_with(&torn, &keyring).unwrap().records, [CREATED]);

    // Change the tag, and give the frame a valid checksum.
    let log = sim.read(&log_path()).unwrap().unwrap();
    let (version, payload, _) = types::codec::get_record(&log[start as usize..]).unwrap();
    let mut payload = payload.to_vec();
    *payload.last_mut().unwrap() ^= 1;
    let mut frame = Vec::new();
    types::codec::put_record(&mut frame, version, &payload);
    sim.open(&log_path()).unwrap().write_all_at(&frame, start).unwrap();

    assert!(matches!(open_with(&sim, &keyring), Err(Error::Undecryptable { .. })));
}

/// Appends 20 records, and compacts the log as a driver does.
fn advance(storage: &mut Storage) -> Result<()> {
    let end = storage.position.0 + 20;
    append(storage, end - 19..=end)?;
    storage.maintain_reserve()?;
    if storage.needs_snapshot() {
        storage.put_snapshot(&[CREATED, Record::IdWindow { end }], LogPosition(end))?;
    }
    Ok(())
}

#[test]
fn reserve_outlasts_crashes_while_a_foreign_file_takes_all_space() {
    let [[_, encrypted, _], _] = encryption::testing::rotations();
    let rng = &mut Rng::new(1);
    for keyring in [Keyring::default(), encrypted] {
        let (mut fs, _, _) = three_batches();
        let mut storage = open_with(&fs, &keyring).unwrap().storage;
        storage.maintain_reserve().unwrap();

        for round in 0..600 {
            // After a long time without space, the disk alternates between full and not full.
            let free = if round > 300 && rng.chance(0.5) { 1 << 20 } else { 0 };
            fs.cut_power_after(rng.range(0..30));
            while fs.has_power() {
                fs.set_capacity(Some(fs.used_bytes() + free));
                match advance(&mut storage) {
                    Ok(()) => assert!(free == 0 || !storage.is_in_reserve()),
                    Err(error) => assert!(!fs.has_power(), "{error}"),
                }
            }

            fs = if rng.chance(0.5) { fs.kill() } else { fs.crash(rng) };
            fs.set_capacity(Some(fs.used_bytes()));
            let found = open_with(&fs, &keyring).unwrap();
            assert!(found.position >= storage.position, "round {round} lost a write");
            assert_eq!(found.records.last(), Some(&Record::IdWindow { end: found.position.0 }));
            storage = found.storage;
        }
        assert!(storage.sequence > 50, "only {} snapshots", storage.sequence);

        // A write that exceeds the reserve succeeds once there is space.
        assert!(matches!(append(&mut storage, 0..9000), Err(Error::DiskFull { .. })));
        fs.set_capacity(None);
        append(&mut storage, 0..9000).unwrap();
        assert_eq!(open_with(&fs, &keyring).unwrap().position, storage.position);
    }
}

#[test]
fn reading_returns_only_committed_records_and_repairs_nothing() {
    let fs = SimFs::new();
    fs.create_dir_all(dir()).unwrap();
    let mut storage =
        Storage::create_joining(Arc::new(fs.clone()), dir(), &[CREATED], 1 << 20).unwrap();

    let entry = |index| {
        let mut batch = Batch::new(LogPosition(index));
        batch.push(&Record::IdWindow { end: index });
        Entry { index, term: 1, kind: EntryKind::Normal, data: batch.into_data().into() }
    };
    let hard_state = HardState { term: 1, vote: 0, commit: 1 };
    storage.write(&Write { hard_state, entries: vec![entry(1), entry(2)] }).unwrap();
    storage.log.write_all_at(b"a torn write", storage.len).unwrap();
    let before = fs.read(&storage.log_path).unwrap();

    let records = Storage::read_committed(&fs, dir(), &Keyring::default()).unwrap();
    assert_eq!(records, [CREATED, Record::IdWindow { end: 1 }]);
    assert_eq!(fs.read(&storage.log_path).unwrap(), before);
}

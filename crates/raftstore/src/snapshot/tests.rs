//! Tests that send snapshots between engines, as files and as staged SSTs.

use std::time::Duration;

use engine::{ManualEngine, MemoryEngine, WriteBatch};
use runtime::{
    Rng,
    sim::{SimClock, SimFs},
};
use types::{Cf, KeyRange, PeerId, codec};

use super::*;
use crate::{apply::Task, store::bootstrap};

const DIR: &str = "/snapshots";
const REGION: RegionId = RegionId(7);

/// The values of `stage_bytes_min` that select SSTs and a file.
const STAGED: u64 = 0;
const FILE: u64 = u64::MAX;

fn region() -> Region {
    Region { id: REGION, range: KeyRange::new("b", "y"), ..Region::default() }
}

fn put(snapshots: &Snapshots, cf: Cf, key: &str, value: &str) {
    let mut batch = WriteBatch::new();
    batch.put(cf, Bytes::from(key.to_owned()), Bytes::from(value.to_owned()));
    snapshots.engine.write(batch).unwrap();
}

fn pairs(snapshots: &Snapshots) -> Vec<(Cf, Bytes, Bytes)> {
    let snapshot = snapshots.engine.snapshot().unwrap();
    let mut pairs = Vec::new();
    for cf in Cf::ALL {
        let mut iter = snapshot.iter(cf.into(), &KeyRange::all()).unwrap();
        iter.seek_to_first().unwrap();
        while iter.valid() {
            pairs.push((cf, iter.key_bytes(), iter.value_bytes()));
            iter.next().unwrap();
        }
    }
    pairs
}

/// Returns a store with a full disk, and `count` pairs in each column family.
fn sender(count: usize, value_bytes: usize) -> Snapshots {
    let engine = MemoryEngine::new();
    bootstrap(&engine, &[region()]).unwrap();
    let fs = SimFs::new();
    let sender = Snapshots::open(Arc::new(fs.clone()), Path::new(DIR), Arc::new(engine)).unwrap();
    fs.set_capacity(Some(0));

    for cf in Cf::ALL {
        for number in 0..count {
            put(&sender, cf, &format!("k{number}"), &"v".repeat(value_bytes));
        }
    }
    sender
}

/// Opens a store with the LSM engine.
fn receiver(fs: &SimFs, stage_bytes_min: u64) -> Snapshots {
    let fs = Arc::new(fs.clone());
    let clock = Arc::new(SimClock::new(Duration::ZERO));
    let engine = ManualEngine::open(fs.clone(), clock, Path::new("/engine"), &Default::default());
    let snapshots = Snapshots::open(fs, Path::new(DIR), engine.unwrap().engine()).unwrap();
    snapshots.with_stage_bytes_min(stage_bytes_min)
}

fn encode(sender: &Snapshots) -> (Descriptor, Bytes) {
    let descriptor = sender.generate(REGION).unwrap().unwrap();
    let bytes = sender.send(&descriptor).unwrap().read_all().unwrap();
    (descriptor, bytes)
}

fn install(receiver: &Snapshots, descriptor: &Descriptor) {
    let Task::Install { source, .. } = receiver.install_task(PeerId(1), descriptor.clone()) else {
        panic!("expected an installation");
    };
    source.unwrap().install(&*receiver.engine).unwrap();
}

#[track_caller]
fn assert_holds_nothing(snapshots: &Snapshots) {
    assert!(snapshots.fs.list(Path::new(DIR)).unwrap().is_empty());
    assert!(snapshots.engine.staged().is_empty());
    assert!(snapshots.incoming.lock().is_empty());
}

#[test]
fn snapshot_from_a_full_disk_replaces_only_its_range() {
    for mode in [STAGED, FILE] {
        let sender = sender(300, 1000).with_stage_bytes_min(mode);
        let receiver = receiver(&SimFs::new(), mode);
        put(&sender, Cf::Default, "a", "outside");
        put(&receiver, Cf::Default, "a", "outside");
        put(&receiver, Cf::Lock, "old", "inside");
        let expected = pairs(&sender);

        let descriptor = sender.generate(REGION).unwrap().unwrap();
        let mut sending = sender.send(&descriptor).unwrap();
        sender.delete_generated(REGION, descriptor.applied);
        put(&sender, Cf::Write, "later", "write");

        let mut receiving = receiver.receive(&descriptor).unwrap();
        let parts = std::iter::repeat_with(|| sending.read(9999).unwrap());
        for part in parts.take_while(|part| !part.is_empty()) {
            receiving.write(&part).unwrap();
        }
        receiving.finish().unwrap();
        assert_eq!(receiver.engine.staged().len(), usize::from(mode == STAGED));

        install(&receiver, &descriptor);
        receiver.delete_received(REGION, descriptor.applied).unwrap();
        assert!(pairs(&receiver) == expected);
        assert_holds_nothing(&receiver);
    }
}

#[test]
fn size_of_a_small_snapshot_is_exact() {
    let (descriptor, bytes) = encode(&sender(3, 10));
    assert_eq!(descriptor.bytes, bytes.len() as u64);
}

#[test]
fn records_and_files_match_golden_bytes() {
    let mut header = Writer::new();
    header.u8(0).u64(5).u64(5);
    put_region(&mut header, &region());
    let mut golden = Vec::new();
    codec::put_record(&mut golden, 1, &header.u64(0).finish());
    codec::put_record(&mut golden, 1, b"\x01\0\0\0\0\x01\0\0\0\x01k\0\0\0\x01v");
    codec::put_record(&mut golden, 1, b"\x02\0\0\0\0\0\0\0\x01");

    let sender = sender(0, 0);
    put(&sender, Cf::Default, "k", "v");
    let (descriptor, bytes) = encode(&sender);
    assert_eq!(bytes, golden);

    let fs = SimFs::new();
    fs.create_dir_all(Path::new(DIR)).unwrap();
    for name in ["received-7-5-5.snapshot", "received-7-5-6.0.tmp", "made-8-5-5.snapshot"] {
        fs.replace(&Path::new(DIR).join(name), &golden).unwrap();
    }
    let receiver = receiver(&fs, STAGED);
    assert_eq!(fs.list(Path::new(DIR)).unwrap().len(), 1);
    assert_eq!(receiver.find_received(REGION, descriptor.applied).unwrap().unwrap(), descriptor);
    install(&receiver, &descriptor);
    assert_eq!(pairs(&receiver), pairs(&sender));
}

#[test]
fn flipped_or_missing_bytes_are_rejected_on_arrival() {
    let (descriptor, bytes) = encode(&sender(1, 1));
    for mode in [STAGED, FILE] {
        let receiver = receiver(&SimFs::new(), mode);
        for at in 0..bytes.len() {
            let mut flipped = bytes.to_vec();
            flipped[at] ^= 1 << (at % 8);
            for corrupt in [&flipped[..], &bytes[..at]] {
                let received = receiver.receive_all(&descriptor, corrupt);
                assert!(matches!(received, Err(ReceiveError::Corrupt(_))), "{at}: {received:?}");
                assert_holds_nothing(&receiver);
            }
        }
    }
}

#[test]
fn invalid_records_with_valid_checksums_are_rejected_on_arrival() {
    let sender = sender(0, 0);
    let (descriptor, _) = encode(&sender);
    let header = sender.send(&descriptor).unwrap().read(usize::MAX).unwrap();
    let chunk = |key: &str| {
        let mut chunk = format::ChunkBuilder::default();
        chunk.start(Cf::Default);
        chunk.push(key.as_bytes(), b"v");
        chunk.finish()
    };

    let receiver = receiver(&SimFs::new(), FILE);
    for (records, problem) in [
        (vec![chunk("a")], "outside"),
        (vec![chunk("y")], "outside"),
        (vec![chunk("k"), chunk("k")], "key order"),
        (vec![chunk("k"), format::encode_end(2)], "key count"),
        (vec![format::encode_end(0), chunk("k")], "follows the trailer"),
        (vec![format::encode_staged()], "record kind"),
    ] {
        let bytes = [header.to_vec(), records.concat()].concat();
        let error = receiver.receive_all(&descriptor, &bytes).unwrap_err();
        assert!(error.to_string().contains(problem), "{error}");
    }
}

#[test]
fn concurrent_transfers_share_the_free_space() {
    let fs = SimFs::new();
    let receiver = receiver(&fs, STAGED);
    fs.set_capacity(Some(100 << 20));
    let receive = |index| {
        let applied = ApplyState { index, term: 5 };
        receiver.receive(&Descriptor { region: region(), applied, bytes: 50 << 20 })
    };

    let first = receive(5).unwrap();
    assert!(matches!(receive(5), Err(ReceiveError::Rejected(Rejection::Duplicate))));
    assert!(matches!(receive(6), Err(ReceiveError::Rejected(Rejection::NoSpace { .. }))));
    drop(first);
    receive(6).unwrap();
}

/// Crashes at each file system operation in turn.
#[test]
fn crash_leaves_a_complete_snapshot_or_none() {
    let sender = sender(10, 500);
    let (descriptor, bytes) = encode(&sender);
    let mut rng = Rng::new(1);
    for mode in [STAGED, FILE] {
        for crash_after in 0.. {
            let fs = SimFs::new();
            let before = receiver(&fs, mode);
            fs.cut_power_after(crash_after);
            let has_arrived = before.receive_all(&descriptor, &bytes).is_ok();

            let after = receiver(&fs.crash(&mut rng), mode);
            if has_arrived || !after.received().is_empty() {
                install(&after, &descriptor);
                assert_eq!(pairs(&after), pairs(&sender));
            } else {
                assert_holds_nothing(&after);
            }

            if has_arrived {
                assert!(crash_after > 4, "earlier iterations should have crashed mid-transfer");
                break;
            }
        }
    }
}

#[test]
fn encrypted_file_reveals_no_pairs_and_is_installed_after_a_restart() {
    let sender = sender(100, 1000);
    put(&sender, Cf::Default, "m", "CANARY");
    let (descriptor, bytes) = encode(&sender);

    for keyring in [Keyring::default(), Keyring::ephemeral()] {
        let fs = SimFs::new();
        let open = || {
            let engine = Arc::new(MemoryEngine::new());
            Snapshots::open_with_keys(Arc::new(fs.clone()), Path::new(DIR), engine, keyring.clone())
        };
        let receiver = open().unwrap();
        let mut receiving = receiver.receive(&descriptor).unwrap();
        receiving.write(&bytes).unwrap();
        receiving.finish().unwrap();

        let file = fs.read(&fs.list(Path::new(DIR)).unwrap()[0]).unwrap().unwrap();
        let has_marker = file.windows(6).any(|bytes| bytes == b"CANARY");
        assert_eq!(has_marker, !keyring.is_enabled());

        let restarted = open().unwrap();
        install(&restarted, &descriptor);
        assert!(pairs(&restarted) == pairs(&sender));
    }
}

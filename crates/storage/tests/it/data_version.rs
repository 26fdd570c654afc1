//! Tests that a region's data version changes whenever its data may have changed.

use std::{collections::HashSet, time::Duration};

use raftstore::{SplitChild, shell::TickTimes, store::RequestKind};
use storage::{DataVersion, TxnWrite};
use testkit::eventually_blocking;
use txn::{
    commands::{Commit, DeleteKeys, Gc, Ingest, Mutation, Prewrite},
    flashback::Flashback,
    write::INGEST_MARGIN,
};
use types::{ApiMode, Bytes, KeyRange, PeerId, Region, RegionId, TimeStamp, key};

use crate::support::{Store, bytes};

const FIRST: &str = "x\0\0\0a";
const KEY: &str = "x\0\0\0k";
const LAST: &str = "x\0\0\0z";

#[test]
fn every_kind_of_write_changes_the_version() {
    let store = store();
    let mut seen = HashSet::from([version(&store).unwrap()]);
    let mut is_new = || seen.insert(version(&store).unwrap());
    let keys = || vec![bytes(KEY)];

    store.put("r\0\0\0", "another region");
    assert!(!is_new());

    let start_ts = TimeStamp(10);
    let mutations = vec![Mutation { key: bytes(KEY), value: bytes("v"), ..Mutation::default() }];
    write(&store, Prewrite { mutations, primary: bytes(KEY), start_ts, ..Prewrite::default() });
    assert!(is_new());
    write(&store, Commit { keys: keys(), start_ts, commit_ts: TimeStamp(11), ..Commit::default() });
    assert!(is_new());
    ingest(&store, 15);
    assert!(is_new());

    let ctx = store.context(KEY.as_bytes());
    let range = KeyRange::new(FIRST, LAST);
    let flashback = Flashback { version: TimeStamp(12), start_ts: TimeStamp(30) };
    let mut resolved_below = Bytes::new();
    let prepare = store.storage.prepare_flashback(&ctx, flashback, &range, &mut resolved_below);
    store.release_and_wait(prepare).unwrap();
    assert!(is_new());
    let finish = store.storage.finish_flashback(&ctx, flashback, &range, TimeStamp(31));
    store.release_and_wait(finish).unwrap();
    assert!(is_new());

    let safe_point = TimeStamp(40 + INGEST_MARGIN);
    write(&store, Gc { keys: keys(), safe_point, limit: 100 });
    assert!(is_new());
    write(&store, DeleteKeys { keys: keys(), limit: 100 });
    assert!(is_new());
    destroy(&store);
    assert!(is_new());
}

#[test]
fn split_and_merge_change_the_version() {
    let store = store();
    let parent = region(&store);
    let whole = version(&store).unwrap();

    let start = key::encode(LAST.as_bytes());
    let child = SplitChild { start, region_id: RegionId(100), peer_ids: vec![PeerId(101)] };
    let regions = store.storage.split(&parent, vec![child]).wait().unwrap();
    eventually_blocking("the region is split", || region(&store), |left| *left == regions[0]);
    let split = version(&store).unwrap();
    assert_eq!(version_of(&store, &parent), None);

    let merge = RequestKind::Merge { source: regions[1].clone() };
    store.storage.raft().admin(parent.id, regions[0].epoch, merge);
    eventually_blocking("the regions merge", || region(&store), |left| left.range == parent.range);
    assert_eq!(HashSet::from([whole, split, version(&store).unwrap()]).len(), 3);
    assert_eq!(version_of(&store, &regions[1]), None);
}

/// A rebuilt replica can get other data at the same index, if only one store has destroyed a range.
#[test]
fn snapshot_at_the_same_index_changes_the_version() {
    let store = store();
    let views = store.storage.raft().views();
    let mut view = views.find(region(&store).id).unwrap();
    let mut publish = |installs| {
        view.installs = installs;
        views.put(view.clone(), &TickTimes::new(Duration::ZERO));
        version(&store)
    };

    let original = version(&store).unwrap();
    assert_eq!(publish(Some(0)), Some(original));
    assert_eq!(publish(None), None);
    let installed = publish(Some(1)).unwrap();

    // A failed installation recreates the peer, which counts its installations from zero.
    views.remove(region(&store).id);
    let recreated = publish(Some(1)).unwrap();
    assert_eq!(HashSet::from([original, installed, recreated]).len(), 3);
}

#[test]
fn old_snapshot_never_gets_the_version_of_newer_data() {
    assert!(!is_confused_by(|store| ingest(store, 20)));
    assert!(!is_confused_by(destroy));
}

/// Returns true if a snapshot from before `change` gets the same version as one from after it.
fn is_confused_by(change: impl FnOnce(&Store)) -> bool {
    let store = store();
    let region = region(&store);
    let reader = store.storage.data_version_reader(region.id);
    let snapshot = store.engine.snapshot().unwrap();

    change(&store);
    reader.read(&*snapshot, &region).unwrap() == version(&store)
}

/// Returns a store in which `KEY` has a value.
fn store() -> Store {
    let store = Store::new(ApiMode::V2);
    ingest(&store, 5);
    store
}

fn region(store: &Store) -> Region {
    Region::clone(&store.storage.region_at(&key::encode(KEY.as_bytes())).unwrap())
}

fn version(store: &Store) -> Option<DataVersion> {
    version_of(store, &region(store))
}

fn version_of(store: &Store, region: &Region) -> Option<DataVersion> {
    let reader = store.storage.data_version_reader(region.id);
    reader.read(&*store.engine.snapshot().unwrap(), region).unwrap()
}

fn write(store: &Store, command: impl TxnWrite) {
    let ctx = store.context(KEY.as_bytes());
    store.release_and_wait(store.storage.txn_write(&ctx, command)).unwrap().unwrap();
}

fn ingest(store: &Store, commit_ts: u64) {
    let pairs = vec![(bytes(KEY), Some(bytes("ingested")))];
    write(
        store,
        Ingest { pairs, commit_ts: TimeStamp(commit_ts), received_ts: TimeStamp(commit_ts + 1) },
    );
}

fn destroy(store: &Store) {
    store.storage.unsafe_destroy_range(bytes(FIRST), bytes(LAST)).wait().unwrap();
}

//! Tests transactions on a region that has absorbed its neighbour.

use std::{
    future::ready,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use engine::MemoryEngine;
use raftstore::{SplitChild, store::RequestKind};
use storage::{StorageOptions, TimestampFuture, TimestampOracle};
use txn::commands::{Mutation, Prewrite};
use types::{
    ApiMode, KeyMode, KeyRange, PeerId, RegionId, TimeStamp,
    changes::{Limits, Outcome, Poll, Request},
    key,
};

use crate::support::{Store, bytes};

const LEFT_KEY: &str = "x\0\0\0a";
const RIGHT_KEY: &str = "x\0\0\0z";

/// A timestamp at which the source's leader, on another store, served a read before the merge.
const READ_TS: TimeStamp = TimeStamp(150);

/// A TSO that returns a settable timestamp.
struct Tso(AtomicU64);

impl TimestampOracle for Tso {
    fn timestamp(&self) -> TimestampFuture {
        Box::pin(ready(Ok(TimeStamp(self.0.load(Ordering::Relaxed)))))
    }
}

/// Prewrites `key` for an async commit, and returns the lock's minimum commit timestamp.
fn async_prewrite(store: &Store, key: &str, start_ts: u64) -> TimeStamp {
    let prewrite = Prewrite {
        mutations: vec![Mutation { key: bytes(key), value: bytes("v"), ..Mutation::default() }],
        primary: bytes(key),
        start_ts: TimeStamp(start_ts),
        lock_ttl: 1000,
        use_async_commit: true,
        ..Prewrite::default()
    };
    let ctx = store.context(key.as_bytes());
    let response = store.release_and_wait(store.storage.txn_write(&ctx, prewrite));
    response.unwrap().unwrap().min_commit_ts
}

/// Merges two regions whose target has already synced `max_ts` in its term. Returns the minimum
/// commit timestamp of the first async commit to the source's keys.
fn first_commit_ts_after_merge() -> TimeStamp {
    let tso = Arc::new(Tso(AtomicU64::new(100)));
    let options = StorageOptions { timestamps: Some(tso.clone()), ..Default::default() };
    let store = Store::with(ApiMode::V2, Arc::new(MemoryEngine::new()), options);
    let start = key::encode(RIGHT_KEY.as_bytes());
    let parent = store.storage.region_at(&start).unwrap();
    let child = SplitChild { start, region_id: RegionId(100), peer_ids: vec![PeerId(101)] };
    let regions = store.storage.split(&parent, vec![child]).wait().unwrap();
    let target = &regions[0];
    let source = regions[1].clone();
    wait_for_end_key(&store, &target.range.end);
    assert_eq!(async_prewrite(&store, LEFT_KEY, 90), TimeStamp(101));

    tso.0.store(200, Ordering::Relaxed);
    store.storage.raft().admin(target.id, target.epoch, RequestKind::Merge { source });
    wait_for_end_key(&store, &parent.range.end);
    async_prewrite(&store, RIGHT_KEY, 95)
}

/// Waits until the store has published the region of `LEFT_KEY` with the end key `end`. Each
/// attempt waits for a round trip through the store's threads.
fn wait_for_end_key(store: &Store, end: &[u8]) {
    let stored = key::encode(LEFT_KEY.as_bytes());
    let ctx = store.context(b"r\0\0\0");
    let is_published = (0..1_000_000).any(|_| {
        store.release_and_wait(store.storage.view_by_index(&ctx)).unwrap();
        store.storage.region_at(&stored).is_some_and(|region| region.range.end == end)
    });
    assert!(is_published, "{:?}", store.storage.regions());
}

/// tikv#8468: the target kept its `max_ts`, so an async commit landed below a read that the
/// source's leader had served.
#[test]
fn async_commit_after_merge_is_above_the_reads_of_the_source() {
    assert!(first_commit_ts_after_merge() > READ_TS);
}

#[test]
fn feed_position_outlives_a_split_and_a_merge() {
    let store = Store::new(ApiMode::V1);
    let poll = |range: KeyRange, position| {
        let context = store.context(&range.start);
        let poll = Poll {
            context,
            range,
            position,
            until_max: TimeStamp(1),
            is_fresh: true,
            with_contents: true,
            follows_splits: true,
            ..Poll::default()
        };
        let request = Request {
            key_mode: KeyMode::Raw,
            may_scan: position.is_none(),
            limits: Limits::default(),
            polls: vec![poll],
        };
        match store.changes(&request).remove(0) {
            Ok(Outcome::Page(page)) => page,
            other => panic!("expected a page, got {other:?}"),
        }
    };
    store.put("old", "v");
    let position = Some(poll(KeyRange::all(), None).position);
    let changed =
        |range| Vec::from_iter(poll(range, position).changes.into_iter().map(|it| it.key));
    let wait_for_leader = |id| {
        let is_leader =
            |view: raftstore::PeerView| view.region.id == id && view.leader_term.is_some();
        while !store.storage.raft().views().at(b"n").is_some_and(is_leader) {
            std::thread::yield_now();
        }
    };

    store.put("n1", "v");
    let parent = store.storage.region_at(b"a").unwrap();
    let child =
        SplitChild { start: bytes("m"), region_id: RegionId(100), peer_ids: vec![PeerId(101)] };
    let regions = store.storage.split(&parent, vec![child]).wait().unwrap();
    wait_for_leader(RegionId(100));
    store.put("n2", "v");
    assert_eq!(changed(KeyRange::new("m", "")), ["n1", "n2"]);

    let merge = RequestKind::Merge { source: regions[1].clone() };
    store.storage.raft().admin(parent.id, regions[0].epoch, merge);
    wait_for_leader(parent.id);
    store.put("n3", "v");
    assert_eq!(changed(KeyRange::all()), ["n2", "n1", "n3"]);
}

//! End-to-end tests of the change feed. The simulator covers faults and races.

use std::{collections::BTreeMap, time::Duration};

use client::{
    Changes, Client,
    changes::{Change, Cursor, Digest, Event, FeedOptions, Start},
};
use proto::kvrpcpb::{
    DeleteRangeRequest, FlashbackToVersionRequest, Op, PrepareFlashbackToVersionRequest,
    UnsafeDestroyRangeRequest,
};
use server::Server;
use testkit::WithDeadline;
use testkit::{patient, wire::mutation};
use types::{ApiMode, Bytes, Cf, Code, KeyMode, KeyRange, TimeStamp};

use crate::common::{cluster_with, context, metric, split_at, tikv, txn_at};

/// A feed, and the copy of the data that its events produce.
pub(crate) struct Consumer {
    client: Client,
    options: FeedOptions,
    feed: Changes,
    copy: BTreeMap<(Bytes, Cf), Change>,
    checkpoint: (TimeStamp, Option<Digest>),
    changes: usize,
    resets: usize,
}

impl Consumer {
    pub(crate) async fn start(client: &Client, options: FeedOptions, start: Start) -> Consumer {
        let mut consumer = Consumer {
            client: client.clone(),
            feed: client.changes(options.clone(), start).await.unwrap(),
            options,
            copy: BTreeMap::new(),
            checkpoint: Default::default(),
            changes: 0,
            resets: 0,
        };
        consumer.catch_up().await;
        consumer
    }

    /// Reads up to the present, and returns the copy as text. The feed restarts from its saved
    /// cursors after every batch.
    pub(crate) async fn catch_up(&mut self) -> String {
        let now = self.client.txn().timestamp().await.unwrap();
        while self.checkpoint.0 < now {
            for event in self.feed.next().with_deadline().await.unwrap() {
                self.apply(event);
            }
            let reload = |cursor: &Cursor| Cursor::decode(&cursor.encode()).unwrap();
            self.restart(Start::Resume(self.feed.cursors().iter().map(reload).collect())).await;
        }

        let pair = |it: &Change| [&it.key[..], it.value.as_ref().unwrap()].join(&b'=');
        String::from_utf8(self.copy.values().map(pair).collect::<Vec<_>>().join(&b' ')).unwrap()
    }

    async fn read_without_restarts(&mut self) {
        let now = self.client.timestamp().await.unwrap();
        while self.checkpoint.0 < now {
            for event in self.feed.next().with_deadline().await.unwrap() {
                self.apply(event);
            }
        }
    }

    async fn restart(&mut self, start: Start) {
        self.feed = self.client.changes(self.options.clone(), start).await.unwrap();
    }

    fn apply(&mut self, event: Event) {
        match event {
            Event::Change(change) => {
                self.changes += 1;
                self.copy.insert((change.key.clone(), change.cf), change);
                self.copy.retain(|_, change| change.value.is_some());
            }
            Event::Reset { range, .. } => {
                self.resets += 1;
                self.copy.retain(|(key, _), _| !range.contains(key));
            }
            Event::Checkpoint { ts, digest } => self.checkpoint = (ts, digest),
            other => panic!("unexpected event {other:?}"),
        }
    }
}

/// Returns the options of a watch whose pages have two changes.
pub(crate) fn options(key_mode: KeyMode, range: KeyRange) -> FeedOptions {
    let mut options = FeedOptions::new(key_mode, vec![range]);
    options.interval = Duration::from_millis(10);
    options.aligned = true;
    options.fresh_regions_max = 16;
    options.limits.page_bytes = 2 * Change::OVERHEAD_BYTES;
    options
}

async fn start(api: ApiMode) -> (Server, Client) {
    let interval = Duration::from_millis(10);
    let server =
        cluster_with(api, |config| config.resolved_ts.advance_ts_interval = interval).await;
    let endpoint = server.ready().scheduler.unwrap().to_string();
    (server, patient::connect([endpoint]).await)
}

/// Commits `value` to each one-letter key in `keys`.
async fn commit(client: &Client, keys: &str, value: &'static str) {
    let mut txn = client.txn().begin().await.unwrap();
    for key in keys.chars() {
        txn.put(key.to_string(), value).await.unwrap();
    }
    txn.commit().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn versions_arrive_once_across_pages_splits_and_restarts() {
    for (api, fresh_regions_max) in [(ApiMode::V1, 0), (ApiMode::V2, 16)] {
        let (server, client) = start(api).await;
        commit(&client, "az", "0").await;
        let mut options = options(KeyMode::Txn, KeyRange::new("b", ""));
        options.aligned = fresh_regions_max > 0;
        options.fresh_regions_max = fresh_regions_max;
        let mut consumer = Consumer::start(&client, options, Start::Now).await;

        commit(&client, "abcdef", "1").await;
        assert_eq!(consumer.catch_up().await, "b=1 c=1 d=1 e=1 f=1");

        commit(&client, "bf", "2").await;
        let layout = client.txn_layout();
        split_at(&client, &[layout.region_key(&layout.request_key("d".into()))]).await;
        commit(&client, "be", "3").await;
        assert_eq!(consumer.catch_up().await, "b=3 c=1 d=1 e=3 f=2");
        assert_eq!((consumer.changes, consumer.resets), (9, 0));
        assert!(metric(&server, "tinykv_feed_scan_pages_total").await > 0.0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unaligned_feed_deletes_expired_keys_with_any_memory_and_from_saved_cursors() {
    let (_server, client) = start(ApiMode::V2).await;
    commit(&client, "z", "1").await;
    let mut txn = client.txn().begin().await.unwrap();
    for (key, ttl_ms) in [("a", 3_200), ("b", 3_000), ("c", 3_100)] {
        txn.put_with_ttl(key, "1", Duration::from_millis(ttl_ms)).await.unwrap();
    }
    let commit_ts = txn.commit().await.unwrap().unwrap();

    let consume = async |deadline_bytes, has_restarts| {
        let mut options = FeedOptions::new(KeyMode::Txn, vec![KeyRange::all()]);
        options.interval = Duration::from_millis(10);
        options.deadline_bytes = deadline_bytes;
        let start = Start::After { ts: commit_ts, digest: None };
        let mut consumer = Consumer::start(&client, options, start).await;
        while consumer.checkpoint.0.physical_ms() <= commit_ts.physical_ms() + 3_200 {
            if has_restarts {
                consumer.catch_up().await;
            } else {
                consumer.read_without_restarts().await;
            }
        }
        (consumer.changes, consumer.resets)
    };
    let counts = tokio::join!(consume(1 << 20, false), consume(1, false), consume(1 << 20, true));
    assert_eq!(<[_; 3]>::from(counts), [(3, 0); 3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn range_deletions_reset_the_copy() {
    let (server, client) = start(ApiMode::V1).await;
    commit(&client, "abcde", "1").await;
    let options = options(KeyMode::Txn, KeyRange::all());
    let mut consumer = Consumer::start(&client, options, Start::Snapshot).await;
    let mut store = tikv(&server).await;

    let destroy = UnsafeDestroyRangeRequest {
        start_key: "a".into(),
        end_key: "b".into(),
        ..Default::default()
    };
    store.unsafe_destroy_range(destroy).await.unwrap();
    assert_eq!(consumer.catch_up().await, "b=1 c=1 d=1 e=1");
    assert_eq!(consumer.resets, 2);

    // A checkpoint's digest tells whether anything was deleted in the meantime.
    for (start_key, copy, resets) in [("x", "b=1 c=1 d=1 e=1", 2), ("e", "b=1 c=1 d=1", 3)] {
        let context = Some(context(&server, b"").await);
        let delete =
            DeleteRangeRequest { context, start_key: start_key.into(), ..Default::default() };
        store.kv_delete_range(delete).await.unwrap();

        let (ts, digest) = consumer.checkpoint;
        consumer.restart(Start::After { ts, digest }).await;
        assert_eq!(consumer.catch_up().await, copy);
        assert_eq!(consumer.resets, resets);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn logged_range_deletions_resend_no_other_keys() {
    let (server, client) = start(ApiMode::V1).await;
    commit(&client, "abcdefgh", "1").await;
    let options = options(KeyMode::Txn, KeyRange::all());
    let mut consumer = Consumer::start(&client, options, Start::Snapshot).await;

    for (start_key, end_key) in [("b", "d"), ("f", "g")] {
        let delete = DeleteRangeRequest {
            context: Some(context(&server, b"").await),
            start_key: start_key.into(),
            end_key: end_key.into(),
            ..Default::default()
        };
        tikv(&server).await.kv_delete_range(delete).await.unwrap();
    }
    commit(&client, "h", "2").await;
    consumer.read_without_restarts().await;
    assert_eq!((consumer.changes, consumer.resets), (9, 3));

    // A wrong digest would cause another reset.
    let (ts, digest) = consumer.checkpoint;
    consumer.restart(Start::After { ts, digest }).await;
    assert_eq!(consumer.catch_up().await, "a=1 d=1 e=1 g=1 h=2");
    assert_eq!(consumer.resets, 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn low_latency_feed_of_many_regions_needs_no_periodic_resolved_ts() {
    let hour = Duration::from_secs(3600);
    let server =
        cluster_with(ApiMode::V1, |config| config.resolved_ts.advance_ts_interval = hour).await;
    let endpoint = server.ready().scheduler.unwrap().to_string();
    let client = patient::connect([endpoint]).await;
    commit(&client, "a", "0").await;
    let boundary = |key: char| client.txn_layout().region_key(&key.to_string().into());
    split_at(&client, &('b'..='z').map(boundary).collect::<Vec<_>>()).await;

    let mut options = options(KeyMode::Txn, KeyRange::all());
    options.low_latency = true;
    options.lag_max = hour;
    let mut consumer = Consumer::start(&client, options, Start::Snapshot).await;

    // A new leader needs polls during its first tick. Later, only the two written regions do.
    let round = async |consumer: &mut Consumer| {
        let pages = metric(&server, "tinykv_feed_log_pages_total").await;
        let expected = consumer.changes + 2;
        commit(&client, "bx", "1").await;
        consumer.read_without_restarts().await;
        assert_eq!(consumer.changes, expected);
        metric(&server, "tinykv_feed_log_pages_total").await - pages
    };
    async { while round(&mut consumer).await > 10.0 {} }.with_deadline().await;

    let destroy = UnsafeDestroyRangeRequest {
        start_key: "a".into(),
        end_key: "b".into(),
        ..Default::default()
    };
    tikv(&server).await.unsafe_destroy_range(destroy).await.unwrap();
    round(&mut consumer).with_deadline().await;
    assert_eq!(consumer.catch_up().await, "b=1 x=1");
}

#[tokio::test(flavor = "multi_thread")]
async fn flashback_holds_the_checkpoint_and_arrives_as_versions() {
    let (server, client) = start(ApiMode::V1).await;
    commit(&client, "b", "1").await;
    let version = client.timestamp().await.unwrap().0;
    commit(&client, "bc", "2").await;
    // The fence is stored at a key outside this range.
    let options = options(KeyMode::Txn, KeyRange::new("b", "d"));
    let mut consumer = Consumer::start(&client, options, Start::Snapshot).await;

    let mut store = tikv(&server).await;
    let prepare = PrepareFlashbackToVersionRequest {
        context: Some(context(&server, b"").await),
        start_key: "a".into(),
        end_key: "z".into(),
        start_ts: client.timestamp().await.unwrap().0,
        version,
    };
    store.kv_prepare_flashback_to_version(prepare.clone()).await.unwrap();
    let commit_ts = client.timestamp().await.unwrap().0;
    while consumer.feed.last_error().is_none() {
        let events = tokio::time::timeout(Duration::from_millis(10), consumer.feed.next()).await;
        assert!(events.is_err(), "{events:?}");
    }

    let PrepareFlashbackToVersionRequest { context, start_key, end_key, start_ts, .. } = prepare;
    let finish =
        FlashbackToVersionRequest { context, version, start_key, end_key, start_ts, commit_ts };
    store.kv_flashback_to_version(finish).await.unwrap();
    assert_eq!(consumer.catch_up().await, "b=1");
    assert_eq!(consumer.resets, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn abandoned_locks_inside_and_outside_the_range_do_not_stall_the_feed() {
    let (server, client) = start(ApiMode::V1).await;
    let mut txn = txn_at(&server, b"a").await;
    assert_eq!(txn.prewrite(10, vec![mutation(Op::Put, "a", "lost")]).await, []);
    assert_eq!(txn.prewrite(20, vec![mutation(Op::Put, "b", "lost")]).await, []);

    let mut options = FeedOptions::new(KeyMode::Txn, vec![KeyRange::new("b", "")]);
    options.interval = Duration::from_millis(10);
    options.lag_max = Duration::from_millis(50);
    let mut consumer = Consumer::start(&client, options, Start::Now).await;
    commit(&client, "c", "1").await;
    assert_eq!(consumer.catch_up().await, "c=1");
}

#[tokio::test(flavor = "multi_thread")]
async fn raw_copy_has_all_column_families_and_expiry_times() {
    for (api, fresh_regions_max) in [(ApiMode::V1Ttl, 0), (ApiMode::V2, 16)] {
        let (_server, client) = start(api).await;
        let raw = client.raw();
        raw.put("old", "0").await.unwrap();
        let mut options = options(KeyMode::Raw, KeyRange::all());
        options.fresh_regions_max = fresh_regions_max;
        let mut consumer = Consumer::start(&client, options, Start::Now).await;

        for cf in Cf::ALL {
            client.raw().with_cf(cf).put("a", cf.name()).await.unwrap();
        }
        raw.put_with_ttl("b", "1", Some(Duration::from_secs(3600))).await.unwrap();
        raw.put("c", "1").await.unwrap();
        raw.delete("a").await.unwrap();
        assert_eq!(consumer.catch_up().await, "a=lock a=write b=1 c=1");
        let expiring = consumer.copy[&("b".into(), Cf::Default)].clone();
        assert!(expiring.expire_at_ms.is_some());

        raw.delete_range(KeyRange::new("c", "d")).await.unwrap();
        assert_eq!(consumer.catch_up().await, "a=lock a=write b=1");

        // A reset has the other column families and later writes, but not the key `old`.
        raw.delete_range(KeyRange::new("", "b")).await.unwrap();
        assert_eq!(consumer.catch_up().await, "a=lock a=write b=1");
        raw.delete_range(KeyRange::new("p", "")).await.unwrap();
        raw.put("q", "2").await.unwrap();
        assert_eq!(consumer.catch_up().await, "a=lock a=write b=1 q=2");

        // If the remaining keys exceed a page, a scan delivers them.
        client.raw().with_cf(Cf::Lock).delete_range(KeyRange::new("a", "z")).await.unwrap();
        assert_eq!(consumer.catch_up().await, "a=write b=1 old=0 q=2");
        assert_eq!(consumer.copy[&("b".into(), Cf::Default)], expiring);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn feed_fails_once_the_other_key_mode_is_pinned() {
    let (_server, client) = start(ApiMode::V1).await;
    client.raw().put("a", "1").await.unwrap();
    let options = options(KeyMode::Raw, KeyRange::all());
    let mut consumer = Consumer::start(&client, options, Start::Snapshot).await;

    client.raw().delete("a").await.unwrap();
    client.release_key_mode(Duration::from_secs(60)).await.unwrap();
    assert_eq!(consumer.catch_up().await, "");

    commit(&client, "a", "1").await;
    let error = consumer.feed.next().with_deadline().await.unwrap_err();
    assert_eq!(error.code(), Code::KeyModeConflict);
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_ranges_and_foreign_cursors_are_rejected() {
    let (_server, client) = start(ApiMode::V1).await;
    let part = KeyRange::new("a", "m");
    let consumer = Consumer::start(&client, options(KeyMode::Txn, part.clone()), Start::Now).await;
    for (ranges, start) in [
        (vec![], Start::Now),
        (vec![KeyRange::new("b", "a")], Start::Now),
        (vec![part, KeyRange::all()], Start::Now),
        (vec![KeyRange::all()], Start::Resume(consumer.feed.cursors())),
    ] {
        let error =
            client.changes(FeedOptions::new(KeyMode::Txn, ranges), start).await.unwrap_err();
        assert_eq!(error.code(), Code::InvalidRequest);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn destroyed_range_resends_no_other_keys() {
    let (server, client) = start(ApiMode::V1).await;
    commit(&client, "abmyz", "1").await;
    let options = options(KeyMode::Txn, KeyRange::all());
    let mut consumer = Consumer::start(&client, options, Start::Snapshot).await;
    let started_at = client.timestamp().await.unwrap();

    // The second request finds the range empty.
    for _ in 0..2 {
        let request =
            UnsafeDestroyRangeRequest { start_key: "m".into(), end_key: "n".into(), context: None };
        let response = tikv(&server).await.unsafe_destroy_range(request).await.unwrap();
        assert_eq!(response.into_inner().error, "");
        consumer.read_without_restarts().await;
        assert_eq!((consumer.copy.len(), consumer.changes, consumer.resets), (4, 5, 2));
        assert_eq!(client.range_deletions(started_at).await.unwrap().len(), 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn large_transaction_and_split_scan_only_the_keys_that_move() {
    let (server, client) = start(ApiMode::V1).await;
    commit(&client, "abcdefghz", "1").await;
    let options = options(KeyMode::Txn, KeyRange::all());
    let mut consumer = Consumer::start(&client, options, Start::Snapshot).await;
    let scanned = || metric(&server, "tinykv_feed_scanned_records_total");
    let before = scanned().await;

    commit(&client, "abcdez", "2").await;
    split_at(&client, &[types::key::encode(b"y")]).await;
    assert_eq!(consumer.catch_up().await, "a=2 b=2 c=2 d=2 e=2 f=1 g=1 h=1 z=2");
    assert_eq!(scanned().await - before, 2.0);

    // A scan confirms the digest.
    let (ts, digest) = consumer.checkpoint;
    consumer.restart(Start::After { ts, digest }).await;
    consumer.catch_up().await;
    assert_eq!((consumer.changes, consumer.resets), (15, 1));
}

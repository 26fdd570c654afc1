//! Tests of `Call` against a mock cluster with fault injection.

use types::{Cf, Peer, PeerId, PeerRole, RegionId, StoreId};

use super::{
    mock_cluster::{Fault, MockCluster, fingerprint},
    *,
};
use crate::{
    error::EndpointFailure,
    request::{Checksum, Direction, Pair, Route, TimeToLive},
};

const CF: Cf = Cf::Default;
const V2: KeyLayout = KeyLayout::RawV2 { keyspace: 0 };

fn get(key: &'static str) -> Request {
    Request::Get { cf: CF, key: key.into() }
}

fn put(key: &'static str, value: &'static str) -> Request {
    Request::Put { cf: CF, key: key.into(), value: value.into(), ttl_secs: 0 }
}

fn cas(key: &'static str, expected: Option<&'static str>, new: &'static str) -> Request {
    Request::CompareAndSwap {
        cf: CF,
        key: key.into(),
        expected: expected.map(Bytes::from),
        new: Some(new.into()),
        ttl_secs: 0,
    }
}

fn scan(start: &'static str, end: &'static str, limit: usize, direction: Direction) -> Request {
    Request::Scan { cf: CF, range: KeyRange::new(start, end), limit, keys_only: false, direction }
}

fn batch_put(keys: &[&'static str]) -> Request {
    Request::BatchPut {
        cf: CF,
        pairs: keys.iter().map(|key| Pair::new(*key, *key)).collect(),
        ttl_secs: 0,
    }
}

fn region_error(error: RegionError) -> Fault {
    Fault::Store(StoreError::Region(error))
}

fn not_leader(region: u64, leader: Option<u64>) -> Fault {
    let peer = |store: u64| Peer {
        id: PeerId(region * 10 + store),
        store_id: StoreId(store),
        role: PeerRole::Voter,
    };
    region_error(RegionError::NotLeader { region: RegionId(region), leader: leader.map(peer) })
}

fn busy(millis: u64) -> Fault {
    region_error(RegionError::ServerIsBusy {
        reason: "the queue is full".to_owned(),
        retry_after: Duration::from_millis(millis),
    })
}

fn unreachable() -> Error {
    let failure = EndpointFailure { endpoint: "p:1".to_owned(), reason: "refused".to_owned() };
    Error::SchedulerUnreachable { failures: vec![failure] }
}

fn keys(response: Result<Response, Error>) -> Vec<String> {
    match response {
        Ok(Response::Pairs(pairs)) => {
            pairs.iter().map(|pair| String::from_utf8_lossy(&pair.key).into_owned()).collect()
        }
        other => panic!("expected pairs, got {other:?}"),
    }
}

/// Returns the cluster's request log as one string.
fn log(cluster: &MockCluster) -> String {
    cluster.log.join("\n")
}

/// Returns a mock cluster whose client has already cached the route to region 1.
fn warm(bounds: &[&'static str]) -> MockCluster {
    let mut cluster = MockCluster::new(KeyLayout::RawV1, bounds);
    cluster.run(get("a")).unwrap();
    cluster.log.clear();
    cluster
}

#[test]
fn routes_are_cached_after_first_request() {
    let mut cluster = MockCluster::new(KeyLayout::RawV1, &[]);
    assert_eq!(cluster.run(put("a", "1")), Ok(Response::Done));
    assert_eq!(cluster.run(get("a")), Ok(Response::Value(Some("1".into()))));
    assert_eq!(cluster.run(get("b")), Ok(Response::Value(None)));
    insta::assert_snapshot!(log(&cluster), @r"
    ask: region of a
    ask: store 1
    put a to region 1 on 1: ok
    get a to region 1 on 1: ok
    get b to region 1 on 1: ok
    ");
}

#[test]
fn leader_hint_is_followed_without_backoff() {
    let mut cluster = warm(&[]).faults([not_leader(1, Some(3))]);
    cluster.regions[0].1 = StoreId(3);
    let before = cluster.now;
    cluster.run(put("a", "1")).unwrap();
    insta::assert_snapshot!(log(&cluster), @r"
    put a to region 1 on 1: not leader of region 1
    ask: store 3
    put a to region 1 on 3: ok
    ");
    assert_eq!(cluster.now - before, Duration::from_millis(3), "the retry must not back off");
}

#[test]
fn missing_leader_tries_each_peer_with_backoff() {
    let mut cluster = warm(&[]).faults([not_leader(1, None), not_leader(1, None)]);
    cluster.regions[0].1 = StoreId(3);
    cluster.run(get("a")).unwrap();
    insta::assert_snapshot!(log(&cluster), @r"
    get a to region 1 on 1: not leader of region 1
    wait
    ask: store 2
    get a to region 1 on 2: not leader of region 1
    wait
    ask: store 3
    get a to region 1 on 3: ok
    ");
}

#[test]
fn split_is_handled_without_scheduler_query() {
    let mut cluster = warm(&[]);
    cluster.split("m".into());
    cluster.run(get("z")).unwrap();
    insta::assert_snapshot!(log(&cluster), @r"
    get z to region 1 on 1: region epoch does not match
    get z to region 2 on 1: ok
    ");
}

#[test]
fn batch_is_resplit_after_region_split() {
    let mut cluster = warm(&[]);
    cluster.split("c".into());
    cluster.run(batch_put(&["a", "b", "c", "d"])).unwrap();
    insta::assert_snapshot!(log(&cluster), @r"
    batch put a b c d to region 1 on 1: region epoch does not match
    batch put a b to region 1 on 1: ok
    batch put c d to region 2 on 1: ok
    ");
}

#[test]
fn stale_routes_are_invalidated() {
    let key_not_in_region = RegionError::KeyNotInRegion {
        key: "a".into(),
        region: Box::new(mock_cluster::region(1, &"x".into(), &"y".into(), 1)),
    };
    let store_not_match = RegionError::StoreNotMatch { request: StoreId(1), actual: StoreId(9) };
    for error in [RegionError::RegionNotFound { region: RegionId(1) }, key_not_in_region] {
        let mut cluster = warm(&[]).faults([region_error(error.clone())]);
        cluster.run(put("a", "1")).unwrap();
        assert_eq!(
            cluster.log,
            [
                format!("put a to region 1 on 1: {error}"),
                "ask: region of a".to_owned(),
                "put a to region 1 on 1: ok".to_owned()
            ]
        );
    }

    let mut cluster = warm(&[]).faults([region_error(store_not_match)]);
    cluster.run(put("a", "1")).unwrap();
    insta::assert_snapshot!(log(&cluster), @r"
    put a to region 1 on 1: request for store 1 was sent to store 9
    ask: region of a
    ask: store 1
    put a to region 1 on 1: ok
    ");
}

#[test]
fn busy_store_retry_after_is_honoured() {
    let mut cluster = warm(&[]).faults([busy(700)]);
    let before = cluster.now;
    cluster.run(put("a", "1")).unwrap();
    assert!(cluster.now - before >= Duration::from_millis(700));
    assert_eq!(cluster.log.len(), 3);
}

#[test]
fn empty_retry_budget_delays_only_new_work_at_a_busy_store() {
    let is_delayed = |request, fault| {
        let mut cluster = MockCluster::new(KeyLayout::TxnV1, &[]).faults([Fault::None, fault]);
        cluster.options.timeout = Duration::from_secs(1);
        let started = cluster.now;
        // Other calls take all retries of the next minute.
        while cluster.cache.retry_budget.try_take(started + Duration::from_secs(60)) {}
        cluster.run(request).unwrap();
        cluster.now - started >= cluster.options.timeout / 2
    };
    let rollback = Command::Rollback { keys: vec!["a".into()], start_ts: types::TimeStamp(1) };
    assert!(is_delayed(put("a", "1"), busy(0)));
    assert!(!is_delayed(put("a", "1"), not_leader(1, None)));
    assert!(!is_delayed(Request::Txn(rollback), busy(0)));
}

#[test]
fn transient_store_error_is_retried() {
    let mut cluster =
        warm(&[]).faults([Fault::Store(StoreError::NotNow("stale command".to_owned()))]);
    assert_eq!(
        cluster.run(cas("a", None, "1")),
        Ok(Response::Swapped { swapped: true, previous: None })
    );
    assert_eq!(cluster.log.len(), 3);
}

#[test]
fn unreachable_store_fails_over_to_next_peer() {
    let mut cluster = warm(&[]).faults([Fault::NotSent]);
    cluster.regions[0].1 = StoreId(2);
    assert_eq!(
        cluster.run(cas("a", None, "1")),
        Ok(Response::Swapped { swapped: true, previous: None })
    );
    insta::assert_snapshot!(log(&cluster), @r"
    compare and swap a to region 1 on 1: not sent
    wait
    ask: store 2
    compare and swap a to region 1 on 2: ok
    ");
}

#[test]
fn cached_routes_are_reused_without_scheduler() {
    // One response is lost, and the other stores' addresses cannot be resolved without the
    // scheduler.
    let mut cluster = warm(&[]).faults([Fault::ResponseLost]);
    cluster.options.ambiguous_writes = AmbiguousWrites::Retry;
    cluster.scheduler_error = Some(unreachable());
    assert_eq!(cluster.run(put("a", "1")), Ok(Response::Done));
    insta::assert_snapshot!(log(&cluster), @r"
    put a to region 1 on 1: no response
    wait
    ask: failed
    wait
    ask: failed
    wait
    ask: failed
    wait
    put a to region 1 on 1: ok
    ");

    // Several attempts fail before a leader is elected.
    let mut cluster = warm(&[]).faults([Fault::NotSent, Fault::NotSent, not_leader(1, None)]);
    cluster.scheduler_error = Some(unreachable());
    assert_eq!(cluster.run(put("a", "1")), Ok(Response::Done));
    cluster.log.clear();

    // The next call reuses the route that the previous call found.
    cluster.run(get("a")).unwrap();
    assert_eq!(log(&cluster), "get a to region 1 on 1: ok");
}

#[test]
fn put_without_response_is_resent_on_request() {
    for lost in [Fault::ResponseLost, Fault::RequestLost] {
        let mut cluster = resending().faults([lost]);
        assert_eq!(cluster.run(put("a", "1")), Ok(Response::Done));
        assert_eq!(cluster.data[&Bytes::from("a")], "1");
    }
}

#[test]
fn cas_without_response_is_never_retried() {
    for (lost, applied) in [(Fault::ResponseLost, true), (Fault::RequestLost, false)] {
        let mut cluster = warm(&[]).faults([lost]);
        let error = cluster.run(cas("a", None, "1")).unwrap_err();
        insta::allow_duplicates! {
            insta::assert_snapshot!(error, @"the outcome of compare and swap a is undetermined: store 1 at s1:1 is unreachable: timed out");
        }
        assert_eq!(cluster.data.contains_key(&Bytes::from("a")), applied);
        assert_eq!(cluster.log.len(), 1);
    }
}

fn resending() -> MockCluster {
    let mut cluster = warm(&[]);
    cluster.options.ambiguous_writes = AmbiguousWrites::Retry;
    cluster
}

#[test]
fn raw_write_without_response_is_not_resent_by_default() {
    let mut cluster = warm(&[]);
    for write in [
        Request::Delete { cf: CF, key: "a".into() },
        Request::BatchDelete { cf: CF, keys: vec!["a".into()] },
        Request::DeleteRange { cf: CF, range: KeyRange::all() },
        batch_put(&["a"]),
        put("a", "1"),
    ] {
        cluster.faults.push_back(Fault::ResponseLost);
        assert_eq!(cluster.run(write).unwrap_err().code(), Code::Undetermined);
        // The read finds the leader again.
        cluster.run(get("a")).unwrap();
    }

    // A read has no side effects, so it is still retried.
    cluster.faults.push_back(Fault::ResponseLost);
    assert_eq!(cluster.run(get("a")), Ok(Response::Value(Some("1".into()))));
}

#[test]
fn failed_retry_after_lost_response_is_undetermined() {
    let rejected =
        Fault::Store(StoreError::Refused { code: Code::Poisoned, message: "stopped".to_owned() });
    let mut cluster = resending().faults([Fault::ResponseLost, rejected]);
    cluster.regions[0].0.peers.truncate(1);
    let error = cluster.run(put("a", "1")).unwrap_err();
    insta::assert_snapshot!(error, @"the outcome of put a is undetermined: store 1 at s1:1 is unreachable: timed out; retry failed: stopped");
    // The outcome is also undetermined if the retries time out.
    let mut cluster = resending().faults([Fault::ResponseLost]);
    cluster.default_fault = busy(0);
    assert_eq!(cluster.run(put("a", "1")).unwrap_err().code(), Code::Undetermined);
    // A sub-request that is split off from a batch after a lost request also has an undetermined
    // outcome.
    let mut cluster = resending().faults([Fault::RequestLost]);
    cluster.split("c".into());
    cluster.default_fault =
        Fault::Store(StoreError::Refused { code: Code::KeyModeConflict, message: "no".to_owned() });
    assert_eq!(cluster.run(batch_put(&["a", "d"])).unwrap_err().code(), Code::Undetermined);
}

#[test]
fn undetermined_region_error_is_retried_only_for_reads() {
    let undetermined =
        || region_error(RegionError::Undetermined { reason: "leadership changed".to_owned() });
    let mut cluster = warm(&[]).faults([undetermined()]);
    let error = cluster.run(put("a", "1")).unwrap_err();
    insta::assert_snapshot!(error, @"the outcome of put a is undetermined: leadership changed");
    assert!(!error.is_retryable());
    let mut cluster = warm(&[]).faults([undetermined()]);
    assert_eq!(cluster.run(get("a")), Ok(Response::Value(None)), "a read must be retried");
}

#[test]
fn rejections_are_not_retried() {
    let rejected = StoreError::Refused {
        code: Code::KeyModeConflict,
        message: "holds transactional data".to_owned(),
    };
    let mut cluster = warm(&[]).faults([Fault::Store(rejected)]);
    let error = cluster.run(put("a", "1")).unwrap_err();
    assert_eq!(
        (error.code(), error.to_string().as_str()),
        (Code::KeyModeConflict, "holds transactional data")
    );
    assert!(!error.is_retryable());
    let too_large = RegionError::RaftEntryTooLarge { region: RegionId(1), size: 1 << 30 };
    let mut cluster = warm(&[]).faults([region_error(too_large)]);
    assert_eq!(cluster.run(put("a", "1")).unwrap_err().code(), Code::EntryTooLarge);
    assert_eq!(cluster.log.len(), 1);
}

#[test]
fn oversized_key_or_value_is_not_sent() {
    let mut cluster = warm(&[]);
    let large = |n: usize| Bytes::from(vec![0; n]);
    let key = Request::Get { cf: CF, key: large(limits::KEY_BYTES_MAX + 1) };
    assert_eq!(cluster.run(key).unwrap_err().code(), Code::KeyTooLarge);
    let value = Request::Put {
        cf: CF,
        key: "a".into(),
        value: large(limits::VALUE_BYTES_MAX + 1),
        ttl_secs: 0,
    };
    assert_eq!(cluster.run(value).unwrap_err().code(), Code::ValueTooLarge);
    assert_eq!(log(&cluster), "");
}

#[test]
fn timeout_respects_deadline_and_reports_first_error() {
    let mut cluster = warm(&[]).faults([Fault::NotSent]);
    cluster.default_fault = busy(0);
    cluster.options.timeout = Duration::from_secs(3);
    let before = cluster.now;
    let error = cluster.run(get("a")).unwrap_err();
    assert!(cluster.now - before <= Duration::from_secs(3));
    assert!(error.is_retryable());
    assert_eq!(error.code(), Code::StoreUnreachable);
    let text = error.to_string();
    assert!(text.starts_with("get a timed out after "), "{text}");
    assert!(text.ends_with("; first error: store 1 at s1:1 is unreachable: refused"), "{text}");
}

#[test]
fn persistent_errors_never_cause_busy_loop() {
    // Each fault repeats forever. Backoff must keep the number of requests small.
    let cases = [
        not_leader(1, Some(2)),
        not_leader(1, None),
        region_error(RegionError::EpochNotMatch { regions: Vec::new() }),
        region_error(RegionError::RegionNotFound { region: RegionId(1) }),
        region_error(RegionError::StoreNotMatch { request: StoreId(1), actual: StoreId(2) }),
        Fault::Store(StoreError::NotNow("merging".to_owned())),
        busy(0),
        Fault::NotSent,
        Fault::Scheduler(unreachable()),
        Fault::Route(Route::NoRegion),
        // The scheduler keeps returning a region that does not contain the key.
        Fault::Route(Route::Region {
            region: mock_cluster::region(9, &"x".into(), &"y".into(), 1),
            leader: None,
        }),
    ];

    for fault in cases {
        let mut cluster = MockCluster::new(KeyLayout::RawV1, &[]);
        cluster.default_fault = fault.clone();

        // The cache starts empty, so the client queries the scheduler and hits scheduler faults
        // too.
        let before = cluster.now;
        let result = cluster.run(get("a"));
        if matches!(fault, Fault::Route(_) | Fault::Scheduler(_)) || result.is_err() {
            assert!(result.unwrap_err().is_retryable(), "{fault:?}");
            assert!(cluster.now - before <= Duration::from_secs(10));
        }

        let requests = cluster.log.iter().filter(|line| *line != "wait").count();
        assert!(requests < 250, "{fault:?}: {requests} requests in ten seconds");
    }
}

#[test]
fn transient_scheduler_errors_are_retried() {
    let mut cluster = MockCluster::new(KeyLayout::RawV1, &[]).faults([
        Fault::Scheduler(unreachable()),
        Fault::Route(Route::NoRegion),
        Fault::None,
    ]);
    assert_eq!(cluster.run(get("a")), Ok(Response::Value(None)));
    insta::assert_snapshot!(log(&cluster), @r"
    ask: failed
    wait
    ask: region of a
    wait
    ask: region of a
    ask: store 1
    get a to region 1 on 1: ok
    ");

    // The user cannot correct a lookup that the scheduler calls invalid.
    let invalid = Error::Scheduler { code: Code::InvalidRequest, message: "unknown".to_owned() };
    let mut cluster = MockCluster::new(KeyLayout::RawV1, &[]).faults([Fault::Scheduler(invalid)]);
    cluster.run(get("a")).unwrap();

    // A cluster ID mismatch is not retried.
    let mismatch =
        Error::Scheduler { code: Code::ClusterMismatch, message: "mine is 7".to_owned() };
    let mut cluster =
        MockCluster::new(KeyLayout::RawV1, &[]).faults([Fault::Scheduler(mismatch.clone())]);
    assert_eq!(cluster.run(get("a")), Err(mismatch));
}

#[test]
fn batches_split_by_region_and_preserve_key_order() {
    let mut cluster = MockCluster::new(KeyLayout::RawV1, &["c", "e"]);
    cluster.run(batch_put(&["f", "a", "d", "b", "a"])).unwrap();
    insta::assert_snapshot!(log(&cluster), @r"
    ask: region of a
    ask: store 1
    batch put a b to region 1 on 1: ok
    ask: region of d
    batch put d to region 2 on 1: ok
    ask: region of f
    batch put f to region 3 on 1: ok
    ");

    cluster.log.clear();
    let requested = ["f", "zz", "a", "d", "a"].map(Bytes::from).to_vec();
    assert_eq!(
        keys(cluster.run(Request::BatchGet { cf: CF, keys: requested })),
        ["f", "a", "d", "a"]
    );
    insta::assert_snapshot!(log(&cluster), @r"
    batch get a to region 1 on 1: ok
    batch get d to region 2 on 1: ok
    batch get f zz to region 3 on 1: ok
    ");

    cluster
        .run(Request::BatchDelete { cf: CF, keys: ["a", "f"].map(Bytes::from).to_vec() })
        .unwrap();
    assert_eq!(cluster.data.len(), 2);
}

#[test]
fn large_batches_are_chunked_with_bounded_concurrency() {
    let mut cluster = warm(&[]);
    let pairs: Vec<Pair> = (0..40_000_u32).map(|i| Pair::new(i.to_be_bytes(), "v")).collect();
    cluster.run(Request::BatchPut { cf: CF, pairs, ttl_secs: 0 }).unwrap();
    assert_eq!(cluster.data.len(), 40_000);
    assert_eq!(cluster.log.len(), 40_000_usize.div_ceil(limits::CLIENT_BATCH_KEYS_MAX));
    assert_eq!(cluster.in_flight_max, limits::CLIENT_REQUESTS_MAX);

    // Batches are also split by size. A pair larger than the limit is sent on its own.
    cluster.log.clear();
    let value = |n: usize| Bytes::from(vec![b'x'; n]);
    let sizes = [
        limits::CLIENT_BATCH_BYTES_MAX / 2 - 1,
        limits::CLIENT_BATCH_BYTES_MAX / 2 - 1,
        2,
        3 << 20,
        5,
    ];
    let pairs = sizes
        .iter()
        .zip(["a", "b", "c", "d", "e"])
        .map(|(n, key)| Pair::new(key, value(*n)))
        .collect();
    cluster.run(Request::BatchPut { cf: CF, pairs, ttl_secs: 0 }).unwrap();
    assert_eq!(cluster.log.len(), 4);
}

#[test]
fn empty_batches_and_ranges_send_no_requests() {
    let mut cluster = MockCluster::new(KeyLayout::RawV1, &[]);
    assert_eq!(
        cluster.run(Request::BatchGet { cf: CF, keys: Vec::new() }),
        Ok(Response::Pairs(Vec::new()))
    );
    assert_eq!(cluster.run(batch_put(&[])), Ok(Response::Done));
    assert_eq!(cluster.run(scan("a", "z", 0, Direction::Forward)), Ok(Response::Pairs(Vec::new())));
    assert_eq!(
        cluster.run(scan("z", "a", 10, Direction::Reverse)),
        Ok(Response::Pairs(Vec::new()))
    );
    assert_eq!(
        cluster.run(Request::DeleteRange { cf: CF, range: KeyRange::new("b", "b") }),
        Ok(Response::Done)
    );
    assert_eq!(log(&cluster), "");
}

#[test]
fn scans_span_regions() {
    let mut cluster = MockCluster::new(KeyLayout::RawV1, &["c", "e"]);
    cluster.run(batch_put(&["a", "b", "c", "d", "e", "f"])).unwrap();
    cluster.log.clear();
    assert_eq!(keys(cluster.run(scan("b", "", 4, Direction::Forward))), ["b", "c", "d", "e"]);
    insta::assert_snapshot!(log(&cluster), @r"
    scan of [b, c) limit 4 to region 1 on 1: ok
    scan of [c, e) limit 3 to region 2 on 1: ok
    scan of [e, ) limit 1 to region 3 on 1: ok
    ");

    cluster.log.clear();
    assert_eq!(
        keys(cluster.run(scan("b", "", 100, Direction::Reverse))),
        ["f", "e", "d", "c", "b"]
    );
    insta::assert_snapshot!(log(&cluster), @r"
    scan of [e, ) limit 100 to region 3 on 1: ok
    scan of [c, e) limit 98 to region 2 on 1: ok
    scan of [b, c) limit 96 to region 1 on 1: ok
    ");
}

#[test]
fn reverse_scan_with_empty_cache_finds_last_region() {
    let mut cluster = MockCluster::new(KeyLayout::RawV1, &["c", "e"]);
    cluster.data.insert("a".into(), "1".into());
    cluster.data.insert("".into(), "the empty key".into());
    assert_eq!(keys(cluster.run(scan("", "", 100, Direction::Reverse))), ["a", ""]);
    insta::assert_snapshot!(log(&cluster), @r"
    ask: region of the end
    ask: store 1
    scan of [e, ) limit 100 to region 3 on 1: ok
    ask: region before e
    scan of [c, e) limit 100 to region 2 on 1: ok
    ask: region before c
    scan of [, c) limit 100 to region 1 on 1: ok
    ");

    // If the scan's end key is the start key of an uncached region, the client first looks up that
    // region and then the preceding region.
    cluster.cache = RegionCache::new();
    cluster.log.clear();
    assert_eq!(keys(cluster.run(scan("", "e", 1, Direction::Reverse))), ["a"]);
    insta::assert_snapshot!(log(&cluster), @r"
    ask: region of e
    ask: region before e
    ask: store 1
    scan of [c, e) limit 1 to region 2 on 1: ok
    ask: region before c
    scan of [, c) limit 1 to region 1 on 1: ok
    ");
}

#[test]
fn reverse_scan_handles_merged_boundary() {
    let mut cluster = MockCluster::new(KeyLayout::RawV1, &["c", "e"]);
    cluster.data.insert("a".into(), "1".into());
    cluster.run(get("e")).unwrap(); // caches the region that starts at "e"
    cluster.merge(1);
    cluster.merge(0); // "e" is no longer a region boundary
    cluster.log.clear();
    assert_eq!(keys(cluster.run(scan("", "e", 10, Direction::Reverse))), ["a"]);
    insta::assert_snapshot!(log(&cluster), @r"
    ask: region before e
    wait
    ask: region of e
    scan of [, e) limit 10 to region 1 on 1: ok
    ");
}

#[test]
fn long_scans_are_paginated() {
    let count = 3 * limits::CLIENT_SCAN_PAGE + 10;
    let mut cluster = warm(&["m"]);
    for i in 0..count {
        cluster.data.insert(format!("k{i:05}").into(), "v".into());
    }
    for direction in [Direction::Forward, Direction::Reverse] {
        cluster.log.clear();
        assert_eq!(keys(cluster.run(scan("", "", usize::MAX, direction))).len(), count);
        assert!(cluster.log.len() <= 8, "{}", log(&cluster));
    }
    // With exactly one full page, another request is needed to find the end of the scan.
    cluster.data.retain(|key, _| key < &Bytes::from(format!("k{:05}", limits::CLIENT_SCAN_PAGE)));
    assert_eq!(
        keys(cluster.run(scan("", "", usize::MAX, Direction::Forward))).len(),
        limits::CLIENT_SCAN_PAGE
    );
}

#[test]
fn oversized_responses_are_retried_in_smaller_parts() {
    for code in [Code::ResponseTooLarge, Code::ReadTimeout, Code::InvalidRequest] {
        let mut cluster = warm(&[]);
        let all: Vec<Bytes> = (0..300).map(|i| format!("k{i:05}").into()).collect();
        cluster.data = all.iter().map(|key| (key.clone(), "v".into())).collect();
        cluster.too_large_code = code;

        cluster.pairs_max = 3;
        for direction in [Direction::Forward, Direction::Reverse] {
            assert_eq!(keys(cluster.run(scan("", "", 299, direction))).len(), 299);
        }
        assert_eq!(keys(cluster.run(Request::BatchGet { cf: CF, keys: all })).len(), 300);

        cluster.pairs_max = 0;
        assert_eq!(cluster.run(scan("", "", 299, Direction::Forward)).unwrap_err().code(), code);
        let pair = Request::BatchGet { cf: CF, keys: vec!["k00000".into(), "k00001".into()] };
        assert_eq!(cluster.run(pair).unwrap_err().code(), code);
    }
}

#[test]
fn scan_continues_across_split_and_merge() {
    let mut cluster = MockCluster::new(KeyLayout::RawV1, &["c", "e"]);
    cluster.run(batch_put(&["a", "b", "c", "d", "e", "f"])).unwrap();
    cluster.split("d".into());
    cluster.merge(0);
    cluster.log.clear();
    assert_eq!(
        keys(cluster.run(scan("", "", 100, Direction::Forward))),
        ["a", "b", "c", "d", "e", "f"]
    );
    insta::assert_snapshot!(log(&cluster), @r"
    scan of [, c) limit 100 to region 1 on 1: region epoch does not match
    scan of [, d) limit 100 to region 1 on 1: ok
    scan of [d, e) limit 97 to region 4 on 1: ok
    scan of [e, ) limit 96 to region 3 on 1: ok
    ");
}

#[test]
fn invalid_responses_fail_the_call() {
    let pairs = |keys: &[&'static str]| {
        Response::Pairs(keys.iter().map(|key| Pair::new(*key, "")).collect())
    };
    let cases = [
        (get("a"), Response::Done),
        (scan("a", "c", 10, Direction::Forward), pairs(&["b", "a"])),
        (scan("a", "c", 10, Direction::Reverse), pairs(&["a", "b"])),
        (scan("a", "c", 10, Direction::Forward), pairs(&["a", "c"])),
        (scan("a", "c", 1, Direction::Forward), pairs(&["a", "b"])),
    ];

    for (request, response) in cases {
        let mut cluster = warm(&[]).faults([Fault::Response(response)]);
        assert!(
            matches!(cluster.run(request.clone()), Err(Error::BadAnswer { .. })),
            "{request:?}"
        );
    }

    let mut cluster = warm(&[]).faults([Fault::Response(Response::Value(None))]);
    assert_eq!(
        cluster.run(put("a", "1")).unwrap_err().code(),
        Code::Undetermined,
        "the store may have executed the put"
    );
}

#[test]
fn v2_key_prefix_is_added_and_stripped() {
    let mut cluster = MockCluster::new(V2, &["", "m"]);
    cluster.run(batch_put(&["a", "z"])).unwrap();
    assert_eq!(cluster.data.keys().collect::<Vec<_>>(), [&b"r\0\0\0a"[..], &b"r\0\0\0z"[..]]);
    for (direction, expected) in
        [(Direction::Forward, ["a", "z"]), (Direction::Reverse, ["z", "a"])]
    {
        cluster.cache = RegionCache::new();
        assert_eq!(keys(cluster.run(scan("", "", 10, direction))), expected);
    }
    assert_eq!(cluster.run(get("z")), Ok(Response::Value(Some("z".into()))));
    cluster.run(Request::DeleteRange { cf: CF, range: KeyRange::all() }).unwrap();
    assert!(cluster.data.is_empty());
}

#[test]
fn undecodable_region_boundary_returns_error() {
    let mut cluster = MockCluster::new(V2, &[]);
    cluster.regions[0].0.range.end = "z".into();
    assert!(matches!(
        cluster.run(scan("", "", 10, Direction::Forward)),
        Err(Error::BadAnswer { .. })
    ));
}

/// Runs random operations against a cluster with splits, merges, leader changes and faults, and
/// compares the results with a single map. The only permitted error is `Undetermined` for a
/// compare-and-swap.
#[test]
fn random_operations_match_map_model() {
    let mut succeeded = 0;
    let mut undetermined_count = 0;

    for seed in 0..300 {
        let mut random = seed;
        let mut next = |n: u64| splitmix64(&mut random) % n;
        let layout = if next(2) == 0 { KeyLayout::RawV1 } else { V2 };
        let mut cluster = MockCluster::new(layout, if next(2) == 0 { &["c", "g"] } else { &[] });
        cluster.options.timeout = Duration::from_secs(120); // each lost response takes five seconds
        cluster.options.ambiguous_writes = AmbiguousWrites::Retry;
        cluster.pairs_max = 1 + next(4) as usize;
        let mut model = std::collections::BTreeMap::<Bytes, Bytes>::new();

        for step in 0..60 {
            // Change the regions without telling the client.
            match next(6) {
                0 => cluster.split(nth_key(next(8))),
                1 => cluster.merge(next(4) as usize),
                2 => {
                    let i = next(cluster.regions.len() as u64) as usize;
                    cluster.regions[i].1 = StoreId(1 + next(3));
                }
                _ => {}
            }

            for _ in 0..next(4) {
                cluster.faults.push_back(random_fault(&mut next));
            }

            let value = Bytes::from(format!("{seed}.{step}"));
            let request = random_request(&mut next, &model, value);

            let before = user_data(&cluster);
            assert_eq!(before, model);
            let result = cluster.run(request.clone());
            let expected = apply(&mut model, &request, layout);
            match result {
                Ok(response) => {
                    assert_eq!(
                        response,
                        expected,
                        "seed {seed} step {step}: {request:?}\n{}",
                        log(&cluster)
                    );
                    assert_eq!(
                        user_data(&cluster),
                        model,
                        "seed {seed} step {step}: {request:?}\n{}",
                        log(&cluster)
                    );
                    succeeded += 1;
                }
                Err(Error::Undetermined { .. }) => {
                    assert_eq!(
                        request.effect(),
                        Effect::Once,
                        "seed {seed} step {step}: {request:?}"
                    );
                    model = user_data(&cluster);
                    undetermined_count += 1;
                }
                Err(error) => {
                    panic!("seed {seed} step {step}: {request:?}: {error}\n{}", log(&cluster))
                }
            }

            cluster.log.clear();
            cluster.faults.clear();
        }
    }

    assert!(
        succeeded > 10_000 && undetermined_count > 100,
        "{succeeded} operations succeeded and {undetermined_count} were undetermined"
    );
}

fn nth_key(n: u64) -> Bytes {
    Bytes::from(["a", "b", "c", "d", "e", "f", "g", "h"][n as usize % 8])
}

/// Returns a random fault. `next(n)` returns a random number below `n`.
fn random_fault(next: &mut impl FnMut(u64) -> u64) -> Fault {
    let region = 1 + next(4);
    match next(9) {
        0 => not_leader(region, None),
        1 => not_leader(region, Some(1 + next(3))),
        2 => busy(next(100)),
        3 => Fault::NotSent,
        4 => Fault::ResponseLost,
        5 => Fault::RequestLost,
        6 => region_error(RegionError::EpochNotMatch { regions: Vec::new() }),
        7 => Fault::Scheduler(unreachable()),
        _ => Fault::None,
    }
}

/// Returns a random raw request. A request that writes uses `value`.
fn random_request(
    next: &mut impl FnMut(u64) -> u64,
    model: &std::collections::BTreeMap<Bytes, Bytes>,
    value: Bytes,
) -> Request {
    let start = nth_key(next(8));
    let end = if next(3) == 0 { Bytes::new() } else { nth_key(next(8)) };
    let range = KeyRange { start, end };
    let direction = if next(2) == 0 { Direction::Forward } else { Direction::Reverse };
    let some_keys: Vec<Bytes> = (0..next(6)).map(|_| nth_key(next(8))).collect();

    match next(9) {
        0 => Request::Get { cf: CF, key: nth_key(next(8)) },
        1 => Request::Put { cf: CF, key: nth_key(next(8)), value, ttl_secs: 0 },
        2 => Request::Delete { cf: CF, key: nth_key(next(8)) },
        3 => Request::BatchGet { cf: CF, keys: some_keys },
        4 => {
            let pairs =
                some_keys.into_iter().map(|key| Pair { key, value: value.clone() }).collect();
            Request::BatchPut { cf: CF, pairs, ttl_secs: 0 }
        }
        5 => {
            let swapped_key = nth_key(next(8));
            let expected = model.get(&nth_key(next(8))).cloned();
            Request::CompareAndSwap {
                cf: CF,
                key: swapped_key,
                expected,
                new: Some(value),
                ttl_secs: 0,
            }
        }
        6 => Request::DeleteRange { cf: CF, range },
        7 => Request::Checksum { range },
        _ => Request::Scan {
            cf: CF,
            range,
            limit: next(9) as usize,
            keys_only: next(2) == 0,
            direction,
        },
    }
}

/// Returns the cluster's data, keyed by user key.
fn user_data(cluster: &MockCluster) -> std::collections::BTreeMap<Bytes, Bytes> {
    let user =
        |key: &Bytes| cluster.layout.user_key(key).expect("written key must be in the keyspace");
    cluster.data.iter().map(|(key, value)| (user(key), value.clone())).collect()
}

/// Applies `request` to the model and returns the expected response.
fn apply(
    model: &mut std::collections::BTreeMap<Bytes, Bytes>,
    request: &Request,
    layout: KeyLayout,
) -> Response {
    match request.clone() {
        Request::Txn(_) => panic!("the model supports only raw requests"),
        Request::Get { key, .. } => Response::Value(model.get(&key).cloned()),
        Request::Ttl { key, .. } => Response::Ttl(if model.contains_key(&key) {
            TimeToLive::Forever
        } else {
            TimeToLive::NotFound
        }),
        Request::Put { key, value, .. } => {
            model.insert(key, value);
            Response::Done
        }
        Request::Delete { key, .. } => {
            model.remove(&key);
            Response::Done
        }
        Request::BatchGet { keys, .. } => {
            let pair = |key: Bytes| model.get(&key).cloned().map(|value| Pair { key, value });
            Response::Pairs(keys.into_iter().filter_map(pair).collect())
        }
        Request::BatchPut { pairs, .. } => {
            model.extend(pairs.into_iter().map(|pair| (pair.key, pair.value)));
            Response::Done
        }
        Request::BatchDelete { keys, .. } => {
            for key in &keys {
                model.remove(key);
            }
            Response::Done
        }
        Request::DeleteRange { range, .. } => {
            model.retain(|key, _| !range.contains(key));
            Response::Done
        }
        Request::CompareAndSwap { key, expected, new, .. } => {
            let previous = model.get(&key).cloned();
            let swapped = previous == expected;
            if swapped && let Some(new) = new {
                model.insert(key, new);
            }
            Response::Swapped { swapped, previous }
        }
        Request::Scan { range, limit, keys_only, direction, .. } => {
            let pairs =
                model.iter().filter(|(key, _)| range.contains(key)).map(|(key, value)| Pair {
                    key: key.clone(),
                    value: if keys_only { Bytes::new() } else { value.clone() },
                });
            Response::Pairs(match direction {
                Direction::Forward => pairs.take(limit).collect(),
                Direction::Reverse => pairs.rev().take(limit).collect(),
            })
        }
        Request::Checksum { range } => {
            let mut sum = Checksum::default();
            for (key, value) in model.iter().filter(|(key, _)| range.contains(key)) {
                let key = layout.request_key(key.clone());
                sum.crc64_xor ^= fingerprint(&key, value);
                sum.pairs += 1;
                sum.bytes += (key.len() + value.len()) as u64;
            }
            Response::Checksum(sum)
        }
    }
}

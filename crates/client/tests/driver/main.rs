//! Tests of the gRPC driver against mock gRPC servers. They cover request encoding, the handling of
//! network failures, and failover from dead schedulers and stores.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

mod cluster;
mod tikv;

use std::{collections::BTreeSet, fmt::Debug, sync::atomic::Ordering, time::Duration};

use client::{
    AmbiguousWrites, CallOptions, Client, Direction, KeyLayout, Kind, Options, Pair, Previous,
    StoreState, TimeToLive, scheduler::Scheduler,
};
use proto::kvrpcpb::CommandPri;
use testkit::eventually;
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
};
use tonic::Status;
use types::{ApiMode, Bytes, Cf, Code, KeyMode, KeyRange, StoreId};

use cluster::{Cluster, Fault};

fn options() -> Options {
    Options { seed: Some(7), ..Options::default() }
}

/// Returns options with short timeouts, for tests of persistent failures.
fn short_timeouts() -> Options {
    let call = CallOptions {
        timeout: Duration::from_millis(300),
        attempt: Duration::from_millis(100),
        ..Default::default()
    };
    Options { call, ..options() }
}

/// Repeats a call that must fail, until it gets far enough within its short timeout to name a cause.
async fn failure<T: Debug>(call: impl AsyncFn() -> client::Result<T>) -> client::Error {
    let fail = async || call().await.unwrap_err();
    eventually("the error has a cause", fail, |error| error.code() != Code::Timeout).await
}

fn keys(pairs: &[Pair]) -> Vec<String> {
    pairs.iter().map(|pair| String::from_utf8_lossy(&pair.key).into_owned()).collect()
}

#[tokio::test]
async fn raw_operations_work_across_regions_and_stores() {
    run_all_raw_operations(options()).await;
}

#[tokio::test]
async fn raw_operations_work_with_batch_commands() {
    run_all_raw_operations(Options { batch: Some(8), ..options() }).await;
}

#[tokio::test]
async fn requests_carry_their_timeout_and_priority() {
    let cluster = Cluster::start(1, 1);
    for batch in [None, Some(8)] {
        let options = Options { batch, ..options() };
        let client = Client::connect(cluster.endpoints(), options).await.unwrap();
        let send = async |client: &Client| {
            client.raw().with_timeout(Duration::from_secs(3600)).get("a").await.unwrap();
            cluster.last_full_context()
        };

        let context = send(&client).await;
        assert_eq!((context.tinykv_timeout_ms, context.max_execution_duration_ms), (5000, 6000));
        assert_eq!(context.priority(), CommandPri::Normal);
        for tool in [client.for_bulk_work(), client.for_backup(), client.for_copy(ApiMode::V1)] {
            let context = send(&tool).await;
            assert_eq!(context.priority(), CommandPri::Low);
            assert!(context.request_source.starts_with("tinykv_"));
        }
    }
}

async fn run_all_raw_operations(options: Options) {
    let cluster = Cluster::start(1, 2);
    cluster.split("m", 2);
    let client = Client::connect(cluster.endpoints(), options).await.unwrap();
    assert_eq!(client.cluster_id().0, cluster::CLUSTER_ID);
    let raw = client.raw();

    raw.put("a", "1").await.unwrap();
    raw.put("z", "").await.unwrap();
    assert_eq!(raw.get("a").await, Ok(Some("1".into())));
    assert_eq!(
        raw.get("z").await,
        Ok(Some(Bytes::new())),
        "an empty value must differ from a missing key"
    );
    assert_eq!(raw.get("b").await, Ok(None));

    raw.batch_put(["b", "n", "o"].map(|key| Pair::new(key, key)), None).await.unwrap();
    assert_eq!(keys(&raw.batch_get(["o", "x", "a"]).await.unwrap()), ["o", "a"]);
    assert_eq!(keys(&raw.scan(KeyRange::all(), 100).await.unwrap()), ["a", "b", "n", "o", "z"]);
    let reverse = raw.scan_with(KeyRange::new("b", ""), 3, Direction::Reverse, true).await.unwrap();
    assert_eq!(
        (keys(&reverse), reverse[0].value.is_empty()),
        (vec!["z".into(), "o".into(), "n".into()], true)
    );

    assert_eq!(raw.compare_and_swap("c", None, "1", None).await, Ok((true, Previous(None))));
    let not_swapped = raw.compare_and_swap("c", None, Some("2".into()), None).await;
    assert_eq!(not_swapped, Ok((false, Previous(Some("1".into())))));
    assert_eq!(
        raw.compare_and_swap("c", Some("1".into()), None, None).await,
        Ok((true, Previous(Some("1".into()))))
    );
    assert_eq!(raw.get("c").await, Ok(None));

    assert_eq!(raw.ttl("a").await, Ok(TimeToLive::Forever));
    assert_eq!(raw.ttl("c").await, Ok(TimeToLive::NotFound));
    raw.put_with_ttl("t", "v", Some(Duration::from_millis(1500))).await.unwrap();
    assert_eq!(raw.ttl("t").await, Ok(TimeToLive::Seconds(2)));

    let sum = raw.checksum(KeyRange::all()).await.unwrap();
    assert_eq!((sum.pairs, sum.bytes), (6, 11));

    raw.delete("a").await.unwrap();
    raw.batch_delete(["b", "z"]).await.unwrap();
    raw.delete_range(KeyRange::new("n", "o")).await.unwrap();
    assert_eq!(keys(&raw.scan(KeyRange::all(), 100).await.unwrap()), ["o", "t"]);

    raw.clone().with_cf(Cf::Lock).put("k", "v").await.unwrap();
    assert_eq!(raw.get("k").await, Ok(None), "column families must be isolated");
    assert!(cluster.requests_to(1) > 0 && cluster.requests_to(2) > 0);
}

#[tokio::test]
async fn api_mode_is_fetched_from_cluster() {
    let cluster = Cluster::start(1, 1);
    cluster.set_state(Some((ApiMode::V2, KeyMode::Raw)));
    let client = Client::connect(cluster.endpoints(), options()).await.unwrap();
    assert_eq!(client.layout(), KeyLayout::RawV2 { keyspace: 0 });
    client.raw().put("a", "1").await.unwrap();
    assert_eq!(cluster.stored_keys(), [Bytes::from_static(b"r\0\0\0a")]);
    assert_eq!(keys(&client.raw().scan(KeyRange::all(), 10).await.unwrap()), ["a"]);
    assert_eq!(cluster.last_context(), (2, Some(0)));

    // PD does not implement `GetClusterState`, so the client assumes v1 unless the API mode is
    // configured.
    cluster.set_state(None);
    let client = Client::connect(cluster.endpoints(), options()).await.unwrap();
    assert_eq!(client.layout(), KeyLayout::RawV1);
    let configured = Options { api_mode: Some(ApiMode::V2), ..options() };
    assert_eq!(
        Client::connect(cluster.endpoints(), configured).await.unwrap().raw().get("a").await,
        Ok(Some("1".into()))
    );
}

#[tokio::test]
async fn large_values_round_trip() {
    let cluster = Cluster::start(1, 1);
    let client = Client::connect(cluster.endpoints(), options()).await.unwrap();
    // The value exceeds gRPC's default message limit of 4 MiB.
    let value = Bytes::from(vec![b'x'; 6 << 20]);
    client.raw().put("large", value.clone()).await.unwrap();
    assert_eq!(client.raw().get("large").await, Ok(Some(value)));
}

#[tokio::test]
async fn lost_write_response_is_undetermined_unless_resends_are_requested() {
    let cluster = Cluster::start(1, 1);
    let client = Client::connect(cluster.endpoints(), options()).await.unwrap();
    let raw = client.raw().with_ambiguous_writes(AmbiguousWrites::Retry);
    for resending in [raw.clone(), client.for_bulk_work().raw(), client.with_standby_token(1).raw()]
    {
        cluster.fail_next(Fault::ErrorAfterExecute(Status::unavailable("connection reset")));
        resending.put("a", "1").await.unwrap();
    }

    cluster.fail_next(Fault::ErrorAfterExecute(Status::unavailable("connection reset")));
    let error = raw.compare_and_swap("b", None, Some("1".into()), None).await.unwrap_err();
    assert_eq!((error.kind(), error.code()), (Kind::Undetermined, Code::Undetermined));
    assert_eq!(raw.get("b").await, Ok(Some("1".into())));

    cluster.fail_next(Fault::ErrorAfterExecute(Status::unavailable("connection reset")));
    assert_eq!(client.raw().put("a", "2").await.unwrap_err().kind(), Kind::Undetermined);

    // An explicit undetermined error from the store is not retried, even for a put.
    cluster.fail_next(Fault::ErrorAfterExecute(Status::unavailable(
        "leadership was lost [TK5009]; try: read the key",
    )));
    let error = raw.put("a", "3").await.unwrap_err();
    assert_eq!(error.to_string(), "the outcome of put a is undetermined: leadership was lost");
}

#[tokio::test]
async fn concurrent_requests_are_batched_and_stream_reopens() {
    let cluster = Cluster::start(1, 1);
    // After the stream breaks, 500 puts look up their routes at once, which is slow under load.
    let timeout = Duration::from_secs(120);
    let options = Options {
        call: CallOptions { timeout, attempt: timeout, ..Default::default() },
        connect_timeout: timeout,
        batch: Some(64),
        connections_per_store: 1,
        ..options()
    };
    let client = Client::connect(cluster.endpoints(), options).await.unwrap();
    let put_many = async || {
        let puts = (0..500).map(|n| {
            let raw = client.raw().with_ambiguous_writes(AmbiguousWrites::Retry);
            async move { raw.put(format!("{n}"), "v").await }
        });
        futures_util::future::join_all(puts).await.into_iter().find_map(Result::err)
    };
    // The first put caches the route, so that only the stream determines how later commands are
    // batched.
    client.raw().put("0", "v").await.unwrap();
    let before = cluster.messages();
    assert_eq!(put_many().await, None);
    assert_eq!(cluster.stored_keys().len(), 500);
    let messages = cluster.messages() - before;
    assert!(messages < 20, "{messages} messages for 500 puts");

    // Commands in flight on a broken stream are resent on request, and undetermined by default.
    cluster.fail_next(Fault::ErrorAfterExecute(Status::unavailable("the stream broke")));
    assert_eq!(put_many().await, None);
    cluster.fail_next(Fault::ErrorAfterExecute(Status::unavailable("the stream broke")));
    assert_eq!(client.raw().put("a", "2").await.unwrap_err().kind(), Kind::Undetermined);
    cluster.kill_store(1).await;
    let impatient = client.raw().with_timeout(Duration::from_millis(300));
    let error = failure(async || impatient.get("a").await).await;
    assert_eq!(error.code(), Code::StoreUnreachable);
}

#[tokio::test]
async fn rejections_keep_store_error_code() {
    let cluster = Cluster::start(1, 1);
    let client = Client::connect(cluster.endpoints(), options()).await.unwrap();
    cluster.fail_next(Fault::Text(
        "this cluster holds transactional data [TK4101]; try: another".to_owned(),
    ));
    let error = client.raw().put("a", "1").await.unwrap_err();
    assert_eq!(
        (error.code(), error.to_string().as_str()),
        (Code::KeyModeConflict, "this cluster holds transactional data")
    );
    cluster.fail_next(Fault::ErrorAfterExecute(Status::unimplemented("")));
    assert_eq!(client.raw().get("a").await.unwrap_err().code(), Code::Unsupported);
}

#[tokio::test]
async fn store_of_another_cluster_at_a_cached_address_is_avoided() {
    let cluster = Cluster::start(1, 2);
    let client = Client::connect(cluster.endpoints(), options()).await.unwrap();
    client.raw().put("a", "1").await.unwrap();

    // The client tries store 2, which sends it back to the leader.
    let mismatch = format!("cluster id mismatch [{}]", Code::ClusterMismatch);
    cluster.fail_next(Fault::Text(mismatch));
    client.raw().put("a", "2").await.unwrap();
    assert_eq!(cluster.requests_to(2), 1);
}

#[tokio::test]
async fn unreachable_store_error_includes_address() {
    let cluster = Cluster::start(1, 1);
    cluster.move_store(1, cluster::closed_address());
    let client = Client::connect(cluster.endpoints(), short_timeouts()).await.unwrap();
    let swap = async || client.raw().compare_and_swap("a", None, Some("1".into()), None).await;
    let error = failure(swap).await;
    assert_eq!(
        (error.kind(), error.code()),
        (Kind::Unavailable, Code::StoreUnreachable),
        "a request that was never sent must fail definitely"
    );
    let text = error.to_string();
    assert!(
        text.contains(&format!(
            "first error: store 1 at {} is unreachable: connection refused",
            cluster::closed_address()
        )),
        "{text}"
    );
}

#[tokio::test]
async fn write_is_retried_if_the_store_never_served_its_connection() {
    let cluster = Cluster::start(1, 1);
    let client = Client::connect(cluster.endpoints(), options()).await.unwrap();
    let store = client.stores().await.unwrap().remove(0).address;

    // Like a stopping store, the proxy closes its first connection without a response.
    let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
    cluster.move_store(1, proxy.local_addr().unwrap().to_string());
    tokio::spawn(async move {
        let (first, _) = proxy.accept().await.unwrap();
        first.readable().await.unwrap();
        drop(first);
        while let Ok((mut inbound, _)) = proxy.accept().await {
            let mut outbound = TcpStream::connect(&store).await.unwrap();
            tokio::spawn(async move { copy_bidirectional(&mut inbound, &mut outbound).await });
        }
    });
    assert_eq!(client.raw().put("a", "1").await, Ok(()));
}

#[tokio::test]
async fn unresponsive_store_hits_attempt_timeout() {
    let cluster = Cluster::start(1, 1);
    let call = CallOptions { attempt: Duration::from_millis(500), ..CallOptions::default() };
    let client = Client::connect(cluster.endpoints(), Options { call, ..options() }).await.unwrap();
    client.raw().put("a", "1").await.unwrap();
    cluster.fail_next(Fault::Hang);
    assert_eq!(client.raw().get("a").await, Ok(Some("1".into())), "the retry must succeed");
    cluster.fail_next(Fault::Hang);
    let error = client.raw().compare_and_swap("a", None, None, None).await.unwrap_err();
    assert_eq!(error.code(), Code::Undetermined);
    assert!(error.to_string().contains("timed out after 500ms"), "{error}");
}

/// Runs a put while the leader's host is unresponsive. Store 2 becomes leader after it receives its
/// first request.
async fn put_without_leader(leader: String, options: Options) {
    let cluster = Cluster::start(1, 2);
    cluster.move_store(1, leader);
    let client = Client::connect(cluster.endpoints(), options).await.unwrap();
    let election = async {
        eventually("store 2 gets a request", async || cluster.requests_to(2), |n| *n > 0).await;
        cluster.set_leader("a", 2);
    };
    let raw = client.raw();
    let (put, ()) = tokio::join!(raw.put("a", "1"), election);
    assert_eq!(put, Ok(()));
}

#[tokio::test]
async fn dead_host_fails_over_before_connect_timeout() {
    let long_timeout = Duration::from_secs(600);
    let call = CallOptions { attempt: long_timeout, ..CallOptions::default() };
    let options = |batch| Options { call, connect_timeout: long_timeout, batch, ..options() };
    let (address, _queue) = cluster::blackhole_address().await;
    tokio::join!(
        put_without_leader(address.clone(), options(None)),
        put_without_leader(address, options(Some(8))),
    );
}

#[tokio::test]
async fn requests_fail_over_to_new_leader() {
    let cluster = Cluster::start(1, 2);
    let client = Client::connect(cluster.endpoints(), options()).await.unwrap();
    client.raw().put("a", "1").await.unwrap();
    cluster.set_leader("a", 2);
    cluster.kill_store(1).await;
    assert_eq!(client.raw().get("a").await, Ok(Some("1".into())));
    assert!(cluster.requests_to(2) > 0);
}

#[tokio::test]
async fn client_follows_a_new_leader_without_the_scheduler() {
    let mut cluster = Cluster::start(1, 3);
    let client = Client::connect(cluster.endpoints(), options()).await.unwrap();
    client.raw().put("a", "1").await.unwrap();
    assert_eq!(cluster.requests_to(3), 0);

    cluster.kill_scheduler(0).await;
    cluster.set_leader("a", 3);
    assert_eq!(client.raw().get("a").await, Ok(Some("1".into())));
}

#[tokio::test]
async fn one_live_scheduler_member_is_enough() {
    let mut cluster = Cluster::start(2, 1);
    let mut endpoints = vec![cluster::closed_address()];
    endpoints.extend(cluster.endpoints());
    let client = Client::connect(&endpoints, options()).await.unwrap();
    client.raw().put("a", "1").await.unwrap();
    client.timestamp().await.unwrap();

    let single_endpoint = Client::connect([&endpoints[1]], options()).await.unwrap();
    cluster.kill_scheduler(0).await;
    for client in [client, single_endpoint] {
        // The second client was given one endpoint, and must have discovered the other member
        // through `GetMembers`.
        let members = client.members().await.unwrap();
        assert_eq!(Vec::from_iter(members.iter().map(|member| member.is_learner)), [false, true]);
        assert!(client.timestamp().await.is_ok());
        assert_eq!(client.raw().get("b").await, Ok(None));
    }

    cluster.kill_scheduler(1).await;
    let error = Client::connect(&endpoints, options()).await.unwrap_err();
    let refused: Vec<String> =
        endpoints.iter().map(|endpoint| format!("{endpoint} connection refused")).collect();
    assert_eq!(error.code(), Code::SchedulerUnreachable);
    assert!(refused.iter().all(|reason| error.to_string().contains(reason)), "{error}");
}

#[tokio::test]
async fn slow_request_waits_for_a_responsive_scheduler_leader() {
    let cluster = Cluster::start(3, 1);
    let scheduler = Scheduler::new(cluster.endpoints(), Duration::from_secs(60)).unwrap();
    assert_eq!(scheduler.alloc_id(Default::default()).await.unwrap().id, 7);
}

#[tokio::test]
async fn non_grpc_server_is_reported() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        let mut open = Vec::new();
        while let Ok((mut stream, _)) = listener.accept().await {
            let response = b"HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\n\r\n";
            let _ = tokio::io::AsyncWriteExt::write_all(&mut stream, response).await;
            open.push(stream);
        }
    });
    let error = Client::connect([&address], options()).await.unwrap_err();
    assert!(error.to_string().contains("not a gRPC server"), "{error}");
}

#[tokio::test]
async fn cluster_without_stores_is_not_bootstrapped() {
    let cluster = Cluster::start(1, 0);
    let client = Client::connect(cluster.endpoints(), short_timeouts()).await.unwrap();
    let error = failure(async || client.raw().get("a").await).await;
    assert_eq!(error.code(), Code::NotBootstrapped);
    assert_eq!(client.stores().await.unwrap_err().code(), Code::NotBootstrapped);
}

#[tokio::test]
async fn timestamps_are_unique_and_batched() {
    let cluster = Cluster::start(1, 1);
    let client = Client::connect(cluster.endpoints(), options()).await.unwrap();
    let mut callers = Vec::new();
    for _ in 0..500 {
        let client = client.clone();
        callers.push(tokio::spawn(async move { client.timestamp().await.unwrap() }));
    }
    let mut timestamps = BTreeSet::new();
    for caller in callers {
        assert!(timestamps.insert(caller.await.unwrap()), "duplicate timestamp");
    }
    let before = client.timestamp().await.unwrap();
    assert!(timestamps.last().unwrap() < &before && before < client.timestamp().await.unwrap());
    let requests = cluster.timestamp_requests().load(Ordering::Relaxed);
    assert!(requests < 400, "{requests} requests for 502 timestamps");

    // A stream that broke while idle is reopened without an error.
    cluster.break_timestamp_streams();
    assert!(before < client.timestamp().await.unwrap());
}

#[tokio::test]
async fn cluster_metadata_is_read_from_scheduler() {
    let cluster = Cluster::start(1, 2);
    cluster.split("m", 2);
    cluster.set_state(Some((ApiMode::V1, KeyMode::Txn)));
    let client = Client::connect(cluster.endpoints(), options()).await.unwrap();

    let state = client.cluster_state().await.unwrap();
    assert_eq!((state.api_mode, state.key_mode), (ApiMode::V1, Some(KeyMode::Txn)));

    let stores = client.stores().await.unwrap();
    assert_eq!(
        stores.iter().map(|store| (store.id.0, store.state)).collect::<Vec<_>>(),
        [(1, StoreState::Up), (2, StoreState::Up)]
    );
    assert_eq!(client.store_stats(StoreId(1)).await.unwrap().capacity, 1 << 40);

    let regions = client.regions(KeyRange::all(), 10).await.unwrap();
    assert_eq!(
        regions.iter().map(|info| (info.region.id.0, info.leader)).collect::<Vec<_>>(),
        [(1, Some(StoreId(1))), (2, Some(StoreId(2)))]
    );
    assert_eq!(client.region_of(client.layout(), "z").await.unwrap().unwrap().region.id.0, 2);
    assert_eq!(client.max_peer_count().await, Ok(3));
}

#[tokio::test]
async fn client_reconnects_when_a_name_leads_to_the_wrong_store() {
    let cluster = Cluster::start(1, 2);
    let options = Options { connections_per_store: 1, ..options() };
    let client = Client::connect(cluster.endpoints(), options).await.unwrap();
    let stores = client.stores().await.unwrap();

    // The proxy stands for a host name that resolves to store 2 at first, and to store 1 later.
    let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
    cluster.move_store(1, proxy.local_addr().unwrap().to_string());
    tokio::spawn(async move {
        for store in [&stores[1]].into_iter().chain(std::iter::repeat(&stores[0])) {
            let (mut inbound, _) = proxy.accept().await.unwrap();
            let mut outbound = TcpStream::connect(&store.address).await.unwrap();
            tokio::spawn(async move { copy_bidirectional(&mut inbound, &mut outbound).await });
        }
    });

    eventually("a put succeeds", async || client.raw().put("a", "1").await, Result::is_ok)
        .await
        .unwrap();
    assert!(cluster.requests_to(2) > 0);
}

#[tokio::test]
async fn requests_do_not_wait_for_a_scheduler_that_fails_its_probes() {
    let (address, _blackhole) = cluster::blackhole_address().await;
    let scheduler = Scheduler::new([address], Duration::from_millis(100)).unwrap();
    let probe = async { while !scheduler.probe_leader().await {} };
    let request = scheduler.unless_unreachable(std::future::pending::<client::Result<()>>());

    tokio::select! {
        () = probe => panic!("the probe should fail"),
        result = request => assert_eq!(result.unwrap_err().code(), Code::SchedulerUnreachable),
    }
}

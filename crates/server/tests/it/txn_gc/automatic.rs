//! Tests of the GC rounds that the scheduler leader runs if `gc.life-time` is set.

use std::time::Duration;

use client::{Client, Keyspace, shell::http::send};
use proto::{
    kvrpcpb::{ApiVersion, PessimisticLockRequest, PrewriteRequest},
    pdpb,
};
use serde_json::Value;
use server::{Config, Roles, Server, config::EngineKind};
use testkit::eventually;
use testkit::{
    patient,
    wire::{self, Txn},
};
use types::{ApiMode, Bytes, KeyMode, TimeStamp, key};

use super::{TOO_OLD, open_transactions::pause_gc, poll_frequently, wait_for_versions};
use crate::{
    common::{cluster_with, header, pd, resign_leader, split_at, txn_at},
    encrypted::{TIMEOUT, config},
};

const HOUR: Duration = Duration::from_secs(3600);

pub(super) fn collect_quickly(config: &mut Config) {
    config.gc.life_time = Duration::from_secs(1);
    poll_frequently(config);
}

/// Connects with the server's own certificate, if it has one.
pub(super) async fn connect(server: &Server) -> Client {
    let endpoints = server.ready().schedulers.into_iter().map(|addr| addr.to_string());
    Client::with_security(endpoints, patient::options(), server.security().clone()).await.unwrap()
}

pub(super) async fn put(client: &Client, key: &'static str, value: &'static str) -> TimeStamp {
    let mut txn = client.txn().begin().await.unwrap();
    txn.put(key, value).await.unwrap();
    txn.commit().await.unwrap().unwrap()
}

/// Polls the scheduler's GC state until `condition` holds, and returns that state.
pub(super) async fn wait_for(server: &Server, condition: impl Fn(&Value) -> bool) -> Value {
    let address = server.ready().scheduler.unwrap().to_string();
    let fetch = async || {
        let request = "GET /pd/api/v1/gc/safepoint";
        let response = send(server.security(), &address, request, "", TIMEOUT).await.unwrap();
        (response.is_success(), serde_json::from_str::<Value>(&response.body))
    };

    let (_, state) = eventually("the GC state matches", fetch, |(is_success, state)| {
        *is_success && condition(state.as_ref().unwrap())
    })
    .await;
    state.unwrap()
}

pub(super) fn safe_point(state: &Value) -> TimeStamp {
    TimeStamp(state["gc_safe_point"].as_u64().unwrap())
}

fn txn_safe_point(state: &Value) -> TimeStamp {
    TimeStamp(state["min_service_gc_safe_point"].as_u64().unwrap())
}

/// Prewrites `keys` with a lock that never expires. The first key is the primary.
async fn prewrite(txn: &mut Txn, start_ts: TimeStamp, keys: &[Bytes], use_async_commit: bool) {
    let put = |key: &Bytes| wire::put(key.clone(), "new".into());
    let request = PrewriteRequest {
        lock_ttl: u64::MAX,
        use_async_commit,
        secondaries: if use_async_commit { keys[1..].to_vec() } else { Vec::new() },
        ..wire::prewrite(Some(txn.context.clone()), start_ts.0, keys.iter().map(put).collect())
    };
    let response = txn.client.kv_prewrite(request).await.unwrap().into_inner();
    assert_eq!((response.region_error, response.errors), (None, vec![]));
}

/// Leaves a transaction whose primary key is committed and whose other keys are still locked.
async fn commit_only_primary(client: &Client, txn: &mut Txn, keys: &[Bytes]) {
    let start_ts = client.timestamp().await.unwrap();
    prewrite(txn, start_ts, keys, false).await;
    let request = wire::commit(
        Some(txn.context.clone()),
        start_ts.0,
        client.timestamp().await.unwrap().0,
        keys[..1].to_vec(),
    );
    let response = txn.client.kv_commit(request).await.unwrap().into_inner();
    assert_eq!((response.region_error, response.error), (None, None));
}

#[tokio::test]
async fn barrier_holds_gc_back_until_it_is_removed() {
    let server = cluster_with(ApiMode::V1, collect_quickly).await;
    let client = connect(&server).await;
    let start_ts = client.timestamp().await.unwrap();
    assert!(client.txn().set_service_safe_point("backup", start_ts, HOUR).await.unwrap());
    put(&client, "a", "1").await;
    let held = put(&client, "a", "2").await;
    assert!(client.txn().set_service_safe_point("backup", held, HOUR).await.unwrap());
    let last = put(&client, "a", "3").await;

    wait_for(&server, |state| safe_point(state) == held).await;
    let mut txn = txn_at(&server, b"a").await;
    wait_for_versions(&mut txn, "a", &[last.0, held.0]).await;
    assert_eq!(txn.get(held.0, "a").await.value, "2");

    client.txn().remove_service_safe_point("backup").await.unwrap();
    wait_for_versions(&mut txn, "a", &[last.0]).await;
    assert!(txn.get(held.0, "a").await.error.unwrap().abort.contains(TOO_OLD));
}

#[tokio::test]
async fn round_resolves_abandoned_locks_in_all_regions_and_keyspaces() {
    let server = cluster_with(ApiMode::V2, poll_frequently).await;
    let client = connect(&server).await;
    client.create_keyspace(&Keyspace::new(7, "orders")).await.unwrap();
    let in_orders = |name: &str| Bytes::from(format!("x\0\0\x07{name}"));
    let now = async || client.timestamp().await.unwrap();

    // More locks than one scan returns, in a keyspace.
    let committed: Vec<Bytes> = (0..700).map(|n| in_orders(&format!("c{n:03}"))).collect();
    let mut txn = txn_at(&server, &committed[0]).await;
    txn.context.api_version = ApiVersion::V2.into();
    commit_only_primary(&client, &mut txn, &committed).await;
    prewrite(&mut txn, now().await, &[in_orders("async1"), in_orders("async2")], true).await;
    let mut txn = txn_at(&server, b"x\0\0\0uncommitted").await;
    txn.context.api_version = ApiVersion::V2.into();
    prewrite(&mut txn, now().await, &["x\0\0\0uncommitted".into()], false).await;
    // A pessimistic lock on a SQL key.
    let mut sql = txn_at(&server, b"t1").await;
    let start_ts = now().await;
    let lock = PessimisticLockRequest {
        lock_ttl: 3_600_000,
        ..wire::pessimistic_lock(Some(sql.context.clone()), start_ts.0, "t1".into())
    };
    assert_eq!(sql.client.kv_pessimistic_lock(lock).await.unwrap().into_inner().errors, []);
    // The client caches the region before it splits.
    let orders = client.with_keyspace("orders").await.unwrap();
    let locked_before = put(&orders, "c000", "overwritten").await;
    let bounds = [key::encode(&committed[100]), key::encode(&committed[650])];
    split_at(&client, &bounds).await;

    let mut resolved = 0;
    let collect = async || {
        let round = client.collect_garbage(Duration::from_secs(1)).await.unwrap().unwrap();
        resolved += round.locks_resolved;
        round.safe_point
    };
    eventually("the safe point passes the locks", collect, |safe_point| {
        *safe_point > locked_before
    })
    .await;
    assert_eq!(resolved, 699 + 2 + 1 + 1);

    // GC removes the primary's commit record, which a remaining lock would have needed.
    let mut txn = txn_at(&server, &committed[0]).await;
    txn.context.api_version = ApiVersion::V2.into();
    wait_for_versions(&mut txn, "x\0\0\x07c000", &[locked_before.0]).await;
    let pairs = orders.txn().snapshot(now().await).scan(types::KeyRange::all(), 1000).await;
    assert_eq!(pairs.unwrap().iter().filter(|pair| pair.value == "new").count(), 699 + 2);
    assert_eq!(client.txn().snapshot(now().await).get("uncommitted").await, Ok(None));
}

#[tokio::test]
async fn rounds_leave_undecided_and_raw_clusters_alone() {
    let server = cluster_with(ApiMode::V1, collect_quickly).await;
    let client = connect(&server).await;
    let state = wait_for(&server, |state| state["last_round"]["skipped"].is_string()).await;
    assert_eq!(txn_safe_point(&state), TimeStamp::ZERO);
    assert_eq!(client.cluster_state().await.unwrap().key_mode, None);

    client.raw().put("a", "raw").await.unwrap();
    assert_eq!(client.collect_garbage(Duration::from_secs(1)).await, Ok(None));
    assert_eq!(client.cluster_state().await.unwrap().key_mode, Some(KeyMode::Raw));
    assert_eq!(txn_safe_point(&wait_for(&server, |_| true).await), TimeStamp::ZERO);
}

#[tokio::test]
async fn rounds_complete_those_of_another_collector_and_never_pass_them() {
    let server = cluster_with(ApiMode::V2, |config| {
        config.gc.life_time = Duration::from_secs(2);
    })
    .await;
    let mut pd = pd(&server).await;
    let is_paused = |state: &Value| {
        state["last_round"]["skipped"].as_str().is_some_and(|reason| reason.contains("TiDB"))
    };

    // The other collector keeps all versions. Even a rejected request shows that it is active.
    let other_collector = async {
        loop {
            let request = pdpb::AdvanceTxnSafePointRequest {
                header: header(&server),
                target: 1,
                ..Default::default()
            };
            pd.advance_txn_safe_point(request).await.unwrap();
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };

    let paused = tokio::select! {
        state = wait_for(&server, is_paused) => state,
        () = other_collector => unreachable!(),
    };
    assert_eq!(paused["service_gc_safe_points"].as_array().unwrap().len(), 1, "{paused}");

    // Like Titan, the collector announces a safe point, and never sets the GC safe point.
    let endpoint = server.ready().scheduler.unwrap().to_string();
    let target = patient::connect([endpoint]).await.timestamp().await.unwrap().0;
    let request =
        pdpb::AdvanceTxnSafePointRequest { header: header(&server), target, ..Default::default() };
    pd.advance_txn_safe_point(request).await.unwrap();

    let state = wait_for(&server, |state| safe_point(state).0 >= target && is_paused(state)).await;
    assert_eq!((txn_safe_point(&state).0, safe_point(&state).0), (target, target));
}

#[tokio::test]
async fn new_leader_finishes_a_round_that_waited_for_a_store() {
    let mut settings = config();
    collect_quickly(&mut settings);
    settings.storage.api = ApiMode::V1;
    settings.node.schedulers = 3;
    let roles = Roles { scheduler: true, store: false };
    let schedulers = Server::start(settings.clone(), roles).await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    settings.node.data_dir = dir.path().into();
    settings.storage.engine = EngineKind::Lsm;
    settings.scheduler.endpoints =
        schedulers.ready().schedulers.iter().map(ToString::to_string).collect();
    let start_store = || Server::start(settings.clone(), Roles { scheduler: false, store: true });
    let store = start_store().await.unwrap();
    let client = connect(&schedulers).await;

    // The barrier keeps GC from resolving the lock before the store is down.
    pause_gc(&client).await;
    let before_lock = put(&client, "a", "old").await;
    assert!(client.txn().set_service_safe_point("test", before_lock, HOUR).await.unwrap());
    let region = rpc::convert::region_to_proto(&store.storage().unwrap().regions()[0]);
    let context = wire::context(&region, Some(region.peers[0]));
    let mut txn = Txn { client: crate::common::tikv(&store).await, context };
    commit_only_primary(&client, &mut txn, &["a".into(), "b".into()]).await;
    let after_lock = put(&client, "a", "overwritten").await;
    wait_for(&schedulers, |state| safe_point(state) == before_lock).await;
    drop(txn);
    store.shutdown(Duration::ZERO).await;
    client.txn().remove_service_safe_point("test").await.unwrap();
    let blocked = wait_for(&schedulers, |state| before_lock < txn_safe_point(state)).await;

    resign_leader(&schedulers).await;
    let retried = wait_for(&schedulers, |state| txn_safe_point(&blocked) < txn_safe_point(state));
    assert_eq!(safe_point(&retried.await), before_lock, "the locks are not resolved yet");

    let store = start_store().await.unwrap();
    wait_for(&schedulers, |state| after_lock < safe_point(state)).await;
    let client = connect(&schedulers).await;
    let now = client.timestamp().await.unwrap();
    assert_eq!(client.txn().snapshot(now).get("b").await, Ok(Some("new".into())));
    store.shutdown(Duration::ZERO).await;
}

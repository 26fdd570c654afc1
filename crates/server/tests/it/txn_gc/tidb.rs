//! Tests that GC leaves the versions alone that TiDB needs.

use std::time::Duration;

use proto::{
    etcdserverpb::{PutRequest, kv_client::KvClient},
    kvrpcpb::{self, ApiVersion, Op},
    pdpb,
};
use server::Server;
use testkit::wire::{self, mutation};
use types::{ApiMode, TimeStamp};

use super::{
    TOO_OLD,
    automatic::{collect_quickly, connect, safe_point, wait_for},
    wait_for_versions,
};
use crate::common::{cluster, cluster_with, dial, header, pd, txn_at};

const MIN_START_TS: &str = "/tidb/server/minstartts/a1";

async fn etcd_put(server: &Server, key: &'static str, value: String) {
    let request = PutRequest { key: key.into(), value: value.into(), ..Default::default() };
    KvClient::new(dial(server.ready().scheduler).await).put(request).await.unwrap();
}

#[tokio::test]
async fn automatic_gc_stops_at_open_transactions_and_yields_to_tidb() {
    let server = cluster_with(ApiMode::V2, collect_quickly).await;
    let client = connect(&server).await;
    // Until the second write, the value 1 keeps GC from passing `start_ts`.
    etcd_put(&server, MIN_START_TS, "1".into()).await;
    let start_ts = client.timestamp().await.unwrap();
    etcd_put(&server, MIN_START_TS, start_ts.0.to_string()).await;
    let state = wait_for(&server, |state| safe_point(state) == start_ts).await;
    assert_eq!(state["transactions"][0]["service_id"], "tidb-server/a1");

    etcd_put(&server, "/tidb/ddl/global_schema_version", "0".into()).await;
    wait_for(&server, |state| {
        state["used_by_tidb"] == true && state["last_round"]["skipped"].is_string()
    })
    .await;

    let target = client.timestamp().await.unwrap().0;
    let request =
        pdpb::AdvanceTxnSafePointRequest { header: header(&server), target, ..Default::default() };
    let blocked = pd(&server).await.advance_txn_safe_point(request).await.unwrap().into_inner();
    assert_eq!(TimeStamp(blocked.new_txn_safe_point), start_ts);
    assert!(blocked.blocker_description.contains("TiDB server \"a1\""), "{blocked:?}");
}

#[tokio::test]
async fn transaction_that_holds_gc_back_keeps_its_locks_and_commits() {
    let server = cluster_with(ApiMode::V1, super::poll_frequently).await;
    let mut txn = txn_at(&server, b"a").await;
    txn.put(10, 11, &["garbage"], "1").await;
    txn.put(12, 13, &["garbage"], "2").await;
    assert_eq!(txn.prewrite(19, vec![mutation(Op::Put, "abandoned", "v")]).await, []);
    assert_eq!(txn.prewrite(20, vec![mutation(Op::Put, "a", "v")]).await, []);
    etcd_put(&server, MIN_START_TS, "20".into()).await;

    let round =
        connect(&server).await.collect_garbage(Duration::from_secs(1)).await.unwrap().unwrap();
    assert_eq!((round.safe_point, round.locks_resolved), (TimeStamp(20), 1));
    wait_for_versions(&mut txn, "garbage", &[13]).await;

    let too_old = txn.prewrite(19, vec![mutation(Op::Put, "b", "v")]).await;
    assert!(too_old[0].abort.contains(TOO_OLD), "{too_old:?}");
    assert_eq!(txn.prewrite(20, vec![mutation(Op::Put, "b", "v")]).await, []);
    assert_eq!(txn.commit(20, 21, &["a", "b"]).await.error, None);
}

#[tokio::test]
async fn v1_requests_resolve_the_locks_of_a_keyspace_but_cannot_take_any() {
    const KEYS: [&str; 3] = ["x\0\0\0a", "x\0\0\0b", "x\0\0\0c"];
    let server = cluster(ApiMode::V2).await;
    let mut txn = txn_at(&server, KEYS[0].as_bytes()).await;
    let mutations = KEYS.map(|key| mutation(Op::Put, key, "v")).to_vec();
    txn.context.api_version = ApiVersion::V2.into();
    assert_eq!(txn.prewrite(10, mutations.clone()).await, []);
    txn.context.api_version = ApiVersion::V1.into();
    let context = Some(txn.context.clone());

    let status = kvrpcpb::CheckTxnStatusRequest {
        context: context.clone(),
        primary_key: KEYS[0].into(),
        lock_ts: 10,
        current_ts: u64::MAX,
        ..Default::default()
    };
    let status = txn.client.kv_check_txn_status(status).await.unwrap().into_inner();
    assert_eq!(status.action(), kvrpcpb::Action::TtlExpireRollback, "{status:?}");

    let keys = vec![KEYS[1].into()];
    let check =
        kvrpcpb::CheckSecondaryLocksRequest { context: context.clone(), keys, start_version: 10 };
    let checked = txn.client.kv_check_secondary_locks(check).await.unwrap().into_inner();
    assert_eq!(checked.locks.len(), 1, "{checked:?}");

    let resolve = wire::resolve_lock(context.clone(), 10, 0);
    assert_eq!(txn.client.kv_resolve_lock(resolve).await.unwrap().into_inner().error, None);
    let scan = kvrpcpb::ScanLockRequest { context, max_version: 20, ..Default::default() };
    assert_eq!(txn.client.kv_scan_lock(scan).await.unwrap().into_inner(), Default::default());

    assert!(txn.prewrite(30, mutations).await[0].abort.contains("TK4103"));
    let raw_key = txn.commit(10, 11, &["r\0\0\0a"]).await;
    assert!(raw_key.error.unwrap().abort.contains("TK4103"));
}

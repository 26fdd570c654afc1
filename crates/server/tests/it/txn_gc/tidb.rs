//! Tests that GC leaves the versions alone that TiDB needs.

use proto::{
    etcdserverpb::{PutRequest, kv_client::KvClient},
    pdpb,
};
use server::Server;
use types::{ApiMode, TimeStamp};

use super::automatic::{collect_quickly, connect, safe_point, wait_for};
use crate::common::{cluster_with, dial, header, pd};

async fn etcd_put(server: &Server, key: &'static str, value: String) {
    let request = PutRequest { key: key.into(), value: value.into(), ..Default::default() };
    KvClient::new(dial(server.ready().scheduler).await).put(request).await.unwrap();
}

#[tokio::test]
async fn automatic_gc_stops_at_open_transactions_and_yields_to_tidb() {
    const MIN_START_TS: &str = "/tidb/server/minstartts/a1";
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

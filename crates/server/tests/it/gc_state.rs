//! Tests PD's GC state API, and its compatibility with the older safe point API.

use proto::{
    etcdserverpb::{self, kv_client::KvClient},
    pdpb,
};
use server::Server;
use testkit::http::http;
use types::ApiMode;

use crate::common::{cluster, dial, header, pd};

/// Returns the scope that PD's client uses for the whole cluster.
fn cluster_scope() -> Option<pdpb::KeyspaceScope> {
    let keyspace = Some(pdpb::keyspace_scope::Keyspace::KeyspaceId(u32::MAX));
    Some(pdpb::KeyspaceScope { keyspace })
}

async fn advance_txn(server: &Server, target: u64) -> pdpb::AdvanceTxnSafePointResponse {
    let header = header(server);
    let keyspace_scope = cluster_scope();
    let request = pdpb::AdvanceTxnSafePointRequest { header, keyspace_scope, target };
    pd(server).await.advance_txn_safe_point(request).await.unwrap().into_inner()
}

async fn advance_gc(server: &Server, target: u64) -> pdpb::AdvanceGcSafePointResponse {
    let header = header(server);
    let keyspace_scope = cluster_scope();
    let request = pdpb::AdvanceGcSafePointRequest { header, keyspace_scope, target };
    pd(server).await.advance_gc_safe_point(request).await.unwrap().into_inner()
}

async fn set_barrier(server: &Server, id: &str, at: u64) -> pdpb::SetGcBarrierResponse {
    let request = pdpb::SetGcBarrierRequest {
        header: header(server),
        keyspace_scope: cluster_scope(),
        barrier_id: id.to_owned(),
        barrier_ts: at,
        ttl_seconds: 3600,
    };
    pd(server).await.set_gc_barrier(request).await.unwrap().into_inner()
}

async fn states(server: &Server) -> Vec<pdpb::GcState> {
    let header = header(server);
    let request = pdpb::GetAllKeyspacesGcStatesRequest { header, ..Default::default() };
    pd(server).await.get_all_keyspaces_gc_states(request).await.unwrap().into_inner().gc_states
}

fn error_message(header: Option<pdpb::ResponseHeader>) -> String {
    header.unwrap().error.expect("request should be rejected").message
}

#[tokio::test]
async fn barrier_blocks_both_safe_points_until_deleted() {
    let server = cluster(ApiMode::V1).await;
    let barrier = set_barrier(&server, "backup", 100).await.new_barrier_info.unwrap();
    assert_eq!((&barrier.barrier_id[..], barrier.barrier_ts), ("backup", 100));
    let blocked = advance_txn(&server, 200).await;
    assert_eq!((blocked.old_txn_safe_point, blocked.new_txn_safe_point), (0, 100));
    assert!(blocked.blocker_description.contains("backup"), "{blocked:?}");
    assert!(error_message(advance_gc(&server, 101).await.header).contains("txn safe point"));
    assert_eq!(advance_gc(&server, 100).await.new_gc_safe_point, 100);
    assert!(error_message(set_barrier(&server, "late", 99).await.header).contains("is already at"));

    let found = states(&server).await;
    assert_eq!((found[0].txn_safe_point, found[0].gc_safe_point), (100, 100));
    assert_eq!(found[0].keyspace_scope, cluster_scope());
    assert_eq!(found[0].gc_barriers.len(), 1);

    let (status, body) = http(server.ready().scheduler, "GET", "/pd/api/v1/gc/safepoint", "").await;
    let body: serde_json::Value = serde_json::from_str(&body).unwrap();
    assert_eq!((status, &body["service_gc_safe_points"][0]["service_id"]), (200, &"backup".into()));
    let path = "/pd/api/v1/gc/safepoint/backup";
    assert_eq!(http(server.ready().scheduler, "DELETE", path, "").await.0, 200);
    let unblocked = advance_txn(&server, 200).await;
    assert_eq!((unblocked.new_txn_safe_point, &unblocked.blocker_description[..]), (200, ""));
    assert!(error_message(advance_txn(&server, 150).await.header).contains("safe point back"));

    set_barrier(&server, "cdc", 300).await;
    let request = pdpb::DeleteGcBarrierRequest {
        header: header(&server),
        keyspace_scope: None,
        barrier_id: "cdc".to_owned(),
    };
    let deleted = pd(&server).await.delete_gc_barrier(request).await.unwrap().into_inner();
    assert_eq!(deleted.deleted_barrier_info.unwrap().barrier_ts, 300);
    assert!(states(&server).await[0].gc_barriers.is_empty());
}

#[tokio::test]
async fn legacy_gc_worker_advances_same_safe_points() {
    let server = cluster(ApiMode::V1).await;
    set_barrier(&server, "backup", 100).await;

    // A legacy GC worker takes three steps. It asks for the minimum service safe point, saves that
    // value under the etcd key that clients poll, and then advances the GC safe point.
    let request = pdpb::UpdateServiceGcSafePointRequest {
        header: header(&server),
        service_id: "gc_worker".into(),
        ttl: i64::MAX,
        safe_point: 200,
    };
    let allowed =
        pd(&server).await.update_service_gc_safe_point(request).await.unwrap().into_inner();
    assert_eq!(allowed.min_safe_point, 100);

    let mut etcd = KvClient::new(dial(server.ready().scheduler).await);
    let key = "/tidb/store/gcworker/saved_safe_point";
    let put = |key: &'static str, value: &'static str| etcdserverpb::PutRequest {
        key: key.into(),
        value: value.into(),
        ..Default::default()
    };
    etcd.put(put(key, "100")).await.unwrap();
    assert!(etcd.put(put(key, "now")).await.is_err());
    let range = etcdserverpb::RangeRequest { key: key.into(), ..Default::default() };
    assert_eq!(etcd.range(range).await.unwrap().into_inner().kvs[0].value, "100");

    let update = pdpb::UpdateGcSafePointRequest { header: header(&server), safe_point: 150 };
    let updated = pd(&server).await.update_gc_safe_point(update).await.unwrap().into_inner();
    assert_eq!(updated.new_safe_point, 100);
}

//! Tests of how each role can affect safe points, GC barriers and regions.

use proto::{
    etcdserverpb::{PutRequest, kv_client::KvClient},
    kvrpcpb::{ApiVersion, Context},
    pdpb,
    tikvpb::tikv_client::TikvClient,
};
use testkit::wire;
use tonic::{Code, Status};
use types::{Bytes, key};

use super::rig::{MINUTE, Rig};

async fn state(rig: &Rig) -> pdpb::GcState {
    let request = pdpb::GetGcStateRequest { header: rig.header(), ..Default::default() };
    rig.pd("admin").get_gc_state(request).await.unwrap().into_inner().gc_state.unwrap()
}

async fn barriers(rig: &Rig) -> Vec<(String, u64)> {
    let barriers = state(rig).await.gc_barriers.into_iter();
    barriers.map(|barrier| (barrier.barrier_id, barrier.barrier_ts)).collect()
}

async fn update_service(
    rig: &Rig,
    caller: &str,
    id: &str,
    ttl: i64,
    safe_point: u64,
) -> Result<(), Status> {
    let service_id = Bytes::from(id.to_owned());
    let request =
        pdpb::UpdateServiceGcSafePointRequest { header: rig.header(), service_id, ttl, safe_point };
    rig.pd(caller).update_service_gc_safe_point(request).await.map(drop)
}

async fn set_barrier(rig: &Rig, caller: &str, id: &str, barrier_ts: u64) -> Result<(), Status> {
    let header = rig.header();
    let barrier_id = id.to_owned();
    let request = pdpb::SetGcBarrierRequest {
        header,
        barrier_id,
        barrier_ts,
        ttl_seconds: 3600,
        ..Default::default()
    };
    rig.pd(caller).set_gc_barrier(request).await.map(drop)
}

async fn delete_barrier(rig: &Rig, caller: &str, id: &str) -> Result<(), Status> {
    let request = pdpb::DeleteGcBarrierRequest {
        header: rig.header(),
        barrier_id: id.to_owned(),
        ..Default::default()
    };
    rig.pd(caller).delete_gc_barrier(request).await.map(drop)
}

fn assert_denied<T: std::fmt::Debug>(result: Result<T, Status>) {
    let status = result.unwrap_err();
    assert!(
        status.code() == Code::PermissionDenied && status.message().contains("TK2013"),
        "{status}"
    );
}

/// Tries to advance the safe points to `target` through every available API, ignoring errors.
async fn move_safe_points(rig: &Rig, caller: &str, target: u64) {
    let mut pd = rig.pd(caller);
    let header = || rig.header();
    let _ = update_service(rig, caller, "gc_worker", i64::MAX, target).await;
    let _ = set_barrier(rig, caller, "gc_worker", target).await;

    let scheduler = rig.server.ready().scheduler.unwrap().to_string();
    let key = "/tidb/store/gcworker/saved_safe_point".into();
    let value = target.to_string().into();
    let _ = KvClient::new(rig.channel(caller, &scheduler))
        .put(PutRequest { key, value, ..Default::default() })
        .await;

    let _ = pd
        .advance_txn_safe_point(pdpb::AdvanceTxnSafePointRequest {
            header: header(),
            target,
            keyspace_scope: None,
        })
        .await;
    let _ = pd
        .advance_gc_safe_point(pdpb::AdvanceGcSafePointRequest {
            header: header(),
            target,
            keyspace_scope: None,
        })
        .await;
    let _ = pd
        .update_gc_safe_point(pdpb::UpdateGcSafePointRequest {
            header: header(),
            safe_point: target,
        })
        .await;
}

#[tokio::test]
async fn timestamps_skip_past_a_safe_point_a_few_ticks_ahead() {
    let rig = Rig::v2().await;
    let target = rig.now().await + 50;
    update_service(&rig, "admin", "gc_worker", i64::MAX, target).await.unwrap();
    assert!(rig.now().await > target);
}

#[tokio::test]
async fn only_admins_advance_safe_points_and_never_into_future() {
    let rig = Rig::v2().await;
    let now = rig.now().await;
    let safe_points = async || {
        let state = state(&rig).await;
        (state.txn_safe_point, state.gc_safe_point)
    };

    for caller in ["reports", "read", "orders", "write", "admin", "peer"] {
        for target in [now + 60 * MINUTE, u64::MAX] {
            move_safe_points(&rig, caller, target).await;
        }
        assert_eq!(safe_points().await, (0, 0), "{caller}");
    }
    let error = update_service(&rig, "admin", "gc_worker", i64::MAX, u64::MAX).await.unwrap_err();
    assert!(error.message().contains("the target is in the future"), "{error}");

    for caller in ["reports", "read", "orders", "write"] {
        move_safe_points(&rig, caller, now).await;
        assert_eq!(safe_points().await, (0, 0), "{caller}");
    }

    move_safe_points(&rig, "admin", now).await;
    assert_eq!(safe_points().await, (now, now));
}

#[tokio::test]
async fn gc_barrier_is_owned_by_its_creator() {
    let rig = Rig::v2().await;
    let at = rig.now().await;
    for (owner, id) in
        [("backup", "tinykv-backup-1"), ("admin", "tinykv-backup-2"), ("backup", "cdc")]
    {
        update_service(&rig, owner, id, 3600, at).await.unwrap();
        for caller in ["reports", "read", "orders", "write"] {
            assert_denied(delete_barrier(&rig, caller, id).await);
            assert_denied(set_barrier(&rig, caller, id, at + 1).await);
            assert_denied(update_service(&rig, caller, id, 0, at).await);
            assert_denied(update_service(&rig, caller, id, 3600, at + 1).await);
        }
        // Another writer may renew the barrier, but can neither shorten its TTL nor become its
        // owner.
        update_service(&rig, "write", id, 1, at).await.unwrap();
        assert!(state(&rig).await.gc_barriers[0].ttl_seconds > 60);
        assert_denied(delete_barrier(&rig, "write", id).await);
        assert_eq!(barriers(&rig).await, [(id.to_owned(), at)]);
        let (_, listed) = rig.http("GET /pd/api/v1/gc/safepoint", "").await;
        assert!(listed.contains(id) && !listed.contains("tinykv-owner"), "{listed}");

        set_barrier(&rig, owner, id, at + 1).await.unwrap();
        assert_eq!(barriers(&rig).await, [(id.to_owned(), at + 1)]);
        update_service(&rig, owner, id, 0, 0).await.unwrap();
        assert_eq!(barriers(&rig).await, []);
    }

    // Once an admin has removed a barrier, any writer can reuse its name.
    set_barrier(&rig, "backup", "cdc", at).await.unwrap();
    assert_eq!(rig.http("DELETE /pd/api/v1/gc/safepoint/cdc", "").await.0, 200);
    set_barrier(&rig, "write", "cdc", at).await.unwrap();
    assert_denied(delete_barrier(&rig, "backup", "cdc").await);
    delete_barrier(&rig, "admin", "cdc").await.unwrap();

    assert_denied(set_barrier(&rig, "orders", "own", at).await);
    assert_denied(update_service(&rig, "orders", "own", 3600, at).await);
    assert_denied(update_service(&rig, "write", "tinykv-owner/0/write", 3600, at).await);
    assert_eq!(barriers(&rig).await, []);
}

#[tokio::test]
async fn prefix_client_splits_and_scatters_only_own_regions() {
    for rig in [Rig::v1().await, Rig::v2_keyspace().await] {
        let own_key = key::encode(&rig.key("orders/5"));
        let foreign_key = key::encode(&rig.key("users/5"));
        let region_of = async |name: &str| rig.route(&rig.key(name)).await.0.region_id;
        let split = async |caller: &str, split_keys: Vec<Bytes>| {
            let request =
                pdpb::SplitRegionsRequest { header: rig.header(), split_keys, retry_limit: 0 };
            rig.pd(caller).split_regions(request).await
        };
        let split_keys = vec![own_key.clone(), foreign_key.clone()];
        assert_denied(split("orders", split_keys.clone()).await);
        let request = pdpb::SplitAndScatterRegionsRequest {
            header: rig.header(),
            split_keys,
            ..Default::default()
        };
        assert_denied(rig.pd("orders").split_and_scatter_regions(request).await);
        assert_eq!(region_of("orders/").await, region_of("users/5").await);

        assert_eq!(
            split("orders", vec![own_key]).await.unwrap().into_inner().finished_percentage,
            100
        );
        assert_eq!(
            split("write", vec![foreign_key]).await.unwrap().into_inner().finished_percentage,
            100
        );
        let scatter = async |name: &str| {
            let regions_id = vec![region_of(name).await];
            let request = pdpb::ScatterRegionRequest {
                header: rig.header(),
                regions_id,
                ..Default::default()
            };
            rig.pd("orders").scatter_region(request).await
        };
        scatter("orders/5").await.unwrap();
        assert_denied(scatter("users/5").await);
    }
}

#[tokio::test]
async fn sql_keys_are_outside_every_prefix() {
    let rig = Rig::v2().await;
    let key = Bytes::from_static(b"mDB:orders/1");
    let (context, address) = rig.route(&key).await;
    let context = Some(Context { api_version: ApiVersion::V1.into(), ..context });
    let get = wire::get(context, key, rig.now().await);
    assert_denied(TikvClient::new(rig.channel("reports", &address)).kv_get(get.clone()).await);
    let found = TikvClient::new(rig.channel("read", &address)).kv_get(get).await.unwrap();
    assert_eq!(found.into_inner().error, None);
}

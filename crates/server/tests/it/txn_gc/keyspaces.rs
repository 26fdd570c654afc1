//! Tests of keyspaces that have their own GC safe points.

use std::time::Duration;

use client::{Client, Keyspace};
use proto::{
    etcdserverpb::{PutRequest, RangeRequest, kv_client::KvClient},
    kvrpcpb::{ApiVersion, Op},
    pdpb::{self, keyspace_scope::Keyspace::KeyspaceId},
};
use server::{Roles, Server, config::EngineKind};
use testkit::eventually;
use testkit::wire::{Txn, mutation};
use types::{ApiMode, KeyRange, PeerRole, TimeStamp, key};

use super::{
    TOO_OLD,
    automatic::{connect, put, wait_for},
    poll_frequently, set_safe_point, versions, wait_for_versions,
};
use crate::{
    common::{cluster_with, context, dial, header, pd, resign_leader, tikv},
    encrypted::config,
};

/// One key each in a keyspace that lags behind the cluster, in one that is ahead of it, and in one
/// that shares its safe point. All three are in the same region.
const BEHIND: &str = "x\0\0\x01k";
const AHEAD: &str = "x\0\0\x02k";
const SHARED: &str = "x\0\0\x03k";

const HOUR: Duration = Duration::from_secs(3600);

async fn create_with_own_gc(client: &Client, id: u32, name: &str) {
    let mut keyspace = Keyspace::new(id, name);
    keyspace.config.insert("gc_management_type".into(), "keyspace_level".into());
    client.create_keyspace(&keyspace).await.unwrap();
}

fn scope(id: u32) -> Option<pdpb::KeyspaceScope> {
    Some(pdpb::KeyspaceScope { keyspace: Some(KeyspaceId(id)) })
}

/// Advances both safe points of a keyspace as far towards `target` as possible, and returns them.
async fn advance(server: &Server, id: u32, target: u64) -> u64 {
    let header = header(server);
    let keyspace_scope = scope(id);
    let request = pdpb::AdvanceTxnSafePointRequest { header, keyspace_scope, target };
    let mut pd = pd(server).await;
    let advanced = pd.advance_txn_safe_point(request.clone()).await.unwrap().into_inner();
    assert_eq!(advanced.header.unwrap().error, None);
    let header = request.header;
    let keyspace_scope = request.keyspace_scope;
    let target = advanced.new_txn_safe_point;
    let request = pdpb::AdvanceGcSafePointRequest { header, keyspace_scope, target };
    pd.advance_gc_safe_point(request).await.unwrap().into_inner().new_gc_safe_point
}

async fn open(scheduler: &Server, store: &Server) -> Txn {
    let mut context = context(scheduler, &key::encode(SHARED.as_bytes())).await;
    context.api_version = ApiVersion::V2.into();
    Txn { client: tikv(store).await, context }
}

/// Writes three versions of each key, and collects them at the safe points 0, 35 and 25.
async fn write_and_collect(scheduler: &Server, store: &Server) {
    let client = connect(scheduler).await;
    create_with_own_gc(&client, 1, "behind").await;
    create_with_own_gc(&client, 2, "ahead").await;
    let mut txn = open(scheduler, store).await;
    for (start, value) in [(10, "1"), (20, "2"), (30, "3")] {
        txn.put(start, start + 1, &[BEHIND, AHEAD, SHARED], value).await;
    }
    set_safe_point(scheduler, 25).await;
    wait_for_versions(&mut txn, SHARED, &[31, 21]).await;
    assert_eq!(versions(&mut txn, AHEAD).await, [31, 21, 11]);
    assert_eq!(advance(scheduler, 2, 35).await, 35);
    wait_for_versions(&mut txn, AHEAD, &[31]).await;
    assert_eq!(versions(&mut txn, BEHIND).await, [31, 21, 11]);
    assert_eq!(versions(&mut txn, SHARED).await, [31, 21]);
}

async fn assert_each_key_has_its_safe_point(txn: &mut Txn) {
    let region_error = async || txn.get(35, AHEAD).await.region_error;
    eventually("the region serves reads", region_error, Option::is_none).await;

    for (key, ts, value) in [(BEHIND, 11, "1"), (AHEAD, 35, "3"), (SHARED, 25, "2")] {
        assert_eq!(txn.get(ts, key).await.value, value, "{key:?}");
    }
    for (key, ts) in [(AHEAD, 34), (SHARED, 24)] {
        assert!(txn.get(ts, key).await.error.unwrap().abort.contains(TOO_OLD), "{key:?}");
    }
}

#[tokio::test]
async fn safe_points_survive_a_restart_and_the_loss_of_the_scheduler_log() {
    let dir = tempfile::tempdir().unwrap();
    let start = || {
        cluster_with(ApiMode::V2, |config| {
            config.node.data_dir = dir.path().into();
            config.storage.engine = EngineKind::Lsm;
            poll_frequently(config);
        })
    };
    let log = dir.path().join("scheduler");
    let old_log = tempfile::tempdir().unwrap();
    let copy = |from: &std::path::Path, to: &std::path::Path| {
        for entry in std::fs::read_dir(from).unwrap().map(Result::unwrap) {
            std::fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
        }
    };
    start().await.shutdown(Duration::from_secs(10)).await;
    copy(&log, old_log.path());

    let server = start().await;
    write_and_collect(&server, &server).await;
    let mut txn = open(&server, &server).await;
    assert_each_key_has_its_safe_point(&mut txn).await;
    assert_eq!(txn.prewrite(32, vec![mutation(Op::Put, SHARED, "4")]).await, []);
    assert_eq!(txn.prewrite(15, vec![mutation(Op::Put, "x\0\0\x01new", "4")]).await, []);
    let rejected = txn.prewrite(33, vec![mutation(Op::Put, AHEAD, "4")]).await;
    assert!(rejected[0].abort.contains(TOO_OLD), "{rejected:?}");
    drop(txn);
    server.shutdown(Duration::from_secs(10)).await;

    // The old log knows neither keyspace.
    std::fs::remove_dir_all(&log).unwrap();
    std::fs::create_dir(&log).unwrap();
    copy(old_log.path(), &log);
    let server = start().await;
    assert_each_key_has_its_safe_point(&mut open(&server, &server).await).await;
    let state = wait_for(&server, |state| state["keyspaces"][1]["gc_safe_point"] == 35).await;
    assert_eq!((&state["gc_safe_point"], &state["keyspaces"][0]["id"]), (&25.into(), &1.into()));
    let client = connect(&server).await;
    let error = client.create_keyspace(&Keyspace::new(1, "behind")).await.unwrap_err();
    assert!(error.to_string().contains("keyspace_level"), "{error}");
    create_with_own_gc(&client, 1, "behind").await;
}

#[tokio::test]
async fn new_replica_and_new_scheduler_leader_know_the_safe_points() {
    let mut settings = config();
    poll_frequently(&mut settings);
    settings.node.schedulers = 3;
    let roles = Roles { scheduler: true, store: false };
    let schedulers = Server::start(settings.clone(), roles).await.unwrap();
    settings.scheduler.endpoints =
        schedulers.ready().schedulers.iter().map(ToString::to_string).collect();
    let start_store = || Server::start(settings.clone(), Roles { scheduler: false, store: true });
    let first = start_store().await.unwrap();
    write_and_collect(&schedulers, &first).await;
    let mut txn = open(&schedulers, &first).await;

    resign_leader(&schedulers).await;
    wait_for(&schedulers, |state| state["keyspaces"][1]["name"] == "ahead").await;

    // No garbage is left, so only the region snapshot can tell the new store the safe points.
    let second = start_store().await.unwrap();
    let client = connect(&schedulers).await;
    let first_store = txn.context.peer.unwrap().store_id;
    let new_voter = async || {
        let regions = client.regions(KeyRange::all(), 100).await.unwrap_or_default();
        let info = regions.iter().find(|info| info.region.id.0 == txn.context.region_id)?;
        let peer = info.region.peers.iter().find(|peer| peer.store_id.0 != first_store)?;
        (peer.role == PeerRole::Voter).then_some((info.region.epoch, *peer))
    };
    let (epoch, peer) =
        eventually("the second store has a voter", new_voter, Option::is_some).await.unwrap();

    txn.client = tikv(&second).await;
    txn.context.replica_read = true;
    txn.context.region_epoch.as_mut().unwrap().conf_ver = epoch.conf_ver;
    let target = txn.context.peer.as_mut().unwrap();
    target.id = peer.id.0;
    target.store_id = peer.store_id.0;
    assert_each_key_has_its_safe_point(&mut txn).await;
}

#[tokio::test]
async fn barriers_hold_back_only_their_scope() {
    const CLUSTER: u32 = u32::MAX;
    let server = cluster_with(ApiMode::V2, |_| {}).await;
    let client = connect(&server).await;
    let mut pd = pd(&server).await;
    create_with_own_gc(&client, 1, "own").await;
    for (id, barrier_ts) in [(1, 20), (CLUSTER, 10)] {
        let request = pdpb::SetGcBarrierRequest {
            header: header(&server),
            keyspace_scope: scope(id),
            barrier_id: "cdc/1".into(),
            barrier_ts,
            ttl_seconds: 3600,
        };
        let set = pd.set_gc_barrier(request).await.unwrap().into_inner();
        assert_eq!(set.new_barrier_info.unwrap().barrier_id, "cdc/1");
    }
    let global = pdpb::SetGlobalGcBarrierRequest {
        header: header(&server),
        barrier_id: "br".into(),
        barrier_ts: 30,
        ttl_seconds: 3600,
    };
    pd.set_global_gc_barrier(global).await.unwrap();
    assert_eq!((advance(&server, 1, 99).await, advance(&server, CLUSTER, 99).await), (20, 10));

    let request =
        pdpb::GetAllKeyspacesGcStatesRequest { header: header(&server), ..Default::default() };
    let all = pd.get_all_keyspaces_gc_states(request).await.unwrap().into_inner();
    let states = all.gc_states.iter().map(|state| {
        let barriers = state.gc_barriers.iter().map(|b| (&b.barrier_id[..], b.barrier_ts));
        (state.is_keyspace_level_gc, state.gc_safe_point, barriers.collect::<Vec<_>>())
    });
    let expected =
        [(false, 10, vec![("cdc/1", 10)]), (false, 0, vec![]), (true, 20, vec![("cdc/1", 20)])];
    assert_eq!(states.collect::<Vec<_>>(), expected);
    assert_eq!(all.global_gc_barriers[0].barrier_id, "br");

    let header = header(&server);
    let barrier_id = "cdc/1".to_owned();
    let request = pdpb::DeleteGcBarrierRequest {
        header: header.clone(),
        keyspace_scope: scope(1),
        barrier_id,
    };
    pd.delete_gc_barrier(request).await.unwrap();
    assert_eq!((advance(&server, 1, 99).await, advance(&server, CLUSTER, 99).await), (30, 10));
    let request = pdpb::DeleteGlobalGcBarrierRequest { header, barrier_id: "br".into() };
    pd.delete_global_gc_barrier(request).await.unwrap();

    // A backup reads all keyspaces, so it needs versions that this keyspace no longer has.
    let backup = "tinykv-backup-a";
    let txns = client.with_full_keys().txn();
    assert!(!txns.set_service_safe_point(backup, TimeStamp(25), HOUR).await.unwrap());
    assert!(txns.set_service_safe_point(backup, TimeStamp(40), HOUR).await.unwrap());
    assert_eq!(advance(&server, 1, 99).await, 40);
}

#[tokio::test]
async fn etcd_key_shows_and_advances_the_safe_point_of_a_keyspace() {
    let server = cluster_with(ApiMode::V2, |_| {}).await;
    create_with_own_gc(&connect(&server).await, 1, "own").await;
    set_safe_point(&server, 25).await;
    let mut etcd = KvClient::new(dial(server.ready().scheduler).await);
    let key = |id: u32| format!("/keyspaces/tidb/{id}/tidb/store/gcworker/saved_safe_point").into();
    for (id, value, is_accepted) in [(1, "7", true), (1, "6", true), (0, "30", false)] {
        let request = PutRequest { key: key(id), value: value.into(), ..Default::default() };
        assert_eq!(etcd.put(request).await.is_ok(), is_accepted, "keyspace {id}");
    }
    for (id, value) in [(1, "7"), (0, "25")] {
        let read = etcd.range(RangeRequest { key: key(id), ..Default::default() }).await;
        assert_eq!(read.unwrap().into_inner().kvs[0].value, value);
    }
}

#[tokio::test]
async fn round_resolves_locks_only_in_its_own_scope() {
    const LIFE_TIME: Duration = Duration::from_secs(1);
    let server = cluster_with(ApiMode::V2, poll_frequently).await;
    let client = connect(&server).await;
    create_with_own_gc(&client, 1, "own").await;
    let own = client.with_keyspace("own").await.unwrap();
    let mut txn = open(&server, &server).await;
    for key in [BEHIND, SHARED] {
        assert_eq!(txn.prewrite(10, vec![mutation(Op::Put, key, "lost")]).await, []);
    }
    assert!(own.txn().set_service_safe_point("app", TimeStamp(20), HOUR).await.unwrap());

    let round = client.collect_garbage(LIFE_TIME).await.unwrap().unwrap();
    assert_eq!((round.locks_resolved, round.safe_point), (1, round.target));
    let round = own.collect_keyspace_garbage(LIFE_TIME).await.unwrap();
    assert_eq!((round.locks_resolved, round.safe_point), (1, TimeStamp(20)));
    own.txn().remove_service_safe_point("app").await.unwrap();
    let round = own.collect_keyspace_garbage(LIFE_TIME).await.unwrap();
    assert_eq!(round.safe_point, round.target);
    put(&own, "k", "written after GC").await;

    let error = client.collect_keyspace_garbage(LIFE_TIME).await.unwrap_err();
    assert!(error.to_string().contains("keyspace_level"), "{error}");
}

//! Tests of transactional reads on any replica. Stale reads are served locally, while replica reads
//! first check with the leader.

use std::time::Duration;

use proto::{
    kvrpcpb::{
        self, BatchGetRequest, GetResponse, Op, PrewriteRequest, ScanRequest, StoreSafeTsRequest,
        UnsafeDestroyRangeRequest,
    },
    metapb,
    tikvpb::tikv_client::TikvClient,
};
use server::Server;
use storage::GcPass;
use testkit::eventually;
use testkit::{
    http::http,
    wire::{self, mutation},
};
use tonic::transport::Channel;
use types::{ApiMode, TimeStamp};

use crate::common::{Deadline, cluster_with, context, lookup, now, tikv, txn_at};

/// A peer of the cluster's only region, and a client for its store.
pub(crate) struct Replica {
    pub(crate) client: TikvClient<Channel>,
    pub(crate) peer: metapb::Peer,
}

/// Starts three in-memory stores, each with a replica of the only region. `interval` is how often
/// the resolved timestamp advances. An interval of zero disables it.
pub(crate) async fn start_three_replicas(interval: Duration) -> (Server, Vec<Replica>) {
    let server = cluster_with(ApiMode::V1, |config| {
        config.node.stores = 3;
        config.resolved_ts.advance_ts_interval = interval;
        // Keep the leader on the first store.
        config.schedule.leader_schedule_limit = 0;
    })
    .await;

    let pd = lookup(&server).await;
    let is_voter = |peer: &metapb::Peer| peer.role() == metapb::PeerRole::Voter;
    let peers = async || pd.region(b"").await.region.unwrap().peers;
    let voters = eventually("the region has three voters", peers, |peers| {
        peers.len() == 3 && peers.iter().all(is_voter)
    })
    .await;

    let mut replicas = Vec::new();
    for peer in voters {
        let channel = wire::dial(&pd.store_address(peer.store_id).await).await;
        replicas.push(Replica { client: TikvClient::new(channel), peer });
    }
    (server, replicas)
}

impl Replica {
    /// Returns the context for a stale read or a replica read on this replica.
    pub(crate) fn read_context(
        &self,
        leader: &kvrpcpb::Context,
        stale_read: bool,
    ) -> Option<kvrpcpb::Context> {
        let peer = Some(self.peer);
        let context = kvrpcpb::Context { peer, stale_read, ..leader.clone() };
        Some(kvrpcpb::Context { replica_read: !stale_read, ..context })
    }

    async fn get(
        &mut self,
        context: Option<kvrpcpb::Context>,
        key: &'static str,
        version: u64,
    ) -> GetResponse {
        let request = wire::get(context, key.into(), version);
        self.client.kv_get(request).await.unwrap().into_inner()
    }

    /// Performs a stale read, retrying until the replica's safe timestamp reaches `version`.
    async fn stale_get(
        &mut self,
        leader: &kvrpcpb::Context,
        key: &'static str,
        version: u64,
    ) -> GetResponse {
        let read = async || {
            let got = self.get(self.read_context(leader, true), key, version).await;
            let Some(error) = &got.region_error else { return got };
            let not_ready = error
                .data_is_not_ready
                .as_ref()
                .expect("the only region error should be DataIsNotReady");
            assert!(not_ready.safe_ts < version, "{not_ready:?}");
            got
        };
        eventually("the replica serves the stale read", read, |got| got.region_error.is_none())
            .await
    }

    async fn safe_ts(&mut self) -> u64 {
        let request = StoreSafeTsRequest { key_range: Some(kvrpcpb::KeyRange::default()) };
        self.client.get_store_safe_ts(request).await.unwrap().into_inner().safe_ts
    }
}

#[tokio::test]
async fn scheduler_reports_min_resolved_ts() {
    let (server, replicas) = start_three_replicas(Duration::from_millis(20)).await;
    let mut txn = txn_at(&server, b"a").await;
    let start = now(&server).await;
    assert_eq!(txn.prewrite(start, vec![mutation(Op::Put, "a", "1")]).await, []);
    let commit = now(&server).await;
    assert_eq!(txn.commit(start, commit, &["a"]).await.error, None);

    let get = async |query: &str| {
        let path = format!("/pd/api/v1/min-resolved-ts{query}");
        let (status, response) = http(server.ready().scheduler, "GET", &path, "").await;
        assert_eq!(status, 200, "{query}: {response}");
        serde_json::from_str::<serde_json::Value>(&response).unwrap()
    };
    let resolved_ts = async || get("").await["min_resolved_ts"].as_u64().unwrap();
    eventually("the commit is resolved", resolved_ts, |ts| *ts >= commit).await;

    let leader = txn.context.peer.unwrap().store_id.to_string();
    let all = get("?scope=cluster").await;
    let stores = all["stores_min_resolved_ts"].as_object().unwrap();
    assert_eq!((&all["is_real_time"], stores.len()), (&true.into(), replicas.len()));
    for (id, ts) in stores {
        let ts = ts.as_u64().unwrap();
        assert_eq!(
            ts != u64::MAX,
            *id == leader,
            "only store {leader} should report a resolved timestamp: {all}"
        );
    }

    let one = get(&format!("?scope={leader},77")).await;
    assert_eq!(one["stores_min_resolved_ts"]["77"], u64::MAX);
    assert!(all["min_resolved_ts"].as_u64() <= one["min_resolved_ts"].as_u64(), "{all} {one}");
    assert!(commit <= get(&format!("/{leader}")).await["min_resolved_ts"].as_u64().unwrap());

    let (status, _) =
        http(server.ready().scheduler, "GET", "/pd/api/v1/min-resolved-ts?scope=x", "").await;
    assert_eq!(status, 400);
}

#[tokio::test]
async fn replicas_serve_stale_reads_up_to_safe_ts() {
    let (server, mut replicas) = start_three_replicas(Duration::from_millis(20)).await;
    let mut txn = txn_at(&server, b"a").await;
    let leader = txn.context.clone();
    let mut commits = Vec::new();
    for value in ["1", "2"] {
        let start = now(&server).await;
        assert_eq!(txn.prewrite(start, vec![mutation(Op::Put, "a", value)]).await, []);
        commits.push(now(&server).await);
        assert_eq!(txn.commit(start, commits[commits.len() - 1], &["a"]).await.error, None);
    }
    let later = now(&server).await;
    for replica in &mut replicas {
        assert!(replica.stale_get(&leader, "a", commits[0] - 1).await.not_found);
        assert_eq!(replica.stale_get(&leader, "a", commits[0]).await.value, "1");
        assert_eq!(replica.stale_get(&leader, "a", later).await.value, "2");
        let context = replica.read_context(&leader, true);
        let scan = ScanRequest {
            context: context.clone(),
            limit: 9,
            version: later,
            ..Default::default()
        };
        let pairs = replica.client.kv_scan(scan).await.unwrap().into_inner().pairs;
        assert_eq!(pairs.iter().map(|pair| &pair.value[..]).collect::<Vec<_>>(), [b"2"]);
        let keys = vec!["a".into(), "b".into()];
        let batch = BatchGetRequest { context, keys, version: commits[0], ..Default::default() };
        let pairs = replica.client.kv_batch_get(batch).await.unwrap().into_inner().pairs;
        assert_eq!(pairs.iter().map(|pair| &pair.value[..]).collect::<Vec<_>>(), [b"1"]);
        let safe_ts = async || replica.safe_ts().await;
        eventually("the safe timestamp advances", safe_ts, |ts| *ts >= later).await;
    }

    // A pending transaction can commit at any timestamp after its start timestamp, so the safe
    // timestamp advances to the start timestamp and stops there.
    let start = now(&server).await;
    assert_eq!(txn.prewrite(start, vec![mutation(Op::Put, "a", "3")]).await, []);
    let between = now(&server).await;
    for replica in &mut replicas {
        let safe_ts = async || replica.safe_ts().await;
        eventually("the safe timestamp advances", safe_ts, |ts| *ts >= start).await;
        assert_eq!(replica.get(replica.read_context(&leader, true), "a", start).await.value, "2");
        let got = replica.get(replica.read_context(&leader, true), "a", between).await;
        if replica.peer == leader.peer.unwrap() {
            // The leader serves the request as a normal read.
            assert!(got.error.unwrap().locked.is_some())
        } else {
            let error = got.region_error.unwrap().data_is_not_ready.unwrap();
            assert!(start <= error.safe_ts && error.safe_ts < between, "{error:?}");
            assert_eq!(error.peer_id, replica.peer.id);
        }
    }
    let commit = now(&server).await;
    assert_eq!(txn.commit(start, commit, &["a"]).await.error, None);
    for replica in &mut replicas {
        assert_eq!(replica.stale_get(&leader, "a", between).await.value, "2");
        assert_eq!(replica.stale_get(&leader, "a", commit).await.value, "3");
    }
}

#[tokio::test]
async fn replica_read_pushes_commit_ts_past_read_ts() {
    // Disable resolved-ts. It also advances the leader's max timestamp, and would therefore mask
    // the effect of the reads.
    let (server, mut replicas) = start_three_replicas(Duration::ZERO).await;
    let mut txn = txn_at(&server, b"a").await;
    let leader = txn.context.clone();

    for replica in &mut replicas {
        let start = now(&server).await;
        let read_at = now(&server).await;
        let got = replica.get(replica.read_context(&leader, false), "a", read_at).await;
        assert_eq!((got.region_error, got.error), (None, None));

        let request = PrewriteRequest {
            try_one_pc: true,
            ..wire::prewrite(Some(leader.clone()), start, vec![mutation(Op::Put, "a", "1")])
        };
        let one = txn.client.kv_prewrite(request).await.unwrap().into_inner();
        assert!(one.errors.is_empty() && read_at < one.one_pc_commit_ts, "{one:?}");

        // The write is immediately visible on the replica at its commit timestamp.
        let after =
            replica.get(replica.read_context(&leader, false), "a", one.one_pc_commit_ts).await;
        assert_eq!((after.region_error, &after.value[..]), (None, &b"1"[..]));
        // The safe timestamp stays at zero because resolved-ts is disabled.
        assert_eq!(replica.safe_ts().await, 0);
    }

    // Reads on a follower also encounter locks.
    let start = now(&server).await;
    assert_eq!(txn.prewrite(start, vec![mutation(Op::Put, "a", "2")]).await, []);
    let later = now(&server).await;
    for replica in &mut replicas {
        let got = replica.get(replica.read_context(&leader, false), "a", later).await;
        assert_eq!(got.error.unwrap().locked.unwrap().lock_version, start);
    }
}

/// Raw keys have only one version, so a stale read returns the current value.
#[tokio::test]
async fn raw_stale_read_returns_current_value() {
    let (server, mut replicas) = start_three_replicas(Duration::from_secs(1)).await;
    let leader = context(&server, b"k").await;
    for value in ["1", "2"] {
        let context = Some(leader.clone());
        let put = wire::raw_put(context, "k".into(), value.into());
        let response = tikv(&server).await.raw_put(put).await.unwrap().into_inner();
        assert_eq!((response.region_error, &response.error[..]), (None, ""));
        for replica in &mut replicas {
            let context = replica.read_context(&leader, true);
            let get = wire::raw_get(context, "k".into());
            let got = replica.client.raw_get(get).await.unwrap().into_inner();
            assert_eq!((got.region_error, &got.value[..]), (None, value.as_bytes()));
        }
    }
}

/// Transfers the region's leadership to store `to`, and waits until the scheduler reports the new
/// leader.
pub(crate) async fn transfer(server: &Server, region_id: u64, to: u64) {
    let operator =
        format!(r#"{{"name":"transfer-leader","region_id":{region_id},"to_store_id":{to}}}"#);
    let path = "/pd/api/v1/operators";
    let (status, body) = http(server.ready().scheduler, "POST", path, &operator).await;
    assert_eq!(status, 200, "{body}");
    let leader = async || context(server, b"").await.peer.map(|leader| leader.store_id);
    eventually("the leader has moved", leader, |store| *store == Some(to)).await;
}

#[tokio::test]
async fn gc_revisits_region_after_regaining_leadership() {
    let (server, replicas) = start_three_replicas(Duration::ZERO).await;
    let mut txn = txn_at(&server, b"a").await;
    for start in [10, 20, 30] {
        txn.put(start, start + 1, &["a"], "1").await;
    }

    let region = txn.context.region_id;
    let local_store = txn.context.peer.unwrap().store_id;
    let other = replicas.iter().map(|replica| replica.peer.store_id).find(|id| *id != local_store);
    transfer(&server, region, other.unwrap()).await;
    let storage = server.storage().unwrap();
    let mut pass = GcPass::new(storage, TimeStamp(25));
    let mut removed = 0;
    let deadline = Deadline::new("the GC pass finishes");
    while !pass.is_finished() {
        deadline.check();
        removed += pass.step(storage).await.unwrap();
    }
    assert_eq!(removed, 0, "GC should skip a region that another store leads");

    transfer(&server, region, local_store).await;
    let step = async || {
        pass.queue_new_leaders(storage);
        pass.step(storage).await.unwrap()
    };
    eventually("GC revisits the region", step, |removed| *removed > 0).await;

    // A region that GC has already processed is not revisited.
    while !pass.is_finished() {
        deadline.check();
        pass.step(storage).await.unwrap();
    }
    pass.queue_new_leaders(storage);
    assert!(pass.is_finished());
}

#[tokio::test]
async fn follower_encodes_destroy_range_bounds() {
    const KEY: &str = "table-0001/row";
    let (server, mut replicas) = start_three_replicas(Duration::ZERO).await;
    let mut txn = txn_at(&server, b"a").await;
    txn.put(10, 11, &[KEY], "1").await;

    for replica in &mut replicas {
        let context = replica.read_context(&txn.context, false);
        assert_eq!(replica.get(context.clone(), KEY, 100).await.value, "1");

        // The store must encode these bounds. The stored key has a marker byte after every eight
        // bytes, so the unencoded range would not contain it.
        let destroy = UnsafeDestroyRangeRequest {
            start_key: "table-0001".into(),
            end_key: "table-0002".into(),
            ..UnsafeDestroyRangeRequest::default()
        };
        let response = replica.client.unsafe_destroy_range(destroy).await.unwrap().into_inner();
        assert_eq!((&response.error[..], response.region_error), ("", None));
        assert!(replica.get(context, KEY, 100).await.not_found);
    }
}

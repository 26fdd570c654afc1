//! Tests the two RPCs of `FLASHBACK CLUSTER`.

use backup::{Placement, Progress, copy, standby};
use proto::{
    kvrpcpb::{self, FlashbackToVersionResponse, PrepareFlashbackToVersionResponse},
    tikvpb::tikv_client::TikvClient,
};
use testkit::eventually;
use testkit::wire;
use tinykv::{Cluster, Key, Node};
use types::{KeyRange, TimeStamp};

use super::{contents, contents_at, leader_of, put};
use crate::{
    backup::{local_repository, restore_newest, take_backup},
    backup_follow::{overwrite, saved, while_following},
    embedded::Patient,
};

/// Sends a request to the leader for a key, and retries while the cluster is changing.
macro_rules! call {
    ($cluster:expr, $key:expr, $method:ident, $request:expr) => {{
        let send = async || {
            let (channel, context) = leader_of($cluster, $key).await;
            let mut request = $request;
            request.context = Some(context);
            TikvClient::new(channel).$method(request).await.unwrap().into_inner()
        };
        eventually("the leader handles the request", send, |response| {
            response.region_error.as_deref().is_none_or(is_about_flashback)
        })
        .await
    }};
}

fn is_about_flashback(error: &proto::errorpb::Error) -> bool {
    error.flashback_in_progress.is_some() || error.flashback_not_prepared.is_some()
}

/// A flashback of the keys from `b` to `y`.
#[derive(Clone, Copy)]
struct Job<'a> {
    cluster: &'a Cluster,
    version: u64,
    start_ts: u64,
}

impl Job<'_> {
    async fn prepare(self, from: &'static str) -> PrepareFlashbackToVersionResponse {
        let request = kvrpcpb::PrepareFlashbackToVersionRequest {
            context: None,
            start_key: from.into(),
            end_key: "y".into(),
            start_ts: self.start_ts,
            version: self.version,
        };
        call!(self.cluster, from, kv_prepare_flashback_to_version, request.clone())
    }

    async fn finish(self, from: &'static str, commit_ts: u64) -> FlashbackToVersionResponse {
        let request = kvrpcpb::FlashbackToVersionRequest {
            context: None,
            start_key: from.into(),
            end_key: "y".into(),
            start_ts: self.start_ts,
            version: self.version,
            commit_ts,
        };
        call!(self.cluster, from, kv_flashback_to_version, request.clone())
    }

    async fn assert_fenced(self, key: &'static str) {
        let get = wire::get(None, key.into(), self.start_ts);
        let read = call!(self.cluster, key, kv_get, get.clone());
        let write = prewrite(self.cluster, self.start_ts + 1, key, key).await;
        for error in [read.region_error, write.region_error] {
            assert_eq!(
                error.unwrap().flashback_in_progress.unwrap().flashback_start_ts,
                self.start_ts
            );
        }
    }
}

async fn prewrite(
    cluster: &Cluster,
    start_ts: u64,
    primary: &'static str,
    key: &'static str,
) -> kvrpcpb::PrewriteResponse {
    let request = kvrpcpb::PrewriteRequest {
        primary_lock: primary.into(),
        lock_ttl: 3_600_000,
        ..wire::prewrite(None, start_ts, vec![wire::put(key.into(), "txn".into())])
    };
    call!(cluster, key, kv_prewrite, request.clone())
}

#[tokio::test]
async fn flashback_survives_splits_leader_changes_and_crashes() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = &Cluster::builder().stores(3).data_dir(dir.path()).start().await.unwrap();
    let faults = cluster.patient_faults();
    let client = cluster.patient_client().await;
    let now = async || client.timestamp().await.unwrap().0;
    put(&client, &[("a", "1"), ("c", "1"), ("p", "1")]).await;
    let version = now().await;
    put(&client, &[("c", "2"), ("p", "2"), ("q", "2")]).await;

    let job = Job { cluster, version, start_ts: now().await };
    assert_eq!(job.prepare("b").await, Default::default());
    job.assert_fenced("p").await;
    assert_eq!(contents_at(&client, TimeStamp(job.start_ts - 1)).await, "a=1 c=2 p=2 q=2");
    put(&client, &[("a", "2"), ("y", "2")]).await;

    faults.split(Key::txn("m")).await.unwrap();
    faults.transfer_leader(Key::txn("p"), Node::Store(3)).await.unwrap();
    job.assert_fenced("p").await;
    let commit_ts = now().await;
    assert_eq!(job.finish("b", commit_ts).await, Default::default());

    for node in cluster.nodes() {
        faults.crash(node).await.unwrap();
    }
    faults.recover().await.unwrap();
    job.assert_fenced("p").await;
    assert_eq!(job.finish("m", commit_ts).await, Default::default());
    assert_eq!(contents(&client).await, "a=2 c=1 p=1 y=2");

    // A restarted TiDB repeats its requests.
    put(&client, &[("p", "3")]).await;
    for from in ["b", "m"] {
        assert_eq!(job.finish(from, commit_ts).await, Default::default());
        assert_eq!(job.prepare(from).await, Default::default());
    }
    assert_eq!(contents(&client).await, "a=2 c=1 p=3 y=2");
}

#[tokio::test]
async fn flashback_ends_open_transactions_atomically() {
    let cluster = &Cluster::builder().start().await.unwrap();
    let client = cluster.patient_client().await;
    let now = async || client.timestamp().await.unwrap().0;
    let version = now().await;

    // A job that waited for an upgrade is older than the transactions that it encounters.
    let job = Job { cluster, version, start_ts: now().await };
    let committed = now().await;
    let open = now().await;
    for (start_ts, primary, key) in [
        (committed, "a", "a"),
        (committed, "a", "b"),
        (committed, "a", "c"),
        (open, "z", "z"),
        (open, "z", "d"),
    ] {
        assert_eq!(prewrite(cluster, start_ts, primary, key).await.errors, []);
    }
    let commit = wire::commit(None, committed, now().await, vec!["a".into()]);
    assert_eq!(call!(cluster, "a", kv_commit, commit.clone()).error, None);
    let mut pessimistic = client.txn().begin_pessimistic().await.unwrap();
    pessimistic.put("c2", "txn").await.unwrap();

    assert_eq!(job.prepare("b").await, Default::default());
    let commit_ts = now().await;
    assert_eq!(job.finish("b", commit_ts).await, Default::default());
    assert_eq!(contents_at(&client, TimeStamp(commit_ts - 1)).await, "a=txn b=txn c=txn");
    assert_eq!(contents(&client).await, "a=txn");
}

#[tokio::test]
async fn tidb_can_read_its_schema_to_start_during_a_flashback() {
    let cluster = &Cluster::builder().start().await.unwrap();
    let client = cluster.patient_client().await;
    put(&client, &[("mDBs1", "mysql")]).await;
    let prepare = kvrpcpb::PrepareFlashbackToVersionRequest {
        context: None,
        start_key: "mDBs".into(),
        end_key: "mDBt".into(),
        version: 1,
        start_ts: client.timestamp().await.unwrap().0,
    };
    assert_eq!(
        call!(cluster, "m", kv_prepare_flashback_to_version, prepare.clone()),
        Default::default()
    );
    assert_eq!(contents(&client).await, "mDBs1=mysql");

    let now = client.timestamp().await.unwrap();
    let backup = client.for_backup().written_keys(KeyRange::all(), TimeStamp::ZERO, now).await;
    assert!(backup.unwrap_err().to_string().contains("locked by the flashback"));
}

#[tokio::test]
async fn invalid_flashback_requests_change_nothing() {
    let cluster = &Cluster::builder().start().await.unwrap();
    let client = cluster.patient_client().await;
    let now = async || client.timestamp().await.unwrap().0;
    let version = now().await;
    put(&client, &[("c", "1")]).await;
    let job = Job { cluster, version, start_ts: now().await };

    let unprepared = job.finish("b", now().await).await;
    assert!(unprepared.region_error.unwrap().flashback_not_prepared.is_some());
    for start_ts in [version, u64::MAX] {
        assert!(Job { start_ts, ..job }.prepare("b").await.error.contains("flashback failed"));
    }
    assert_eq!(contents(&client).await, "c=1");

    assert_eq!(job.prepare("b").await, Default::default());
    let other = Job { start_ts: now().await, ..job };
    assert!(other.prepare("b").await.region_error.unwrap().flashback_in_progress.is_some());
    assert!(job.finish("c", now().await).await.error.contains("smaller than the prepared"));
    for commit_ts in [job.start_ts, u64::MAX] {
        assert!(job.finish("b", commit_ts).await.error.contains("flashback failed"));
    }

    // GC must not take the fence for an abandoned lock.
    let resolve = wire::resolve_lock(None, job.start_ts, 0);
    let resolved = call!(cluster, "b", kv_resolve_lock, resolve.clone());
    assert!(resolved.region_error.unwrap().flashback_in_progress.is_some());
    job.assert_fenced("c").await;
}

#[tokio::test]
async fn flashback_cannot_erase_a_restored_copied_or_promoted_cluster() {
    let source = &Cluster::builder().start().await.unwrap();
    let from = source.patient_client().await;
    let dir = tempfile::tempdir().unwrap();
    let repository = local_repository(dir.path());
    put(&from, &[("c", "1")]).await;
    let version = from.timestamp().await.unwrap().0;
    put(&from, &[("c", "2")]).await;
    let start_ts = from.timestamp().await.unwrap().0;
    while_following(&from, &repository, saved(&from, &repository)).await;

    for method in ["restore", "copy", "promote"] {
        let cluster = &Cluster::builder().start().await.unwrap();
        let client = cluster.patient_client().await;
        let now = async || client.timestamp().await.unwrap().0;
        if method == "restore" {
            restore_newest(&client, &repository, Default::default()).await.unwrap();
        } else if method == "copy" {
            copy::copy(&from, &client, &Default::default(), &Progress::default()).await.unwrap();
        } else {
            let state = async || client.update_standby(None).await.unwrap().0;
            tokio::select! {
                result = standby::follow(&client, &repository, None, Placement::Force, &drop) => {
                    panic!("{result:?}")
                }
                _ = eventually("the base is loaded", state, |it| it.is_consistent()) => {}
            }
            standby::promote(&client, &repository, Placement::Force, &drop).await.unwrap();
        }

        // TiDB resumes the source's job, which must end.
        let resumed = Job { cluster, version, start_ts };
        assert_eq!(resumed.prepare("b").await, Default::default());
        assert_eq!(resumed.finish("b", now().await).await, Default::default());
        let new = Job { start_ts: now().await, ..resumed };
        assert!(new.prepare("b").await.error.contains("history"), "{method}");
        assert_eq!(contents(&client).await, "c=2", "{method}");

        // A restore of the cluster's own backup ends the rejected job, and can itself be undone.
        let dir = tempfile::tempdir().unwrap();
        let own = local_repository(dir.path());
        take_backup(&client, &own).await.unwrap();
        put(&client, &[("c", "3")]).await;
        let version = now().await;
        restore_newest(&client, &own, overwrite()).await.unwrap();
        assert_eq!(new.prepare("b").await, Default::default());

        // A source whose timestamps were far ahead does not disable later flashbacks.
        client.record_restore(&KeyRange::all(), TimeStamp::MAX, TimeStamp::ZERO).await.unwrap();
        let undo = Job { cluster, version, start_ts: now().await };
        assert_eq!(undo.prepare("b").await, Default::default());
        assert_eq!(undo.finish("b", now().await).await, Default::default());
        assert_eq!(contents(&client).await, "c=3", "{method}");
    }
}

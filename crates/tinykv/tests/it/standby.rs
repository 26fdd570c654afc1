//! Tests of standby clusters: the replay, the write fence and the promotion.
#![cfg(feature = "cli")]

mod deadlines;
mod fence;
mod readers;

use std::time::Duration;

use backup::{
    Error, FollowOptions, LocalStorage, Placement, Repository, Storage as _,
    standby::{self, Notice},
};
use client::{Client, Keyspace, Pair, TimeToLive, shell::http};
use serde_json::Value;
use tempfile::TempDir;
use testkit::eventually;
use tinykv::{ApiMode, Cluster};
use types::{
    Code, KeyMode, KeyRange, TimeStamp,
    standby::{Phase, Standby},
    sync::Mutex,
};

use crate::{
    backup::{
        key_modes::default_key_modes, local_repository, numbered, put_all, run, take_backup, tinykv,
    },
    embedded::Patient,
};

const TIMEOUT: Duration = Duration::from_secs(60);

/// A primary, its continuous backup and a standby. The backup and the follower run only on request.
pub(crate) struct Sites {
    pub(crate) primary: Cluster,
    pub(crate) source: Client,
    standby: Cluster,
    pub(crate) target: Client,
    repository: Repository,
    dir: TempDir,
}

impl Sites {
    pub(crate) async fn start(api: ApiMode) -> Sites {
        let start = async || {
            let builder = Cluster::builder().api(api).configure(|config| {
                config.resolved_ts.advance_ts_interval = Duration::from_millis(100);
            });
            let cluster = builder.start().await.unwrap();
            (cluster.patient_client().await, cluster)
        };
        let (source, primary) = start().await;
        let (target, standby) = start().await;
        let dir = tempfile::tempdir().unwrap();
        Sites { primary, source, standby, target, repository: local_repository(dir.path()), dir }
    }

    /// Runs the continuous backup until all earlier writes are restorable.
    pub(crate) async fn back_up(&self) {
        let now = self.source.timestamp().await.unwrap();
        let covered = async {
            eventually("a checkpoint", async || self.last_ts().await, |ts| *ts >= now).await;
        };
        let options = FollowOptions { interval: Duration::from_millis(100), ..Default::default() };
        let work = backup::follow(&self.source, &self.repository, &options, &drop, covered);
        Box::pin(work).await.unwrap();
    }

    /// Runs a follower until it has reached the end of the backup, and returns its notices.
    pub(crate) async fn replay(&self) -> Vec<Notice> {
        let notices = Mutex::new(Vec::new());
        let report = |notice| notices.lock().push(notice);
        let follow = Box::pin(standby::follow(
            &self.target,
            &self.repository,
            None,
            Placement::Force,
            &report,
        ));
        tokio::select! {
            result = follow => panic!("the follower stopped: {result:?}"),
            () = self.wait_for_replay() => notices.lock().clone(),
        }
    }

    pub(crate) async fn follow(&self) -> backup::Result<()> {
        let report = |notice| eprintln!("{notice:?}");
        Box::pin(standby::follow(&self.target, &self.repository, None, Placement::Force, &report))
            .await
    }

    pub(crate) async fn promote(&self) -> backup::Result<Standby> {
        Box::pin(standby::promote(&self.target, &self.repository, Placement::Force, &drop)).await
    }

    pub(crate) async fn wait_for_replay(&self) {
        let last_ts = self.last_ts().await;
        let probe = async || state(&self.target).await;
        eventually("the replay", probe, |state| state.checkpoint_ts >= last_ts).await;
    }

    async fn last_ts(&self) -> TimeStamp {
        let intervals = self.repository.timeline().await.unwrap().intervals();
        intervals.last().map_or(TimeStamp::ZERO, |interval| interval.last_ts)
    }

    /// Writes `count` transactional keys on the primary, and backs them up.
    async fn write(&self, count: usize, value: &str) {
        put_all(&self.source, &numbered(count, value)).await;
        self.back_up().await;
    }

    /// Asserts that the standby equals the primary's snapshot at the standby's checkpoint.
    async fn assert_at_checkpoint(&self) {
        let state = state(&self.target).await;
        assert!(state.is_consistent(), "{state:?}");
        let now = self.target.timestamp().await.unwrap();
        assert_eq!(scan(&self.target, now).await, scan(&self.source, state.checkpoint_ts).await);
    }

    /// Backs up a write, and corrupts the last segment.
    async fn write_corrupt_segment(&self) {
        self.write(3, "corrupt").await;
        let head = self.repository.heads().await.unwrap().0.pop().unwrap();
        let name = format!("segments/{}.{:010}", head.header.name(), head.last.number);
        self.write(4, "later").await;
        assert!(self.dir.path().join(&name).exists());
        std::fs::write(self.dir.path().join(name), "garbage").unwrap();
    }
}

async fn state(client: &Client) -> Standby {
    client.update_standby(None).await.unwrap().0
}

/// Changes the standby state, and waits until the stores enforce it.
async fn set_state(client: &Client, change: impl FnOnce(&mut Standby)) {
    let mut wanted = state(client).await;
    wanted.revision += 1;
    change(&mut wanted);
    let update = async || client.update_standby(Some(wanted)).await.ok();
    eventually("the fence", update, |result| *result == Some((wanted, Vec::new()))).await;
}

async fn scan(client: &Client, ts: TimeStamp) -> Vec<Pair> {
    client.txn().snapshot(ts).scan(KeyRange::all(), 10_000).await.unwrap()
}

async fn get(cluster: &Cluster, path: &str) -> String {
    http::get(&cluster.endpoints()[0], path, TIMEOUT).await.unwrap().body
}

fn status(cluster: &Cluster) -> Value {
    serde_json::from_str(&run(cluster, &["status", "-o", "json"], b"").1).unwrap()
}

fn assert_rejected<T: std::fmt::Debug>(result: backup::Result<T>, reason: &str) {
    let error = result.unwrap_err();
    assert!(error.code() == Code::InvalidRequest && error.to_string().contains(reason), "{error}");
}

fn has_loaded(notices: &[Notice]) -> bool {
    notices.iter().any(|notice| matches!(notice, Notice::Loading(_)))
}

#[tokio::test]
async fn promotion_under_load_stops_the_follower_at_a_checkpoint() {
    let sites = Sites::start(ApiMode::V1).await;
    sites.write(40, "base").await;
    let writer = async {
        for round in 0..u64::MAX {
            put_all(&sites.source, &numbered(40, &round.to_string())).await;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let fail_over = async {
        for _ in 0..2 {
            sites.wait_for_replay().await;
            sites.assert_at_checkpoint().await;
            sites.back_up().await;
        }
        sites.promote().await.unwrap()
    };
    let (followed, promoted) = tokio::select! {
        () = writer => unreachable!(),
        results = async { tokio::join!(sites.follow(), fail_over) } => results,
    };
    followed.unwrap();
    assert_eq!(promoted.checkpoint_ts, sites.last_ts().await);
    sites.assert_at_checkpoint().await;

    // Neither command touches the promoted cluster again.
    put_all(&sites.target, &numbered(1, "own")).await;
    sites.write(1, "too late").await;
    assert_rejected(sites.follow().await, "has been promoted");
    assert_eq!(sites.promote().await.unwrap().checkpoint_ts, promoted.checkpoint_ts);
}

#[tokio::test]
async fn only_an_empty_cluster_with_the_same_api_mode_becomes_a_standby() {
    let sites = Sites::start(ApiMode::V1).await;
    assert_eq!(sites.follow().await.unwrap_err().code(), Code::BackupNotFound);
    sites.write(1, "v").await;
    sites.target.raw().put("precious", "v").await.unwrap();
    let (_cluster, v2) = crate::backup::cluster(ApiMode::V2).await;

    for (client, reason) in
        [(&sites.source, "the source"), (&sites.target, "not empty"), (&v2, "storage.api")]
    {
        assert_rejected(
            Box::pin(standby::follow(client, &sites.repository, None, Placement::Force, &drop))
                .await,
            reason,
        );
        assert_eq!(state(client).await, Standby::default());
    }
    assert_rejected(sites.promote().await, "not a standby");
}

#[tokio::test]
async fn standby_continues_from_a_newer_base_after_a_prune_and_a_gap() {
    let sites = Sites::start(ApiMode::V1).await;
    sites.write(5, "base").await;
    sites.replay().await;

    let mut txn = sites.source.txn().begin().await.unwrap();
    txn.delete(numbered(5, "").remove(4).0).await.unwrap();
    txn.commit().await.unwrap();
    sites.back_up().await;
    take_backup(&sites.source, &sites.repository).await.unwrap();
    sites.back_up().await;
    backup::prune(&sites.repository, Duration::ZERO, &[]).await.unwrap();
    assert!(has_loaded(&sites.replay().await));
    sites.assert_at_checkpoint().await;

    // Without its head, the backup starts a new log.
    std::fs::remove_dir_all(sites.dir.path().join("logs")).unwrap();
    sites.write(2, "in the gap").await;
    assert_eq!(sites.promote().await.unwrap().checkpoint_ts, sites.last_ts().await);
    sites.assert_at_checkpoint().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_without_a_base_fails_the_stop_the_status_and_the_promotion() {
    let sites = Sites::start(ApiMode::V1).await;
    sites.write(1, "base").await;
    sites.replay().await;
    put_all(&sites.source, &numbered(5, "in the gap")).await;

    // A rebuilt head ends the log, and the lock keeps the next log from getting a base.
    std::fs::remove_dir_all(sites.dir.path().join("logs")).unwrap();
    backup::rebuild_heads(&sites.repository).await.unwrap();
    let lock = LocalStorage::new(sites.dir.path()).lock().await.unwrap();
    let options = FollowOptions { interval: Duration::from_millis(100), ..Default::default() };
    let stopped = backup::follow(&sites.source, &sites.repository, &options, &drop, async {}).await;
    assert!(matches!(stopped, Err(Error::NotRestorable(_))), "{stopped:?}");
    assert!(status(&sites.primary)["problems"].to_string().contains("not restorable"));

    for phase in [Phase::Following, Phase::Promoting] {
        set_state(&sites.target, |state| state.phase = phase).await;
        assert!(matches!(sites.promote().await, Err(Error::NotRestorable(_))));
        assert_eq!(state(&sites.target).await.phase, phase);
    }

    drop(lock);
    sites.back_up().await;
    assert!(!status(&sites.primary)["problems"].to_string().contains("continuous backup"));
    assert_eq!(sites.promote().await.unwrap().checkpoint_ts, sites.last_ts().await);
    sites.assert_at_checkpoint().await;
}

#[tokio::test]
async fn backup_of_a_standby_waits_for_the_end_of_a_replay_step() {
    let sites = Sites::start(ApiMode::V1).await;
    sites.write(2, "old").await;
    sites.replay().await;
    let copy = local_repository(&sites.dir.path().join("copy"));
    let options = FollowOptions::default();
    assert_rejected(
        backup::follow(&sites.target, &copy, &options, &drop, async {}).await,
        "standby",
    );

    // A follower has died after half of a transaction.
    sites.write(2, "new").await;
    let target_ts = sites.last_ts().await;
    set_state(&sites.target, |state| state.target_ts = target_ts).await;
    let follower = sites.target.with_standby_token(state(&sites.target).await.token);
    put_all(&follower, &numbered(1, "new")).await;

    let (summary, _) = tokio::join!(take_backup(&sites.target, &copy), sites.replay());
    let backup_ts = summary.unwrap().header.backup_ts;
    assert_eq!(scan(&sites.target, backup_ts).await, scan(&sites.source, target_ts).await);
}

#[tokio::test]
async fn promotion_includes_the_raw_writes_of_the_last_segment() {
    let sites = Sites::start(ApiMode::V1Ttl).await;
    sites.back_up().await;
    sites.replay().await;
    sites.source.raw().put("last", "v").await.unwrap();
    let written_ts = sites.source.timestamp().await.unwrap();

    // The backup dies at the first checkpoint after the write.
    let saved = tokio::sync::Notify::new();
    let report = |notice| {
        if matches!(notice, backup::Notice::Segment(head, _) if head.checkpoint >= written_ts) {
            saved.notify_one();
        }
    };
    let options = FollowOptions { interval: Duration::from_millis(100), ..Default::default() };
    let never = std::future::pending();
    tokio::select! {
        result = backup::follow(&sites.source, &sites.repository, &options, &report, never) => {
            panic!("the backup stopped: {result:?}")
        }
        () = saved.notified() => {}
    }

    sites.promote().await.unwrap();
    assert_eq!(sites.target.raw().get("last").await.unwrap(), Some("v".into()));
}

#[tokio::test]
async fn corrupt_segment_fails_a_promotion_until_it_is_forced() {
    let sites = Sites::start(ApiMode::V1).await;
    sites.write(2, "base").await;
    sites.replay().await;
    sites.write_corrupt_segment().await;

    let elsewhere = local_repository(&sites.dir.path().join("elsewhere"));
    assert!(
        Box::pin(standby::promote(&sites.target, &elsewhere, Placement::Force, &drop))
            .await
            .is_err()
    );
    assert_eq!(state(&sites.target).await.phase, Phase::Following);

    assert_eq!(sites.promote().await.unwrap_err().code(), Code::BackupDamaged);
    assert_rejected(sites.follow().await, "a promotion has started");
    standby::force_promote(&sites.target, &drop).await.unwrap();
    sites.assert_at_checkpoint().await;
}

#[tokio::test]
async fn promotion_waits_until_the_tso_has_passed_the_source() {
    let (_cluster, client) = crate::backup::cluster(ApiMode::V1).await;
    let ahead = TimeStamp::compose(client.timestamp().await.unwrap().physical_ms() + 5000, 0);
    let change = |state: &mut Standby| {
        state.phase = Phase::Following;
        state.token = 1;
        state.target_ts = ahead;
    };
    set_state(&client, change).await;

    assert!(!standby::force_promote(&client, &drop).await.unwrap().is_consistent());
    assert!(client.timestamp().await.unwrap() > ahead);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_mirrors_keyspaces_and_collects_their_garbage() {
    let sites = Sites::start(ApiMode::V2).await;
    let raw = sites.source.raw();
    raw.put("deleted", "v").await.unwrap();
    let mut archive = Keyspace::new(3, "archive");
    archive.state = client::KeyspaceState::Disabled;
    sites.source.create_keyspace(&archive).await.unwrap();
    sites.source.set_default_key_mode("DEFAULT", KeyMode::Raw).await.unwrap();
    sites.write(1, "base").await;
    sites.replay().await;
    assert_eq!(default_key_modes(&sites.target).await, [KeyMode::Raw, KeyMode::Txn]);

    sites.source.set_default_key_mode("DEFAULT", KeyMode::Txn).await.unwrap();
    let mut shop = Keyspace::new(7, "shop");
    shop.config.insert("gc_management_type".into(), "keyspace_level".into());
    archive.state = client::KeyspaceState::Enabled;
    archive.config.insert("owner".into(), "sales".into());
    let keyspaces = [archive, shop];
    sites.source.mirror_keyspaces(&keyspaces).await.unwrap();
    put_all(&sites.source.with_keyspace("shop").await.unwrap(), &numbered(3, "v")).await;
    raw.delete_range(KeyRange::new("a", "e")).await.unwrap();
    raw.put_with_ttl("session", "v", Some(Duration::from_secs(3600))).await.unwrap();
    sites.back_up().await;
    assert!(!has_loaded(&sites.replay().await));

    assert_eq!(sites.target.keyspaces().await.unwrap()[1..], keyspaces.map(|it| it.for_copy()));
    assert_eq!(default_key_modes(&sites.target).await, [KeyMode::Txn, KeyMode::Raw, KeyMode::Raw]);
    let shop = sites.target.with_keyspace("shop").await.unwrap();
    assert_eq!(scan(&shop, shop.timestamp().await.unwrap()).await.len(), 3);
    let raw = sites.target.raw();
    assert_eq!(raw.scan(KeyRange::all(), 10).await.unwrap(), [Pair::new("session", "v")]);
    assert_ne!(raw.ttl("session").await.unwrap(), TimeToLive::Forever);
    assert!(
        run(&sites.standby, &["keyspaces", "create", "own"], b"").2.contains("read-only standby")
    );

    let safe_point = async || {
        let gc = get(&sites.standby, "/pd/api/v1/gc/safepoint").await;
        let gc: Value = serde_json::from_str(&gc).unwrap();
        gc["gc_safe_point"].as_u64().min(gc["keyspaces"][0]["gc_safe_point"].as_u64())
    };
    let before = safe_point().await;
    tokio::select! {
        result = sites.follow() => panic!("the follower stopped: {result:?}"),
        _ = eventually("a GC round", safe_point, |after| *after > before) => {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_backup_is_reported_until_its_barrier_is_removed() {
    const NAME: &str = "tinykv-backup-follow-dead";
    let (cluster, client) = crate::backup::cluster(ApiMode::V1).await;
    let seconds = client.timestamp().await.unwrap().physical_ms() / 1000 - 7200;
    let checkpoint = TimeStamp::compose(seconds * 1000, 0);
    let txns = client.txn();
    txns.set_service_safe_point(NAME, checkpoint, Duration::from_secs(1)).await.unwrap();
    let barriers = async || get(&cluster, "/pd/api/v1/gc/safepoint").await;
    eventually("the barrier expires", barriers, |barriers| !barriers.contains(NAME)).await;
    // Any update purges the expired barriers.
    txns.remove_service_safe_point("other").await.unwrap();

    let problem = "continuous backup: last checkpoint 2h";
    assert!(status(&cluster)["problems"].to_string().contains(problem));
    let dashboard = async || get(&cluster, "/dashboard").await;
    eventually("the dashboard", dashboard, |page| page.contains(problem)).await;
    let metric = format!("tinykv_backup_checkpoint_timestamp_seconds {seconds}");
    assert!(get(&cluster, "/metrics").await.contains(&metric));

    tinykv(&cluster, &["barriers", "remove", NAME]);
    assert_eq!(status(&cluster)["continuous_backups"], Value::Null);
}

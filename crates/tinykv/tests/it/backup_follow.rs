//! Tests continuous backups and point-in-time restores of in-process clusters.
#![cfg(feature = "cli")]

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use backup::{
    Error, FollowOptions, Interval, LocalStorage, Notice, OnConflict, Progress, Repository,
    RestoreOptions, Storage, Target, follow, prune, restore_at,
};
use client::{Client, Keyspace, Pair, TimeToLive, scheduler::Scheduler};
use encryption::MasterKeys;
use futures_util::future::BoxFuture;
use proto::pdpb::UpdateGcSafePointRequest;
use serde_json::Value;
use testkit::eventually;
use tinykv::{ApiMode, Cf};
use types::{KeyRange, TimeStamp};

use crate::backup::{cluster, local_repository, numbered, put_all, take_backup};

fn options() -> FollowOptions {
    FollowOptions { interval: Duration::from_millis(50), ..FollowOptions::default() }
}

/// Runs `work` during a continuous backup. The whole time of `work` is restorable afterwards.
pub(crate) async fn while_following<T>(
    client: &Client,
    repository: &Repository,
    work: impl Future<Output = T>,
) -> T {
    let report = |notice| {
        if !matches!(notice, Notice::Segment(..)) {
            println!("{notice:?}")
        }
    };
    let options = options();
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let backup = async {
        follow(client, repository, &options, &report, async { drop(stopped.await) }).await.unwrap()
    };
    let work = async {
        let _stop = stop;
        saved(client, repository).await;
        work.await
    };
    tokio::join!(Box::pin(backup), Box::pin(work)).1
}

/// Waits until the backup has saved all writes. Returns a timestamp that restores them.
pub(crate) async fn saved(client: &Client, repository: &Repository) -> TimeStamp {
    let now = client.timestamp().await.unwrap();
    let intervals = async || repository.timeline().await.unwrap().intervals();
    let has_passed =
        |intervals: &Vec<Interval>| intervals.last().is_some_and(|last| last.last_ts >= now);
    eventually("the checkpoint passes the present", intervals, has_passed).await;
    client.timestamp().await.unwrap()
}

pub(crate) async fn restore_to(
    client: &Client,
    repository: &Repository,
    ts: TimeStamp,
    options: RestoreOptions,
) -> Result<u64, Error> {
    let point = repository.timeline().await?.point(None, ts)?;
    Ok(restore_at(client, repository, &point, &options, &Progress::default()).await?.written)
}

pub(crate) fn overwrite() -> RestoreOptions {
    RestoreOptions { on_conflict: OnConflict::Overwrite, ..RestoreOptions::default() }
}

async fn scan_txn(client: &Client) -> Vec<Pair> {
    client.txn().begin().await.unwrap().scan(KeyRange::all(), 1000).await.unwrap()
}

async fn scan_raw(client: &Client) -> Vec<Pair> {
    client.raw().scan(KeyRange::all(), 1000).await.unwrap()
}

#[tokio::test]
async fn restore_options_apply_to_a_point_in_time() {
    let (_cluster, client) = cluster(ApiMode::V1).await;
    let dir = tempfile::tempdir().unwrap();
    let repository = local_repository(dir.path());
    let work = async {
        put_all(&client, &numbered(30, "good")).await;
        let before = (client.timestamp().await.unwrap(), scan_txn(&client).await);
        let mut txn = client.txn().begin().await.unwrap();
        txn.delete("key/0001").await.unwrap();
        txn.put("key/0002", "bad").await.unwrap();
        txn.commit().await.unwrap();
        before
    };
    let (ts, expected) = while_following(&client, &repository, work).await;

    let restore = async |options| restore_to(&client, &repository, ts, options).await;
    assert_eq!(restore(RestoreOptions::default()).await, Err(Error::Conflict("key/0002".into())));
    assert_eq!(
        restore(RestoreOptions { on_conflict: OnConflict::Keep, ..overwrite() }).await,
        Ok(1)
    );
    let target = Target { from: "key/001".into(), to: "old/".into() };
    assert_eq!(restore(RestoreOptions { target, ..Default::default() }).await, Ok(10));
    assert_eq!(restore(overwrite()).await, Ok(1));
    assert_eq!(scan_txn(&client).await, expected);
    assert_eq!(restore(RestoreOptions::default()).await, Ok(0));
}

#[tokio::test]
async fn raw_keys_are_restored_in_every_api_mode() {
    tokio::join!(
        restore_raw_keys(ApiMode::V1),
        restore_raw_keys(ApiMode::V1Ttl),
        restore_raw_keys(ApiMode::V2)
    );
}

async fn restore_raw_keys(api: ApiMode) {
    let (_source, client) = cluster(api).await;
    let dir = tempfile::tempdir().unwrap();
    let repository = local_repository(dir.path());
    let ttl = (api != ApiMode::V1).then_some(Duration::from_secs(3600));
    let cf = if api == ApiMode::V1 { Cf::Write } else { Cf::Default };

    let work = async {
        let raw = client.raw();
        let pairs = numbered(30, "first").into_iter().map(|(key, value)| Pair::new(key, value));
        raw.batch_put(pairs, ttl).await.unwrap();
        client.raw().with_cf(cf).put("other", "1").await.unwrap();
        let first = (saved(&client, &repository).await, scan_raw(&client).await);

        raw.delete_range(KeyRange::new("key/0005", "key/0020")).await.unwrap();
        raw.put("key/0010", "second").await.unwrap();
        raw.delete("key/0029").await.unwrap();
        [first, (saved(&client, &repository).await, scan_raw(&client).await)]
    };
    let states = while_following(&client, &repository, work).await;

    let (_target, target) = cluster(api).await;
    for (ts, expected) in states {
        restore_to(&target, &repository, ts, overwrite()).await.unwrap();
        assert_eq!(scan_raw(&target).await, expected, "{api:?}");
    }
    assert_eq!(target.raw().with_cf(cf).get("other").await.unwrap(), Some("1".into()));
    if ttl.is_some() {
        assert!(matches!(target.raw().ttl("key/0000").await.unwrap(), TimeToLive::Seconds(_)));
    }
}

#[tokio::test]
async fn keyspace_that_is_newer_than_the_base_is_restored_by_name() {
    let (_source, client) = cluster(ApiMode::V2).await;
    let dir = tempfile::tempdir().unwrap();
    let repository = local_repository(dir.path());
    let work = async {
        client.create_keyspace(&Keyspace::new(5, "shop")).await.unwrap();
        put_all(&client.with_keyspace("shop").await.unwrap(), &numbered(3, "order")).await;
        client.timestamp().await.unwrap()
    };
    let ts = while_following(&client, &repository, work).await;

    let (_target, target) = cluster(ApiMode::V2).await;
    target.create_keyspace(&Keyspace::new(5, "other")).await.unwrap();
    restore_to(&target, &repository, ts, RestoreOptions::default()).await.unwrap();
    assert_eq!(scan_txn(&target.with_keyspace("shop").await.unwrap()).await.len(), 3);
    assert_eq!(scan_txn(&target.with_keyspace("other").await.unwrap()).await, []);
}

#[tokio::test]
async fn downtime_causes_a_gap_only_if_gc_overtakes_the_log() {
    let (source, client) = cluster(ApiMode::V1).await;
    let dir = tempfile::tempdir().unwrap();
    let repository = local_repository(dir.path());
    let write = async |count| {
        put_all(&client, &numbered(count, "value")).await;
        client.timestamp().await.unwrap()
    };

    while_following(&client, &repository, write(1)).await;
    let during_downtime = write(2).await;
    while_following(&client, &repository, write(3)).await;

    let in_gap = write(4).await;
    for name in repository.names().await.unwrap() {
        client.txn().remove_service_safe_point(&format!("tinykv-backup-{name}")).await.unwrap();
    }
    let log = repository.timeline().await.unwrap().heads[0].header.name();
    client.txn().remove_service_safe_point(&format!("tinykv-backup-follow-{log}")).await.unwrap();
    let scheduler = Scheduler::new(source.endpoints(), Duration::from_secs(60)).unwrap();
    let request = UpdateGcSafePointRequest { header: None, safe_point: in_gap.0 };
    scheduler.update_gc_safe_point(request).await.unwrap();
    let after_gap = while_following(&client, &repository, write(5)).await;

    let (_target, target) = cluster(ApiMode::V1).await;
    let restore = async |ts| restore_to(&target, &repository, ts, overwrite()).await;
    assert!(matches!(restore(in_gap).await, Err(Error::NotRestorable(_))));
    assert_eq!(restore(during_downtime).await, Ok(2));
    assert_eq!(restore(after_gap).await, Ok(3));
}

#[tokio::test]
async fn log_of_many_regions_has_a_small_head_and_resumes() {
    let (_source, client) = cluster(ApiMode::V1).await;
    put_all(&client, &numbered(150, "base")).await;
    let regions = async || client.regions(KeyRange::all(), 100).await.unwrap().len();
    eventually("the splits", regions, |count| *count >= 12).await;
    let dir = tempfile::tempdir().unwrap();
    let repository = local_repository(dir.path());

    while_following(&client, &repository, put_all(&client, &numbered(20, "log"))).await;
    put_all(&client, &numbered(40, "downtime")).await;
    let ts = client.timestamp().await.unwrap();
    while_following(&client, &repository, async {}).await;

    let log = repository.heads().await.unwrap().0[0].header.name();
    assert!(std::fs::read(dir.path().join("logs").join(log)).unwrap().len() < 300);
    let (_target, target) = cluster(ApiMode::V1).await;
    restore_to(&target, &repository, ts, overwrite()).await.unwrap();
    assert_eq!(scan_txn(&target).await, scan_txn(&client).await);
}

#[tokio::test]
async fn lost_newest_segment_fails_the_restore_and_starts_a_new_log() {
    let (_source, client) = cluster(ApiMode::V1).await;
    let dir = tempfile::tempdir().unwrap();
    let repository = local_repository(dir.path());
    put_all(&client, &numbered(3, "base")).await;
    while_following(&client, &repository, put_all(&client, &numbered(5, "log"))).await;

    let head = repository.timeline().await.unwrap().heads.remove(0);
    let newest = format!("segments/{}.{:010}", head.header.name(), head.last.number);
    std::fs::remove_file(dir.path().join(newest)).unwrap();
    let (_target, target) = cluster(ApiMode::V1).await;
    let restore = async |ts| restore_to(&target, &repository, ts, overwrite()).await;
    assert!(matches!(restore(head.checkpoint).await, Err(Error::Corrupt { .. })));
    assert_eq!(scan_txn(&target).await, []);

    let ts = while_following(&client, &repository, client.timestamp()).await.unwrap();
    assert_eq!(restore(ts).await, Ok(5));
}

#[tokio::test]
async fn running_backup_replaces_lost_files_and_keeps_a_rotated_key() {
    let sites = crate::standby::Sites::start(ApiMode::V1).await;
    let client = sites.source.clone();
    let target = sites.target.clone();
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("repository");
    let storage = || Arc::new(LocalStorage::new(&root));
    let mut masters = MasterKeys::default().with_new_key();
    put_all(&client, &numbered(3, "first")).await;

    for lost in ["backups", "pieces", "segments", ""] {
        let repository = Repository::open_for_backup(storage(), &masters).await.unwrap();
        masters = masters.with_new_key();
        let work = async {
            let rotate = async || Repository::open_for_backup(storage(), &masters).await;
            eventually("the rotation", rotate, Result::is_ok).await.unwrap();
            // The first of these segments may have been started before the rotation.
            saved(&client, &repository).await;
            put_all(&client, &numbered(3, &format!("lost {lost}"))).await;
            saved(&client, &repository).await;

            let old = repository.names().await.unwrap().pop();
            std::fs::rename(root.join(lost), dir.path().join(format!("lost-{lost}"))).unwrap();
            let newest = async || repository.names().await.unwrap().pop();
            eventually("a new base", newest, |newest| *newest > old).await;
        };
        while_following(&client, &repository, work).await;

        let reopened = Repository::open(storage(), &masters.newest()).await.unwrap();
        let ts = reopened.heads().await.unwrap().0.pop().unwrap().checkpoint;
        restore_to(&target, &reopened, ts, overwrite()).await.unwrap();
        assert_eq!(scan_txn(&target).await, scan_txn(&client).await, "{lost}");

        let status: health::Backups = client.admin().get("/pd/api/v1/backups").await.unwrap();
        let checkpoints = status.continuous_backups.iter().map(|backup| backup.checkpoint_ts);
        assert_eq!(Vec::from_iter(checkpoints), [ts.0], "{lost}");
    }
}

#[tokio::test]
async fn backups_and_prunes_run_beside_one_continuous_backup() {
    let (_source, client) = cluster(ApiMode::V1).await;
    let dir = tempfile::tempdir().unwrap();
    let repository = local_repository(dir.path());
    let work = async {
        let second = follow(&client, &repository, &options(), &drop, async {}).await;
        assert!(matches!(second, Err(Error::InUse(_))));

        put_all(&client, &numbered(3, "base")).await;
        eventually(
            "the first base releases its lock",
            async || take_backup(&client, &repository).await,
            Result::is_ok,
        )
        .await
        .unwrap();
        put_all(&client, &numbered(5, "log")).await;
        let prune = async || prune(&repository, Duration::ZERO, &[]).await.unwrap().segments;
        eventually("a prune removes segments", prune, |segments| *segments > 0).await;
        client.timestamp().await.unwrap()
    };
    let ts = while_following(&client, &repository, work).await;

    let (_target, target) = cluster(ApiMode::V1).await;
    restore_to(&target, &repository, ts, overwrite()).await.unwrap();
    assert_eq!(scan_txn(&target).await, scan_txn(&client).await);
}

#[tokio::test]
async fn log_is_not_restorable_while_its_audit_hangs() {
    let (_cluster, client) = cluster(ApiMode::V1).await;
    let dir = tempfile::tempdir().unwrap();
    let repository = local_repository(dir.path());
    while_following(&client, &repository, async {}).await;

    // Reading the newest manifest blocks while this pipe is open.
    let path = dir.path().join("backups/99990101-000000-000");
    assert!(std::process::Command::new("mkfifo").arg(&path).status().unwrap().success());
    let _pipe = std::fs::File::options().read(true).write(true).open(&path).unwrap();

    let stop = async {
        let status = async || client.admin().get::<Value>("/pd/api/v1/backups").await.unwrap();
        let is_marked = |status: &Value| status["continuous_backups"][0]["checkpoint_ts"] == 0;
        eventually("the log is unrestorable", status, is_marked).await;
    };
    let options = FollowOptions { audit_timeout: Duration::from_millis(100), ..options() };
    let result = follow(&client, &repository, &options, &drop, stop).await;
    std::fs::remove_file(path).unwrap();
    assert!(result.unwrap_err().to_string().contains("could not confirm"));
}

/// A storage whose chunk listings never end once it has grown.
#[derive(Debug)]
struct GrowingStorage {
    files: LocalStorage,
    grown: OnceLock<()>,
}

type Call<'a, T> = BoxFuture<'a, Result<T, Error>>;

impl Storage for GrowingStorage {
    fn list<'a>(&'a self, dir: &'a str) -> Call<'a, Vec<String>> {
        if dir == "pieces" && self.grown.get().is_some() {
            return Box::pin(std::future::pending());
        }
        self.files.list(dir)
    }
    fn name(&self) -> String {
        self.files.name()
    }
    fn put<'a>(&'a self, name: &'a str, bytes: Vec<u8>) -> Call<'a, ()> {
        self.files.put(name, bytes)
    }
    fn get<'a>(&'a self, name: &'a str) -> Call<'a, Option<types::Bytes>> {
        self.files.get(name)
    }
    fn remove<'a>(&'a self, name: &'a str) -> Call<'a, ()> {
        self.files.remove(name)
    }
    fn lock(&self) -> Call<'_, runtime::fs::FileLock> {
        self.files.lock()
    }
    fn for_log(&self) -> Arc<dyn Storage> {
        self.files.for_log()
    }
    fn pin<'a>(&'a self, name: &'a str) -> Call<'a, backup::Pin> {
        self.files.pin(name)
    }
    fn remove_unless_pinned<'a>(&'a self, name: &'a str) -> Call<'a, bool> {
        self.files.remove_unless_pinned(name)
    }
}

#[tokio::test]
async fn stop_in_a_large_repository_continues_the_last_audit() {
    let stop_backup = async |loses_base: bool| {
        let (_cluster, client) = cluster(ApiMode::V1).await;
        let dir = tempfile::tempdir().unwrap();
        let files = LocalStorage::new(dir.path());
        let storage = Arc::new(GrowingStorage { files, grown: OnceLock::new() });
        let repository = Repository::new(Arc::clone(&storage) as _);

        let stop = async {
            saved(&client, &repository).await;
            let status = async || client.admin().get("/pd/api/v1/backups").await.unwrap();
            let is_audited = |it: &health::Backups| it.continuous_backups[0].checkpoint_ts > 0;
            eventually("the first audit", status, is_audited).await;
            storage.grown.set(()).unwrap();
            if loses_base {
                std::fs::remove_dir_all(dir.path().join("backups")).unwrap();
            }
        };
        follow(&client, &repository, &options(), &drop, stop).await
    };

    let (intact, lost) = tokio::join!(Box::pin(stop_backup(false)), Box::pin(stop_backup(true)));
    assert_eq!(intact, Ok(()));
    assert!(matches!(lost, Err(Error::NotRestorable(_))), "{lost:?}");
}

//! Tests that backups, restores and copies keep the deadlines of transactional keys.

use std::time::Duration;

use backup::{BackupOptions, BackupType, KeySet, OnConflict, Progress, RestoreOptions, back_up};
use client::{Client, Direction, ExpiringPair};
use testkit::eventually;
use tinykv::ApiMode;
use types::{Bytes, Code, Deadline, KeyRange, TimeStamp};

use super::{cluster, local_repository, restore_newest, run, take_backup, tinykv};
use crate::backup_follow::{overwrite, restore_to, while_following};

/// Returns a deadline in the year 2100.
pub(crate) fn distant(offset_ms: u64) -> Option<Deadline> {
    Some(Deadline::at_unix_ms(4_102_444_800_000 + offset_ms).unwrap())
}

pub(crate) async fn put_until(client: &Client, key: &str, deadline: Option<Deadline>) {
    let mut txn = client.txn().begin_optimistic().await.unwrap();
    txn.put_until(key, "v", deadline).await.unwrap();
    txn.commit().await.unwrap();
}

/// Puts `keys` with a short TTL, and runs `work`. Repeats both with a longer TTL until the keys are
/// live at the timestamp that `work` returns.
pub(crate) async fn put_briefly(
    client: &Client,
    keys: &[&str],
    work: impl AsyncFn() -> TimeStamp,
) -> Deadline {
    let mut ttl = Duration::from_secs(1);
    loop {
        let deadline = Deadline::after(client.timestamp().await.unwrap(), ttl).unwrap();
        for key in keys {
            put_until(client, key, Some(deadline)).await;
        }
        if !deadline.has_passed(work().await) {
            return deadline;
        }
        ttl *= 2;
    }
}

pub(crate) async fn wait_past(client: &Client, deadline: Deadline) {
    let now = async || client.timestamp().await.unwrap();
    eventually("the deadline passes", now, |ts| deadline.has_passed(*ts)).await;
}

/// Asserts that the cluster has exactly these transactional keys and deadlines.
pub(crate) async fn assert_deadlines(client: &Client, expected: &[(&str, Option<Deadline>)]) {
    let snapshot = client.txn().snapshot(client.timestamp().await.unwrap());
    let found = snapshot.scan_versioned(KeyRange::all(), 100, Direction::Forward, true).await;
    let found: Vec<_> = found.unwrap().into_iter().map(|it| (it.key, it.deadline)).collect();
    let owned = |&(key, deadline): &(&str, _)| (Bytes::from(key.to_owned()), deadline);
    assert_eq!(found, Vec::from_iter(expected.iter().map(owned)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_keeps_deadlines_and_skips_expired_keys() {
    let (source, client) = cluster(ApiMode::V2).await;
    let (_target, target) = cluster(ApiMode::V2).await;
    let dir = tempfile::tempdir().unwrap();
    let repository = local_repository(dir.path());
    put_until(&client, "lease", distant(1)).await;
    put_until(&client, "plain", None).await;
    let backup_ts = async || take_backup(&client, &repository).await.unwrap().header.backup_ts;
    wait_past(&target, put_briefly(&client, &["brief"], backup_ts).await).await;
    tinykv(&source, &["backup", "verify", dir.path().to_str().unwrap()]);

    let expected = [("lease", distant(1)), ("plain", None)];
    for written in [2, 0] {
        let summary = restore_newest(&target, &repository, Default::default()).await.unwrap();
        assert_eq!((summary.read, summary.written), (3, written));
        assert_deadlines(&target, &expected).await;
    }

    // Another deadline is a conflict, although the value is the same.
    put_until(&target, "lease", distant(2)).await;
    put_until(&target, "brief", None).await;
    let error = restore_newest(&target, &repository, Default::default()).await.unwrap_err();
    assert_eq!(error.code(), Code::RestoreOccupied);
    restore_newest(&target, &repository, overwrite()).await.unwrap();
    assert_deadlines(&target, &expected).await;

    target.txn().delete("lease").await.unwrap();
    let only_missing = RestoreOptions { on_conflict: OnConflict::Keep, ..Default::default() };
    assert_eq!(restore_newest(&target, &repository, only_missing).await.unwrap().written, 1);
    assert_deadlines(&target, &expected).await;
}

#[tokio::test]
async fn deadline_that_passes_before_its_write_fails_nothing() {
    let (_cluster, client) = cluster(ApiMode::V1).await;
    put_until(&client, "late", None).await;
    let pair = |key: &'static str, expire_at_ms| ExpiringPair {
        key: key.into(),
        value: "v".into(),
        expire_at_ms,
    };
    let now_ms = client.timestamp().await.unwrap().physical_ms();
    let puts = vec![pair("late", Some(now_ms)), pair("plain", None)];

    backup::write(&client, KeySet::Txn, puts, Vec::new()).await.unwrap();
    assert_deadlines(&client, &[("plain", None)]).await;
}

#[tokio::test]
async fn incremental_backup_drops_expired_keys_without_reading_the_others() {
    let (_source, client) = cluster(ApiMode::V1).await;
    let dir = tempfile::tempdir().unwrap();
    let repository = local_repository(dir.path());
    put_until(&client, "lease", distant(1)).await;
    put_until(&client, "plain", None).await;
    let backup_ts = async || take_backup(&client, &repository).await.unwrap().header.backup_ts;
    wait_past(&client, put_briefly(&client, &["brief"], backup_ts).await).await;

    // Returns whether the backup has read any pair, and its expiry times.
    let backup = async || {
        let progress = Progress::default();
        let summary = back_up(&client, &repository, &BackupOptions::default(), &progress).await;
        let summary = summary.unwrap();
        assert!(matches!(summary.backup_type, BackupType::Incremental(_)));

        let mut times = Vec::new();
        for chunk in repository.manifest(&summary.name).await.unwrap().chunks() {
            let pairs = repository.pairs(chunk).await.unwrap();
            assert_eq!(chunk.has_deadlines, pairs.iter().any(|it| it.expire_at_ms.is_some()));
            times.extend(pairs.iter().map(|pair| pair.expire_at_ms));
        }
        (progress.get().2 > 0, times)
    };

    // The first backup merges the base's chunk, and the second one reuses the result.
    for _ in 0..2 {
        assert_eq!(backup().await, (false, vec![distant(1).map(Deadline::unix_ms), None]));
    }
    for deadline in [distant(2), None] {
        put_until(&client, "lease", deadline).await;
        assert_eq!(backup().await, (true, vec![deadline.map(Deadline::unix_ms), None]));
    }
}

#[tokio::test]
async fn restore_to_a_point_in_time_has_the_deadlines_of_that_time() {
    let (_source, client) = cluster(ApiMode::V1).await;
    let (_target, target) = cluster(ApiMode::V1).await;
    let dir = tempfile::tempdir().unwrap();
    let repository = local_repository(dir.path());
    let now = async || client.timestamp().await.unwrap();
    let work = async {
        put_until(&client, "lease", distant(1)).await;
        let deadline = put_briefly(&client, &["renewed"], now).await;
        wait_past(&target, deadline).await;
        put_until(&client, "lease", None).await;
        put_until(&client, "renewed", distant(2)).await;
        (deadline.last_live_ts(), now().await)
    };
    let (before, after) = while_following(&client, &repository, work).await;

    restore_to(&target, &repository, after, overwrite()).await.unwrap();
    assert_deadlines(&target, &[("lease", None), ("renewed", distant(2))]).await;

    // The key was live at that time, but a restore does not revive it.
    restore_to(&target, &repository, before, overwrite()).await.unwrap();
    assert_deadlines(&target, &[("lease", distant(1))]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copy_keeps_and_compares_deadlines_exactly() {
    let (source, from) = cluster(ApiMode::V1).await;
    let (target, to) = cluster(ApiMode::V2).await;
    let endpoints = source.endpoints().join(",");
    let copy =
        |flags: &[&str]| run(&target, &[&["copy", "--from", &endpoints], flags].concat(), b"").0;
    put_until(&from, "plain", None).await;

    for deadline in [distant(1), distant(2), None] {
        put_until(&from, "lease", deadline).await;
        assert_eq!([copy(&["--verify"]), copy(&[]), copy(&["--verify"])], [8, 0, 0].map(Some));
        assert_deadlines(&to, &[("lease", deadline), ("plain", None)]).await;
    }
}

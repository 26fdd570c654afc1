//! Tests for backing up live clusters and restoring the backups into new ones.
#![cfg(feature = "cli")]

pub(crate) mod deadlines;
mod defaults;
pub(crate) mod key_modes;
mod large_values;

use std::{
    path::{Path, PathBuf},
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use backup::{
    BackupOptions, BackupSummary, BackupType, Error, LocalStorage, OnConflict, Pin, Progress,
    Repository, RestoreOptions, RestoreSummary, Storage, Target, back_up, prune, restore, verify,
};
use client::{Client, Pair, Security, TimeToLive, dial::Dialer, scheduler::Scheduler};
use futures_util::future::{BoxFuture, FutureExt as _, TryFutureExt as _, ready};
use proto::{
    kvrpcpb::UnsafeDestroyRangeRequest, pdpb::UpdateGcSafePointRequest,
    tikvpb::tikv_client::TikvClient,
};
use runtime::fs::FileLock;
use testkit::eventually;
use testkit::{command::run_with_input, patient};
use tinykv::{ApiMode, Cf, Cluster};
use types::{Bytes, Code, KeyRange};

use crate::embedded::Patient;

/// Starts a cluster whose regions split after a few keys.
pub(crate) async fn cluster(api: ApiMode) -> (Cluster, Client) {
    let builder = Cluster::builder().api(api).configure(|config| {
        config.raftstore.split_region_check_tick_interval = Duration::from_millis(100);
        config.coprocessor.region_max_keys = 10;
        config.coprocessor.region_split_keys = 7;
    });
    let cluster = builder.start().await.unwrap();
    let client = cluster.patient_client().await;
    (cluster, client)
}

pub(crate) fn local_repository(dir: &Path) -> Repository {
    Repository::new(Arc::new(LocalStorage::new(dir)))
}

pub(crate) async fn take_backup(
    client: &Client,
    repository: &Repository,
) -> Result<BackupSummary, Error> {
    back_up(client, repository, &BackupOptions::default(), &Progress::default()).await
}

pub(crate) async fn restore_newest(
    client: &Client,
    repository: &Repository,
    options: RestoreOptions,
) -> Result<RestoreSummary, Error> {
    let name = repository.find(None).await?;
    let manifest = repository.manifest(&name).await?;
    restore(client, repository, &manifest, &options, &Progress::default()).await
}

pub(crate) async fn put_all(client: &Client, pairs: &[(String, String)]) {
    for part in pairs.chunks(50) {
        let mut txn = client.txn().begin().await.unwrap();
        for (key, value) in part {
            txn.put(key.clone(), value.clone()).await.unwrap();
        }
        txn.commit().await.unwrap();
    }
}

async fn scan_all(client: &Client) -> Vec<Pair> {
    let txn = client.txn().begin().await.unwrap();
    txn.scan(KeyRange::all(), 10_000).await.unwrap()
}

pub(crate) fn numbered(count: usize, value: &str) -> Vec<(String, String)> {
    (0..count).map(|number| (format!("key/{number:04}"), format!("{value}-{number}"))).collect()
}

async fn wait_for_splits(client: &Client) {
    let regions = async || client.regions(KeyRange::all(), 4).await.unwrap().len();
    eventually("there are four regions", regions, |count| *count >= 4).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_preserves_transaction_atomicity() {
    const ACCOUNTS: usize = 40;
    const INITIAL_BALANCE: i64 = 100;
    let account = |number: usize| Bytes::from(format!("account-{number:03}"));
    let (_cluster, client) = cluster(ApiMode::V1).await;
    let initial_balances: Vec<_> = (0..ACCOUNTS)
        .map(|number| (format!("account-{number:03}"), INITIAL_BALANCE.to_string()))
        .collect();
    put_all(&client, &initial_balances).await;
    wait_for_splits(&client).await;

    // This transaction starts before the first backup and commits just before the last backup.
    let mut long_txn = client.txn().begin_pessimistic().await.unwrap();
    long_txn.put("across/1", "1").await.unwrap();
    long_txn.put("zz/across/2", "2").await.unwrap();

    let workers = (0..4).map(|worker| {
        let txns = client.txn();
        tokio::spawn(async move {
            // Each task transfers money between its own accounts. The two accounts of a transfer
            // are in different regions.
            for round in 0..usize::MAX {
                let from = worker + 4 * (round % 5);
                let to = worker + 20 + 4 * (round % 5);
                let mut txn = txns.begin().await.unwrap();
                let mut balances = [0; 2];
                for (balances, number) in balances.iter_mut().zip([from, to]) {
                    let value = txn.get(account(number)).await.unwrap().unwrap();
                    *balances = std::str::from_utf8(&value).unwrap().parse::<i64>().unwrap();
                }
                txn.put(account(from), (balances[0] - 1).to_string()).await.unwrap();
                txn.put(account(to), (balances[1] + 1).to_string()).await.unwrap();
                txn.commit().await.unwrap();
            }
        })
    });
    let workers: Vec<_> = workers.collect();

    let dir = tempfile::tempdir().unwrap();
    let repository = local_repository(dir.path());
    let mut backup_timestamps = Vec::new();
    for _ in 0..5 {
        backup_timestamps.push(take_backup(&client, &repository).await.unwrap().header.backup_ts);
    }
    long_txn.commit().await.unwrap();
    take_backup(&client, &repository).await.unwrap();
    for worker in &workers {
        worker.abort();
    }

    let mut snapshots = Vec::new();
    for name in repository.names().await.unwrap() {
        let (_cluster, client) = cluster(ApiMode::V1).await;
        let manifest = repository.manifest(&name).await.unwrap();
        let options = RestoreOptions::default();
        let progress = Progress::default();
        restore(&client, &repository, &manifest, &options, &progress).await.unwrap();

        let mut pairs = scan_all(&client).await;
        let long_txn = pairs.extract_if(.., |pair| !pair.key.starts_with(b"account-")).count();
        assert_eq!(
            long_txn,
            if backup_timestamps.contains(&manifest.header.backup_ts) { 0 } else { 2 }
        );
        let amount =
            |pair: &Pair| std::str::from_utf8(&pair.value).unwrap().parse::<i64>().unwrap();
        assert_eq!(pairs.len(), ACCOUNTS);
        assert_eq!(
            pairs.iter().map(amount).sum::<i64>(),
            INITIAL_BALANCE * ACCOUNTS as i64,
            "{name}"
        );
        snapshots.push(pairs);
    }

    snapshots.dedup();
    assert!(snapshots.len() > 1, "the backups should differ, because transfers ran concurrently");
}

#[tokio::test]
async fn raw_restore_preserves_column_families_and_ttls() {
    let (_cluster, client) = cluster(ApiMode::V2).await;
    let raw = client.raw();
    for number in 0..40 {
        raw.put(format!("{number:02}"), format!("value {number}")).await.unwrap();
    }
    raw.put_with_ttl("ends", "later", Some(Duration::from_secs(5000))).await.unwrap();
    raw.clone().with_cf(Cf::Write).put("other", "family").await.unwrap();
    raw.put("empty", "").await.unwrap();
    put_all(&client, &numbered(10, "beside them")).await;
    wait_for_splits(&client).await;

    let dir = tempfile::tempdir().unwrap();
    let repository = local_repository(dir.path());
    assert_eq!(take_backup(&client, &repository).await.unwrap().pairs, 53);
    let (_cluster, restored) = cluster(ApiMode::V2).await;
    let summary = restore_newest(&restored, &repository, RestoreOptions::default()).await.unwrap();
    assert_eq!(summary, RestoreSummary { read: 53, written: 53, ..RestoreSummary::default() });

    let sums =
        (raw.checksum(KeyRange::all()).await, restored.raw().checksum(KeyRange::all()).await);
    assert_eq!(sums.0, sums.1);
    assert_eq!(scan_all(&client).await, scan_all(&restored).await);
    let write_cf_value = restored.raw().with_cf(Cf::Write).get("other").await.unwrap();
    assert_eq!(write_cf_value, Some("family".into()));
    let ttl = restored.raw().ttl("ends").await.unwrap();
    assert!(matches!(ttl, TimeToLive::Seconds(4000..=5000)), "{ttl:?}");
    assert_eq!(restored.raw().ttl("00").await.unwrap(), TimeToLive::Forever);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raw_backup_is_consistent_within_region() {
    let cluster = Cluster::builder().start().await.unwrap();
    let client = cluster.patient_client().await;
    let raw = client.raw();
    // Write enough data between the keys `a` and `z` that the scan response spans several messages.
    for number in 0..40 {
        raw.put(format!("m/{number:02}"), vec![number; 100_000]).await.unwrap();
    }
    raw.batch_put([Pair::new("a", "0"), Pair::new("z", "0")], None).await.unwrap();
    let writer = tokio::spawn(async move {
        for number in 1..u64::MAX {
            let batch = ["a", "z"].map(|key| Pair::new(key, number.to_string()));
            raw.batch_put(batch, None).await.unwrap();
        }
    });

    let dir = tempfile::tempdir().unwrap();
    let repository = local_repository(dir.path());
    let mut values = Vec::new();
    for _ in 0..5 {
        // Throttle the backup, so that concurrent writes happen between the messages of the scan
        // response.
        let options = BackupOptions { bytes_per_second: Some(20 << 20) };
        let summary = back_up(&client, &repository, &options, &Progress::default()).await.unwrap();
        assert_eq!(summary.pairs, 42);

        let manifest = repository.manifest(&summary.name).await.unwrap();
        let mut pairs = Vec::new();
        for chunk in manifest.chunks() {
            pairs.extend(repository.pairs(chunk).await.unwrap());
        }
        let (first, last) = (&pairs[0], &pairs[41]);
        assert_eq!((&first.key[..], &last.key[..]), (&b"a"[..], &b"z"[..]));
        assert_eq!(first.value, last.value);
        values.push(first.value.clone());
    }

    writer.abort();
    values.dedup();
    assert!(values.len() > 1, "the backups should differ, because writes ran concurrently");
}

/// Local backup storage that calls a hook before each read and write. If the hook returns an error,
/// the operation fails.
pub(crate) struct Hooked<F>(pub(crate) LocalStorage, pub(crate) F);

/// The storage operation that a hook is called for.
#[derive(Clone, Copy)]
pub(crate) enum Access<'a> {
    Read(&'a str),
    Write,
}

impl<F> std::fmt::Debug for Hooked<F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

impl<F: Fn(Access<'_>) -> Result<(), Error> + Send + Sync> Storage for Hooked<F> {
    fn name(&self) -> String {
        self.0.name()
    }

    fn for_log(&self) -> Arc<dyn Storage> {
        self.0.for_log()
    }

    fn put<'a>(&'a self, name: &'a str, bytes: Vec<u8>) -> BoxFuture<'a, Result<(), Error>> {
        ready(self.1(Access::Write)).and_then(|()| self.0.put(name, bytes)).boxed()
    }

    fn get<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Option<Bytes>, Error>> {
        ready(self.1(Access::Read(name))).and_then(|()| self.0.get(name)).boxed()
    }

    fn list<'a>(&'a self, dir: &'a str) -> BoxFuture<'a, Result<Vec<String>, Error>> {
        self.0.list(dir)
    }

    fn remove<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<(), Error>> {
        ready(self.1(Access::Write)).and_then(|()| self.0.remove(name)).boxed()
    }

    fn pin<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Pin, Error>> {
        self.0.pin(name)
    }

    fn remove_unless_pinned<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<bool, Error>> {
        ready(self.1(Access::Write)).and_then(|()| self.0.remove_unless_pinned(name)).boxed()
    }

    fn lock(&self) -> BoxFuture<'_, Result<FileLock, Error>> {
        self.0.lock()
    }
}

/// Returns a repository that accepts `writes` writes and fails all later writes, as if the process
/// had been killed at that point.
fn failing_after(dir: &Path, writes: usize) -> Repository {
    let write_count = AtomicUsize::new(0);
    Repository::new(Arc::new(Hooked(
        LocalStorage::new(dir),
        move |access: Access<'_>| match access {
            Access::Write if write_count.fetch_add(1, Ordering::Relaxed) >= writes => {
                Err(Error::Storage { name: "killed".to_owned(), reason: String::new() })
            }
            _ => Ok(()),
        },
    )))
}

#[tokio::test]
async fn interrupted_backup_is_invisible_until_resumed() {
    let (_cluster, client) = cluster(ApiMode::V1).await;
    put_all(&client, &numbered(40, "first")).await;
    wait_for_splits(&client).await;
    let before = scan_all(&client).await;
    let dir = tempfile::tempdir().unwrap();
    let repository = local_repository(dir.path());

    let mut interruptions = 0;
    let summary = loop {
        // Allow one more write than in the previous attempt.
        match take_backup(&client, &failing_after(dir.path(), interruptions)).await {
            Ok(summary) => break summary,
            Err(error) => assert_eq!(error.code(), Code::BackupStorage),
        }
        interruptions += 1;
        assert!(interruptions < 1000, "the backup never finished");
        if let Ok(name) = repository.find(None).await {
            // The backup is complete, and only the cleanup was interrupted.
            let verified = verify(&repository, &[name], &Progress::default()).await.unwrap();
            assert_eq!(verified.corrupt, []);
            break take_backup(&client, &repository).await.unwrap();
        }
        // This write commits after the backup's timestamp, so the resumed backup must not include
        // the new value.
        put_all(&client, &numbered(1, &format!("later {interruptions}"))).await;
    };

    assert!(interruptions > 2);
    assert!(summary.resumed);
    assert_eq!(repository.names().await.unwrap(), std::slice::from_ref(&summary.name));

    let manifest = repository.manifest(&summary.name).await.unwrap();
    let (_cluster, restored) = cluster(ApiMode::V1).await;
    let options = RestoreOptions::default();
    let progress = Progress::default();
    restore(&restored, &repository, &manifest, &options, &progress).await.unwrap();
    let snapshot = client.txn().snapshot(manifest.header.backup_ts);
    let expected = snapshot.scan(KeyRange::all(), 10_000).await.unwrap();
    assert_eq!(scan_all(&restored).await, expected);
    assert_eq!(expected[1..], before[1..]);
}

#[tokio::test]
async fn backup_resumes_inside_a_region() {
    let cluster = Cluster::builder().api(ApiMode::V1).start().await.unwrap();
    let client = cluster.patient_client().await;
    for number in 0..56_u8 {
        let mut txn = client.txn().begin().await.unwrap();
        txn.put(format!("key/{number:02}"), vec![number; 1 << 20]).await.unwrap();
        txn.commit().await.unwrap();
    }
    let dir = tempfile::tempdir().unwrap();
    let chunks = take_backup(&client, &local_repository(dir.path())).await.unwrap().chunks;

    // The run fails just before its last chunks.
    let dir = tempfile::tempdir().unwrap();
    take_backup(&client, &failing_after(dir.path(), chunks + 1)).await.unwrap_err();
    let summary = take_backup(&client, &local_repository(dir.path())).await.unwrap();
    assert!(summary.resumed && summary.new_chunks > 0, "{summary:?}");
    assert_eq!((summary.pairs, summary.chunks), (56, chunks));
}

#[tokio::test]
async fn backups_share_chunks_and_prune_keeps_referenced_ones() {
    // Chunks end at region boundaries, so no region may split between the backups.
    let cluster = Cluster::builder().api(ApiMode::V1).start().await.unwrap();
    let client = cluster.patient_client().await;
    put_all(&client, &numbered(60, "first")).await;
    for key in ["key/0015", "key/0030", "key/0045"] {
        cluster.patient_faults().split(key).await.unwrap();
    }
    wait_for_splits(&client).await;

    let dir = tempfile::tempdir().unwrap();
    let repository = local_repository(dir.path());
    let first = take_backup(&client, &repository).await.unwrap();
    assert!(first.chunks > 3);
    assert_eq!(first.new_chunks, first.chunks);
    put_all(&client, &[("key/0003".to_owned(), "changed".to_owned())]).await;
    let second = take_backup(&client, &repository).await.unwrap();
    assert!((1..=2).contains(&second.new_chunks), "{second:?}");

    let unpruned = prune(&repository, Duration::from_secs(3600), &[]).await.unwrap();
    assert_eq!((unpruned.backups.len(), unpruned.remaining), (0, 2));
    let pruned = prune(&repository, Duration::ZERO, &[]).await.unwrap();
    assert_eq!((pruned.backups, pruned.remaining), (vec![first.name], 1));
    assert!(pruned.chunks > 0);
    let verified = verify(&repository, &[second.name], &Progress::default()).await.unwrap();
    assert_eq!((verified.corrupt, verified.chunks), (vec![], second.chunks));
}

/// Restores each backup into a new cluster, and asserts that the result equals the source cluster's
/// snapshot at the backup timestamp.
async fn assert_restorable(client: &Client, repository: &Repository) {
    for name in repository.names().await.unwrap() {
        let manifest = repository.manifest(&name).await.unwrap();
        let expected =
            client.txn().snapshot(manifest.header.backup_ts).scan(KeyRange::all(), 10_000).await;
        let (_cluster, restored) = cluster(ApiMode::V1).await;
        let options = RestoreOptions::default();
        let progress = Progress::default();
        restore(&restored, repository, &manifest, &options, &progress).await.unwrap();
        assert_eq!(scan_all(&restored).await, expected.unwrap(), "{name}");
    }
}

/// The timeout for direct RPCs.

#[tokio::test]
async fn incremental_backup_reads_only_changes() {
    let (cluster, client) = cluster(ApiMode::V1).await;
    put_all(&client, &numbered(200, &"long ".repeat(100))).await;
    wait_for_splits(&client).await;
    let dir = tempfile::tempdir().unwrap();
    let repository = local_repository(dir.path());
    let backup = async || {
        let progress = Progress::default();
        let options = BackupOptions::default();
        let summary = back_up(&client, &repository, &options, &progress).await.unwrap();
        (summary, progress.get().2)
    };

    let (first, all_bytes) = backup().await;
    assert_eq!(first.backup_type, BackupType::Full);

    // Add enough keys to change the region boundaries before the next backup.
    let new = |number: usize| (format!("key/{:04}/new", 3 * number), "new".to_owned());
    put_all(&client, &(0..30).map(new).collect::<Vec<_>>()).await;
    let mut txn = client.txn().begin().await.unwrap();
    for number in (0..200).step_by(7).chain(100..120) {
        txn.delete(format!("key/{number:04}")).await.unwrap();
    }
    txn.put("key/0001", "changed").await.unwrap();
    txn.commit().await.unwrap();
    let (second, bytes) = backup().await;
    assert_eq!(second.backup_type, BackupType::Incremental(first.name.clone()));
    assert!(bytes > 0 && bytes < all_bytes / 10, "{bytes} of {all_bytes} bytes were read");

    let mut previous_name = second.name.clone();
    let repeat_backup = async || {
        let (next, bytes) = backup().await;
        let base = std::mem::replace(&mut previous_name, next.name.clone());
        assert_eq!((&next.backup_type, bytes), (&BackupType::Incremental(base), 0));
        assert_eq!(next.pairs, second.pairs);
        next
    };
    // The chunk boundaries change for as long as regions are still splitting.
    let third = eventually("no chunk is new", repeat_backup, |next| next.new_chunks == 0).await;
    assert_restorable(&client, &repository).await;

    // `UnsafeDestroyRange` leaves no MVCC delete markers, but the incremental backup must still
    // notice the missing keys.
    put_all(&client, &numbered(1, "once more")).await;
    let destroyed = KeyRange::new("key/0050", "key/0060");
    let remaining_keys =
        scan_all(&client).await.iter().filter(|pair| !destroyed.contains(&pair.key)).count();

    let store = Dialer::to(&cluster.stores()[0], patient::TIMEOUT, &Security::default()).unwrap();
    let KeyRange { start: start_key, end: end_key } = destroyed;
    let request = UnsafeDestroyRangeRequest { start_key, end_key, ..Default::default() };
    let mut store = TikvClient::new(store.connect().await.unwrap());
    let response = store.unsafe_destroy_range(request).await.unwrap();
    assert_eq!(response.into_inner().error, "");

    let (fourth, _) = backup().await;
    assert_eq!(
        (fourth.backup_type, fourth.pairs),
        (BackupType::Incremental(third.name), remaining_keys as u64)
    );
    let pruned = prune(&repository, Duration::ZERO, &[]).await.unwrap();
    assert_eq!(pruned.remaining, 1);
    assert_restorable(&client, &repository).await;

    // Remove the backup's service safe point, and advance the GC safe point past the backup's
    // timestamp. The next backup must then be a full backup.
    put_all(&client, &numbered(1, "changed after it")).await;
    let service = format!("tinykv-backup-{}", fourth.name);
    client.txn().remove_service_safe_point(&service).await.unwrap();
    let scheduler = Scheduler::new(cluster.endpoints(), patient::TIMEOUT).unwrap();
    let safe_point = client.timestamp().await.unwrap().0;
    let request = UpdateGcSafePointRequest { header: None, safe_point };
    scheduler.update_gc_safe_point(request).await.unwrap();
    let (fifth, _) = backup().await;
    assert_eq!(
        (fifth.backup_type, fifth.pairs),
        (BackupType::BaseExpired(fourth.name), remaining_keys as u64)
    );
    prune(&repository, Duration::ZERO, &[]).await.unwrap();
    assert_restorable(&client, &repository).await;
}

#[tokio::test]
async fn corruption_is_detected_and_never_restored() {
    let (_cluster, client) = cluster(ApiMode::V1).await;
    // Eight keys fit in one region, so the backup has a single chunk.
    put_all(&client, &numbered(8, "first")).await;
    let dir = tempfile::tempdir().unwrap();
    let repository = local_repository(dir.path());
    let summary = take_backup(&client, &repository).await.unwrap();
    let files = std::fs::read_dir(dir.path().join("pieces")).unwrap();
    let (_cluster, restored) = cluster(ApiMode::V1).await;

    for file in files.map(|entry| entry.unwrap().path()) {
        let intact = std::fs::read(&file).unwrap();
        for at in [0, intact.len() / 2, intact.len() - 1] {
            let mut corrupt = intact.clone();
            corrupt[at] ^= 1;
            std::fs::write(&file, corrupt).unwrap();
            let names = [summary.name.clone()];
            let found = verify(&repository, &names, &Progress::default()).await.unwrap();
            assert_eq!(found.corrupt.len(), 1);
            assert_eq!(found.corrupt[0].backups, names);
            let error = restore_newest(&restored, &repository, RestoreOptions::default()).await;
            assert_eq!(error.unwrap_err().code(), Code::BackupDamaged);
        }

        std::fs::remove_file(&file).unwrap();
        let error = restore_newest(&restored, &repository, RestoreOptions::default()).await;
        assert_eq!(error.unwrap_err().code(), Code::BackupDamaged);
        assert_eq!(scan_all(&restored).await, []);

        let next_backup = take_backup(&client, &repository).await.unwrap();
        assert_eq!(next_backup.new_chunks, 1, "the next backup should rewrite the missing chunk");
        assert_eq!(std::fs::read(&file).unwrap(), intact);
    }

    restore_newest(&restored, &repository, RestoreOptions::default()).await.unwrap();
    assert_eq!(scan_all(&restored).await, scan_all(&client).await);
}

#[tokio::test]
async fn corrupt_backup_is_removable_and_does_not_hide_others() {
    let (cluster, client) = cluster(ApiMode::V1).await;
    let dir = tempfile::tempdir().unwrap();
    let repository = local_repository(dir.path());
    put_all(&client, &numbered(2, "first")).await;
    let lost = take_backup(&client, &repository).await.unwrap().name;
    put_all(&client, &numbered(2, "second")).await;
    let intact = take_backup(&client, &repository).await.unwrap().name;
    std::fs::write(dir.path().join("backups/notes.txt"), "which disk was it?").unwrap();
    std::fs::write(dir.path().join("backups").join(&lost), "TKBK").unwrap();

    let at = dir.path().to_str().unwrap();
    let (code, listed, stderr) = run(&cluster, &["backup", "list", at, "-o", "plain"], b"");
    assert_eq!((code, listed), (Some(1), format!("{intact}\n")), "{stderr}");
    assert!(stderr.contains("TK8002") && stderr.contains(&lost), "{stderr}");

    let prune = ["backup", "prune", at, "--keep", "1d"];
    assert!(
        run(&cluster, &prune, b"").2.contains("TK8002"),
        "prune should fail, because the corrupt backup's chunks are unknown"
    );
    run(&cluster, &["backup", "verify", at, "--remove-damaged"], b"");
    assert!(tinykv(&cluster, &prune).ends_with("1 backup left\n"));
    assert_eq!(tinykv(&cluster, &["backup", "list", at, "-o", "plain"]), format!("{intact}\n"));

    let (code, _, stderr) = run(&cluster, &["backup", "list", "/no/such/folder"], b"");
    assert_eq!(code, Some(5), "{stderr}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prune_and_verify_use_the_same_words_in_all_formats() {
    let (cluster, client) = cluster(ApiMode::V1).await;
    put_all(&client, &numbered(2, "value")).await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_str().unwrap();
    tinykv(&cluster, &["backup", path]);

    let prune = |format| tinykv(&cluster, &["backup", "prune", path, "--keep", "1d", "-o", format]);
    assert_eq!(prune("table"), "removed 0 backups and 0 chunks; 1 backup left\n");
    assert_eq!(prune("plain"), "removed 0 backups and 0 chunks; 1 backup left\n");
    assert_eq!(prune("json"), "{\"chunks\":0,\"in_use\":[],\"left\":1,\"removed\":[]}\n");

    let assert_verify_prints = |format: &str, start: &str, end: &str| {
        let (_, stdout, _) = run(&cluster, &["backup", "verify", path, "-o", format], b"");
        assert!(stdout.starts_with(start) && stdout.ends_with(end), "{stdout}");
    };
    assert_verify_prints("table", "1 backup, 1 chunk, ", ": all intact\n");
    assert_verify_prints("plain", "1 backup, 1 chunk, ", ": all intact\n");
    assert_verify_prints("json", "{\"backups\":1,\"bytes\":", ",\"chunks\":1,\"corrupt\":0}\n");

    for chunk in std::fs::read_dir(dir.path().join("pieces")).unwrap() {
        std::fs::remove_file(chunk.unwrap().path()).unwrap();
    }
    assert_verify_prints("table", "1 backup, ", ": 1 file corrupt or missing\n");
    assert_verify_prints("plain", "1 backup, ", ": 1 file corrupt or missing\n");
}

#[tokio::test]
async fn v1_cluster_restores_one_key_mode_of_mixed_backup() {
    let (_cluster, client) = cluster(ApiMode::V2).await;
    client.raw().put("user/1", "raw").await.unwrap();
    put_all(&client, &numbered(2, "beside it")).await;
    let dir = tempfile::tempdir().unwrap();
    let repository = local_repository(dir.path());
    take_backup(&client, &repository).await.unwrap();

    let (_cluster, restored) = cluster(ApiMode::V1).await;
    let error =
        restore_newest(&restored, &repository, RestoreOptions::default()).await.unwrap_err();
    assert_eq!(error.code(), Code::KeyModeConflict);

    let target = Target { from: "user/".into(), to: "user/".into() };
    let options = RestoreOptions { target, ..RestoreOptions::default() };
    assert_eq!(restore_newest(&restored, &repository, options).await.unwrap().written, 1);
    assert_eq!(restored.raw().get("user/1").await.unwrap(), Some("raw".into()));
}

#[tokio::test]
async fn restore_keeps_existing_data_unless_overwriting() {
    let (_cluster, client) = cluster(ApiMode::V1).await;
    put_all(&client, &numbered(20, "first")).await;
    let before = scan_all(&client).await;
    let dir = tempfile::tempdir().unwrap();
    let repository = local_repository(dir.path());
    take_backup(&client, &repository).await.unwrap();
    let unchanged = restore_newest(&client, &repository, RestoreOptions::default()).await.unwrap();
    assert_eq!(unchanged, RestoreSummary { read: 20, ..RestoreSummary::default() });

    let other = |key: &str, value: &str| (key.to_owned(), value.to_owned());
    put_all(&client, &[other("a", "new"), other("key/0007", "changed"), other("z", "new")]).await;
    let changed = scan_all(&client).await;
    let error = restore_newest(&client, &repository, RestoreOptions::default()).await.unwrap_err();
    assert_eq!(error.code(), Code::RestoreOccupied, "{error}");
    assert_eq!(scan_all(&client).await, changed);

    let relocated = Target { from: "key/000".into(), to: "old/".into() };
    let options = RestoreOptions { target: relocated, ..RestoreOptions::default() };
    assert_eq!(restore_newest(&client, &repository, options).await.unwrap().written, 10);
    let txn = client.txn().begin().await.unwrap();
    assert_eq!(txn.get("old/7").await.unwrap(), Some("first-7".into()));
    assert_eq!(txn.get("key/0007").await.unwrap(), Some("changed".into()));

    let options =
        RestoreOptions { on_conflict: OnConflict::Overwrite, ..RestoreOptions::default() };
    let summary = restore_newest(&client, &repository, options).await.unwrap();
    assert_eq!(
        summary,
        RestoreSummary { read: 20, written: 1, removed: 12, ..RestoreSummary::default() }
    );
    assert_eq!(scan_all(&client).await, before);
}

/// Runs a `tinykv` command, asserts that it succeeds, and returns its stdout.
pub(crate) fn tinykv(cluster: &Cluster, args: &[&str]) -> String {
    let (code, out, stderr) = run(cluster, args, b"");
    assert_eq!(code, Some(0), "{args:?}: {stderr}");
    out
}

/// Runs a `tinykv` command with `input` on stdin. Returns its exit code, stdout and stderr.
pub(crate) fn run(cluster: &Cluster, args: &[&str], input: &[u8]) -> (Option<i32>, String, String) {
    let output = run_with_input(&mut command(cluster, args), input);
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code(), text(output.stdout), text(output.stderr))
}

fn command(cluster: &Cluster, args: &[&str]) -> Command {
    let mut command = testkit::command::command(env!("CARGO_BIN_EXE_tinykv"), Path::new("."));
    command.args(args);
    command.env("TINYKV_ENDPOINTS", cluster.endpoints().join(","));
    command
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rerunning_command_resumes_killed_backup() {
    let (from, client) = cluster(ApiMode::V1).await;
    put_all(&client, &numbered(60, "first")).await;
    wait_for_splits(&client).await;
    let dir = tempfile::tempdir().unwrap();
    let location = dir.path().join("new/backups");
    let path = location.to_str().unwrap();

    // At one byte per second, the backup reads its first page and then stalls for hours.
    let mut slow = command(&from, &["backup", path, "--rate", "1"]).spawn().unwrap();
    let checkpoints = || -> Vec<PathBuf> {
        let files = std::fs::read_dir(location.join("unfinished")).into_iter().flatten();
        files.map(|file| file.unwrap().path()).collect()
    };
    // Ignore temporary files. A checkpoint survives the kill only after it has been renamed to its
    // final name.
    let is_final = |file: &PathBuf| file.extension().is_some_and(|end| end != "tmp");
    let final_checkpoints = async || {
        assert_eq!(slow.try_wait().unwrap(), None);
        checkpoints().into_iter().filter(is_final).count()
    };
    eventually("the backup has two checkpoints", final_checkpoints, |count| *count >= 2).await;
    slow.kill().unwrap();
    slow.wait().unwrap();
    assert_eq!(tinykv(&from, &["backup", "list", path, "-o", "plain"]), "");

    let summary = tinykv(&from, &["backup", path, "-o", "json"]);
    let summary: serde_json::Value = serde_json::from_str(&summary).unwrap();
    assert_eq!((&summary["keys"], &summary["resumed"]), (&60.into(), &true.into()));
    assert_eq!(checkpoints(), [] as [PathBuf; 0]);
    assert!(tinykv(&from, &["backup", "verify", path]).ends_with(": all intact\n"));

    let (to, restored) = cluster(ApiMode::V1).await;
    let name = summary["backup"].as_str().unwrap();
    let stdout = tinykv(&to, &["restore", path, "--backup", &name[..8]]);
    assert_eq!(stdout, format!("restored {name}: 60 keys written\n"));
    assert_eq!(scan_all(&restored).await, scan_all(&client).await);
}

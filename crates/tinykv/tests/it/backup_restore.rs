//! Tests for restore and prune options: keyspaces, missing keys, backups of several clusters, and
//! concurrent prunes.
#![cfg(feature = "cli")]

use std::{
    os::unix::fs::PermissionsExt as _,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use backup::{LocalStorage, Progress, Repository, RestoreOptions, prune, restore, verify};
use client::{Keyspace, Pair, TimeToLive};
use testkit::patient;
use tinykv::{ApiMode, Cluster};

use crate::{
    backup::{Access, Hooked, cluster, numbered, put_all, run, tinykv},
    embedded::Patient,
};

fn scan(cluster: &Cluster, options: &[&str]) -> String {
    tinykv(cluster, &[&["scan", "-o", "plain"], options].concat())
}

/// Runs a `tinykv` command, asserts that it fails, and returns its stderr.
fn failure(cluster: &Cluster, args: &[&str]) -> String {
    let (code, _, stderr) = run(cluster, args, b"");
    assert_ne!(code, Some(0), "{args:?}");
    stderr
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keyspaces_are_restored_by_name() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().to_str().unwrap();
    let (source, client) = cluster(ApiMode::V2).await;
    for (id, name) in [(1, "payroll"), (2, "shop")] {
        client.create_keyspace(&Keyspace::new(id, name)).await.unwrap();
        tinykv(&source, &["put", "raw", name, "--keyspace", name, "--raw"]);
        tinykv(&source, &["put", "txn", name, "--keyspace", name, "--txn"]);
    }
    assert_eq!(scan(&source, &[]), "");
    tinykv(&source, &["backup", dir]);

    // In the target cluster, keyspace IDs 1 and 2 have different names than in the source cluster.
    let target = Cluster::builder().api(ApiMode::V2).schedulers(3).start().await.unwrap();
    let client = target.patient_client().await;
    for (id, name) in [(1, "shop"), (2, "other")] {
        client.create_keyspace(&Keyspace::new(id, name)).await.unwrap();
    }
    tinykv(&target, &["put", "raw", "other", "--keyspace", "other", "--raw"]);
    tinykv(&target, &["restore", dir, "--keyspace", "shop", "--prefix", "raw", "--to", "copy"]);
    assert_eq!(scan(&target, &["--raw", "--keyspace", "shop"]), "copy\tshop\n");
    assert!(failure(&target, &["scan", "--keyspace", "payroll"]).contains("does not exist"));
    let (code, _, stderr) = run(&target, &["restore", dir, "--overwrite", "--yes"], b"");
    assert!(code == Some(0) && stderr.contains("left unchanged: other"), "{stderr}");
    for name in ["payroll", "shop", "other"] {
        assert_eq!(scan(&target, &["--raw", "--keyspace", name]), format!("raw\t{name}\n"));
    }
    assert_eq!(tinykv(&target, &["get", "txn", "--txn", "--keyspace", "payroll"]), "payroll\n");

    let export = tinykv(&target, &["export", "--raw", "--keyspace", "shop"]);
    assert_eq!(
        run(&target, &["import", "--raw", "--keyspace", "other"], export.as_bytes()).0,
        Some(0)
    );
    tinykv(&target, &["delete", "raw", "--keyspace", "shop", "--raw"]);
    assert_eq!(scan(&target, &["--raw", "--keyspace", "shop"]), "");
    assert_eq!(scan(&target, &["--raw", "--keyspace", "other"]), "raw\tshop\n");

    let (v1, _) = cluster(ApiMode::V1).await;
    assert!(failure(&v1, &["restore", dir]).contains("--keyspace NAME"));
    assert!(failure(&v1, &["restore", dir, "--keyspace", "typo"]).contains("TK8003"));
    assert!(failure(&v1, &["get", "raw", "--keyspace", "shop"]).contains("API mode v2"));
    tinykv(&v1, &["restore", dir, "--keyspace", "shop", "--prefix", "txn"]);
    assert_eq!(scan(&v1, &[]), "txn\tshop\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partial_backup_restores_default_keyspace_with_warning() {
    let dir = tempfile::tempdir().unwrap();
    for line in include_str!("../../../backup/tests/golden/format-1.txt").lines().skip(1) {
        let (name, hex) = line.split_once(' ').unwrap();
        let path = dir.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, hex::decode(hex).unwrap()).unwrap();
    }

    let (target, client) = cluster(ApiMode::V2).await;
    client.create_keyspace(&Keyspace::new(1, "shop")).await.unwrap();
    tinykv(&target, &["put", "kept", "1", "--keyspace", "shop"]);

    let args = ["restore", dir.path().to_str().unwrap(), "--overwrite", "--yes"];
    let (code, _, stderr) = run(&target, &args, b"");
    assert!(code == Some(0) && stderr.contains("only the keyspace DEFAULT"), "{stderr}");
    assert_eq!(scan(&target, &["--raw"]), "a\t1\n");
    assert_eq!(scan(&target, &["--txn", "--keys-only"]), "x\n");
    assert_eq!(scan(&target, &["--keyspace", "shop"]), "kept\t1\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_missing_restores_deleted_keys_and_keeps_newer_writes() {
    for kind in ["--raw", "--txn"] {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().to_str().unwrap();
        let (live, _) = cluster(ApiMode::V1).await;
        for key in ["changed", "deleted"] {
            tinykv(&live, &["put", key, "old", kind]);
        }
        tinykv(&live, &["backup", dir]);

        for key in ["added", "changed"] {
            tinykv(&live, &["put", key, "new"]);
        }
        tinykv(&live, &["delete", "deleted"]);

        for (flag, effect) in [
            ("--only-missing", "write 1 key and remove 0 keys\n"),
            ("--overwrite", "write 2 keys and remove 1 key\n"),
        ] {
            let dry_run = tinykv(&live, &["restore", dir, flag, "--dry-run"]);
            assert!(dry_run.ends_with(effect), "{dry_run}");
            assert_eq!(scan(&live, &[]), "added\tnew\nchanged\tnew\n");
        }

        assert!(failure(&live, &["restore", dir]).contains("--only-missing"));
        assert!(tinykv(&live, &["restore", dir, "--only-missing"]).ends_with(": 1 key written\n"));
        assert_eq!(scan(&live, &[]), "added\tnew\nchanged\tnew\ndeleted\told\n");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rebuilt_cluster_backup_does_not_displace_lost_cluster_backup() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().to_str().unwrap();
    let (lost, client) = cluster(ApiMode::V1).await;
    let lost_id = client.cluster_id().to_string();
    tinykv(&lost, &["put", "precious", "data"]);
    tinykv(&lost, &["backup", dir]);
    let (rebuilt, _) = cluster(ApiMode::V1).await;
    tinykv(&rebuilt, &["backup", dir]);
    let prune = ["backup", "prune", dir, "--keep", "1ms"];
    assert!(tinykv(&rebuilt, &prune).ends_with("2 backups left\n"));

    let stderr = failure(&rebuilt, &["restore", dir]);
    assert!(stderr.contains(&lost_id) && stderr.contains("--cluster ID"), "{stderr}");
    tinykv(&rebuilt, &["restore", dir, "--cluster", &lost_id]);
    assert_eq!(scan(&rebuilt, &[]), "precious\tdata\n");
    let forget = [&prune[..], &["--forget-cluster", &lost_id]].concat();
    assert!(tinykv(&rebuilt, &forget).ends_with("1 backup left\n"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prune_keeps_backup_that_is_being_read() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_str().unwrap().to_owned();
    let (source, client) = cluster(ApiMode::V1).await;
    for value in ["old", "new"] {
        put_all(&client, &numbered(5, value)).await;
        tinykv(&source, &["backup", &path]);
    }

    // Run a prune in another process just before each chunk is read.
    let prunes = Arc::new(AtomicUsize::new(0));
    let prune_count = Arc::clone(&prunes);
    let hook = move |access: Access<'_>| {
        if matches!(access, Access::Read(name) if name.starts_with("pieces/")) {
            let (_, _, stderr) = run(&source, &["backup", "prune", &path, "--keep", "1ms"], b"");
            assert!(stderr.contains("a restore or verify is reading it"), "{stderr}");
            prune_count.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    };

    let repository = Repository::new(Arc::new(Hooked(LocalStorage::new(dir.path()), hook)));
    let old = &repository.names().await.unwrap()[..1];
    let manifest = repository.manifest(&old[0]).await.unwrap();
    let (_target, client) = cluster(ApiMode::V1).await;
    let options = RestoreOptions::default();
    let progress = Progress::default();
    let restored = restore(&client, &repository, &manifest, &options, &progress).await.unwrap();
    let verified = verify(&repository, old, &progress).await.unwrap();
    assert_eq!((restored.written, verified.chunks, verified.corrupt), (5, 1, vec![]));
    assert!(prunes.load(Ordering::Relaxed) >= 2);
    assert_eq!(prune(&repository, Duration::ZERO, &[]).await.unwrap().backups, old);
}

/// Returns the number of gRPC requests of type `kind` that the first store has served.
pub(crate) async fn requests(cluster: &Cluster, kind: &str) -> u64 {
    let address = &cluster.status_addresses()[0];
    let metrics = client::shell::http::get(address, "/metrics", patient::TIMEOUT).await;
    let series = format!("tikv_grpc_msg_duration_seconds_count{{type=\"{kind}\"");
    let body = metrics.unwrap().body;
    let line = body.lines().find(|line| line.starts_with(&series)).unwrap();
    line.rsplit(' ').next().unwrap().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_with_different_ttls_are_restored_in_batches() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().to_str().unwrap();
    let start = async || Cluster::builder().api(ApiMode::V1Ttl).start().await.unwrap();
    let source = start().await;
    let target = start().await;
    let pairs = (0..2000u64).map(|number| {
        let ttl = (number != 0).then(|| Duration::from_secs(1000 * number));
        (Pair::new(format!("{number:04}"), "v"), ttl)
    });
    source.patient_client().await.raw().batch_put_with_ttls(pairs).await.unwrap();

    tinykv(&source, &["backup", dir]);
    tinykv(&target, &["restore", dir]);
    assert!(requests(&target, "raw_batch_put").await < 20);
    let raw = target.patient_client().await.raw();
    assert_eq!(raw.ttl("0000").await.unwrap(), TimeToLive::Forever);
    assert!(matches!(raw.ttl("0002").await.unwrap(), TimeToLive::Seconds(1500..2500)));
    assert!(matches!(raw.ttl("1999").await.unwrap(), TimeToLive::Seconds(1_998_500..1_999_500)));
}

/// Returns the files under `path` that users other than the owner can access.
fn readable_by_others(path: &Path) -> Vec<String> {
    let metadata = path.metadata().unwrap();
    if metadata.permissions().mode() & 0o077 == 0 {
        return Vec::new();
    }
    if metadata.is_file() {
        return vec![path.display().to_string()];
    }
    path.read_dir().unwrap().flat_map(|entry| readable_by_others(&entry.unwrap().path())).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_backups_and_exports_are_private_to_owner() {
    // Simulate an operator who created world-readable directories in advance.
    let dir = tempfile::tempdir().unwrap();
    let [data, backups, export] =
        ["data", "backups", "export.csv"].map(|name| dir.path().join(name));
    for path in [dir.path(), &data, &data.join("store-1"), &backups, &backups.join("pieces")] {
        std::fs::create_dir_all(path).unwrap();
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).unwrap();
    }

    let cluster = Cluster::builder().data_dir(&data).start().await.unwrap();
    tinykv(&cluster, &["put", "password", "secret"]);
    tinykv(&cluster, &["backup", backups.to_str().unwrap()]);
    tinykv(&cluster, &["export", export.to_str().unwrap()]);
    assert_eq!(readable_by_others(dir.path()), [""; 0]);
    for existing in [data.join("store-1"), backups.join("pieces")] {
        assert_eq!(existing.metadata().unwrap().permissions().mode() & 0o777, 0o700);
    }
}

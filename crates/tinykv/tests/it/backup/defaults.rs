//! Tests what `tinykv backup` and `tinykv restore` do without options.

use tinykv::ApiMode;

use super::{cluster, local_repository, numbered, put_all, run, tinykv};
use crate::backup_follow::while_following;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_takes_the_latest_saved_state() {
    let (source, client) = cluster(ApiMode::V1).await;
    let (target, _) = cluster(ApiMode::V1).await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_str().unwrap();
    let repository = local_repository(dir.path());
    let restore = |options: &[&str]| {
        tinykv(&target, &[&["restore", path, "--overwrite", "--yes"], options].concat());
        tinykv(&target, &["get", "key/0000"])
    };

    put_all(&client, &numbered(1, "base")).await;
    while_following(&client, &repository, put_all(&client, &numbered(1, "log"))).await;
    assert_eq!(restore(&[]), "log-0\n");
    assert_eq!(restore(&["--backup", &repository.find(None).await.unwrap()]), "base-0\n");

    // Without its head, the log could have any changes.
    let (logs, moved) = (dir.path().join("logs"), dir.path().join("moved"));
    std::fs::rename(&logs, &moved).unwrap();
    let (code, _, stderr) = run(&target, &["restore", path, "--overwrite", "--yes"], b"");
    assert!(code == Some(1) && stderr.contains("--remove-damaged"), "{stderr}");
    std::fs::rename(&moved, &logs).unwrap();

    put_all(&client, &numbered(1, "newer")).await;
    tinykv(&source, &["backup", path]);
    assert_eq!(restore(&["--at", "latest"]), "newer-0\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_without_space_fails_leaves_nothing_and_prunes() {
    let (cluster, client) = cluster(ApiMode::V1).await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_str().unwrap();
    let repository = local_repository(dir.path());
    for value in ["first", "second"] {
        put_all(&client, &numbered(1, value)).await;
        tinykv(&cluster, &["backup", path, "--keep", "1d"]);
    }
    let names = repository.names().await.unwrap();
    assert_eq!(names.len(), 2);

    put_all(&client, &numbered(1, "third")).await;
    let backup = ["backup", path, "--keep", "1ms", "--min-free", "1000TiB"];
    let (code, _, stderr) = run(&cluster, &backup, b"");
    assert!(code == Some(1) && stderr.contains("must stay free"), "{stderr}");
    assert_eq!(repository.names().await.unwrap(), names[1..]);
    assert_eq!(std::fs::read_dir(dir.path().join("unfinished")).unwrap().count(), 0);
    tinykv(&cluster, &["backup", "verify", path]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_that_does_not_fit_fails_the_restore_before_any_write() {
    let (source, client) = cluster(ApiMode::V1).await;
    let (target, _) = cluster(ApiMode::V2).await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_str().unwrap();
    put_all(&client, &numbered(30, "v")).await;
    put_all(&client, &[("z".repeat(types::limits::KEY_BYTES_MAX), "v".to_owned())]).await;
    tinykv(&source, &["backup", path]);

    for args in [&["restore", path, "--dry-run"][..], &["restore", path]] {
        let (code, _, stderr) = run(&target, args, b"");
        assert!(code != Some(0) && stderr.contains("TK4106"), "{stderr}");
    }
    assert_eq!(tinykv(&target, &["count", "--txn"]), "0\n");
}

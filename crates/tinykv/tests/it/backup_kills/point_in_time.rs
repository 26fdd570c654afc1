//! Compares point-in-time restores with snapshot reads, after kills of the stores and of the
//! continuous backup. The restores are killed too.
//!
//! Set `BACKUP_RESTORE_POINTS=20` for more kills and restores than the default of 2.

use testkit::process::Process;

use super::*;
use crate::{backup::local_repository, backup_follow::saved};

fn start_backup(cluster: &Cluster, path: &str) -> Process {
    let command = tinykv(
        cluster,
        &["backup", path, "--follow", "--interval", "100ms", "--base-interval", "10s"],
    );
    Process::spawn(command, cluster.dir().join("unused"), cluster.dir().join("backup.log")).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restores_equal_snapshots_across_kills() {
    let points = std::env::var("BACKUP_RESTORE_POINTS").map_or(2, |points| points.parse().unwrap());
    let dir = tempfile::tempdir().unwrap();
    let location = dir.path().join("backups");
    let path = location.to_str().unwrap();
    let repository = local_repository(&location);
    let mut rng = Rng::from_entropy();

    let (mut from, client) = start_cluster(&dir.path().join("from"), 3).await;
    let workers = start_bank(&client).await;
    let mut backup = start_backup(&from, path);
    let mut start = saved(&client, &repository).await;
    let _holds_gc_back = client.txn().snapshot(start);

    // Each round kills a store and the backup, in either order, and picks a time from the round.
    let mut times = Vec::new();
    for round in 0..points {
        wait_for_transfer(&client, &scan_at(&client, start).await).await;

        if round % 2 == 0 {
            backup.send_kill().unwrap();
        }
        kill_store(&mut from, &mut rng).await;
        if round % 2 == 1 {
            saved(&client, &repository).await;
        }
        backup.kill().unwrap();
        backup = start_backup(&from, path);

        let end = saved(&client, &repository).await;
        times.push(TimeStamp(rng.range(start.0..end.0)));
        start = end;
    }
    for worker in workers {
        worker.abort();
    }
    saved(&client, &repository).await;
    backup.kill().unwrap();

    let verify = ["backup", "verify", path];
    assert_success(&verify, &tinykv(&from, &verify).output().unwrap());
    assert_eq!(repository.timeline().await.unwrap().intervals().len(), 1);

    let (mut to, restored) = start_cluster(&dir.path().join("to"), 1).await;
    let mut killer =
        Killer { rng, max_delay: Duration::from_millis(200), command_kills: 0, store_kills: 0 };
    for at in times {
        let time = at.0.to_string();
        let restore = ["restore", path, "--at", &time, "--overwrite", "--yes"];
        killer.run_with_kill(&mut to, &restore).await;
        assert_success(&restore, &tinykv(&to, &restore).output().unwrap());

        let pairs = scan_at(&restored, restored.timestamp().await.unwrap()).await;
        assert_eq!(pairs, scan_at(&client, at).await, "at {at}");
        assert_eq!(pairs.len(), ACCOUNTS);
    }
}

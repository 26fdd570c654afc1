//! Tests restores, standbys, copies and imports across an unfinished upgrade.

use backup::{Placement, standby};
use tinykv::{ApiMode, Cluster};
use types::{Code, KeyMode, TimeStamp};

use super::Sample;
use crate::{
    backup::{
        cluster,
        deadlines::{assert_deadlines, distant, put_until},
        local_repository, run, tinykv,
    },
    backup_follow::while_following,
    embedded::Patient,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deadlines_fail_before_any_write_until_the_level_is_raised() {
    let sample = Sample::unpack("bc2055b");
    let old = sample.builder("v2x3", ApiMode::V2).start().await.unwrap();
    let target = old.patient_client().await;
    for flag in ["--raw", "--txn"] {
        tinykv(&old, &["delete", "--prefix", "", "--yes", flag]);
    }

    let (source, client) = cluster(ApiMode::V2).await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_str().unwrap();
    let repository = local_repository(dir.path());
    put_until(&client, "a", None).await;
    put_until(&client, "lease", distant(1)).await;
    while_following(&client, &repository, async {}).await;

    let export = tinykv(&source, &["export", "--prefix", "lease"]);
    let from = source.endpoints().join(",");
    let commands: [&[&str]; 3] =
        [&["restore", path], &["copy", "--from", &from], &["import", "--txn"]];
    for args in commands {
        let input = if args[0] == "import" { export.as_bytes() } else { b"" };
        let (code, _, stderr) = run(&old, args, input);
        assert!(code == Some(7) && stderr.contains("TK4116"), "{args:?}: {stderr}");
        assert_deadlines(&target, &[]).await;
    }

    let followed = standby::follow(&target, &repository, None, Placement::Skip, &drop).await;
    assert_eq!(followed.unwrap_err().code(), Code::UpgradeUnfinished);
    assert_eq!(standby::force_promote(&target, &drop).await.unwrap().target_ts, TimeStamp::ZERO);

    // Keys without deadlines need no higher level.
    tinykv(&old, &["restore", path, "--prefix", "a"]);
    tinykv(&old, &["level", "raise"]);
    tinykv(&old, &["restore", path]);
    assert_deadlines(&target, &[("a", None), ("lease", distant(1))]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_of_level_8_keep_their_format_and_their_raw_default() {
    let sample = Sample::unpack("bc2055b");
    let old = sample.builder("v2x3", ApiMode::V2).start().await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_str().unwrap();
    tinykv(&old, &["backup", path]);
    let name = local_repository(dir.path()).find(None).await.unwrap();
    let manifest = std::fs::read(dir.path().join("backups").join(name)).unwrap();
    assert_eq!(types::codec::get_record(&manifest).unwrap().0, 3);

    for backup in [path, &sample.path("v2x3.backup")] {
        let new = Cluster::builder().api(ApiMode::V2).start().await.unwrap();
        tinykv(&new, &["restore", backup, "--skip-placement"]);
        sample.assert_data(&new, &["v2x3.raw", "v2x3.txn"]);
        assert_eq!(new.patient_client().await.default_key_mode().await.unwrap(), KeyMode::Raw);
    }
}

//! The procedures for continuous backup and point-in-time restore.

use std::time::Duration;

use backup::format_time;
use testkit::{block_on, patient, process::Process};
use types::TimeStamp;

use super::{page::Section, site::Site};
use crate::{backup::local_repository, backup_follow::saved};

/// Deletes a key during a continuous backup, and restores it with each of the manual's commands.
pub(super) fn undo_a_delete(section: &Section, site: &mut Site) {
    let command = |prefix| section.command(prefix).replace("/mnt/backups", "continuous");
    let dir = site.dir("shell");
    let follow =
        site.command("shell", &format!("exec {} --interval 100ms", command("tinykv backup /")));
    let mut backup = Process::spawn(follow, dir.join("unused"), dir.join("backup.log")).unwrap();

    site.ok("tinykv put user/1 Ada");
    let before_delete = block_on(async {
        let endpoint = site.map_addresses("10.0.0.1:2379");
        let client = patient::connect([endpoint]).await;
        let repository = local_repository(&dir.join("continuous"));
        let ms = saved(&client, &repository).await.physical_ms() + 1;
        let now = async || client.timestamp().await.unwrap().physical_ms();
        testkit::eventually("the millisecond passes", now, |now| *now > ms).await;
        format_time(TimeStamp::compose(ms, 0))
    });
    site.ok("tinykv delete user/1");
    backup.terminate().unwrap();
    let status = block_on(backup.wait_exit(Duration::from_secs(120))).unwrap();
    assert!(status.unwrap().success(), "{}", backup.log_tail());

    assert!(site.ok(&command("tinykv backup list")).contains("RESTORABLE FROM"));
    let too_early = site.run_at("shell", "tinykv restore continuous --at 1d");
    assert!(too_early.err.contains("the restorable intervals are"), "{too_early:?}");

    for key in ["old-user/1", "user/1"] {
        site.ok(&command("tinykv restore").replace("2026-01-31T14:02:00Z", &before_delete));
        assert_eq!(site.ok(&format!("tinykv get {key}")), "Ada\n");
    }

    // The backup has saved the deletion before it stopped.
    let output = site.ok(&format!("{} --overwrite --yes", command("tinykv restore")));
    assert!(output.contains("2 keys removed"), "{output}");
}

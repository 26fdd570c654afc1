//! Follows the manual's procedures for a standby cluster.

use std::process::Stdio;

use rustix::process::Signal;
use testkit::command::Running;

use super::{page::Section, site::Site};

const PRIMARY: &str = "-e 10.0.0.31:2379";
const STANDBY: &str = "-e 10.0.0.32:2379";

pub(super) fn set_up(section: &Section, site: &mut Site) {
    start_cluster(site, "primary", 31);
    start_cluster(site, "standby", 32);
    site.ok(&format!("tinykv put color red {PRIMARY}"));

    let _backup = spawn(site, &format!("{} --interval 100ms", section.command("tinykv backup")));
    site.wait_until("the backup is restorable", |site| {
        !site.run_at("shell", "tinykv backup list shared --intervals -o json").out.is_empty()
    });
    let _follower = spawn(site, section.command("tinykv restore"));
    wait_for_color(site, "red");
    site.ok(&format!("tinykv put color green {PRIMARY}"));
    wait_for_color(site, "green");

    let status = site.run_at("shell", section.command("tinykv status")).out;
    assert!(status.contains("read-only standby of cluster"), "{status}");
    let status = site.run_at("shell", &format!("tinykv status {PRIMARY}")).out;
    assert!(status.contains("continuous backup: last checkpoint"), "{status}");
    let put = site.run_at("shell", &format!("tinykv put color blue {STANDBY}"));
    assert!(put.code == 2 && put.err.contains("--promote"), "{put:?}");
}

/// Promotes the standby while its follower is paused, and kills the first attempt.
pub(super) fn fail_over(section: &Section, site: &mut Site) {
    site.kill("primary");
    let mut follower = replace_standby(site);
    follower.signal(Signal::STOP);

    let promote = &in_site(section.command("tinykv restore"));
    let attempt = spawn(site, promote);
    site.wait_until("the promotion starts", |site| !progress(site).contains("following"));
    drop(attempt);
    assert!(site.ok(promote).starts_with("promoted with the data of cluster"));
    assert_eq!(color(site), "green");

    site.ok(&format!("tinykv put color blue {STANDBY}"));
    follower.signal(Signal::CONT);
    assert!(follower.0.wait().unwrap().success());
    assert_eq!(color(site), "blue");
}

pub(super) fn promote_without_backup(section: &Section, site: &mut Site) {
    drop(replace_standby(site));
    site.remove("shell/shared");

    let force = in_site(section.command("tinykv restore"));
    let unforced = site.run_at("shell", &force.replace(" --force", ""));
    assert!(unforced.code != 0 && unforced.err.contains("--force"), "{unforced:?}");
    site.ok(&force);
    site.ok(&format!("tinykv put color blue {STANDBY}"));
    site.kill("standby");
}

fn start_cluster(site: &mut Site, name: &str, host: u8) {
    let addresses = format!("--scheduler-addr 10.0.0.{host}:2379 --addr 10.0.0.{host}:20160");
    site.start(name, &format!("tinykv start --memory {addresses}"));
}

/// Replaces the standby with a new one, and returns its follower once that has written data.
fn replace_standby(site: &mut Site) -> Running {
    site.lose("standby");
    start_cluster(site, "standby", 32);
    let follower = spawn(site, &format!("tinykv restore shared --follow {STANDBY}"));
    site.wait_until("the standby has data", |site| !color(site).is_empty());
    follower
}

fn in_site(command: &str) -> String {
    command.replace("/mnt/backups", "shared")
}

pub(super) fn spawn(site: &Site, command: &str) -> Running {
    let text = format!("exec {}", site.map_addresses(&in_site(command)));
    Running(
        site.command("shell", &text).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap(),
    )
}

fn progress(site: &Site) -> String {
    site.ok("curl -s http://10.0.0.32:2379/pd/api/v1/backups")
}

fn color(site: &Site) -> String {
    site.run_at("shell", &format!("tinykv get color {STANDBY}")).out.trim().to_owned()
}

fn wait_for_color(site: &Site, expected: &str) {
    site.wait_until("the standby has the value", |site| color(site) == expected);
}

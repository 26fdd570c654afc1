//! Follows the manual's procedures for encryption at rest, and searches all files for a marker.

use std::{fs, path::PathBuf};

use serde_json::json;

use super::{page::Section, site::Site, standby::spawn};
use crate::canary::{files, marked_files};

const NODES: [&str; 4] = ["scheduler-1", "store-1", "store-2", "store-3"];
const KEY_FILE: &str = "--config security.encryption.key-file=../shell/data.key";
const ALL_ENCRYPTED: &str = "every node is encrypted at rest, with its newest key";

/// Encrypts a cluster that has data, with a rolling restart.
pub(super) fn enable(section: &Section, site: &mut Site) {
    for node in NODES {
        site.start(node, &start_command(node));
    }
    site.wait_until_replicated(3);
    write_and_split(site, 1);
    for node in NODES {
        assert!(!marked_files(&site.dir(node)).is_empty(), "{node}");
    }

    site.ok(&in_site(section.command("tinykv key new")));
    let status = section.command("tinykv status");
    restart_with_key(site, "scheduler-1");
    wait_for_note(site, status, "not encrypted; set security.encryption.key-file");
    for node in &NODES[1..] {
        restart_with_key(site, node);
    }
    wait_for_note(site, status, ALL_ENCRYPTED);

    // A replacement store receives snapshots, and encrypts them with its own data key.
    write_and_split(site, 2);
    let lost = site.store_id(3);
    site.lose("store-3");
    site.start("store-3", &format!("{} {KEY_FILE}", start_command("store-3")));
    site.wait_until("the lost store is removed", |site| site.api("stores")["count"] == 3);
    assert_ne!(site.store_id(3), lost);
    site.wait_until_replicated(3);
    assert_no_marker(site, &NODES);
}

/// Rotates the key while the nodes are killed one by one. Then tries wrong keys.
pub(super) fn rotate(section: &Section, site: &mut Site) {
    let key_file = site.dir("shell").join("data.key");
    let old_key = fs::read_to_string(&key_file).unwrap();
    site.ok(&in_site(section.command("tinykv key rotate")));
    let fingerprints = site.ok(&in_site(section.command("tinykv key list")));
    let (new, old) = fingerprints.trim().split_once('\n').unwrap();
    let check = in_site(section.command("tinykv key check"));

    // No rotation reaches the directory of a scheduler that the machine no longer runs.
    for file in ["scheduler/FORMAT", "scheduler/KEYS"] {
        site.copy(&format!("scheduler-1/sched/{file}"), &format!("store-1/store/{file}"));
    }

    for node in NODES {
        restart_with_key(site, node);
        if node != "store-3" {
            wait_for_note(site, "tinykv status", &format!("still needs the old key {old}"));
            assert_eq!(site.run_at("shell", &check).code, 8);
        }
    }
    wait_for_note(site, &check, &format!("{old}  can be discarded"));
    assert!(site.ok(&check).contains(&format!("{new}  keep: needed by scheduler 1")));
    let new_key = fs::read_to_string(&key_file).unwrap().replace(&old_key, "");

    fs::write(&key_file, old_key).unwrap();
    let status = site.run_at("shell", "tinykv status");
    assert!(status.out.contains(&format!("master key {new}: scheduler 1")), "{status:?}");
    wait_for_note(site, &check, &format!("): cannot restart until the key {new} is back"));
    for (node, data) in [("scheduler-1", "sched"), ("store-1", "store")] {
        site.kill(node);
        let before = files(&site.dir(node).join(data));
        for (flags, reason) in [(KEY_FILE, "with another key"), ("", "no key file is given")] {
            site.spawn(node, &format!("{} {flags}", start_command(node)));
            let (code, log) = site.wait_for_exit(node);
            assert!(code == Some(1) && log.contains("TK1042") && log.contains(reason), "{log}");
        }
        assert!(files(&site.dir(node).join(data)) == before, "{node} has changed a file");
    }

    fs::write(&key_file, new_key).unwrap();
    for node in ["scheduler-1", "store-1"] {
        site.start(node, &format!("{} {KEY_FILE}", start_command(node)));
    }
    wait_for_note(site, "tinykv status", ALL_ENCRYPTED);
    assert_eq!(site.ok("tinykv get CANARY1"), "CANARY\n");
    assert!(site.ok("tinykv verify").contains("all replicas match"));
    assert_no_marker(site, &NODES);
}

/// Takes full and continuous backups, restores from them, and feeds a standby.
pub(super) fn backups(section: &Section, site: &mut Site) {
    let command = |prefix| in_site(section.command(prefix));
    for flags in ["", "--follow"] {
        let plain = site.run_at("shell", &format!("tinykv backup plain {flags}"));
        assert!(plain.code == 7 && plain.err.contains("--plaintext"), "{plain:?}");
        assert!(!site.dir("shell").join("plain").exists());
    }
    site.ok("tinykv backup plain --plaintext");
    assert!(!marked_files(&site.dir("shell/plain")).is_empty());
    site.remove("shell/plain");

    site.ok(&command("tinykv key new"));
    site.ok(&command("tinykv backup"));
    site.ok("tinykv delete CANARY1");
    site.ok(&format!("{} --only-missing", command("tinykv restore")));
    assert_eq!(site.ok("tinykv get CANARY1"), "CANARY\n");

    site.ok("tinykv key rotate backup.key");
    let check = &command("tinykv key check").replace("FILE", "backup.key").replace("DIR", "vault");
    assert_eq!(site.run_at("shell", check).code, 8);
    assert_eq!(site.run_at("shell", "tinykv backup vault --key-file backup.key").err, "");
    assert!(site.ok(check).contains("can be discarded"));
    assert_eq!(site.run_at("shell", "tinykv key check backup.key").code, 8);

    let before = files(&site.dir("shell/vault"));
    for key in ["", "--key-file data.key"] {
        let verify = format!("tinykv backup verify vault --remove-damaged {key}");
        let rejected = site.run_at("shell", &verify);
        assert!(rejected.err.contains("TK1042"), "{rejected:?}");
    }
    assert!(files(&site.dir("shell/vault")) == before);

    let addresses = "--scheduler-addr 10.0.0.32:2379 --addr 10.0.0.32:20160";
    site.start("standby", &format!("tinykv start --data data {addresses} {KEY_FILE}"));
    let backup = spawn(site, "tinykv backup vault --follow --interval 100ms --key-file backup.key");
    site.wait_until("the backup is restorable", |site| {
        !site.ok("tinykv backup list vault --intervals --key-file backup.key -o json").is_empty()
    });
    let follower =
        spawn(site, "tinykv restore vault --follow --key-file backup.key -e 10.0.0.32:2379");
    site.ok("tinykv put CANARY3 CANARY");
    site.wait_until("the standby has the key", |site| {
        site.run_at("shell", "tinykv get CANARY3 -e 10.0.0.32:2379").out == "CANARY\n"
    });
    drop((backup, follower));
    site.ok("tinykv backup verify vault --key-file backup.key");

    assert_no_marker(site, &["standby", "shell"]);
    for node in NODES.into_iter().chain(["standby"]) {
        site.lose(node);
    }
}

fn in_site(command: &str) -> String {
    command.replace("/etc/tinykv/", "").replace("/mnt/backups", "vault")
}

fn start_command(node: &str) -> String {
    let command = match node.strip_prefix("store-") {
        Some(nth) => Site::store_command(nth.parse().unwrap()),
        None => "tinykv start --roles scheduler --data sched --scheduler-addr 10.0.0.1:2379".into(),
    };
    format!("{command} --config storage.compression=none --config log.level=debug")
}

fn restart_with_key(site: &mut Site, node: &str) {
    site.kill(node);
    fs::remove_file(site.dir(node).join("log")).unwrap();
    site.start(node, &format!("{} {KEY_FILE}", start_command(node)));
    site.wait_until_replicated(3);
}

/// Writes a marked pair, and makes its key the start of a region.
fn write_and_split(site: &Site, number: usize) {
    site.ok(&format!("tinykv put CANARY{number} CANARY"));
    let key = types::key::encode(format!("CANARY{number}").as_bytes());
    let key: String = key.iter().map(|byte| format!("{byte:02X}")).collect();

    site.wait_until("the region has split", |site| {
        let regions = site.api("regions")["regions"].as_array().unwrap().clone();
        let last = regions.iter().find(|region| region["end_key"] == "");
        let Some(last) = last.filter(|region| region["start_key"] != *key) else {
            return regions.len() == number + 1;
        };
        let split = json!({
            "name": "split-region", "region_id": last["id"], "policy": "usekey", "keys": [key]
        });
        let url = "http://10.0.0.1:2379/pd/api/v1/operators";
        site.run_at("shell", &format!("curl -s -X POST {url} -d '{split}'"));
        false
    });
}

fn wait_for_note(site: &Site, status: &str, note: &str) {
    site.wait_until(note, |site| site.run_at("shell", status).out.contains(note));
}

fn assert_no_marker(site: &Site, nodes: &[&str]) {
    let marked: Vec<PathBuf> =
        nodes.iter().flat_map(|node| marked_files(&site.dir(node))).collect();
    assert!(marked.is_empty(), "{marked:?}");
}

//! Tests nodes that nobody watches: they idle, lose files, or boot before their network.
#![cfg(feature = "cli")]

use std::{fs, path::Path};

use testkit::command::{Running, command, output};
use testkit::eventually;

use crate::processes::TINYKV;

pub(crate) const START: &str = "start --roles scheduler,store --data data --scheduler-addr 127.0.0.1:0 \
    --addr 127.0.0.1:0 --status-addr 127.0.0.1:0 --config replication.max-replicas=1";

/// Starts a service, and returns it with its endpoint.
pub(crate) fn start(dir: &Path, flags: &str) -> (Running, String) {
    let args = Vec::from_iter(START.split(' ').chain(flags.split_whitespace()));
    let (node, ready) = Running::start(TINYKV, dir, &args);
    (node, ready["scheduler"].as_str().unwrap().to_owned())
}

/// Runs a command, and returns its exit code and its output.
pub(crate) fn run(dir: &Path, line: &str) -> (i32, String) {
    let (code, stdout, stderr) = output(TINYKV, dir, &Vec::from_iter(line.split(' ')));
    (code, stdout + &stderr)
}

#[test]
fn engine_without_its_log_is_recovered() {
    let dir = &tempfile::tempdir().unwrap();
    let (node, endpoint) = start(dir.path(), "");
    assert_eq!(run(dir.path(), &format!("put a kept -e {endpoint}")).0, 0);
    node.stop();
    let recover = || run(dir.path(), "recover log --data data --yes").1;

    fs::remove_dir_all(dir.path().join("data/store-1/raft")).unwrap();
    let (code, error) = run(dir.path(), START);
    assert!(code != 0 && error.contains("tinykv recover log"), "{error}");
    assert!(recover().contains("1 replica"));

    let (_node, endpoint) = start(dir.path(), "");
    assert_eq!(run(dir.path(), &format!("get a -e {endpoint}")).1.trim(), "kept");
}

#[tokio::test]
async fn missing_key_file_is_reported_and_then_awaited() {
    let dir = &tempfile::tempdir().unwrap();
    let [key, moved] = ["key", "moved"].map(|name| dir.path().join(name));
    assert_eq!(run(dir.path(), "key new key").0, 0);
    let flags = "--config security.encryption.key-file=key";
    let (node, endpoint) = start(dir.path(), flags);

    fs::rename(&key, &moved).unwrap();
    for command in ["status", "ok-to-stop --host 127.0.0.1"] {
        let ask = async || run(dir.path(), &format!("{command} -e {endpoint}"));
        eventually(command, ask, |(code, text)| {
            *code != 0 && text.matches("lacks a file").count() >= 2
        })
        .await;
    }
    drop(node);

    let mut command = command(TINYKV, dir.path());
    let mut node = Running(command.args(START.split(' ')).args(flags.split(' ')).spawn().unwrap());
    node.wait_for("waiting for the file");
    fs::rename(&moved, &key).unwrap();
    node.wait_for(": ready ");
}

#[test]
fn node_waits_for_its_address_and_advertises_no_other() {
    const CONNECT: &str = "ip addr add 192.0.2.5/24 dev lo
        ip route add default dev lo src 192.0.2.5";

    for host in ["192.0.2.5", "0.0.0.0"] {
        let dir = &tempfile::tempdir().unwrap();
        let in_own_network = |script: &str| {
            let mut unshare = command("unshare", dir.path());
            unshare.args(["--net", "sh", "-ec", &format!("ip link set lo up\n{script}"), TINYKV]);
            unshare
        };
        if !in_own_network(CONNECT).status().is_ok_and(|status| status.success()) {
            return testkit::skip("needs iproute2, and root for a network namespace");
        }

        let start = format!(
            "exec \"$0\" start --roles scheduler,store --data data \
             --scheduler-addr {host}:2379 --addr {host}:20160 --config security.insecure=true"
        );
        let mut node = Running(in_own_network(&format!("{CONNECT}\n{start}")).spawn().unwrap());
        node.wait_for(": ready ");
        drop(node);

        let mut node = Running(in_own_network(&start).spawn().unwrap());
        node.wait_for("waiting for the address 192.0.2.5");
        let args = ["--net", "--target", &node.0.id().to_string(), "sh", "-ec", CONNECT];
        assert_eq!(output("nsenter", dir.path(), &args).0, 0);
        node.wait_for(r#"scheduler="192.0.2.5:2379" stores=["192.0.2.5:20160"]"#);
    }
}

#[tokio::test]
async fn idle_node_leaves_its_disk_alone_until_a_client_arrives() {
    let dir = &tempfile::tempdir().unwrap();
    let (_node, endpoint) = start(dir.path(), "");
    assert_eq!(run(dir.path(), &format!("put a kept -e {endpoint}")).0, 0);

    let args = ["data", "-type", "f", "-newermt", "5 seconds ago"];
    let written = async || output("find", dir.path(), &args);
    eventually("no file changes", written, |(code, files, _)| *code == 0 && files.is_empty()).await;

    assert_eq!(run(dir.path(), &format!("get a -e {endpoint}")).1.trim(), "kept");
    eventually("the store fetches timestamps", written, |(_, files, _)| files.contains("LOG"))
        .await;
}

//! Tests the addresses in the flags and output of real processes: IPv6 literals, host names, address
//! changes, and the addresses that a node rejects.
#![cfg(feature = "cli")]

use std::{path::Path, thread};

use serde_json::Value;
use testkit::command::{Running, command, output};

use crate::processes::TINYKV;

const STORE: &str = env!("CARGO_BIN_EXE_tinykv-server");
const SCHEDULER: &str = env!("CARGO_BIN_EXE_tinyscheduler-server");

/// Starts `program` in the subdirectory `name` of `root`. Returns the process and the contents of
/// its ready file.
pub(crate) fn start(program: &str, root: &Path, name: &str, args: &str) -> (Running, Value) {
    let dir = root.join(name);
    std::fs::create_dir_all(&dir).unwrap();
    Running::start(program, &dir, &Vec::from_iter(args.split_whitespace()))
}

/// Runs a `tinykv` command, asserts that it succeeds, and returns its stdout.
pub(crate) fn run(root: &Path, args: &str) -> String {
    let (code, stdout, stderr) = output(TINYKV, root, &Vec::from_iter(args.split_whitespace()));
    assert_eq!(code, 0, "{args}: {stdout}{stderr}");
    stdout
}

/// Creates a CA and a node certificate for `hosts`, and returns the TLS flags that use them.
pub(crate) fn certificates(root: &Path, hosts: &[String]) -> String {
    run(root, "cert ca --dir tls");
    run(
        root,
        &format!("cert issue --dir tls --name node --role peer --host {}", hosts.join(" --host ")),
    );
    let dir = root.join("tls");
    format!("--ca {0}/ca.pem --cert {0}/node.pem --key {0}/node-key.pem", dir.display())
}

/// Runs two scheduler members and a store on `host` with TLS, and checks that the cluster reports
/// their addresses with the same `host` string.
fn cluster_on(host: &str) {
    let root = tempfile::tempdir().unwrap();
    let root = root.path();
    let tls = certificates(root, &[host.trim_matches(['[', ']']).to_owned()]);
    let node =
        |name, args: &str| start(TINYKV, root, name, &format!("start --memory {tls} {args}"));

    let scheduler = format!("--roles scheduler --scheduler-addr {host}:0");
    let (_first, ready) = node("first", &scheduler);
    let first = ready["scheduler"].as_str().unwrap();
    let (_second, ready) = node("second", &format!("{scheduler} --join {first}"));
    let endpoints = format!("{first},https://{}", ready["scheduler"].as_str().unwrap());
    let store = format!("--roles store --addr {host}:0 --status-addr {host}:0 -e {endpoints}");
    let (_store, ready) = node("store", &store);
    for list in ["schedulers", "stores", "status"] {
        assert!(ready[list][0].as_str().unwrap().starts_with(&format!("{host}:")), "{ready}");
    }

    run(root, &format!("put key value {tls} -e {endpoints}"));
    assert_eq!(
        run(root, &format!("get key {tls} --config scheduler.endpoints={endpoints}")),
        "value\n"
    );
    for (command, rows) in [("scheduler", 2), ("stores", 1)] {
        let listed = run(root, &format!("{command} {tls} -e {first}"));
        assert_eq!(listed.matches(&format!("{host}:")).count(), rows, "{listed}");
    }
}

#[test]
fn cluster_runs_on_ipv6() {
    cluster_on("[::1]");
}

#[test]
fn cluster_preserves_host_names() {
    cluster_on("localhost");
}

/// Runs a server that must exit with a configuration error, and returns its stderr.
fn rejected_start(program: &str, dir: &Path, args: &str) -> String {
    let server = command(program, dir).args(args.split_whitespace()).spawn().unwrap();
    let (code, stderr) = Running(server).wait_for_exit();
    assert_eq!(code, 3, "{args}: {stderr}");
    stderr
}

#[test]
fn no_server_opens_a_port_to_other_machines_without_tls_or_consent() {
    let root = tempfile::tempdir().unwrap();
    let local = "start --data data --scheduler-addr 127.0.0.1:0 --addr 127.0.0.1:0";
    let consent = format!("{local} --status-addr 127.0.0.1:0 --config security.insecure=true");
    start(TINYKV, root.path(), "node", &consent).0.stop();

    // No machine has this address. The earlier consent is not stored.
    let remote = "192.0.2.1:1";
    for (program, args) in [
        (TINYKV, format!("{local} --status-addr {remote}")),
        (TINYKV, format!("start --roles store --addr {remote} -e 127.0.0.1:1")),
        (TINYKV, format!("dev --memory --scheduler-addr {remote}")),
        (TINYKV, format!("dev --memory --faults --scheduler-addr {remote}")),
        (STORE, format!("-addr {remote} -scheduler 127.0.0.1:1")),
        (SCHEDULER, format!("-client-urls http://{remote}")),
    ] {
        let stderr = rejected_start(program, &root.path().join("node"), &args);
        assert!(stderr.contains("TK1030") && stderr.contains("security.insecure"), "{stderr}");
    }
}

#[test]
fn second_node_with_the_default_roles_founds_no_cluster() {
    let root = tempfile::tempdir().unwrap();
    let root = root.path();
    let node = "start --data data --scheduler-addr 127.0.0.1:0 --addr 127.0.0.1:0 \
                --status-addr 127.0.0.1:0";
    let (first, ready) = start(TINYKV, root, "first", node);
    let pointed = format!("{node} -e {}", ready["scheduler"].as_str().unwrap());

    let stderr = rejected_start(TINYKV, root, &pointed);
    assert!(stderr.contains("--roles store") && stderr.contains("--join"), "{stderr}");
    assert!(!root.join("data").exists());

    // A scheduler that has its data starts with any endpoints.
    first.stop();
    start(TINYKV, root, "first", &pointed).0.stop();
}

#[test]
fn course_binaries_accept_ipv6() {
    if !testkit::can_listen_on("::1") {
        return;
    }

    let root = tempfile::tempdir().unwrap();
    let (_scheduler, ready) = start(SCHEDULER, root.path(), "pd", "-client-urls http://[::1]:0");
    let endpoint = ready["scheduler"].as_str().unwrap();
    let (_store, ready) =
        start(STORE, root.path(), "kv", &format!("-scheduler {endpoint} -addr [::1]:0"));
    assert!(ready["stores"][0].as_str().unwrap().starts_with("[::1]:"), "{ready}");
    run(root.path(), &format!("put key value -e {endpoint}"));
}

#[test]
fn tls_cluster_restarts_on_new_addresses() {
    let root = tempfile::tempdir().unwrap();
    let root = root.path();
    let Some(network) = testkit::loopback_network() else { return };
    let hosts: Vec<String> = (1..=6).map(|host| format!("{network}{host}")).collect();
    let tls = certificates(root, &hosts);
    let roles = format!("--config security.roles-path={}/tls/roles.toml", root.display());

    for (hosts, command, expected) in
        [(&hosts[..3], "put key value", ""), (&hosts[3..], "get key", "value\n")]
    {
        let all = Vec::from_iter(hosts.iter().map(|host| format!("{host}:2379"))).join(",");
        let node = |(nth, host): (usize, &String)| {
            let listen_flags =
                format!("--scheduler-addr {host}:2379 --addr {host}:0 --status-addr {host}:0");
            let args =
                format!("start --data data {tls} {roles} {listen_flags} --initial-cluster {all}");
            move || start(TINYKV, root, &nth.to_string(), &args).0
        };
        let nodes: Vec<Running> = thread::scope(|scope| {
            let started: Vec<_> = hosts.iter().enumerate().map(|n| scope.spawn(node(n))).collect();
            started.into_iter().map(|node| node.join().unwrap()).collect()
        });

        let printed = run(root, &format!("{command} {tls} -e {all}"));
        assert!(printed.ends_with(expected), "{printed}");
        drop(nodes);
    }
}

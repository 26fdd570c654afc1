//! Tests TLS through the command line: the setup commands in docs/operating/security.md, the errors
//! for incomplete TLS settings, and the rolling migration from plaintext to TLS.
#![cfg(feature = "cli")]

use std::path::Path;

use client::{CertificateFiles, Client, Security};
use testkit::{
    block_on,
    cluster::{Cluster, ClusterLaunch, NodeId},
    command::{Running, command, output},
    patient,
};
use testkit::{eventually, eventually_blocking};
use tokio::sync::watch;
use types::{Code, KeyRange, PeerRole};

use crate::{
    embedded::wait_for_promotions,
    processes::{EPHEMERAL_PORTS, TINYKV},
    schedulers::{run_counter, wait_for_progress},
};

#[test]
fn issued_certificates_enforce_tls_and_roles() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let ok = |args: &[&str]| {
        let (code, stdout, stderr) = output(TINYKV, dir, args);
        assert_eq!(code, 0, "{args:?}: {stderr}");
        assert_eq!(stderr, "", "{args:?}");
        stdout
    };
    assert_eq!(ok(&["cert", "ca", "--dir", "tls"]), "tls/ca.pem\n");
    let issue = ["cert", "issue", "--dir", "tls", "--name"];
    let node = ok(&[&issue[..], &["node", "--role", "peer"]].concat());
    assert_eq!(node, "tls/node.pem\ntls/node-key.pem\ntls/roles.toml\n");
    ok(&[&issue[..], &["app", "--role", "write"]].concat());
    ok(&[&issue[..], &["reader", "--role", "read"]].concat());
    ok(&[&issue[..], &["ops", "--role", "admin"]].concat());
    ok(&[&issue[..], &["shop", "--role", "write", "--prefix", "shop/"]].concat());
    let no_prefix = [&issue[..], &["some", "--role", "read", "--prefix", ""]].concat();
    let (code, _, stderr) = output(TINYKV, dir, &no_prefix);
    assert_eq!(code, 2);
    assert!(stderr.contains("--prefix must not be empty"), "{stderr}");

    let files = |name: &str| {
        let cert = format!("tls/{name}.pem");
        let key = format!("tls/{name}-key.pem");
        ["--ca", "tls/ca.pem", "--cert", &cert, "--key", &key].map(str::to_owned)
    };
    // The roles hold without the file.
    std::fs::remove_file(dir.join("tls/roles.toml")).unwrap();
    let start = files("node");
    let mut start: Vec<&str> = start.iter().map(String::as_str).collect();
    start.extend(["dev", "--memory"]);
    start.extend(EPHEMERAL_PORTS);
    let (_cluster, ready) = Running::start(TINYKV, dir, &start);
    let endpoint = ready["scheduler"].as_str().unwrap();

    let run = |name: &str, args: &[&str]| {
        let files = files(name);
        let files = files.iter().map(String::as_str);
        let args: Vec<&str> = args.iter().copied().chain(["-e", endpoint]).chain(files).collect();
        output(TINYKV, dir, &args)
    };
    assert_eq!(run("app", &["put", "hello", "world"]).0, 0);
    assert_eq!(run("reader", &["get", "hello"]), (0, "world\n".to_owned(), String::new()));
    assert_eq!(run("reader", &["regions"]).0, 0);
    let (code, status, _) = run("reader", &["status"]);
    assert_eq!(code, 0, "{status}");
    assert!(status.contains("healthy") && !status.contains("roles-path"), "{status}");

    assert!(run("reader", &["scheduler"]).1.contains("leader"));
    assert_eq!(run("reader", &["export", "all.jsonl"]).1, "1 key written\n");
    assert_eq!(run("app", &["import", "all.jsonl"]).1, "1 key imported\n");
    assert_eq!(run("app", &["backup", "backups"]).0, 0);
    assert_eq!(run("app", &["restore", "backups", "--prefix", "hello", "--to", "old"]).0, 0);
    assert_eq!(run("reader", &["get", "old"]).1, "world\n");

    // The reports show only the keys that the caller may read.
    assert_eq!(run("shop", &["put", "shop/cart/1", "milk"]).0, 0);
    assert!(run("reader", &["top"]).1.contains("hello"));
    let top = run("shop", &["top"]).1;
    assert!(top.contains("shop/cart/1") && !top.contains("hello"), "{top}");
    assert!(run("shop", &["du", "shop/"]).1.contains("shop/cart/"));
    assert_eq!(run("shop", &["du"]).0, 7);
    assert_eq!(run("app", &["locks", "end", "1", "--yes"]).0, 7);

    assert_eq!(run("app", &["verify"]).0, 7);
    assert!(run("ops", &["verify"]).1.contains("all replicas match"));

    // A GC barrier appears in the status output, and only the admin role can remove the barrier.
    let name = "change feed/1?";
    block_on(async {
        let [ca, cert, key] =
            ["ca", "app", "app-key"].map(|file| dir.join(format!("tls/{file}.pem")));
        let security = Security::open(CertificateFiles { ca, cert, key }).unwrap();
        let client = Client::with_security([endpoint], patient::options(), security).await.unwrap();
        let at = client.timestamp().await.unwrap();
        let ttl = std::time::Duration::from_secs(7200);
        assert!(client.txn().set_service_safe_point(name, at, ttl).await.unwrap());
    });
    let status = run("reader", &["status"]).1;
    assert!(status.contains(name) && status.contains("tinykv barriers remove NAME"), "{status}");
    assert_eq!(run("app", &["barriers", "remove", name]).0, 7);
    assert!(run("reader", &["barriers"]).1.contains(name));
    assert_eq!(run("ops", &["barriers", "remove", name]).0, 0);
    assert!(!run("reader", &["status"]).1.contains(name));
    assert!(run("ops", &["barriers", "remove", name]).2.contains("no GC barrier is named"));

    let (code, _, stderr) = run("reader", &["put", "hello", "you"]);
    assert_eq!(code, 7);
    let rejected = "error[TK2013]: permission denied: role write is required, but the role of reader is read\n";
    assert!(stderr.starts_with(rejected), "{stderr}");
    let (code, _, stderr) = run("app", &["stores", "forget"]);
    assert_eq!(code, 7);
    assert!(
        stderr.starts_with("error[TK2013]: permission denied: role admin is required"),
        "{stderr}"
    );

    // Connect with incomplete TLS settings: no TLS at all, only the CA, and only a certificate.
    let (code, _, stderr) = output(TINYKV, dir, &["get", "hello", "-e", endpoint]);
    assert_eq!(code, 7);
    let plain = format!(
        "error[TK2011]: scheduler unavailable: {endpoint} requires TLS, but the request was sent \
         in plaintext\n"
    );
    assert!(stderr.starts_with(&plain), "{stderr}");
    let (code, _, stderr) =
        output(TINYKV, dir, &["get", "hello", "-e", endpoint, "--ca", "tls/ca.pem"]);
    assert_eq!(code, 7);
    assert!(
        stderr.contains("server requires a client certificate, but none was provided"),
        "{stderr}"
    );
    let (code, _, stderr) =
        output(TINYKV, dir, &["get", "hello", "-e", endpoint, "--cert", "tls/app.pem"]);
    assert_eq!(code, 3);
    assert!(stderr.starts_with("error[TK1032]: "), "{stderr}");

    // The TLS settings can also come from environment variables.
    let mut command = command(TINYKV, dir);
    command.args(["get", "hello", "-e", &format!("https://{endpoint}")]);
    command.env("TINYKV_SECURITY__CA_PATH", "tls/ca.pem");
    command.env("TINYKV_SECURITY__CERT_PATH", "tls/reader.pem");
    command.env("TINYKV_SECURITY__KEY_PATH", "tls/reader-key.pem");
    assert_eq!(command.output().unwrap().stdout, b"world\n");
}

#[test]
fn log_status_and_doctor_warn_about_expiry() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let run = |line: &str| output(TINYKV, dir, &line.split(' ').collect::<Vec<_>>());
    assert_eq!(run("cert ca --dir . --days 20").0, 0);
    let (_, _, stderr) = run("cert issue --dir . --name node --role peer --days 1");
    assert!(stderr.contains("warning: CA certificate"), "{stderr}");
    assert_eq!(run("cert issue --dir . --name app --role read --days 10").0, 0);

    let start = "dev --memory --ca ca.pem --cert node.pem --key node-key.pem --config log.file=log";
    let start: Vec<&str> = start.split(' ').chain(EPHEMERAL_PORTS).collect();
    let (_cluster, ready) = Running::start(TINYKV, dir, &start);
    let app = "--ca ca.pem --cert app.pem --key app-key.pem";
    let connect = format!("{app} -e {}", ready["scheduler"].as_str().unwrap());

    let expected = [
        "node certificate \"node\" expires in",
        "client certificate \"app\" expires in",
        "CA certificate \"tinykv authority",
    ];
    for command in ["status", "doctor"] {
        let (code, text, _) = run(&format!("{command} {connect}"));
        assert!(code == 8 && expected.iter().all(|part| text.contains(part)), "{text}");
    }

    let json = run(&format!("status -o json {connect}")).1;
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert_eq!(json["roles_enforced"], true);
    assert_eq!(json["certificates"][0]["reported_by"].as_array().unwrap().len(), 2, "{json}");

    let read_log = || std::fs::read_to_string(dir.join("log")).unwrap().replace('\\', "");
    let wait_for_log = |part: &str| {
        eventually_blocking(&format!("the log contains {part}"), read_log, |log| {
            log.contains(part)
        });
    };
    for part in expected {
        wait_for_log(part);
    }

    // The node's certificate file now holds a client certificate. The node must reject the new file
    // and keep its previous certificate.
    assert_eq!(run("cert issue --dir . --name node --role read").0, 0);
    wait_for_log(
        "keeping the previous contents of the files: node.pem: the new certificate is not valid \
         for server authentication",
    );
    assert!(run(&format!("status {connect}")).1.contains(expected[0]));
}

#[test]
fn only_an_admin_certificate_with_a_host_can_serve_like_tidb() {
    let dir = tempfile::tempdir().unwrap();
    let run = |line: &str| output(TINYKV, dir.path(), &Vec::from_iter(line.split(' ')));
    assert_eq!(run("cert ca --dir .").0, 0);
    assert_eq!(run("cert issue --dir . --name app --role admin").0, 0);

    for (options, can_serve) in [
        ("admin --host 127.0.0.1", true),
        ("admin --host 127.0.0.2", false),
        ("admin", false),
        ("write --host 127.0.0.1", false),
    ] {
        assert_eq!(run(&format!("cert issue --dir . --name server --role {options}")).0, 0);
        let start = "start --roles scheduler --memory --scheduler-addr 127.0.0.1:0 --ca ca.pem \
                     --cert server.pem --key server-key.pem";
        let (_server, ready) =
            Running::start(TINYKV, dir.path(), &Vec::from_iter(start.split(' ')));

        let endpoint = ready["scheduler"].as_str().unwrap();
        let (code, _, error) =
            run(&format!("scheduler -e {endpoint} --ca ca.pem --cert app.pem --key app-key.pem"));
        assert_eq!(code == 0, can_serve, "{options}: {error}");
        assert_eq!(error.contains("TK2012"), !can_serve, "{options}: {error}");
    }
}

const NODES: usize = 3;

/// Starts a scheduler member that also runs a store, without waiting for it.
fn start_node(cluster: &mut Cluster, node_id: NodeId, tls_flags: &[&str]) {
    let node = cluster.node(node_id);
    // A scheduler has no status server, so its second port is free for the store.
    let store_addr = &node.status_addr;
    let flags = format!(
        "--addr {store_addr} --status-addr 127.0.0.1:0 --scheduler-addr {} --initial-cluster {}",
        node.addr,
        cluster.endpoints()
    );
    let mut flags = Vec::from_iter(flags.split(' '));
    flags.extend(tls_flags);
    cluster.start_with(node_id, &flags).unwrap();
}

/// Waits until the scheduler and all regions have three voters, so that the cluster tolerates the
/// loss of one node.
async fn wait_until_replicated(client: &Client) {
    let is_replicated = |region: &client::RegionInfo| {
        let voters = region.region.peers.iter().filter(|peer| peer.role == PeerRole::Voter);
        voters.count() == NODES
    };

    wait_for_promotions(client).await;
    let regions = async || client.regions(KeyRange::all(), 100).await.unwrap();
    eventually("all regions are replicated", regions, |all| all.iter().all(is_replicated)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn rolling_migration_to_tls_fails_no_request() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let launch = ClusterLaunch::new(Path::new(TINYKV), dir, &["storage.api=v2"]);
    let launch = ClusterLaunch { schedulers: NODES, stores: 0, ..launch };
    let mut cluster = Cluster::new(launch).unwrap();
    let endpoints = cluster.endpoints();

    let mut issue = vec!["cert", "issue", "--dir", "tls", "--name", "node", "--role", "peer"];
    issue.extend(["--host", "127.0.0.1"]);
    for args in [&["cert", "ca", "--dir", "tls"][..], &issue] {
        assert_eq!(output(TINYKV, dir, args).0, 0);
    }

    let tls = dir.join("tls");
    let files = CertificateFiles {
        ca: tls.join("ca.pem"),
        cert: tls.join("node.pem"),
        key: tls.join("node-key.pem"),
    };
    let [ca, cert, key] =
        [&files.ca, &files.cert, &files.key].map(|path| path.display().to_string());
    let tls_only = ["--ca", &ca, "--cert", &cert, "--key", &key];
    let tls_and_plaintext = [&tls_only[..], &["--config", "security.accept-plain=true"]].concat();

    // Start the nodes concurrently, because no node becomes ready until a majority is running.
    for node in cluster.node_ids() {
        start_node(&mut cluster, node, &[]);
    }
    cluster.wait_until_ready().await.unwrap();

    // In the first pass, nodes enable TLS but still accept plaintext clients. In the second
    // pass, clients use TLS and nodes stop accepting plaintext.
    let security = Security::open(files).unwrap();
    for (settings, security) in
        [(&tls_and_plaintext[..], Security::default()), (&tls_only[..], security)]
    {
        let client = Client::with_security(endpoints.split(','), patient::options(), security)
            .await
            .unwrap();
        wait_until_replicated(&client).await;

        let (progress, mut progress_rx) = watch::channel(0);
        let load = tokio::spawn(run_counter(client.raw(), client.txn(), progress));
        for node in cluster.node_ids() {
            cluster.stop(node).await.unwrap();
            start_node(&mut cluster, node, settings);
            cluster.wait_until_ready().await.unwrap();
            wait_for_progress(&mut progress_rx).await;
        }
        drop(progress_rx);
        load.await.unwrap();
    }

    let error = Client::connect(endpoints.split(','), patient::options()).await.unwrap_err();
    assert_eq!(error.code(), Code::TlsMismatch, "{error}");
}

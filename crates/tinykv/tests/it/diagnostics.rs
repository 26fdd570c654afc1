//! Tests the debug bundle, the slow-request log and the metrics of the Grafana dashboard.
#![cfg(feature = "cli")]

use std::{collections::BTreeMap, fs, io, path::Path, time::Duration};

use client::shell::http;
use flate2::read::GzDecoder;
use serde_json::Value;
use testkit::command::{Running, command, output};
use testkit::{eventually, eventually_blocking};
use tinykv::Cluster;

use crate::{
    embedded::Patient,
    processes::{EPHEMERAL_PORTS, TINYKV},
};

/// The text in every key and value. It repeats, so that some copy is intact in any grouping of the
/// bytes.
const CANARY: &str = "zqxjzqxjzqxjzqxjzqxjzqxj";

/// A part of the canary as text, hexadecimal, escapes, a list of bytes, and Base64 at any offset.
/// All are in lower case.
const ENCODED_CANARIES: [&str; 8] =
    ["zqxj", "7a71786a", "x7a", "122,113,120", "enf4an", "cxhqen", "egp6cx", "anpxeg"];

const TIMEOUT: Duration = Duration::from_secs(60);

type Files = BTreeMap<String, String>;

/// Runs `tinykv debug bundle`, and returns the files by path. Returns none if the command fails.
fn bundle(dir: &Path, args: &[&str]) -> Files {
    let output = command(TINYKV, dir).args(["debug", "bundle", "-"]).args(args).output().unwrap();
    if !output.status.success() {
        return Files::new();
    }

    let mut files = Files::new();
    for entry in tar::Archive::new(GzDecoder::new(&output.stdout[..])).entries().unwrap() {
        let entry = entry.unwrap();
        let path = entry.path().unwrap().display().to_string();
        files
            .insert(path.split_once('/').unwrap().1.to_owned(), io::read_to_string(entry).unwrap());
    }
    files
}

/// Counts the files whose path ends in `suffix` and that contain `text`.
fn count(files: &Files, suffix: &str, text: &str) -> usize {
    files.iter().filter(|(path, content)| path.ends_with(suffix) && content.contains(text)).count()
}

fn has_canary(text: &str) -> bool {
    let text = text.to_lowercase().replace(char::is_whitespace, "");
    ENCODED_CANARIES.iter().any(|canary| text.contains(canary))
}

#[test]
fn canary_is_found_in_every_encoding() {
    for text in [CANARY, "7A71786A7A", r"\x7a\x71", "[122,\n 113, 120]", "AHpxeGp6cXhq"] {
        assert!(has_canary(text), "{text}");
    }
}

#[test]
fn bundle_and_slow_log_have_no_keys_values_or_secrets() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let run = |line: &str| {
        let args: Vec<&str> = line.split(' ').collect();
        eventually_blocking(line, || output(TINYKV, dir, &args), |(code, ..)| *code == 0).1
    };
    let tls =
        |name: &str| format!("--ca tls/ca.pem --cert tls/{name}.pem --key tls/{name}-key.pem");
    run("cert ca --dir tls");
    run("cert issue --dir tls --name node --role peer");
    run("cert issue --dir tls --name reader --role read");
    run(&format!("cert issue --dir tls --name app --role write --prefix {CANARY}"));

    let node = tls("node");
    let mut args: Vec<&str> =
        node.split(' ').chain(["dev", "--memory"]).chain(EPHEMERAL_PORTS).collect();
    for setting in [
        "security.roles-path=tls/roles.toml",
        "storage.api=v2",
        "log.file=tinykv.log",
        "log.level=info",
        "log.slow-threshold=1us",
    ] {
        args.extend(["--config", setting]);
    }
    let (_cluster, ready) = Running::start(TINYKV, dir, &args);
    let flags = |name: &str| format!("{} -e {}", tls(name), ready["scheduler"].as_str().unwrap());
    let admin = |line: &str| run(&format!("{line} {}", flags("node")));

    // Make the canary a raw key, a transactional key, a value and a region boundary.
    admin(&format!("put --raw {CANARY} {CANARY}"));
    admin(&format!("put --txn {CANARY} {CANARY}"));
    let split_each_region = || {
        for line in admin("regions -o json").lines() {
            let id = &serde_json::from_str::<Value>(line).unwrap()["id"];
            let split = format!("operators split {id} {CANARY} {}", flags("node"));
            output(TINYKV, dir, &split.split(' ').collect::<Vec<_>>());
        }
        admin("regions")
    };
    eventually_blocking("a region splits", split_each_region, |regions| has_canary(regions));

    let reader = flags("reader");
    let is_complete = |files: &Files| {
        count(files, "manifest.json", r#""missing": {}"#) == 1
            && count(files, "events.json", " split at ") == 1
    };
    let collect = || bundle(dir, &reader.split(' ').collect::<Vec<_>>());
    let mut files = eventually_blocking("the bundle is complete", collect, is_complete);
    assert_eq!(count(&files, "metrics.txt", "process_cpu_seconds"), 2);
    assert_eq!(count(&files, "regions.json", "conf_ver"), 1);
    assert_eq!(count(&files, "slow_requests.json", "RawPut"), 1);
    assert_eq!(count(&files, "slow_requests.json", "KvPrewrite"), 1);

    let read_log = || fs::read_to_string(dir.join("tinykv.log")).unwrap();
    let log =
        eventually_blocking("a slow request is logged", read_log, |log| log.contains("KvPrewrite"));
    files.insert("the log".to_owned(), log);
    let private_key = fs::read_to_string(dir.join("tls/node-key.pem")).unwrap();
    let secret = private_key.lines().nth(2).unwrap();
    for (path, text) in &files {
        assert!(!has_canary(text) && !text.contains(secret), "{path}: {text}");
    }

    // The command never overwrites a file.
    assert!(admin("debug bundle out.tar.gz").contains("written to out.tar.gz"));
    let again = format!("debug bundle out.tar.gz {reader}");
    assert_eq!(output(TINYKV, dir, &again.split(' ').collect::<Vec<_>>()).0, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn bundle_needs_neither_a_quorum_nor_the_dashboard() {
    let dir = tempfile::tempdir().unwrap();
    let builder = Cluster::builder().schedulers(3).stores(2).data_dir(dir.path().join("data"));
    let cluster = builder.configure(|config| config.http.dashboard = false).start().await.unwrap();
    let endpoint = &cluster.endpoints()[0];
    let status_port = &cluster.status_addresses()[0];
    let wait_for = |what, args: &[&str], is_ready: &dyn Fn(&Files) -> bool| {
        let args = [&["-e", endpoint, "--timeout", "3s"], args].concat();
        eventually_blocking(what, || bundle(dir.path(), &args), is_ready)
    };
    let nodes = |files: &Files| count(files, "metrics.txt", "process_cpu_seconds");
    let views_with = |files: &Files, text: &str| count(files, "view.json", text);
    wait_for("one endpoint leads to all nodes, and each member knows the stores", &[], &|files| {
        nodes(files) == 5 && cluster.stores().iter().all(|store| views_with(files, store) == 3)
    });

    let schedulers = cluster.scheduler_nodes();
    for node in [schedulers[1], schedulers[2], cluster.store_nodes()[1]] {
        cluster.patient_faults().crash(node).await.unwrap();
    }
    let files =
        wait_for("the survivors respond after the leader has stepped down", &[], &|files| {
            nodes(files) == 2 && views_with(files, "the scheduler has no leader") == 1
        });
    assert_eq!(count(&files, "manifest.json", r#""stores/"#), 1, "{files:?}");

    cluster.patient_faults().crash(schedulers[0]).await.unwrap();
    wait_for("the store responds", &["--status-addr", status_port], &|files| nodes(files) == 1);
    cluster.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_requests_name_their_waits() {
    let builder = Cluster::builder().in_memory();
    let builder = builder.configure(|config| config.log.slow_threshold = Duration::from_micros(1));
    let cluster = builder.start().await.unwrap();
    let client = cluster.patient_client().await;
    let path = format!("/api/v1/diagnostics/stores/{}", client.stores().await.unwrap()[0].id);

    let contend = async || {
        let mut holder = client.txn().begin_pessimistic().await.ok()?;
        let mut waiter = client.txn().begin_pessimistic().await.ok()?;
        let key = holder.start_ts().to_string();
        holder.lock_keys([key.clone()]).await.ok()?;
        let wait = tokio::time::timeout(Duration::from_millis(200), waiter.lock_keys([key])).await;
        drop(wait);
        holder.commit().await.ok()?;

        let response = http::get(&cluster.endpoints()[0], &path, TIMEOUT).await.ok()?;
        serde_json::from_str::<Value>(&response.body).ok()?["slow_requests"].as_array().cloned()
    };
    let has_waits = |records: &Option<Vec<Value>>| {
        let has = |phase: &&str| records.iter().flatten().any(|record| record[phase].is_f64());
        ["lock_ms", "raft_ms"].iter().all(has)
    };
    eventually("both waits are logged", contend, has_waits).await;
    cluster.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn grafana_dashboard_uses_only_exported_metrics() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::builder().data_dir(dir.path()).start().await.unwrap();
    cluster.patient_client().await.raw().put("a", "1").await.unwrap();

    let dashboard: Value =
        serde_json::from_str(include_str!("../../../../docs/grafana.json")).unwrap();
    let panels = dashboard["panels"].as_array().unwrap();
    let names: Vec<&str> = panels
        .iter()
        .filter_map(|panel| panel["targets"].as_array())
        .flatten()
        .flat_map(|target| target["expr"].as_str().unwrap().split_inclusive('{'))
        .filter_map(|text| text.strip_suffix('{')?.rsplit([' ', '(']).next())
        .filter(|name| *name != "up")
        .collect();
    assert!(names.len() > 30, "{names:?}");

    let missing = async || {
        let mut text = String::new();
        for address in [cluster.endpoints(), cluster.status_addresses()].concat() {
            text += &http::get(&address, "/metrics", TIMEOUT).await.unwrap().body;
        }
        let exported: Vec<&str> =
            text.lines().filter_map(|line| line.split([' ', '{']).next()).collect();
        names
            .iter()
            .filter(|name| !exported.contains(name))
            .map(ToString::to_string)
            .collect::<Vec<_>>()
    };
    eventually("all metrics are exported", missing, Vec::is_empty).await;
    cluster.shutdown().await.unwrap();
}

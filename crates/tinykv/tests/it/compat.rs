//! Opens the data and restores the backups of every release. See tests/compat/README.md.
#![cfg(feature = "cli")]

mod json_api;
mod processes;
mod transfers;

use std::{
    collections::BTreeSet,
    fs::{self, File},
};

use serde_json::Value;
use tempfile::TempDir;
use testkit::{block_on, http::http};
use tinykv::{ApiMode, Cluster, ClusterBuilder, Node};

use crate::backup::tinykv;

const SAMPLES: &str = "../../tests/compat";

// The releases that predate a feature. Every other sample must contain that feature's entries.
const BEFORE_BACKUPS: &[&str] = &["72e65b4"];
const BEFORE_ENCRYPTION: &[&str] = &["72e65b4", "fd39366", "a31448f"];
const BEFORE_PLACEMENT: &[&str] = &["72e65b4", "fd39366", "a31448f", "5e74bdc"];

/// The samples that have placement rules, but no backup of them.
const WITHOUT_RULES_BACKUP: &[&str] = &["b24f10d", "bc2055b"];

/// The samples in `engines/` that every build migrates. Each holds SSTs of an old format.
const OLD_ENGINES: &[&str] = &["format2", "rollback", "format3", "format4", "format5"];

/// An unpacked copy of one archive.
struct Sample(TempDir);

impl Sample {
    fn all_except(older: &[&str]) -> impl Iterator<Item = Sample> {
        let mut commits = sampled_commits();
        commits.retain(|commit| !older.contains(&commit.as_str()));
        assert!(!commits.is_empty(), "no sample is newer than {older:?}");
        commits.into_iter().map(|commit| Sample::unpack(&commit))
    }

    fn unpack(name: &str) -> Sample {
        println!("sample {name}");
        let dir = tempfile::tempdir().unwrap();
        let file = File::open(format!("{SAMPLES}/{name}.tar.zst")).unwrap();
        tar::Archive::new(zstd::Decoder::new(file).unwrap()).unpack(&dir).unwrap();
        Sample(dir)
    }

    fn path(&self, entry: &str) -> String {
        let path = self.0.path().join(entry);
        assert!(path.exists(), "the sample lacks {entry}");
        path.display().to_string()
    }

    fn read(&self, entry: &str) -> String {
        fs::read_to_string(self.path(entry)).unwrap()
    }

    fn builder(&self, entry: &str, api: ApiMode) -> ClusterBuilder {
        Cluster::builder().api(api).data_dir(self.path(entry))
    }

    /// Compares the cluster's data with the named `*.expect` files.
    fn assert_data(&self, cluster: &Cluster, scans: &[&str]) {
        self.assert_scans(scans, |args| tinykv(cluster, args));
    }

    /// Like [`Sample::assert_data`], with a function that runs a `tinykv` command.
    fn assert_scans(&self, scans: &[&str], tinykv: impl Fn(&[&str]) -> String) {
        for name in scans {
            let scan = ["scan", key_mode_flag(name), "-o", "json", "--limit", "1000"];
            assert_eq!(tinykv(&scan), self.read(&format!("{name}.expect")), "{name}");
        }
    }

    /// Reads and writes a data directory twice, because the first start may migrate it.
    fn assert_opens(&self, builder: &ClusterBuilder, scans: &[&str]) {
        for _ in 0..2 {
            let cluster = start(builder.clone());
            self.assert_data(&cluster, scans);
            assert_eq!(tinykv(&cluster, &["level", "-o", "plain"]), "8\n");

            for flag in scans.iter().copied().map(key_mode_flag) {
                tinykv(&cluster, &["put", flag, "new-key", "1"]);
                assert_eq!(tinykv(&cluster, &["get", flag, "new-key"]), "1\n");
                tinykv(&cluster, &["delete", flag, "new-key"]);
            }
            block_on(cluster.shutdown()).unwrap();
        }
    }

    fn assert_rules(&self, cluster: &Cluster) {
        let address = cluster.endpoints()[0].parse().ok();
        let get = || block_on(http(address, "GET", "/pd/api/v1/config/rules", ""));
        let (_, rules) =
            testkit::eventually_blocking("a leader responds", get, |(status, _)| *status == 200);

        let parse = |text: &str| serde_json::from_str::<Value>(text).unwrap();
        assert_eq!(parse(&rules), parse(&self.read("v2x3.rules")));
    }
}

fn sampled_commits() -> BTreeSet<String> {
    let names = fs::read_dir(SAMPLES).unwrap().map(|entry| entry.unwrap().file_name());
    names.filter_map(|name| Some(name.to_str()?.strip_suffix(".tar.zst")?.to_owned())).collect()
}

fn key_mode_flag(scan: &str) -> &'static str {
    if scan.ends_with("txn") { "--txn" } else { "--raw" }
}

fn start(builder: ClusterBuilder) -> Cluster {
    block_on(builder.start()).unwrap()
}

#[test]
fn every_release_has_a_sample() {
    let page = fs::read_to_string("../../docs/reference/releases.md").unwrap();
    let table = page.lines().skip_while(|line| !line.starts_with('|'));
    let rows = table.take_while(|line| line.starts_with('|')).skip(2);
    let commits = rows.map(|row| row.split('|').nth(2).unwrap().trim_matches([' ', '`']));
    let released: BTreeSet<String> = commits.map(|hash| hash.chars().take(7).collect()).collect();

    assert_eq!(sampled_commits(), released, "see tests/compat/README.md");
}

#[test]
fn single_stores_open() {
    for sample in Sample::all_except(&[]) {
        for (name, api) in [("v1", ApiMode::V1), ("v1ttl", ApiMode::V1Ttl)] {
            sample.assert_opens(&sample.builder(name, api), &[name]);
        }
    }
}

#[test]
fn replicated_clusters_open() {
    for sample in Sample::all_except(&[]) {
        sample.assert_opens(&sample.builder("v2x3", ApiMode::V2), &["v2x3.raw", "v2x3.txn"]);
    }
}

#[test]
fn stores_with_old_ssts_open() {
    for name in OLD_ENGINES {
        let sample = Sample::unpack(&format!("engines/{name}"));
        let mut builder = sample.builder("data", ApiMode::V2);
        if *name == "format5" {
            let key = sample.path("sample.key");
            builder = builder.configure(|config| config.security.encryption_key_file = key.into());
        }
        sample.assert_opens(&builder, &["raw", "txn"]);
    }
}

#[test]
#[cfg(feature = "rocksdb")]
fn rocksdb_store_opens_through_the_converter() {
    let sample = Sample::unpack("engines/rocksdb");
    sample.assert_opens(&sample.builder("data", ApiMode::V2), &["raw", "txn"]);
}

#[test]
fn upgraded_cluster_keeps_all_versions_until_the_setting_is_reset() {
    let sample = Sample::unpack("bc2055b");
    let life_time_ms = |cluster: &Cluster| {
        let state = tinykv(cluster, &["gc", "status", "-o", "json"]);
        serde_json::from_str::<Value>(&state).unwrap()["life_time_ms"].as_u64()
    };
    let builder = sample.builder("v2x3", ApiMode::V2);

    let cluster = start(builder.clone());
    assert_eq!(life_time_ms(&cluster), None);
    tinykv(&cluster, &["config", "set", "log.level=warn"]);
    assert_eq!(life_time_ms(&cluster), None);
    tinykv(&cluster, &["config", "reset", "gc.life-time"]);
    block_on(cluster.shutdown()).unwrap();

    assert_eq!(life_time_ms(&start(builder)), Some(24 * 3600 * 1000));
    assert_eq!(life_time_ms(&start(Cluster::builder())), Some(24 * 3600 * 1000));
}

#[test]
fn upgraded_cluster_keeps_its_configured_life_time() {
    let sample = Sample::unpack("bc2055b");
    let week = std::time::Duration::from_secs(7 * 24 * 3600);
    let builder = sample.builder("v2x3", ApiMode::V2).configure(|it| it.gc.life_time = week);

    let state = tinykv(&start(builder), &["gc", "status", "-o", "json"]);
    assert_eq!(serde_json::from_str::<Value>(&state).unwrap()["life_time_ms"], 604_800_000);
}

#[test]
fn backups_and_exports_restore() {
    for sample in Sample::all_except(BEFORE_BACKUPS) {
        for (command, entry, api, scans) in [
            ("restore", "v1.backup", ApiMode::V1, &["v1"][..]),
            ("restore", "v2x3.backup", ApiMode::V2, &["v2x3.raw", "v2x3.txn"]),
            ("import", "v1.csv", ApiMode::V1, &["v1"]),
            ("import", "v1.jsonl", ApiMode::V1, &["v1"]),
        ] {
            let cluster = start(Cluster::builder().api(api));
            // A file does not say which kind of key it holds.
            let flags: &[&str] = if command == "import" { &["--raw"] } else { &[] };
            tinykv(&cluster, &[&[command, &sample.path(entry)], flags].concat());
            sample.assert_data(&cluster, scans);
        }
    }
}

#[test]
fn encrypted_data_opens_and_restores_to_a_point_in_time() {
    for sample in Sample::all_except(BEFORE_ENCRYPTION) {
        let key = &sample.path("sample.key");
        let builder = sample.builder("enc", ApiMode::V1);
        let builder = builder.configure(|config| config.security.encryption_key_file = key.into());
        sample.assert_opens(&builder, &["enc.txn"]);

        let cluster = start(Cluster::builder());
        let backup = sample.path("enc.backup");
        let at = sample.read("enc.at");
        tinykv(&cluster, &["restore", &backup, "--key-file", key, "--at", at.trim()]);
        sample.assert_data(&cluster, &["enc.txn"]);
    }
}

#[test]
fn placement_rules_open() {
    for sample in Sample::all_except(BEFORE_PLACEMENT) {
        sample.assert_rules(&start(sample.builder("v2x3", ApiMode::V2)));
    }
}

#[test]
fn placement_rules_restore() {
    for sample in Sample::all_except(&[BEFORE_PLACEMENT, WITHOUT_RULES_BACKUP].concat()) {
        let cluster = start(Cluster::builder().api(ApiMode::V2).stores(3));
        let store = cluster.node_info(Node::Store(1)).unwrap().id.to_string();
        tinykv(&cluster, &["stores", "label", &store, "zone=a"]);
        tinykv(&cluster, &["restore", &sample.path("rules.backup")]);
        sample.assert_rules(&cluster);
        sample.assert_data(&cluster, &["v2x3.raw", "v2x3.txn"]);
    }
}

//! A test site that simulates the machines on which the manual's commands run.
//!
//! The manual's addresses `10.0.0.N` map to loopback addresses reserved for the site. A node can
//! therefore use the default ports and restart on its old address. Each node has its own working
//! directory, in which its commands run.

use std::{
    collections::BTreeMap,
    fmt,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use chaos::disk::{FileSystem, LoopDisk, fill};
use client::shell::http;
use serde_json::Value;
use testkit::{
    block_on,
    command::{command, run, shell, unprivileged_command},
    process::Process,
};

use crate::processes::TINYKV;

/// The timeout for all waits, which allows for a heavily loaded machine.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Flags that shorten the heartbeat intervals, so that the scheduler notices changes sooner.
const FAST_HEARTBEATS: [&str; 4] = [
    "--config",
    "raftstore.pd-store-heartbeat-tick-interval=500ms",
    "--config",
    "raftstore.pd-heartbeat-tick-interval=500ms",
];

/// The nodes with which a site starts. A raw or transactional cluster has one scheduler, and the key
/// `x` with the value 1.
#[derive(Clone, Copy)]
pub(super) enum Start {
    Empty,
    /// One node in API mode v2.
    Keyspaces,
    OneTxnStore,
    ThreeTxnStores,
    ThreeRawStores,
}

pub(super) struct Site {
    /// The first three octets of the site's loopback addresses, including the final dot.
    net: String,
    running: BTreeMap<String, Process>,
    /// The loop disk that `put_on_small_disk` created, if any. Field order matters for dropping:
    /// the processes are killed first, then the disk is unmounted, and then `root` is deleted along
    /// with the disk image.
    disk: Option<LoopDisk>,
    root: tempfile::TempDir,
}

/// The exit code and output of a command.
#[derive(Debug)]
pub(super) struct CommandOutput {
    pub(super) code: i32,
    pub(super) out: String,
    pub(super) err: String,
}

impl Site {
    /// Returns `None` if the test is skipped, because the machine cannot simulate several hosts.
    pub(super) fn new(start: Start) -> Option<Site> {
        let net = testkit::loopback_network()?;
        let root = tempfile::tempdir().unwrap();
        let mut site = Site { net, running: BTreeMap::new(), disk: None, root };

        match start {
            Start::Empty => {}
            Start::Keyspaces => site.start(
                "node",
                "tinykv start --memory --scheduler-addr 10.0.0.1:2379 --addr 10.0.0.1:20160 \
                 --config storage.api=v2",
            ),
            Start::OneTxnStore => site.start_cluster(1, "--txn"),
            Start::ThreeTxnStores => site.start_cluster(3, "--txn"),
            Start::ThreeRawStores => site.start_cluster(3, "--raw"),
        }
        Some(site)
    }

    fn start_cluster(&mut self, stores: usize, key_mode_flag: &str) {
        self.start_scheduler();
        self.start_store(1);
        // Write before the other stores join, so that every replica has the key.
        self.ok(&format!("tinykv put x 1 {key_mode_flag}"));
        for nth in 2..=stores {
            self.start_store(nth);
        }
        self.wait_until_replicated(stores);
    }

    /// Puts the node's directory on a new loop disk of `mib` MiB. Later nodes run unprivileged.
    pub(super) fn put_on_small_disk(&mut self, node: &str, mib: u64) -> &LoopDisk {
        let disk = LoopDisk::create(&self.dir("disks"), FileSystem::Ext4, mib).unwrap();
        std::os::unix::fs::symlink(disk.path(), self.root.path().join(node)).unwrap();
        self.disk.insert(disk)
    }

    pub(super) fn dir(&self, node: &str) -> PathBuf {
        let dir = self.root.path().join(node);
        std::fs::create_dir_all(&dir).unwrap();
        dir
    }

    /// Replaces the manual's `10.0.0.N` addresses in `text` with this site's loopback addresses.
    pub(super) fn map_addresses(&self, text: &str) -> String {
        text.replace("10.0.0.", &self.net)
    }

    pub(super) fn start_scheduler(&mut self) {
        let command = "tinykv start --roles scheduler --data sched --scheduler-addr 10.0.0.1:2379";
        self.start("scheduler-1", command);
    }

    pub(super) fn start_store(&mut self, nth: usize) {
        self.start(&format!("store-{nth}"), &Site::store_command(nth));
    }

    pub(super) fn store_command(nth: usize) -> String {
        format!(
            "tinykv start --roles store --data store --addr 10.0.0.{nth}:20160 -e 10.0.0.1:2379"
        )
    }

    /// Starts a node with the command line `text`, and waits until it is ready.
    pub(super) fn start(&mut self, node: &str, text: &str) {
        self.spawn(node, text);
        self.wait_ready(node);
    }

    /// Starts a node with the command line `text`, without waiting for it.
    pub(super) fn spawn(&mut self, node: &str, text: &str) {
        let text = self.map_addresses(text);
        let words = text.strip_prefix("tinykv ").unwrap().split_whitespace();
        let mut process = command(TINYKV, &self.dir(node));
        if self.disk.is_some() {
            process = unprivileged_command(Path::new(TINYKV));
            process.current_dir(self.dir(node));
        }
        process.args(words).args(FAST_HEARTBEATS);

        // Bind the status server to the node's own address, because the default port on 127.0.0.1
        // may be in use.
        if let Some((_, address)) = text.split_once("--addr ") {
            let host = address.split_once(':').unwrap().0;
            process.args(["--status-addr", &format!("{host}:20180")]);
        }

        let ready_file = self.dir(node).join("ready.json");
        process.arg("--ready-file").arg(&ready_file);
        let process = Process::spawn(process, ready_file, self.dir(node).join("log")).unwrap();
        self.running.insert(node.to_owned(), process);
    }

    pub(super) fn wait_ready(&mut self, node: &str) {
        block_on(self.running.get_mut(node).unwrap().ready(TIMEOUT)).unwrap();
    }

    /// Stops a node with SIGTERM, and asserts that it exits with code 0.
    pub(super) fn stop(&mut self, node: &str) {
        self.running[node].terminate().unwrap();
        assert_eq!(self.wait_for_exit(node).0, Some(0));
    }

    /// Waits for a node to exit. Returns its exit code and the tail of its log.
    pub(super) fn wait_for_exit(&mut self, node: &str) -> (Option<i32>, String) {
        let mut process = self.running.remove(node).unwrap();
        let Some(status) = block_on(process.wait_exit(TIMEOUT)).unwrap() else {
            panic!("{node} did not exit: {}", process.log_tail());
        };
        (status.code(), process.log_tail())
    }

    /// Kills a node with SIGKILL.
    pub(super) fn kill(&mut self, node: &str) {
        self.running.remove(node).unwrap().kill().unwrap();
    }

    /// Kills a node and deletes its directory, to simulate the loss of a machine and its disk.
    pub(super) fn lose(&mut self, node: &str) {
        self.kill(node);
        std::fs::remove_dir_all(self.dir(node)).unwrap();
    }

    /// Recursively copies a file or directory within the site.
    pub(super) fn copy(&self, from: &str, to: &str) {
        let (from, to) = (self.root.path().join(from), self.root.path().join(to));
        std::fs::create_dir_all(to.parent().unwrap()).unwrap();
        assert!(Command::new("cp").arg("-r").arg(from).arg(to).status().unwrap().success());
    }

    pub(super) fn remove(&self, dir: &str) {
        std::fs::remove_dir_all(self.root.path().join(dir)).unwrap();
    }

    /// Fills the loop disk until only `free_bytes` bytes are free.
    pub(super) fn fill_disk(&self, filler: &Path, free_bytes: u64) {
        fill(self.disk.as_ref().unwrap(), filler, free_bytes).unwrap();
    }

    /// Runs a command in the node's directory.
    pub(super) fn run_at(&self, node: &str, text: &str) -> CommandOutput {
        let text = self.map_addresses(text);
        if text.starts_with("curl ") {
            return self.curl(&text);
        }
        let (code, out, err) = run(&mut self.command(node, &text));
        CommandOutput { code, out, err }
    }

    /// Builds a shell command that runs `text` in the node's directory.
    pub(super) fn command(&self, node: &str, text: &str) -> Command {
        let mut shell = shell(TINYKV, &self.dir(node), &self.map_addresses("10.0.0.1:2379"));
        shell.args(["-c", text]);
        shell
    }

    /// Runs a command, asserts that it succeeds, and returns its stdout.
    pub(super) fn ok(&self, text: &str) -> String {
        let result = self.run_at("shell", text);
        assert_eq!(result.code, 0, "{text}: {result:?}");
        result.out
    }

    /// Emulates the manual's `curl` commands, because curl is not installed everywhere.
    fn curl(&self, text: &str) -> CommandOutput {
        let (text, body) = text.split_once(" -d ").unwrap_or((text, ""));
        let words: Vec<&str> = text.split(' ').collect();
        let (address, path) =
            words.last().unwrap().strip_prefix("http://").unwrap().split_once('/').unwrap();
        let path = format!("/{path}");
        let body = body.trim_matches('\'');

        let response = match words[1..] {
            ["-s", _] if body.is_empty() => block_on(http::get(address, &path, TIMEOUT)),
            ["-s", "-X", "POST", _] => block_on(http::post(address, &path, body, TIMEOUT)),
            _ => panic!("unsupported curl invocation: {text}"),
        };
        let response = response.unwrap();
        let code = if response.is_success() { 0 } else { i32::from(response.status) };
        CommandOutput { code, out: response.body, err: String::new() }
    }

    /// Fetches `path` from the scheduler's HTTP API. Returns `null` if the request fails.
    pub(super) fn api(&self, path: &str) -> Value {
        let path = format!("/pd/api/v1/{path}");
        let response = block_on(http::get(&self.map_addresses("10.0.0.1:2379"), &path, TIMEOUT));
        response
            .ok()
            .and_then(|response| serde_json::from_str(&response.body).ok())
            .unwrap_or_default()
    }

    /// Updates the scheduler's scheduling limits.
    pub(super) fn set_schedule_limits(&self, limits: Value) {
        let url = "http://10.0.0.1:2379/pd/api/v1/config/schedule";
        self.ok(&format!("curl -s -X POST {url} -d '{limits}'"));
    }

    /// Polls until `condition` holds. On a timeout, panics with `description` and the output of
    /// `tinykv status`.
    pub(super) fn wait_until(&self, description: &str, condition: impl Fn(&Site) -> bool) {
        let status = fmt::from_fn(|f| write!(f, "{:?}", self.run_at("shell", "tinykv status")));
        testkit::eventually_blocking(description, || &status, |_| condition(self));
    }

    /// Waits until every region has `replicas` voters, none of which is pending or down.
    pub(super) fn wait_until_replicated(&self, replicas: usize) {
        self.wait_until("all regions are fully replicated", |site| {
            let regions = site.api("regions");
            let is_replicated = |region: &Value| {
                let peers = region["peers"].as_array().unwrap();
                let lagging =
                    ["pending_peers", "down_peers"].map(|of| region[of].as_array().unwrap());
                peers.len() == replicas
                    && peers.iter().all(|peer| peer["is_learner"] == false)
                    && lagging.iter().all(|peers| peers.is_empty())
            };
            regions["regions"]
                .as_array()
                .is_some_and(|all| !all.is_empty() && all.iter().all(is_replicated))
        });
    }

    /// Returns the ID of the store at the manual's address `10.0.0.{nth}`. If several stores have
    /// used the address, returns the ID of the newest store.
    pub(super) fn store_id(&self, nth: usize) -> String {
        let address = self.map_addresses(&format!("10.0.0.{nth}:20160"));
        let stores = self.api("stores");
        let ids = stores["stores"].as_array().unwrap().iter().map(|entry| &entry["store"]);
        let ids = ids.filter(|store| store["address"] == address.as_str());
        ids.filter_map(|store| store["id"].as_u64()).max().unwrap().to_string()
    }
}

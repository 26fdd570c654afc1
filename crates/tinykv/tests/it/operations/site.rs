//! Machines on which the page's commands are typed as they stand there.
//!
//! Its addresses, `10.0.0.N`, are loopback addresses of the site, so that a node comes again at its old one, on the usual
//! ports. Each node has a folder for itself, in which its commands are typed.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use chaos::{
    disk::{LoopDisk, fill},
    process::Process,
};
use client::shell::http;
use serde_json::Value;

use crate::processes::{TINYKV, block_on, command};

/// What a machine with much to do may need for anything.
const PATIENCE: Duration = Duration::from_secs(120);

/// The scheduler hears sooner of what has happened.
const FAST: [&str; 4] = [
    "--config",
    "raftstore.pd-store-heartbeat-tick-interval=500ms",
    "--config",
    "raftstore.pd-heartbeat-tick-interval=500ms",
];

pub(super) struct Site {
    /// Its addresses begin so.
    net: String,
    running: BTreeMap<String, Process>,
    /// The small disk of a node. It is unmounted when nothing runs any more, and lies in the folder.
    disk: Option<LoopDisk>,
    root: tempfile::TempDir,
}

/// What a command came to.
#[derive(Debug)]
pub(super) struct Done {
    pub(super) code: i32,
    pub(super) out: String,
    pub(super) err: String,
}

impl Site {
    /// A place without any node. `number` tells it from others of the same test, from 1 to 5.
    pub(super) fn new(number: u8) -> Site {
        let [.., high, low] = std::process::id().to_be_bytes();
        // Those from 128 on are other tests'.
        let net = format!("127.{}.{low}.", 16 * number + high % 16);
        Site { net, running: BTreeMap::new(), disk: None, root: tempfile::tempdir().unwrap() }
    }

    /// Starts a scheduler and three stores, and waits until each has everything.
    pub(super) fn start_all(&mut self) {
        self.start_scheduler();
        for nth in 1..=3 {
            self.start_store(nth);
        }
        self.until_replicated(3);
    }

    /// Gives a node a disk of so many MiB.
    pub(super) fn put_on_small_disk(&mut self, node: &str, mib: u64) -> &LoopDisk {
        let disk = LoopDisk::create(&self.folder("disks"), mib).unwrap();
        std::os::unix::fs::symlink(disk.path(), self.root.path().join(node)).unwrap();
        self.disk.insert(disk)
    }

    pub(super) fn folder(&self, node: &str) -> PathBuf {
        let folder = self.root.path().join(node);
        std::fs::create_dir_all(&folder).unwrap();
        folder
    }

    /// An address of the page, as it is here.
    pub(super) fn here(&self, text: &str) -> String {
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

    /// Starts a node, and waits until it serves.
    pub(super) fn start(&mut self, node: &str, text: &str) {
        self.begin(node, text);
        self.ready(node);
    }

    /// Starts a node.
    pub(super) fn begin(&mut self, node: &str, text: &str) {
        let text = self.here(text);
        let words = text.strip_prefix("tinykv ").unwrap().split_whitespace();
        let mut process = command(TINYKV, &self.folder(node));
        process.args(words).args(FAST);
        // The usual port of 127.0.0.1 may be somebody else's.
        if let Some((_, address)) = text.split_once("--addr ") {
            let host = address.split_once(':').unwrap().0;
            process.args(["--status-addr", &format!("{host}:20180")]);
        }
        let ready_file = self.folder(node).join("ready.json");
        process.arg("--ready-file").arg(&ready_file);
        let process = Process::spawn(process, ready_file, self.folder(node).join("log")).unwrap();
        self.running.insert(node.to_owned(), process);
    }

    pub(super) fn ready(&mut self, node: &str) {
        block_on(self.running.get_mut(node).unwrap().ready(PATIENCE)).unwrap();
    }

    /// Stops a node as a service manager does.
    pub(super) fn stop(&mut self, node: &str) {
        self.running[node].terminate().unwrap();
        assert_eq!(self.ended(node).0, Some(0));
    }

    /// Waits for the end of a node that ends by itself: its exit code, and what it has said.
    pub(super) fn ended(&mut self, node: &str) -> (Option<i32>, String) {
        let mut process = self.running.remove(node).unwrap();
        let Some(status) = block_on(process.ended(PATIENCE)).unwrap() else {
            panic!("{node} does not end: {}", process.log_tail());
        };
        (status.code(), process.log_tail())
    }

    /// kill -9.
    pub(super) fn kill(&mut self, node: &str) {
        self.running.remove(node).unwrap().kill().unwrap();
    }

    /// The machine is gone with its disk.
    pub(super) fn lose(&mut self, node: &str) {
        self.kill(node);
        std::fs::remove_dir_all(self.folder(node)).unwrap();
    }

    /// Copies a file or a folder with all that is in it.
    pub(super) fn copy(&self, from: &str, to: &str) {
        let (from, to) = (self.root.path().join(from), self.root.path().join(to));
        std::fs::create_dir_all(to.parent().unwrap()).unwrap();
        assert!(Command::new("cp").arg("-r").arg(from).arg(to).status().unwrap().success());
    }

    pub(super) fn remove(&self, folder: &str) {
        std::fs::remove_dir_all(self.root.path().join(folder)).unwrap();
    }

    /// Leaves so many bytes of the small disk.
    pub(super) fn fill_disk(&self, filler: &Path, left: u64) {
        fill(self.disk.as_ref().unwrap(), filler, left).unwrap();
    }

    /// Types a command in the folder of a node.
    pub(super) fn run_at(&self, node: &str, text: &str) -> Done {
        let text = self.here(text);
        if text.starts_with("curl ") {
            return self.curl(&text);
        }
        let output = self.command(node, &text).output().unwrap();
        let read = |bytes| String::from_utf8(bytes).unwrap();
        let code = output.status.code().unwrap_or(-1);
        Done { code, out: read(output.stdout), err: read(output.stderr) }
    }

    /// A command as a shell gets it.
    pub(super) fn command(&self, node: &str, text: &str) -> Command {
        // A machine with much to do is slow, and nothing else is wrong with it.
        let patience = if text.contains("--timeout") { "" } else { " --timeout 60s" };
        let programs = Path::new(TINYKV).parent().unwrap().display();
        let path = format!("{programs}:{}", std::env::var("PATH").unwrap_or_default());
        let mut shell = command("sh", &self.folder(node));
        shell
            .args(["-c", &format!("{text}{patience}")])
            .env("PATH", path)
            .env("TINYKV_ENDPOINTS", self.here("10.0.0.1:2379"));
        shell
    }

    /// Types a command that must work, and returns what it prints.
    pub(super) fn ok(&self, text: &str) -> String {
        let done = self.run_at("shell", text);
        assert_eq!(done.code, 0, "{text}: {done:?}");
        done.out
    }

    /// Does what curl would, which not every machine has.
    fn curl(&self, text: &str) -> Done {
        let (text, body) = text.split_once(" -d ").unwrap_or((text, ""));
        let words: Vec<&str> = text.split(' ').collect();
        let (address, path) =
            words.last().unwrap().strip_prefix("http://").unwrap().split_once('/').unwrap();
        let (path, body) = (format!("/{path}"), body.trim_matches('\''));
        let answer = match words[1..] {
            ["-s", _] if body.is_empty() => block_on(http::get(address, &path, PATIENCE)),
            ["-s", "-X", "POST", _] => block_on(http::post(address, &path, body, PATIENCE)),
            _ => panic!("curl is used in another way: {text}"),
        };
        let answer = answer.unwrap();
        let code = if answer.is_success() { 0 } else { i32::from(answer.status) };
        Done { code, out: answer.body, err: String::new() }
    }

    /// What the scheduler says over HTTP.
    pub(super) fn api(&self, path: &str) -> Value {
        let path = format!("/pd/api/v1/{path}");
        let answer = block_on(http::get(&self.here("10.0.0.1:2379"), &path, PATIENCE));
        answer.ok().and_then(|answer| serde_json::from_str(&answer.body).ok()).unwrap_or_default()
    }

    /// Changes how much the scheduler does by itself.
    pub(super) fn limit_schedules(&self, limits: Value) {
        let url = "http://10.0.0.1:2379/pd/api/v1/config/schedule";
        self.ok(&format!("curl -s -X POST {url} -d '{limits}'"));
    }

    /// Waits for something that comes by itself.
    pub(super) fn until(&self, what: &str, is_so: impl Fn(&Site) -> bool) {
        for _ in 0..2400 {
            if is_so(self) {
                return;
            }
            block_on(async { tokio::time::sleep(PATIENCE / 2400).await });
        }
        panic!("never: {what}: {:?}", self.run_at("shell", "tinykv status"));
    }

    /// Waits until every region has so many replicas that have everything.
    pub(super) fn until_replicated(&self, replicas: usize) {
        self.until("enough replicas", |site| {
            let regions = site.api("regions");
            let is_whole = |region: &Value| {
                let peers = region["peers"].as_array().unwrap();
                let behind =
                    ["pending_peers", "down_peers"].map(|of| region[of].as_array().unwrap());
                peers.len() == replicas
                    && peers.iter().all(|peer| peer["is_learner"] == false)
                    && behind.iter().all(|peers| peers.is_empty())
            };
            regions["regions"]
                .as_array()
                .is_some_and(|all| !all.is_empty() && all.iter().all(is_whole))
        });
    }

    /// The id of the store at an address of the page, the newest if there were others.
    pub(super) fn store_id(&self, nth: usize) -> String {
        let address = self.here(&format!("10.0.0.{nth}:20160"));
        let stores = self.api("stores");
        let ids = stores["stores"].as_array().unwrap().iter().map(|entry| &entry["store"]);
        let ids = ids.filter(|store| store["address"] == address.as_str());
        ids.filter_map(|store| store["id"].as_u64()).max().unwrap().to_string()
    }
}

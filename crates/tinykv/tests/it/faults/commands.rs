//! Tests `tinykv dev --faults`. The cluster has a process to itself here, so the tests can also
//! count its threads.

use std::{
    fs,
    io::{BufRead as _, BufReader, Lines, Write as _},
    path::Path,
    process::{Child, ChildStdout, Stdio},
};

use serde_json::{Value, json};
use testkit::{command::command, patient};

use crate::processes::{EPHEMERAL_PORTS, TINYKV};

/// A running `tinykv dev --faults`. It exits when the value is dropped, because its stdin closes.
struct Controlled {
    child: Child,
    responses: Lines<BufReader<ChildStdout>>,
}

impl Controlled {
    fn start(dir: &Path, args: &[&str]) -> Controlled {
        let mut command = command(TINYKV, dir);
        command.args(["dev", "--faults"]).args(EPHEMERAL_PORTS).args(args);
        let mut child = command.stdin(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
        let mut responses = BufReader::new(child.stdout.take().unwrap()).lines();
        let ready: Value = serde_json::from_str(&responses.next().unwrap().unwrap()).unwrap();
        assert_eq!(ready["pid"], child.id());
        Controlled { child, responses }
    }

    fn send(&mut self, line: impl std::fmt::Display) -> Value {
        writeln!(self.child.stdin.as_mut().unwrap(), "{line}").unwrap();
        serde_json::from_str(&self.responses.next().unwrap().unwrap()).unwrap()
    }

    fn run(&mut self, mut command: Value) -> Value {
        command["timeout"] = patient::TIMEOUT.as_secs().into();
        let response = self.send(&command);
        response.get("result").unwrap_or_else(|| panic!("{command}: {response}")).clone()
    }

    /// Returns the names of the threads that belong to the data of a store or a scheduler.
    fn node_threads(&self) -> Vec<String> {
        let tasks = fs::read_dir(format!("/proc/{}/task", self.child.id())).unwrap();
        let names =
            tasks.filter_map(|task| fs::read_to_string(task.ok()?.path().join("comm")).ok());
        let prefixes = ["raft-", "read-pool", "write-buffer", "compaction", "scheduler-log"];
        names.filter(|name| prefixes.iter().any(|prefix| name.starts_with(prefix))).collect()
    }

    /// Returns the files under `dir` that the process has open.
    fn open_files(&self, dir: &Path) -> Vec<std::path::PathBuf> {
        let files = fs::read_dir(format!("/proc/{}/fd", self.child.id())).unwrap();
        let files = files.filter_map(|file| fs::read_link(file.ok()?.path()).ok());
        files.filter(|file| file.starts_with(dir)).collect()
    }

    fn close(mut self) {
        drop(self.child.stdin.take());
        assert_eq!(self.child.wait().unwrap().code(), Some(0));
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
fn crashed_nodes_leave_no_threads_and_no_open_files() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().canonicalize().unwrap().join("data");
    let mut cluster = Controlled::start(dir.path(), &["--data", "data", "--stores", "3"]);
    cluster.run(json!({ "op": "split", "key": "m" }));
    cluster.run(json!({ "op": "pause", "node": "store-1" }));
    assert!(!cluster.node_threads().is_empty() && !cluster.open_files(&data).is_empty());

    for node in cluster.run(json!({ "op": "nodes" })).as_array().unwrap() {
        cluster.run(json!({ "op": "crash", "node": node }));
    }
    assert_eq!(cluster.open_files(&data), [] as [&Path; 0]);
    assert_eq!(cluster.node_threads(), [""; 0]);

    cluster.run(json!({ "op": "recover" }));
    let region = cluster.run(json!({ "op": "region_of", "key": "0x6d", "mode": "raw" }));
    assert_eq!(region["replicas"], json!(["store-1", "store-2", "store-3"]));
    cluster.close();
}

#[test]
fn invalid_commands_get_errors_and_the_end_of_stdin_stops_the_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Controlled::start(dir.path(), &["--memory"]);
    for (line, expected) in [
        ("crash", "expected value"),
        (r#"{"op":"explode"}"#, "unknown variant `explode`"),
        (r#"{"op":"crash"}"#, "missing field `node`"),
        (r#"{"op":"heal","node":"store-1"}"#, "unknown field `node`"),
        (r#"{"op":"crash","node":"disk-1"}"#, "invalid node"),
        (r#"{"op":"split","key":"0xzz"}"#, "not hexadecimal"),
        (r#"{"op":"heal","timeout":-1}"#, "not a number of seconds"),
        (&"x".repeat(200_000), "longer than"),
    ] {
        let error = &cluster.send(line)["error"];
        assert_eq!(error["code"], "TK4108");
        assert!(error["message"].as_str().unwrap().contains(expected), "{error}");
    }

    let response = cluster.send(json!({ "id": 7, "op": "pause", "node": "store-1" }));
    assert_eq!(response, json!({ "id": 7, "result": null }));
    let response = cluster.send(json!({ "op": "region_of", "key": "k", "timeout": 0.05 }));
    assert_eq!(response["error"]["code"], "TK2003");
    cluster.close();
}

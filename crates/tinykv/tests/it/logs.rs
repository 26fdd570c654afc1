//! Checks that the log of a real process records what happens to its regions.
#![cfg(feature = "cli")]

use std::{fs, path::Path};

use serde_json::Value;
use testkit::command::{Running, output};
use testkit::eventually_blocking;

use crate::processes::{EPHEMERAL_PORTS, TINYKV};

/// Waits until the log has `count` records with `message`, and returns the first one.
fn wait_for_records(dir: &Path, message: &str, count: usize) -> Value {
    let matching = || -> Vec<Value> {
        let log = fs::read_to_string(dir.join("tinykv.log")).unwrap();
        // The last line may be incomplete.
        let records = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        records.filter(|record| record["message"] == message).collect()
    };
    let what = format!("the log has {count} records of {message:?}");
    eventually_blocking(&what, matching, |records| records.len() >= count).remove(0)
}

#[test]
fn log_records_the_replication_split_and_merge_of_a_region() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let mut args = vec!["dev", "--stores", "3"];
    args.extend(EPHEMERAL_PORTS);
    for setting in ["log.file=tinykv.log", "log.format=json", "log.level=info"] {
        args.extend(["--config", setting]);
    }
    let (_cluster, ready) = Running::start(TINYKV, dir, &args);
    let run = |args: &[&str]| {
        let args = [args, &["-e", ready["scheduler"].as_str().unwrap()]].concat();
        eventually_blocking(
            "the command succeeds",
            || output(TINYKV, dir, &args),
            |(code, ..)| *code == 0,
        );
    };

    // The first region gains two replicas.
    let operator = wait_for_records(dir, "operator started", 2);
    assert!(operator["steps"].as_str().unwrap().starts_with("add learner "), "{operator}");
    let region = &operator["region"];
    for message in
        ["applied conf change", "sent snapshot", "received snapshot", "installed snapshot"]
    {
        let record = wait_for_records(dir, message, 2);
        assert!(record["region"] == *region && record["store"].is_u64(), "{record}");
    }
    wait_for_records(dir, "operator finished", 2);

    run(&["put", "secret-key", "secret-value"]);
    run(&["operators", "split", &region.to_string(), "secret-key"]);
    assert_eq!(wait_for_records(dir, "split region", 3)["region"], *region);
    let child = wait_for_records(dir, "created peer by split", 1);
    assert_eq!(child["parent_region"], *region);

    run(&["regions", "merge", &child["region"].to_string(), &region.to_string()]);
    let merge = wait_for_records(dir, "committed merge", 3);
    let merged = [&merge["region"], &merge["source_region"]];
    assert!(merged.contains(&region) && merged.contains(&&child["region"]), "{merge}");

    assert!(!fs::read_to_string(dir.join("tinykv.log")).unwrap().contains("secret"));
}

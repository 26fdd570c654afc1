//! Starts the real binary on old data directories.

use std::{
    fs,
    os::unix::process::ExitStatusExt,
    path::{Path, PathBuf},
};

use rustix::process::Signal;
use serde_json::Value;
use testkit::command::{Running, command, output};

use super::Sample;
use crate::processes::{EPHEMERAL_PORTS, TINYKV};

#[test]
fn stopped_cluster_of_0_2_starts_with_all_its_replicas() {
    let sample = Sample::unpack("6213ed5");
    let args = [&["dev", "--data", "v2x3"][..], &EPHEMERAL_PORTS].concat();

    let (process, ready) = Running::start(TINYKV, sample.0.path(), &args);
    assert_eq!(ready["stores"].as_array().unwrap().len(), 3);
    assert_eq!(ready["schedulers"].as_array().unwrap().len(), 3);
    sample.assert_scans(&["v2x3.raw", "v2x3.txn"], |args| tinykv(&ready, args));
    assert_eq!(tinykv(&ready, &["level", "-o", "plain"]), "8\n");

    // A scan reads only the leaders. This command fails unless the other replicas are identical.
    let verify = || output(TINYKV, sample.0.path(), &["verify", "-e", &endpoints(&ready)]);
    testkit::eventually_blocking("all replicas respond", verify, |(code, ..)| *code == 0);
    process.stop();
}

/// The kernel kills a process whose write passes its file size limit. Unlike a signal from outside,
/// that always happens in the middle of an SST.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs prlimit")]
fn store_that_is_killed_during_its_migration_loses_nothing() {
    let sample = Sample::unpack("engines/format2");
    let dir = sample.0.path();
    let start = ["start", "--data", "data", "--roles"];
    let scheduler_args = [&start[..], &["scheduler", "--scheduler-addr", "127.0.0.1:0"]].concat();
    let (scheduler, ready) = Running::start(TINYKV, dir, &scheduler_args);

    let endpoints = endpoints(&ready);
    let store = ["store", "-e", &endpoints, "--config", "storage.compression=none"];
    let ports = ["--addr", "127.0.0.1:0", "--status-addr", "127.0.0.1:0"];
    let store_args = [&start[..], &store, &ports].concat();

    // The first limit is hit by an SST with the journal's data, and the second by the replacement of
    // the largest old SST.
    for limit in [1_001, 80_001] {
        let mut limited = command("prlimit", dir);
        limited.args(["--core=0", &format!("--fsize={limit}"), TINYKV]).args(&store_args);
        let killed = limited.output().unwrap();
        let stderr = String::from_utf8_lossy(&killed.stderr);
        assert_eq!(killed.status.signal(), Some(Signal::XFSZ.as_raw()), "{stderr}");

        let files = files(&dir.join("data/store-1/engine"));
        let is_torn = |path: &PathBuf| fs::metadata(path).unwrap().len() == limit;
        assert!(files.iter().any(is_torn), "no engine file has {limit} bytes: {stderr}");
    }

    let (store, _) = Running::start(TINYKV, dir, &store_args);
    sample.assert_scans(&["raw", "txn"], |args| tinykv(&ready, args));
    store.stop();
    scheduler.stop();
}

#[test]
#[cfg(not(feature = "rocksdb"))]
fn rocksdb_store_is_unchanged_by_a_binary_without_the_converter() {
    let sample = Sample::unpack("engines/rocksdb");
    let contents = || {
        let files = files(&sample.0.path().join("data/store-1")).into_iter();
        // Each process that locks the directory writes its ID to this file.
        let files = files.filter(|path| !path.ends_with("store-1/LOCK"));
        files.map(|path| (fs::read(&path).unwrap(), path)).collect::<Vec<_>>()
    };
    let before = contents();

    let args = [&["dev", "--data", "data"][..], &EPHEMERAL_PORTS].concat();
    let (code, _, stderr) = output(TINYKV, sample.0.path(), &args);
    assert!(code > 0 && stderr.contains("--features rocksdb"), "{code}: {stderr}");
    assert!(contents() == before, "the rejected directory has changed");
}

/// Runs a command against the cluster of a ready file, and returns its output.
fn tinykv(ready: &Value, args: &[&str]) -> String {
    let endpoints = endpoints(ready);
    let (code, stdout, stderr) =
        output(TINYKV, Path::new("."), &[args, &["-e", &endpoints]].concat());
    assert_eq!(code, 0, "{args:?}: {stderr}");
    stdout
}

fn endpoints(ready: &Value) -> String {
    let addresses = ready["schedulers"].as_array().unwrap().iter();
    addresses.map(|address| address.as_str().unwrap()).collect::<Vec<_>>().join(",")
}

/// Returns all files below `dir`, sorted by path.
fn files(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(files(&path));
        } else {
            found.push(path);
        }
    }
    found.sort();
    found
}

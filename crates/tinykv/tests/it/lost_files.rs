//! Damages each kind of file under a running node, in each way. The node must write the file back,
//! or else stop calling itself healthy. It must never destroy the files of another node.
#![cfg(feature = "cli")]

use std::{
    fs,
    path::{Path, PathBuf},
    thread,
};

use testkit::command::{Running, output};
use testkit::eventually_blocking;

use self::Damage::*;
use crate::unattended::{run, start};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Damage {
    Delete,
    Rename,
    /// Renames the file, and creates an empty one.
    Rotate,
    /// Puts another file of the same length in its place.
    Replace,
    Truncate,
}

const LOSSES: &[Damage] = &[Delete, Rename, Rotate, Truncate];

/// The paths of each kind of file, the damage that a node repairs, and the damage that it reports.
const KINDS: [(&str, &[Damage], &[Damage]); 10] = [
    ("data/*/FORMAT", LOSSES, &[Replace]),
    ("data/*/KEYS", LOSSES, &[]),
    ("data/scheduler/LOG-*", LOSSES, &[Replace]),
    ("data/scheduler/SNAPSHOT", LOSSES, &[]),
    ("data/store-1/raft/KEY", LOSSES, &[]),
    ("data/store-1/raft/*.log", &[Delete, Rename, Rotate], &[Replace, Truncate]),
    ("data/store-1/engine/MANIFEST", LOSSES, &[Replace]),
    ("data/store-1/engine/tables/meta/*", LOSSES, &[]),
    ("data/store-1/engine/tables/default/*", &[Delete, Rename, Rotate], &[Replace, Truncate]),
    ("key", &[], &[Delete, Replace, Truncate]),
];

const FLAGS: &str = "--config security.encryption.key-file=key";

#[test]
fn damaged_files_are_restored_or_reported() {
    // A check runs only every five seconds, so each node gets all the damage that it can repair.
    thread::scope(|scope| {
        for damage in LOSSES {
            let kinds = KINDS.iter().filter(|(_, repaired, _)| repaired.contains(damage));
            let patterns = Vec::from_iter(kinds.map(|(pattern, ..)| *pattern));
            scope.spawn(move || expect_repair(&patterns, *damage));
        }
        scope.spawn(|| expect_repair(&["data/scheduler", "data/store-1"], Delete));
    });
    thread::scope(|scope| {
        for (pattern, _, reported) in KINDS {
            for damage in reported {
                scope.spawn(move || expect_report(pattern, *damage));
            }
        }
        scope.spawn(|| expect_report("data", Delete));
        scope.spawn(|| expect_report("data/store-1", Rename));
    });
}

#[test]
fn node_leaves_a_directory_alone_that_has_taken_the_name_of_its_own() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let [data, theirs, ours] = ["data", "theirs", "ours"].map(|name| dir.join(name));
    start_with_data(dir).0.stop();
    fs::rename(&data, &theirs).unwrap();

    let (node, endpoint) = start(dir, FLAGS);
    assert_eq!(run(dir, &format!("put c third -e {endpoint}")).0, 0);
    let before = checksums(&theirs);
    fs::rename(&data, &ours).unwrap();
    fs::rename(&theirs, &data).unwrap();
    let status = || run(dir, &format!("status -e {endpoint}"));
    eventually_blocking("status reports the swap", status, |it| it.1.contains("lacks a file"));
    node.stop();
    assert_eq!(checksums(&data), before);

    // The node's own directory is complete too.
    fs::rename(&data, &theirs).unwrap();
    fs::rename(&ours, &data).unwrap();
    let (_node, endpoint) = start(dir, FLAGS);
    assert_eq!(run(dir, &format!("get c -e {endpoint}")).1.trim(), "third");
}

/// Lists the files below `dir`, each with its checksum.
fn checksums(dir: &Path) -> String {
    output("sh", dir, &["-c", "find . -type f -exec cksum {} + | sort"]).1
}

fn expect_repair(patterns: &[&str], damage: Damage) {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let (node, endpoint) = start_with_data(dir);
    let paths = Vec::from_iter(patterns.iter().flat_map(|pattern| expand(dir, pattern)));
    assert!(patterns.iter().all(|pattern| !expand(dir, pattern).is_empty()), "{patterns:?}");
    for path in paths {
        inflict(dir, damage, &path);
    }

    // Compactions rename files, so ask only for one intact file of each kind.
    let is_intact = |path: &PathBuf| fs::read(path).is_ok_and(|it| it.iter().any(|it| *it != b'x'));
    let lost = || {
        let patterns = KINDS.iter().map(|(pattern, ..)| *pattern);
        Vec::from_iter(patterns.filter(|pattern| !expand(dir, pattern).iter().any(is_intact)))
    };
    eventually_blocking(&format!("the files are back after {damage:?}"), lost, Vec::is_empty);
    assert_eq!(run(dir, &format!("put c third -e {endpoint}")).0, 0);
    node.stop();

    let (_node, endpoint) = start(dir, FLAGS);
    let (_, pairs) = run(dir, &format!("scan -e {endpoint}"));
    assert!(
        ["first", "second", "third"].iter().all(|it| pairs.contains(it)),
        "{damage:?}: {pairs}"
    );
}

fn expect_report(pattern: &str, damage: Damage) {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let (_node, endpoint) = start_with_data(dir);
    for path in expand(dir, pattern) {
        inflict(dir, damage, &path);
    }

    for command in ["status", "ok-to-stop --host 127.0.0.1"] {
        let ask = || run(dir, &format!("{command} -e {endpoint}"));
        eventually_blocking(&format!("{command} reports {damage:?} of {pattern}"), ask, |it| {
            it.0 != 0 && it.1.contains("lacks a file")
        });
    }
}

/// Starts a node that has one key in an open SST, and one only in its Raft log.
/// Writes raw keys, because short transactional values leave the column family `default` empty.
fn start_with_data(dir: &Path) -> (Running, String) {
    assert_eq!(run(dir, "key new key").0, 0);
    let (node, endpoint) = start(dir, FLAGS);
    assert_eq!(run(dir, &format!("put --raw a first -e {endpoint}")).0, 0);
    node.stop();

    let (node, endpoint) = start(dir, FLAGS);
    assert_eq!(run(dir, &format!("get a -e {endpoint}")).0, 0);
    assert_eq!(run(dir, &format!("put b second -e {endpoint}")).0, 0);
    (node, endpoint)
}

fn expand(dir: &Path, pattern: &str) -> Vec<PathBuf> {
    let (_, paths, _) = output("sh", dir, &["-c", &format!("ls -d {pattern}")]);
    paths.lines().filter(|path| !path.ends_with(".tmp")).map(|path| dir.join(path)).collect()
}

fn inflict(dir: &Path, damage: Damage, path: &Path) {
    let script = match damage {
        Delete => "until rm -rf $0; do :; done",
        Rename => "mv $0 $(mktemp -u -p .)",
        Rotate => "mv $0 $(mktemp -u -p .) && touch $0",
        Replace => "tr -c x x < $0 > other && mv other $0",
        Truncate => "truncate -s 0 $0",
    };
    let (code, _, error) = output("sh", dir, &["-c", script, path.to_str().unwrap()]);
    assert_eq!(code, 0, "{damage:?}: {error}");
}

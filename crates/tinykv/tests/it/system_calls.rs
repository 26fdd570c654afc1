//! Runs a node under the packaged system call filter, and without each optional call.
#![cfg(all(feature = "cli", target_os = "linux"))]

use std::{fs, path::Path};

use testkit::command::{Running, output};

use crate::{
    processes::TINYKV,
    unattended::{START, run},
};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// The optional calls, each with its name in `doctor` if its absence always has an effect.
const OPTIONAL: [(&str, Option<&str>); 10] = [
    ("cachestat", None),
    ("preadv2", None),
    ("statx", None),
    ("sync_file_range", Some("sync_file_range")),
    ("fallocate", Some("fallocate")),
    ("fadvise64", Some("fadvise")),
    ("statfs,fstatfs", Some("statfs")),
    ("getpriority,setpriority", Some("setpriority")),
    ("sched_setattr", Some("sched_setattr")),
    ("prctl", Some("prctl")),
];

#[test]
fn packaged_filter_causes_no_fallback() {
    if !has_tools() {
        return testkit::skip("needs python3 and systemd");
    }

    let unit = format!("{ROOT}/packaging/root/usr/lib/systemd/system/tinykv-store.service");
    let dir = tempfile::tempdir().unwrap();
    let unfiltered = fallbacks(&run(dir.path(), "doctor -e 127.0.0.1:1 --timeout 1ms").1);
    assert_eq!(exercise(["unit", &unit]), unfiltered);
}

#[test]
fn no_optional_call_is_needed() {
    if !has_tools() {
        return testkit::skip("needs python3 and systemd");
    }

    for (calls, name) in OPTIONAL {
        let fallbacks = exercise(["ENOSYS", calls]);
        assert!(name.is_none_or(|name| fallbacks.contains(&name.into())), "{calls}: {fallbacks:?}");
    }
    exercise(["EPERM", &OPTIONAL.map(|(calls, _)| calls).join(",")]);
    exercise(["kill", "cachestat"]);
}

fn has_tools() -> bool {
    output("sh", Path::new("."), &["-c", "command -v python3 && command -v systemd-analyze"]).0 == 0
}

/// Writes, flushes, restarts, reads and backs up under a filter. Returns the fallbacks that `doctor`
/// names under the same filter.
fn exercise(filter: [&str; 2]) -> Vec<String> {
    const KEYS: usize = 300;
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let script = format!("{ROOT}/tests/package/syscall_filter.py");
    let filtered = [&script, filter[0], filter[1], TINYKV];
    let start = || {
        let args = Vec::from_iter(filtered.into_iter().chain(START.split_whitespace()));
        let (node, ready) = Running::start("python3", dir, &args);
        (node, ready["scheduler"].as_str().unwrap().to_owned())
    };

    // The values do not compress, so that the SST is written in several chunks.
    let mut rng = runtime::Rng::new(1);
    let mut value = || String::from_iter((0..64).map(|_| format!("{:016x}", rng.u64())));
    let pairs = String::from_iter((0..KEYS).map(|key| format!("k{key},{}\n", value())));
    fs::write(dir.join("pairs.csv"), format!("key,value\n{pairs}")).unwrap();
    let (node, endpoint) = start();
    let (code, text) = run(dir, &format!("import pairs.csv -e {endpoint}"));
    assert_eq!(code, 0, "{filter:?}: {text}");
    node.stop();

    let (node, endpoint) = start();
    let run_filtered = |line: &str| {
        let args = filtered.into_iter().chain(line.split(' ')).chain(["-e", &endpoint]);
        output("python3", dir, &Vec::from_iter(args))
    };
    let (code, _, error) = run_filtered("backup copy --timeout 60s");
    assert_eq!(code, 0, "{filter:?}: {error}");
    let count = run(dir, &format!("scan --count -e {endpoint}")).1;
    assert_eq!(count.trim(), KEYS.to_string(), "{filter:?}");

    let (_, report, _) = run_filtered("doctor");
    node.stop();
    fallbacks(&report)
}

fn fallbacks(report: &str) -> Vec<String> {
    let name = |line: &str| {
        let (before, _) = line.split_once(" is unavailable: ")?;
        before.rsplit(' ').next().map(str::to_owned)
    };
    report.lines().filter_map(name).collect()
}

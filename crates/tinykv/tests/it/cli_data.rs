//! Tests the data commands, the shell and the admin commands against an embedded cluster.
#![cfg(feature = "cli")]

mod conflicts;
mod expiry;
mod shell;

use std::{path::Path, process::Command};

use testkit::command::{command, run_with_input};
use testkit::eventually_blocking;
use tinykv::{ApiMode, Cluster};

struct Fixture {
    cluster: Cluster,
    runtime: tokio::runtime::Runtime,
}

/// The exit code and output of a command.
struct CommandOutput {
    code: Option<i32>,
    stdout: Vec<u8>,
    stderr: String,
}

impl Fixture {
    fn start(api: ApiMode) -> Fixture {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let cluster = runtime.block_on(Cluster::builder().api(api).start()).unwrap();
        Fixture { cluster, runtime }
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = command(env!("CARGO_BIN_EXE_tinykv"), Path::new("."));
        command.args(args).env("TINYKV_ENDPOINTS", self.cluster.endpoints().join(","));
        command
    }

    /// Writes `count` transactional keys, starting with `k0000`.
    fn import_txn(&self, count: usize) {
        let rows: String = (0..count).map(|n| format!("k{n:04},{n}\n")).collect();
        let result =
            self.run_with(format!("key,value\n{rows}").as_bytes(), &["import", "--format", "csv"]);
        assert_eq!(result.code, Some(0), "{}", result.stderr);
    }

    fn run_with(&self, stdin: &[u8], args: &[&str]) -> CommandOutput {
        let output = run_with_input(&mut self.command(args), stdin);
        CommandOutput {
            code: output.status.code(),
            stdout: output.stdout,
            stderr: String::from_utf8(output.stderr).unwrap(),
        }
    }

    fn run(&self, args: &[&str]) -> CommandOutput {
        self.run_with(b"", args)
    }

    /// Runs a command, asserts that it succeeds with empty stderr, and returns its stdout.
    fn ok(&self, args: &[&str]) -> String {
        let result = self.run(args);
        assert_eq!((result.code, result.stderr.as_str()), (Some(0), ""), "{args:?}");
        String::from_utf8(result.stdout).unwrap()
    }
}

#[test]
fn put_get_scan_and_delete_round_trip() {
    let fixture = Fixture::start(ApiMode::V1);
    assert_eq!(fixture.ok(&["put", "hello", "world"]), "");
    assert_eq!(fixture.ok(&["get", "hello"]), "world\n");
    let json = fixture.ok(&["get", "0x68656c6c6f", "-o", "json"]);
    assert!(json.starts_with(r#"{"key":"hello","value":"world","version":""#), "{json}");

    let every_byte: Vec<u8> = (0..=255).collect();
    assert_eq!(fixture.run_with(&every_byte, &["put", "\\x00\\xff", "-"]).code, Some(0));
    assert_eq!(fixture.run(&["get", "\\x00\\xff"]).stdout, [&every_byte[..], b"\n"].concat());

    fixture.ok(&["put", "empty", ""]);
    assert_eq!(fixture.ok(&["get", "empty"]), "\n");
    assert_eq!(fixture.ok(&["scan", "--keys-only", "-o", "plain"]), "\\x00\\xff\nempty\nhello\n");
    assert_eq!(fixture.ok(&["scan", "e", "h", "--limit", "5"]), "KEY    VALUE\nempty\n");
    assert_eq!(fixture.ok(&["scan", "--prefix", "h", "--reverse"]), "KEY    VALUE\nhello  world\n");

    fixture.ok(&["delete", "hello"]);
    let missing = fixture.run(&["get", "hello"]);
    assert_eq!((missing.code, missing.stdout.len()), (Some(5), 0));
    assert!(
        missing.stderr.starts_with("error[TK4001]: key not found: hello\n"),
        "{}",
        missing.stderr
    );
}

#[test]
fn column_family_implies_raw_keys() {
    let fixture = Fixture::start(ApiMode::V1);
    fixture.ok(&["-q", "put", "other", "1", "--cf", "default"]);
    fixture.ok(&["put", "hello", "elsewhere", "--cf", "write"]);
    assert_eq!(fixture.ok(&["get", "hello", "--cf", "write"]), "elsewhere\n");
    assert_eq!(
        fixture.run(&["get", "hello"]).code,
        Some(5),
        "column families should be independent"
    );
}

#[test]
fn failed_cas_exits_with_code_6() {
    for api in [ApiMode::V1, ApiMode::V1Ttl] {
        check_cas(&Fixture::start(api));
    }
}

fn check_cas(fixture: &Fixture) {
    fixture.ok(&["cas", "--absent", "k", "1"]);
    fixture.ok(&["cas", "k", "1", "2"]);

    let failed_cas = fixture.run(&["cas", "k", "1", "3", "-o", "json"]);
    assert_eq!(failed_cas.code, Some(6));
    assert_eq!(failed_cas.stdout, b"{\"previous\":\"2\",\"swapped\":false}\n");
    assert!(
        !failed_cas.stderr.contains("\"2\""),
        "errors must not show values: {}",
        failed_cas.stderr
    );
    assert_eq!(fixture.ok(&["get", "k"]), "2\n");

    // Negative numbers must be parsed as values, not as flags.
    fixture.ok(&["cas", "k", "2", "-3"]);
    fixture.ok(&["cas", "k", "-3", "-0.5"]);
    assert_eq!(fixture.ok(&["get", "k"]), "-0.5\n");
    fixture.ok(&["put", "k", "-1"]);
    assert_eq!(fixture.ok(&["get", "k"]), "-1\n");
}

#[test]
fn paged_scan_returns_all_keys() {
    let fixture = Fixture::start(ApiMode::V1Ttl);
    let script: String = (0..2500).map(|i| format!("put k{i:04} {i}\n")).collect();
    let result = fixture.run_with(script.as_bytes(), &["shell"]);
    assert_eq!((result.code, result.stderr.as_str()), (Some(0), ""));
    let forward = fixture.ok(&["scan", "-o", "plain"]);
    let expected: String = (0..2500).map(|i| format!("k{i:04}\t{i}\n")).collect();
    assert_eq!(forward, expected);
    let reverse =
        fixture.ok(&["scan", "-o", "plain", "--reverse", "--limit", "2000", "--keys-only"]);
    assert_eq!(reverse.lines().count(), 2000);
    assert_eq!((reverse.lines().next(), reverse.lines().last()), (Some("k2499"), Some("k0500")));
}

#[test]
fn script_stops_at_first_error_unless_keep_going() {
    let fixture = Fixture::start(ApiMode::V1Ttl);
    let script = b"# a comment\nput a '1 2'\nget nope\nget a\n";
    let result = fixture.run_with(script, &["shell"]);
    assert_eq!((result.code, &result.stdout[..]), (Some(5), &b""[..]));
    assert!(
        result.stderr.starts_with("error[TK4001]: line 3: key not found: nope\n"),
        "{}",
        result.stderr
    );

    let result = fixture.run_with(script, &["shell", "--keep-going"]);
    assert_eq!((result.code, &result.stdout[..]), (Some(5), &b"1 2\n"[..]));

    let script = b"put t v ttl 100s\nttl t\nttl a\n\\out json\nttl a\n\\q\nget nope\n";
    let result = fixture.run_with(script, &["shell"]);
    assert_eq!(
        String::from_utf8(result.stdout).unwrap(),
        "100 s\nnever expires\n{\"key\":\"a\",\"ttl_seconds\":null}\n"
    );
    assert_eq!(result.code, Some(0));
}

#[test]
fn bare_get_and_range_deletes_work_in_both_modes() {
    for mode in ["--raw", "--txn"] {
        let fixture = Fixture::start(ApiMode::V2);
        let every_byte: Vec<u8> = (0..=255).collect();
        assert_eq!(fixture.run_with(&every_byte, &["put", "b", "-", mode]).code, Some(0));
        assert_eq!(fixture.run(&["get", "b", "--bare", mode]).stdout, every_byte);

        for key in ["a/1", "a/2", "a0", "c"] {
            fixture.ok(&["put", key, "x", mode]);
        }
        let unconfirmed = fixture.run(&["delete", "--prefix", "a/", mode]);
        assert_eq!(unconfirmed.code, Some(7), "{}", unconfirmed.stderr);
        assert!(unconfirmed.stderr.contains("--yes is required"), "{}", unconfirmed.stderr);

        let keys = || fixture.ok(&["scan", "--keys-only", "-o", "plain", mode]);
        assert_eq!(keys(), "a/1\na/2\na0\nb\nc\n");
        fixture.ok(&["delete", "--prefix", "a/", "--yes", mode]);
        assert_eq!(keys(), "a0\nb\nc\n");
        fixture.ok(&["delete-range", "a0", "c", "--yes", mode]);
        assert_eq!(keys(), "c\n");
        fixture.ok(&["delete-range", "", "", "--yes", mode]);
        assert_eq!(keys(), "");
    }
}

#[test]
fn admin_commands_manage_stores_regions_and_operators() {
    let fixture = Fixture::start(ApiMode::V1);
    fixture.ok(&["put", "a", "1"]);
    let stores: serde_json::Value =
        serde_json::from_str(&fixture.ok(&["stores", "-o", "json"])).unwrap();
    let store = stores["id"].to_string();
    let rejected = fixture.run(&["stores", "remove", &store]);
    assert_eq!(rejected.code, Some(7));
    assert!(
        rejected.stderr.starts_with(&format!("error[TK3009]: cannot decommission store {store}"))
    );

    let regions = || fixture.ok(&["regions", "-o", "plain"]);
    let (region, rest) =
        regions().split_once('\t').map(|(a, b)| (a.to_owned(), b.to_owned())).unwrap();
    assert_eq!(rest, format!("-∞\t∞\t{store}\t{store}\tavailable\n"));
    assert!(fixture.ok(&["regions"]).ends_with("  available\n"));
    assert_eq!(fixture.ok(&["operators"]), "");
    assert_eq!(
        fixture.ok(&["operators", "split", &region, "m\\xff"]),
        "The operator is created.\n"
    );
    eventually_blocking("the region has split", regions, |list| list.lines().count() == 2);
    let upper = fixture.ok(&["regions", "z", "-o", "plain"]);
    assert!(upper.contains("\tm\\xff\t∞\t"), "{upper}");
    assert_eq!(fixture.ok(&["regions", "--check", "down-peer"]), "");

    for (command, list_command) in [
        (["stores", "remove", "99"], "`tinykv stores`"),
        (["operators", "show", "99"], "`tinykv regions`"),
        (["scheduler", "remove", "99"], "`tinykv scheduler members`"),
    ] {
        let text = fixture.run(&command).stderr;
        assert!(text.contains(&format!("try    run {list_command} to list")), "{text}");
    }

    fixture.ok(&["stores", "remove", &store, "--force", "--quiet"]);
    let status = fixture.run(&["status"]);
    let text = String::from_utf8(status.stdout).unwrap();
    assert!(text.contains(&format!("! cannot decommission store {store}: ")), "{text}");
    assert_eq!(status.code, Some(8));
}

#[test]
fn doctor_checks_machine_and_cluster() {
    let fixture = Fixture::start(ApiMode::V1);
    let result = fixture.run(&["doctor", "-o", "json"]);
    let findings: Vec<serde_json::Value> = String::from_utf8(result.stdout)
        .unwrap()
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    for check in ["files", "settings", "memory", "disk", "network", "clock", "cluster"] {
        assert!(findings.iter().any(|finding| finding["check"] == check), "{check}");
    }
    // The findings depend on the test machine, so only check that the exit code is consistent with
    // the findings.
    let all_passed = findings.iter().all(|finding| finding["good"] == true);
    assert_eq!(result.code, Some(if all_passed { 0 } else { 8 }));
}

#[test]
fn status_reports_healthy_cluster_as_json_and_text() {
    let fixture = Fixture::start(ApiMode::V2);
    let status: serde_json::Value =
        serde_json::from_str(&fixture.ok(&["status", "-o", "json"])).unwrap();
    assert_eq!(status["healthy"], true, "{status}");
    assert_eq!(status["api_mode"], "v2");
    assert!(status["cluster_id"].as_u64().unwrap() > 0);
    assert_eq!(
        status["stores"][0]["address"].as_str(),
        fixture.cluster.stores().first().map(String::as_str)
    );
    assert_eq!(status["stores"][0]["state"], "up");
    assert_eq!(status["regions"]["count"], 5);
    assert_eq!(
        (&status["regions"]["leaderless"], &status["regions"]["under_replicated"]),
        (&0.into(), &0.into())
    );

    let text = fixture.ok(&["status"]);
    assert!(text.contains(" · 1 store · 5 regions · healthy\nSTORE  ADDRESS"), "{text}");
}

#[test]
fn shell_supports_transactions() {
    let fixture = Fixture::start(ApiMode::V1);
    let script = "begin\nput a 1\nput b 2\nget a\nscan\ncommit\n\\txn\nscan\n\
        begin pessimistic\ndelete a\nrollback\nbegin serializable\nscan prefix c\nput c 3\ncommit\nscan\n";
    let result = fixture.run_with(script.as_bytes(), &["shell", "-o", "plain"]);
    assert_eq!((result.code, result.stderr.as_str()), (Some(0), ""));
    let printed = String::from_utf8(result.stdout).unwrap();
    insta::assert_snapshot!(printed, @r"
    1
    a	1
    b	2
    a	1
    b	2
    a	1
    b	2
    c	3
    ");

    assert_eq!(fixture.ok(&["get", "c"]), "3\n");
    assert_eq!(fixture.run(&["get", "c", "--txn", "--cf", "write"]).code, Some(2));
    fixture.ok(&["put", "d", "4"]);
    assert_eq!(fixture.ok(&["get", "d", "--txn"]), "4\n");
    fixture.ok(&["cas", "d", "4", "5"]);
    assert_eq!(fixture.run_with(b"begin\ncas d 5 6\ncommit\nget d\n", &["shell"]).stdout, b"6\n");
    for (script, code) in [("commit\n", 2), ("begin\nbegin\n", 2), ("cas d 5 7\n", 6)] {
        assert_eq!(fixture.run_with(script.as_bytes(), &["shell"]).code, Some(code), "{script}");
    }
}

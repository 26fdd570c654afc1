//! Tests TTLs, versions and counters on the command line and in the shell.

use serde_json::{Value, json};
use testkit::eventually_blocking;
use tinykv::ApiMode;

use super::Fixture;

impl Fixture {
    fn line(&self, line: &str) -> String {
        self.ok(&Vec::from_iter(line.split(' ')))
    }

    fn json(&self, line: &str) -> Value {
        self.line(&format!("{line} -o json")).parse().unwrap()
    }

    /// Returns the version that a command prints.
    fn version(&self, line: &str) -> String {
        self.json(line)["version"].as_str().unwrap().to_owned()
    }

    #[track_caller]
    fn fails(&self, line: &str, code: i32, reason: &str) {
        let result = self.run(&Vec::from_iter(line.split(' ')));
        assert!(
            result.code == Some(code) && result.stderr.contains(reason),
            "{line}: {}",
            result.stderr
        );
    }

    /// Runs a script that must succeed, and returns its output.
    fn script(&self, script: &str) -> String {
        let result = self.run_with(script.as_bytes(), &["shell"]);
        assert_eq!((result.code, result.stderr.as_str()), (Some(0), ""), "{script}");
        String::from_utf8(result.stdout).unwrap()
    }

    /// Returns the TTL of `key`, rounded up to hours.
    fn hours_left(&self, key: &str) -> Option<u64> {
        self.json(&format!("ttl {key}"))["ttl_seconds"].as_u64().map(|it| it.div_ceil(3600))
    }
}

#[test]
fn ttl_is_set_extended_and_removed() {
    for api in [ApiMode::V1, ApiMode::V2] {
        let fixture = Fixture::start(api);
        fixture.line("put login ada --ttl 1h");
        assert_eq!(fixture.hours_left("login"), Some(1));
        fixture.line("expire login 5h");
        assert_eq!(fixture.hours_left("login"), Some(5));
        fixture.line("expire login never");
        assert_eq!(fixture.line("ttl login"), "never expires\n");
        fixture.line("cas login ada bob --ttl 2h");
        assert_eq!(fixture.hours_left("login"), Some(2));

        let version = fixture.version("expire login 2s");
        eventually_blocking("the key expires", || fixture.line("count --txn"), |it| it == "0\n");
        for line in ["get login", "ttl login", "expire login 1h"] {
            fixture.fails(line, 5, "TK4001");
        }
        assert_eq!(fixture.line(&format!("get login --at {version}")), "bob\n");
    }
}

#[test]
fn versions_select_snapshots_and_guard_writes() {
    let fixture = Fixture::start(ApiMode::V1);
    let first = fixture.version("put a 1");
    assert_eq!(fixture.json("get a"), json!({ "key": "a", "value": "1", "version": first }));
    let second = fixture.version("cas a 1 2");
    let other = fixture.version("put b 1 --ttl 1h");

    let expiry = &fixture.json("get b")["expire_at_ms"];
    let rows = format!("a\t{second}\tnever\t2\nb\t{other}\t{expiry}\t1\n");
    assert_eq!(fixture.line("scan --versions -o plain"), rows);
    assert_eq!(fixture.line(&format!("scan --at {first} -o plain")), "a\t1\n");
    assert_eq!(fixture.line(&format!("count --at {second}")), "1\n");

    fixture.fails(&format!("cas --if-version {first} a 3"), 6, "another version");
    let third = fixture.version(&format!("cas --if-version {second} a 3"));
    fixture.fails(&format!("delete a --if-version {second}"), 6, "another version");
    fixture.line(&format!("delete a --if-version {third}"));
    fixture.fails("get a", 5, "TK4001");
}

#[test]
fn counter_keeps_the_ttl_of_its_first_add() {
    let fixture = Fixture::start(ApiMode::V1);
    assert_eq!(fixture.line("add hits --ttl 1h"), "1\n");
    assert_eq!(fixture.line("add hits -5 --ttl 9h"), "-4\n");
    let sum = fixture.json("add hits 10");
    assert_eq!(
        (&sum["value"], &sum["version"]),
        (&json!("6"), &fixture.json("get hits")["version"])
    );
    assert_eq!(fixture.hours_left("hits"), Some(1));
}

#[test]
fn shell_transaction_has_the_same_commands() {
    for begin in ["begin", "begin optimistic", "begin pessimistic"] {
        let fixture = Fixture::start(ApiMode::V1);
        let lease = fixture.version("put lease ada");
        fixture.line("put login ada --ttl 1h");
        let printed = fixture.script(&format!(
            "{begin}\ncas if-version {lease} lease bob ttl 2h\nput token x ttl 2h\nexpire login never\n\
             ttl login\nadd hits 2\nadd hits -1\ncount\n\\out json\ncommit\n"
        ));

        let version = fixture.version("get hits");
        assert_eq!(printed, format!("never expires\n2\n1\n4\n{{\"version\":\"{version}\"}}\n"));
        assert_eq!(fixture.hours_left("lease"), Some(2));
        let expiry = |key| fixture.json(&format!("get {key}"))["expire_at_ms"].clone();
        assert_eq!((expiry("token"), expiry("login")), (expiry("lease"), Value::Null));

        for (line, code) in [
            (format!("delete lease if-version {lease}"), 6),
            (format!("get lease at {lease}"), 2),
            ("expire missing 1h".to_owned(), 5),
        ] {
            let result =
                fixture.run_with(format!("{begin}\n{line}\ncommit\n").as_bytes(), &["shell"]);
            assert_eq!(result.code, Some(code), "{line}: {}", result.stderr);
        }
    }
}

#[test]
fn bad_input_changes_nothing() {
    let fixture = Fixture::start(ApiMode::V2);
    fixture.line("put text ada");
    fixture.line(&format!("put full {}", i64::MAX));
    let before = fixture.line("scan --versions");

    let future = u64::MAX >> 2;
    for (line, code, reason) in [
        ("put text x --ttl 0", 2, "greater than zero"),
        ("put text x --ttl 60", 2, "needs a unit"),
        ("put text x --ttl 2000y", 2, "3084"),
        ("expire text 0s", 2, "greater than zero"),
        ("expire text 2000y", 2, "3084"),
        ("add full -1 --ttl 2000y", 2, "3084"),
        ("add text", 2, "TK4117"),
        ("add full", 2, "TK4117"),
        ("add full 0.5", 2, "64-bit"),
        (&format!("cas --if-version {future} text x"), 2, "TK4108"),
        (&format!("get text --at {future}"), 2, "TK4108"),
        ("add new --raw", 7, "only on transactional keys"),
        ("expire new 1h --raw", 7, "only on transactional keys"),
        ("scan --versions --raw", 7, "only on transactional keys"),
        ("count --at 1 --raw", 7, "only on transactional keys"),
    ] {
        fixture.fails(line, code, reason);
    }
    assert_eq!(fixture.line("scan --versions"), before);
}

//! Tests the isolation of the shell's transactions, and that a script never succeeds by half.

use std::{
    io::{BufRead as _, BufReader, Write as _},
    net::Shutdown,
    os::{fd::OwnedFd, unix::net::UnixStream},
    process::{Child, Stdio},
};

use testkit::command::run_with_input;
use tinykv::ApiMode;

use super::Fixture;

/// Starts a shell, and returns once `script` has printed its first line.
fn open(fixture: &Fixture, script: &str) -> Child {
    let mut shell = fixture.command(&["shell"]).stdin(Stdio::piped()).spawn().unwrap();
    shell.stdin.as_mut().unwrap().write_all(script.as_bytes()).unwrap();
    let mut line = String::new();
    BufReader::new(shell.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
    assert_ne!(line, "", "{script}");
    shell
}

/// Runs the rest of the script, and returns the exit code.
fn finish(mut shell: Child, script: &str) -> Option<i32> {
    shell.stdin.as_mut().unwrap().write_all(script.as_bytes()).unwrap();
    shell.wait_with_output().unwrap().status.code()
}

#[test]
fn only_an_optimistic_transaction_allows_write_skew() {
    let fixture = Fixture::start(ApiMode::V1);
    for (begin, code) in [("begin", 6), ("begin serializable", 6), ("begin optimistic", 0)] {
        fixture.ok(&["put", "ada", "on"]);
        fixture.ok(&["put", "bob", "on"]);
        let shell = open(&fixture, &format!("{begin}\nget bob\n"));
        fixture.ok(&["put", "bob", "off"]);
        assert_eq!(finish(shell, "put ada off\ncommit\n"), Some(code), "{begin}");
    }
}

#[test]
fn pessimistic_transaction_loses_no_update() {
    let fixture = Fixture::start(ApiMode::V1);
    fixture.ok(&["put", "other", "1"]);
    for (read, write, code, balance) in [
        ("balance", "put balance 90", 6, "150\n"),
        ("balance", "cas balance 100 90", 6, "150\n"),
        ("other", "cas balance 100 90", 6, "150\n"),
        ("other", "cas balance 150 140", 0, "140\n"),
    ] {
        fixture.ok(&["put", "balance", "100"]);
        let shell = open(&fixture, &format!("begin pessimistic\nget {read}\n"));
        fixture.ok(&["put", "balance", "150"]);
        assert_eq!(finish(shell, &format!("{write}\ncommit\n")), Some(code), "{read}, {write}");
        assert_eq!(fixture.ok(&["get", "balance"]), balance, "{read}, {write}");
    }
}

#[test]
fn scan_in_a_script_has_no_default_limit() {
    let fixture = Fixture::start(ApiMode::V1);
    fixture.import_txn(250);
    for (script, lines) in [("scan", 250), ("begin\nscan prefix k", 250), ("scan limit 7", 7)] {
        let result = fixture.run_with(script.as_bytes(), &["shell", "-o", "plain"]);
        let printed = String::from_utf8(result.stdout).unwrap();
        assert_eq!((result.code, printed.lines().count()), (Some(0), lines), "{script}");
    }
}

#[test]
fn incomplete_transaction_fails_and_writes_nothing() {
    let fixture = Fixture::start(ApiMode::V1);
    for (script, code, reason) in [
        ("begin\nput a 1\n", 2, "writes were rolled back"),
        ("begin pessimistic\nput a 1\n\\q\n", 2, "writes were rolled back"),
        ("begin\nget b\nput a 1\n", 5, "writes were rolled back"),
        ("begin\nput a 1\ncas b 1 2\ncommit\n", 6, "write on line 3 failed"),
        ("begin\nput b\nput a 1\ncommit\n", 2, "write on line 2 failed"),
        ("begin pesimistic\nput a 1\ncommit\n", 2, "line 1: invalid argument"),
        ("begin\n\\raw\nrollback\n", 2, "raw keys in a transaction"),
    ] {
        let result = fixture.run_with(script.as_bytes(), &["shell", "--keep-going"]);
        assert!(result.code == Some(code) && result.stderr.contains(reason), "{}", result.stderr);
        assert_eq!(fixture.ok(&["count"]), "0\n", "{script}");
    }
}

#[test]
fn closed_output_fails_a_script_only_if_commands_remain() {
    let fixture = Fixture::start(ApiMode::V1);
    fixture.ok(&["put", "a", "1"]);
    for (script, code) in [("get a\n# end\n", 0), ("get a\nput a 2\n", 1)] {
        let (output, _reader) = UnixStream::pair().unwrap();
        output.shutdown(Shutdown::Write).unwrap();
        let mut shell = fixture.command(&["shell"]);
        let result = run_with_input(shell.stdout(OwnedFd::from(output)), script.as_bytes());
        assert_eq!(result.status.code(), Some(code), "{script}");
    }
}

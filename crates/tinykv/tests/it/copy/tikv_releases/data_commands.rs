//! Runs the data commands through the relay, which hides the cluster's key mode as PD does.

use std::{path::Path, sync::Arc};

use testkit::command::{command, run_with_input};
use tinykv::ApiMode;

use super::{Relay, start};
use crate::backup::tinykv;

const PAIR: &str = r#"{"key":"b","value":"2"}"#;

/// Runs a command through the relay at `address`, and checks its exit code and a part of its output.
#[track_caller]
fn expect(address: &str, line: &str, input: &str, exit: i32, text: &str) {
    let mut command = command(env!("CARGO_BIN_EXE_tinykv"), Path::new("."));
    command.args(line.split(' ')).args(["-e", address]);
    let result = run_with_input(&mut command, input.as_bytes());
    let output = String::from_utf8([result.stdout, result.stderr].concat()).unwrap();
    assert!(result.status.code() == Some(exit) && output.contains(text), "{line}: {output}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_need_the_kind_of_key_and_keep_to_it() {
    for (flag, switch) in [("--raw", "begin"), ("--txn", "\\raw")] {
        let cluster = start(ApiMode::V1).await;
        tinykv(&cluster, &["put", "a", "1", flag]);
        let tikv = Arc::new(Relay::default()).serve(&cluster);

        for (line, input, output) in [
            ("get a", "", "1\n"),
            ("put c 3", "", ""),
            ("import", PAIR, "1 key imported"),
            ("shell", "put d 4\nget d", "4\n"),
            ("delete a", "", ""),
            ("scan -o plain", "", "b\t2\nc\t3\nd\t4\n"),
            ("count", "", "3\n"),
        ] {
            expect(&tikv, line, input, 7, "pass --raw or --txn");
            expect(&tikv, &format!("{line} {flag}"), input, 0, output);
        }
        expect(&tikv, "delete --prefix b --yes", "", 7, "pass --raw or --txn");
        expect(&tikv, &format!("shell {flag}"), switch, 7, "cannot switch");
        assert_eq!(tinykv(&cluster, &["count"]), "3\n");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raw_commands_other_than_plain_reads_and_writes_are_rejected() {
    let cluster = start(ApiMode::V1).await;
    tinykv(&cluster, &["put", "a", "1", "--raw"]);
    let tikv = Arc::new(Relay::default()).serve(&cluster);
    for (line, input) in [
        ("delete --prefix a --yes", ""),
        ("cas a 1 2", ""),
        ("put a 2 --ttl 1h", ""),
        ("shell", "ttl a"),
        ("put a 2 --cf write", ""),
        ("import --cf lock", PAIR),
        ("watch a --once", ""),
    ] {
        expect(&tikv, &format!("{line} --raw"), input, 7, "TK4109");
    }
    assert_eq!(tinykv(&cluster, &["scan", "-o", "plain"]), "a\t1\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn export_fails_if_gc_has_passed_its_snapshot() {
    let cluster = start(ApiMode::V1).await;
    tinykv(&cluster, &["put", "a", "1", "--txn"]);
    let relay = Arc::new(Relay::default());
    let tikv = Arc::clone(&relay).serve(&cluster);
    expect(&tikv, "export --txn", "", 0, r#"{"key":"a","value":"1"}"#);

    *relay.safe_point.lock() = Some(u64::MAX);
    expect(&tikv, "export --txn", "", 4, "has passed the export's snapshot");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_import_resends_a_write_whose_response_was_lost() {
    let cluster = start(ApiMode::V1).await;
    tinykv(&cluster, &["put", "a", "0", "--raw"]);
    let relay = Arc::new(Relay::default());
    let address = Arc::clone(&relay).serve(&cluster);

    for (method, line, exit, output) in [
        ("RawPut", "put a 1 --raw", 1, "error[TK5009]"),
        ("RawBatchPut", "import --raw", 0, "1 key imported"),
    ] {
        *relay.lost_response.lock() = Some(method);
        expect(&address, line, PAIR, exit, output);
        assert_eq!(*relay.lost_response.lock(), None);
    }
    assert_eq!(tinykv(&cluster, &["scan", "-o", "plain"]), "a\t1\nb\t2\n");
}

//! Tests the error messages, output streams and exit codes of the `tinykv` binary without a
//! cluster.
#![cfg(feature = "cli")]

use std::{path::Path, process::Output};

use testkit::command::command;

/// An address with no listener. The port is privileged and unused.
const CLOSED_ADDR: &str = "127.0.0.1:1";

fn tinykv(args: &[&str]) -> Output {
    command(env!("CARGO_BIN_EXE_tinykv"), Path::new("."))
        .args(args)
        .output()
        .expect("the tinykv binary should run")
}

/// Runs a command, asserts that stdout is empty and stderr has no colour codes, and returns the
/// exit code and stderr.
fn failure(args: &[&str]) -> (Option<i32>, String) {
    let output = tinykv(args);
    assert_eq!(String::from_utf8_lossy(&output.stdout), "", "stdout should be empty: {args:?}");
    let stderr = String::from_utf8(output.stderr).expect("stderr should be UTF-8");
    assert!(!stderr.contains('\u{1b}'), "piped stderr should have no colour codes: {stderr:?}");
    (output.status.code(), stderr)
}

#[test]
fn unreachable_cluster_exits_4_and_lists_each_address() {
    let (code, stderr) = failure(&["get", "hello", "-e", &format!("{CLOSED_ADDR},localhost:1")]);
    assert_eq!(code, Some(4));
    insta::assert_snapshot!(stderr, @r"
    error[TK2001]: scheduler unavailable: 127.0.0.1:1 connection refused, localhost:1 connection refused
      cause  No scheduler responded at any of the given addresses. Each connection was refused, timed out, or reached a server that is not a scheduler.
      try    start a local cluster with tinykv dev, or connect to another one with -e HOST:PORT
    ");
    for command in [
        &["put", "a", "b"][..],
        &["delete", "a"],
        &["scan"],
        &["cas", "a", "b", "c"],
        &["status"],
        &["shell"],
    ] {
        assert_eq!(failure(&[command, &["-e", CLOSED_ADDR]].concat()).0, Some(4), "{command:?}");
    }
}

#[test]
fn json_error_is_one_object_on_stderr() {
    let (code, stderr) = failure(&["get", "hello", "-e", CLOSED_ADDR, "-o", "json"]);
    assert_eq!(code, Some(4));
    let json: serde_json::Value =
        serde_json::from_str(&stderr).expect("stderr should be a single JSON object");
    assert_eq!(json["error"]["code"], "TK2001");
    assert_eq!(json["error"]["retryable"], true);
    for field in ["message", "cause", "try"] {
        assert!(!json["error"][field].as_str().unwrap_or_default().is_empty(), "{field} in {json}");
    }
}

#[test]
fn invalid_arguments_exit_with_code_2() {
    for args in [
        &["get"][..],
        &["get", "0xzz"],
        &["get", "a", "--cf", "nope"],
        &["get", "a", "--timeout", "soon"],
        &["get", "a", "-e", "nowhere"],
        &["put", "a"],
        &["cas", "a", "b"],
        &["cas", "--absent", "a", "b", "c"],
        &["scan", "a", "--prefix", "b"],
        &["frobnicate"],
    ] {
        assert_eq!(failure(args).0, Some(2), "{args:?}");
    }

    insta::assert_snapshot!(failure(&["get", "a", "-e", "nowhere"]).1, @r#"
    error[TK4108]: invalid address "nowhere": expected HOST:PORT
      cause  A scheduler address must be a host name or IP address followed by a port.
      try    use -e 127.0.0.1:2379, or set TINYKV_ENDPOINTS=127.0.0.1:2379
    "#);
}

#[test]
fn https_without_certificates_exits_with_code_7() {
    let (code, stderr) = failure(&["get", "a", "-e", "https://localhost:1"]);
    assert_eq!(code, Some(7));
    assert!(stderr.starts_with("error[TK2011]: "), "{stderr}");
}

#[test]
fn colours_can_be_forced() {
    let output = tinykv(&["get", "a", "-e", CLOSED_ADDR, "--color", "always"]);
    assert!(
        String::from_utf8_lossy(&output.stderr).starts_with("\u{1b}[1;31merror[TK2001]\u{1b}[0m: ")
    );
}

#[test]
fn remedies_match_the_failure() {
    let dir = tempfile::tempdir().unwrap();
    let [file, missing] =
        ["file", "missing"].map(|name| dir.path().join(name).display().to_string());
    std::fs::write(&file, "x = [").unwrap();
    for (command, advice) in [
        (&["start", "--data", &file][..], "pass a directory"),
        (&["start", "--data", &format!("{file}/below")], "pass a directory"),
        (&["backup", "list", &missing], "check the path"),
        (&["backup", "list", "s3://"], "check the bucket"),
    ] {
        let (_, stderr) = failure(command);
        assert!(stderr.contains(&format!("try    {advice}")), "{stderr}");
    }
    let doctor = String::from_utf8(tinykv(&["doctor", "--config-file", &file]).stdout).unwrap();
    assert!(doctor.contains("config check") && !doctor.contains("cluster"), "{doctor}");
}

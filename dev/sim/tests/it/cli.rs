//! Tests the simulator's command line.

use std::process::Command;

#[test]
fn mutants_report_progress_beside_their_json() {
    let output = Command::new(env!("CARGO_BIN_EXE_sim"))
        .args(["mutants", "--only", "conf_change_applied_twice", "--seeds", "20", "-o", "json"])
        .output()
        .unwrap();

    let progress = String::from_utf8_lossy(&output.stderr);
    assert!(progress.contains("[1/1] conf_change_applied_twice: caught by seed"), "{progress}");
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(report["caught"], 1);
}

#[test]
fn nested_cargo_inherits_no_package_variables() {
    // The simulator calls `$CARGO run`, so the shell executes the script with that name.
    let dir = tempfile::tempdir().unwrap();
    let script = "echo $CARGO_PKG_NAME $CARGO_MANIFEST_DIR $CARGO_TARGET_DIR";
    std::fs::write(dir.path().join("run"), script).unwrap();

    let output = Command::new(env!("CARGO_BIN_EXE_sim"))
        .arg("bench-schedulers")
        .current_dir(dir.path())
        .env("CARGO", "sh")
        .env("CARGO_PKG_NAME", "removed")
        .env("CARGO_MANIFEST_DIR", "removed")
        .env("CARGO_TARGET_DIR", "kept")
        .output()
        .unwrap();

    assert_eq!(String::from_utf8_lossy(&output.stdout), "kept\n");
}

//! Kills and pauses a tinykv process while 8 clients write to it. Every acknowledged write must
//! survive.
//!
//! `cargo xtask ci` runs the same scenarios against the release build (see
//! docs/internals/testing.md).
#![cfg(feature = "cli")]

use chaos::{
    nemesis::Scenario,
    report::Report,
    run::{Mode, Options},
};
use tempfile::TempDir;

async fn run(scenario: Scenario, rounds: u32, settings: &[&str]) -> (TempDir, Report) {
    let dir =
        TempDir::with_prefix("tinykv-crash-").expect("failed to create a temporary directory");
    let options = Options {
        binary: env!("CARGO_BIN_EXE_tinykv").into(),
        dir: dir.path().to_owned(),
        mode: Mode::OneStore { scenario, rounds, writers: 8 },
        limit: None,
        seed: 7,
        settings: settings.iter().map(ToString::to_string).collect(),
        older: None,
        file_system: chaos::disk::FileSystem::Ext4,
        profile: chaos::load::Profile::MODERATE,
    };
    (dir, chaos::run::run(options, |_, _| {}).await)
}

#[track_caller]
fn assert_passed(dir: TempDir, report: &Report) {
    assert!(report.passed(), "{}\ntest data kept in {}", report.to_text(), dir.keep().display());
    print!("{}", report.to_text());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_kills_under_load() {
    let (dir, report) = run(Scenario::Kill, 20, &[]).await;
    assert_passed(dir, &report);
    assert!(report.nemeses["kill-during-startup"] > 0 && report.nemeses["kill-under-load"] > 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paused_process_resumes_with_correct_responses() {
    let (dir, report) = run(Scenario::Pause, 4, &[]).await;
    assert_passed(dir, &report);
}

/// Tests the harness itself. The in-memory engine loses all writes when the process is killed, and
/// the harness must detect the loss.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn harness_detects_lost_writes() {
    let (_dir, report) = run(Scenario::Kill, 2, &["storage.engine=memory"]).await;
    assert!(report.lost > 0 && !report.passed(), "{}", report.to_text());
}

//! Interrupts and resumes release runs in a scratch repository, with stand-ins for the suites.

use std::fs;

use super::*;
use crate::git::git;

struct Checkout(tempfile::TempDir);

impl Checkout {
    fn new() -> Checkout {
        let checkout = Checkout(tempfile::tempdir().unwrap());
        git(checkout.0.path(), &["init"]).unwrap();
        checkout.commit("crates/a/src/lib.rs");
        checkout
    }

    fn commit(&self, file: &str) {
        git::commit_file(self.0.path(), file);
    }

    /// Returns the executed suites, followed by the error of the run. The suite `failing` fails.
    fn run(&self, args: &ReleaseRunArgs, failing: &str) -> String {
        let events = Mutex::new(Vec::new());
        let result = run_with(self.0.path(), args, |suite, _| {
            events.lock().unwrap().push(suite.name.to_owned());
            let executed = Executed::new((suite.name != failing).into(), "checks");
            Outcome::new(suite.name, Ok(executed), Duration::ZERO)
        });

        let mut events = events.into_inner().unwrap();
        events.extend(result.err().map(|error| format!("{error:#}")));
        events.join(", ")
    }

    fn log_path(&self) -> PathBuf {
        self.0.path().join("release-run.jsonl")
    }

    fn notes(&self) -> String {
        let log = Log::open(&self.log_path()).unwrap();
        summarize(self.0.path(), &log, &log.plan().unwrap().suites().unwrap()).1
    }
}

fn only(suites: &str) -> ReleaseRunArgs {
    ReleaseRunArgs { only: suites.split(' ').map(String::from).collect(), ..Default::default() }
}

fn resume() -> ReleaseRunArgs {
    ReleaseRunArgs { resume: true, ..Default::default() }
}

#[test]
fn killed_run_resumes_after_its_last_complete_line() {
    let checkout = Checkout::new();
    assert!(checkout.run(&resume(), "").contains("no run to resume"));
    assert_eq!(checkout.run(&only("fmt sim large"), ""), "fmt, sim, large");

    let log = fs::read_to_string(checkout.log_path()).unwrap();
    fs::write(checkout.log_path(), &log[..log.rfind("sim").unwrap()]).unwrap();
    assert!(checkout.run(&only("fmt"), "").contains("pass --resume"));
    let shorter = ReleaseRunArgs { minutes: Some(0), ..resume() };
    assert!(checkout.run(&shorter, "").contains("other options"));

    assert_eq!(checkout.run(&resume(), ""), "sim, large");
    assert_eq!(checkout.run(&resume(), ""), "");
    assert_eq!(checkout.run(&only("fmt"), ""), "fmt");
}

#[test]
fn run_in_parts_succeeds_only_when_every_suite_has_run() {
    let checkout = Checkout::new();
    let part = |suite: &str, args| ReleaseRunArgs { part: vec![suite.into()], ..args };

    // The clone lacks the history that `upgrade` needs, which must not hold up another part.
    let first = checkout.run(&part("large", only("fmt upgrade large")), "");
    assert_eq!(first, "large, these suites have not run: fmt, upgrade; continue with --resume");
    assert_eq!(checkout.run(&part("sim", resume()), ""), "this run has no suite sim");
    assert!(checkout.run(&part("large", resume()), "").starts_with("these suites have not run"));
    assert!(checkout.run(&part("fmt", resume()), "").starts_with("fmt, these suites"));

    let last = ReleaseRunArgs { allow_skip: vec!["upgrade".into()], ..resume() };
    assert_eq!(checkout.run(&last, ""), "upgrade");
}

#[test]
fn summary_names_earlier_failures_and_results_of_older_code() {
    let checkout = Checkout::new();
    assert_eq!(checkout.run(&only("fmt kill"), "fmt"), "fmt, kill, failed suites: fmt");
    let old = git::clean_commit(checkout.0.path()).unwrap();
    let stale = format!("kill ran at {old}, before later changes");

    checkout.commit("crates/a/tests/it.rs");
    assert!(!checkout.notes().contains(&stale));

    checkout.commit("crates/a/src/fix.rs");
    assert_eq!(checkout.run(&resume(), ""), "fmt");
    let notes = checkout.notes();
    assert!(notes.contains(&stale) && !notes.contains("fmt ran at"), "{notes}");
    assert!(notes.contains(&format!("fmt failed in an earlier attempt at {old}")), "{notes}");

    let repeat = ReleaseRunArgs { repeat: vec!["kill".into()], ..resume() };
    assert_eq!(checkout.run(&repeat, ""), "kill");
    assert!(!checkout.notes().contains(&stale));
}

#[test]
fn result_is_not_recorded_if_the_code_changes_during_the_suite() {
    let checkout = Checkout::new();
    let result = run_with(checkout.0.path(), &only("fmt"), |suite, _| {
        checkout.commit("crates/a/src/new.rs");
        Outcome::new(suite.name, Ok(Executed::new(1, "checks")), Duration::ZERO)
    });
    assert_eq!(result.unwrap_err().to_string(), "cannot record fmt");
    assert_eq!(checkout.run(&resume(), ""), "fmt");
}

#[test]
fn missing_history_fails_the_run_before_any_suite_starts() {
    let allow_skip = vec!["upgrade".into()];
    let args = ReleaseRunArgs { allow_skip, ..only("release public-api upgrade") };
    let error = Checkout::new().run(&args, "");
    assert!(error.starts_with("skipped suites: public-api;"), "{error}");
}

#[test]
fn suites_share_the_time_above_their_minimum() {
    let fixed = Suite::new("", suites::Trigger::Never, 20, "", |_, _| unreachable!());
    let kills = Suite::new("", suites::Trigger::Never, 2, "", |_, _| unreachable!());
    let kills = kills.scaled(8, 1008, 102);

    let amount = |minutes| kills.budget(scale_to_fit(&[&fixed, &kills], minutes), 1, 1).amount;
    assert_eq!([0, 22, 72, 600].map(amount), [8, 8, 508, 1008]);
}

#[test]
fn shortest_run_is_planned_for_at_most_three_hours() {
    let (only, allow_skip) = (Vec::new(), Vec::new());
    let plan = Plan { only, allow_skip, minutes: Some(0), scale: 0.0, from: 1, seed: 1 };
    let minutes = estimate_minutes(&plan.suites().unwrap(), |suite| suite.short);
    assert!(minutes <= 180, "{minutes}");
}

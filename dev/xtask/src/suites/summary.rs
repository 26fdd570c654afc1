//! The verdict on each suite, and on a whole run.

use std::{fmt, time::Duration};

use anyhow::ensure;
use serde::{Deserialize, Serialize};

use crate::run::Executed;

/// The result of one suite.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Outcome {
    pub suite: String,
    verdict: Verdict,
    details: String,
    seconds: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Verdict {
    Passed,
    Failed,
    Skipped,
    PartlySkipped,
    /// CI had no time left for an optional suite.
    Omitted,
}

impl Verdict {
    const ALL: [Verdict; 5] =
        [Self::Passed, Self::Failed, Self::Skipped, Self::PartlySkipped, Self::Omitted];

    fn name(self) -> &'static str {
        match self {
            Verdict::Passed => "passed",
            Verdict::Failed => "failed",
            Verdict::Skipped => "skipped",
            Verdict::PartlySkipped => "partly skipped",
            Verdict::Omitted => "omitted",
        }
    }
}

impl Outcome {
    /// Judges the result of a suite.
    pub(crate) fn new(suite: &str, result: anyhow::Result<Executed>, elapsed: Duration) -> Outcome {
        let (verdict, details) = match result {
            Err(error) => (Verdict::Failed, format!("{error:#}")),
            Ok(Executed { count: 0, skipped: Some(reason), .. }) => (Verdict::Skipped, reason),
            Ok(Executed { count: 0, .. }) => (Verdict::Failed, "executed nothing".to_owned()),
            Ok(partial) if partial.skipped.is_some() => {
                (Verdict::PartlySkipped, partial.to_string())
            }
            Ok(executed) => (Verdict::Passed, executed.to_string()),
        };
        Outcome { suite: suite.to_owned(), verdict, details, seconds: elapsed.as_secs() }
    }

    /// Returns the outcome of an optional suite for which CI had no time.
    pub(crate) fn omitted(suite: &str, details: String) -> Outcome {
        Outcome { suite: suite.to_owned(), verdict: Verdict::Omitted, details, seconds: 0 }
    }

    /// Shortens each absolute path in the details to its file name, for a log that is published.
    pub(crate) fn without_local_paths(self) -> Outcome {
        let mut details = String::new();
        for word in self.details.split_inclusive(char::is_whitespace) {
            match word.rsplit_once('/') {
                Some((_, name)) if word.starts_with('/') => details += name,
                _ => details += word,
            }
        }
        Outcome { details, ..self }
    }

    pub(crate) fn is_failure(&self) -> bool {
        self.verdict == Verdict::Failed
    }

    /// Returns true if the suite passed, or if it did not fail and `allowed` accepts its skips.
    pub(crate) fn is_accepted(&self, allowed: &[String]) -> bool {
        self.verdict == Verdict::Passed || (!self.is_failure() && allowed.contains(&self.suite))
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Outcome { suite, verdict, details, seconds } = self;
        let verdict = verdict.name().to_uppercase();
        write!(f, "{verdict:14} {suite:18} {seconds:5} s  {details}")
    }
}

/// The outcomes of a run.
#[derive(Default)]
pub(crate) struct Summary(Vec<Outcome>);

impl Summary {
    pub(crate) fn push(&mut self, outcome: Outcome) {
        self.0.push(outcome);
    }

    /// Returns an error that names the failed suites, if there are any.
    pub(crate) fn check_failures(&self) -> anyhow::Result<()> {
        let failed = self.suites(Verdict::Failed);
        ensure!(failed.is_empty(), "failed suites: {}", failed.join(", "));
        Ok(())
    }

    /// Returns an error that names each suite that skipped anything, unless it is in `allowed`.
    pub(crate) fn check_skips(&self, allowed: &[String]) -> anyhow::Result<()> {
        let mut skipped = self.suites(Verdict::Skipped);
        skipped.extend(self.suites(Verdict::PartlySkipped));
        skipped.retain(|suite| !allowed.iter().any(|name| name == suite));
        ensure!(
            skipped.is_empty(),
            "skipped suites: {}; fix the causes above, or name the suites in --allow-skip",
            skipped.join(", ")
        );
        Ok(())
    }

    fn suites(&self, verdict: Verdict) -> Vec<&str> {
        let matching = self.0.iter().filter(|outcome| outcome.verdict == verdict);
        matching.map(|outcome| outcome.suite.as_str()).collect()
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for outcome in &self.0 {
            writeln!(f, "{outcome}")?;
        }
        let count = |verdict| format!("{} {}", self.suites(verdict).len(), verdict.name());
        write!(f, "\nsuites: {}", Verdict::ALL.map(count).join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summary() -> Summary {
        let results = [
            ("complete", Executed::new(3, "tests").with_skips(&[])),
            ("empty", Executed::new(0, "tests")),
            ("absent", Executed::skipped("no Go")),
            ("partial", Executed::new(3, "tests").with_skips(&["no root".to_owned()])),
        ];
        Summary(results.map(|(name, result)| Outcome::new(name, Ok(result), Duration::ZERO)).into())
    }

    #[test]
    fn only_a_complete_suite_passes() {
        let counts = "suites: 1 passed, 1 failed, 1 skipped, 1 partly skipped, 0 omitted";
        assert_eq!(summary().to_string().lines().last(), Some(counts));
        assert_eq!(summary().check_failures().unwrap_err().to_string(), "failed suites: empty");
    }

    #[test]
    fn published_failure_keeps_only_relative_paths() {
        let error = anyhow::anyhow!("/a/b/sim tests/tidb /c/tinykv: exit status: 1");
        let outcome = Outcome::new("sim", Err(error), Duration::ZERO).without_local_paths();
        assert_eq!(outcome.details, "sim tests/tidb tinykv: exit status: 1");
    }

    #[test]
    fn each_skip_must_be_allowed_by_name() {
        let allowed = ["absent".to_owned(), "partial".to_owned()];
        let error = |allowed| summary().check_skips(allowed).unwrap_err().to_string();
        assert!(error(&[]).starts_with("skipped suites: absent, partial;"));
        assert!(error(&allowed[..1]).starts_with("skipped suites: partial;"));
        summary().check_skips(&allowed).unwrap();
    }
}

//! The verdict on each suite, and on a whole run.

use std::{fmt, time::Duration};

use anyhow::ensure;

use crate::run::Executed;

/// The result of one suite.
#[derive(Clone, Debug)]
pub(crate) struct Outcome {
    suite: String,
    verdict: Verdict,
    details: String,
    seconds: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Passed,
    Failed,
    Skipped,
    PartlySkipped,
}

impl Verdict {
    const ALL: [Verdict; 4] = [Self::Passed, Self::Failed, Self::Skipped, Self::PartlySkipped];

    fn name(self) -> &'static str {
        match self {
            Verdict::Passed => "passed",
            Verdict::Failed => "failed",
            Verdict::Skipped => "skipped",
            Verdict::PartlySkipped => "partly skipped",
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
        let counts = "suites: 1 passed, 1 failed, 1 skipped, 1 partly skipped";
        assert_eq!(summary().to_string().lines().last(), Some(counts));
        assert_eq!(summary().check_failures().unwrap_err().to_string(), "failed suites: empty");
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

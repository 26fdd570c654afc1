//! What a run did and found. Names of fields are an interface: they are only ever added.

use std::collections::BTreeMap;

use check::transactions::Judgement as TxnJudgement;
use serde::Serialize;

use crate::{
    history::{Counts, Judgement},
    load::Tally,
    nemesis::{Nemesis, Scenario},
    probe::percentile,
    txn_history::TxnCounts,
};

/// How many violations a report spells out.
const VIOLATIONS_SHOWN_MAX: usize = 20;

/// The name among the gaps of those between two nemeses.
const RESTS: &str = "between faults";

/// A nemesis that was executed.
#[derive(Clone, Debug, Serialize)]
pub struct Event {
    /// Which one.
    pub nemesis: String,
    /// Whom it met, and how.
    pub whom: String,
    /// When it began, in milliseconds since the load began.
    pub at_ms: u64,
    /// How long it took until the cluster was whole again.
    pub took_ms: u64,
    /// The longest time without an acknowledged write of the probe.
    pub gap_ms: u64,
    /// The longest time without a timestamp.
    pub pause_ms: u64,
}

/// Times without a write around one kind of nemesis.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Gaps {
    /// How many.
    pub count: usize,
    /// The middle one.
    pub p50_ms: u64,
    /// 99 of 100 are not longer.
    pub p99_ms: u64,
    /// The longest.
    pub max_ms: u64,
}

/// The result of one run.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Report {
    /// `cluster` or `one-store`.
    pub scenario: &'static str,
    /// The seed that repeats the decisions of the run.
    pub seed: u64,
    /// The rounds requested in one-store mode, and 0 otherwise.
    pub rounds_requested: u32,
    /// The faults that were injected and whose outcome was checked.
    pub rounds_executed: u32,
    /// The median startup time in one-store mode.
    pub start_ms_p50: u64,
    /// The longest startup time in one-store mode.
    pub start_ms_max: u64,
    /// Kills of stores that were asked for.
    pub kills_requested: u32,
    /// Kills of stores that were executed: of one, of the leader's, of all at once.
    pub kills: u32,
    /// How often the leading one of several schedulers was to be lost.
    pub losses_requested: u32,
    /// How often it was.
    pub losses: u32,
    /// Time without a timestamp after such a loss: the middle one.
    pub pause_p50_ms: u64,
    /// 99 of 100 are not longer.
    pub pause_p99_ms: u64,
    /// Timestamps that were handed out, each held against all others.
    pub timestamps: usize,
    /// The same for ids.
    pub ids: usize,
    /// What clients were told that was neither an answer nor a conflict. With faults of stores there are some.
    pub client_errors: u64,
    /// Keys whose acknowledged writes are gone.
    pub lost: u64,
    /// Whether one order explains all answers, key by key.
    pub linearizable: bool,
    /// Committed transactions of which something is gone.
    pub lost_commits: u64,
    /// Everything else that snapshot isolation excludes.
    pub anomalies: u64,
    /// Time without an acknowledged write after a kill of the leader's store: the middle one.
    pub unavailable_p50_ms: u64,
    /// 99 of 100 are not longer.
    pub unavailable_p99_ms: u64,
    /// What this machine does not permit, and why.
    pub skipped: Vec<String>,
    /// How often each nemesis was executed.
    pub nemeses: BTreeMap<&'static str, u64>,
    /// Times without an acknowledged write, by nemesis.
    pub gaps: BTreeMap<String, Gaps>,
    /// What clients did with raw keys.
    #[serde(flatten)]
    pub counts: Counts,
    /// What transactions did.
    #[serde(flatten)]
    pub txn_counts: TxnCounts,
    /// Reads that stores answered which were asked past every route.
    pub direct_reads: u64,
    /// Reads at the end, of every key at every replica.
    pub replica_reads: u64,
    /// Regions at the end.
    pub regions: usize,
    /// How long it took.
    pub seconds: u64,
    /// Everything else that the product must not do.
    pub other_violations: u64,
    /// The first violations, in words.
    pub violations: Vec<String>,
    /// What was done, in order.
    pub events: Vec<Event>,
    #[serde(skip)]
    rests: Vec<u64>,
    #[serde(skip)]
    first_errors: Vec<String>,
    /// Where logs and data are, if something went wrong.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kept_in: Option<String>,
}

impl Report {
    /// An empty report of a run that is asked for `kills` kills of stores, or for `losses` of the leading scheduler.
    pub fn new(seed: u64, kills: u32, losses: u32) -> Report {
        let nemeses: &[Nemesis] = if 0 < losses { &Nemesis::OF_SCHEDULERS } else { &Nemesis::ALL };
        Report {
            losses_requested: losses,
            scenario: "cluster",
            seed,
            kills_requested: kills,
            nemeses: nemeses.iter().map(|nemesis| (nemesis.name(), 0)).collect(),
            ..Report::default()
        }
    }

    /// An empty report of a one-store run.
    pub fn one_store(seed: u64, scenario: Scenario, rounds: u32) -> Report {
        Report {
            scenario: "one-store",
            seed,
            rounds_requested: rounds,
            nemeses: scenario.nemeses().iter().map(|nemesis| (nemesis.name(), 0)).collect(),
            ..Report::default()
        }
    }

    /// Records the startup times of the only store.
    pub fn started(&mut self, millis: Vec<u64>) {
        let starts = summary(millis);
        (self.start_ms_p50, self.start_ms_max) = (starts.p50_ms, starts.max_ms);
    }

    /// Whether this machine permits none of the faults of a one-store scenario.
    pub fn is_skipped(&self) -> bool {
        0 < self.rounds_requested && !self.skipped.is_empty()
    }

    /// Notes that a nemesis was executed.
    pub fn executed(&mut self, nemesis: Nemesis, event: Event) {
        *self.nemeses.entry(nemesis.name()).or_default() += 1;
        self.rounds_executed += nemesis.rounds();
        self.kills += u32::from(nemesis.is_kill());
        self.losses += u32::from(nemesis.is_loss());
        self.events.push(event);
    }

    /// Notes the longest time without an acknowledged write between two nemeses.
    pub fn rested(&mut self, gap_ms: u64) {
        self.rests.push(gap_ms);
    }

    /// Takes over what clients of the load were told.
    pub fn failed(&mut self, tally: Tally) {
        self.client_errors = tally.refused + tally.unanswered;
        self.first_errors = tally.refusals;
    }

    /// Takes over what the checkers and the monitor found.
    pub fn finish(&mut self, judgement: Judgement, of_txns: &TxnJudgement, others: &[String]) {
        self.lost = judgement.lost;
        self.linearizable = judgement.unexplained == 0;
        self.lost_commits = of_txns.lost.len() as u64;
        self.anomalies = of_txns.anomalies.len() as u64;
        self.other_violations = others.len() as u64;
        self.violations = judgement.violations;
        let of_txns = of_txns.lost.iter().chain(&of_txns.anomalies);
        self.violations.extend(of_txns.take(VIOLATIONS_SHOWN_MAX).map(ToString::to_string));
        self.violations.extend_from_slice(others);
        if 0 < self.losses_requested {
            let told = |error: &String| format!("a client was told: {error}");
            self.violations.extend(self.first_errors.iter().map(told));
        }
        self.violations.truncate(VIOLATIONS_SHOWN_MAX);
        let mut gaps: BTreeMap<String, Vec<u64>> = BTreeMap::new();
        for event in &self.events {
            gaps.entry(event.nemesis.clone()).or_default().push(event.gap_ms);
        }
        gaps.insert(RESTS.to_owned(), self.rests.clone());
        self.gaps = gaps.into_iter().map(|(nemesis, gaps)| (nemesis, summary(gaps))).collect();
        let of_leader = self.gaps.get(Nemesis::KillLeader.name()).copied().unwrap_or_default();
        self.unavailable_p50_ms = of_leader.p50_ms;
        self.unavailable_p99_ms = of_leader.p99_ms;
        let is_loss = |event: &&Event| Nemesis::LOSSES.iter().any(|n| n.name() == event.nemesis);
        let pauses = summary(self.events.iter().filter(is_loss).map(|e| e.pause_ms).collect());
        (self.pause_p50_ms, self.pause_p99_ms) = (pauses.p50_ms, pauses.p99_ms);
    }

    /// Whether every kill was executed, something was written, and nothing was broken.
    pub fn passed(&self) -> bool {
        !self.events.is_empty()
            && self.rounds_requested <= self.rounds_executed
            && self.kills_requested <= self.kills
            && self.losses_requested <= self.losses
            && (self.losses_requested == 0 || self.client_errors == 0)
            && 0 < self.counts.acknowledged_writes
            && (0 < self.rounds_requested || 0 < self.txn_counts.transactions)
            && self.lost == 0
            && self.linearizable
            && self.lost_commits == 0
            && self.anomalies == 0
            && self.other_violations == 0
    }

    /// The report as people read it. Its last line is the result.
    pub fn to_text(&self) -> String {
        let mut text = format!("chaos {}: seed {}, {} s\n", self.scenario, self.seed, self.seconds);
        for why in &self.skipped {
            text += &format!("SKIPPED: {why}\n");
        }
        let rests = (RESTS, self.rests.len() as u64);
        for (nemesis, count) in
            self.nemeses.iter().map(|(nemesis, count)| (*nemesis, *count)).chain([rests])
        {
            text += &format!("{nemesis}: {count}");
            if 0 < count {
                let gaps = self.gaps.get(nemesis).copied().unwrap_or_default();
                text += &format!(
                    " (no write for: p50 {} ms, p99 {} ms, max {} ms)",
                    gaps.p50_ms, gaps.p99_ms, gaps.max_ms
                );
            }
            text.push('\n');
        }
        let counts = self.counts;
        text += &format!(
            "operations: {}, acknowledged writes: {}, reads: {}, unknown: {}, refused: {}\n\
             direct reads: {}, reads of replicas at the end: {}, regions: {}\n",
            counts.operations,
            counts.acknowledged_writes,
            counts.reads,
            counts.unknown,
            counts.refused,
            self.direct_reads,
            self.replica_reads,
            self.regions
        );
        let txns = self.txn_counts;
        text += &format!(
            "transactions: {}, aborted: {}, unknown: {}, snapshots of all their keys: {}\n",
            txns.transactions, txns.transactions_aborted, txns.transactions_unknown, txns.snapshots
        );
        text += &format!(
            "timestamps: {}, ids: {}, errors that clients were told: {}\n",
            self.timestamps, self.ids, self.client_errors
        );
        if !self.violations.is_empty() {
            for event in &self.events {
                text += &format!(
                    "at {} ms for {} ms: {} {}\n",
                    event.at_ms, event.took_ms, event.nemesis, event.whom
                );
            }
        }
        for violation in &self.violations {
            text += &format!("VIOLATION: {violation}\n");
        }
        if let Some(kept_in) = &self.kept_in {
            text += &format!("logs and data are kept in {kept_in}\n");
        }
        if 0 < self.losses_requested {
            text += &format!(
                "losses of the leading scheduler: {}, without timestamps: p50 {} ms, p99 {} ms\n",
                self.losses, self.pause_p50_ms, self.pause_p99_ms
            );
        }
        if 0 < self.rounds_requested {
            return text
                + &format!(
                    "rounds: {}, startup: p50 {} ms, max {} ms, lost: {}, linearizable: {}, other violations: {}\n",
                    self.rounds_executed,
                    self.start_ms_p50,
                    self.start_ms_max,
                    self.lost,
                    self.linearizable,
                    self.other_violations
                );
        }
        text += &format!(
            "kills: {}, lost: {}, linearizable: {}, lost commits: {}, anomalies: {}, other violations: {}, unavailable \
             after the loss of the leader: p50 {} ms, p99 {} ms\n",
            self.kills,
            self.lost,
            self.linearizable,
            self.lost_commits,
            self.anomalies,
            self.other_violations,
            self.unavailable_p50_ms,
            self.unavailable_p99_ms
        );
        text
    }
}

fn summary(mut gaps: Vec<u64>) -> Gaps {
    gaps.sort_unstable();
    Gaps {
        count: gaps.len(),
        p50_ms: percentile(&gaps, 50),
        p99_ms: percentile(&gaps, 99),
        max_ms: gaps.last().copied().unwrap_or(0),
    }
}

#[cfg(test)]
mod tests {
    use check::Violation;

    use super::*;

    fn event(nemesis: Nemesis, gap_ms: u64) -> Event {
        let whom = "store-1".to_owned();
        Event {
            nemesis: nemesis.name().to_owned(),
            whom,
            at_ms: 1,
            took_ms: 2,
            gap_ms,
            pause_ms: 2 * gap_ms,
        }
    }

    fn finish(report: &mut Report) {
        report.finish(Judgement::default(), &TxnJudgement::default(), &[]);
    }

    #[test]
    fn a_run_passes_only_with_all_its_kills_and_writes_and_without_violations() {
        let mut report = Report::new(1, 2, 0);
        finish(&mut report);
        assert!(!report.passed(), "nothing was done");
        report.executed(Nemesis::KillLeader, event(Nemesis::KillLeader, 900));
        report.executed(Nemesis::KillAll, event(Nemesis::KillAll, 4000));
        report.executed(Nemesis::Pause, event(Nemesis::Pause, 10));
        finish(&mut report);
        assert!(!report.passed(), "nothing was written");
        report.counts.acknowledged_writes = 1;
        assert!(!report.passed(), "no transaction was committed");
        report.txn_counts.transactions = 1;
        assert!(report.passed());
        assert_eq!((report.kills, report.nemeses["pause"]), (2, 1));
        assert_eq!((report.unavailable_p50_ms, report.unavailable_p99_ms), (900, 900));

        let violation = || vec![Violation::new("a property", "that does not hold")];
        let (raw, txns) = (Judgement::default, TxnJudgement::default);
        for (judgement, of_txns, others) in [
            (Judgement { lost: 1, ..raw() }, txns(), vec![]),
            (Judgement { unexplained: 1, ..raw() }, txns(), vec![]),
            (raw(), TxnJudgement { lost: violation(), ..txns() }, vec![]),
            (raw(), TxnJudgement { anomalies: violation(), ..txns() }, vec![]),
            (raw(), txns(), vec!["no end".to_owned()]),
        ] {
            report.finish(judgement, &of_txns, &others);
            assert!(!report.passed(), "{}", report.to_text());
        }
        report.kills_requested = 3;
        finish(&mut report);
        assert!(!report.passed(), "a kill is missing");
    }

    #[test]
    fn a_run_in_which_only_schedulers_are_lost_passes_without_errors_of_clients() {
        let mut report = Report::new(1, 0, 1);
        (report.counts.acknowledged_writes, report.txn_counts.transactions) = (1, 1);
        report.executed(Nemesis::ReplaceSchedulers, event(Nemesis::ReplaceSchedulers, 900));
        finish(&mut report);
        assert!(!report.passed(), "the leading scheduler was not lost");
        report.executed(Nemesis::CutLeadingScheduler, event(Nemesis::CutLeadingScheduler, 10));
        finish(&mut report);
        assert!(report.passed());
        assert_eq!((report.pause_p50_ms, report.pause_p99_ms), (20, 20));
        let refusals = vec!["not now".to_owned()];
        report.failed(Tally { refused: 1, refusals, ..Tally::default() });
        finish(&mut report);
        assert!(!report.passed());
        assert_eq!(report.violations, ["a client was told: not now"]);
    }

    #[test]
    fn a_one_store_run_passes_only_with_all_its_rounds_and_some_writes() {
        let mut report = Report::one_store(1, Scenario::Kill, 2);
        (report.counts.acknowledged_writes, report.linearizable) = (1, true);
        report.executed(Nemesis::KillUnderLoad, event(Nemesis::KillUnderLoad, 1));
        assert!(!report.passed(), "a round is missing");
        report.executed(Nemesis::KillUnderLoad, event(Nemesis::KillUnderLoad, 1));
        assert!(report.passed());
        report.finish(Judgement::default(), &TxnJudgement::default(), &["no exit".to_owned()]);
        assert!(!report.passed() && report.to_text().contains("VIOLATION: no exit"));
        finish(&mut report);
        report.counts.acknowledged_writes = 0;
        assert!(!report.passed(), "nothing was written");
    }

    #[test]
    fn the_fields_that_others_read_have_their_names() {
        let json = serde_json::to_value(Report::new(1, 2, 0)).unwrap();
        for field in [
            "kills",
            "lost",
            "linearizable",
            "transactions",
            "lost_commits",
            "anomalies",
            "unavailable_p50_ms",
            "unavailable_p99_ms",
            "skipped",
        ] {
            assert!(json.get(field).is_some(), "{field}");
        }
        assert_eq!(json["nemeses"]["power-cut"], 0);
    }
}

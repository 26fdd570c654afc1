//! The report of a chaos run. Other tools read the JSON field names, so fields may be added but
//! never renamed or removed.

use std::collections::BTreeMap;

use check::transactions::CheckResult as TxnCheckResult;
use serde::Serialize;

use crate::{
    history::{Counts, RawCheckResult},
    load::Tally,
    merges::MergeCounts,
    nemesis::{Nemesis, Scenario},
    probe::percentile,
    sick::Sickness,
    stage::millis,
    txn_history::TxnCounts,
};

/// The maximum number of violations listed in a report.
const VIOLATIONS_SHOWN_MAX: usize = 20;

/// The key in [`Report::gaps`] for the fault-free periods between nemeses.
const QUIET_PERIODS: &str = "between faults";

/// The [`Report::scenario`] of a run with lasting faults.
const SICK_STORES: &str = "sick-stores";

/// One execution of a nemesis.
#[derive(Clone, Debug, Serialize)]
pub struct Event {
    /// The name of the nemesis.
    pub nemesis: String,
    /// The affected nodes and the details of the fault.
    pub whom: String,
    /// The start time, in milliseconds since the workload started.
    pub at_ms: u64,
    /// The time from the start of the fault until the cluster recovered.
    pub took_ms: u64,
    /// The longest interval without an acknowledged probe write.
    pub gap_ms: u64,
    /// The longest interval without a successful timestamp request.
    pub pause_ms: u64,
}

/// The distribution of write outage durations (gaps) for one nemesis.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Gaps {
    /// The number of samples.
    pub count: usize,
    /// The median gap in milliseconds.
    pub p50_ms: u64,
    /// The 99th percentile gap in milliseconds.
    pub p99_ms: u64,
    /// The longest gap in milliseconds.
    pub max_ms: u64,
}

/// The result of one run.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Report {
    /// The run's topology: `cluster`, `sick-stores` or `one-store`.
    pub scenario: &'static str,
    /// The random seed of the run.
    pub seed: u64,
    /// The number of rounds requested in one-store mode, or 0 in cluster mode.
    pub rounds_requested: u32,
    /// The number of faults that were injected and whose outcome was checked.
    pub rounds_executed: u32,
    /// The median startup time in one-store mode.
    pub start_ms_p50: u64,
    /// The longest startup time in one-store mode.
    pub start_ms_max: u64,
    /// The number of requested store kills.
    pub kills_requested: u32,
    /// The number of executed store kills. Killing all stores together counts as one.
    pub kills: u32,
    /// The number of requested scheduler leader faults.
    pub losses_requested: u32,
    /// The number of executed scheduler leader faults.
    pub losses: u32,
    /// The median duration of the TSO outage after a scheduler leader fault.
    pub pause_p50_ms: u64,
    /// The 99th percentile duration of the TSO outage after a scheduler leader fault.
    pub pause_p99_ms: u64,
    /// The number of timestamps checked for uniqueness and order.
    pub timestamps: usize,
    /// The number of IDs checked for uniqueness.
    pub ids: usize,
    /// The number of failed workload calls, excluding transaction conflicts. Failed calls are
    /// expected while stores are down.
    pub client_errors: u64,
    /// The number of raw keys that lost an acknowledged write.
    pub lost: u64,
    /// Whether the history of every raw key is linearizable.
    pub linearizable: bool,
    /// The number of committed transactions that lost at least one write.
    pub lost_commits: u64,
    /// The number of snapshot isolation anomalies other than lost commits.
    pub anomalies: u64,
    /// The median duration of the write outage after the leader's store is killed.
    pub unavailable_p50_ms: u64,
    /// The 99th percentile duration of the write outage after the leader's store is killed.
    pub unavailable_p99_ms: u64,
    /// The nemeses that this machine cannot run, each with the reason.
    pub skipped: Vec<String>,
    /// The number of executions of each nemesis.
    pub nemeses: BTreeMap<&'static str, u64>,
    /// The write outage durations for each nemesis.
    pub gaps: BTreeMap<String, Gaps>,
    /// The operation counts of the raw workload.
    #[serde(flatten)]
    pub counts: Counts,
    /// Operation counts for the transactional workload.
    #[serde(flatten)]
    pub txn_counts: TxnCounts,
    /// The number of commits of the serializable workload.
    pub serializable_commits: u64,
    /// The number of successful reads that were sent directly to a store.
    pub direct_reads: u64,
    /// The number of final reads, one for each key on each replica.
    pub replica_reads: u64,
    /// The number of regions at the end of the run.
    pub regions: usize,
    /// The number of completed region merges.
    #[serde(flatten)]
    pub merges: MergeCounts,
    /// The number of completed replica moves.
    pub moves: u64,
    /// Whether `tinykv verify` passed at the end. Only a run with lasting faults runs the command.
    pub verified: bool,
    /// The number of regions that the run empties, or 0 if it injects faults instead.
    pub emptied_regions: u32,
    /// The time from the first deletion until the emptied regions had merged into a handful.
    pub merged_after_ms: u64,
    /// The latency of the slowest request of the raw workload, including the client's retries.
    pub latency_max_ms: u64,
    /// The duration of the run in seconds.
    pub seconds: u64,
    /// The number of violations from the monitor, plus one if the run itself failed.
    pub other_violations: u64,
    /// Descriptions of the first violations.
    pub violations: Vec<String>,
    /// The executed nemeses, in order.
    pub events: Vec<Event>,
    #[serde(skip)]
    quiet_gaps_ms: Vec<u64>,
    #[serde(skip)]
    first_errors: Vec<String>,
    /// The directory with the logs and data of a failed run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kept_in: Option<String>,
}

impl Report {
    /// Creates an empty report for a cluster run with `kills` store kills or `leader_faults`
    /// scheduler leader faults.
    pub fn new(seed: u64, kills: u32, leader_faults: u32) -> Report {
        let nemeses: &[Nemesis] =
            if leader_faults > 0 { &Nemesis::SCHEDULER_NEMESES } else { &Nemesis::ALL };
        Report {
            losses_requested: leader_faults,
            scenario: "cluster",
            seed,
            kills_requested: kills,
            nemeses: nemeses.iter().map(|nemesis| (nemesis.name(), 0)).collect(),
            ..Report::default()
        }
    }

    /// Creates an empty report for a one-store run.
    pub fn one_store(seed: u64, scenario: Scenario, rounds: u32) -> Report {
        Report {
            scenario: "one-store",
            seed,
            rounds_requested: rounds,
            nemeses: scenario.nemeses().iter().map(|nemesis| (nemesis.name(), 0)).collect(),
            ..Report::default()
        }
    }

    /// Creates an empty report for a run that empties `regions` regions.
    pub fn emptied_regions(seed: u64, regions: u32) -> Report {
        Report { scenario: "cluster", seed, emptied_regions: regions, ..Report::default() }
    }

    /// Creates an empty report for a run with lasting faults.
    pub fn sick_stores(seed: u64) -> Report {
        let nemeses = Sickness::ALL.map(|sickness| (sickness.name(), 0)).into();
        Report { scenario: SICK_STORES, seed, nemeses, ..Report::default() }
    }

    /// Records the startup times of the only store.
    pub fn record_startups(&mut self, millis: Vec<u64>) {
        let starts = summary(millis);
        (self.start_ms_p50, self.start_ms_max) = (starts.p50_ms, starts.max_ms);
    }

    /// Returns true if a one-store scenario was skipped because this machine cannot inject its
    /// faults.
    pub fn is_skipped(&self) -> bool {
        self.rounds_requested > 0 && !self.skipped.is_empty()
    }

    /// Records an executed nemesis.
    pub fn record_event(&mut self, nemesis: Nemesis, event: Event) {
        *self.nemeses.entry(nemesis.name()).or_default() += 1;
        self.rounds_executed += nemesis.rounds();
        self.kills += u32::from(nemesis.is_kill());
        self.losses += u32::from(nemesis.is_scheduler_leader_fault());
        if let Nemesis::EmptyRegions(_) = nemesis {
            self.merged_after_ms = event.took_ms;
        }
        self.events.push(event);
    }

    /// Records the longest write outage during a fault-free period between two nemeses.
    pub fn record_quiet_period(&mut self, gap_ms: u64) {
        self.quiet_gaps_ms.push(gap_ms);
    }

    /// Records the errors that the workload clients received.
    pub fn record_failures(&mut self, tally: Tally) {
        self.client_errors = tally.rejected + tally.indeterminate;
        self.first_errors = tally.errors;
        self.latency_max_ms = millis(tally.latency_max);
    }

    /// Returns true if the run injects store faults, which may make client calls fail.
    fn allows_client_errors(&self) -> bool {
        self.losses_requested == 0 && self.emptied_regions == 0
    }

    /// Returns true if regions have merged in every key space in which the run expects merges.
    fn has_expected_merges(&self) -> bool {
        let MergeCounts { raw_merges, txn_merges } = self.merges;
        self.rounds_requested > 0
            || (raw_merges > 0 && (txn_merges > 0 || self.emptied_regions > 0))
    }

    /// Adds the results of the checkers and the monitor, and computes the unavailability
    /// percentiles.
    pub fn finish(
        &mut self,
        raw_result: RawCheckResult,
        txn_result: &TxnCheckResult,
        others: &[String],
    ) {
        self.lost = raw_result.lost;
        self.linearizable = raw_result.nonlinearizable == 0;
        self.lost_commits = txn_result.lost.len() as u64;
        self.anomalies = txn_result.anomalies.len() as u64;
        self.other_violations = others.len() as u64;

        self.violations = raw_result.violations;
        let txn_result = txn_result.lost.iter().chain(&txn_result.anomalies);
        self.violations.extend(txn_result.take(VIOLATIONS_SHOWN_MAX).map(ToString::to_string));
        self.violations.extend_from_slice(others);
        if !self.allows_client_errors() {
            let describe = |error: &String| format!("client error: {error}");
            self.violations.extend(self.first_errors.iter().map(describe));
        }
        self.violations.truncate(VIOLATIONS_SHOWN_MAX);

        let mut gaps: BTreeMap<String, Vec<u64>> = BTreeMap::new();
        for event in &self.events {
            gaps.entry(event.nemesis.clone()).or_default().push(event.gap_ms);
        }
        gaps.insert(QUIET_PERIODS.to_owned(), self.quiet_gaps_ms.clone());
        self.gaps = gaps.into_iter().map(|(nemesis, gaps)| (nemesis, summary(gaps))).collect();
        let leader_gaps = self.gaps.get(Nemesis::KillLeader.name()).copied().unwrap_or_default();
        self.unavailable_p50_ms = leader_gaps.p50_ms;
        self.unavailable_p99_ms = leader_gaps.p99_ms;

        let is_leader_fault = |event: &&Event| {
            Nemesis::SCHEDULER_LEADER_FAULTS.iter().any(|n| n.name() == event.nemesis)
        };
        let pauses =
            summary(self.events.iter().filter(is_leader_fault).map(|e| e.pause_ms).collect());
        self.pause_p50_ms = pauses.p50_ms;
        self.pause_p99_ms = pauses.p99_ms;
    }

    /// Returns true if all requested faults were injected, the workloads made progress, a cluster's
    /// regions merged, and no violation was found.
    pub fn passed(&self) -> bool {
        !self.events.is_empty()
            && self.rounds_requested <= self.rounds_executed
            && self.kills_requested <= self.kills
            && self.losses_requested <= self.losses
            && (self.allows_client_errors() || self.client_errors == 0)
            && self.has_expected_merges()
            && (self.scenario != SICK_STORES || (self.verified && self.moves > 0))
            && self.counts.acknowledged_writes > 0
            && (self.rounds_requested > 0 || self.txn_counts.transactions > 0)
            && self.lost == 0
            && self.linearizable
            && self.lost_commits == 0
            && self.anomalies == 0
            && self.other_violations == 0
    }

    /// Formats the report as text. The last line summarises the result.
    pub fn to_text(&self) -> String {
        let mut text = format!("chaos {}: seed {}, {} s\n", self.scenario, self.seed, self.seconds);
        for reason in &self.skipped {
            text += &format!("SKIPPED: {reason}\n");
        }

        let quiet_periods = (QUIET_PERIODS, self.quiet_gaps_ms.len() as u64);
        for (nemesis, count) in
            self.nemeses.iter().map(|(nemesis, count)| (*nemesis, *count)).chain([quiet_periods])
        {
            text += &format!("{nemesis}: {count}");
            if count > 0 {
                let gaps = self.gaps.get(nemesis).copied().unwrap_or_default();
                text += &format!(
                    " (writes unavailable: p50 {} ms, p99 {} ms, max {} ms)",
                    gaps.p50_ms, gaps.p99_ms, gaps.max_ms
                );
            }
            text.push('\n');
        }

        text += &self.counts_text();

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

        if self.losses_requested > 0 {
            text += &format!(
                "scheduler leader faults: {}, TSO unavailable: p50 {} ms, p99 {} ms\n",
                self.losses, self.pause_p50_ms, self.pause_p99_ms
            );
        }

        text + &self.summary_line()
    }

    fn counts_text(&self) -> String {
        let counts = self.counts;
        let mut text = format!(
            "operations: {}, acknowledged writes: {}, reads: {}, indeterminate: {}, rejected: {}\n\
             direct reads: {}, final replica reads: {}, regions: {}\n",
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
            "transactions: {}, aborted: {}, indeterminate: {}, snapshot reads: {}, serializable: {}\n",
            txns.transactions,
            txns.transactions_aborted,
            txns.transactions_unknown,
            txns.snapshots,
            self.serializable_commits
        );
        text += &format!(
            "timestamps: {}, ids: {}, client errors: {}\n",
            self.timestamps, self.ids, self.client_errors
        );
        if self.rounds_requested == 0 {
            let MergeCounts { raw_merges, txn_merges } = self.merges;
            text += &format!("region merges: {raw_merges} raw, {txn_merges} transactional\n");
        }
        text
    }

    fn summary_line(&self) -> String {
        if self.scenario == SICK_STORES {
            return format!(
                "lasting faults: {}, replica moves: {}, verified: {}, lost: {}, linearizable: {}, \
                 lost commits: {}, anomalies: {}, other violations: {}\n",
                self.rounds_executed,
                self.moves,
                self.verified,
                self.lost,
                self.linearizable,
                self.lost_commits,
                self.anomalies,
                self.other_violations
            );
        }

        if self.emptied_regions > 0 {
            return format!(
                "emptied regions: {}, merged after: {} ms, longest request: {} ms, failed \
                 requests: {}, lost: {}, linearizable: {}, other violations: {}\n",
                self.emptied_regions,
                self.merged_after_ms,
                self.latency_max_ms,
                self.client_errors,
                self.lost,
                self.linearizable,
                self.other_violations
            );
        }

        if self.rounds_requested > 0 {
            return format!(
                "rounds: {}, startup: p50 {} ms, max {} ms, lost: {}, linearizable: {}, other \
                 violations: {}\n",
                self.rounds_executed,
                self.start_ms_p50,
                self.start_ms_max,
                self.lost,
                self.linearizable,
                self.other_violations
            );
        }

        format!(
            "kills: {}, lost: {}, linearizable: {}, lost commits: {}, anomalies: {}, other \
             violations: {}, unavailable after leader kill: p50 {} ms, p99 {} ms\n",
            self.kills,
            self.lost,
            self.linearizable,
            self.lost_commits,
            self.anomalies,
            self.other_violations,
            self.unavailable_p50_ms,
            self.unavailable_p99_ms
        )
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
        report.finish(RawCheckResult::default(), &TxnCheckResult::default(), &[]);
    }

    #[test]
    fn cluster_run_needs_kills_writes_and_no_violations() {
        let mut report = Report::new(1, 2, 0);
        finish(&mut report);
        assert!(!report.passed(), "a run without faults should fail");
        report.record_event(Nemesis::KillLeader, event(Nemesis::KillLeader, 900));
        report.record_event(Nemesis::KillAll, event(Nemesis::KillAll, 4000));
        report.record_event(Nemesis::Pause, event(Nemesis::Pause, 10));
        finish(&mut report);
        assert!(!report.passed(), "a run without acknowledged writes should fail");
        report.counts.acknowledged_writes = 1;
        assert!(!report.passed(), "a run without committed transactions should fail");
        report.txn_counts.transactions = 1;
        for (raw_merges, txn_merges) in [(0, 0), (1, 0), (0, 1)] {
            report.merges = MergeCounts { raw_merges, txn_merges };
            assert!(!report.passed(), "regions of both workloads should have to merge");
        }
        report.merges = MergeCounts { raw_merges: 1, txn_merges: 1 };
        assert!(report.passed());
        assert_eq!((report.kills, report.nemeses["pause"]), (2, 1));
        assert_eq!((report.unavailable_p50_ms, report.unavailable_p99_ms), (900, 900));

        let violation = || vec![Violation::new("test property", "test violation")];
        let raw = RawCheckResult::default;
        let txns = TxnCheckResult::default;
        for (raw_result, txn_result, others) in [
            (RawCheckResult { lost: 1, ..raw() }, txns(), vec![]),
            (RawCheckResult { nonlinearizable: 1, ..raw() }, txns(), vec![]),
            (raw(), TxnCheckResult { lost: violation(), ..txns() }, vec![]),
            (raw(), TxnCheckResult { anomalies: violation(), ..txns() }, vec![]),
            (raw(), txns(), vec!["shutdown timed out".to_owned()]),
        ] {
            report.finish(raw_result, &txn_result, &others);
            assert!(!report.passed(), "{}", report.to_text());
        }
        report.kills_requested = 3;
        finish(&mut report);
        assert!(!report.passed(), "a run with a missing kill should fail");
    }

    #[test]
    fn scheduler_run_fails_on_client_errors() {
        let mut report = Report::new(1, 0, 1);
        report.counts.acknowledged_writes = 1;
        report.txn_counts.transactions = 1;
        report.merges = MergeCounts { raw_merges: 1, txn_merges: 1 };
        report.record_event(Nemesis::ReplaceSchedulers, event(Nemesis::ReplaceSchedulers, 900));
        finish(&mut report);
        assert!(!report.passed(), "a run without a scheduler leader fault should fail");

        report.record_event(
            Nemesis::PartitionSchedulerLeader,
            event(Nemesis::PartitionSchedulerLeader, 10),
        );
        finish(&mut report);
        assert!(report.passed());
        assert_eq!((report.pause_p50_ms, report.pause_p99_ms), (20, 20));

        let errors = vec!["unavailable".to_owned()];
        report.record_failures(Tally { rejected: 1, errors, ..Tally::default() });
        finish(&mut report);
        assert!(!report.passed());
        assert_eq!(report.violations, ["client error: unavailable"]);
    }

    #[test]
    fn emptied_regions_run_fails_on_client_errors() {
        let mut report = Report::emptied_regions(1, 10);
        let nemesis = Nemesis::EmptyRegions(10);
        report.counts.acknowledged_writes = 1;
        report.txn_counts.transactions = 1;
        report.merges.raw_merges = 9;
        report.record_event(nemesis, event(nemesis, 10));
        finish(&mut report);
        assert!(report.passed());
        report.record_failures(Tally { indeterminate: 1, ..Tally::default() });
        assert!(!report.passed());
    }

    #[test]
    fn sick_stores_run_needs_moves_and_verified_replicas() {
        let mut report = Report::sick_stores(1);
        let nemesis = Nemesis::Sick(Sickness::Down);
        report.counts.acknowledged_writes = 1;
        report.txn_counts.transactions = 1;
        report.merges = MergeCounts { raw_merges: 1, txn_merges: 1 };
        report.record_event(nemesis, event(nemesis, 10));
        finish(&mut report);
        for (moves, verified, passed) in [(0, true, false), (1, false, false), (1, true, true)] {
            assert_eq!(Report { moves, verified, ..report.clone() }.passed(), passed);
        }
    }

    #[test]
    fn one_store_run_needs_all_rounds_and_writes() {
        let mut report = Report::one_store(1, Scenario::Kill, 2);
        report.counts.acknowledged_writes = 1;
        report.linearizable = true;
        report.record_event(Nemesis::KillUnderLoad, event(Nemesis::KillUnderLoad, 1));
        assert!(!report.passed(), "a run with a missing round should fail");
        report.record_event(Nemesis::KillUnderLoad, event(Nemesis::KillUnderLoad, 1));
        assert!(report.passed());
        report.finish(
            RawCheckResult::default(),
            &TxnCheckResult::default(),
            &["no exit".to_owned()],
        );
        assert!(!report.passed() && report.to_text().contains("VIOLATION: no exit"));
        finish(&mut report);
        report.counts.acknowledged_writes = 0;
        assert!(!report.passed(), "a run without acknowledged writes should fail");
    }

    #[test]
    fn json_field_names_are_stable() {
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
            "raw_merges",
            "txn_merges",
        ] {
            assert!(json.get(field).is_some(), "{field}");
        }
        assert_eq!(json["nemeses"]["power-cut"], 0);
    }
}

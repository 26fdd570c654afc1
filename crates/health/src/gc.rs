//! The state of garbage collection (GC), and the advice that follows from it.

#[doc(hidden)]
pub mod fixture;

use std::time::Duration;

use serde::{Deserialize, Serialize};
use types::{TimeStamp, barrier::BarrierName};

use crate::{
    api::{GcReport, KeyspaceSafePoints, ServiceSafePoint},
    format::{self, escape},
    redact::ROUND_FAILED,
};

/// The end of the year 9999, in Unix seconds. A barrier with a later expiry time never expires.
const NEVER_AFTER_SECONDS: u64 = 253_402_300_799;

/// Without `gc.life-time`, a GC safe point of this age means that no client collects any more. It
/// allows for a daily job that keeps one day of versions.
const ABANDONED_AFTER_SECONDS: u64 = 3 * 24 * 3600;

/// The life time of another collector is unknown, so it counts as blocked by a barrier of this age.
/// TiDB and TiCDC also allow their transactions and barriers one day.
const BLOCKED_AFTER_SECONDS: u64 = 24 * 3600;

/// A backup keeps its barrier for up to two days, so that the next backup can be incremental.
const BACKUP_BARRIER_SECONDS: u64 = 2 * 24 * 3600;

/// With this many unfinished rounds, at least one has failed. A single one may still be running.
const FAILING_ROUNDS_MIN: u64 = 2;

/// The state of GC. The struct is serialized as JSON output, so fields may be added but not renamed
/// or removed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct GcState {
    /// The scheduler leader's `gc.life-time`, or `None` if automatic GC is off.
    pub life_time_ms: Option<u64>,
    /// The time between automatic rounds.
    pub round_interval_ms: Option<u64>,
    /// The txn safe point.
    pub txn_safe_point: u64,
    /// The GC safe point.
    pub gc_safe_point: u64,
    /// The last automatic round of the scheduler leader.
    pub last_round: Option<LastRound>,
    /// The time since another collector, such as TiDB, last tried to advance a safe point. `None`
    /// if none has within an hour.
    pub other_collector_seconds_ago: Option<u64>,
    /// The name of the barrier or client that keeps the safe points behind the life time.
    pub held_by: Option<String>,
    /// The GC barriers, oldest first.
    pub barriers: Vec<Barrier>,
    /// For each client with long transactions, the barrier of its oldest one. Oldest first.
    pub transactions: Vec<Barrier>,
    /// Whether TiDB has data under the cluster's safe points. Automatic GC then does nothing.
    pub used_by_tidb: bool,
    /// For how long that data has had no running TiDB server.
    pub tidb_absent_seconds: Option<u64>,
    /// The keyspaces that have their own safe points.
    pub keyspaces: Vec<KeyspaceState>,
    /// The number of consecutive rounds that have advanced only the txn safe point.
    pub unfinished_rounds: u64,
    #[serde(skip)]
    now_ms: u64,
}

/// The state of GC in a keyspace with its own safe points. The struct is serialized as JSON output,
/// so fields may be added but not renamed or removed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct KeyspaceState {
    /// The keyspace ID.
    pub id: u64,
    /// The name, or `None` if a rebuilt scheduler knows only the ID.
    pub name: Option<String>,
    /// The txn safe point.
    pub txn_safe_point: u64,
    /// The GC safe point.
    pub gc_safe_point: u64,
    /// The keyspace's own GC barriers, oldest first.
    pub barriers: Vec<Barrier>,
    /// For each TiDB server in the keyspace, the barrier of its oldest transaction. Oldest first.
    pub transactions: Vec<Barrier>,
    /// The number of consecutive rounds that have advanced only the txn safe point.
    pub unfinished_rounds: u64,
}

/// A GC barrier. The struct is serialized as JSON output, so fields may be added but not renamed or
/// removed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Barrier {
    /// The service ID.
    pub name: String,
    /// The barrier's timestamp. Garbage collection keeps the MVCC versions that are visible at this
    /// timestamp.
    pub safe_point: u64,
    /// The age of the safe point, relative to the current wall-clock time.
    pub age_seconds: u64,
    /// The time until the barrier expires, or `None` if it never expires.
    pub expires_in_seconds: Option<u64>,
}

/// The last automatic round of the scheduler leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LastRound {
    /// The time since the round ended.
    pub seconds_ago: u64,
    /// The duration of the round.
    pub duration_ms: u64,
    /// The number of locks that the round resolved.
    pub locks_resolved: u64,
    /// The reason why the round was unnecessary.
    pub skipped: Option<String>,
    /// The reason why the round failed.
    pub error: Option<String>,
}

/// A barrier that holds the safe points back.
#[derive(Clone, Copy, Debug)]
pub enum Holder<'a> {
    /// A GC barrier.
    Barrier(&'a Barrier),
    /// The barrier of a client's open transactions.
    Transaction(&'a Barrier),
}

/// A reason why old versions are not being removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Advice {
    /// The kind of reason.
    pub problem: GcProblem,
    /// The reason.
    pub finding: String,
    /// What the operator can do.
    pub remedy: &'static str,
}

/// The kinds of [`Advice`], most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum GcProblem {
    /// Rounds start, but do not finish.
    Failing,
    /// Automatic GC waits for TiDB, which has not run for longer than the life time.
    AwaitingTidb,
    /// A barrier or a transaction holds the safe points far back.
    Blocked,
    /// No collector advances the safe points.
    Off,
    /// The barrier of a recent backup holds the safe points back. This needs no alert.
    AwaitingBackup,
}

impl GcProblem {
    /// All problems, each with its name in metrics.
    pub const ALL: [(GcProblem, &str); 5] = [
        (GcProblem::Failing, "failing"),
        (GcProblem::AwaitingTidb, "awaiting_tidb"),
        (GcProblem::Blocked, "blocked"),
        (GcProblem::Off, "off"),
        (GcProblem::AwaitingBackup, "awaiting_backup"),
    ];
}

impl GcState {
    /// Evaluates the scheduler's report at the time `now_ms`.
    pub fn new(report: GcReport, now_ms: u64) -> GcState {
        let keyspaces = report.keyspaces.into_iter();
        let mut state = GcState {
            life_time_ms: report.life_time_ms,
            round_interval_ms: report.round_interval_ms,
            txn_safe_point: report.cluster.min_service_gc_safe_point,
            gc_safe_point: report.cluster.gc_safe_point,
            last_round: report.last_round,
            other_collector_seconds_ago: report.other_collector_seconds_ago,
            held_by: None,
            barriers: to_barriers(report.cluster.service_gc_safe_points, now_ms),
            transactions: to_barriers(report.cluster.transactions, now_ms),
            used_by_tidb: report.used_by_tidb,
            tidb_absent_seconds: report.tidb_absent_seconds,
            keyspaces: keyspaces.map(|keyspace| to_keyspace_state(keyspace, now_ms)).collect(),
            unfinished_rounds: report.cluster.unfinished_rounds,
            now_ms,
        };
        state.held_by = state.blocker().map(|holder| holder.barrier().name.clone());
        state
    }

    /// Returns the barriers of the cluster and of all keyspaces.
    pub fn all_barriers(&self) -> Vec<Barrier> {
        let of_keyspaces = self.keyspaces.iter().flat_map(|keyspace| &keyspace.barriers);
        self.barriers.iter().chain(of_keyspaces).cloned().collect()
    }

    /// Returns `gc.life-time`, or `None` if automatic GC is off.
    pub fn life_time(&self) -> Option<Duration> {
        self.life_time_ms.map(Duration::from_millis)
    }

    /// Returns the oldest barrier or transaction, if it is below `target`.
    pub fn holder_below(&self, target: TimeStamp) -> Option<Holder<'_>> {
        let barrier = self.barriers.first().map(Holder::Barrier);
        let holders = barrier.into_iter().chain(self.transactions.first().map(Holder::Transaction));
        let oldest = holders.min_by_key(|holder| holder.barrier().safe_point);
        oldest.filter(|holder| holder.barrier().safe_point < target.0)
    }

    /// Returns the oldest barrier or transaction, if it is older than `life_times` life times.
    pub fn holder(&self, life_times: u64) -> Option<Holder<'_>> {
        let age_ms = self.life_time_ms?.saturating_mul(life_times);
        self.holder_below(TimeStamp::compose(self.now_ms.saturating_sub(age_ms), 0))
    }

    /// Returns the barrier or transaction that currently holds the cluster's safe points back.
    pub fn blocker(&self) -> Option<Holder<'_>> {
        if self.life_time_ms.is_some() && !self.used_by_tidb {
            return self.holder(1);
        }
        // Another collector's target is unknown, but the txn safe point stops exactly at a barrier.
        let reached = self.holder_below(TimeStamp(self.txn_safe_point.saturating_add(1)));
        reached.filter(|_| self.other_collector_seconds_ago.is_some())
    }

    /// Returns what keeps the safe point of the keyspace `name` below `target`, if anything does.
    pub fn keyspace_holder_below(&self, name: &str, target: TimeStamp) -> Option<Holder<'_>> {
        let keyspace = self.keyspaces.iter().find(|found| found.name.as_deref() == Some(name))?;
        self.holder_in(keyspace, target)
    }

    fn holder_in<'a>(
        &'a self,
        keyspace: &'a KeyspaceState,
        target: TimeStamp,
    ) -> Option<Holder<'a>> {
        let is_global =
            |barrier: &&Barrier| BarrierName::parse(barrier.name.as_bytes()).is_global();
        let barriers = keyspace.barriers.iter().chain(self.barriers.iter().filter(is_global));
        let transactions =
            keyspace.transactions.iter().chain(self.transactions.iter().filter(is_global));
        let holders = barriers.map(Holder::Barrier).chain(transactions.map(Holder::Transaction));
        let oldest = holders.min_by_key(|holder| holder.barrier().safe_point);
        oldest.filter(|holder| holder.barrier().safe_point < target.0)
    }

    /// Returns the age of a timestamp.
    pub fn age_seconds(&self, safe_point: u64) -> u64 {
        self.now_ms.saturating_sub(TimeStamp(safe_point).physical_ms()) / 1000
    }

    /// Returns true if nothing advances the GC safe point of the cluster, or of some keyspace.
    pub fn has_no_collector(&self) -> bool {
        self.all_advice().any(|advice| advice.problem == GcProblem::Off)
    }

    /// Describes the rounds that keep failing, of the cluster or else of a keyspace.
    pub fn failing_rounds(&self) -> Option<String> {
        if self.unfinished_rounds >= FAILING_ROUNDS_MIN {
            return Some(format!("the last {} rounds have not finished", self.unfinished_rounds));
        }
        self.keyspaces.iter().find_map(KeyspaceState::failing_rounds)
    }

    /// Returns the most urgent reason why old versions accumulate, if they do. `has_much_txn_data`
    /// says whether the cluster has enough transactional data for a missing collector to matter.
    pub fn advice(&self, has_much_txn_data: bool) -> Option<Advice> {
        let matters = |advice: &Advice| has_much_txn_data || advice.problem != GcProblem::Off;
        self.all_advice().filter(matters).min_by_key(|advice| advice.problem)
    }

    fn all_advice(&self) -> impl Iterator<Item = Advice> {
        let of_keyspaces = self.keyspaces.iter().filter_map(|it| self.keyspace_advice(it));
        self.cluster_advice().into_iter().chain(of_keyspaces)
    }

    /// Diagnoses the cluster's own safe points, regardless of the amount of data.
    pub fn cluster_advice(&self) -> Option<Advice> {
        if let Some(advice) = self.absent_tidb_advice() {
            return Some(advice);
        }
        if let Some(error) = self.last_round.as_ref().and_then(|round| round.error.as_ref()) {
            return Some(Advice {
                problem: GcProblem::Failing,
                finding: format!("garbage collection is stuck: {ROUND_FAILED}{error}"),
                remedy: "fix the cause; the scheduler retries by itself",
            });
        }
        if self.unfinished_rounds >= FAILING_ROUNDS_MIN {
            return self.failing_rounds().map(Advice::failing);
        }

        let is_automatic = self.life_time_ms.is_some() && !self.used_by_tidb;
        if is_automatic && self.last_round.as_ref().is_some_and(|round| round.skipped.is_none()) {
            // A nightly backup routinely holds a life time of one day back by a little.
            return Some(self.holder(2)?.advice("stuck"));
        }
        let has_other_collector = self.other_collector_seconds_ago.is_some();
        if is_automatic && !has_other_collector {
            return None;
        }

        let reached = self.holder_below(TimeStamp(self.txn_safe_point.saturating_add(1)));
        let has_run = has_other_collector || self.gc_safe_point > 0;
        if let Some(holder) = reached.filter(|holder| has_run && holder.is_overdue()) {
            return Some(holder.advice("stuck"));
        }

        let is_abandoned = self.age_seconds(self.gc_safe_point) > ABANDONED_AFTER_SECONDS;
        (is_abandoned && !has_other_collector).then(|| Advice {
            problem: GcProblem::Off,
            finding: "garbage collection is off, so old versions of transactional keys accumulate"
                .to_owned(),
            remedy: if self.used_by_tidb {
                "keep a TiDB server running, with tidb_gc_enable on"
            } else {
                "run `tinykv config set gc.life-time=24h`, or choose a longer time"
            },
        })
    }

    /// Returns the advice for a cluster whose automatic GC waits for a TiDB that is long absent.
    pub fn absent_tidb_advice(&self) -> Option<Advice> {
        let absence = Duration::from_secs(self.tidb_absent_seconds?);
        (absence > self.life_time()?).then(|| Advice {
            problem: GcProblem::AwaitingTidb,
            finding: format!(
                "garbage collection waits for TiDB, which has not run for {}",
                format::age(absence.as_secs())
            ),
            remedy: "start a TiDB server, or run `tinykv gc resume` if TiDB is no longer used",
        })
    }

    /// Diagnoses the safe points of a keyspace, regardless of the amount of data.
    pub fn keyspace_advice(&self, keyspace: &KeyspaceState) -> Option<Advice> {
        if let Some(rounds) = keyspace.failing_rounds() {
            return Some(Advice::failing(rounds));
        }

        let name = keyspace.label();
        let reached =
            self.holder_in(keyspace, TimeStamp(keyspace.txn_safe_point.saturating_add(1)));
        if let Some(holder) = reached.filter(|holder| holder.is_overdue()) {
            return Some(holder.advice(&format!("stuck in keyspace {name}")));
        }

        (self.age_seconds(keyspace.gc_safe_point) > ABANDONED_AFTER_SECONDS).then(|| Advice {
            problem: GcProblem::Off,
            finding: format!("garbage collection in keyspace {name} is off, or days behind"),
            remedy: "run its collector regularly, such as `tinykv gc --keyspace NAME --life-time 24h`",
        })
    }
}

impl KeyspaceState {
    /// Returns the name, or the ID if the name is unknown.
    pub fn label(&self) -> String {
        self.name.clone().unwrap_or_else(|| self.id.to_string())
    }

    fn failing_rounds(&self) -> Option<String> {
        let KeyspaceState { id, unfinished_rounds: rounds, .. } = *self;
        (rounds >= FAILING_ROUNDS_MIN)
            .then(|| format!("the last {rounds} rounds of keyspace {id} have not finished"))
    }
}

impl Advice {
    fn failing(rounds: String) -> Advice {
        Advice {
            problem: GcProblem::Failing,
            finding: format!("garbage collection keeps failing: {rounds}"),
            remedy: "see the collector's log for the cause; TiDB logs it as \"gc worker\"",
        }
    }
}

impl LastRound {
    /// Says when and how the round ended.
    pub fn describe(&self) -> String {
        let ago = format::age(self.seconds_ago);
        match (&self.error, &self.skipped) {
            (Some(error), _) => format!("failed {ago} ago: {error}"),
            (None, Some(reason)) => format!("skipped {ago} ago: {reason}"),
            (None, None) => format!(
                "finished {ago} ago in {} ms, locks resolved: {}",
                self.duration_ms, self.locks_resolved
            ),
        }
    }
}

impl<'a> Holder<'a> {
    /// Returns the barrier, whatever its kind.
    pub fn barrier(self) -> &'a Barrier {
        let (Holder::Barrier(barrier) | Holder::Transaction(barrier)) = self;
        barrier
    }

    /// Names the holder and its age.
    pub fn describe(self) -> String {
        let kind = match self {
            Holder::Barrier(_) => "the GC barrier",
            Holder::Transaction(_) => "an open transaction or snapshot of",
        };
        let Barrier { name, age_seconds, .. } = self.barrier();
        format!("{kind} {} ({} old)", escape(name.as_bytes()), format::age(*age_seconds))
    }

    fn is_recent_backup(self) -> bool {
        let Barrier { name, age_seconds, .. } = self.barrier();
        matches!(BarrierName::parse(name.as_bytes()), BarrierName::Backup(_))
            && *age_seconds <= BACKUP_BARRIER_SECONDS
    }

    fn is_overdue(self) -> bool {
        self.barrier().age_seconds > BLOCKED_AFTER_SECONDS && !self.is_recent_backup()
    }

    fn advice(self, state: &str) -> Advice {
        let holder = self.describe();
        Advice {
            problem: if self.is_recent_backup() {
                GcProblem::AwaitingBackup
            } else {
                GcProblem::Blocked
            },
            finding: format!(
                "garbage collection is {state}: the safe point is held back by {holder}"
            ),
            remedy: match self {
                Holder::Barrier(_) => "if it is not needed, run `tinykv barriers remove NAME`",
                Holder::Transaction(_) => "end the transaction, or stop its client",
            },
        }
    }
}

fn to_keyspace_state(keyspace: KeyspaceSafePoints, now_ms: u64) -> KeyspaceState {
    let KeyspaceSafePoints { id, name, safe_points } = keyspace;
    KeyspaceState {
        id: id.into(),
        name,
        txn_safe_point: safe_points.min_service_gc_safe_point,
        gc_safe_point: safe_points.gc_safe_point,
        barriers: to_barriers(safe_points.service_gc_safe_points, now_ms),
        transactions: to_barriers(safe_points.transactions, now_ms),
        unfinished_rounds: safe_points.unfinished_rounds,
    }
}

/// Converts service safe points to barriers, oldest first.
fn to_barriers(list: Vec<ServiceSafePoint>, now_ms: u64) -> Vec<Barrier> {
    let mut barriers = Vec::new();
    for ServiceSafePoint { service_id, expired_at, safe_point } in list {
        // This entry is the txn safe point. It is not a barrier, and cannot be removed.
        if BarrierName::parse(service_id.as_bytes()) == BarrierName::GcWorker {
            continue;
        }

        let expires_at = u64::try_from(expired_at).ok().filter(|at| *at <= NEVER_AFTER_SECONDS);
        barriers.push(Barrier {
            name: service_id,
            safe_point,
            age_seconds: now_ms.saturating_sub(TimeStamp(safe_point).physical_ms()) / 1000,
            expires_in_seconds: expires_at.map(|at| at.saturating_sub(now_ms / 1000)),
        });
    }
    barriers.sort_by_key(|barrier| barrier.safe_point);
    barriers
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{
        GcProblem::*,
        fixture::{DAY, NOW, ago, barrier, collecting, parse},
    };

    #[test]
    fn tidb_and_keyspaces_get_the_same_diagnosis() {
        for (name, barrier_age, safe_point_age, expected) in [
            ("export", 30 * DAY, 30 * DAY, Some(Blocked)),
            ("export", 3600, 3600, None),
            ("export", DAY + 600, 2 * DAY, None),
            ("export", 4 * DAY, 5 * DAY, Some(Off)),
            ("tinykv-backup-1", DAY + 600, DAY + 600, None),
            ("tinykv-backup-1", 3 * DAY, 3 * DAY, Some(Blocked)),
        ] {
            let scope = json!({
                "id": 7,
                "used_by_tidb": true,
                "service_gc_safe_points": barrier(name, barrier_age),
                "min_service_gc_safe_point": ago(safe_point_age),
                "gc_safe_point": ago(safe_point_age),
            });
            for changes in [json!({ "keyspaces": [scope] }), scope] {
                let advice = collecting(changes.clone()).advice(true);
                assert_eq!(advice.map(|advice| advice.problem), expected, "{changes}");
            }
        }
    }

    #[test]
    fn tidb_may_be_absent_for_one_life_time() {
        let problem = |seconds| {
            let state = collecting(json!({ "used_by_tidb": true, "tidb_absent_seconds": seconds }));
            state.advice(false).map(|advice| advice.problem)
        };
        assert_eq!([problem(DAY), problem(DAY + 1)], [None, Some(AwaitingTidb)]);
    }

    #[test]
    fn nightly_backup_with_a_short_life_time_is_routine() {
        let barriers = barrier("tinykv-backup-1", DAY);
        let state =
            collecting(json!({ "life_time_ms": 600_000, "service_gc_safe_points": barriers }));
        assert_eq!(state.advice(true).unwrap().problem, AwaitingBackup);
    }

    #[test]
    fn missing_collector_matters_only_with_data() {
        let advice = |response, has_data| parse(response, NOW).advice(has_data);
        assert_eq!(advice(json!({}), false), None);
        assert!(advice(json!({}), true).unwrap().remedy.contains("gc.life-time"));
        assert!(advice(json!({ "gc_safe_point": ago(4 * DAY) }), true).is_some());
        assert_eq!(advice(json!({ "gc_safe_point": ago(600) }), true), None);
        assert_eq!(advice(json!({ "other_collector_seconds_ago": 5 }), true), None);
    }

    #[test]
    fn stuck_collector_is_reported_with_its_cause() {
        let finding = |changes| collecting(changes).advice(false).map(|advice| advice.finding);
        assert_eq!(finding(json!({})), None);
        assert_eq!(finding(json!({ "service_gc_safe_points": barrier("b", DAY + 600) })), None);
        let stuck = [
            (json!({ "service_gc_safe_points": barrier("cdc", 3 * DAY) }), "GC barrier cdc (3d 0h"),
            (json!({ "transactions": barrier("app", 3 * DAY) }), "transaction or snapshot of app"),
            (json!({ "last_round": { "error": "store 4 is down" } }), "failed: store 4 is down"),
            (json!({ "unfinished_rounds": 3, "used_by_tidb": true }), "last 3 rounds have not"),
        ];
        for (changes, expected) in stuck {
            let finding = finding(changes).unwrap();
            assert!(finding.contains(expected), "{finding}");
        }
        let raw =
            json!({ "last_round": { "skipped": "raw" }, "transactions": barrier("a", 3 * DAY) });
        assert_eq!(finding(raw), None);
    }
}

//! The state of garbage collection (GC), as `tinykv gc status` shows it, and the advice that
//! `tinykv status` and `tinykv doctor` derive from it.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use types::TimeStamp;

use super::super::{
    CliError, Format, Global,
    barriers::{self, Barrier, format_duration},
    output::{self, Align, escape, table},
    pd::{self, Method},
};

/// Without `gc.life-time`, a GC safe point of this age means that no client collects any more. It
/// allows for a daily job that keeps one day of versions.
const ABANDONED_AFTER_SECONDS: u64 = 3 * 24 * 3600;

/// The state of GC. The struct is serialized as JSON output, so fields may be added but not renamed
/// or removed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(in super::super) struct GcState {
    /// The scheduler leader's `gc.life-time`, or `None` if automatic GC is off.
    life_time_ms: Option<u64>,
    round_interval_ms: Option<u64>,
    txn_safe_point: u64,
    gc_safe_point: u64,
    last_round: Option<LastRound>,
    /// The time since another collector, such as TiDB, last tried to advance a safe point. `None`
    /// if none has within an hour.
    other_collector_seconds_ago: Option<u64>,
    /// The name of the barrier or client that keeps the safe points behind the life time.
    held_by: Option<String>,
    /// The GC barriers, oldest first.
    pub(in super::super) barriers: Vec<Barrier>,
    /// For each client with long transactions, the barrier of its oldest one. Oldest first.
    transactions: Vec<Barrier>,
    #[serde(skip)]
    now_ms: u64,
}

/// The last automatic round of the scheduler leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct LastRound {
    seconds_ago: u64,
    duration_ms: u64,
    locks_resolved: u64,
    /// The reason why the round was unnecessary.
    skipped: Option<String>,
    error: Option<String>,
}

/// A barrier that holds the safe points back.
#[derive(Clone, Copy, Debug)]
pub(super) enum Holder<'a> {
    Barrier(&'a Barrier),
    Transaction(&'a Barrier),
}

/// A reason why old versions are not being removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in super::super) struct Advice {
    pub(in super::super) finding: String,
    pub(in super::super) remedy: &'static str,
}

impl GcState {
    /// Fetches the state from the scheduler. Ages are relative to `now_ms`.
    pub(in super::super) async fn fetch(global: &Global, now_ms: u64) -> Result<GcState, CliError> {
        Ok(GcState::parse(&pd::request(global, Method::Get, "gc/safepoint").await?, now_ms))
    }

    /// Parses the response to `GET gc/safepoint`. An older scheduler omits the fields about
    /// automatic GC, which then appears to be off.
    pub(in super::super) fn parse(response: &Value, now_ms: u64) -> GcState {
        let mut state = GcState {
            life_time_ms: response["life_time_ms"].as_u64(),
            round_interval_ms: response["round_interval_ms"].as_u64(),
            txn_safe_point: response["min_service_gc_safe_point"].as_u64().unwrap_or(0),
            gc_safe_point: response["gc_safe_point"].as_u64().unwrap_or(0),
            last_round: LastRound::deserialize(&response["last_round"]).ok(),
            other_collector_seconds_ago: response["other_collector_seconds_ago"].as_u64(),
            held_by: None,
            barriers: barriers::parse(&response["service_gc_safe_points"], now_ms),
            transactions: barriers::parse(&response["transactions"], now_ms),
            now_ms,
        };
        state.held_by = state.holder(1).map(|holder| holder.barrier().name.clone());
        state
    }

    pub(super) fn life_time(&self) -> Option<Duration> {
        self.life_time_ms.map(Duration::from_millis)
    }

    /// Returns the oldest barrier or transaction, if it is below `target`.
    pub(super) fn holder_below(&self, target: TimeStamp) -> Option<Holder<'_>> {
        let barrier = self.barriers.first().map(Holder::Barrier);
        let holders = barrier.into_iter().chain(self.transactions.first().map(Holder::Transaction));
        let oldest = holders.min_by_key(|holder| holder.barrier().safe_point);
        oldest.filter(|holder| holder.barrier().safe_point < target.0)
    }

    /// Returns the oldest barrier or transaction, if it is older than `life_times` life times.
    fn holder(&self, life_times: u64) -> Option<Holder<'_>> {
        let age_ms = self.life_time_ms?.saturating_mul(life_times);
        self.holder_below(TimeStamp::compose(self.now_ms.saturating_sub(age_ms), 0))
    }

    fn age_seconds(&self, safe_point: u64) -> u64 {
        self.now_ms.saturating_sub(TimeStamp(safe_point).physical_ms()) / 1000
    }

    /// Returns true if neither the scheduler nor any client advances the GC safe point.
    pub(in super::super) fn has_no_collector(&self) -> bool {
        self.life_time_ms.is_none()
            && self.other_collector_seconds_ago.is_none()
            && ABANDONED_AFTER_SECONDS < self.age_seconds(self.gc_safe_point)
    }

    /// Returns the reason why old versions accumulate, if they do. `has_much_txn_data` says whether
    /// the cluster has enough transactional data for a missing collector to matter.
    pub(in super::super) fn advice(&self, has_much_txn_data: bool) -> Option<Advice> {
        if self.has_no_collector() {
            return has_much_txn_data.then(|| Advice {
                finding: "garbage collection is off, so old versions of transactional keys \
                          accumulate"
                    .to_owned(),
                remedy: "set gc.life-time on the schedulers, for example to 24h",
            });
        }
        let round = self.last_round.as_ref().filter(|round| round.skipped.is_none())?;
        if let Some(error) = &round.error {
            return Some(Advice {
                finding: format!("garbage collection is stuck: the last round failed: {error}"),
                remedy: "fix the cause; the scheduler retries by itself",
            });
        }
        // A nightly backup routinely holds a life time of one day back by a little.
        let holder = self.holder(2)?;
        Some(Advice {
            finding: format!(
                "garbage collection is stuck behind gc.life-time: the safe point is held back by {}",
                holder.describe()
            ),
            remedy: match holder {
                Holder::Barrier(_) => "if it is not needed, run `tinykv barriers remove NAME`",
                Holder::Transaction(_) => "end the transaction, or stop its client",
            },
        })
    }

    /// Formats the state for `tinykv gc status`.
    pub(super) fn show(&self, format: Format) -> String {
        match format {
            Format::Json => {
                serde_json::to_string(self).expect("GC state should serialize to JSON") + "\n"
            }
            Format::Plain => self.to_plain(),
            Format::Table => self.to_text(),
        }
    }

    fn to_text(&self) -> String {
        let life_time = match self.life_time_ms.zip(self.round_interval_ms) {
            Some((life_time_ms, interval_ms)) => format!(
                "{}, with a round every {}",
                format_duration(life_time_ms / 1000),
                output::duration(Duration::from_millis(interval_ms)),
            ),
            None => "not set; set gc.life-time on the schedulers to collect automatically".into(),
        };
        let safe_point = |safe_point: u64| match safe_point {
            0 => "0 (never advanced)".to_owned(),
            _ => format!("{safe_point} ({} ago)", format_duration(self.age_seconds(safe_point))),
        };
        let mut rows = vec![
            ("life time", life_time),
            ("txn safe point", safe_point(self.txn_safe_point)),
            ("GC safe point", safe_point(self.gc_safe_point)),
        ];
        if self.life_time_ms.is_some() {
            let last_round = self.last_round.as_ref().map(LastRound::describe);
            let held_by = self.holder(1).map(Holder::describe);
            rows.push(("last round", last_round.unwrap_or("none yet under this leader".into())));
            rows.push(("held back by", held_by.unwrap_or("nothing".into())));
        }
        if let Some(seconds) = self.other_collector_seconds_ago {
            rows.push(("other collector", format!("active {} ago", format_duration(seconds))));
        }
        let rows = rows.into_iter().map(|(name, value)| vec![name.to_owned(), value]);
        table(&[("", Align::Left); 2], rows)
            + &barriers::show(&self.barriers, Format::Table)
            + &barriers::show_as("CLIENT WITH OPEN TRANSACTIONS", &self.transactions, Format::Table)
    }

    /// Formats one tab-separated name and value per line, and then one line per barrier.
    fn to_plain(&self) -> String {
        let fields = [
            ("life_time_ms", self.life_time_ms.unwrap_or(0).to_string()),
            ("txn_safe_point", self.txn_safe_point.to_string()),
            ("gc_safe_point", self.gc_safe_point.to_string()),
            ("last_round", self.last_round.as_ref().map(LastRound::describe).unwrap_or_default()),
            ("held_by", escape(self.held_by.as_deref().unwrap_or_default().as_bytes())),
        ];
        let mut out: String = fields.map(|(name, value)| format!("{name}\t{value}\n")).concat();
        for (kind, list) in [("barrier", &self.barriers), ("transaction", &self.transactions)] {
            for line in barriers::show(list, Format::Plain).lines() {
                out += &format!("{kind}\t{line}\n");
            }
        }
        out
    }
}

impl LastRound {
    fn describe(&self) -> String {
        let ago = format_duration(self.seconds_ago);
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
    fn barrier(self) -> &'a Barrier {
        let (Holder::Barrier(barrier) | Holder::Transaction(barrier)) = self;
        barrier
    }

    pub(super) fn describe(self) -> String {
        let kind = match self {
            Holder::Barrier(_) => "the GC barrier",
            Holder::Transaction(_) => "an open transaction or snapshot of",
        };
        let Barrier { name, age_seconds, .. } = self.barrier();
        format!("{kind} {} ({} old)", escape(name.as_bytes()), format_duration(*age_seconds))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const NOW: u64 = 1_763_800_000_000;
    const DAY: u64 = 86_400;

    fn ago(seconds: u64) -> u64 {
        TimeStamp::compose(NOW - seconds * 1000, 0).0
    }

    fn barrier(name: &str, age_seconds: u64) -> Value {
        json!([{ "service_id": name, "safe_point": ago(age_seconds), "expired_at": NOW / 1000 + 9 }])
    }

    /// Returns the state of a cluster with a life time of one day, with `changes` applied.
    fn collecting(changes: Value) -> GcState {
        let mut response = json!({
            "life_time_ms": DAY * 1000,
            "round_interval_ms": 600_000,
            "min_service_gc_safe_point": ago(DAY),
            "gc_safe_point": ago(DAY),
            "last_round": { "seconds_ago": 70, "duration_ms": 12, "locks_resolved": 2 },
        });
        response.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        GcState::parse(&response, NOW)
    }

    #[test]
    fn missing_collector_matters_only_with_data() {
        let advice = |response: Value, has_data| GcState::parse(&response, NOW).advice(has_data);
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
        ];
        for (changes, expected) in stuck {
            let finding = finding(changes).unwrap();
            assert!(finding.contains(expected), "{finding}");
        }
        let raw =
            json!({ "last_round": { "skipped": "raw" }, "transactions": barrier("a", 3 * DAY) });
        assert_eq!(finding(raw), None);
    }

    #[test]
    fn status_names_the_holder() {
        let state = collecting(json!({
            "service_gc_safe_points": barrier("cdc", DAY + 60),
            "transactions": barrier("tinykv-client/1f/app", 75),
        }));
        insta::assert_snapshot!(state.show(Format::Table), @r"
        life time       1d 0h, with a round every 10.0 min
        txn safe point  462346937958400000 (1d 0h ago)
        GC safe point   462346937958400000 (1d 0h ago)
        last round      finished 1m 10s ago in 12 ms, locks resolved: 2
        held back by    the GC barrier cdc (1d 0h old)
        GC BARRIER  SAFE POINT          AGE    EXPIRES IN
        cdc         462346922229760000  1d 0h  9s
        CLIENT WITH OPEN TRANSACTIONS  SAFE POINT          AGE     EXPIRES IN
        tinykv-client/1f/app           462369567539200000  1m 15s  9s
        ");
        assert!(state.show(Format::Plain).contains("held_by\tcdc\nbarrier\tcdc\t"));
    }
}

//! Fetches the state of garbage collection (GC), and formats it for `tinykv gc status`.

use std::time::Duration;

use health::{
    format::age,
    gc::{GcState, Holder, LastRound},
};

use super::super::{
    CliError, Format, Global, barriers,
    output::{self, Align, escape, table},
    pd::{self, Method},
};

/// Fetches the state from the scheduler. Ages are relative to `now_ms`.
pub(in super::super) async fn fetch(global: &Global, now_ms: u64) -> Result<GcState, CliError> {
    Ok(GcState::parse(&pd::request(global, Method::Get, "gc/safepoint").await?, now_ms))
}

/// Formats the state for `tinykv gc status`.
pub(super) fn show(state: &GcState, format: Format) -> String {
    match format {
        Format::Json => {
            serde_json::to_string(state).expect("GC state should serialize to JSON") + "\n"
        }
        Format::Plain => to_plain(state),
        Format::Table => to_text(state),
    }
}

fn to_text(state: &GcState) -> String {
    let life_time = match state.life_time_ms.zip(state.round_interval_ms) {
        Some((life_time_ms, interval_ms)) => format!(
            "{}, with a round every {}",
            age(life_time_ms / 1000),
            output::duration(Duration::from_millis(interval_ms)),
        ),
        None => "not set; set gc.life-time on the schedulers to collect automatically".into(),
    };
    let safe_point = |safe_point: u64| match safe_point {
        0 => "0 (never advanced)".to_owned(),
        _ => format!("{safe_point} ({} ago)", age(state.age_seconds(safe_point))),
    };
    let mut rows = vec![
        ("life time", life_time),
        ("txn safe point", safe_point(state.txn_safe_point)),
        ("GC safe point", safe_point(state.gc_safe_point)),
    ];
    if state.life_time_ms.is_some() {
        let last_round = state.last_round.as_ref().map(LastRound::describe);
        let held_by = state.holder(1).map(Holder::describe);
        rows.push(("last round", last_round.unwrap_or("none yet under this leader".into())));
        rows.push(("held back by", held_by.unwrap_or("nothing".into())));
    }
    if let Some(seconds) = state.other_collector_seconds_ago {
        rows.push(("other collector", format!("active {} ago", age(seconds))));
    }
    let rows = rows.into_iter().map(|(name, value)| vec![name.to_owned(), value]);
    table(&[("", Align::Left); 2], rows)
        + &barriers::show(&state.barriers, Format::Table)
        + &barriers::show_as("CLIENT WITH OPEN TRANSACTIONS", &state.transactions, Format::Table)
}

/// Formats one tab-separated name and value per line, and then one line per barrier.
fn to_plain(state: &GcState) -> String {
    let fields = [
        ("life_time_ms", state.life_time_ms.unwrap_or(0).to_string()),
        ("txn_safe_point", state.txn_safe_point.to_string()),
        ("gc_safe_point", state.gc_safe_point.to_string()),
        ("last_round", state.last_round.as_ref().map(LastRound::describe).unwrap_or_default()),
        ("held_by", escape(state.held_by.as_deref().unwrap_or_default().as_bytes())),
    ];
    let mut out: String = fields.map(|(name, value)| format!("{name}\t{value}\n")).concat();
    for (kind, list) in [("barrier", &state.barriers), ("transaction", &state.transactions)] {
        for line in barriers::show(list, Format::Plain).lines() {
            out += &format!("{kind}\t{line}\n");
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use types::TimeStamp;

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
    fn status_names_the_holder() {
        let state = collecting(json!({
            "service_gc_safe_points": barrier("cdc", DAY + 60),
            "transactions": barrier("tinykv-client/1f/app", 75),
        }));
        insta::assert_snapshot!(show(&state, Format::Table), @r"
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
        assert!(show(&state, Format::Plain).contains("held_by\tcdc\nbarrier\tcdc\t"));
    }
}

//! Fetches the state of garbage collection (GC), and formats it for `tinykv gc status`.

use std::time::Duration;

use health::{
    format::age,
    gc::{Barrier, GcState, Holder, KeyspaceState, LastRound},
};

use super::super::{
    CliError, Format, Global, barriers,
    output::{self, Align, escape, table},
    pd,
};

/// Fetches the state from the scheduler. Ages are relative to `now_ms`.
pub(in super::super) async fn fetch(global: &Global, now_ms: u64) -> Result<GcState, CliError> {
    Ok(GcState::new(pd::admin(global)?.get("/pd/api/v1/gc/safepoint").await?, now_ms))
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
        _ if state.used_by_tidb => "TiDB's tidb_gc_life_time; gc.life-time does not apply".into(),
        Some((life_time_ms, interval_ms)) => format!(
            "{}, with a round every {}",
            age(life_time_ms / 1000),
            output::duration(Duration::from_millis(interval_ms)),
        ),
        None => "0s, which keeps all versions; `tinykv config set gc.life-time=24h` collects them"
            .into(),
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
        rows.push(("last round", last_round.unwrap_or("none yet under this leader".into())));
    }
    let failures = state.failing_rounds().map(|rounds| format!("a failing collector: {rounds}"));
    let held_by = failures.or_else(|| state.blocker().map(Holder::describe));
    if state.life_time_ms.is_some() || state.used_by_tidb || held_by.is_some() {
        rows.push(("held back by", held_by.unwrap_or("nothing".into())));
    }
    if let Some(seconds) = state.tidb_absent_seconds {
        rows.push(("TiDB", format!("not running for {}", age(seconds))));
    }
    if let Some(seconds) = state.other_collector_seconds_ago {
        rows.push(("other collector", format!("active {} ago", age(seconds))));
    }
    let rows = rows.into_iter().map(|(name, value)| vec![name.to_owned(), value]);
    let mut text = table(&[("", Align::Left); 2], rows);

    if !state.keyspaces.is_empty() {
        let columns = ["KEYSPACE", "ID", "TXN SAFE POINT", "GC SAFE POINT"];
        let rows = state.keyspaces.iter().map(|keyspace| {
            let name = keyspace.name.clone().unwrap_or("-".into());
            let txn = safe_point(keyspace.txn_safe_point);
            let gc = safe_point(keyspace.gc_safe_point);
            vec![name, keyspace.id.to_string(), txn, gc]
        });
        text += &table(&columns.map(|name| (name, Align::Left)), rows);
    }

    text += &barriers::show(&state.all_barriers(), Format::Table);
    let transactions = all_transactions(state);
    text += &barriers::show_as("CLIENT WITH OPEN TRANSACTIONS", &transactions, Format::Table);
    text
}

fn all_transactions(state: &GcState) -> Vec<Barrier> {
    let of_keyspaces = state.keyspaces.iter().flat_map(|keyspace| &keyspace.transactions);
    state.transactions.iter().chain(of_keyspaces).cloned().collect()
}

/// Formats one tab-separated name and value per line, and then one line per barrier and keyspace.
fn to_plain(state: &GcState) -> String {
    let fields = [
        ("life_time_ms", state.life_time_ms.unwrap_or(0).to_string()),
        ("txn_safe_point", state.txn_safe_point.to_string()),
        ("gc_safe_point", state.gc_safe_point.to_string()),
        ("last_round", state.last_round.as_ref().map(LastRound::describe).unwrap_or_default()),
        ("held_by", escape(state.held_by.as_deref().unwrap_or_default().as_bytes())),
    ];
    let mut out: String = fields.map(|(name, value)| format!("{name}\t{value}\n")).concat();

    for (kind, list) in
        [("barrier", state.all_barriers()), ("transaction", all_transactions(state))]
    {
        for line in barriers::show(&list, Format::Plain).lines() {
            out += &format!("{kind}\t{line}\n");
        }
    }
    for KeyspaceState { id, txn_safe_point, gc_safe_point, .. } in &state.keyspaces {
        out += &format!("keyspace\t{id}\t{txn_safe_point}\t{gc_safe_point}\n");
    }
    out
}

#[cfg(test)]
mod tests {
    use health::gc::fixture::{DAY, ago, barrier, collecting};
    use serde_json::json;
    use types::TimeStamp;

    use super::*;

    #[test]
    fn status_shows_tidb_and_keyspaces() {
        let state = collecting(json!({
            "life_time_ms": null,
            "used_by_tidb": true,
            "other_collector_seconds_ago": 30,
            "transactions": barrier("tidb-server/a1", DAY),
            "keyspaces": [{
                "id": 7,
                "name": "shop",
                "min_service_gc_safe_point": ago(90),
                "gc_safe_point": 0,
                "service_gc_safe_points": barrier("tinykv-keyspace/7/cdc", 90),
            }],
        }));

        insta::assert_snapshot!(show(&state, Format::Table), @r"
        life time        TiDB's tidb_gc_life_time; gc.life-time does not apply
        txn safe point   462346937958400000 (1d 0h ago)
        GC safe point    462346937958400000 (1d 0h ago)
        held back by     an open transaction or snapshot of tidb-server/a1 (1d 0h old)
        other collector  active 30s ago
        KEYSPACE  ID  TXN SAFE POINT                   GC SAFE POINT
        shop      7   462369563607040000 (1m 30s ago)  0 (never advanced)
        GC BARRIER             SAFE POINT          AGE     EXPIRES IN
        tinykv-keyspace/7/cdc  462369563607040000  1m 30s  9s
        CLIENT WITH OPEN TRANSACTIONS  SAFE POINT          AGE    EXPIRES IN
        tidb-server/a1                 462346937958400000  1d 0h  9s
        ");

        let holder = state.keyspace_holder_below("shop", TimeStamp::MAX).unwrap();
        assert_eq!(holder.barrier().name, "tinykv-keyspace/7/cdc");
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

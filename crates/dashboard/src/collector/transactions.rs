//! Collects the locks, the lock waits and the safe points while the transactions page is open.

use crate::model::{self, Problem};
use health::{
    format::{age, escape},
    gc::{Barrier, GcState, Holder},
};
use types::{TimeStamp, barrier::BarrierName};

use crate::collector::{
    nodes::{CALL_TIMEOUT, Nodes},
    view::problem,
};

/// Asks all stores and the scheduler leader, and returns the result with its gaps. Returns `None` if
/// the scheduler has failed.
pub(crate) async fn gather(
    nodes: &Nodes,
    now_ms: u64,
) -> Option<(model::Transactions, Vec<Problem>)> {
    let topology = nodes.topology()?;
    let monitor = nodes.monitor(CALL_TIMEOUT)?;
    let (locks, gc) = tokio::join!(monitor.locks(None, now_ms), nodes.gc_state(&topology, now_ms));

    let mut transactions = model::Transactions::default();
    transactions.tables.push(locks.holder_table());
    transactions.tables.extend(Some(locks.waiter_table()).filter(|table| !table.rows.is_empty()));
    transactions.waits.extend(locks.waiters.into_iter().map(|waiter| model::Wait {
        waiter_ts: waiter.start_ts,
        holder_ts: waiter.holder_ts,
        key: waiter.key.label,
    }));

    let warnings = locks.warnings.into_iter().map(Problem::new);
    let failures = locks.failures.iter().map(|failure| failure.finding().into());
    let mut gaps: Vec<Problem> = warnings.chain(failures).collect();

    match gc {
        Ok(gc) => add_safe_points(&mut transactions, &gc, now_ms),
        Err(reason) => {
            "The state of garbage collection is unknown.".clone_into(&mut transactions.collector);
            let message = format!("cannot read the safe points: {reason}");
            gaps.push(problem(message, "run `tinykv status` to find the cause"));
        }
    }
    Some((transactions, gaps))
}

fn add_safe_points(transactions: &mut model::Transactions, gc: &GcState, now_ms: u64) {
    let safe_points = [("Txn safe point", gc.txn_safe_point), ("GC safe point", gc.gc_safe_point)];
    transactions.safe_points.extend(safe_points.map(|(name, ts)| model::SafePoint {
        name: name.to_owned(),
        ts,
        at_ms: TimeStamp(ts).physical_ms(),
    }));

    let barriers = gc.barriers.iter().map(Holder::Barrier);
    let holders = barriers.chain(gc.transactions.iter().map(Holder::Transaction)).map(|holder| {
        let Barrier { name, safe_point, expires_in_seconds, .. } = holder.barrier();
        let kind = match holder {
            Holder::Transaction(_) => "open transactions",
            Holder::Barrier(_) if BarrierName::parse(name.as_bytes()).is_backup() => "backup",
            Holder::Barrier(_) => "GC barrier",
        };
        // Another collector's target is unknown, but the txn safe point stops exactly at a barrier.
        let has_stopped_gc = *safe_point > 0 && *safe_point <= gc.txn_safe_point;
        model::SafePointHolder {
            name: escape(name.as_bytes()),
            kind: kind.to_owned(),
            ts: *safe_point,
            at_ms: TimeStamp(*safe_point).physical_ms(),
            expires_ms: expires_in_seconds.map(|seconds| now_ms + seconds * 1000),
            is_blocking: has_stopped_gc || gc.held_by.as_ref() == Some(name),
        }
    });
    transactions.holders.extend(holders);
    transactions.holders.sort_by_key(|holder| holder.ts);

    transactions.collector = describe_collector(gc);
}

/// Describes the collector that advances the safe points.
fn describe_collector(gc: &GcState) -> String {
    if gc.used_by_tidb {
        return "TiDB advances the safe points, as its variable `tidb_gc_life_time` allows."
            .to_owned();
    }

    if let Some(life_time) = gc.life_time() {
        let last_round = match &gc.last_round {
            Some(round) => format!("its last round {}", round.describe()),
            None => "has not run a round under this leader yet".to_owned(),
        };
        return format!(
            "The scheduler keeps the versions of the last {} (`gc.life-time`), and {last_round}.",
            age(life_time.as_secs())
        );
    }

    match gc.other_collector_seconds_ago {
        Some(seconds) => format!(
            "Another collector, such as TiDB, last advanced the safe points {} ago.",
            age(seconds)
        ),
        None => "Nothing advances the safe points automatically, because `gc.life-time` is 0s."
            .to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_holder_behind_the_life_time_is_blocking() {
        let now_ms = 1_000_000;
        let barrier = |name: &str, age_ms: u64| {
            let ts = TimeStamp::compose(now_ms - age_ms, 0);
            json!([{ "service_id": name, "expired_at": i64::MAX, "safe_point": ts.0 }])
        };
        let response = json!({
            "life_time_ms": 60_000,
            "service_gc_safe_points": barrier("tinykv-backup-a", 1_000),
            "transactions": barrier("app", 90_000),
        });
        let mut transactions = model::Transactions::default();
        add_safe_points(&mut transactions, &health::gc::fixture::parse(response, now_ms), now_ms);
        let holders = transactions.holders.iter().map(|holder| (&*holder.kind, holder.is_blocking));
        assert_eq!(holders.collect::<Vec<_>>(), [("open transactions", true), ("backup", false)]);
    }
}

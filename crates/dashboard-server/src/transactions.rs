//! Collects the locks, the lock waits and the safe points while the transactions page is open.

use std::collections::BTreeMap;

use dashboard::model::{self, Problem};
use futures_util::future::join_all;
use health::{
    KeyFormat,
    format::{age, escape},
    gc::{Barrier, GcState, Holder},
};
use proto::internal::{ListTransactionsRequest, LockHolder, StoreTransactions};
use types::{StoreId, TimeStamp, barrier::BarrierName};

use crate::{
    nodes::{Called, Failure, Nodes, call},
    view::problem,
};

const HOLDERS_MAX: usize = 100;
const WAITS_MAX: usize = 200;

/// Asks all stores and the scheduler leader. Returns `None` if the scheduler has failed.
pub(crate) async fn gather(nodes: &Nodes, now_ms: u64) -> Option<model::Transactions> {
    let topology = nodes.topology()?;
    let keys = nodes.key_format()?;

    let mut scans = Vec::new();
    // In a raw cluster, the lock column family may hold user data.
    if !topology.state.txn_ranges().is_empty() {
        for store in topology.live_stores() {
            let request = ListTransactionsRequest { cluster_id: nodes.cluster_id() };
            let scan = call(async move { nodes.store(store)?.list_transactions(request).await });
            scans.push(async move { (store.id, scan.await) });
        }
    }
    let (scans, gc) = tokio::join!(join_all(scans), nodes.gc_state(&topology, now_ms));

    let mut transactions = merge(scans, &keys);
    match gc {
        Ok(gc) => add_safe_points(&mut transactions, &gc, now_ms),
        Err(reason) => {
            "The state of garbage collection is unknown.".clone_into(&mut transactions.collector);
            let message = format!("cannot read the safe points: {reason}");
            transactions.warnings.push(problem(message, "run `tinykv status` to find the cause"));
        }
    }
    Some(transactions)
}

/// Merges the stores' lists. A transaction may hold locks on several stores.
fn merge(
    scans: Vec<(StoreId, Called<StoreTransactions>)>,
    keys: &KeyFormat,
) -> model::Transactions {
    let mut merged = model::Transactions::default();
    let mut holders = BTreeMap::<u64, LockHolder>::new();
    for (store, scan) in scans {
        merged.warnings.extend(warning(store, &scan));
        let Ok(scan) = scan else { continue };

        // A transaction may hold locks on several stores.
        for found in scan.holders {
            let Some(known) = holders.get_mut(&found.start_ts) else {
                holders.insert(found.start_ts, found);
                continue;
            };
            known.locks = known.locks.saturating_add(found.locks);
            known.ttl_ms = known.ttl_ms.max(found.ttl_ms);
            known.has_prewrite |= found.has_prewrite;
            known.first_key = found.first_key.min(known.first_key.clone());
        }

        merged.waits.extend(scan.waits.iter().map(|wait| model::Wait {
            waiter_ts: wait.waiter_ts,
            holder_ts: wait.holder_ts,
            key: keys.request_key(&wait.key),
        }));
    }

    merged.waits.truncate(WAITS_MAX);
    merged.locks.extend(holders.into_values().take(HOLDERS_MAX).map(|holder| {
        let started_ms = TimeStamp(holder.start_ts).physical_ms();
        model::LockHolder {
            start_ts: holder.start_ts,
            started_ms,
            expires_ms: started_ms.saturating_add(holder.ttl_ms),
            kind: if holder.has_prewrite { "prewrite" } else { "pessimistic" }.to_owned(),
            primary: keys.request_key(&holder.primary),
            key: keys.request_key(&holder.first_key),
            locks: usize::try_from(holder.locks).unwrap_or(usize::MAX),
        }
    }));
    merged
}

fn warning(store: StoreId, scan: &Called<StoreTransactions>) -> Option<Problem> {
    match scan {
        Ok(scan) if scan.is_complete => None,
        Ok(StoreTransactions { scanned_locks, .. }) => Some(Problem {
            message: format!("only the first {scanned_locks} locks of store {store} were scanned"),
            remedy: None,
        }),
        Err(Failure::TooOld) => Some(problem(
            format!("store {store} runs an older release, so its locks and lock waits are missing"),
            "upgrade the store",
        )),
        Err(Failure::Failed(reason)) => Some(problem(
            format!("cannot list the locks of store {store}: {reason}"),
            "start the store, or check its log and the network",
        )),
    }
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
        None => {
            "Nothing advances the safe points automatically, because `gc.life-time` is not set."
                .to_owned()
        }
    }
}

#[cfg(test)]
mod tests {
    use client::ClusterState;
    use serde_json::json;
    use types::ApiMode;

    use super::*;

    #[test]
    fn locks_of_one_transaction_are_merged_and_gaps_are_explained() {
        let holder = |ms: u64, key: &'static [u8], ttl_ms| LockHolder {
            start_ts: TimeStamp::compose(ms, 0).0,
            ttl_ms,
            primary: b"x\0\0\0p"[..].into(),
            first_key: key.into(),
            locks: 2,
            has_prewrite: ttl_ms == 9,
        };
        let scan = |holders, is_complete| {
            Ok(StoreTransactions { holders, is_complete, ..StoreTransactions::default() })
        };

        let scans = [
            scan(vec![holder(20, b"x\0\0\0z", 3)], true),
            scan(vec![holder(10, b"x\0\0\0c", 3), holder(20, b"x\0\0\0b", 9)], false),
            Err(Failure::TooOld),
            Err(Failure::Failed("connection refused".to_owned())),
        ];
        let state = ClusterState { api_mode: ApiMode::V2, key_mode: None };
        let keys = KeyFormat { state, keyspaces: [(0, "DEFAULT".to_owned())].into() };

        let merged = merge((1..).map(StoreId).zip(scans).collect(), &keys);
        let locks = merged.locks.iter().map(|l| (l.expires_ms, l.locks, &*l.kind, &*l.key));
        let expected =
            [(13, 2, "pessimistic", "[DEFAULT txn] c"), (29, 4, "prewrite", "[DEFAULT txn] b")];
        assert_eq!(locks.collect::<Vec<_>>(), expected);
        assert_eq!(merged.warnings.len(), 3);
    }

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

//! Merges the stores' lock holders and waiters, and ends a transaction on all stores.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use proto::internal::{EndTransactionRequest, LockHolder, StoreTransactions};
use serde::{Serialize, Serializer};
use types::{Bytes, StoreId, TimeStamp};

use super::{Cell, Monitor, RowExtra, StoreFailure, Table, known};
use crate::{KeyFormat, KeyName, format::age};

const HOLDERS_MAX: usize = 100;
const WAITERS_MAX: usize = 200;
const NEXT_KEYS_MAX: usize = 4;

/// The most passes over all locks to end a transaction. A pass can miss a region whose leader moves.
const PASSES_MAX: usize = 3;

/// The oldest transactions that hold locks, and the transactions that wait for a lock.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Locks {
    /// The holders, oldest first.
    pub holders: Vec<Holder>,
    /// The waiters, those of the oldest holder first.
    pub waiters: Vec<Waiter>,
    /// A message for each limit that has cut the lists.
    pub warnings: Vec<String>,
    /// The stores that the report lacks.
    #[serde(skip)]
    pub failures: Vec<StoreFailure>,
}

/// A transaction that holds locks.
#[derive(Clone, Debug, Serialize)]
pub struct Holder {
    #[serde(serialize_with = "as_string")]
    start_ts: u64,
    age_seconds: u64,
    /// The time until the locks expire without a heartbeat, or `None` if they have expired.
    expires_in_seconds: Option<u64>,
    kind: &'static str,
    client: Option<String>,
    locks: u64,
    waiters: u64,
    /// The first locked key.
    #[serde(flatten)]
    key: KeyName,
    /// Some of the other locked keys.
    next_keys: Vec<KeyName>,
    /// `None` if the caller may not see the key.
    primary: Option<KeyName>,
}

/// A transaction that waits for another one's lock.
#[derive(Clone, Debug, Serialize)]
pub struct Waiter {
    /// The waiter's start timestamp.
    #[serde(serialize_with = "as_string")]
    pub start_ts: u64,
    /// The holder's start timestamp.
    #[serde(serialize_with = "as_string")]
    pub holder_ts: u64,
    /// The locked key.
    #[serde(flatten)]
    pub key: KeyName,
    client: Option<String>,
}

/// The result of ending a transaction.
#[derive(Debug, Default)]
pub struct Ending {
    /// The number of resolved locks.
    pub locks: u64,
    /// The commit timestamp if the transaction had committed, or else 0.
    pub commit_ts: u64,
    /// Whether the transaction is known to be rolled back.
    pub is_rolled_back: bool,
    /// The stores that may still hold its locks.
    pub failures: Vec<StoreFailure>,
}

/// JSON tools round large numbers, and a rounded timestamp can name another transaction.
fn as_string<S: Serializer>(ts: &u64, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(ts)
}

impl Monitor {
    /// Lists the locks in one keyspace or in all. `now_ms` is the time of the TSO.
    pub async fn locks(&self, keyspace: Option<u32>, now_ms: u64) -> Locks {
        // A raw cluster has no locks, and its lock column family may hold user data.
        if self.keys.state.txn_ranges().is_empty() {
            return Locks::default();
        }

        let request = self.request(keyspace);
        let (lists, failures) = self
            .call_all(move |mut store| async move { store.list_transactions(request).await })
            .await;
        Locks { failures, ..Locks::merge(lists, &self.keys, now_ms) }
    }

    /// Rolls a transaction back unless it has committed, and resolves its locks.
    pub async fn end_transaction(&self, start_ts: u64) -> Ending {
        let mut ending = Ending::default();
        for _ in 0..PASSES_MAX {
            let before = ending.locks;
            ending.failures.clear();

            let stores = (0..self.stores.len()).map(|index| self.end_on(index, start_ts));
            for part in join_all(stores).await {
                ending.add(part.locks, part.commit_ts, part.is_rolled_back);
                ending.failures.extend(part.failures);
            }
            if ending.locks == before {
                break;
            }
        }
        ending
    }

    async fn end_on(&self, index: usize, start_ts: u64) -> Ending {
        let mut ending = Ending::default();
        let mut next = Some(Bytes::new());
        while let Some(cursor) = next.take() {
            let request = EndTransactionRequest { cluster_id: self.cluster_id, start_ts, cursor };
            match self.call(index, async |mut store| store.end_transaction(request).await).await {
                Ok(page) => {
                    ending.add(page.locks, page.commit_ts, page.is_rolled_back);
                    next = page.cursor;
                }
                Err(failure) => ending.failures.push(failure),
            }
        }
        ending
    }
}

impl Ending {
    fn add(&mut self, locks: u64, commit_ts: u64, is_rolled_back: bool) {
        self.locks += locks;
        self.commit_ts = self.commit_ts.max(commit_ts);
        self.is_rolled_back |= is_rolled_back;
    }
}

impl Locks {
    fn merge(lists: Vec<(StoreId, StoreTransactions)>, keys: &KeyFormat, now_ms: u64) -> Locks {
        let mut merged = Locks::default();
        let mut holders = BTreeMap::<u64, LockHolder>::new();
        let mut waits = BTreeMap::new();
        for (store, list) in lists {
            if !list.is_complete {
                let count = list.scanned_locks;
                let warning = format!("only the first {count} locks of store {store} were scanned");
                merged.warnings.push(warning);
            }
            waits.extend(list.waits.into_iter().map(|it| ((it.holder_ts, it.waiter_ts), it)));

            // A transaction may hold locks on several stores.
            for found in list.holders {
                let Some(holder) = holders.get_mut(&found.start_ts) else {
                    holders.insert(found.start_ts, found);
                    continue;
                };
                holder.locks = holder.locks.saturating_add(found.locks);
                holder.ttl_ms = holder.ttl_ms.max(found.ttl_ms);
                holder.has_prewrite |= found.has_prewrite;
                holder.next_keys.extend(found.next_keys);
                holder.next_keys.push(found.first_key.clone().max(holder.first_key.clone()));
                holder.next_keys.sort_unstable();
                holder.next_keys.truncate(NEXT_KEYS_MAX);
                holder.first_key = found.first_key.min(holder.first_key.clone());
                if holder.client.is_empty() {
                    holder.client = found.client;
                }
            }
        }

        // The stores have the same limits, so a full list may have been cut there.
        if holders.len() >= HOLDERS_MAX {
            merged.warnings.push(format!("only the {HOLDERS_MAX} oldest lock holders are listed"));
        }
        if waits.len() >= WAITERS_MAX {
            merged.warnings.push(format!("only {WAITERS_MAX} waiters are listed and counted"));
        }

        for (start_ts, holder) in holders.into_iter().take(HOLDERS_MAX) {
            let age_ms = now_ms.saturating_sub(TimeStamp(start_ts).physical_ms());
            merged.holders.push(Holder {
                start_ts,
                age_seconds: age_ms / 1000,
                expires_in_seconds: holder.ttl_ms.checked_sub(age_ms).map(|ms| ms / 1000),
                kind: if holder.has_prewrite { "prewrite" } else { "pessimistic" },
                client: known(holder.client),
                locks: holder.locks,
                waiters: waits.range((start_ts, 0)..=(start_ts, u64::MAX)).count() as u64,
                key: keys.name(&holder.first_key),
                next_keys: holder.next_keys.iter().map(|key| keys.name(key)).collect(),
                primary: (!holder.primary.is_empty()).then(|| keys.name(&holder.primary)),
            });
        }

        merged.waiters.extend(waits.into_values().take(WAITERS_MAX).map(|wait| Waiter {
            start_ts: wait.waiter_ts,
            holder_ts: wait.holder_ts,
            key: keys.name(&wait.key),
            client: known(wait.client),
        }));
        merged
    }

    /// Returns the table of the holders.
    pub fn holder_table(&self) -> Table {
        let row = |it: &Holder| {
            vec![
                Cell::Text(it.start_ts.to_string()),
                Cell::Seconds(it.age_seconds),
                Cell::Text(it.kind.to_owned()),
                Cell::Text(it.expires_in_seconds.map_or_else(|| "expired".to_owned(), age)),
                Cell::Count(it.locks),
                Cell::Count(it.waiters),
                Cell::client(it.client.as_deref()),
                Cell::Key(it.key.label.clone()),
            ]
        };
        let extra = |it: &Holder| RowExtra {
            next_keys: it.next_keys.iter().map(|key| key.label.clone()).collect(),
            omitted_keys: it.locks.saturating_sub(1 + it.next_keys.len() as u64),
            command: format!("tinykv locks end {}", it.start_ts),
        };
        Table {
            id: "locks",
            title: "Oldest locks",
            if_empty: "No transaction holds a lock.",
            columns: &[
                "Transaction",
                "Age",
                "Kind",
                "TTL",
                "Locks",
                "Waiters",
                "Client",
                "First key",
            ],
            name: 7,
            bar: &[],
            rows: self.holders.iter().map(row).collect(),
            extras: self.holders.iter().map(extra).collect(),
            ..Table::default()
        }
    }

    /// Returns the table of the waiters.
    pub fn waiter_table(&self) -> Table {
        let row = |it: &Waiter| {
            vec![
                Cell::Text(it.start_ts.to_string()),
                Cell::Text(it.holder_ts.to_string()),
                Cell::client(it.client.as_deref()),
                Cell::Key(it.key.label.clone()),
            ]
        };
        Table {
            id: "waiters",
            title: "Waiters",
            if_empty: "No transaction is waiting for a lock.",
            columns: &["Transaction", "Waits for", "Client", "Key"],
            name: 3,
            bar: &[],
            rows: self.waiters.iter().map(row).collect(),
            ..Table::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use client::ClusterState;
    use types::ApiMode;

    use super::*;

    #[test]
    fn locks_of_one_transaction_are_merged_and_gaps_are_explained() {
        let holder = |ms: u64, key: &'static [u8], ttl_ms, client: &str| LockHolder {
            start_ts: TimeStamp::compose(ms, 0).0,
            ttl_ms,
            primary: b"x\0\0\0p"[..].into(),
            first_key: key.into(),
            locks: 2,
            has_prewrite: ttl_ms == 9000,
            client: client.to_owned(),
            next_keys: Vec::new(),
        };
        let list = |store, holders, is_complete| {
            (StoreId(store), StoreTransactions { holders, is_complete, ..Default::default() })
        };
        let older = holder(1000, b"x\0\0\0c", 3000, "");
        let lists = vec![
            list(1, vec![holder(2000, b"x\0\0\0z", 3000, "")], true),
            list(2, vec![older, holder(2000, b"x\0\0\0b", 9000, "app:1")], false),
        ];
        let state = ClusterState::new(ApiMode::V2, None);
        let keys = KeyFormat { state, keyspaces: [(0, "DEFAULT".to_owned())].into() };

        let merged = Locks::merge(lists, &keys, 6000);
        let line = |row: &Vec<Cell>| Vec::from_iter(row[1..].iter().map(Cell::text)).join(" ");
        assert_eq!(
            Vec::from_iter(merged.holder_table().rows.iter().map(line)),
            [
                "5s pessimistic expired 2 0 unknown [DEFAULT txn] c",
                "4s prewrite 5s 4 0 app:1 [DEFAULT txn] b"
            ]
        );
        assert_eq!(merged.warnings.len(), 1);
        let extra = &merged.holder_table().extras[1];
        assert_eq!((extra.next_keys.concat().as_str(), extra.omitted_keys), ("[DEFAULT txn] z", 2));
    }
}

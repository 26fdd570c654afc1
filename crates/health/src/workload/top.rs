//! Merges the stores' busiest keys, heaviest clients and slow requests.

use std::{cmp::Reverse, collections::BTreeMap};

use proto::internal::{Load, NamedLoad, StoreProfile};
use serde::Serialize;
use types::{Bytes, StoreId};

use super::{Cell, Monitor, StoreFailure, Table, known};
use crate::{KeyName, format::escape};

/// The load of the last minute, heaviest first, and the latest slow requests.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Top {
    busy_keys: Vec<BusyKey>,
    contended_keys: Vec<ContendedKey>,
    clients: Vec<ClientLoad>,
    slow_requests: Vec<SlowRequest>,
    /// The stores that the report lacks.
    #[serde(skip)]
    pub failures: Vec<StoreFailure>,
}

#[derive(Clone, Debug, Serialize)]
struct BusyKey {
    #[serde(flatten)]
    key: KeyName,
    reads: u64,
    writes: u64,
}

#[derive(Clone, Debug, Serialize)]
struct ContendedKey {
    #[serde(flatten)]
    key: KeyName,
    conflicts: u64,
    lock_waits: u64,
}

#[derive(Clone, Debug, Serialize)]
struct ClientLoad {
    client: String,
    reads: u64,
    writes: u64,
    written_bytes: u64,
    process_us: u64,
    conflicts: u64,
    lock_waits: u64,
}

#[derive(Clone, Debug, Serialize)]
struct SlowRequest {
    age_ms: u64,
    store: u64,
    method: String,
    total_us: u64,
    longest_phase: String,
    client: Option<String>,
    #[serde(flatten)]
    key: KeyName,
}

impl Monitor {
    /// Returns up to `limit` entries of each kind, in one keyspace or in all.
    pub async fn top(&self, keyspace: Option<u32>, limit: usize) -> Top {
        let request = self.request(keyspace);
        let (profiles, failures) =
            self.call_all(move |mut store| async move { store.get_profile(request).await }).await;
        let mut top = Top { failures, ..Top::default() };

        for (key, Load { reads, writes, .. }) in merge(&profiles, |it| &it.busy_keys, limit) {
            top.busy_keys.push(BusyKey { key: self.keys.name(&key), reads, writes });
        }
        for (key, load) in merge(&profiles, |it| &it.contended_keys, limit) {
            let Load { conflicts, lock_waits, .. } = load;
            top.contended_keys.push(ContendedKey {
                key: self.keys.name(&key),
                conflicts,
                lock_waits,
            });
        }
        for (client, load) in merge(&profiles, |it| &it.clients, limit) {
            let Load { reads, writes, conflicts, lock_waits, written_bytes, process_us } = load;
            let client = escape(&client);
            top.clients.push(ClientLoad {
                client,
                reads,
                writes,
                written_bytes,
                process_us,
                conflicts,
                lock_waits,
            });
        }

        for (store, profile) in profiles {
            top.slow_requests.extend(profile.slow_requests.into_iter().map(|slow| SlowRequest {
                age_ms: slow.age_ms,
                store: store.0,
                method: slow.method,
                total_us: slow.total_us,
                longest_phase: slow.longest_phase,
                client: known(slow.client),
                key: slow.key.map(|key| self.keys.name(&key)).unwrap_or_default(),
            }));
        }
        top.slow_requests.sort_by_key(|request| request.age_ms);
        top.slow_requests.truncate(limit);
        top
    }
}

/// Sums one list over all stores, and returns its heaviest entries.
fn merge(
    profiles: &[(StoreId, StoreProfile)],
    list: fn(&StoreProfile) -> &Vec<NamedLoad>,
    limit: usize,
) -> Vec<(Bytes, Load)> {
    let mut totals = BTreeMap::<Bytes, Load>::new();
    for NamedLoad { name, load } in profiles.iter().flat_map(|(_, profile)| list(profile)) {
        *totals.entry(name.clone()).or_default() += load.unwrap_or_default();
    }

    let mut totals = Vec::from_iter(totals);
    totals.sort_by_key(|(_, load)| Reverse(load.weight()));
    totals.truncate(limit);
    totals
}

impl Top {
    /// Returns a table for each list.
    pub fn tables(&self) -> [Table; 4] {
        [self.busy_keys(), self.contended_keys(), self.clients(), self.slow_requests()]
    }

    fn busy_keys(&self) -> Table {
        let row = |it: &BusyKey| {
            vec![Cell::Count(it.reads), Cell::Count(it.writes), Cell::Key(it.key.label.clone())]
        };
        Table {
            id: "busy-keys",
            title: "Busiest keys of the last minute",
            if_empty: "No key was read or written.",
            columns: &["Reads", "Writes", "Key"],
            rows: self.busy_keys.iter().map(row).collect(),
        }
    }

    fn contended_keys(&self) -> Table {
        let row = |it: &ContendedKey| {
            let key = Cell::Key(it.key.label.clone());
            vec![Cell::Count(it.conflicts), Cell::Count(it.lock_waits), key]
        };
        Table {
            id: "contended-keys",
            title: "Most contended keys of the last minute",
            if_empty: "No request met a conflict or a lock.",
            columns: &["Conflicts", "Lock waits", "Key"],
            rows: self.contended_keys.iter().map(row).collect(),
        }
    }

    fn clients(&self) -> Table {
        let row = |it: &ClientLoad| {
            vec![
                Cell::Count(it.reads),
                Cell::Count(it.writes),
                Cell::Bytes(it.written_bytes),
                Cell::Micros(it.process_us),
                Cell::Count(it.conflicts),
                Cell::Count(it.lock_waits),
                Cell::Text(it.client.clone()),
            ]
        };
        Table {
            id: "clients",
            title: "Heaviest clients of the last minute",
            if_empty: "There are no clients to show.",
            columns: &[
                "Reads",
                "Writes",
                "Written",
                "Processing",
                "Conflicts",
                "Lock waits",
                "Client",
            ],
            rows: self.clients.iter().map(row).collect(),
        }
    }

    fn slow_requests(&self) -> Table {
        let row = |it: &SlowRequest| {
            vec![
                Cell::Seconds(it.age_ms / 1000),
                Cell::Count(it.store),
                Cell::Text(it.method.clone()),
                Cell::Micros(it.total_us),
                Cell::Text(it.longest_phase.clone()),
                Cell::client(it.client.as_deref()),
                Cell::Key(it.key.label.clone()),
            ]
        };
        Table {
            id: "slow-requests",
            title: "Latest slow requests",
            if_empty: "No request has reached `log.slow-threshold`.",
            columns: &["Age", "Store", "Method", "Time", "Longest phase", "Client", "First key"],
            rows: self.slow_requests.iter().map(row).collect(),
        }
    }
}

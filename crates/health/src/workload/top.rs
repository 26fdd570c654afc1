//! Merges the stores' busiest keys, costliest reads, heaviest clients and slow requests.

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
    costly_reads: Vec<CostlyRead>,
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
    /// The connection that uses the key most.
    client: Option<String>,
}

#[derive(Clone, Debug, Serialize)]
struct ContendedKey {
    #[serde(flatten)]
    key: KeyName,
    conflicts: u64,
    lock_waits: u64,
}

#[derive(Clone, Debug, Serialize)]
struct CostlyRead {
    #[serde(flatten)]
    key: KeyName,
    reads: u64,
    read_bytes: u64,
    process_us: u64,
    /// The connection whose reads cost most.
    client: Option<String>,
}

/// The connections of one host that have the same keyspace and resource group.
#[derive(Clone, Debug, Serialize)]
struct ClientLoad {
    /// The host, with the keyspace and the resource group.
    host: String,
    /// The heaviest connection.
    client: String,
    connections: u64,
    read_bytes: u64,
    reads: u64,
    writes: u64,
    written_bytes: u64,
    process_us: u64,
    conflicts: u64,
    lock_waits: u64,
}

/// The latest of the slow requests that have the same method, key and host.
#[derive(Clone, Debug, Serialize)]
struct SlowRequest {
    count: u64,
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
            let client = heaviest_client(&profiles, |it| &it.busy_keys, &key);
            top.busy_keys.push(BusyKey { key: self.keys.name(&key), reads, writes, client });
        }
        for (key, load) in merge(&profiles, |it| &it.contended_keys, limit) {
            let Load { conflicts, lock_waits, .. } = load;
            top.contended_keys.push(ContendedKey {
                key: self.keys.name(&key),
                conflicts,
                lock_waits,
            });
        }
        for (key, load) in merge(&profiles, |it| &it.costly_reads, limit) {
            let Load { reads, read_bytes, process_us, .. } = load;
            let client = heaviest_client(&profiles, |it| &it.costly_reads, &key);
            let key = self.keys.name(&key);
            top.costly_reads.push(CostlyRead { key, reads, read_bytes, process_us, client });
        }
        top.clients = group_connections(merge(&profiles, |it| &it.clients, usize::MAX));
        top.clients.truncate(limit);

        let mut slow_requests = Vec::new();
        for (store, profile) in profiles {
            slow_requests.extend(profile.slow_requests.into_iter().map(|slow| SlowRequest {
                count: 1,
                age_ms: slow.age_ms,
                store: store.0,
                method: slow.method,
                total_us: slow.total_us,
                longest_phase: slow.longest_phase,
                client: known(slow.client),
                key: slow.key.map(|key| self.keys.name(&key)).unwrap_or_default(),
            }));
        }
        top.slow_requests = fold_repeats(slow_requests);
        top.slow_requests.truncate(limit);
        top
    }
}

/// Removes the port from a client's description, such as `10.0.0.1:5000 in keyspace 7`.
fn without_port(client: &str) -> (&str, &str) {
    let (address, tenant) = client.split_once(' ').unwrap_or((client, ""));
    (address.rsplit_once(':').map_or(address, |(host, _)| host), tenant)
}

/// Describes the host of a connection, such as `10.0.0.1 in keyspace 7`.
fn host_of(client: &str) -> String {
    let (host, tenant) = without_port(client);
    format!("{host} {tenant}").trim_end().to_owned()
}

/// Sums the connections of each client. The input and the result are ordered heaviest first.
fn group_connections(connections: Vec<(Bytes, Load)>) -> Vec<ClientLoad> {
    let connections = Vec::from_iter(connections.iter().map(|(name, load)| (escape(name), *load)));
    let mut groups = BTreeMap::new();
    for (client, load) in &connections {
        let (_, count, total) =
            groups.entry(without_port(client)).or_insert((client, 0, Load::default()));
        *count += 1;
        *total += *load;
    }

    let mut groups = Vec::from_iter(groups.into_values());
    groups.sort_by_key(|(_, _, load)| Reverse(load.weight()));
    let describe = |(client, connections, load): (&String, u64, Load)| ClientLoad {
        host: host_of(client),
        client: client.clone(),
        connections,
        reads: load.reads,
        writes: load.writes,
        read_bytes: load.read_bytes,
        written_bytes: load.written_bytes,
        process_us: load.process_us,
        conflicts: load.conflicts,
        lock_waits: load.lock_waits,
    };
    groups.into_iter().map(describe).collect()
}

/// Keeps the latest request of each kind, so that the retries of one statement fill only one row.
fn fold_repeats(mut requests: Vec<SlowRequest>) -> Vec<SlowRequest> {
    requests.sort_by_key(|request| request.age_ms);

    let mut folded: Vec<SlowRequest> = Vec::new();
    for request in requests {
        let host = request.client.as_deref().map(without_port);
        let is_repeat = |it: &SlowRequest| {
            it.method == request.method
                && it.key == request.key
                && it.client.as_deref().map(without_port) == host
        };
        match folded.iter().position(is_repeat) {
            Some(index) => folded[index].count += 1,
            None => folded.push(request),
        }
    }
    folded
}

/// Sums one list over all stores, and returns its heaviest entries.
fn merge(
    profiles: &[(StoreId, StoreProfile)],
    list: fn(&StoreProfile) -> &Vec<NamedLoad>,
    limit: usize,
) -> Vec<(Bytes, Load)> {
    let mut totals = BTreeMap::<Bytes, Load>::new();
    for NamedLoad { name, load, .. } in profiles.iter().flat_map(|(_, profile)| list(profile)) {
        *totals.entry(name.clone()).or_default() += load.unwrap_or_default();
    }

    let mut totals = Vec::from_iter(totals);
    totals.sort_by_key(|(_, load)| Reverse(load.weight()));
    totals.truncate(limit);
    totals
}

/// Returns the heaviest client of `key` on the store that has most of the key's load.
fn heaviest_client(
    profiles: &[(StoreId, StoreProfile)],
    list: fn(&StoreProfile) -> &Vec<NamedLoad>,
    key: &Bytes,
) -> Option<String> {
    let entries = profiles.iter().flat_map(|(_, it)| list(it)).filter(|it| it.name == key);
    known(entries.max_by_key(|it| it.load.unwrap_or_default().weight())?.client.clone())
}

impl Top {
    /// Returns a table for each list.
    pub fn tables(&self) -> [Table; 5] {
        [
            self.busy_keys(),
            self.contended_keys(),
            self.costly_reads(),
            self.clients(),
            self.slow_requests(),
        ]
    }

    fn busy_keys(&self) -> Table {
        let row = |it: &BusyKey| {
            vec![
                Cell::Count(it.reads),
                Cell::Count(it.writes),
                Cell::Key(it.key.label.clone()),
                Cell::client(it.client.as_deref()),
            ]
        };
        Table {
            id: "busy-keys",
            title: "Busiest keys of the last minute",
            if_empty: "No key was read or written.",
            columns: &["Reads", "Writes", "Key", "Heaviest client"],
            name: 2,
            bar: &[0, 1],
            rows: self.busy_keys.iter().map(row).collect(),
            ..Table::default()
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
            name: 2,
            bar: &[0, 1],
            rows: self.contended_keys.iter().map(row).collect(),
            ..Table::default()
        }
    }

    fn costly_reads(&self) -> Table {
        let row = |it: &CostlyRead| {
            vec![
                Cell::Count(it.reads),
                Cell::Bytes(it.read_bytes),
                Cell::Micros(it.process_us),
                Cell::Key(it.key.label.clone()),
                Cell::client(it.client.as_deref()),
            ]
        };
        Table {
            id: "costly-reads",
            title: "Costliest reads of the last minute",
            if_empty: "No key was read.",
            columns: &["Reads", "Returned", "Processing", "Key or prefix", "Heaviest client"],
            name: 3,
            bar: &[],
            rows: self.costly_reads.iter().map(row).collect(),
            ..Table::default()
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
                Cell::Bytes(it.read_bytes),
                Cell::Count(it.connections),
                Cell::Text(it.host.clone()),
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
                "Heaviest connection",
                "Returned",
                "Connections",
                "Host",
            ],
            name: 9,
            bar: &[0, 1],
            rows: self.clients.iter().map(row).collect(),
            ..Table::default()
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
                Cell::Count(it.count),
            ]
        };
        Table {
            id: "slow-requests",
            title: "Latest slow requests",
            if_empty: "No request has reached `log.slow-threshold`.",
            columns: &[
                "Age",
                "Store",
                "Method",
                "Time",
                "Longest phase",
                "Client",
                "First key",
                "Count",
            ],
            name: 6,
            bar: &[],
            rows: self.slow_requests.iter().map(row).collect(),
            ..Table::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_of_a_client_share_a_row() {
        let connections =
            [("[::1]:1", 5), ("10.0.0.1:1", 4), ("10.0.0.1:2", 3), ("10.0.0.1:3 in keyspace 7", 2)];
        let load = |(name, reads)| (Bytes::from(name), Load { reads, ..Load::default() });

        let groups = group_connections(connections.map(load).into());
        assert_eq!(
            Vec::from_iter(groups.iter().map(|it| (&it.client[..], it.connections, it.reads))),
            [("10.0.0.1:1", 2, 7), ("[::1]:1", 1, 5), ("10.0.0.1:3 in keyspace 7", 1, 2)]
        );
        let hosts = groups.iter().map(|it| &it.host);
        assert!(hosts.eq(["10.0.0.1", "[::1]", "10.0.0.1 in keyspace 7"]));
    }
}

//! Sums the space of key prefixes, one page at a time.
//!
//! Each page is requested from all stores, and only the region's leader serves it. The scan thus
//! needs no routing table, and counts each key once while regions split, merge and move.

use std::{cmp::Reverse, collections::BTreeMap, ops::AddAssign, time::Duration};

use client::KeyLayout;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use proto::internal::{MeasureSpaceRequest, PrefixSpace, SpaceCursor, SpacePage};
use serde::Serialize;
use tokio::time::{Instant, sleep};
use types::{ApiMode, Bytes, Code, KeyMode};

use super::{Cell, Monitor, Table};
use crate::{Finding, KeyFormat, KeyName};

/// A scan that has more prefixes folds the smaller half into "other".
const PREFIXES_MAX: usize = 4096;

/// The pause while no store serves a page.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// A scan in progress.
#[derive(Clone, Debug, Default)]
pub struct SpaceScan {
    /// The request key prefixes that remain. The cursor is in the last one.
    remaining: Vec<Bytes>,
    cursor: Option<SpaceCursor>,
    prefixes: BTreeMap<Bytes, Space>,
    other: Space,
    total: Space,
}

/// The largest prefixes that a scan has found.
#[derive(Clone, Debug, Default, Serialize)]
pub struct SpaceReport {
    prefixes: Vec<Prefix>,
    other: Space,
    total: Space,
}

#[derive(Clone, Debug, Serialize)]
struct Prefix {
    #[serde(flatten)]
    name: KeyName,
    #[serde(flatten)]
    space: Space,
}

#[derive(Clone, Copy, Debug, Default, Serialize)]
struct Space {
    live_keys: u64,
    live_bytes: u64,
    old_versions: u64,
    old_bytes: u64,
}

impl SpaceScan {
    /// Starts a scan of the keys with `prefix`, which is a user key or a prefix from a report.
    ///
    /// A user key covers raw and transactional keys. Without a keyspace, the empty prefix covers
    /// the cluster, and any other one the default keyspace.
    ///
    /// # Errors
    /// Returns the reason if `prefix` has an invalid escape sequence.
    pub fn new(keys: &KeyFormat, keyspace: Option<u32>, prefix: &str) -> Result<SpaceScan, String> {
        let (keyspace_prefix, prefix) = keys.parse_prefix(prefix)?;
        let scan = |remaining| Ok(SpaceScan { remaining, ..SpaceScan::default() });
        if let Some(keyspace_prefix) = keyspace_prefix {
            return scan(vec![[keyspace_prefix, prefix].concat().into()]);
        }
        if keys.state.api_mode != ApiMode::V2 || (keyspace.is_none() && prefix.is_empty()) {
            return scan(vec![prefix]);
        }

        let id = keyspace.unwrap_or(client::key_mode::DEFAULT_KEYSPACE);
        let request_key = |mode| KeyLayout::in_keyspace(mode, id).request_key(prefix.clone());
        let mut remaining = vec![request_key(KeyMode::Raw), request_key(KeyMode::Txn)];

        // By default, TiDB's tables are outside all keyspaces.
        if keyspace.is_none() && prefix.starts_with(b"t\x80") {
            remaining.push(prefix);
        }
        scan(remaining)
    }

    /// Returns whether all keys have been scanned.
    pub fn is_complete(&self) -> bool {
        self.remaining.is_empty()
    }

    /// Returns the size of the records that have been scanned.
    pub fn bytes(&self) -> u64 {
        self.total.bytes()
    }

    /// Scans one page.
    ///
    /// # Errors
    /// Fails if the caller may not read the keys, or if no store serves the page within the timeout.
    pub async fn advance(&mut self, monitor: &Monitor) -> Result<(), (Code, Finding)> {
        let Some(prefix) = self.remaining.last().cloned() else { return Ok(()) };
        let cursor = self.cursor.clone();
        let request = MeasureSpaceRequest { cluster_id: monitor.cluster_id, prefix, cursor };

        let deadline = Instant::now() + monitor.timeout;
        loop {
            match monitor.space_page(&request).await {
                Ok(page) => {
                    self.add(page);
                    return Ok(());
                }
                Err((Code::StoreUnreachable, _)) if Instant::now() < deadline => {
                    sleep(RETRY_PAUSE).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    fn add(&mut self, page: SpacePage) {
        for PrefixSpace { prefix, live_keys, live_bytes, old_versions, old_bytes } in page.prefixes
        {
            let space = Space { live_keys, live_bytes, old_versions, old_bytes };
            // The copy lets the response's buffer go.
            *self.prefixes.entry(Bytes::copy_from_slice(&prefix)).or_default() += space;
            self.total += space;
        }
        if self.prefixes.len() > PREFIXES_MAX {
            let (largest, other) = self.largest(PREFIXES_MAX / 2);
            self.prefixes = largest.into_iter().collect();
            self.other = other;
        }

        self.cursor = page.cursor;
        if self.cursor.is_none() {
            self.remaining.pop();
        }
    }

    /// Returns the `limit` largest prefixes, and the sum of all others.
    fn largest(&self, limit: usize) -> (Vec<(Bytes, Space)>, Space) {
        let mut largest = Vec::from_iter(self.prefixes.clone());
        largest.sort_by_key(|(_, space)| Reverse(space.bytes()));

        let mut other = self.other;
        for (_, space) in largest.drain(limit.min(largest.len())..) {
            other += space;
        }
        (largest, other)
    }

    /// Returns the `limit` largest prefixes so far.
    pub fn report(&self, keys: &KeyFormat, limit: usize) -> SpaceReport {
        let (largest, other) = self.largest(limit);
        let prefixes =
            largest.into_iter().map(|(key, space)| Prefix { name: keys.prefix_name(&key), space });
        SpaceReport { prefixes: prefixes.collect(), other, total: self.total }
    }
}

impl Monitor {
    async fn space_page(
        &self,
        request: &MeasureSpaceRequest,
    ) -> Result<SpacePage, (Code, Finding)> {
        let mut calls = FuturesUnordered::new();
        for index in 0..self.stores.len() {
            let request = request.clone();
            calls.push(
                self.call(index, |mut store| async move { store.measure_space(request).await }),
            );
        }

        let finding =
            Finding::new("a region has no leader", "run `tinykv status` to find the cause");
        let mut error = (Code::StoreUnreachable, finding);
        while let Some(result) = calls.next().await {
            match result {
                Ok(page) => return Ok(page),
                Err(failure) if failure.status.code() == tonic::Code::NotFound => {}
                Err(failure) => error = (failure.code(), failure.finding()),
            }
        }
        Err(error)
    }
}

impl SpaceReport {
    /// Returns the table of the prefixes, with rows for the others and for the total.
    pub fn table(&self) -> Table {
        let row = |it: &Prefix| it.space.row(Cell::Prefix(it.name.label.clone()));
        let mut rows: Vec<_> = self.prefixes.iter().map(row).collect();
        for (name, space) in [("(other)", self.other), ("(total)", self.total)] {
            if space.bytes() > 0 {
                rows.push(space.row(Cell::Text(name.to_owned())));
            }
        }

        Table {
            id: "space",
            title: "Space by prefix, for one replica before compression",
            if_empty: "No keys were found.",
            columns: &["Size", "Live", "Old", "Keys", "Old versions", "Prefix"],
            name: 5,
            bar: &[0],
            rows,
            ..Table::default()
        }
    }
}

impl Space {
    fn bytes(&self) -> u64 {
        self.live_bytes + self.old_bytes
    }

    fn row(&self, name: Cell) -> Vec<Cell> {
        vec![
            Cell::Bytes(self.bytes()),
            Cell::Bytes(self.live_bytes),
            Cell::Bytes(self.old_bytes),
            Cell::Count(self.live_keys),
            Cell::Count(self.old_versions),
            name,
        ]
    }
}

impl AddAssign for Space {
    fn add_assign(&mut self, other: Space) {
        self.live_keys += other.live_keys;
        self.live_bytes += other.live_bytes;
        self.old_versions += other.old_versions;
        self.old_bytes += other.old_bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_prefixes_keep_the_largest_one_and_the_total() {
        let mut scan = SpaceScan::default();
        for number in 0..20_000 {
            let live_bytes = if number == 7 { 1001 } else { 1 };
            let prefix = number.to_string().into();
            let prefixes = vec![PrefixSpace { prefix, live_bytes, ..PrefixSpace::default() }];
            scan.add(SpacePage { prefixes, cursor: Some(SpaceCursor::default()) });
            assert!(scan.prefixes.len() <= PREFIXES_MAX);
        }

        let (largest, other) = scan.largest(1);
        assert_eq!(largest[0].0, "7");
        assert_eq!(other.bytes(), 19_999);
        assert_eq!(scan.bytes(), 21_000);
    }
}

//! Turns raw writes into per-region commands, for a caller that does not route by region.
//!
//! `shell/local.rs` proposes the commands as one atomic write.

use std::sync::Arc;

use types::{ApiMode, Bytes, Cf, KeyRange, Modify, Region};

use crate::{
    KvPair, Result,
    command::{Command, key_of},
    layout::Layout,
    raw::{Checks, Routed, check_ttl, check_value},
};

/// The size at which a region's changes continue in another command. A command therefore holds at
/// most this many bytes or a single pair, and fits in a Raft entry.
const COMMAND_BYTES: usize = 2 << 20;

/// The encoded size of a change without its key and value (`entry.rs`).
const CHANGE_HEADER_BYTES: usize = 10;

/// A change to one raw key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RawChange {
    /// Sets the key's value.
    Put {
        /// The user value.
        value: Bytes,
        /// The TTL in seconds, or 0 if the key never expires.
        ttl_s: u64,
    },
    /// Deletes the key.
    Delete,
}

impl RawChange {
    /// Checks that a store in API mode `api` accepts this change to `key`.
    ///
    /// # Errors
    ///
    /// Returns an error if the key, the value or the TTL is invalid.
    pub fn check(&self, api: ApiMode, key: &[u8]) -> Result<()> {
        Layout::new(api).check_key(key)?;
        match self {
            RawChange::Put { value, ttl_s } => check_value(value).and(check_ttl(api, *ttl_s)),
            RawChange::Delete => Ok(()),
        }
    }

    /// Returns the value that the key has after the change.
    pub fn value(&self) -> Option<&Bytes> {
        match self {
            RawChange::Put { value, .. } => Some(value),
            RawChange::Delete => None,
        }
    }
}

impl Checks {
    /// Validates a change, and converts it to its stored encoding.
    pub(crate) fn stored_change(
        &self,
        key: Bytes,
        change: RawChange,
        now_ms: u64,
    ) -> Result<Modify> {
        let cf = Cf::Default;
        Ok(match change {
            RawChange::Put { value, ttl_s } => {
                let (key, value) = self.stored_pair(KvPair { key, value }, ttl_s, now_ms)?;
                Modify::Put { cf, key, value }
            }
            RawChange::Delete => Modify::Delete { cf, key: self.layout.stored_bytes(key)? },
        })
    }

    /// Divides a write into commands that are ordered by region. Each region deletes its parts of
    /// `ranges` before it applies `changes`. Returns `None` if a key has no region.
    pub(crate) fn route_write(
        &self,
        ranges: &[KeyRange],
        changes: &[Modify],
    ) -> Option<Vec<Routed>> {
        let mut commands = Vec::new();
        for range in ranges {
            commands.extend(self.route_range_deletion(range)?);
        }
        commands.extend(self.route_changes(changes)?);

        // The store checks Raft's limits once per run of commands, so a region must have one run.
        commands.sort_by(|a, b| a.region.range.start.cmp(&b.region.range.start));
        Some(commands)
    }

    /// Divides puts and deletes, which must be sorted by key, into commands in key order. Returns
    /// `None` if a key has no region, which happens briefly during a split or merge.
    fn route_changes(&self, changes: &[Modify]) -> Option<Vec<Routed>> {
        let mut commands: Vec<Routed> = Vec::new();
        let mut rest = changes;
        while let Some(first) = rest.first() {
            let region = match commands.last() {
                Some(last) if last.region.range.contains(key_of(first)) => Arc::clone(&last.region),
                _ => self.regions.at(key_of(first))?,
            };

            // Take the first change, and all following changes that fit and are in its region.
            let mut bytes = CHANGE_HEADER_BYTES + first.size();
            let mut count = 1;
            for change in &rest[1..] {
                bytes += CHANGE_HEADER_BYTES + change.size();
                if bytes > COMMAND_BYTES || !region.range.contains(key_of(change)) {
                    break;
                }
                count += 1;
            }
            let (taken, later) = rest.split_at(count);

            let command = match taken {
                [change] => Command::Change(change.clone()),
                changes => Command::Changes(changes.to_vec()),
            };
            commands.push(Routed::new(region, command, false));
            rest = later;
        }
        Some(commands)
    }

    /// Divides the deletion of a range of stored keys into one command per region. Returns `None`
    /// if a key has no region.
    fn route_range_deletion(&self, range: &KeyRange) -> Option<Vec<Routed>> {
        let mut commands = Vec::new();
        let mut rest = range.clone();
        loop {
            let region: Arc<Region> = self.regions.at(&rest.start)?;
            let range = region.range.intersect(&rest);
            let is_last = range.end == rest.end;
            rest.start = range.end.clone();

            let command = Command::Change(Modify::DeleteRange { cf: Cf::Default, range });
            commands.push(Routed::new(region, command, false));
            if is_last {
                return Some(commands);
            }
        }
    }
}

//! Reads the current state of changed raw keys. Raw keys have no history, so a scan returns all keys.
//!
//! The log does not name the keys of a deleted range. A page resets that range instead, and has the
//! keys that it holds now. All values of a page are from one snapshot, so their order is irrelevant.

use std::collections::BTreeSet;

use types::{
    Bytes, Cf, KeyRange, Modify,
    changes::{Change, Digest, Page, Position},
    key::RangeSet,
    limits,
    marks::mutant,
};

use super::{
    PageReader,
    lineage::Path,
    log::{Stop, Visit},
};
use crate::{command::Command, value};

/// The work of the scans for one page.
#[derive(Default)]
struct Scanned {
    bytes: usize,
    records: usize,
}

impl PageReader<'_> {
    /// Returns `None` if the poll needs a scan.
    pub(super) fn raw_from_log(&mut self, path: &Path) -> txn::Result<Option<Page>> {
        let page_bytes = self.budget.limits.page_bytes;
        let mut page = self.empty_page();
        let mut seen = BTreeSet::new();
        let mut deleted = RangeSet::default();
        let mut bytes = 0;
        let stop = self.visit_log(path, |reader, _, command| {
            let (keys, ranges) = reader.touched(command);
            for range in ranges {
                if !reader.poll.accepts_resets {
                    return Ok(Visit::NeedsScan);
                }
                bytes += Change::OVERHEAD_BYTES + range.start.len() + range.end.len();
                deleted.add(range);
            }

            for (cf, key) in keys {
                // The copy does not keep the whole entry in memory.
                let key = Bytes::copy_from_slice(&key);
                if !seen.insert((cf, key.clone())) {
                    continue;
                }
                // A page ends between entries, but the keys of one entry can have any values now.
                if bytes > page_bytes + limits::ENTRY_BYTES_MAX {
                    return Ok(Visit::NeedsScan);
                }

                let stored = reader.snapshot.get(cf.into(), &key)?;
                let change = reader.raw_change(cf, key, stored)?;
                bytes += change.size();
                page.changes.push(change);
            }
            Ok(if bytes >= page_bytes { Visit::Full } else { Visit::Continue })
        })?;

        let page = match stop {
            Stop::AtEnd => page,
            Stop::Full(index) => {
                let position = Position { index, ..self.applied };
                Page { until: self.poll.since, has_more: true, position, ..page }
            }
            Stop::NeedsScan => return Ok(None),
        };
        Ok(self.add_resets(page, deleted)?)
    }

    /// Adds the `deleted` ranges and their contents. Returns `None` if the contents exceed a page.
    fn add_resets(&mut self, mut page: Page, deleted: RangeSet) -> engine::Result<Option<Page>> {
        let mut contents = self.empty_page();
        let mut used = Scanned::default();
        let mut resets = RangeSet::default();
        for stored in deleted.into_ranges() {
            self.scan_range(&stored, &mut contents, &mut used)?;
            // A range that was clamped to a region can have a bound that is not a key.
            let bounds = [stored.start, stored.end].map(|bound| self.layout.user_key(bound));
            let [Some(start), Some(end)] = bounds else { return Ok(None) };
            resets.add(KeyRange { start, end });
        }
        self.budget.used.scanned_records += used.records as u64;

        page.changes.retain(|change| !resets.contains(&change.key));
        page.changes.append(&mut contents.changes);
        page.resets = resets.into_ranges();
        Ok(contents.next_key.is_none().then_some(page))
    }

    /// Fills `page` with the first keys of the range in all column families. Returns the number of
    /// records read.
    pub(super) fn scan_raw(&self, page: &mut Page) -> engine::Result<usize> {
        let mut used = Scanned::default();
        self.scan_range(self.stored, page, &mut used)?;
        page.scanned = Some(Digest::default());
        Ok(used.records)
    }

    /// Appends the keys of `stored` to `page`. Sets `next_key` if `used` reaches a limit first.
    fn scan_range(
        &self,
        stored: &KeyRange,
        page: &mut Page,
        used: &mut Scanned,
    ) -> engine::Result<()> {
        let mut families = Vec::new();
        for cf in Cf::ALL {
            let mut pairs = self.snapshot.scan(cf.into(), stored)?;
            pairs.seek_to_first()?;
            families.push((cf, pairs));
        }

        let limits = self.budget.limits;
        loop {
            families.retain(|(_, pairs)| pairs.valid());
            let Some((key, cf)) = families.iter().map(|(cf, pairs)| (pairs.key_bytes(), *cf)).min()
            else {
                return Ok(());
            };
            if used.bytes >= limits.page_bytes || used.records >= limits.scan_records {
                page.next_key = Some(self.raw_user_key(cf, key)?);
                return Ok(());
            }

            for (cf, pairs) in families.iter_mut().filter(|(_, pairs)| pairs.key() == key) {
                let change = self.raw_change(*cf, key.clone(), Some(pairs.value_bytes()))?;
                used.bytes += change.size();
                used.records += 1;
                if change.value.is_some() {
                    page.changes.push(change);
                }
                pairs.next()?;
            }
        }
    }

    /// Returns the polled keys that `command` may have changed, and the ranges that it deletes.
    fn touched(&self, command: Command) -> (Vec<(Cf, Bytes)>, Vec<KeyRange>) {
        let (mut keys, changes) = match command {
            Command::Change(change) => (Vec::new(), vec![change]),
            Command::Changes(changes) => (Vec::new(), changes),
            Command::CompareAndSwap(swap) => (vec![(swap.cf, swap.key)], Vec::new()),
            Command::RemoveExpired { keys, .. } => (keys, Vec::new()),
            Command::Destroyed(range) => return (Vec::new(), vec![range.intersect(self.stored)]),
            Command::Gc { .. } | Command::Check { .. } => (Vec::new(), Vec::new()),
        };

        let mut ranges = Vec::new();
        for change in changes {
            match change {
                Modify::Put { cf, key, .. } | Modify::Delete { cf, key } => keys.push((cf, key)),
                Modify::DeleteRange { range, .. } => {
                    if self.overlaps(&range) && !mutant!("feed_ignores_range_deletion") {
                        ranges.push(range.intersect(self.stored));
                    }
                }
            }
        }
        keys.retain(|(_, key)| self.stored.contains(key));
        (keys, ranges)
    }

    /// Decodes a stored pair. An expired key counts as deleted.
    fn raw_change(&self, cf: Cf, key: Bytes, stored: Option<Bytes>) -> engine::Result<Change> {
        let mut change = Change::new(self.raw_user_key(cf, key.clone())?, None);
        change.cf = cf;
        if let Some(stored) = stored {
            let parts = value::decode(self.layout.api(), &stored)
                .map_err(|error| value::corruption_error(cf, &key, error))?;
            if !parts.is_expired(self.now_ms) {
                change.value = Some(stored.slice(..parts.len));
                change.expire_at_ms = parts.expire_at_ms;
            }
        }
        self.snapshot.add_response_bytes(change.size())?;
        Ok(change)
    }

    fn raw_user_key(&self, cf: Cf, stored: Bytes) -> engine::Result<Bytes> {
        let key = self.layout.user_key(stored.clone());
        key.ok_or_else(|| value::corruption_error(cf, &stored, "invalid memcomparable key"))
    }
}

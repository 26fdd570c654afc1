//! Reads the current state of changed raw keys. Raw keys have no history, so a scan returns all keys.

use std::collections::BTreeSet;

use types::{
    Bytes, Cf, Modify,
    changes::{Change, Digest, Page, Position},
    limits,
    marks::mutant,
};

use super::{
    PageReader,
    log::{Stop, Visit},
};
use crate::{command::Command, value};

impl PageReader<'_> {
    /// Returns `None` if the poll needs a scan.
    pub(super) fn raw_from_log(&mut self, position: Position) -> txn::Result<Option<Page>> {
        let page_bytes = self.budget.limits.page_bytes;
        let mut page = self.empty_page();
        let mut seen = BTreeSet::new();
        let mut bytes = 0;
        let stop = self.visit_log(position, |reader, _, command| {
            let Some(keys) = reader.touched_keys(command) else { return Ok(Visit::NeedsScan) };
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

        Ok(match stop {
            Stop::AtEnd => Some(page),
            Stop::Full(position) => {
                Some(Page { until: self.poll.since, has_more: true, position, ..page })
            }
            Stop::NeedsScan => None,
        })
    }

    /// Fills `page` with the first keys of the range in all column families. Returns the number of
    /// records read.
    pub(super) fn scan_raw(&self, page: &mut Page) -> engine::Result<usize> {
        let mut families = Vec::new();
        for cf in Cf::ALL {
            let mut pairs = self.snapshot.scan(cf.into(), self.stored)?;
            pairs.seek_to_first()?;
            families.push((cf, pairs));
        }
        page.scanned = Some(Digest::default());

        let limits = self.budget.limits;
        let mut bytes = 0;
        let mut records = 0;
        loop {
            families.retain(|(_, pairs)| pairs.valid());
            let Some((key, cf)) = families.iter().map(|(cf, pairs)| (pairs.key_bytes(), *cf)).min()
            else {
                return Ok(records);
            };
            if bytes >= limits.page_bytes || records >= limits.scan_records {
                page.next_key = Some(self.raw_user_key(cf, key)?);
                return Ok(records);
            }

            for (cf, pairs) in families.iter_mut().filter(|(_, pairs)| pairs.key() == key) {
                let change = self.raw_change(*cf, key.clone(), Some(pairs.value_bytes()))?;
                bytes += change.size();
                records += 1;
                if change.value.is_some() {
                    page.changes.push(change);
                }
                pairs.next()?;
            }
        }
    }

    /// Returns the polled keys that `command` may have changed, or `None` if it deletes a range.
    fn touched_keys(&self, command: Command) -> Option<Vec<(Cf, Bytes)>> {
        let (mut keys, changes) = match command {
            Command::Change(change) => (Vec::new(), vec![change]),
            Command::Changes(changes) => (Vec::new(), changes),
            Command::CompareAndSwap(swap) => (vec![(swap.cf, swap.key)], Vec::new()),
            Command::RemoveExpired { keys, .. } => (keys, Vec::new()),
            Command::Gc { .. } | Command::Check { .. } => return Some(Vec::new()),
        };

        for change in changes {
            match change {
                Modify::Put { cf, key, .. } | Modify::Delete { cf, key } => keys.push((cf, key)),
                Modify::DeleteRange { range, .. } => {
                    if self.overlaps(&range) && !mutant!("feed_ignores_range_deletion") {
                        return None;
                    }
                }
            }
        }
        keys.retain(|(_, key)| self.stored.contains(key));
        Some(keys)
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

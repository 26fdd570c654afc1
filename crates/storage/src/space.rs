//! Divides the stored records among key prefixes, and into live data and garbage, for `tinykv du`.
//!
//! The scan merges the column families by stored key. A commit record thus precedes its long value,
//! whose timestamp is older. A page can end among the versions of one key.

use std::collections::BTreeMap;

use engine::Snapshot;
use txn::Write;
use types::{
    ApiMode, Bytes, Cf, KeyMode, KeyRange, TimeStamp,
    key::{
        self,
        structure::{KEYSPACE_PREFIX_BYTES, keyspace_of, segment_end},
    },
};

use crate::{Result, layout::RAW_PREFIX, value};

/// A page ends when its prefixes take this much memory.
const PAGE_BYTES_MAX: usize = 256 << 10;

/// The records under one prefix. Sizes are those of one replica, before compression.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Space {
    /// The number of keys that exist.
    pub live_keys: u64,
    /// The size of their newest versions.
    pub live_bytes: u64,
    /// The number of overwritten, deleted and expired versions, and of markers such as rollbacks.
    pub old_versions: u64,
    /// The size of those records, and of the long values that are not committed yet.
    pub old_bytes: u64,
}

/// The position of a scan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cursor {
    /// The next stored key.
    pub key: Bytes,
    /// The start timestamp of that key's newest put or delete, if the scan has passed it. It is zero
    /// if the key does not exist.
    pub newest_ts: Option<TimeStamp>,
}

/// The result of one step of a scan.
#[derive(Debug, Default)]
pub struct Page {
    /// The space by request key prefix.
    pub prefixes: BTreeMap<Bytes, Space>,
    /// The start of the next page, if there is one.
    pub next: Option<Cursor>,
}

/// The keys to measure.
#[derive(Clone, Debug)]
pub struct Query {
    /// The cluster's API mode.
    pub api: ApiMode,
    /// The mode of all keys, or `None` in API mode v2.
    pub key_mode: Option<KeyMode>,
    /// The request key prefix. Each prefix of a page is one segment longer.
    pub prefix: Bytes,
    /// The start of the page.
    pub cursor: Cursor,
    /// The timestamp by which transactional keys expire.
    pub now_ts: TimeStamp,
}

impl Query {
    /// Returns the stored keys that remain to be scanned.
    pub fn range(&self) -> KeyRange {
        let mut range = KeyRange::prefix(&self.prefix);
        if self.key_mode != Some(KeyMode::Raw) {
            range = txn::layout::stored_range(&range);
        }
        range.start = range.start.max(self.cursor.key.clone());
        range
    }

    /// Scans to the end of `region`, or until `is_due` returns true. Every page makes progress.
    pub(crate) fn scan(
        &self,
        snapshot: &dyn Snapshot,
        region: &KeyRange,
        now_ms: u64,
        is_due: &dyn Fn() -> bool,
    ) -> Result<Page> {
        let remaining = self.range();
        let range = remaining.intersect(region);
        let mut page = Page::default();
        if range.is_empty() {
            return Ok(page);
        }

        // Among equal keys, the commit record comes first.
        let mut iters = Vec::new();
        for cf in [Cf::Write, Cf::Default, Cf::Lock] {
            let mut iter = snapshot.scan(cf.into(), &range)?;
            iter.seek_to_first()?;
            iters.push((cf, iter));
        }

        let mut newest_ts = self.cursor.newest_ts;
        let mut key = self.request_key(&self.cursor.key).unwrap_or_default();
        let mut stored = Vec::new();
        let mut page_bytes = 0;
        loop {
            let valid = iters.iter_mut().filter(|(_, iter)| iter.valid());
            let Some((cf, iter)) = valid.min_by(|a, b| a.1.key().cmp(b.1.key())) else { break };
            let corrupt = |reason: String| value::corruption_error(*cf, iter.key(), reason);

            let next_key = self.request_key(iter.key());
            let next_key = next_key.ok_or_else(|| corrupt("invalid memcomparable key".into()))?;
            if next_key != key {
                key = next_key;
                newest_ts = None;
            }

            let may_end = !stored.is_empty() && stored != iter.key();
            if may_end && (page_bytes > PAGE_BYTES_MAX || is_due()) {
                page.next = Some(Cursor { key: iter.key_bytes(), newest_ts });
                return Ok(page);
            }
            iter.key().clone_into(&mut stored);

            let is_raw = self.is_raw(&key);
            if is_raw || *cf != Cf::Lock {
                let is_live = if is_raw {
                    let parts = value::decode(self.api, iter.value());
                    !parts.map_err(|error| corrupt(error.to_string()))?.is_expired(now_ms)
                } else {
                    let value = iter.value();
                    is_live_put(*cf, &stored, value, self.now_ts, &mut newest_ts)
                        .map_err(corrupt)?
                };

                let prefix = self.longer_prefix(&key);
                let space =
                    page.prefixes.entry(Bytes::copy_from_slice(prefix)).or_insert_with(|| {
                        page_bytes += prefix.len() + size_of::<Space>();
                        Space::default()
                    });
                let versions = u64::from(is_raw || *cf == Cf::Write);
                space.add(is_live, versions, (stored.len() + iter.value().len()) as u64);
            }
            iter.next()?;
        }

        if range.end != remaining.end {
            page.next = Some(Cursor { key: range.end, newest_ts: None });
        }
        Ok(page)
    }

    fn request_key(&self, stored: &[u8]) -> Option<Vec<u8>> {
        if self.key_mode == Some(KeyMode::Raw) {
            return Some(stored.to_vec());
        }
        key::decode(stored).map(|(key, _)| key)
    }

    fn is_raw(&self, key: &[u8]) -> bool {
        self.key_mode.map_or(key.first() == Some(&RAW_PREFIX), |mode| mode == KeyMode::Raw)
    }

    /// Returns the prefix under which a key is counted.
    fn longer_prefix<'a>(&self, key: &'a [u8]) -> &'a [u8] {
        let has_keyspace = self.api == ApiMode::V2 && keyspace_of(key).is_some();
        let offset = if has_keyspace { KEYSPACE_PREFIX_BYTES } else { 0 };
        let start = self.prefix.len().clamp(offset, key.len());
        &key[..offset + segment_end(&key[offset..], start - offset)]
    }
}

impl Space {
    fn add(&mut self, is_live: bool, versions: u64, bytes: u64) {
        if is_live {
            self.live_keys += versions;
            self.live_bytes += bytes;
        } else {
            self.old_versions += versions;
            self.old_bytes += bytes;
        }
    }
}

/// Returns whether a commit record or a long value holds its key's current value.
fn is_live_put(
    cf: Cf,
    stored: &[u8],
    value: &[u8],
    now_ts: TimeStamp,
    newest_ts: &mut Option<TimeStamp>,
) -> Result<bool, String> {
    if cf == Cf::Default {
        let (_, start_ts) = txn::layout::split_version(stored).ok_or("missing timestamp")?;
        return Ok(*newest_ts == Some(start_ts));
    }

    let write = Write::view(value).map_err(|error| error.to_string())?;
    if newest_ts.is_some() || !write.is_change() {
        return Ok(false);
    }
    let is_live = write.is_live_at(now_ts);
    *newest_ts = Some(if is_live { write.start_ts } else { TimeStamp::ZERO });
    Ok(is_live)
}

#[cfg(test)]
mod tests {
    use engine::{Engine as _, MemoryEngine, WriteBatch};
    use txn::WriteKind;
    use types::Deadline;

    use super::*;

    #[test]
    fn result_does_not_depend_on_where_pages_end() {
        let mut batch = WriteBatch::new();
        for (key, kind, start_ts) in [
            ("a/1", WriteKind::Put, 10),
            ("a/1", WriteKind::Put, 20),
            ("a/1", WriteKind::Rollback, 30),
            ("a/2", WriteKind::Put, 10),
            ("b/1", WriteKind::Put, 10),
            ("b/1", WriteKind::Delete, 20),
            ("b/expired", WriteKind::Put, 10),
        ] {
            let deadline = Deadline::at_unix_ms(if key == "b/expired" { 5 } else { 6 }).ok();
            let deadline = deadline.filter(|_| kind == WriteKind::Put);
            let key = txn::Key::new(key);
            let write = Write { deadline, ..Write::new(kind, TimeStamp(start_ts)) }.encode();
            batch.put(Cf::Write, key.at(TimeStamp(start_ts + 1)), write);
            if kind == WriteKind::Put {
                batch.put(Cf::Default, key.at(TimeStamp(start_ts)), vec![0; 1000]);
            }
        }
        let engine = MemoryEngine::new();
        engine.write(batch).unwrap();
        let snapshot = engine.snapshot().unwrap();

        for (is_due, expected_pages) in [(false, 1), (true, 12)] {
            let mut pages = Vec::new();
            let mut next = Some(Cursor::default());
            while let Some(cursor) = next {
                let key_mode = Some(KeyMode::Txn);
                let now_ts = TimeStamp::compose(5, 0);
                let prefix = Bytes::new();
                let query = Query { api: ApiMode::V1, key_mode, prefix, cursor, now_ts };
                let page = query.scan(&*snapshot, &KeyRange::all(), 0, &|| is_due).unwrap();
                pages.push(page.prefixes);
                next = page.next;
            }

            let sums = |field: fn(&Space) -> u64| {
                [b"a/", b"b/"].map(|prefix| {
                    pages.iter().filter_map(|page| page.get(&prefix[..])).map(field).sum::<u64>()
                })
            };
            assert_eq!(pages.len(), expected_pages);
            assert_eq!(sums(|it| it.live_keys), [2, 0]);
            assert_eq!(sums(|it| it.live_bytes / 1000), [2, 0]);
            assert_eq!(sums(|it| it.old_versions), [2, 3]);
            assert_eq!(sums(|it| it.old_bytes / 1000), [1, 2]);
        }
    }
}

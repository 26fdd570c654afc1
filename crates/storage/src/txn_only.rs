//! A snapshot wrapper that hides the raw keys of API mode v2.
//!
//! Raw and transactional data share the column families. A raw value in `lock` or `write` is not a
//! transactional record, and a scan that decoded it would report corruption and stop the store.
//! Transactional code therefore reads through [`TxnOnly`].

use std::borrow::Cow;

use engine::{ColumnFamily, Iter, Result, Snapshot};
use types::{Bytes, KeyRange};

use crate::layout::RAW_PREFIX;

/// The bounds of the stored raw keys. One byte is enough, because the memcomparable encoding
/// preserves a key's first byte.
const RAW_START: &[u8] = &[RAW_PREFIX];
const RAW_END: &[u8] = &[RAW_PREFIX + 1];

/// Hides the raw keys of a v2 store's snapshot.
#[derive(Debug)]
pub(crate) struct TxnOnly<'a>(pub(crate) &'a dyn Snapshot);

impl Snapshot for TxnOnly<'_> {
    fn get(&self, cf: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>> {
        if key.starts_with(RAW_START) { Ok(None) } else { self.0.get(cf, key) }
    }

    fn prefetch(&self, cf: ColumnFamily, keys: &[Cow<'_, [u8]>]) {
        self.0.prefetch(cf, keys);
    }

    fn newest(&self, key: &[u8]) -> Result<Option<(u64, Bytes)>> {
        if key.starts_with(RAW_START) { Ok(None) } else { self.0.newest(key) }
    }

    fn value_of(&self, key: &[u8], version: u64, value_version: u64) -> Result<Option<Bytes>> {
        self.0.value_of(key, version, value_version)
    }

    fn iter(&self, cf: ColumnFamily, range: &KeyRange) -> Result<Box<dyn Iter>> {
        Ok(skip_raw_keys(self.0.iter(cf, range)?, range))
    }

    fn iter_bounded(&self, cf: ColumnFamily, range: &KeyRange) -> Result<Box<dyn Iter>> {
        Ok(skip_raw_keys(self.0.iter_bounded(cf, range)?, range))
    }

    fn scan(&self, cf: ColumnFamily, range: &KeyRange) -> Result<Box<dyn Iter>> {
        Ok(skip_raw_keys(self.0.scan(cf, range)?, range))
    }

    fn add_response_bytes(&self, bytes: usize) -> Result<()> {
        self.0.add_response_bytes(bytes)
    }
}

/// Wraps `iter` so that it skips raw keys. If `range` cannot contain raw keys, returns `iter`
/// unchanged to avoid the overhead.
fn skip_raw_keys(iter: Box<dyn Iter>, range: &KeyRange) -> Box<dyn Iter> {
    let overlaps = range.start < RAW_END && (range.end.is_empty() || range.end > RAW_START);
    if overlaps { Box::new(SkipRaw(iter)) } else { iter }
}

struct SkipRaw(Box<dyn Iter>);

impl SkipRaw {
    fn forward(&mut self, is_valid: bool) -> Result<bool> {
        if is_valid && self.0.key().starts_with(RAW_START) {
            self.0.seek(RAW_END)
        } else {
            Ok(is_valid)
        }
    }

    fn backward(&mut self, is_valid: bool) -> Result<bool> {
        // `RAW_START` sorts before every encoded raw key, so this seek moves past all raw keys.
        if is_valid && self.0.key().starts_with(RAW_START) {
            self.0.seek_for_prev(RAW_START)
        } else {
            Ok(is_valid)
        }
    }
}

impl Iter for SkipRaw {
    fn seek(&mut self, key: &[u8]) -> Result<bool> {
        self.0.seek(key).and_then(|is_valid| self.forward(is_valid))
    }

    fn seek_for_prev(&mut self, key: &[u8]) -> Result<bool> {
        self.0.seek_for_prev(key).and_then(|is_valid| self.backward(is_valid))
    }

    fn seek_to_first(&mut self) -> Result<bool> {
        self.0.seek_to_first().and_then(|is_valid| self.forward(is_valid))
    }

    fn seek_to_last(&mut self) -> Result<bool> {
        self.0.seek_to_last().and_then(|is_valid| self.backward(is_valid))
    }

    fn next(&mut self) -> Result<bool> {
        self.0.next().and_then(|is_valid| self.forward(is_valid))
    }

    fn prev(&mut self) -> Result<bool> {
        self.0.prev().and_then(|is_valid| self.backward(is_valid))
    }

    fn valid(&self) -> bool {
        self.0.valid()
    }

    fn key(&self) -> &[u8] {
        self.0.key()
    }

    fn value(&self) -> &[u8] {
        self.0.value()
    }

    fn key_bytes(&self) -> Bytes {
        self.0.key_bytes()
    }

    fn value_bytes(&self) -> Bytes {
        self.0.value_bytes()
    }
}

//! An iterator over one column family of a RocksDB snapshot.

use std::sync::Arc;

use ::rust_rocksdb::{DBRawIterator, ReadOptions, ReadTier};
use types::KeyRange;

use super::{View, ViewInner};
use crate::{ColumnFamily, Iter, Result};

/// The readahead size for large scans.
const SCAN_READAHEAD: usize = 2 << 20;

/// An [`Iter`] over a RocksDB snapshot.
pub(super) struct RocksIter {
    /// The RocksDB iterator. It borrows from `view` (see [`RocksIter::with_options`]) and must be
    /// dropped first. Fields are dropped in declaration order, so this field must stay above
    /// `view`.
    iter: DBRawIterator<'static>,
    range: KeyRange,
    view: Arc<ViewInner>,
}

impl RocksIter {
    pub(super) fn new(view: &View, cf: ColumnFamily, range: &KeyRange) -> RocksIter {
        RocksIter::with_options(ReadOptions::default(), view, cf, range)
    }

    /// Creates an iterator for a large scan. It uses readahead and does not fill the block cache.
    pub(super) fn scan(view: &View, cf: ColumnFamily, range: &KeyRange) -> RocksIter {
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        options.set_readahead_size(SCAN_READAHEAD);
        RocksIter::with_options(options, view, cf, range)
    }

    fn with_options(
        mut options: ReadOptions,
        view: &View,
        cf: ColumnFamily,
        range: &KeyRange,
    ) -> RocksIter {
        let view = view.0.clone();
        options.set_snapshot(&view.snapshot);
        if !crate::may_wait(cf) {
            options.set_read_tier(ReadTier::BlockCache);
        }
        options.set_iterate_lower_bound(&range.start[..]);
        if !range.end.is_empty() {
            options.set_iterate_upper_bound(&range.end[..]);
        }
        let iter = view.core.database.raw_iterator_cf_opt(view.core.cf_handle(cf), options);
        // SAFETY: the transmute only extends the lifetime. The iterator borrows the database and
        // uses the snapshot. While `view` is alive, the database and the snapshot are not moved or
        // dropped. `RocksIter` holds `view` and drops the iterator first, because fields are
        // dropped in declaration order. The raw iterator never escapes `RocksIter`.
        let iter =
            unsafe { std::mem::transmute::<DBRawIterator<'_>, DBRawIterator<'static>>(iter) };
        RocksIter { iter, range: range.clone(), view }
    }

    /// Returns true if the last seek or step landed on a pair, and false at the end of the range. A
    /// RocksDB iterator also becomes invalid on a read error, so this method checks the iterator's
    /// status and returns any error.
    fn check_position(&self) -> Result<bool> {
        if self.iter.valid() {
            return Ok(true);
        }
        self.iter.status().map_err(|error| self.view.core.fail_read("SST read", error))?;
        Ok(false)
    }
}

impl Iter for RocksIter {
    fn seek(&mut self, key: &[u8]) -> Result<bool> {
        self.view.core.poison.check()?;
        if self.range.is_empty() {
            return Ok(false);
        }
        self.iter.seek(key.max(&self.range.start));
        self.check_position()
    }

    fn seek_for_prev(&mut self, key: &[u8]) -> Result<bool> {
        self.view.core.poison.check()?;
        if !self.range.end.is_empty() && &self.range.end[..] <= key {
            return self.seek_to_last();
        }
        if self.range.is_empty() {
            return Ok(false);
        }
        self.iter.seek_for_prev(key);
        self.check_position()
    }

    fn seek_to_first(&mut self) -> Result<bool> {
        self.view.core.poison.check()?;
        if self.range.is_empty() {
            return Ok(false);
        }
        self.iter.seek_to_first();
        self.check_position()
    }

    fn seek_to_last(&mut self) -> Result<bool> {
        self.view.core.poison.check()?;
        if self.range.is_empty() {
            return Ok(false);
        }
        self.iter.seek_to_last();
        self.check_position()
    }

    fn next(&mut self) -> Result<bool> {
        if !self.iter.valid() {
            return Ok(false);
        }
        self.iter.next();
        self.check_position()
    }

    fn prev(&mut self) -> Result<bool> {
        if !self.iter.valid() {
            return Ok(false);
        }
        self.iter.prev();
        self.check_position()
    }

    fn valid(&self) -> bool {
        self.iter.valid()
    }

    fn key(&self) -> &[u8] {
        self.iter.key().expect("iterator must be valid")
    }

    fn value(&self) -> &[u8] {
        self.iter.value().expect("iterator must be valid")
    }
}

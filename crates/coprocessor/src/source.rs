//! The interfaces through which a request reads data and checks its resource budget.

use std::time::Duration;

use types::{Bytes, KeyRange};

use crate::{Error, Result};

/// The scan direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Direction {
    /// Ascending key order.
    #[default]
    Forward,
    /// Descending key order.
    Reverse,
}

/// Receives a key and its value, and returns whether it accepts them.
pub type Visitor<'a> = dyn FnMut(&[u8], &[u8]) -> bool + 'a;

/// A snapshot of user keys and values. A read fails if it encounters the lock of a transaction that
/// may commit at or before the snapshot's timestamp.
pub trait Source {
    /// Starts a scan of `range` in `direction`. If `keys_only` is set, the source may omit values.
    fn seek(&mut self, range: &KeyRange, direction: Direction, keys_only: bool) -> Result<()>;

    /// Returns the next key-value pair, or `None` at the end of the range. The pair is valid until
    /// the next call.
    fn next(&mut self) -> Result<Option<(&[u8], &[u8])>>;

    /// Moves past any number of the next pairs, while `visitor` accepts them. This is a faster
    /// alternative to [`next`](Source::next). Unless `needs_keys` is set, the keys may be empty.
    fn visit(&mut self, _needs_keys: bool, _visitor: &mut Visitor<'_>) -> Result<()> {
        Ok(())
    }

    /// Sets whether [`next`](Source::next) may end a range early once the page is due.
    fn set_paged(&mut self, _is_paged: bool) {}

    /// Returns true if a paged request has used up the time for its page.
    fn is_page_due(&self) -> bool {
        false
    }

    /// Returns the most rows that a paged request may evaluate between two calls of
    /// [`is_page_due`](Source::is_page_due). It must be at least 1.
    fn page_batch_rows_max(&self) -> usize {
        usize::MAX
    }

    /// Returns the first unread key in scan order, if the last range has ended early.
    fn resume_key(&self) -> Option<Bytes> {
        None
    }

    /// Returns the value of `key`. Does not affect a scan in progress.
    fn get(&mut self, key: &[u8]) -> Result<Option<Bytes>>;

    /// Returns how many ranges the source wants to [`prefetch`](Source::prefetch) at a time.
    fn prefetch_len(&self) -> usize {
        0
    }

    /// Hints that `ranges` are about to be read: with a get if `is_point`, and otherwise with a scan.
    fn prefetch(
        &self,
        _ranges: &[KeyRange],
        _direction: Direction,
        _is_point: &dyn Fn(&KeyRange) -> bool,
    ) {
    }

    /// Returns the commit timestamp of the visible version of a key that was just read. Does not
    /// affect a scan in progress.
    fn commit_ts(&mut self, _key: &[u8]) -> Result<u64> {
        Err(Error::Unsupported("column _tidb_commit_ts".into()))
    }

    /// Returns the part of the plan's [`lookup_range`](crate::lookup_range) that this source can
    /// read. The client looks up all other rows.
    fn lookup_range(&self) -> Option<KeyRange> {
        None
    }

    /// Returns the API v2 keyspace prefix of the stored keys. The other methods omit this prefix.
    fn keyspace(&self) -> &[u8] {
        &[]
    }
}

/// The resource budget of a request. The coprocessor checks the budget after every batch of rows.
pub trait Budget {
    /// Checks whether the request may continue. `bytes` is the request's total memory usage.
    ///
    /// # Errors
    /// Returns an error such as [`Aborted`](crate::Error::Aborted) if the request must stop.
    fn check(&mut self, bytes: usize) -> Result<()>;

    /// Reads a monotonic clock, for execution summaries. Without a clock, they report no time.
    fn now(&self) -> Duration {
        Duration::ZERO
    }

    /// Reads the time since the Unix epoch, for functions such as SYSDATE. Without a clock, they
    /// see the epoch.
    fn wall_clock(&self) -> Duration {
        Duration::ZERO
    }

    /// Returns a new random seed, for UUID. Without a source of entropy, every seed is 0.
    fn random_seed(&mut self) -> u64 {
        0
    }
}

/// A budget that never aborts a request.
#[derive(Clone, Copy, Debug, Default)]
pub struct Unlimited;

impl Budget for Unlimited {
    fn check(&mut self, _: usize) -> Result<()> {
        Ok(())
    }
}

//! Range scans that collect their results into a list. Locks and conflicts appear in the list as
//! per-key errors. A count is a scan that keeps only those errors.

use engine::{ColumnFamily, Snapshot};
use types::{Bytes, Cf, Deadline, KeyRange, key::successor};

use crate::{
    cursor::{Cursor, CursorOptions, open_iter},
    error::{Error, KeyError, Result},
    layout,
    read::{KvPair, Read},
    reader::user_key,
};

/// Options for [`Read::scan`].
#[derive(Clone, Copy, Debug)]
pub struct ScanOptions {
    /// The maximum number of results, including errors.
    pub limit: usize,
    /// Scans from the end of the range to its start.
    pub reverse: bool,
    /// Omits the values. Locks are still checked.
    pub key_only: bool,
    /// Returns only every Nth pair, starting with the first. Zero and one both return all pairs.
    pub sample_step: usize,
}

/// The result of [`Read::scan_page`] or [`Read::count`].
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct ScanPage {
    /// The pairs, and the errors of locked or conflicting keys.
    pub found: Vec<Result<KvPair, KeyError>>,
    /// The first unread key in scan order, if the scan has ended early.
    pub resume_key: Option<Bytes>,
    /// The number of keys that a count has found.
    pub count: u64,
    /// The earliest deadline of the counted keys.
    pub count_deadline: Option<Deadline>,
}

impl ScanOptions {
    /// Returns options for a forward scan of up to `limit` pairs, with values and without sampling.
    pub fn limit(limit: usize) -> ScanOptions {
        ScanOptions { limit, reverse: false, key_only: false, sample_step: 0 }
    }
}

impl Read<'_> {
    /// Returns the pairs in the user key range `range` that exist at the read timestamp. A locked
    /// or conflicting key yields an error item. The size of each result is reported to
    /// [`Snapshot::add_response_bytes`] for memory accounting.
    pub fn scan(
        &self,
        snapshot: &dyn Snapshot,
        range: &KeyRange,
        options: &ScanOptions,
    ) -> Result<Vec<Result<KvPair, KeyError>>> {
        self.scan_page(snapshot, range, options, None).map(|page| page.found)
    }

    /// Like [`Read::scan`], but may end early if `is_page_due` is set: inside a run of missing keys
    /// ([`Cursor::paged`]), or once the results have 4 MiB.
    pub fn scan_page(
        &self,
        snapshot: &dyn Snapshot,
        range: &KeyRange,
        options: &ScanOptions,
        is_page_due: Option<&dyn Fn() -> bool>,
    ) -> Result<ScanPage> {
        if options.limit == 0 || range.is_empty() {
            return Ok(ScanPage::default());
        }

        let mut items = ScanResults {
            snapshot,
            options,
            found: Vec::new(),
            pairs: 0,
            bytes: 0,
            bytes_max: if is_page_due.is_some() { PAGE_BYTES_MAX } else { usize::MAX },
            discarded_bytes: 0,
        };
        let cursor_options = CursorOptions { reverse: options.reverse, key_only: options.key_only };
        let mut remaining = range.clone();

        // A small scan first ignores locks, and then rescans from the first lock that it passed.
        if options.limit <= SMALL_SCAN_LIMIT && options.sample_step <= 1 && !self.checks_for_newer()
        {
            let cursor = self.cursor_ignoring_locks(snapshot, range, cursor_options)?;
            let resume_key = items.fill(cursor.paged(is_page_due))?;
            let Some(lock) = items.first_lock(range, resume_key.as_ref())? else {
                return Ok(ScanPage { found: items.found, resume_key, ..ScanPage::default() });
            };
            items.discard_from(&lock);
            if options.reverse {
                remaining.end = successor(&lock);
            } else {
                remaining.start = lock;
            }
        }

        let cursor = self.cursor(snapshot, &remaining, cursor_options)?;
        let resume_key = items.fill(cursor.paged(is_page_due))?;
        Ok(ScanPage { found: items.found, resume_key, ..ScanPage::default() })
    }

    /// Counts the keys that a scan would return, without building their pairs. Only the `limit` and
    /// the direction of `options` apply.
    ///
    /// The count ends at the limit, when the page is due, or before the first blocked key. The page
    /// then has the key at which to resume, and the errors of the nearest blocked keys.
    pub fn count(
        &self,
        snapshot: &dyn Snapshot,
        range: &KeyRange,
        options: &ScanOptions,
        is_page_due: Option<&dyn Fn() -> bool>,
    ) -> Result<ScanPage> {
        if options.limit == 0 || range.is_empty() {
            return Ok(ScanPage::default());
        }

        let cursor_options = CursorOptions { reverse: options.reverse, key_only: true };
        let mut cursor = self.cursor(snapshot, range, cursor_options)?.paged(is_page_due);
        let mut count = 0;
        let mut stop_at = options.limit.min(COUNT_CHECK_KEYS);
        let mut blocked = None;
        let resume_key = loop {
            cursor.visit(false, |_, _| {
                let is_wanted = count < stop_at;
                count += usize::from(is_wanted);
                is_wanted
            })?;
            if count == stop_at {
                if count == options.limit || is_page_due.is_some_and(|is_due| is_due()) {
                    break cursor.first_unread_key()?;
                }
                stop_at = options.limit.min(count + COUNT_CHECK_KEYS);
            }

            match cursor.advance() {
                Ok(true) => count += 1,
                Ok(false) => break cursor.resume_key().cloned(),
                Err(Error::Key(error)) => {
                    blocked = Some(error);
                    break Some(cursor.visited_key()?);
                }
                Err(error) => return Err(error),
            }
        };

        let count_deadline = cursor.earliest_deadline();
        let found = match blocked {
            Some(first) => nearby_errors(snapshot, cursor, first)?,
            None => Vec::new(),
        };
        Ok(ScanPage { found, resume_key, count: count as u64, count_deadline })
    }
}

/// Returns the `first` error of a count, and the errors among the next keys. The client can then
/// resolve the locks of a transaction together.
fn nearby_errors(
    snapshot: &dyn Snapshot,
    mut cursor: Cursor<'_>,
    first: KeyError,
) -> Result<Vec<Result<KvPair, KeyError>>> {
    snapshot.add_response_bytes(first.size())?;
    let mut errors = vec![Err(first)];
    for _ in 1..COUNT_ERRORS_MAX {
        match cursor.advance() {
            Ok(true) => {}
            Ok(false) => break,
            Err(Error::Key(error)) => {
                snapshot.add_response_bytes(error.size())?;
                errors.push(Err(error));
            }
            Err(error) => return Err(error),
        }
    }
    Ok(errors)
}

/// The number of counted keys between two checks for the end of a page. They take about 100 µs.
const COUNT_CHECK_KEYS: usize = 4096;

/// The number of keys, from the first blocked one, whose errors a count reports.
const COUNT_ERRORS_MAX: usize = 256;

/// A scan whose limit is at most this value reads the pairs first, and then checks for locks only
/// in the range that the pairs span. Checking locks first can be much slower, because the lock
/// iterator may skip tombstones up to the end of the region while it searches for a live lock.
const SMALL_SCAN_LIMIT: usize = 256;

/// A scan that may end early does so once its results have this many bytes.
const PAGE_BYTES_MAX: usize = 4 << 20;

/// Accumulates the results of a scan.
struct ScanResults<'a> {
    snapshot: &'a dyn Snapshot,
    options: &'a ScanOptions,
    found: Vec<Result<KvPair, KeyError>>,
    pairs: usize,
    /// The size of `found`, and the size at which the page ends.
    bytes: usize,
    bytes_max: usize,
    /// The total size of the discarded results. These bytes were already reported to the snapshot,
    /// so they are credited against later results.
    discarded_bytes: usize,
}

impl ScanResults<'_> {
    /// Collects results from `cursor` until it is exhausted or a limit is reached. Returns the key
    /// at which to resume, if the page has ended early.
    fn fill(&mut self, mut cursor: Cursor<'_>) -> Result<Option<Bytes>> {
        while self.found.len() < self.options.limit {
            if self.options.sample_step <= 1 {
                self.fill_from_blocks(&mut cursor)?;
            }
            if self.bytes >= self.bytes_max {
                return cursor.first_unread_key();
            }
            match cursor.advance() {
                Ok(false) => break,
                Err(Error::Key(error)) => {
                    self.account_bytes(error.size())?;
                    self.found.push(Err(error));
                }
                Err(error) => return Err(error),
                Ok(true) => {
                    if self.pairs.is_multiple_of(self.options.sample_step.max(1)) {
                        let pair = cursor.pair();
                        self.account_bytes(size(&pair))?;
                        self.found.push(Ok(pair));
                    }
                    self.pairs += 1;
                }
            }
        }
        Ok(cursor.resume_key().cloned())
    }

    /// Collects the next small pairs. Leaves room for one more result, because a visit reads one
    /// pair ahead.
    fn fill_from_blocks(&mut self, cursor: &mut Cursor<'_>) -> Result<()> {
        let mut accounted = Ok(());
        cursor.visit_with_lifetimes(true, |key, value, lifetime| {
            let is_wanted = self.found.len() + 1 < self.options.limit
                && value.len() <= engine::VISIT_COPY_BYTES_MAX
                && self.bytes < self.bytes_max
                && accounted.is_ok();
            if is_wanted {
                let pair = lifetime.pair(key, Bytes::copy_from_slice(value));
                accounted = self.account_bytes(size(&pair));
                self.found.push(Ok(pair));
            }
            is_wanted
        })?;
        accounted
    }

    fn account_bytes(&mut self, bytes: usize) -> Result<()> {
        self.bytes += bytes;
        let credited = bytes.min(self.discarded_bytes);
        self.discarded_bytes -= credited;
        Ok(self.snapshot.add_response_bytes(bytes - credited)?)
    }

    /// Returns the first locked key, in scan order, within the part of `range` that has been
    /// scanned.
    fn first_lock(&self, range: &KeyRange, resume_key: Option<&Bytes>) -> Result<Option<Bytes>> {
        let mut scanned = range.clone();
        let is_full = self.found.len() == self.options.limit;
        let last_pair = self.found.last().and_then(|last| last.as_ref().ok()).filter(|_| is_full);
        if let Some(last) = last_pair.map(|pair| &pair.key).or(resume_key) {
            if self.options.reverse {
                scanned.start = last.clone();
            } else {
                scanned.end = successor(last);
            }
        }

        let stored = layout::stored_range(&scanned);
        let locks = open_iter(self.snapshot, ColumnFamily::Lock, &stored, self.options.reverse)?;
        if !locks.valid() {
            return Ok(None);
        }
        Ok(Some(user_key(Cf::Lock, locks.key())?.user().clone()))
    }

    /// Discards the pairs at and after `key`, in scan order.
    fn discard_from(&mut self, key: &Bytes) {
        let is_before = |item: &Result<KvPair, KeyError>| match (item, self.options.reverse) {
            (Ok(pair), false) => pair.key < key,
            (Ok(pair), true) => pair.key > key,
            (Err(_), _) => true,
        };
        let discarded = self.found.split_off(self.found.partition_point(is_before));
        self.discarded_bytes = discarded.iter().flatten().map(size).sum();
        self.bytes -= self.discarded_bytes;
    }
}

fn size(pair: &KvPair) -> usize {
    pair.key.len() + pair.value.len()
}

//! Moves a cursor past a run of deleted keys, with the help of [`EmptyRanges`](crate::EmptyRanges).
//! An expired key counts as deleted.

use types::{
    Bytes, KeyRange, TimeStamp,
    marks::{HAS_TEST_HOOKS, sometimes},
};

use super::{
    Cursor, STEPS_BEFORE_SEEK, is_at, pass_non_changes, replace, skip_versions, split_write_key,
    view,
};
use crate::{
    Hints,
    empty_ranges::Skip,
    error::{Error, Result},
    write::WriteKind,
};

/// This many deleted keys in a row are worth a lookup, and as many more are worth a report. Tests and
/// the simulator have few keys.
pub(super) const RUN_KEYS_MIN: usize = if HAS_TEST_HOOKS { 1 } else { 16 };

/// A known range with at most this many records is passed with steps.
const SHORT_RANGE_RECORDS: usize = 2;

/// The number of deleted keys between two checks for the end of a page.
const PAGE_CHECK_KEYS: usize = 16 * RUN_KEYS_MIN;

/// The deleted keys that a cursor has passed.
#[derive(Default)]
struct Run {
    /// The number of keys, in which a skipped range counts as its first key.
    keys: usize,
    last: Vec<u8>,
    /// For a read at `TimeStamp::MAX`, a timestamp from which none of those keys exists.
    since: TimeStamp,
    /// Whether the cursor has passed an expired put.
    has_expired: bool,
}

impl Cursor<'_> {
    /// Moves the `records` iterator towards the next key that may exist. It may overtake the lock
    /// iterator, because a locked key reads the same without the records that were skipped.
    pub(super) fn skip_deleted(&mut self) -> Result<()> {
        let hints = self.read.hints.filter(|_| !self.read.ignores_later_ingests);
        let Some(hints) = hints.filter(|_| self.records.valid()) else { return Ok(()) };

        let first = Bytes::copy_from_slice(split_write_key(self.records.key())?.0);
        let mut run = Run::default();
        self.run_keys_min = RUN_KEYS_MIN;
        let passed = self.pass_run(hints, &first, &mut run);

        // An interrupted scan also reports its keys, so that its retry gets further.
        if run.keys >= RUN_KEYS_MIN {
            let last = Bytes::from(run.last);
            let (low, high) = if self.options.reverse { (last, first) } else { (first, last) };
            let ts = match self.read.version {
                TimeStamp::MAX => run.since,
                ts => ts,
            };
            hints.report(&KeyRange::new(low, engine::past_versions(&high)), ts, run.has_expired);
        }
        passed
    }

    fn pass_run(&mut self, hints: Hints<'_>, first: &[u8], run: &mut Run) -> Result<()> {
        let reverse = self.options.reverse;
        let mut known = self.next_skip(hints, first);
        let mut key = Vec::new();
        while self.records.valid() {
            replace(&mut key, split_write_key(self.records.key())?.0);
            let is_behind =
                |skip: &Skip| if reverse { key < skip.range.start } else { key >= skip.range.end };
            if known.as_ref().is_some_and(is_behind) {
                known = self.next_skip(hints, &key);
            }

            let is_deleted = match known.as_ref().filter(|skip| skip.range.contains(&key)) {
                Some(skip) => self.pass_known(skip, run).map(|()| true)?,
                None if reverse => self.pass_reverse(&key, run)?,
                None => self.pass(&key, run)?,
            };
            if !is_deleted {
                break;
            }
            std::mem::swap(&mut key, &mut run.last);
            run.keys += 1;
            if run.keys.is_multiple_of(PAGE_CHECK_KEYS) && self.is_page_due.is_some_and(|it| it()) {
                break;
            }
        }
        Ok(())
    }

    /// Returns the nearest range to skip, from the encoded key `key` to the end of the scan.
    fn next_skip(&self, hints: Hints<'_>, key: &[u8]) -> Option<Skip> {
        let rest = if self.options.reverse {
            KeyRange::new(self.range.start.clone(), engine::past_versions(key))
        } else {
            KeyRange::new(Bytes::copy_from_slice(key), self.range.end.clone())
        };
        hints.next(&rest, &self.read, self.options.reverse)
    }

    /// Moves past the range of `skip`, which the iterator is in.
    fn pass_known(&mut self, skip: &Skip, run: &mut Run) -> Result<()> {
        // A read at `TimeStamp::MAX` ignores the locks of some renewals that can commit below a deadline.
        if self.read.version == TimeStamp::MAX && skip.absence.has_expired {
            return Err(Error::NeedsTimestamp);
        }
        sometimes!("txn: scan skips a range that is known to be empty");
        run.since = run.since.max(skip.absence.since);
        run.has_expired |= skip.absence.has_expired;
        self.has_met_newer_data |= skip.newest_ts > self.read.version;

        for _ in 0..SHORT_RANGE_RECORDS {
            let is_valid =
                if self.options.reverse { self.records.prev()? } else { self.records.next()? };
            if !is_valid || !skip.range.contains(self.records.key()) {
                return Ok(());
            }
        }

        // The next run is probably long and known too, so look it up at its first key.
        self.run_keys_min = 1;
        if self.options.reverse {
            self.records.seek_for_prev(&skip.range.start)?;
        } else {
            self.records.seek(&skip.range.end)?;
        }
        Ok(())
    }

    /// Moves forward past `key` if it does not exist and has no later record. Otherwise only passes
    /// records that change nothing.
    fn pass(&mut self, key: &[u8], run: &mut Run) -> Result<bool> {
        loop {
            match self.visible_kind(run)? {
                None | Some(WriteKind::Put) => return Ok(false),
                Some(WriteKind::Delete) => skip_versions(&mut *self.records, key)?,
                Some(WriteKind::Lock | WriteKind::Rollback) => {
                    pass_non_changes(&mut *self.records, key)?;
                }
            }
            if !is_at(&*self.records, key) {
                return Ok(true);
            }
        }
    }

    /// Like [`Cursor::pass`] for a reverse scan, which meets the oldest record of a key first.
    fn pass_reverse(&mut self, key: &[u8], run: &mut Run) -> Result<bool> {
        let mut may_exist = false;
        for _ in 0..STEPS_BEFORE_SEEK {
            match self.visible_kind(run)? {
                None | Some(WriteKind::Put) => may_exist = true,
                Some(WriteKind::Delete) => may_exist = false,
                Some(WriteKind::Lock | WriteKind::Rollback) => {}
            }
            self.records.prev()?;
            if !is_at(&*self.records, key) {
                break;
            }
        }

        // The key has many versions, so check it from its newest one.
        if is_at(&*self.records, key) {
            self.records.seek(key)?;
            may_exist = !self.pass(key, run)?;
            self.records.seek_for_prev(key)?;
        }
        if may_exist {
            self.records.seek_for_prev(&engine::past_versions(key))?;
        }
        Ok(!may_exist)
    }

    /// Returns the kind of the current record, or `None` if it is above the read timestamp. An expired
    /// put counts as a delete, except for a read at `TimeStamp::MAX`, which cannot tell.
    fn visible_kind(&self, run: &mut Run) -> Result<Option<WriteKind>> {
        let (_, commit_ts) = split_write_key(self.records.key())?;
        run.since = run.since.max(commit_ts);
        if commit_ts > self.read.version {
            return Ok(None);
        }

        let write = view(&*self.records)?;
        let has_expired = matches!(self.read.is_live(write.deadline), Ok(false));
        run.has_expired |= has_expired;
        Ok(Some(if has_expired { WriteKind::Delete } else { write.kind }))
    }
}

//! Moves a cursor past a run of deleted keys, with the help of [`EmptyRanges`](crate::EmptyRanges).
//! An expired key counts as deleted.

use types::{
    Bytes, KeyRange, TimeStamp,
    marks::{HAS_TEST_HOOKS, sometimes},
};

use super::{Cursor, STEPS_BEFORE_SEEK, is_at, replace, skip_versions, split_write_key, view};
use crate::{
    Hints,
    error::{Error, Result},
    write::WriteKind,
};

/// This many deleted keys in a row are worth a lookup, and as many more are worth a report. Tests and
/// the simulator have few keys.
pub(super) const RUN_KEYS_MIN: usize = if HAS_TEST_HOOKS { 1 } else { 16 };

/// A key ends the run if this many lock and rollback records follow its last change.
const NON_CHANGES_MAX: usize = 128;

/// The number of deleted keys between two checks for the end of a page.
const PAGE_CHECK_KEYS: usize = 16 * RUN_KEYS_MIN;

/// The deleted keys that a cursor has stepped over.
#[derive(Default)]
struct Run {
    keys: usize,
    last: Vec<u8>,
    /// No record of those keys is above this timestamp.
    newest_ts: TimeStamp,
    /// Whether the cursor has stepped over an expired put.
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
        let passed = self.pass_run(hints, &first, &mut run);

        // An interrupted scan also reports its keys, so that its retry gets further.
        if run.keys >= RUN_KEYS_MIN {
            let last = Bytes::from(run.last);
            let (low, high) = if self.options.reverse { (last, first) } else { (first, last) };
            let ts = match self.read.version {
                TimeStamp::MAX => run.newest_ts.max(hints.newest_ts()),
                ts => ts,
            };
            if run.has_expired {
                hints.note_expired();
            }
            hints.report(&KeyRange::new(low, engine::past_versions(&high)), ts);
        }
        passed
    }

    fn pass_run(&mut self, hints: Hints<'_>, first: &[u8], run: &mut Run) -> Result<()> {
        let reverse = self.options.reverse;
        let ts = self.read.version;
        let mut known = hints.next(first, ts, reverse);
        let mut key = Vec::new();
        while self.records.valid() {
            replace(&mut key, split_write_key(self.records.key())?.0);
            let is_reached =
                |it: &mut KeyRange| if reverse { key < it.end } else { key >= it.start };
            if let Some(range) = known.take_if(is_reached) {
                if ts == TimeStamp::MAX && range.contains(&key) && hints.may_hide_expired() {
                    return Err(Error::NeedsTimestamp);
                }
                if range.contains(&key) && !self.seek_past(&range)? {
                    break;
                }
                known = hints.next(self.records.key(), ts, reverse);
                continue;
            }

            let is_deleted =
                if reverse { self.pass_reverse(&key, run)? } else { self.pass(&key, run)? };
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

    /// Returns whether the iterator is still valid.
    fn seek_past(&mut self, range: &KeyRange) -> Result<bool> {
        sometimes!("txn: scan skips a range that is known to be empty");
        if self.options.reverse {
            Ok(self.records.seek_for_prev(&range.start)?)
        } else {
            Ok(self.records.seek(&range.end)?)
        }
    }

    /// Moves forward past `key` if it does not exist and has no later record. Otherwise only passes
    /// records that change nothing.
    fn pass(&mut self, key: &[u8], run: &mut Run) -> Result<bool> {
        for _ in 0..NON_CHANGES_MAX {
            match self.visible_kind(run)? {
                None | Some(WriteKind::Put) => break,
                Some(WriteKind::Delete) => skip_versions(&mut *self.records, key)?,
                Some(WriteKind::Lock | WriteKind::Rollback) => drop(self.records.next()?),
            }
            if !is_at(&*self.records, key) {
                return Ok(true);
            }
        }
        Ok(false)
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
        run.newest_ts = run.newest_ts.max(commit_ts);
        if commit_ts > self.read.version {
            return Ok(None);
        }

        let write = view(&*self.records)?;
        let has_expired = matches!(self.read.is_live(write.deadline), Ok(false));
        run.has_expired |= has_expired;
        Ok(Some(if has_expired { WriteKind::Delete } else { write.kind }))
    }
}

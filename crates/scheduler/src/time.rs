//! The time component, which allocates IDs and timestamps.
//!
//! Both come from *windows* that the log reserves in advance. They share a component because they
//! share a failure: a stale log would repeat both, so one recovery (`time/recovery.rs`) blocks
//! both.

mod clocks;
mod id_alloc;
mod id_draft;
mod recovery;
mod tso;
mod windows;

use std::time::Duration;

use types::{
    TimeStamp,
    limits::{TSO_COUNT_MAX, TSO_WINDOW},
};

use crate::{Error, LogPosition, Now, Record, Response, Result};
pub use clocks::ClockSource;
use clocks::Clocks;
pub(crate) use clocks::Nodes;
use id_alloc::IdAllocator;
pub use id_alloc::IdBatch;
pub(crate) use id_draft::IdDraft;
use recovery::IdTsoRecovery;
pub use recovery::RecoveryOutcome;
pub(crate) use recovery::recovering;
pub use tso::Correction;
pub(crate) use tso::{CLOCK_TOLERANCE, Oracle, millis};
use windows::Windows;

/// The ID allocator, the TSO and the clocks that guide it.
#[derive(Debug, Default)]
pub(crate) struct Time {
    ids: IdAllocator,
    id_windows: Windows,
    oracle: Oracle,
    tso_windows: Windows,
    clocks: Clocks,
    /// Not persisted, since the stores report again after every restart.
    recovery: IdTsoRecovery,
}

/// The result of a request for timestamps.
pub(crate) enum Allocation {
    Done(Response<TimeStamp>),
    /// The caller must commit this window, and then call [`Time::allocate_in_new_window`].
    NeedsWindow(Record),
}

impl Time {
    /// Applies a record about IDs or time. Rejects one that a correct scheduler would never write.
    pub(crate) fn apply(&mut self, record: &Record) -> Result<(), String> {
        match record {
            Record::IdWindow { end } if *end <= self.ids.window_end() => {
                return Err("id window did not advance".into());
            }
            Record::IdWindow { end } => self.ids.extend(*end),
            Record::TsoWindow { end_ms } if *end_ms <= self.oracle.window_end_ms() => {
                return Err("TSO window did not advance".into());
            }
            Record::TsoWindow { end_ms } => self.oracle.extend(*end_ms),
            Record::ClockCorrected(correction) => self.oracle.set_correction(*correction),
            _ => unreachable!("the record belongs to another component"),
        }
        Ok(())
    }

    /// Notes the log position of a window that this leader has just committed.
    pub(crate) fn on_commit(&mut self, record: &Record, position: LogPosition) {
        match record {
            Record::IdWindow { end } => self.id_windows.extend(*end, position),
            Record::TsoWindow { end_ms } => self.tso_windows.extend(*end_ms, position),
            // No response depends on a clock correction.
            _ => {}
        }
    }

    /// Follows the leader's TSO time through a window that it has committed.
    pub(crate) fn observe_window(&mut self, now: Now, end_ms: u64) {
        self.oracle.observe_window(now, end_ms);
    }

    /// Returns the records that reproduce the persistent state.
    pub(crate) fn snapshot(&self) -> Vec<Record> {
        let mut records = Vec::new();
        let id_end = self.ids.window_end();
        let tso_end = self.oracle.window_end_ms();
        if id_end > 1 {
            records.push(Record::IdWindow { end: id_end });
        }
        if tso_end > 0 {
            records.push(Record::TsoWindow { end_ms: tso_end });
        }
        records.extend(self.oracle.correction().map(Record::ClockCorrected));
        records
    }

    /// Skips the rest of both windows, because an earlier leader may have allocated from them.
    pub(crate) fn restart(&mut self) {
        self.ids.restart();
        self.oracle.restart();
    }

    pub(crate) fn oracle(&self) -> &Oracle {
        &self.oracle
    }

    /// Returns TSO time in Unix milliseconds. The first call after startup initializes it.
    pub(crate) fn time_ms(&mut self, now: Now) -> u64 {
        self.oracle.time_ms(now)
    }

    /// Returns the next TSO window if it is due, so that requests need not wait for an fsync.
    pub(crate) fn next_window(&mut self, now: Now) -> Option<Record> {
        self.oracle.next_window(now).map(|end_ms| Record::TsoWindow { end_ms })
    }

    /// Returns a clock correction, if one is due.
    pub(crate) fn next_correction(&self, now: Now) -> Option<Record> {
        self.oracle.next_correction(now).map(Record::ClockCorrected)
    }

    /// Returns a window that covers `time`, unless the current one does.
    pub(crate) fn window_for(&self, time: Duration) -> Option<Record> {
        let end_ms = millis(time + TSO_WINDOW);
        (end_ms > self.oracle.window_end_ms()).then_some(Record::TsoWindow { end_ms })
    }

    /// Allocates `count` timestamps, preferably from a window that is already durable.
    pub(crate) fn allocate(&mut self, now: Now, count: u32) -> Result<Allocation> {
        assert!(!self.is_recovering(), "a timestamp could repeat during recovery");
        let last_ms = self.oracle.last_timestamp().physical_ms();
        let pending = self.tso_windows.pending_after(last_ms);
        match self.oracle.allocate_before(now, count, pending) {
            Err(tso::AllocError::NeedWindow { end_ms }) => {
                Ok(Allocation::NeedsWindow(Record::TsoWindow { end_ms }))
            }
            last => self.respond(last, count).map(Allocation::Done),
        }
    }

    /// Completes an allocation whose window has been committed.
    pub(crate) fn allocate_in_new_window(
        &mut self,
        now: Now,
        count: u32,
    ) -> Result<Response<TimeStamp>> {
        let last = self.oracle.allocate(now, count);
        self.respond(last, count)
    }

    /// Reports that the log is durable up to `position`, so that timestamps can avoid a window that
    /// still waits for a slow disk.
    pub(crate) fn report_durable(&mut self, position: LogPosition) {
        self.tso_windows.durable = Some(position);
    }

    /// Converts the oracle's result into a response that waits for its window.
    fn respond(
        &self,
        last: Result<TimeStamp, tso::AllocError>,
        count: u32,
    ) -> Result<Response<TimeStamp>> {
        match last {
            Ok(last) => {
                let after = self.tso_windows.position_for(last.physical_ms());
                Ok(Response { value: last, after })
            }
            Err(tso::AllocError::Count) => Err(Error::invalid(format!(
                "invalid timestamp count {count}: must be between 1 and {TSO_COUNT_MAX}"
            ))),
            Err(tso::AllocError::TooFarAhead) => {
                Err(Error::Busy { reason: "timestamp allocation is too far ahead of the clock" })
            }
            Err(tso::AllocError::Exhausted) => Err(Error::Exhausted { what: "timestamps" }),
            Err(tso::AllocError::NeedWindow { .. }) => {
                unreachable!("the TSO window was just extended")
            }
        }
    }
}

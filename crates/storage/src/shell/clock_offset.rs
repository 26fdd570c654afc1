//! Tracks a clock of the scheduler by its offset from the store's monotonic clock.

use std::{ops::Range, time::Duration};

/// The distance from the monotonic clock to a remote clock, in microseconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClockOffset(i128);

impl ClockOffset {
    /// Returns the offset of a clock that read `time_ms` at the monotonic time `at`.
    pub(super) fn new(time_ms: u64, at: Duration) -> ClockOffset {
        ClockOffset(i128::from(time_ms) * 1000 - at.as_micros().cast_signed())
    }

    /// Corrects the offset after the remote clock has read `time_ms` at some point of `round_trip`.
    /// The offset moves only as far as the reading proves it wrong, so a delayed response does not
    /// set the clock back.
    pub(super) fn corrected(self, time_ms: u64, round_trip: &Range<Duration>) -> ClockOffset {
        let lowest = ClockOffset::new(time_ms, round_trip.end).0;
        // The reading was rounded down to a millisecond.
        let highest = ClockOffset::new(time_ms, round_trip.start).0 + 999;
        ClockOffset(self.0.min(highest).max(lowest))
    }

    /// Returns the remote clock's reading at the monotonic time `at`, in Unix milliseconds.
    pub(super) fn time_ms(self, at: Duration) -> u64 {
        let time_ms = (self.0 + at.as_micros().cast_signed()) / 1000;
        u64::try_from(time_ms.max(0)).unwrap_or(u64::MAX)
    }
}

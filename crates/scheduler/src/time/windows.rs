//! Tracks the log positions of the recent ID or TSO windows. Requests are served from an older
//! window while the newer ones are being persisted.

use std::{collections::VecDeque, ops::Range};

use crate::LogPosition;

/// The TSO adds a window every 1.5 s, so this many windows outlast its maximum lag.
const WINDOWS_MAX: usize = 16;

/// The most recent windows of one allocator.
#[derive(Clone, Debug, Default)]
pub(crate) struct Windows {
    /// The end of each window and the log position of its record, oldest first.
    recent: VecDeque<(u64, LogPosition)>,
    /// The durable log position, if the driver reports it.
    pub(super) durable: Option<LogPosition>,
}

impl Windows {
    pub(crate) fn extend(&mut self, end: u64, position: LogPosition) {
        if self.recent.len() == WINDOWS_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back((end, position));
    }

    /// Returns the log position of the window that contains `value`. The log must be durable up to
    /// that position before `value` is sent to a client.
    pub(crate) fn position_for(&self, value: u64) -> LogPosition {
        let window = self.recent.get(self.recent.partition_point(|(end, _)| *end <= value));
        window.expect("allocated value must be within a window").1
    }

    /// Returns the first window that starts above `value` and is not durable yet.
    pub(crate) fn pending_after(&self, value: u64) -> Option<Range<u64>> {
        let durable = self.durable?;
        let current = self.recent.partition_point(|(end, _)| *end <= value);
        let next = (current + 1..self.recent.len()).find(|&next| self.recent[next].1 > durable)?;
        Some(self.recent[next - 1].0..self.recent[next].0)
    }
}

//! Online checks that run during the workload, and the violations that they report.
//!
//! The scheduler must issue each ID and each timestamp only once. Timestamps must also follow real
//! time: if a request starts after another request has returned, it must get a higher timestamp.
//! These guarantees span restarts and leader changes, so one [`Monitor`] serves a whole run.

use std::{collections::HashSet, fmt, sync::Arc};

use bytes::Bytes;
use types::sync::{Mutex, MutexGuard};

use crate::kv::CallResult;

/// A violation that can be detected without analysing a history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Violation {
    /// A key holds bytes that no client wrote.
    Corrupt {
        /// The key with the corrupt value.
        key: Bytes,
        /// The length of the value.
        len: usize,
    },
    /// The scheduler allocated the same ID twice.
    DuplicateId {
        /// The duplicate ID.
        id: u64,
    },
    /// The scheduler issued the same timestamp twice.
    DuplicateTimestamp {
        /// The duplicate timestamp.
        timestamp: u64,
    },
    /// A request returned a timestamp that is not higher than the timestamp of an earlier,
    /// completed request.
    TimestampRegression {
        /// The highest timestamp returned before the request.
        before: u64,
        /// The timestamp that the request returned.
        after: u64,
    },
    /// Any other violation, with a description.
    Other(String),
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Violation::Corrupt { key, len } => write!(f, "corrupt value of {len} bytes at {key:?}"),
            Violation::DuplicateId { id } => write!(f, "id {id} was allocated twice"),
            Violation::DuplicateTimestamp { timestamp } => {
                write!(f, "timestamp {timestamp} was issued twice")
            }
            Violation::TimestampRegression { before, after } => {
                write!(f, "timestamp regression: {after} was issued after {before}")
            }
            Violation::Other(message) => f.write_str(message),
        }
    }
}

/// Collects violations and checks IDs and timestamps. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct Monitor {
    violations: Arc<Mutex<Vec<Violation>>>,
    oracle: Arc<Mutex<Oracle>>,
}

impl Monitor {
    /// Records a violation.
    pub fn report(&self, violation: Violation) {
        self.violations.lock().push(violation);
    }

    /// Returns the violations recorded so far.
    pub fn violations(&self) -> Vec<Violation> {
        self.violations.lock().clone()
    }

    /// Locks the record of issued IDs and timestamps. Do not hold the guard across an `.await`.
    pub fn oracle(&self) -> MutexGuard<'_, Oracle> {
        self.oracle.lock()
    }

    /// Awaits a timestamp and checks it against all earlier timestamps.
    pub(crate) async fn timestamp(
        &self,
        request: impl Future<Output = CallResult<u64>>,
    ) -> CallResult<u64> {
        let before = self.oracle().latest_timestamp();
        let timestamp = request.await?;
        self.oracle().timestamp(before, timestamp).unwrap_or_else(|found| self.report(found));
        Ok(timestamp)
    }

    /// Awaits an ID and checks that it is unique.
    pub(crate) async fn id(
        &self,
        request: impl Future<Output = CallResult<u64>>,
    ) -> CallResult<u64> {
        let id = request.await?;
        self.oracle().id(id).unwrap_or_else(|found| self.report(found));
        Ok(id)
    }
}

/// The IDs and timestamps that the scheduler issued during one run.
#[derive(Debug, Default)]
pub struct Oracle {
    ids: HashSet<u64>,
    timestamps: HashSet<u64>,
    latest_timestamp: u64,
}

impl Oracle {
    /// Records an allocated ID.
    ///
    /// # Errors
    /// Returns a violation if the ID was already allocated.
    pub fn id(&mut self, id: u64) -> Result<(), Violation> {
        if self.ids.insert(id) { Ok(()) } else { Err(Violation::DuplicateId { id }) }
    }

    /// Returns the highest timestamp so far. Every later request must return a higher timestamp.
    pub fn latest_timestamp(&self) -> u64 {
        self.latest_timestamp
    }

    /// Records an issued timestamp. `before` is the highest timestamp that had been returned when
    /// the request started.
    ///
    /// # Errors
    /// Returns a violation if `timestamp` is not greater than `before`, or if it was already
    /// issued.
    pub fn timestamp(&mut self, before: u64, timestamp: u64) -> Result<(), Violation> {
        if timestamp <= before {
            return Err(Violation::TimestampRegression { before, after: timestamp });
        }
        if !self.timestamps.insert(timestamp) {
            return Err(Violation::DuplicateTimestamp { timestamp });
        }
        self.latest_timestamp = self.latest_timestamp.max(timestamp);
        Ok(())
    }

    /// Returns the number of recorded IDs.
    pub fn ids(&self) -> usize {
        self.ids.len()
    }

    /// Returns the number of recorded timestamps.
    pub fn timestamps(&self) -> usize {
        self.timestamps.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_duplicate_id() {
        let mut oracle = Oracle::default();
        for id in [4, 5, 1000, 7] {
            oracle.id(id).unwrap();
        }
        assert_eq!(oracle.id(4), Err(Violation::DuplicateId { id: 4 }));
        assert_eq!(oracle.ids(), 4);
    }

    #[test]
    fn detects_non_increasing_timestamp() {
        let mut oracle = Oracle::default();
        oracle.timestamp(0, 10).unwrap();
        oracle.timestamp(10, 11).unwrap();
        let regression = |after| Err(Violation::TimestampRegression { before: 11, after });
        assert_eq!(oracle.timestamp(oracle.latest_timestamp(), 11), regression(11));
        assert_eq!(oracle.timestamp(oracle.latest_timestamp(), 3), regression(3));
        oracle.timestamp(11, 12).unwrap();
        assert_eq!(oracle.timestamps(), 3);
    }

    #[test]
    fn concurrent_timestamps_may_reorder_but_not_repeat() {
        let mut oracle = Oracle::default();
        oracle.timestamp(0, 11).unwrap();
        oracle.timestamp(0, 10).unwrap();
        assert_eq!(oracle.latest_timestamp(), 11);
        assert_eq!(oracle.timestamp(0, 10), Err(Violation::DuplicateTimestamp { timestamp: 10 }));
    }
}

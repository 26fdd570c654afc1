//! Checks that run while the load runs, and the violations that they find.
//!
//! The scheduler must issue each ID and each timestamp once. A timestamp must exceed every timestamp that was returned
//! before it was requested. These guarantees span restarts and leader changes, so one [`Monitor`] serves a whole run.

use std::{
    collections::HashSet,
    fmt,
    sync::{Arc, Mutex, MutexGuard},
};

use bytes::Bytes;

use crate::kv::Answer;

/// A violation that is visible without searching a history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Violation {
    /// A key holds bytes that no client wrote.
    Corrupt {
        /// The key.
        key: Bytes,
        /// The length of the value.
        len: usize,
    },
    /// The scheduler handed out an id twice.
    IdTwice {
        /// The id.
        id: u64,
    },
    /// The scheduler handed out a timestamp twice.
    TimestampTwice {
        /// The timestamp.
        timestamp: u64,
    },
    /// A timestamp is not above one that was handed out before it was asked for.
    TimeWentBack {
        /// The earlier one.
        before: u64,
        /// The later one.
        after: u64,
    },
    /// The process did something else that it must not do.
    Misbehaved(String),
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Violation::Corrupt { key, len } => write!(f, "corrupt value of {len} bytes at {key:?}"),
            Violation::IdTwice { id } => write!(f, "id {id} was handed out twice"),
            Violation::TimestampTwice { timestamp } => {
                write!(f, "timestamp {timestamp} was handed out twice")
            }
            Violation::TimeWentBack { before, after } => {
                write!(f, "timestamp went back: {after} was handed out after {before}")
            }
            Violation::Misbehaved(what) => f.write_str(what),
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
        self.violations.lock().expect("the lock is not poisoned").push(violation);
    }

    /// Returns the violations recorded so far.
    pub fn violations(&self) -> Vec<Violation> {
        self.violations.lock().expect("the lock is not poisoned").clone()
    }

    /// Locks the issued IDs and timestamps. Do not hold the guard across an `.await`.
    pub fn oracle(&self) -> MutexGuard<'_, Oracle> {
        self.oracle.lock().expect("the lock is not poisoned")
    }

    /// Awaits a timestamp and checks it against all earlier ones.
    pub(crate) async fn timestamp(
        &self,
        request: impl Future<Output = Answer<u64>>,
    ) -> Answer<u64> {
        let before = self.oracle().latest_timestamp();
        let timestamp = request.await?;
        self.oracle().timestamp(before, timestamp).unwrap_or_else(|found| self.report(found));
        Ok(timestamp)
    }

    /// Awaits an ID and checks that it is new.
    pub(crate) async fn id(&self, request: impl Future<Output = Answer<u64>>) -> Answer<u64> {
        let id = request.await?;
        self.oracle().id(id).unwrap_or_else(|found| self.report(found));
        Ok(id)
    }
}

/// Every id and timestamp that were handed out in one run.
#[derive(Debug, Default)]
pub struct Oracle {
    ids: HashSet<u64>,
    timestamps: HashSet<u64>,
    latest_timestamp: u64,
}

impl Oracle {
    /// Takes an id that was handed out.
    ///
    /// # Errors
    /// It was handed out before.
    pub fn id(&mut self, id: u64) -> Result<(), Violation> {
        if self.ids.insert(id) { Ok(()) } else { Err(Violation::IdTwice { id }) }
    }

    /// The highest timestamp so far: whoever asks from now on must get one above it.
    pub fn latest_timestamp(&self) -> u64 {
        self.latest_timestamp
    }

    /// Takes a timestamp. `before` was the highest one before it was asked for.
    ///
    /// # Errors
    /// It is not above that, or was handed out before.
    pub fn timestamp(&mut self, before: u64, timestamp: u64) -> Result<(), Violation> {
        if timestamp <= before {
            return Err(Violation::TimeWentBack { before, after: timestamp });
        }
        if !self.timestamps.insert(timestamp) {
            return Err(Violation::TimestampTwice { timestamp });
        }
        self.latest_timestamp = self.latest_timestamp.max(timestamp);
        Ok(())
    }

    /// How many ids were taken.
    pub fn ids(&self) -> usize {
        self.ids.len()
    }

    /// How many timestamps were taken.
    pub fn timestamps(&self) -> usize {
        self.timestamps.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_id_is_seen_however_much_later() {
        let mut oracle = Oracle::default();
        for id in [4, 5, 1000, 7] {
            oracle.id(id).unwrap();
        }
        assert_eq!(oracle.id(4), Err(Violation::IdTwice { id: 4 }));
        assert_eq!(oracle.ids(), 4);
    }

    #[test]
    fn a_timestamp_that_goes_back_or_stands_still_is_seen() {
        let mut oracle = Oracle::default();
        oracle.timestamp(0, 10).unwrap();
        oracle.timestamp(10, 11).unwrap();
        let went_back = |after| Err(Violation::TimeWentBack { before: 11, after });
        assert_eq!(oracle.timestamp(oracle.latest_timestamp(), 11), went_back(11));
        assert_eq!(oracle.timestamp(oracle.latest_timestamp(), 3), went_back(3));
        oracle.timestamp(11, 12).unwrap();
        assert_eq!(oracle.timestamps(), 3);
    }

    #[test]
    fn who_asked_at_the_same_time_gets_timestamps_in_any_order_and_none_twice() {
        let mut oracle = Oracle::default();
        oracle.timestamp(0, 11).unwrap();
        oracle.timestamp(0, 10).unwrap();
        assert_eq!(oracle.latest_timestamp(), 11);
        assert_eq!(oracle.timestamp(0, 10), Err(Violation::TimestampTwice { timestamp: 10 }));
    }
}

//! What the scheduler has promised: an id and a timestamp are handed out once for ever, and a timestamp is above all
//! that were handed out before it was asked for.
//!
//! Many ask at the same time. Each looks at the highest timestamp before it asks ([`Oracle::latest_timestamp`]), so that
//! "before" is the order of what was really seen. The promises hold over kills, power cuts, restarts and changes of the
//! leader; the oracle therefore lives as long as the run.

use std::collections::HashSet;

use crate::model::Violation;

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

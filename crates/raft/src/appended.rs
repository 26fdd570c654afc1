//! Tracks the ticks at which a leader appended its recent entries.
//!
//! A follower that acknowledges an entry has heard from the leader since the entry was appended.
//! The acknowledgement can therefore stand in for a heartbeat response, and a group with steady
//! writes needs few heartbeats.

/// The number of ticks to track. Only ticks in which entries were appended count. An
/// acknowledgement of an older entry does not replace a heartbeat.
const TICKS: usize = 4;

/// The most recent ticks in which the leader appended entries.
#[derive(Debug, Default)]
pub(crate) struct AppendTimes {
    /// The first index appended in each tick, paired with that tick, oldest first. Index 0 marks an
    /// unused slot.
    first_indexes: [(u64, u64); TICKS],
}

impl AppendTimes {
    /// Records that entry `index` was appended in tick `now`.
    pub(crate) fn record(&mut self, index: u64, now: u64) {
        let (last, tick) = self.first_indexes[TICKS - 1];
        if last == 0 || now > tick {
            self.first_indexes.rotate_left(1);
            self.first_indexes[TICKS - 1] = (index, now);
        }
    }

    /// Returns the tick in which entry `index` was appended, or `None` if the entry predates the
    /// tracked ticks. A follower that has the entry must have heard from the leader during or after
    /// that tick.
    pub(crate) fn append_tick(&self, index: u64) -> Option<u64> {
        let is_at_or_before = |&&(first, _): &&(u64, u64)| first > 0 && first <= index;
        self.first_indexes.iter().rev().find(is_at_or_before).map(|(_, tick)| *tick)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn append_tick_maps_recent_entries_to_ticks() {
        let mut appended = AppendTimes::default();
        assert_eq!(appended.append_tick(9), None);
        for (index, tick) in [(5, 1), (6, 1), (7, 3), (8, 4), (9, 4)] {
            appended.record(index, tick);
        }
        let ticks: Vec<_> = (4..11).map(|index| appended.append_tick(index)).collect();
        assert_eq!(ticks, [None, Some(1), Some(1), Some(3), Some(4), Some(4), Some(4)]);
        for index in 10..14 {
            appended.record(index, index);
        }
        assert_eq!(appended.append_tick(9), None, "tick should have been evicted");
        assert_eq!(appended.append_tick(12), Some(12));
    }
}

//! The six YCSB core workloads ("Benchmarking Cloud Serving Systems with YCSB", 2010), with their
//! standard operation mixes.
//!
//! Records are ordinary benchmark values, and an update overwrites the whole record. Use
//! `--value-size 1000` to match YCSB's record size. Inserted keys sort after the loaded keys, so
//! that scans and the "latest" distribution can read the inserted keys.

/// The operation mix of a YCSB workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Mix {
    /// The percentage of each [`Action`], in declaration order. The percentages sum to 100.
    shares: [u8; 5],
}

/// A YCSB operation type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Reads a record.
    Read,
    /// Overwrites a record.
    Update,
    /// Inserts a new record.
    Insert,
    /// Reads a range of records in key order.
    Scan,
    /// Reads a record and then overwrites it.
    Modify,
}

const ACTIONS: [Action; 5] =
    [Action::Read, Action::Update, Action::Insert, Action::Scan, Action::Modify];

impl Mix {
    /// Workload A (session store): half reads, half updates.
    pub(crate) const A: Mix = Mix { shares: [50, 50, 0, 0, 0] };
    /// Workload B (photo tagging): mostly reads.
    pub(crate) const B: Mix = Mix { shares: [95, 5, 0, 0, 0] };
    /// Workload C (user profile cache): only reads.
    pub(crate) const C: Mix = Mix { shares: [100, 0, 0, 0, 0] };
    /// Workload D (status updates): mostly reads of recently inserted records.
    pub(crate) const D: Mix = Mix { shares: [95, 0, 5, 0, 0] };
    /// Workload E (threaded conversations): mostly short scans.
    pub(crate) const E: Mix = Mix { shares: [0, 0, 5, 95, 0] };
    /// Workload F (user database): half reads, half read-modify-writes.
    pub(crate) const F: Mix = Mix { shares: [50, 0, 0, 0, 50] };

    /// Maps a random number in `0..100` to an action.
    pub(crate) fn action(self, roll: u8) -> Action {
        let mut end = 0;
        for (action, share) in ACTIONS.into_iter().zip(self.shares) {
            end += share;
            if roll < end {
                return action;
            }
        }
        Action::Read
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mixes_match_the_ycsb_paper() {
        let count = |mix: Mix, action| (0..100).filter(|roll| mix.action(*roll) == action).count();
        let shares = |mix| ACTIONS.map(|action| count(mix, action));
        assert_eq!(shares(Mix::A), [50, 50, 0, 0, 0]);
        assert_eq!(shares(Mix::B), [95, 5, 0, 0, 0]);
        assert_eq!(shares(Mix::C), [100, 0, 0, 0, 0]);
        assert_eq!(shares(Mix::D), [95, 0, 5, 0, 0]);
        assert_eq!(shares(Mix::E), [0, 0, 5, 95, 0]);
        assert_eq!(shares(Mix::F), [50, 0, 0, 0, 50]);
    }
}

//! The six mixes of YCSB ("Benchmarking Cloud Serving Systems with YCSB", 2010), with their usual shares.
//!
//! Records are values as all workloads have them (`--value-size 1000` is YCSB's own size), and an update writes the whole
//! record. What is inserted follows the loaded keys, so that a scan and "the latest" find it.

/// One of the mixes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Mix {
    /// Shares in percent, in the order of [`Action`]; together 100.
    shares: [u8; 5],
}

/// What is done to a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Read one.
    Read,
    /// Overwrite one.
    Update,
    /// Add one.
    Insert,
    /// Read some in order.
    Scan,
    /// Read one, then overwrite it.
    Modify,
}

const ACTIONS: [Action; 5] =
    [Action::Read, Action::Update, Action::Insert, Action::Scan, Action::Modify];

impl Mix {
    /// Sessions: updates are as frequent as reads.
    pub(crate) const A: Mix = Mix { shares: [50, 50, 0, 0, 0] };
    /// Tags of photos: mostly reads.
    pub(crate) const B: Mix = Mix { shares: [95, 5, 0, 0, 0] };
    /// Profiles: reads only.
    pub(crate) const C: Mix = Mix { shares: [100, 0, 0, 0, 0] };
    /// News: reads of what was just inserted.
    pub(crate) const D: Mix = Mix { shares: [95, 0, 5, 0, 0] };
    /// Threads: short scans.
    pub(crate) const E: Mix = Mix { shares: [0, 0, 5, 95, 0] };
    /// Accounts: records are read, changed and written back.
    pub(crate) const F: Mix = Mix { shares: [50, 0, 0, 0, 50] };

    /// The action of a number below 100.
    pub(crate) fn action(self, drawn: u8) -> Action {
        let mut end = 0;
        for (action, share) in ACTIONS.into_iter().zip(self.shares) {
            end += share;
            if drawn < end {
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
    fn shares_are_those_of_the_paper() {
        let count =
            |mix: Mix, action| (0..100).filter(|drawn| mix.action(*drawn) == action).count();
        let shares = |mix| ACTIONS.map(|action| count(mix, action));
        assert_eq!(shares(Mix::A), [50, 50, 0, 0, 0]);
        assert_eq!(shares(Mix::B), [95, 5, 0, 0, 0]);
        assert_eq!(shares(Mix::C), [100, 0, 0, 0, 0]);
        assert_eq!(shares(Mix::D), [95, 0, 5, 0, 0]);
        assert_eq!(shares(Mix::E), [0, 0, 5, 95, 0]);
        assert_eq!(shares(Mix::F), [50, 0, 0, 0, 50]);
    }
}

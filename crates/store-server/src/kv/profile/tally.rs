//! Finds the heaviest keys or clients of the last minute, in bounded memory.

use std::{cmp::Reverse, collections::BTreeMap, mem, time::Duration};

use proto::internal::Load;

/// The minute consists of intervals, which expire one by one.
const INTERVALS: usize = 6;
const INTERVAL_SECONDS: u64 = 10;

/// An interval that reaches this many names forgets the lighter half.
const NAMES_MAX: usize = 256;

/// The number of names in a report.
const REPORTED_MAX: usize = 100;

pub(super) struct Tally<N> {
    /// A ring of intervals, each with its number.
    intervals: [(u64, BTreeMap<N, Load>); INTERVALS],
}

impl<N> Default for Tally<N> {
    fn default() -> Tally<N> {
        Tally { intervals: Default::default() }
    }
}

impl<N: Ord + Clone> Tally<N> {
    /// Returns the load of `name` in the current interval.
    pub(super) fn entry(&mut self, now: Duration, name: N) -> &mut Load {
        let current = now.as_secs() / INTERVAL_SECONDS;
        let (number, loads) = &mut self.intervals[current as usize % INTERVALS];
        if current > *number {
            *number = current;
            loads.clear();
        }

        if loads.len() >= NAMES_MAX && !loads.contains_key(&name) {
            *loads = heaviest_first(mem::take(loads)).take(NAMES_MAX / 2).collect();
        }
        loads.entry(name).or_default()
    }

    /// Returns the heaviest names that pass `filter`, heaviest first.
    pub(super) fn heaviest(
        &self,
        now: Duration,
        filter: &dyn Fn(&N) -> bool,
    ) -> impl Iterator<Item = (N, Load)> {
        self.ranked(now, filter).take(REPORTED_MAX)
    }

    /// Returns all names that pass `filter`, heaviest first.
    pub(super) fn ranked(
        &self,
        now: Duration,
        filter: &dyn Fn(&N) -> bool,
    ) -> impl Iterator<Item = (N, Load)> {
        let current = now.as_secs() / INTERVAL_SECONDS;
        let recent =
            self.intervals.iter().filter(|(number, _)| current < number + INTERVALS as u64);

        let mut totals = BTreeMap::<N, Load>::new();
        for (name, load) in recent.flat_map(|(_, loads)| loads).filter(|(name, _)| filter(name)) {
            *totals.entry(name.clone()).or_default() += *load;
        }
        heaviest_first(totals)
    }
}

fn heaviest_first<N>(loads: BTreeMap<N, Load>) -> impl Iterator<Item = (N, Load)> {
    let mut loads = Vec::from_iter(loads);
    loads.sort_by_key(|(_, load)| Reverse(load.weight()));
    loads.into_iter()
}

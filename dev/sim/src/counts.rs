//! Per-run event counters. Each run executes on a single thread, so the counters are thread-local.

use std::{cell::RefCell, collections::BTreeMap};

thread_local! {
    static COUNTS: RefCell<BTreeMap<&'static str, u64>> = const { RefCell::new(BTreeMap::new()) };
}

/// Increments a counter by one.
pub(crate) fn count(name: &'static str) {
    count_by(name, 1);
}

/// Increments a counter by `times`.
pub(crate) fn count_by(name: &'static str, times: u64) {
    COUNTS.with_borrow_mut(|counts| *counts.entry(name).or_default() += times);
}

/// Returns all counters and resets them.
pub(crate) fn take() -> BTreeMap<&'static str, u64> {
    COUNTS.take()
}

//! What happened in a run, in numbers. One thread plays one run, and whoever sees something counts it here.

use std::{cell::RefCell, collections::BTreeMap};

thread_local! {
    static COUNTS: RefCell<BTreeMap<&'static str, u64>> = const { RefCell::new(BTreeMap::new()) };
}

/// Something has happened once more.
pub(crate) fn count(what: &'static str) {
    count_all(what, 1);
}

/// Something has happened so many times.
pub(crate) fn count_all(what: &'static str, times: u64) {
    COUNTS.with_borrow_mut(|counts| *counts.entry(what).or_default() += times);
}

/// What was counted since the last call.
pub(crate) fn take() -> BTreeMap<&'static str, u64> {
    COUNTS.take()
}

//! Controls the coverage probes, buggify points and mutants in the code under test
//! ([`types::marks`]) for the duration of a run.
//!
//! Without the `marks` feature these hooks are compiled out, so no probes are counted and no
//! buggify point fires.

use std::collections::BTreeMap;

/// Decides whether the buggify point with the given name fires now.
pub(crate) type Buggify = Box<dyn FnMut(&'static str) -> bool>;

/// Resets the probe counts and installs the buggify callback and the mutant.
#[cfg(feature = "marks")]
pub(crate) fn set(buggify: Buggify, mutant: Option<&'static str>) {
    types::marks::take_counts();
    types::marks::set_buggify(Some(buggify));
    types::marks::set_mutant(mutant);
}

/// Disables buggify and the mutant, and returns the probe counts.
#[cfg(feature = "marks")]
pub(crate) fn reset() -> BTreeMap<&'static str, u64> {
    types::marks::set_buggify(None);
    types::marks::set_mutant(None);
    types::marks::take_counts()
}

/// Returns the wakers of the futures that were paused since the last call. The caller must
/// eventually wake each one.
#[cfg(feature = "marks")]
pub(crate) fn take_paused() -> Vec<std::task::Waker> {
    types::marks::take_paused()
}

/// Does nothing, because the hooks are compiled out.
#[cfg(not(feature = "marks"))]
pub(crate) fn set(_buggify: Buggify, mutant: Option<&'static str>) {
    assert!(mutant.is_none(), "mutants require the `marks` feature");
}

/// Returns no counts, because the hooks are compiled out.
#[cfg(not(feature = "marks"))]
pub(crate) fn reset() -> BTreeMap<&'static str, u64> {
    BTreeMap::new()
}

/// Returns no wakers, because futures never pause without the hooks.
#[cfg(not(feature = "marks"))]
pub(crate) fn take_paused() -> Vec<std::task::Waker> {
    Vec::new()
}

//! Instrumentation macros for deterministic simulation testing.
//!
//! - [`sometimes!`](crate::sometimes) is a coverage probe for a rare event. The simulator counts
//!   the hits, and fails if the probe is never hit.
//! - [`buggify!`](crate::buggify) is a fault injection point, e.g. for a short message, an early
//!   timeout or a full queue. The injected behaviour must be something that can also happen in
//!   production.
//! - [`mutant!`](crate::mutant) reintroduces a known bug, to verify that the tests catch the bug.
//! - [`pause!`](crate::pause) is a preemption point in `async` code. The simulator polls futures
//!   sequentially, so it needs these points to explore other interleavings.
//!
//! Without this crate's `sim` and `mutants` features, the macros expand to `()` or `false` and have
//! no runtime cost. Production binaries never enable these features.
//!
//! All state is thread-local, so that parallel simulations do not interfere with each other.

/// Whether this build contains the code behind the macros.
pub const HAS_TEST_HOOKS: bool = cfg!(any(feature = "sim", feature = "mutants"));

#[cfg(feature = "sim")]
mod sim {
    use std::{
        cell::RefCell,
        collections::BTreeMap,
        future::poll_fn,
        task::{Poll, Waker},
    };

    /// A callback that decides whether to inject the named fault.
    pub type Buggify = Box<dyn FnMut(&'static str) -> bool>;

    thread_local! {
        static COUNTS: RefCell<BTreeMap<&'static str, u64>> = const { RefCell::new(BTreeMap::new()) };
        static BUGGIFY: RefCell<Option<Buggify>> = const { RefCell::new(None) };
        static PAUSED: RefCell<Vec<Waker>> = const { RefCell::new(Vec::new()) };
    }

    /// Records a hit of the coverage probe `name`. Called by [`sometimes!`](crate::sometimes).
    pub fn hit(name: &'static str) {
        COUNTS.with_borrow_mut(|counts| *counts.entry(name).or_default() += 1);
    }

    /// Returns how often the probe `name` has fired on this thread since the last [`take_counts`].
    pub fn count(name: &str) -> u64 {
        COUNTS.with_borrow(|counts| counts.get(name).copied().unwrap_or(0))
    }

    /// Returns the hit counts of all probes on this thread and resets them.
    pub fn take_counts() -> BTreeMap<&'static str, u64> {
        COUNTS.with_borrow_mut(std::mem::take)
    }

    /// Sets this thread's callback for [`buggify!`](crate::buggify). `None` disables fault
    /// injection. The callback must not call `buggify!` itself.
    pub fn set_buggify(generator: Option<Buggify>) {
        BUGGIFY.with_borrow_mut(|slot| *slot = generator);
    }

    /// Returns true if the fault `name` should be injected now. Called by
    /// [`buggify!`](crate::buggify).
    pub fn buggify(name: &'static str) -> bool {
        BUGGIFY.with_borrow_mut(|slot| slot.as_mut().is_some_and(|generator| generator(name)))
    }

    /// Suspends the calling future if [`buggify`] returns true for `name`. Called by
    /// [`pause!`](crate::pause).
    pub async fn pause(name: &'static str) {
        let mut resumed = !buggify(name);
        poll_fn(|cx| {
            if std::mem::replace(&mut resumed, true) {
                Poll::Ready(())
            } else {
                PAUSED.with_borrow_mut(|paused| paused.push(cx.waker().clone()));
                Poll::Pending
            }
        })
        .await;
    }

    /// Returns the wakers of the futures that paused on this thread since the last call. The caller
    /// must eventually wake each future.
    pub fn take_paused() -> Vec<Waker> {
        PAUSED.with_borrow_mut(std::mem::take)
    }
}

#[cfg(feature = "sim")]
pub use sim::*;

#[cfg(feature = "mutants")]
mod mutants {
    use std::cell::Cell;

    thread_local! {
        static MUTANT: Cell<Option<&'static str>> = const { Cell::new(None) };
    }

    /// Enables the named mutant on this thread and disables any other.
    pub fn set_mutant(name: Option<&'static str>) {
        MUTANT.set(name);
    }

    /// Returns the enabled mutant, if any.
    pub fn mutant() -> Option<&'static str> {
        MUTANT.get()
    }
}

#[cfg(feature = "mutants")]
pub use mutants::*;

/// Records a hit of a coverage probe. Expands to `()` without the `sim` feature of `types`.
#[cfg(feature = "sim")]
#[macro_export]
macro_rules! sometimes {
    ($name:literal) => {
        $crate::marks::hit($name)
    };
}

/// Records a hit of a coverage probe. Expands to `()` without the `sim` feature of `types`.
#[cfg(not(feature = "sim"))]
#[macro_export]
macro_rules! sometimes {
    ($name:literal) => {
        ()
    };
}

/// Returns true if a fault should be injected here. Expands to `false` without the `sim` feature of
/// `types`.
#[cfg(feature = "sim")]
#[macro_export]
macro_rules! buggify {
    ($name:literal) => {
        $crate::marks::buggify($name)
    };
}

/// Returns true if a fault should be injected here. Expands to `false` without the `sim` feature of
/// `types`.
#[cfg(not(feature = "sim"))]
#[macro_export]
macro_rules! buggify {
    ($name:literal) => {
        false
    };
}

/// Lets the simulator suspend `async` code at this point. Expands to `()` without the `sim` feature
/// of `types`.
#[cfg(feature = "sim")]
#[macro_export]
macro_rules! pause {
    ($name:literal) => {
        $crate::marks::pause($name).await
    };
}

/// Lets the simulator suspend `async` code at this point. Expands to `()` without the `sim` feature
/// of `types`.
#[cfg(not(feature = "sim"))]
#[macro_export]
macro_rules! pause {
    ($name:literal) => {
        ()
    };
}

/// Returns true if the named mutant is enabled. Expands to `false` without the `mutants` feature of
/// `types`.
#[cfg(feature = "mutants")]
#[macro_export]
macro_rules! mutant {
    ($name:literal) => {
        $crate::marks::mutant() == Some($name)
    };
}

/// Returns true if the named mutant is enabled. Expands to `false` without the `mutants` feature of
/// `types`.
#[cfg(not(feature = "mutants"))]
#[macro_export]
macro_rules! mutant {
    ($name:literal) => {
        false
    };
}

pub use crate::{buggify, mutant, pause, sometimes};

#[cfg(test)]
mod tests {
    #[cfg(not(any(feature = "sim", feature = "mutants")))]
    #[test]
    fn macros_are_constants_without_features() {
        sometimes!("never counted");
        const { assert!(!buggify!("never") && !mutant!("never")) }
    }

    #[cfg(feature = "sim")]
    #[test]
    fn counts_probes_and_consults_buggify_callback() {
        use super::{count, set_buggify, take_counts};
        take_counts();
        sometimes!("seen");
        sometimes!("seen");
        assert_eq!((count("seen"), count("unseen")), (2, 0));
        assert_eq!(take_counts().into_iter().collect::<Vec<_>>(), [("seen", 2)]);
        assert_eq!(count("seen"), 0);

        assert!(!buggify!("a"), "buggify should be off without a callback");
        set_buggify(Some(Box::new(|name| name == "a")));
        assert!(buggify!("a") && !buggify!("b"));
        set_buggify(None);
        assert!(!buggify!("a"));
    }

    #[cfg(feature = "sim")]
    #[test]
    fn pause_suspends_future_at_selected_point() {
        use std::{
            pin::pin,
            task::{Context, Poll, Waker},
        };

        use super::{set_buggify, take_paused};
        set_buggify(Some(Box::new(|name| name == "here")));
        let mut future = pin!(async {
            crate::pause!("not here");
            crate::pause!("here");
        });
        let mut cx = Context::from_waker(Waker::noop());
        assert_eq!(future.as_mut().poll(&mut cx), Poll::Pending);
        assert_eq!(take_paused().len(), 1);
        assert_eq!(future.as_mut().poll(&mut cx), Poll::Ready(()));
        assert_eq!(take_paused().len(), 0);
        set_buggify(None);
    }

    #[cfg(feature = "mutants")]
    #[test]
    fn only_one_mutant_is_enabled() {
        use super::set_mutant;
        assert!(!mutant!("a"));
        set_mutant(Some("a"));
        assert!(mutant!("a") && !mutant!("b"));
        set_mutant(None);
        assert!(!mutant!("a"));
    }
}

//! A condition variable whose notifications can be batched.
//!
//! Waking a thread costs about as much as a small request. A consumer that is woken by the first of
//! many items also processes that item alone. A producer that is about to enqueue several items can
//! wrap the calls in [`batch`], which defers the notifications and sends each once at the end.

use std::{
    cell::RefCell,
    sync::{Arc, Condvar, MutexGuard, PoisonError},
    time::Duration,
};

/// A condition variable that wakes one waiting thread. Clones share the same condition variable.
#[derive(Clone, Debug, Default)]
pub struct Bell(Arc<Condvar>);

thread_local! {
    /// The notifiers to signal when this thread's current [`batch`] ends, or `None` outside a
    /// batch.
    static HELD: RefCell<Option<Vec<Bell>>> = const { RefCell::new(None) };
}

impl Bell {
    /// Releases `guard` and waits for a notification, for at most `timeout`. Spurious wakeups are
    /// possible.
    pub fn wait<'a, T>(&self, guard: MutexGuard<'a, T>, patience: Duration) -> MutexGuard<'a, T> {
        self.0.wait_timeout(guard, patience).unwrap_or_else(PoisonError::into_inner).0
    }

    /// Wakes one waiting thread. Inside [`batch`], the wakeup is deferred until the batch ends.
    pub fn ring(&self) {
        let is_held = HELD.with_borrow_mut(|held| {
            let Some(held) = held else { return false };
            if !held.iter().any(|bell| Arc::ptr_eq(&bell.0, &self.0)) {
                held.push(self.clone());
            }
            true
        });
        if !is_held {
            self.0.notify_one();
        }
    }
}

/// Runs `calls` and defers their notifications. Each notifier is signalled once at the end, even if
/// `calls` panics. `calls` must not wait for a thread that one of these notifications would wake.
pub fn together<T>(calls: impl FnOnce() -> T) -> T {
    struct Through;
    impl Drop for Through {
        fn drop(&mut self) {
            for bell in HELD.take().into_iter().flatten() {
                bell.0.notify_one();
            }
        }
    }
    if HELD.with_borrow(Option::is_some) {
        return calls();
    }
    HELD.set(Some(Vec::new()));
    let _through = Through;
    calls()
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    #[test]
    fn bells_ring_once_and_at_the_end_of_what_is_done_together() {
        let held = || HELD.with_borrow(|held| held.as_ref().map(Vec::len));
        let (one, other) = (Bell::default(), Bell::default());
        one.ring();
        assert_eq!(held(), None, "a notification outside a batch must not be deferred");
        together(|| {
            one.ring();
            together(|| one.clone().ring());
            assert_eq!(held(), Some(1), "a nested batch must not send the notifications");
            other.ring();
            assert_eq!(held(), Some(2));
        });
        assert_eq!(held(), None);
        let panicked = std::panic::catch_unwind(|| together(|| panic!("a bug")));
        assert!(panicked.is_err() && held().is_none());
    }

    #[test]
    fn who_waits_is_woken_when_the_others_are_through() {
        let (count, bell) = (Arc::new(Mutex::new(0)), Bell::default());
        let waiter = {
            let (count, bell) = (Arc::clone(&count), bell.clone());
            crate::task::spawn("waiter", move || {
                let mut count = count.lock().unwrap();
                while *count < 3 {
                    count = bell.wait(count, Duration::from_secs(60));
                }
            })
            .unwrap()
        };
        together(|| {
            for _ in 0..3 {
                *count.lock().unwrap() += 1;
                bell.ring();
            }
        });
        waiter.join().unwrap();
    }
}

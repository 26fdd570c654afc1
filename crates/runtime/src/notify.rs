//! A condition variable whose notifications can be batched.
//!
//! Waking a thread costs about as much as serving a small request. Waking a consumer for the first
//! of many items also defeats batching, because the consumer processes that item on its own. A
//! producer that is about to enqueue several items can wrap the calls in [`batch`]. The
//! notifications are then deferred, and each notifier is signalled once at the end.

use std::{cell::RefCell, sync::Arc, time::Duration};

use types::sync::{Condvar, MutexGuard};

/// A condition variable that wakes one waiting thread. Clones share the same condition variable.
#[derive(Clone, Debug, Default)]
pub struct Notifier(Arc<Condvar>);

thread_local! {
    /// The notifiers to signal when this thread's current [`batch`] ends, or `None` outside a
    /// batch.
    static DEFERRED: RefCell<Option<Vec<Notifier>>> = const { RefCell::new(None) };
}

impl Notifier {
    /// Releases `guard` and waits for a notification, for at most `timeout`. Spurious wakeups are
    /// possible.
    pub fn wait<'a, T>(&self, guard: MutexGuard<'a, T>, timeout: Duration) -> MutexGuard<'a, T> {
        self.0.wait_timeout(guard, timeout)
    }

    /// Wakes one waiting thread. Inside [`batch`], the wakeup is deferred until the batch ends.
    pub fn notify(&self) {
        let is_deferred = DEFERRED.with_borrow_mut(|deferred| {
            let Some(deferred) = deferred else { return false };
            if !deferred.iter().any(|notifier| Arc::ptr_eq(&notifier.0, &self.0)) {
                deferred.push(self.clone());
            }
            true
        });
        if !is_deferred {
            self.0.notify_one();
        }
    }
}

/// Runs `calls` and defers all notifications that it sends. Each notifier is signalled once at the
/// end, even if `calls` panics. `calls` must not wait for a thread that a deferred notification
/// would wake.
pub fn batch<T>(calls: impl FnOnce() -> T) -> T {
    struct FlushGuard;
    impl Drop for FlushGuard {
        fn drop(&mut self) {
            for notifier in DEFERRED.take().into_iter().flatten() {
                notifier.0.notify_one();
            }
        }
    }
    if DEFERRED.with_borrow(Option::is_some) {
        return calls();
    }
    DEFERRED.set(Some(Vec::new()));
    let _guard = FlushGuard;
    calls()
}

#[cfg(test)]
mod tests {

    use types::sync::Mutex;

    use super::*;

    #[test]
    fn batch_defers_and_deduplicates_notifications() {
        let deferred = || DEFERRED.with_borrow(|deferred| deferred.as_ref().map(Vec::len));
        let one = Notifier::default();
        let other = Notifier::default();
        one.notify();
        assert_eq!(deferred(), None, "a notification outside a batch must not be deferred");
        batch(|| {
            one.notify();
            batch(|| one.clone().notify());
            assert_eq!(deferred(), Some(1), "a nested batch must not send the notifications");
            other.notify();
            assert_eq!(deferred(), Some(2));
        });
        assert_eq!(deferred(), None);
        let panicked = std::panic::catch_unwind(|| batch(|| panic!("a bug")));
        assert!(panicked.is_err() && deferred().is_none());
    }

    #[test]
    fn waiter_wakes_when_batch_ends() {
        let count = Arc::new(Mutex::new(0));
        let notifier = Notifier::default();
        let waiter = {
            let count = Arc::clone(&count);
            let notifier = notifier.clone();
            crate::task::spawn("waiter", move || {
                let mut count = count.lock();
                while *count < 3 {
                    count = notifier.wait(count, Duration::from_secs(60));
                }
            })
            .unwrap()
        };

        batch(|| {
            for _ in 0..3 {
                *count.lock() += 1;
                notifier.notify();
            }
        });
        waiter.join().unwrap();
    }
}

//! Moves CPU-heavy async tasks off the threads that serve short requests.
//!
//! A task calls [`enter_heavy`] before a long computation, such as handling a large request. The
//! code that polls the task learns of this through [`poll_on`], and moves the task to the
//! large-request pool. There it only delays other heavy tasks.

use std::{cell::Cell, future::poll_fn, task::Poll};

/// The thread pool on which a task is being polled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Pool {
    /// The task is not polled through [`poll_on`] and cannot be moved, so heavy work starts
    /// immediately.
    #[default]
    Anywhere,
    /// The pool that serves short requests. Heavy work waits until the task has been moved.
    Front,
    /// The pool dedicated to heavy work.
    Aside,
}

thread_local! {
    /// The pool of the task that this thread is polling, and whether the task has called
    /// [`enter_heavy`] during this poll.
    static HERE: Cell<(Pool, bool)> = const { Cell::new((Pool::Anywhere, false)) };
}

/// Waits until the current task is on a pool where it may run a long computation.
pub async fn turn() {
    poll_fn(|cx| {
        let (place, _) = HERE.get();
        HERE.set((place, true));
        if place != Pool::Front {
            return Poll::Ready(());
        }
        // Yield, so that the task can be moved and polled again on the large-request pool.
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Runs `poll` with the current pool set to `pool`. Returns its result, and whether the task called
/// [`enter_heavy`].
pub fn polled<T>(place: Pool, poll: impl FnOnce() -> T) -> (T, bool) {
    struct Before((Pool, bool));
    impl Drop for Before {
        fn drop(&mut self) {
            HERE.set(self.0);
        }
    }
    let _before = Before(HERE.replace((place, false)));
    let polled = poll();
    (polled, HERE.get().1)
}

#[cfg(test)]
mod tests {
    use std::{
        future::Future,
        pin::pin,
        task::{Context, Waker},
    };

    use super::*;

    #[test]
    fn long_work_waits_only_beside_short_work() {
        let mut cx = Context::from_waker(Waker::noop());
        let mut work = pin!(turn());
        let mut poll = |place| polled(place, || work.as_mut().poll(&mut cx).is_ready());
        assert_eq!(polled(Pool::Front, || ()), ((), false));
        assert_eq!([poll(Pool::Front), poll(Pool::Front)], [(false, true); 2]);
        assert_eq!(poll(Pool::Aside), (true, true));
        assert!(pin!(turn()).poll(&mut cx).is_ready(), "an unmanaged task must not wait");
        let panicked = std::panic::catch_unwind(|| polled(Pool::Front, || panic!("a bug")));
        assert!(panicked.is_err() && HERE.get().0 == Pool::Anywhere);
    }
}

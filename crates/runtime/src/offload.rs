//! Moves CPU-heavy async tasks off the threads that serve short requests.
//!
//! A task calls [`enter_heavy`] before a long computation, such as handling a large request. The
//! executor polls the task through [`poll_on`], sees the call, and moves the task to the
//! large-request pool. On that pool, the task can only delay other heavy tasks.

use std::{cell::Cell, future::poll_fn, task::Poll};

/// The thread pool on which a task is being polled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Pool {
    /// The task is not polled through [`poll_on`] and cannot be moved to another pool, so
    /// [`enter_heavy`] returns immediately.
    #[default]
    Unmanaged,
    /// The pool that serves short requests. A task that calls [`enter_heavy`] on this pool is
    /// suspended until it has been moved to [`Pool::LargeRequest`].
    Main,
    /// The pool dedicated to heavy work.
    LargeRequest,
}

thread_local! {
    /// The pool of the task that this thread is polling, and whether the task has called
    /// [`enter_heavy`] during this poll.
    static CURRENT: Cell<(Pool, bool)> = const { Cell::new((Pool::Unmanaged, false)) };
}

/// Waits until the current task is on a pool where it may run a long computation.
pub async fn enter_heavy() {
    poll_fn(|cx| {
        let (pool, _) = CURRENT.get();
        CURRENT.set((pool, true));
        if pool != Pool::Main {
            return Poll::Ready(());
        }
        // Yield, so that the task can be moved and polled again on the large-request pool.
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Runs `poll` with the current pool set to `pool`. Returns the result of `poll`, and whether the
/// task called [`enter_heavy`]. The task must not wait for the disk.
pub fn poll_on<T>(pool: Pool, poll: impl FnOnce() -> T) -> (T, bool) {
    struct Restore((Pool, bool));
    impl Drop for Restore {
        fn drop(&mut self) {
            CURRENT.set(self.0);
        }
    }
    let _restore = Restore(CURRENT.replace((pool, false)));
    let result = crate::blocking::forbid(poll);
    (result, CURRENT.get().1)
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
    fn heavy_work_yields_only_on_main_pool() {
        let mut cx = Context::from_waker(Waker::noop());
        let mut work = pin!(enter_heavy());
        let mut poll = |pool| poll_on(pool, || work.as_mut().poll(&mut cx).is_ready());
        assert_eq!(poll_on(Pool::Main, || ()), ((), false));
        assert_eq!([poll(Pool::Main), poll(Pool::Main)], [(false, true); 2]);
        assert_eq!(poll(Pool::LargeRequest), (true, true));
        assert!(pin!(enter_heavy()).poll(&mut cx).is_ready(), "an unmanaged task must not wait");
        let panicked = std::panic::catch_unwind(|| poll_on(Pool::Main, || panic!("a bug")));
        assert!(panicked.is_err() && CURRENT.get().0 == Pool::Unmanaged);
    }
}

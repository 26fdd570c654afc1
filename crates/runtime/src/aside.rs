//! Long work of tasks that share a thread with short ones.
//!
//! Who is about to compute for long, because a request is large, waits for its [`turn`]. Whoever polls the task hears of it
//! ([`polled`]) and takes the task to threads where it holds up only its like.

use std::{cell::Cell, future::poll_fn, task::Poll};

/// The thread pool that polls a task.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Pool {
    /// Nobody would take it elsewhere: its turn is always now.
    #[default]
    Anywhere,
    /// Beside short work: long work waits until the task is somewhere else.
    Front,
    /// Among its like.
    Aside,
}

thread_local! {
    /// Where this thread polls a task now, and whether that has asked for a turn.
    static HERE: Cell<(Pool, bool)> = const { Cell::new((Pool::Anywhere, false)) };
}

/// Waits until the caller may compute for long.
pub async fn turn() {
    poll_fn(|cx| {
        let (place, _) = HERE.get();
        HERE.set((place, true));
        if place != Pool::Front {
            return Poll::Ready(());
        }
        // The next poll comes from elsewhere.
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Polls a task at `place`. Returns also whether something in it has asked for a turn.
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
        assert!(pin!(turn()).poll(&mut cx).is_ready(), "nobody would take it elsewhere");
        let panicked = std::panic::catch_unwind(|| polled(Pool::Front, || panic!("a bug")));
        assert!(panicked.is_err() && HERE.get().0 == Pool::Anywhere);
    }
}

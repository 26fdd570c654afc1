//! Lets a busy stream share its thread with other connections.
//!
//! Returning `Pending` once is not enough, because a connection polls its streams again after each
//! frame. The stream must stay pending until Tokio has checked the other sockets.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
    time::Duration,
};

use futures_util::task::AtomicWaker;

/// How long a stream works before it yields.
const TIME_SLICE: Duration = Duration::from_millis(1);

#[derive(Default)]
pub(super) struct TimeSlice {
    end: Option<Duration>,
    pause: Option<Arc<Pause>>,
}

#[derive(Default)]
struct Pause {
    is_over: AtomicBool,
    stream: AtomicWaker,
}

impl TimeSlice {
    /// Returns the end of the current slice. If that slice is used up, first waits for other tasks.
    pub(super) fn poll_end(&mut self, now: Duration, cx: &Context<'_>) -> Poll<Duration> {
        if self.end.take_if(|end| now > *end).is_some() {
            // The first poll of a yield passes its waker to Tokio, and is never ready.
            let waker = Waker::from(Arc::clone(self.pause.insert(Arc::default())));
            let _ = pin!(tokio::task::yield_now()).poll(&mut Context::from_waker(&waker));
        }

        if let Some(pause) = &self.pause {
            pause.stream.register(cx.waker());
            if !pause.is_over.load(Ordering::Acquire) {
                return Poll::Pending;
            }
        }
        self.pause = None;
        Poll::Ready(*self.end.get_or_insert(now + TIME_SLICE))
    }

    /// Ends the slice, because the stream has run out of work.
    pub(super) fn on_idle(&mut self) {
        self.end = None;
    }
}

impl Wake for Pause {
    fn wake(self: Arc<Pause>) {
        self.is_over.store(true, Ordering::Release);
        self.stream.wake();
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;

    #[tokio::test]
    async fn used_slice_stays_pending_until_other_tasks_have_run() {
        let cx = Context::from_waker(Waker::noop());
        let mut slice = TimeSlice::default();
        assert_eq!(slice.poll_end(Duration::ZERO, &cx), Poll::Ready(TIME_SLICE));

        let other = tokio::spawn(async {});
        for _ in 0..2 {
            assert_eq!(slice.poll_end(2 * TIME_SLICE, &cx), Poll::Pending);
        }
        assert_eq!(poll_fn(|cx| slice.poll_end(2 * TIME_SLICE, cx)).await, 3 * TIME_SLICE);
        assert!(other.is_finished());
    }
}

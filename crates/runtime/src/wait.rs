//! Tells the caller of a future what the future waits for.
//!
//! A future notes the cause before it returns `Pending`, and the caller reads the note right after
//! the poll. The note is thread-local, so the layers in between pass no context, and a future that
//! never waits pays nothing. The caller measures the time.

use std::{cell::Cell, future::poll_fn, pin::Pin, time::Duration};

/// The cause of a request's wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// A write is in the admission queue.
    Admission,
    /// Another command on the same keys is in flight.
    Latch,
    /// Another transaction holds a lock.
    Lock,
    /// A write is being persisted, replicated and applied.
    Raft,
    /// The peer confirms with a quorum that it may serve a read.
    ReadIndex,
    /// A read is in the read pool.
    ReadPool,
    /// A read waits for the disk, or for its turn to use the disk.
    Disk,
    /// The memory quota for responses is exhausted.
    Memory,
    /// A request to the scheduler is in flight.
    Scheduler,
    /// The future noted no cause.
    Other,
}

/// What a future noted during one poll.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Notes {
    /// The cause of the wait that follows the poll.
    pub wait: Wait,
    /// How long another thread worked for the future during the wait before the poll.
    pub work: Duration,
    /// How long that thread waited for the disk. This is not part of `work`.
    pub disk: Duration,
}

const NO_NOTES: Notes = Notes { wait: Wait::Other, work: Duration::ZERO, disk: Duration::ZERO };

thread_local! {
    static NOTES: Cell<Notes> = const { Cell::new(NO_NOTES) };
}

impl Wait {
    /// The number of causes.
    pub const COUNT: usize = Wait::Other as usize + 1;

    /// Notes that the current future is about to return `Pending` for this cause.
    #[inline]
    pub fn note(self) {
        NOTES.set(Notes { wait: self, ..NOTES.get() });
    }

    /// Attributes all waits of `future` to this cause, whatever `future` notes itself.
    pub fn on<F: Future + Unpin>(self, mut future: F) -> impl Future<Output = F::Output> {
        poll_fn(move |cx| {
            let poll = Pin::new(&mut future).poll(cx);
            if poll.is_pending() {
                self.note();
            }
            poll
        })
    }
}

/// Notes that another thread worked for the current future during the wait that has just ended.
pub fn note_work(work: Duration, disk: Duration) {
    NOTES.set(Notes { work, disk, ..NOTES.get() });
}

/// Runs `poll`, and returns its result with the notes that it made.
#[inline]
pub fn observe<T>(poll: impl FnOnce() -> T) -> (T, Notes) {
    NOTES.set(NO_NOTES);
    let result = poll();
    (result, NOTES.get())
}

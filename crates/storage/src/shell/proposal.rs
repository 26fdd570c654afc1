//! The pending result of an in-flight write.
//!
//! Each write allocates one slot. The store completes the slot through a [`Ticket`], and the caller
//! awaits it through a [`Proposal`]. A ticket that is dropped without a result completes with
//! `Undetermined`, so the caller never hangs.

use std::{
    fmt,
    future::Future,
    marker::PhantomData,
    mem,
    pin::{Pin, pin},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, Wake, Waker},
    thread::{self, Thread},
};

use types::RegionError;

use super::{executor::Decided, storage::Inner};
use crate::{Error, Latching, Result, Swapped, command::Answer, raw::Routed};

/// A proposed write. Await it on any runtime, or block on it with [`wait`](Proposal::wait).
///
/// By the time a proposal is returned, its command is already queued for its region, behind all
/// earlier commands. The exception is the first writes to a v1 cluster. They are only proposed once
/// the key mode has been pinned and the proposal is polled. Dropping a proposal does not cancel its
/// command.
///
/// # Errors
///
/// Resolves to [`RegionError::Undetermined`] if the write may or may not have been applied. Any
/// other error means that it was not applied.
#[must_use = "the result reports whether the write was applied"]
pub struct Proposal<T> {
    state: State,
    answer: PhantomData<fn() -> T>,
}

enum State {
    /// The command was rejected before it was proposed.
    Refused(Error),
    /// The command is waiting for the scheduler to pin the key mode.
    Latching(Box<Latch>),
    /// The command was proposed and is in flight or complete.
    Proposed(Arc<Slot>),
    /// The result was returned to the caller.
    Finished,
}

struct Latch {
    asking: Latching,
    storage: Arc<Inner>,
    command: Option<Routed>,
}

/// A type that a command's result converts to. Implemented for the return types of
/// [`crate::Storage`]'s writes.
pub trait FromAnswer: sealed::Sealed + Sized {}

impl<T: sealed::Sealed> FromAnswer for T {}

/// The term in which a read was granted.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReadTerm(pub(super) u64);

mod sealed {
    use types::Region;

    use super::{Answer, ReadTerm, Swapped};

    /// Converts a command result to the type that the caller expects.
    pub trait Sealed: Sized {
        #[doc(hidden)]
        #[expect(private_interfaces, reason = "the trait is sealed, so only this crate calls it")]
        fn from_answer(answer: Answer) -> Option<Self>;
    }

    #[expect(private_interfaces, reason = "the trait is sealed, so only this crate calls it")]
    impl Sealed for () {
        fn from_answer(answer: Answer) -> Option<()> {
            matches!(answer, Answer::Done).then_some(())
        }
    }

    impl Sealed for ReadTerm {
        fn from_answer(answer: Answer) -> Option<ReadTerm> {
            if let Answer::Readable { term } = answer { Some(ReadTerm(term)) } else { None }
        }
    }

    #[expect(private_interfaces, reason = "the trait is sealed, so only this crate calls it")]
    impl Sealed for Swapped {
        fn from_answer(answer: Answer) -> Option<Swapped> {
            if let Answer::Swapped(swapped) = answer { Some(swapped) } else { None }
        }
    }

    #[expect(private_interfaces, reason = "the trait is sealed, so only this crate calls it")]
    impl Sealed for Vec<Region> {
        fn from_answer(answer: Answer) -> Option<Vec<Region>> {
            if let Answer::Changed(regions) = answer { Some(regions) } else { None }
        }
    }

    #[expect(private_interfaces, reason = "the trait is sealed, so only this crate calls it")]
    impl Sealed for u64 {
        fn from_answer(answer: Answer) -> Option<u64> {
            if let Answer::Removed(removed) = answer { Some(removed) } else { None }
        }
    }
}

/// A one-shot cell that passes a result from the store to the caller.
#[derive(Debug, Default)]
pub(super) struct Slot {
    content: Mutex<Content>,
}

#[derive(Debug, Default)]
enum Content {
    #[default]
    Empty,
    Awaited(Waker),
    Answered(Result<Answer>),
    Taken,
}

impl Slot {
    /// Creates an empty slot and the ticket that completes it.
    pub(super) fn new() -> (Arc<Slot>, Ticket) {
        let slot = Arc::new(Slot::default());
        (slot.clone(), Ticket { slot: Some(slot), decided: None })
    }

    /// Like [`new`](Slot::new), but the ticket holds `guards` until it completes the slot.
    pub(super) fn keeping(decided: Decided) -> (Arc<Slot>, Ticket) {
        let slot = Arc::new(Slot::default());
        (slot.clone(), Ticket { slot: Some(slot), decided: Some(Box::new(decided)) })
    }

    fn content(&self) -> MutexGuard<'_, Content> {
        // Poisoning is harmless, because the content is only ever replaced as a whole.
        self.content.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn put(&self, answer: Result<Answer>) -> Option<Waker> {
        match mem::replace(&mut *self.content(), Content::Answered(answer)) {
            Content::Awaited(waker) => Some(waker),
            Content::Empty | Content::Answered(_) | Content::Taken => None,
        }
    }

    fn poll(&self, cx: &Context<'_>) -> Poll<Result<Answer>> {
        let mut content = self.content();
        if let Content::Awaited(waker) = &*content
            && waker.will_wake(cx.waker())
        {
            return Poll::Pending;
        }
        match mem::replace(&mut *content, Content::Taken) {
            Content::Empty | Content::Awaited(_) => {
                *content = Content::Awaited(cx.waker().clone());
                Poll::Pending
            }
            Content::Answered(answer) => Poll::Ready(answer),
            Content::Taken => unreachable!("slot polled after its result was taken"),
        }
    }
}

/// The store's side of a slot. It completes the slot exactly once.
#[derive(Debug)]
pub(super) struct Ticket {
    slot: Option<Arc<Slot>>,
    #[expect(dead_code, reason = "only held for its Drop impl")]
    decided: Option<Box<Decided>>,
}

impl Ticket {
    /// Stores the result and returns the caller's waker. This allows completing many tickets before
    /// waking any callers.
    pub(super) fn answer(mut self, answer: Result<Answer>) -> Option<Waker> {
        self.slot.take().and_then(|slot| slot.put(answer))
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let Some(slot) = self.slot.take() else { return };
        if let Some(waker) = slot.put(Err(undetermined("the store stopped before the request completed"))) {
            waker.wake();
        }
    }
}

/// Returns the error for a write with an unknown outcome.
pub(super) fn undetermined(reason: impl fmt::Display) -> Error {
    RegionError::Undetermined { reason: reason.to_string() }.into()
}

impl<T> Proposal<T> {
    /// Creates a proposal that fails immediately with `error`.
    pub(super) fn refused(error: Error) -> Proposal<T> {
        Proposal { state: State::Refused(error), answer: PhantomData }
    }

    /// Creates an in-flight proposal whose result will arrive in `slot`.
    pub(super) fn proposed(slot: Arc<Slot>) -> Proposal<T> {
        Proposal { state: State::Proposed(slot), answer: PhantomData }
    }

    /// Creates a proposal that waits for the key mode to be pinned before it proposes `command`.
    pub(super) fn latching(asking: Latching, storage: Arc<Inner>, command: Routed) -> Proposal<T> {
        let latch = Latch { asking, storage, command: Some(command) };
        Proposal { state: State::Latching(Box::new(latch)), answer: PhantomData }
    }
}

impl<T: FromAnswer> Proposal<T> {
    /// Blocks the current thread until the result is available. Must not be called from async
    /// tasks.
    pub fn wait(self) -> Result<T> {
        let waker = Waker::from(Arc::new(Unpark(thread::current())));
        let mut cx = Context::from_waker(&waker);
        let mut proposal = pin!(self);
        loop {
            match proposal.as_mut().poll(&mut cx) {
                Poll::Ready(answer) => return answer,
                Poll::Pending => thread::park(),
            }
        }
    }
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Unpark>) {
        self.0.unpark();
    }
}

impl<T: FromAnswer> Future for Proposal<T> {
    type Output = Result<T>;

    fn poll(mut self: Pin<&mut Proposal<T>>, cx: &mut Context<'_>) -> Poll<Result<T>> {
        loop {
            match mem::replace(&mut self.state, State::Finished) {
                State::Refused(error) => return Poll::Ready(Err(error)),
                State::Latching(mut latch) => match latch.asking.as_mut().poll(cx) {
                    Poll::Pending => {
                        self.state = State::Latching(latch);
                        return Poll::Pending;
                    }
                    Poll::Ready(held) => {
                        let command = latch
                            .command
                            .take()
                            .expect("command should be present until the key mode is pinned");
                        self.state = latch.storage.propose_latched::<T>(held, command).state;
                    }
                },
                State::Proposed(slot) => {
                    let Poll::Ready(answer) = slot.poll(cx) else {
                        self.state = State::Proposed(slot);
                        return Poll::Pending;
                    };
                    let answer = answer.map(|answer| {
                        T::from_answer(answer).expect("result type should match the command")
                    });
                    return Poll::Ready(answer);
                }
                State::Finished => panic!("proposal polled after completion"),
            }
        }
    }
}

impl<T> fmt::Debug for Proposal<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = match &self.state {
            State::Refused(_) => "Rejected",
            State::Latching(_) => "PinningKeyMode",
            State::Proposed(_) => "Proposed",
            State::Finished => "Finished",
        };
        f.debug_tuple("Proposal").field(&state).finish()
    }
}

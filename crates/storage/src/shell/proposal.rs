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
    sync::Arc,
    task::{Context, Poll, Wake, Waker},
    thread::{self, Thread},
};

use runtime::wait::Wait;
use types::{RegionError, sync::Mutex};

use super::executor::CommandGuards;
use crate::{Error, KeyModeGuard, Result, Swapped, command::CommandResult};

/// A proposed write. Await it on any runtime, or block on it with [`wait`](Proposal::wait).
///
/// By the time a proposal is returned, its command is already queued for its region, behind all
/// earlier commands. The exceptions are the first writes to an API v1 cluster, which wait for the
/// key mode, and a compare-and-swap whose key is not in memory. They are queued only while their
/// proposal is polled. Dropping a proposal does not cancel a queued command.
///
/// # Errors
///
/// Resolves to [`RegionError::Undetermined`] if the write may or may not have been applied. Any
/// other error means that the write was not applied.
#[must_use = "the result reports whether the write was applied"]
pub struct Proposal<T> {
    state: State,
    result: PhantomData<fn() -> T>,
}

enum State {
    /// The command was rejected before it was proposed.
    Rejected(Error),
    /// The command is waiting for the scheduler or the disk before it is proposed.
    Deferred(Pin<Box<dyn Future<Output = Result<Proposal<()>>> + Send>>),
    /// The command was proposed and is in flight or complete.
    Proposed(Arc<Slot>),
    /// The result was returned to the caller.
    Finished,
}

/// Marks the types that a [`Proposal`] can resolve to, which are the result types of the write
/// methods of [`crate::Storage`].
pub trait FromCommandResult: sealed::Sealed + Sized {}

impl<T: sealed::Sealed> FromCommandResult for T {}

/// The term in which a read was granted.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReadTerm(pub(super) u64);

mod sealed {
    use types::Region;

    use super::{CommandResult, ReadTerm, Swapped};

    /// Converts a command result to the type that the caller expects.
    pub trait Sealed: Sized {
        #[doc(hidden)]
        #[expect(private_interfaces, reason = "the trait is sealed, so only this crate calls it")]
        fn from_result(result: CommandResult) -> Option<Self>;
    }

    #[expect(private_interfaces, reason = "the trait is sealed, so only this crate calls it")]
    impl Sealed for () {
        fn from_result(result: CommandResult) -> Option<()> {
            matches!(result, CommandResult::Done).then_some(())
        }
    }

    impl Sealed for ReadTerm {
        fn from_result(result: CommandResult) -> Option<ReadTerm> {
            if let CommandResult::Readable { term } = result { Some(ReadTerm(term)) } else { None }
        }
    }

    #[expect(private_interfaces, reason = "the trait is sealed, so only this crate calls it")]
    impl Sealed for Swapped {
        fn from_result(result: CommandResult) -> Option<Swapped> {
            if let CommandResult::Swapped(swapped) = result { Some(swapped) } else { None }
        }
    }

    #[expect(private_interfaces, reason = "the trait is sealed, so only this crate calls it")]
    impl Sealed for Vec<Region> {
        fn from_result(result: CommandResult) -> Option<Vec<Region>> {
            if let CommandResult::Changed(regions) = result { Some(regions) } else { None }
        }
    }

    #[expect(private_interfaces, reason = "the trait is sealed, so only this crate calls it")]
    impl Sealed for u64 {
        fn from_result(result: CommandResult) -> Option<u64> {
            if let CommandResult::Removed(removed) = result { Some(removed) } else { None }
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
    Completed(Result<CommandResult>),
    Taken,
}

impl Slot {
    /// Creates an empty slot and the ticket that completes it.
    pub(super) fn new() -> (Arc<Slot>, Ticket) {
        let slot = Arc::new(Slot::default());
        (slot.clone(), Ticket { slot: Some(slot), guards: None, key_mode: None })
    }

    /// Like [`new`](Slot::new), but the ticket holds `guards` until it completes the slot.
    pub(super) fn with_guards(guards: CommandGuards) -> (Arc<Slot>, Ticket) {
        let slot = Arc::new(Slot::default());
        (slot.clone(), Ticket { slot: Some(slot), guards: Some(Box::new(guards)), key_mode: None })
    }

    fn put(&self, result: Result<CommandResult>) -> Option<Waker> {
        match mem::replace(&mut *self.content.lock(), Content::Completed(result)) {
            Content::Awaited(waker) => Some(waker),
            Content::Empty | Content::Completed(_) | Content::Taken => None,
        }
    }

    pub(super) fn poll(&self, cx: &Context<'_>) -> Poll<Result<CommandResult>> {
        let mut content = self.content.lock();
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
            Content::Completed(result) => Poll::Ready(result),
            Content::Taken => unreachable!("slot polled after its result was taken"),
        }
    }
}

/// The store's side of a slot. It completes the slot exactly once.
#[derive(Debug)]
pub(super) struct Ticket {
    slot: Option<Arc<Slot>>,
    guards: Option<Box<CommandGuards>>,
    /// The guard of a raw write in API mode v1.
    pub(super) key_mode: Option<KeyModeGuard>,
}

impl Ticket {
    /// Stores the result and returns the caller's waker without waking it. The store can then
    /// complete a whole batch of tickets before it wakes any caller.
    pub(super) fn complete(mut self, result: Result<CommandResult>) -> Option<Waker> {
        if let Some(guards) = self.guards.take()
            && result.is_ok()
        {
            guards.on_applied();
        }
        self.key_mode = None;
        self.slot.take().and_then(|slot| slot.put(result))
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let Some(slot) = self.slot.take() else { return };
        if let Some(waker) =
            slot.put(Err(undetermined("the store stopped before the request completed")))
        {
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
    pub(super) fn rejected(error: Error) -> Proposal<T> {
        Proposal { state: State::Rejected(error), result: PhantomData }
    }

    /// Creates an in-flight proposal whose result will arrive in `slot`.
    pub(super) fn proposed(slot: Arc<Slot>) -> Proposal<T> {
        Proposal { state: State::Proposed(slot), result: PhantomData }
    }

    /// Creates a proposal that continues as the result of `propose`, but with its own result type.
    pub(super) fn deferred(
        propose: impl Future<Output = Result<Proposal<()>>> + Send + 'static,
    ) -> Proposal<T> {
        Proposal { state: State::Deferred(Box::pin(propose)), result: PhantomData }
    }
}

impl<T: FromCommandResult> Proposal<T> {
    /// Blocks the current thread until the result is available. Must not be called from async
    /// tasks.
    pub fn wait(self) -> Result<T> {
        run_to_completion(self)
    }
}

/// Runs `future` on the current thread, which is parked until the future is woken.
pub fn run_to_completion<F: Future>(future: F) -> F::Output {
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    let mut cx = Context::from_waker(&waker);
    let mut future = pin!(future);
    loop {
        match future.as_mut().poll(&mut cx) {
            Poll::Ready(output) => return output,
            Poll::Pending => thread::park(),
        }
    }
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Unpark>) {
        self.0.unpark();
    }
}

impl<T: FromCommandResult> Future for Proposal<T> {
    type Output = Result<T>;

    fn poll(mut self: Pin<&mut Proposal<T>>, cx: &mut Context<'_>) -> Poll<Result<T>> {
        self.state
            .poll(cx)
            .map_ok(|result| T::from_result(result).expect("result type should match the command"))
    }
}

impl State {
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<CommandResult>> {
        loop {
            match mem::replace(self, State::Finished) {
                State::Rejected(error) => return Poll::Ready(Err(error)),
                State::Deferred(mut propose) => {
                    let Poll::Ready(proposal) = propose.as_mut().poll(cx) else {
                        *self = State::Deferred(propose);
                        return Poll::Pending;
                    };
                    *self = proposal?.state;
                }
                State::Proposed(slot) => {
                    let Poll::Ready(result) = slot.poll(cx) else {
                        *self = State::Proposed(slot);
                        Wait::Raft.note();
                        return Poll::Pending;
                    };
                    return Poll::Ready(result);
                }
                State::Finished => panic!("proposal polled after completion"),
            }
        }
    }
}

impl<T> fmt::Debug for Proposal<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = match &self.state {
            State::Rejected(_) => "Rejected",
            State::Deferred(_) => "Deferred",
            State::Proposed(_) => "Proposed",
            State::Finished => "Finished",
        };
        f.debug_tuple("Proposal").field(&state).finish()
    }
}

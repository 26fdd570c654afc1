//! Connects a [`StoreHandle`] to a store that runs without threads, as in the simulator.

use std::{collections::VecDeque, sync::Arc, task::Waker, time::Duration};

use types::RegionError;

use super::{
    StoreHandle, Views, Waiter,
    inbox::{Capacity, Inbox, InboxItem},
    waiters::Waiters,
};
use crate::store::{Input, Response, Token};

/// Runs one loop iteration of each of a store's threads, without waiting.
pub type StepFn = Box<dyn FnMut() -> crate::error::Result<()>>;

/// The receiving end of a [`StoreHandle`]. The caller polls it for inputs and delivers the
/// responses, in place of the store's threads.
#[derive(Debug)]
pub struct ManualDriver<A, W> {
    inbox: Arc<Inbox<A, W>>,
    waiters: Waiters<W>,
}

impl<A: Send + 'static, W: Waiter<A>> ManualDriver<A, W> {
    /// Creates a handle and its driver. The caller must keep `views` up to date. The first request
    /// gets the token after `last`.
    pub fn open(views: Arc<Views>, last: Token) -> (StoreHandle<A, W>, ManualDriver<A, W>) {
        let inbox = Arc::new(Inbox::new(Capacity::default()));
        let syncs = Arc::default();
        let applies = Arc::default();
        let handle = StoreHandle {
            inbox: Arc::clone(&inbox),
            views,
            syncs,
            applies,
            busy_percent: Arc::default(),
        };
        (handle, ManualDriver { inbox, waiters: Waiters::after(last) })
    }

    /// Returns the queued requests, log holds and lock scan results, as inputs for
    /// [`Store::step`](crate::Store::step). Other items, such as messages from other stores, are
    /// discarded.
    pub fn inputs<B>(&mut self) -> Vec<Input<B>> {
        if self.inbox.is_empty() && self.inbox.requests() == 0 {
            return Vec::new();
        }
        let mut incoming = VecDeque::new();
        self.inbox.take(&mut incoming, Duration::ZERO, 1);
        let admit = |incoming| match incoming {
            InboxItem::Request(request) => Some(Input::Request(self.waiters.admit(request))),
            InboxItem::Input(Input::LocksScanned { since, ts, locked: locked_ranges }) => {
                Some(Input::LocksScanned { since, ts, locked: locked_ranges })
            }
            InboxItem::Input(Input::Resolve(regions)) => Some(Input::Resolve(regions)),
            InboxItem::Input(Input::HoldLog) => Some(Input::HoldLog),
            InboxItem::Input(Input::Idle(is_idle)) => Some(Input::Idle(is_idle)),
            _ => None,
        };
        incoming.into_iter().filter_map(admit).collect()
    }

    /// Delivers the store's response to the request's waiter.
    pub fn respond(&mut self, token: Token, result: Result<Response<A>, RegionError>) {
        let waiter = self.waiters.take(token);
        wake(waiter.and_then(|waiter| waiter.respond(result)));
    }

    /// Notifies a read's waiter that its read index was confirmed in `term` and applied.
    pub fn allow_read(&mut self, token: Token, term: u64) {
        let waiter = self.waiters.take(token);
        wake(waiter.and_then(|waiter| waiter.allow_read(term)));
    }
}

fn wake(waker: Option<Waker>) {
    if let Some(waker) = waker {
        waker.wake();
    }
}

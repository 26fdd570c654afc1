//! A wait list for futures that are notified by ID.

use std::{
    collections::{BTreeMap, BTreeSet},
    task::{Context, Poll, Waker},
};

/// Tracks waiting futures and pending notifications by caller-assigned IDs.
#[derive(Debug, Default)]
pub(super) struct WaitList {
    notified: BTreeSet<u64>,
    wakers: BTreeMap<u64, Waker>,
}

impl WaitList {
    /// Consumes a pending notification for `id`. If there is none, registers the waker and returns
    /// `Pending`.
    pub(super) fn poll(&mut self, id: u64, cx: &Context<'_>) -> Poll<()> {
        if self.notified.remove(&id) {
            self.wakers.remove(&id);
            return Poll::Ready(());
        }
        self.wakers.insert(id, cx.waker().clone());
        Poll::Pending
    }

    /// Notifies `id`. The caller must wake the returned waker after releasing its mutex.
    pub(super) fn notify(&mut self, id: u64) -> Option<Waker> {
        self.notified.insert(id);
        self.wakers.remove(&id)
    }

    /// Checks the list against its owner's queues. `is_blocked` returns whether an ID must still
    /// wait, or `None` if the owner does not know the ID.
    pub(super) fn check_invariants(
        &self,
        is_blocked: &dyn Fn(u64) -> Option<bool>,
    ) -> Result<(), String> {
        if let Some(id) = self.wakers.keys().find(|id| is_blocked(**id) != Some(true)) {
            return Err(format!("waiter {id} is not blocked, but was not woken"));
        }
        if let Some(id) = self.notified.iter().find(|id| is_blocked(**id) != Some(false)) {
            return Err(format!("waiter {id} was notified, but is blocked or unknown"));
        }
        Ok(())
    }

    /// Removes `id` from the list. Returns whether it had an unconsumed notification.
    pub(super) fn remove(&mut self, id: u64) -> bool {
        self.wakers.remove(&id);
        self.notified.remove(&id)
    }
}

//! Assigns tokens to requests, and keeps their waiters until the store responds.

use rustc_hash::FxHashMap;
use types::{RegionEpoch, RegionId, StoreId};

use crate::store::{Request, RequestKind, Token};

/// The store ID that disables the store ID check. The caller has already performed that check.
const ANY_STORE: StoreId = StoreId(0);

/// A queued request that has no token yet.
#[derive(Debug)]
pub(super) struct PendingRequest<W> {
    pub(super) region_id: RegionId,
    pub(super) epoch: RegionEpoch,
    pub(super) kind: RequestKind,
    pub(super) waiter: Option<W>,
}

/// The waiters of in-flight requests, by token.
#[derive(Debug)]
pub(super) struct Waiters<W> {
    by_token: FxHashMap<Token, W>,
    last: Token,
}

impl<W> Default for Waiters<W> {
    fn default() -> Waiters<W> {
        Waiters::after(Token(0))
    }
}

impl<W> Waiters<W> {
    /// Creates an empty set whose tokens start after `last`.
    pub(super) fn after(last: Token) -> Waiters<W> {
        Waiters { by_token: FxHashMap::default(), last }
    }

    /// Returns the number of waiters.
    pub(super) fn len(&self) -> usize {
        self.by_token.len()
    }

    /// Assigns a token to a request and registers its waiter. Returns the request to pass to the
    /// store.
    pub(super) fn admit(&mut self, pending: PendingRequest<W>) -> Request {
        let PendingRequest { region_id, epoch, kind, waiter } = pending;
        self.last = Token(self.last.0 + 1);
        let token = self.last;
        if let Some(waiter) = waiter {
            self.by_token.insert(token, waiter);
        }
        Request { token, region_id, epoch, store_id: ANY_STORE, kind }
    }

    /// Removes and returns a request's waiter, if it has one.
    pub(super) fn take(&mut self, token: Token) -> Option<W> {
        self.by_token.remove(&token)
    }

    /// Removes and returns all waiters, in arbitrary order.
    pub(super) fn take_all(&mut self) -> impl Iterator<Item = W> + use<W> {
        std::mem::take(&mut self.by_token).into_values()
    }
}

//! Resolves the locks whose primary or secondaries are outside the client's keyspace.
//!
//! The state machines work with user keys, and cannot name such a key. The driver therefore resolves
//! these locks with full keys, and makes the state machine repeat its request.

use std::time::Duration;

use futures_util::future::BoxFuture;
use types::{TimeStamp, changes::BlockingLock, key::display};

use super::Client;
use crate::{
    request::StoreError,
    txn::{
        ResolveLocks, TxnResponse,
        command::{KeyError, Lock, Reply},
    },
};

/// A resolution in progress. It ends with the retryable error that replaces the store's response.
type Resolving<'a> = BoxFuture<'a, StoreError>;

impl Client {
    /// Starts to resolve the foreign locks in `response`. Returns `None` if there are none.
    pub(super) fn resolve_foreign_in(
        &self,
        response: &TxnResponse,
        timeout: Duration,
    ) -> Option<Resolving<'_>> {
        let blocking = response.errors.iter().filter_map(|error| match error {
            KeyError::Locked(lock) => Some(&**lock),
            _ => None,
        });
        let checked = match &response.reply {
            Reply::Status { lock: Some(lock), .. } => std::slice::from_ref(&**lock),
            Reply::Secondaries { locks, .. } => locks,
            _ => &[],
        };
        self.resolve_foreign(blocking.chain(checked), timeout)
    }

    /// Like [`Client::resolve_foreign_in`], for the locks that block a change feed.
    pub(super) fn resolve_foreign_blocking(&self, locks: &[BlockingLock]) -> Option<Resolving<'_>> {
        let convert = |BlockingLock { key, primary, start_ts, ttl_ms }| Lock {
            key,
            primary,
            start_ts,
            ttl_ms,
            ..Lock::default()
        };
        let locks: Vec<Lock> = locks.iter().cloned().map(convert).collect();
        self.resolve_foreign(locks.iter(), self.inner.call.attempt)
    }

    fn resolve_foreign<'a>(
        &self,
        locks: impl Iterator<Item = &'a Lock>,
        timeout: Duration,
    ) -> Option<Resolving<'_>> {
        let is_outside = |key| self.txn_layout().user_key(key).is_none();
        let is_foreign =
            |lock: &&'a Lock| is_outside(&lock.primary) || lock.secondaries.iter().any(is_outside);
        let foreign: Vec<Lock> = locks.filter(is_foreign).cloned().collect();

        let first = foreign.first()?;
        let reason = format!(
            "key {} is locked by transaction {}, which names a key outside the keyspace",
            display(&first.key),
            first.start_ts
        );
        Some(Box::pin(async move {
            let machine = ResolveLocks::new(foreign, TimeStamp::ZERO, timeout);
            let txns = self.with_full_keys().txn().with_timeout(timeout);
            StoreError::NotNow(match txns.drive(machine).await {
                Ok(_) => reason,
                Err(error) => format!("{reason}; cannot resolve the lock: {error}"),
            })
        }))
    }
}

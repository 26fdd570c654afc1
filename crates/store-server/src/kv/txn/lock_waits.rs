//! Connects pessimistic lock waits to the server's timers and to the deadlock detector.

use std::time::Duration;

use storage::{LockWaitEnv, WaitFuture};
use txn::{KeyError, LockInfo, WaitFor};
use types::{Bytes, TimeStamp};

use super::status::Status;
use crate::kv::KvService;

/// The lock wait context of one pessimistic lock request.
pub(crate) struct LockWaiter<'a> {
    pub(crate) kv: &'a KvService,
    /// The request's resource group tag. A deadlock error includes the tag in its wait chain.
    pub(crate) tag: Bytes,
}

impl LockWaitEnv for LockWaiter<'_> {
    fn sleep(&self, duration: Duration) -> WaitFuture<'_, ()> {
        Box::pin(tokio::time::sleep(duration))
    }

    fn run_after(&self, after: Duration, then: Box<dyn FnOnce() + Send>) {
        tokio::spawn(async move {
            tokio::time::sleep(after).await;
            then();
        });
    }

    fn deadlock<'a>(
        &'a self,
        start_ts: TimeStamp,
        locked: &'a LockInfo,
    ) -> WaitFuture<'a, KeyError> {
        let (key, tag) = (locked.key.clone(), self.tag.clone());
        let edge = WaitFor { start_ts, wait_for_ts: locked.start_ts, key, tag };
        match self.kv.detector() {
            Some(detector) => Box::pin(detector.detect(edge)),
            None => Box::pin(std::future::pending()),
        }
    }

    fn expiry<'a>(&'a self, locked: &'a LockInfo, now: TimeStamp) -> WaitFuture<'a, ()> {
        // A lock is still valid in the last millisecond of its TTL, and expires in the next.
        let expires_at =
            |ttl: u64| locked.start_ts.physical_ms().saturating_add(ttl).saturating_add(1);
        Box::pin(async move {
            let (mut now_ms, mut expiry_ms) = (now.physical_ms(), expires_at(locked.ttl));
            loop {
                if now_ms < expiry_ms {
                    tokio::time::sleep(Duration::from_millis(expiry_ms - now_ms)).await;
                    now_ms = expiry_ms;
                }
                // Transaction heartbeats extend only the primary lock, so check the primary's TTL.
                // A waiter must keep waiting while the transaction is live. If it woke up early, it
                // would retry in a tight loop and deadlocks would go undetected.
                match self.kv.peek_status(&locked.primary, locked.start_ts).await {
                    Ok(Status::Live { lock, .. }) if now_ms < expires_at(lock.lock_ttl) => {
                        expiry_ms = expires_at(lock.lock_ttl);
                    }
                    Ok(_) => return,
                    // The status is unknown, so wait until the request times out.
                    Err(_) => return std::future::pending().await,
                }
            }
        })
    }
}

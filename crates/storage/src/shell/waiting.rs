//! Pessimistic lock requests, which wait for locks held by other transactions.
//!
//! When a lock is released, the oldest waiting transaction is woken and retries. It either gets the
//! lock or a write conflict. After a conflict, its client soon retries and takes the lock, so the
//! next waiter is only woken after a short delay. Waking all waiters at once would be wasteful, as
//! they would just find the key locked again.
//!
//! A wait also ends when the lock's TTL expires, because only the waiting client can then resolve
//! the lock.

use std::{
    future::{Future, poll_fn},
    pin::{Pin, pin},
    task::Poll,
    time::Duration,
};

use txn::{
    KeyError, LockInfo,
    commands::{PessimisticLock, PessimisticLockAnswer, WaitTimeout},
};
use types::{Bytes, RequestContext, TimeStamp};

use super::{Storage, executor::Locking};
use crate::Result;

/// The default and maximum lock wait timeout (TiKV: `pessimistic-txn.wait-for-lock-timeout`).
const WAIT_MAX: Duration = Duration::from_secs(1);

/// How long the first woken client has to take the lock before the next waiter is woken (TiKV:
/// `pessimistic-txn.wake-up-delay-duration`).
const WAKE_NEXT_AFTER: Duration = Duration::from_millis(20);

/// The delay before reporting a lock that expired after the request's timestamp. client-go's clock
/// lags by up to two seconds, and it retries without backoff until it also sees the expiry.
const EXPIRY_PAUSE: Duration = Duration::from_millis(5);

/// A boxed future returned by [`LockWaitEnv`].
pub type Pending<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The timers and deadlock detection that lock waits need from the server.
pub trait Waiting: Send + Sync {
    /// Completes after `duration`.
    fn sleep(&self, duration: Duration) -> Pending<'_, ()>;

    /// Runs `then` after a delay, even if the caller has been cancelled by then.
    fn later(&self, after: Duration, then: Box<dyn FnOnce() + Send>);

    /// Completes with a deadlock error if transaction `start_ts` would form a wait-for cycle by
    /// waiting for `locked`. Never completes otherwise.
    fn deadlock<'a>(&'a self, start_ts: TimeStamp, locked: &'a LockInfo) -> Pending<'a, KeyError>;

    /// Completes when the TTL of the transaction that holds `locked` expires. `now` is the current
    /// time. Only the primary lock has the up-to-date TTL. An implementation that cannot query the
    /// primary should keep the default, which never completes.
    fn expiry<'a>(&'a self, _locked: &'a LockInfo, _now: TimeStamp) -> Pending<'a, ()> {
        Box::pin(std::future::pending())
    }
}

/// The reason why a lock wait ended.
enum End {
    Turn,
    Deadlock(KeyError),
    Expired,
    TimedOut,
}

impl Storage {
    /// Acquires pessimistic locks, waiting for conflicting locks up to the request's wait timeout.
    /// The inner error is a key error, in which case no locks were acquired.
    ///
    /// # Errors
    ///
    /// Returns the same errors as a raw write.
    pub async fn txn_lock(
        &self,
        context: &RequestContext,
        command: PessimisticLock,
        waiting: &dyn Waiting,
    ) -> Result<Result<PessimisticLockAnswer, KeyError>> {
        let patience = match command.wait_timeout {
            WaitTimeout::NoWait => return self.txn_write(context, command).await,
            WaitTimeout::Default => WAIT_MAX,
            WaitTimeout::Millis(millis) => Duration::from_millis(millis).min(WAIT_MAX),
        };
        let mut patience = waiting.sleep(patience);
        // The key that this request was last woken for.
        let mut had: Option<Bytes> = None;
        loop {
            let mut wait = match self.try_lock(context, &command).await {
                Ok(Locking::Waits(wait)) => wait,
                Ok(Locking::Done(Ok(answer))) => return Ok(Ok(answer)),
                Ok(Locking::Done(Err(error))) => {
                    self.pass_on(had, waiting);
                    return Ok(Err(error));
                }
                Err(error) => {
                    self.pass_on(had, waiting);
                    return Err(error);
                }
            };
            let mut locked = wait.locked.clone();
            let since = self.inner().replicated().clock.monotonic();
            let end = {
                let mut turn = pin!(wait.turn());
                // A transaction that holds no other locks cannot be part of a deadlock.
                let mut deadlock =
                    (!command.is_first_lock).then(|| waiting.deadlock(command.start_ts, &locked));
                let mut expiry = waiting.expiry(&locked, self.client_time(command.for_update_ts));
                poll_fn(|cx| {
                    if turn.as_mut().poll(cx).is_ready() {
                        return Poll::Ready(End::Turn);
                    }
                    if let Some(deadlock) = &mut deadlock
                        && let Poll::Ready(error) = deadlock.as_mut().poll(cx)
                    {
                        return Poll::Ready(End::Deadlock(error));
                    }
                    if expiry.as_mut().poll(cx).is_ready() {
                        return Poll::Ready(End::Expired);
                    }
                    patience.as_mut().poll(cx).map(|()| End::TimedOut)
                })
                .await
            };
            match end {
                End::Turn => had = Some(locked.key.clone()),
                End::Deadlock(error) => return Ok(Err(error)),
                End::Expired => {
                    // Leave the queue before pausing, so that this request does not consume the
                    // next waiter's wakeup.
                    drop(wait);
                    let end_ms = locked.start_ts.physical_ms().saturating_add(locked.ttl);
                    if command.for_update_ts.physical_ms() <= end_ms {
                        waiting.sleep(EXPIRY_PAUSE).await;
                    }
                    // Leave `unchanged_ms` at zero. If it showed a short wait, client-go would not
                    // try to resolve the lock.
                    return Ok(Err(KeyError::Locked(locked)));
                }
                End::TimedOut => {
                    // Clients only check a transaction's status if its lock has been unchanged for
                    // some time.
                    let waited = self.inner().replicated().clock.monotonic().saturating_sub(since);
                    locked.unchanged_ms = (waited.as_millis() as u64).max(1);
                    return Ok(Err(KeyError::Locked(locked)));
                }
            }
        }
    }

    /// Wakes the next waiter for `key` after a short delay. Called when a woken request did not
    /// take the lock.
    fn pass_on(&self, key: Option<Bytes>, waiting: &dyn Waiting) {
        let Some(key) = key else { return };
        let storage = self.clone();
        waiting.later(WAKE_NEXT_AFTER, Box::new(move || storage.wake_next(&key)));
    }
}

//! Requests for pessimistic locks, which wait for those that others have.
//!
//! Who waits is woken when the lock goes, the oldest transaction first, and asks again: it gets the lock, or learns that
//! there is something newer. Its client comes back in a moment and takes the lock then; so the next in the queue is woken
//! only if nobody has taken the key a little later. All at once would only find it locked again.
//!
//! A wait also ends when the lock's TTL does, because only the waiting client can then remove the lock.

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

/// How long is waited for a lock by default, and at most (TiKV: `pessimistic-txn.wait-for-lock-timeout`).
const WAIT_MAX: Duration = Duration::from_secs(1);

/// How long a key is left to the client of who was woken first (TiKV: `pessimistic-txn.wake-up-delay-duration`).
const WAKE_NEXT_AFTER: Duration = Duration::from_millis(20);

/// The pause before a lock is reported that expired after the request's timestamp. client-go's clock lags by up to two seconds, and
/// it retries without a backoff until it sees the expiry too.
const EXPIRY_PAUSE: Duration = Duration::from_millis(5);

/// Something that ends some time.
pub type Pending<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// What requests that wait for locks need of their process.
pub trait Waiting: Send + Sync {
    /// Ends after so long.
    fn sleep(&self, duration: Duration) -> Pending<'_, ()>;

    /// Does something after so long, whatever has become of the caller.
    fn later(&self, after: Duration, then: Box<dyn FnOnce() + Send>);

    /// Ends if transaction `start_ts` waits for itself when it waits for `locked`, be it by way of others; else never.
    fn deadlock<'a>(&'a self, start_ts: TimeStamp, locked: &'a LockInfo) -> Pending<'a, KeyError>;

    /// Ends when the TTL of the transaction that holds `locked` has expired. `now` is the current time. Only the primary lock
    /// has the current TTL, so a process that cannot ask the primary keeps the default, which never ends.
    fn expiry<'a>(&'a self, _locked: &'a LockInfo, _now: TimeStamp) -> Pending<'a, ()> {
        Box::pin(std::future::pending())
    }
}

/// What ends a wait.
enum End {
    Turn,
    Deadlock(KeyError),
    Expired,
    TimedOut,
}

impl Storage {
    /// Takes locks for a pessimistic transaction, and waits for those of others for as long as the request wants. The inner
    /// error is about the state of its keys: it has none of them.
    ///
    /// # Errors
    /// As of raw writes.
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
        // The key whose turn this request has had.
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
                // A transaction without other locks is in nobody's way.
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
                    // The wait is over, so the next waiter must not be passed over for this one.
                    drop(wait);
                    let end_ms = locked.start_ts.physical_ms().saturating_add(locked.ttl);
                    if command.for_update_ts.physical_ms() <= end_ms {
                        waiting.sleep(EXPIRY_PAUSE).await;
                    }
                    // `unchanged_ms` stays zero. After a short wait, client-go would not try to resolve the lock.
                    return Ok(Err(KeyError::Locked(locked)));
                }
                End::TimedOut => {
                    // Clients ask for the state of a transaction only if it has not moved for some time.
                    let waited = self.inner().replicated().clock.monotonic().saturating_sub(since);
                    locked.unchanged_ms = (waited.as_millis() as u64).max(1);
                    return Ok(Err(KeyError::Locked(locked)));
                }
            }
        }
    }

    /// A request has had its turn, and has not taken the lock: soon it is the next one's.
    fn pass_on(&self, key: Option<Bytes>, waiting: &dyn Waiting) {
        let Some(key) = key else { return };
        let storage = self.clone();
        waiting.later(WAKE_NEXT_AFTER, Box::new(move || storage.wake_next(&key)));
    }
}

//! Pessimistic lock requests, which wait for locks held by other transactions.
//!
//! When a lock is released, the oldest waiting transaction is woken and retries its request. Only a
//! fair request (`ForceLock`) then takes the lock. Any other fails with a write conflict, as in TiKV.
//! Its client soon sends the request again and takes the lock, so the next waiter is woken only
//! after a short delay. Waking all waiters at once would be wasteful, because most would find the
//! key locked again.
//!
//! An exclusive request that waits for a shared lock first closes the lock to new holders. It has
//! an edge to every holder in the wait-for graph. A shared request that joins a lock wakes the next
//! waiter, so queued shared requests join one after another. A holder that commits while others
//! remain wakes no waiter of a closed lock, because none of them could proceed.
//!
//! A wait also ends when the lock's TTL expires, because the store does not resolve expired locks
//! itself. The waiting client must do that.

use std::{
    future::{Future, poll_fn},
    pin::{Pin, pin},
    task::Poll,
    time::Duration,
};

use runtime::wait::Wait;
use txn::{
    KeyError, LockInfo, WaitFor,
    commands::{
        CloseSharedLock, LockMode, PessimisticLock, PessimisticLockResponse, WaitTimeout,
        WakeUpMode,
    },
};
use types::{Bytes, RequestContext, TimeStamp};

use super::{
    Storage,
    executor::LockAttempt,
    lock_waits::{LockWait, WaitTable},
};
use crate::Result;

/// The default and maximum lock wait timeout (TiKV: `pessimistic-txn.wait-for-lock-timeout`).
const WAIT_MAX: Duration = Duration::from_secs(1);

/// How long the first woken client has to take the lock before the next waiter is woken (TiKV:
/// `pessimistic-txn.wake-up-delay-duration`).
const WAKE_NEXT_AFTER: Duration = Duration::from_millis(20);

/// The delay before reporting a lock that the client may not yet consider expired. client-go's
/// clock lags by up to two seconds, and client-go retries without backoff until the lock has
/// expired by that clock. The delay throttles those retries.
const EXPIRY_PAUSE: Duration = Duration::from_millis(5);

/// A boxed future returned by [`LockWaitEnv`].
pub type WaitFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The timers and deadlock detection that lock waits need from the server.
pub trait LockWaitEnv: Send + Sync {
    /// Completes after `duration`.
    fn sleep(&self, duration: Duration) -> WaitFuture<'_, ()>;

    /// Runs `callback` after `delay`, even if the caller is cancelled in the meantime.
    fn run_after(&self, delay: Duration, callback: Box<dyn FnOnce() + Send>);

    /// Returns the request's resource group tag, which identifies the request in wait-for edges.
    fn tag(&self) -> Bytes {
        Bytes::new()
    }

    /// Reports that the request starts to wait for `locked`.
    fn on_wait(&self, _locked: &LockInfo) {}

    /// Adds the `edges` of one waiting request to the wait-for graph until the future is dropped.
    /// Completes with a deadlock error if one of them closes a cycle. Never completes otherwise.
    fn deadlock(&self, edges: Vec<WaitFor>) -> WaitFuture<'_, KeyError>;

    /// Completes when the TTL of the transaction that holds `locked` expires. `now` is the current
    /// time. Only the primary lock has the up-to-date TTL. An implementation that cannot query the
    /// primary lock should use this default implementation, which never completes.
    fn expiry<'a>(&'a self, _locked: &'a LockInfo, _now: TimeStamp) -> WaitFuture<'a, ()> {
        Box::pin(std::future::pending())
    }
}

/// The reason why a lock wait ended.
enum WaitOutcome {
    Woken,
    Deadlock(KeyError),
    Expired,
    TimedOut,
}

/// The wakeup that a request has consumed. Unless the request takes the lock or waits for it again,
/// dropping this value wakes the next waiter after a short delay.
struct Wakeup<'a> {
    key: Option<Bytes>,
    waits: &'a WaitTable,
    env: &'a dyn LockWaitEnv,
}

impl Wakeup<'_> {
    fn pass_on(&mut self) {
        let Some(key) = self.key.take() else { return };
        let waits = self.waits.clone();
        self.env.run_after(WAKE_NEXT_AFTER, Box::new(move || waits.wake_next(&key)));
    }
}

impl Drop for Wakeup<'_> {
    fn drop(&mut self) {
        self.pass_on();
    }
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
        mut command: PessimisticLock,
        env: &dyn LockWaitEnv,
    ) -> Result<Result<PessimisticLockResponse, KeyError>> {
        let timeout = match command.wait_timeout {
            WaitTimeout::NoWait => return self.txn_write(context, command).await,
            WaitTimeout::Default => WAIT_MAX,
            WaitTimeout::Millis(millis) => Duration::from_millis(millis).min(WAIT_MAX),
        };
        let mut timer = None;

        let mut wakeup = Wakeup { key: None, waits: &self.inner().executor().waits, env };
        // Whether the request has closed a shared lock since its last wait.
        let mut has_closed = false;
        loop {
            let mut wait = match self.try_lock(context, &command, env.tag()).await? {
                LockAttempt::Waits(wait) => wait,
                LockAttempt::Done(Err(error)) => return Ok(Err(error)),
                LockAttempt::Done(Ok(response)) => {
                    if !command.lock_only_if_exists || response.results.iter().all(|key| key.exists)
                    {
                        wakeup.key = None;
                    }
                    self.refresh_wait_edges(&command, env);
                    return Ok(Ok(response));
                }
            };
            wakeup.key.take_if(|key| *key == wait.first_lock().key);
            wakeup.pass_on();

            // Close a shared lock to new holders, at most once per wait. Then try again, because
            // the holders may have changed before the lock was closed.
            let key = wait.first_lock().key.clone();
            if !has_closed && must_close(&command, &wait.blocked) {
                drop(wait);
                let close = Box::pin(self.txn_write(context, CloseSharedLock { key }));
                if let Err(error) = close.await? {
                    return Ok(Err(error));
                }
                has_closed = true;
                continue;
            }
            has_closed = false;

            let clock = &self.inner().replicated().clock;
            let wait_start = clock.monotonic();
            let timer = timer.get_or_insert_with(|| env.sleep(timeout));
            match self.wait_for_lock(&mut wait, &command, timer, env).await {
                WaitOutcome::Woken => {
                    mark_woken(&mut command, wait.first_lock());
                    wakeup.key = Some(key);
                }
                WaitOutcome::Deadlock(error) => return Ok(Err(error)),
                WaitOutcome::Expired => {
                    return Ok(Err(end_expired_wait(wait, &command, env).await));
                }
                WaitOutcome::TimedOut => {
                    let waited = clock.monotonic().saturating_sub(wait_start);
                    return Ok(Err(timeout_error(&wait, waited)));
                }
            }
        }
    }

    /// Waits in a lock's queue, and returns the event that ended the wait. All waits of a request
    /// share one `timeout`.
    async fn wait_for_lock(
        &self,
        wait: &mut LockWait,
        command: &PessimisticLock,
        timeout: &mut WaitFuture<'_, ()>,
        env: &dyn LockWaitEnv,
    ) -> WaitOutcome {
        let locked = wait.first_lock().clone();
        env.on_wait(&locked);

        // A transaction that holds no other locks cannot be part of a deadlock.
        let mut deadlock = (!command.is_first_lock).then(|| env.deadlock(wait.edges()));
        let mut woken = pin!(wait.notified());
        let mut expiry = env.expiry(&locked, self.client_time(command.for_update_ts));

        let outcome = poll_fn(|cx| {
            // Check the timeout first, because a busy shared lock can wake a waiter often.
            if timeout.as_mut().poll(cx).is_ready() {
                return Poll::Ready(WaitOutcome::TimedOut);
            }
            if woken.as_mut().poll(cx).is_ready() {
                return Poll::Ready(WaitOutcome::Woken);
            }
            if let Some(deadlock) = &mut deadlock
                && let Poll::Ready(error) = deadlock.as_mut().poll(cx)
            {
                return Poll::Ready(WaitOutcome::Deadlock(error));
            }
            expiry.as_mut().poll(cx).map(|()| WaitOutcome::Expired)
        });
        Wait::Lock.on(outcome).await
    }

    /// Makes the remaining waiters retry after `command` has taken its locks, so that the deadlock
    /// detector learns of the new holder. The delay limits the retries on a hot key.
    fn refresh_wait_edges(&self, command: &PessimisticLock, env: &dyn LockWaitEnv) {
        let waits = &self.inner().executor().waits;
        let outdated = waits.take_outdated(command.keys.iter().map(|it| &it.key), command.start_ts);
        if !outdated.is_empty() {
            let waits = waits.clone();
            env.run_after(WAKE_NEXT_AFTER, Box::new(move || waits.wake(&outdated)));
        }
    }
}

/// Prepares the retry of a request that has waited for `locked`.
fn mark_woken(command: &mut PessimisticLock, locked: &LockInfo) {
    if command.wake_up_mode != WakeUpMode::ForceLock {
        let key_index = command.keys.iter().position(|it| it.key == locked.key);
        let key_index = key_index.expect("a request should wait for one of its keys");
        command.wake_up_mode = WakeUpMode::Woken { holder: locked.start_ts, key_index };
    }
}

/// Ends a wait for a lock whose TTL has expired. Returns the error that makes the client resolve
/// the lock.
async fn end_expired_wait(
    wait: LockWait,
    command: &PessimisticLock,
    env: &dyn LockWaitEnv,
) -> KeyError {
    let locked = wait.first_lock();
    let expiry_ms = locked.start_ts.physical_ms().saturating_add(locked.ttl);
    let blocked = wait.blocked.clone();

    // Leave the queue before pausing, so that this request does not consume the next waiter's
    // wakeup.
    drop(wait);
    if command.for_update_ts.physical_ms() <= expiry_ms {
        env.sleep(EXPIRY_PAUSE).await;
    }

    // Leave `unchanged_ms` at zero. client-go does not try to resolve a lock that is reported as
    // recently changed.
    blocked
}

/// Returns the error for a wait that timed out. It reports the wait time, because clients check a
/// transaction's status only after its lock has been unchanged for a while.
fn timeout_error(wait: &LockWait, waited: Duration) -> KeyError {
    let mut blocked = wait.blocked.clone();
    // A shared lock reports no wait time. Other holders can keep changing it after one holder has
    // crashed, so the client must always check the holders.
    if let KeyError::Locked(locked) = &mut blocked {
        locked.unchanged_ms = (waited.as_millis() as u64).max(1);
    }
    blocked
}

/// Returns true if `command` must close the shared lock that `blocked` it. A holder's own request
/// does not close the lock, because it can never be granted.
fn must_close(command: &PessimisticLock, blocked: &KeyError) -> bool {
    let KeyError::SharedLocked { holders, is_closed: false, .. } = blocked else { return false };
    command.mode == LockMode::Exclusive
        && holders.iter().all(|holder| holder.start_ts != command.start_ts)
}

//! [`TxnClient::add`], whose concurrent calls for one key share their transactions.
//!
//! Each busy counter has a queue and a task. The task locks the key, takes all waiting calls, adds
//! their deltas in order, and commits once. No caller drives it, so none can stall the others.
//!
//! Invariants:
//! 1. A counter has a queue exactly as long as it has a task.
//! 2. A call in the queue has had no effect. Its caller can therefore withdraw it, and report a
//!    definite failure. A call returns to the queue only before its deadline.

use std::{collections::BTreeMap, time::Duration};

use futures_util::future::BoxFuture;
use tokio::{sync::oneshot, time::timeout};
use types::{Bytes, Code, TimeStamp, key::display, limits, sync::Mutex};

use super::{Transaction, TxnClient};
use crate::{
    Error, Result,
    backoff::{Backoff, BackoffReason},
    request::copy,
    txn::{CommitMode, Expiry, lock},
};

/// The shortest timeout of an attempt to lock a counter. A request that times out may leave a lock,
/// which blocks the counter until its TTL ends.
const LOCK_TIMEOUT_MIN: Duration = Duration::from_millis(200);

/// The result of [`TxnClient::add`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sum {
    /// The counter's value directly after this addition.
    pub value: i64,
    /// The commit timestamp. Concurrent calls of one client can share it, and the counter's value at
    /// this version then includes all of them.
    pub version: TimeStamp,
}

/// The queues of a client's busy counters.
#[derive(Debug, Default)]
pub(in crate::shell) struct Counters {
    queues: BTreeMap<CounterId, Queue>,
    last_number: u64,
}

/// What the calls of one transaction must have in common.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct CounterId {
    /// The key with its keyspace prefix.
    request_key: Bytes,
    mode: CommitMode,
    request_source: &'static str,
    standby_token: u64,
}

#[derive(Debug, Default)]
struct Queue {
    /// The calls, by their order of arrival.
    waiting: BTreeMap<u64, Call>,
    /// The first error since the last commit, which explains a timeout.
    error: Option<Error>,
}

#[derive(Debug)]
struct Call {
    delta: i64,
    ttl: Option<Duration>,
    timeout: Duration,
    deadline: Duration,
    reply: oneshot::Sender<Result<Sum>>,
}

/// A caller's claim to its call. Dropping it withdraws the call, unless a commit has it.
struct Ticket<'a> {
    counters: &'a Mutex<Counters>,
    id: CounterId,
    number: u64,
}

/// The task that commits the calls of one counter.
struct Committer {
    txns: TxnClient,
    id: CounterId,
    key: Bytes,
    has_queue: bool,
}

impl TxnClient {
    /// Adds `delta` to the decimal integer at `key`, and returns the sum. A missing key counts as 0,
    /// and an existing key keeps its deadline. Concurrent calls wait for each other instead of
    /// conflicting, and those of one [`Client`](crate::Client) share their commits.
    ///
    /// If the future is dropped, the outcome is unknown.
    ///
    /// # Errors
    /// Returns [`Code::InvalidCounter`] if the value is not a 64-bit integer, or the sum overflows.
    /// Returns [`Error::Undetermined`] if the addition may have been committed.
    pub async fn add(&self, key: impl AsRef<[u8]>, delta: i64) -> Result<Sum> {
        self.add_shared(copy(key), delta, None).await
    }

    /// Like [`TxnClient::add`]. If this call creates the key, the key expires after `ttl`.
    ///
    /// # Errors
    /// Also returns the errors of [`Transaction::put_with_ttl`].
    pub async fn add_with_ttl(
        &self,
        key: impl AsRef<[u8]>,
        delta: i64,
        ttl: Duration,
    ) -> Result<Sum> {
        self.add_shared(copy(key), delta, Some(ttl)).await
    }

    fn add_shared(
        &self,
        key: Bytes,
        delta: i64,
        ttl: Option<Duration>,
    ) -> BoxFuture<'_, Result<Sum>> {
        Box::pin(async move {
            // The transaction checks the TTL again, from its own timestamp.
            if Expiry::from_ttl(ttl).deadline(TimeStamp::ZERO)?.is_some() {
                self.client.require_deadlines_within(self.options.timeout).await?;
            }
            let remaining = self.client.wait_for_scope(self.options.timeout).await?;

            let (reply, mut result) = oneshot::channel();
            let deadline = self.now().saturating_add(remaining);
            let call = Call { delta, ttl, timeout: self.options.timeout, deadline, reply };
            let ticket = self.enqueue(&key, call)?;

            let mut received = timeout(remaining, &mut result).await;
            if received.is_err() {
                // Like any commit, one that has taken the call gets as much time again.
                ticket.expire(&key);
                received = timeout(self.options.timeout, &mut result).await;
            }
            received.ok().and_then(Result::ok).unwrap_or_else(|| {
                let reason = "its commit has not finished".to_owned();
                Err(Error::Undetermined { operation: operation(&key), reason })
            })
        })
    }

    /// Queues `call`, and starts the counter's task if there is none.
    fn enqueue(&self, key: &Bytes, call: Call) -> Result<Ticket<'_>> {
        let client = &self.client;
        let id = CounterId {
            request_key: client.txn_layout().request_key(key.clone()),
            mode: self.mode,
            request_source: client.request_source,
            standby_token: client.standby_token,
        };

        let mut counters = client.inner.counters.lock();
        counters.last_number += 1;
        let number = counters.last_number;
        let has_task = counters.queues.contains_key(&id);
        let queue = counters.queues.entry(id.clone()).or_default();
        if queue.waiting.len() >= limits::CLIENT_ADDS_WAITING_MAX {
            let message = format!("cannot {}: too many calls are waiting", operation(key));
            return Err(Error::refused(Code::ServerIsBusy, message));
        }
        queue.waiting.insert(number, call);
        drop(counters);

        if !has_task {
            let committer =
                Committer { txns: self.clone(), id: id.clone(), key: key.clone(), has_queue: true };
            // The caller's own runtime might stop while other callers still need the task.
            client.inner.runtime.spawn(committer.run());
        }
        Ok(Ticket { counters: &client.inner.counters, id, number })
    }
}

impl Call {
    fn finish(self, result: Result<Sum>) {
        // The send fails only if the caller is no longer waiting.
        let _ = self.reply.send(result);
    }

    fn time_out(self, key: &Bytes, cause: Option<Error>) {
        let after = self.timeout;
        let cause = cause.map(Box::new);
        self.finish(Err(Error::Timeout { operation: operation(key), after, cause }));
    }
}

impl Queue {
    /// Fails the calls whose time is up, and forgets the cancelled ones.
    fn prune(&mut self, key: &Bytes, now: Duration) {
        let is_over = |_: &u64, call: &mut Call| call.deadline <= now || call.reply.is_closed();
        for (_, call) in self.waiting.extract_if(.., is_over) {
            call.time_out(key, self.error.clone());
        }
    }
}

impl Ticket<'_> {
    /// Fails the call with a timeout if it is still waiting.
    fn expire(&self, key: &Bytes) {
        if let Some(queue) = self.counters.lock().queues.get_mut(&self.id)
            && let Some(call) = queue.waiting.remove(&self.number)
        {
            call.time_out(key, queue.error.clone());
        }
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        if let Some(queue) = self.counters.lock().queues.get_mut(&self.id) {
            queue.waiting.remove(&self.number);
        }
    }
}

impl Committer {
    async fn run(mut self) {
        let mut backoff = Backoff::new(self.txns.client.next_seed());
        while let Some(remaining) = self.remaining_time() {
            // Give up early enough that the callers learn why they time out.
            let locked = self.lock((remaining / 2).max(LOCK_TIMEOUT_MIN)).await;
            let result = match locked {
                Ok(txn) => self.commit(txn).await,
                Err(error) if is_transient(&error) => Err(error),
                Err(error) => {
                    for call in self.take_calls().into_values() {
                        call.finish(Err(error.clone()));
                    }
                    Ok(())
                }
            };

            let Err(error) = result else {
                backoff = Backoff::new(backoff.fork());
                self.with_queue(|queue| queue.error = None);
                continue;
            };
            let reason =
                if error.is_conflict() { BackoffReason::Conflict } else { BackoffReason::Lock };
            self.with_queue(|queue| queue.error = queue.error.take().or(Some(error)));
            tokio::time::sleep(backoff.next(reason)).await;
        }
    }

    /// Returns the time until the last waiting call expires. Removes the queue if there is no call.
    fn remaining_time(&mut self) -> Option<Duration> {
        let mut counters = self.txns.client.inner.counters.lock();
        let now = self.txns.now();
        let queue = counters.queues.get_mut(&self.id)?;
        queue.prune(&self.key, now);

        let remaining = queue.waiting.values().map(|call| call.deadline - now).max();
        if remaining.is_none() {
            counters.queues.remove(&self.id);
            self.has_queue = false;
        }
        remaining
    }

    /// Changes the queue, and then prunes it.
    fn with_queue<T>(&self, change: impl FnOnce(&mut Queue) -> T) -> T {
        let mut counters = self.txns.client.inner.counters.lock();
        let queue = counters.queues.get_mut(&self.id).expect("a task should have a queue");
        let result = change(queue);
        queue.prune(&self.key, self.txns.now());
        result
    }

    fn take_calls(&self) -> BTreeMap<u64, Call> {
        self.with_queue(|queue| {
            queue.prune(&self.key, self.txns.now());
            std::mem::take(&mut queue.waiting)
        })
    }

    async fn lock(&self, timeout: Duration) -> Result<Transaction> {
        let mut txn = self.txns.clone().with_timeout(timeout).begin_optimistic().await?;
        let plan = txn.core.add_plan(&self.key).expect("a new transaction should hold no lock");
        txn.run_lock(lock::Plan { is_fresh: true, ..plan }).await?;
        Ok(txn)
    }

    /// Commits the waiting calls. Returns a transient error, after which they are waiting again.
    async fn commit(&self, mut txn: Transaction) -> Result<()> {
        // The commit fetches its own timestamp, so it also follows the calls that arrived after the
        // transaction began.
        let calls = self.take_calls();
        let add = |call: &Call| txn.core.add(self.key.clone(), call.delta, call.ttl);
        let sums: Vec<Result<i64>> = calls.values().map(add).collect();

        txn.set_timeout(calls.values().map(|call| call.timeout).max().unwrap_or(LOCK_TIMEOUT_MIN));
        let committed = if sums.iter().any(Result::is_ok) {
            txn.commit().await
        } else {
            // A program may exit as soon as it has its error, and must not leave the lock behind.
            txn.rollback_and_wait().await;
            Ok(None)
        };

        let mut again = BTreeMap::new();
        for ((number, call), sum) in calls.into_iter().zip(sums) {
            match (&committed, sum) {
                (Ok(version), sum) => {
                    call.finish(
                        sum.map(|value| Sum { value, version: version.unwrap_or_default() }),
                    );
                }
                (Err(error), Ok(_)) if !is_transient(error) => call.finish(Err(error.clone())),
                // An overflow may have been caused by additions that are not committed.
                (Err(_), _) => drop(again.insert(number, call)),
            }
        }

        let error = committed.err().filter(is_transient);
        self.with_queue(|queue| {
            queue.error = queue.error.take().or(error.clone());
            queue.waiting.append(&mut again);
        });
        error.map_or(Ok(()), Err)
    }
}

/// A task that ends early, because its runtime stops, must not leave its queue to later calls.
impl Drop for Committer {
    fn drop(&mut self) {
        if self.has_queue {
            self.txns.client.inner.counters.lock().queues.remove(&self.id);
        }
    }
}

/// Returns whether nothing was committed, and another transaction may succeed.
fn is_transient(error: &Error) -> bool {
    error.is_conflict() || error.is_retryable()
}

fn operation(key: &Bytes) -> String {
    format!("add to {}", display(key))
}

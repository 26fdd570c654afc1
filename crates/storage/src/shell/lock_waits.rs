//! Wait queues for pessimistic lock requests that are blocked by another transaction. Releasing a
//! lock wakes one waiter.

use std::{collections::BTreeMap, fmt, future::poll_fn, sync::Arc, time::Duration};

use txn::{KeyError, LockInfo, LockWaits, WaitFor};
use types::{Bytes, TimeStamp, sync::Mutex};

use super::wait_list::WaitList;

/// The lock wait queues of a store. Clones share the queues.
#[derive(Clone, Debug, Default)]
pub(super) struct WaitTable(Arc<Mutex<Table>>);

#[derive(Debug, Default)]
struct Table {
    waits: LockWaits,
    /// The blocked requests, until they leave or retry.
    waiters: BTreeMap<u64, Waiter>,
    last_id: u64,
    wait_list: WaitList,
}

/// A blocked request.
#[derive(Debug)]
struct Waiter {
    start_ts: TimeStamp,
    key: Bytes,
    /// The start timestamps of the transactions that hold the lock.
    holders: Vec<TimeStamp>,
    tag: Bytes,
    /// The monotonic time at which the request was queued.
    since: Duration,
    /// Whether the wait-for graph has the edges to `holders`, and no refresh is scheduled.
    has_edges: bool,
}

impl Waiter {
    fn edges(&self) -> impl Iterator<Item = WaitFor> {
        self.holders.iter().map(|&wait_for_ts| WaitFor {
            start_ts: self.start_ts,
            wait_for_ts,
            key: self.key.clone(),
            tag: self.tag.clone(),
        })
    }
}

/// A request's entry in the wait queue of a lock. Dropping the entry removes the request from the
/// queue.
pub(super) struct LockWait {
    /// The error that lists the blocking locks.
    pub(super) blocked: KeyError,
    id: u64,
    table: WaitTable,
}

impl LockWait {
    /// Returns the blocking lock. For a shared lock, returns the lock of the oldest holder.
    pub(super) fn first_lock(&self) -> &LockInfo {
        &self.blocked.blocking_locks()[0]
    }

    /// Returns the request's edges in the wait-for graph, one per holder of the lock. From now on,
    /// [`WaitTable::take_outdated`] reports the request if the lock gets another holder.
    pub(super) fn edges(&self) -> Vec<WaitFor> {
        let mut table = self.table.0.lock();
        let waiter = table.waiters.get_mut(&self.id).expect("a wait should have a waiter");
        waiter.has_edges = true;
        waiter.edges().collect()
    }

    /// Waits until this request is woken, which means that the lock may have been released. The
    /// caller should then retry the request. If the retry does not take the lock, the caller must
    /// wake the next waiter with [`WaitTable::wake_next`].
    pub(super) async fn notified(&mut self) {
        poll_fn(|cx| self.table.0.lock().wait_list.poll(self.id, cx)).await;
    }
}

impl WaitTable {
    /// Queues a request of transaction `start_ts` at time `now`. `blocked` must list at least one
    /// blocking lock. The caller must still hold the request's latches, so that the lock cannot be
    /// released before the request is queued.
    pub(super) fn wait(
        &self,
        blocked: KeyError,
        start_ts: TimeStamp,
        tag: Bytes,
        now: Duration,
    ) -> LockWait {
        let locks = blocked.blocking_locks();
        let key = locks[0].key.clone();
        let holders = locks.iter().map(|lock| lock.start_ts).collect();

        let mut table = self.0.lock();
        table.last_id += 1;
        let id = table.last_id;
        table.waits.wait(id, key.clone(), start_ts);
        table
            .waiters
            .insert(id, Waiter { start_ts, key, holders, tag, since: now, has_edges: false });
        LockWait { blocked, id, table: self.clone() }
    }

    /// Wakes all waiters for `key`, oldest transaction first.
    pub(super) fn wake_all(&self, key: &Bytes) {
        let mut wakers = Vec::new();
        {
            let mut table = self.0.lock();
            while let Some(id) = table.waits.next(key) {
                wakers.extend(table.wait_list.notify(id));
            }
        }

        for waker in wakers {
            waker.wake();
        }
    }

    /// Wakes the next waiter for `key` after its lock was released.
    pub(super) fn wake_next(&self, key: &Bytes) {
        let waker = {
            let mut table = self.0.lock();
            table.waits.next(key).and_then(|id| table.wait_list.notify(id))
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Returns the waiters for `keys` that have edges in the wait-for graph, but none to the new
    /// `holder`. Each waiter is returned only once.
    pub(super) fn take_outdated<'a>(
        &self,
        keys: impl Iterator<Item = &'a Bytes>,
        holder: TimeStamp,
    ) -> Vec<u64> {
        let table = &mut *self.0.lock();
        let mut outdated = Vec::new();
        for id in keys.flat_map(|key| table.waits.queue(key)) {
            if let Some(waiter) = table.waiters.get_mut(&id)
                && waiter.has_edges
                && !waiter.holders.contains(&holder)
            {
                waiter.has_edges = false;
                outdated.push(id);
            }
        }
        outdated
    }

    /// Wakes those of the requests `ids` that are still waiting.
    pub(super) fn wake(&self, ids: &[u64]) {
        let wakers: Vec<_> = {
            let table = &mut *self.0.lock();
            let waiting = ids.iter().filter(|id| table.waits.leave(**id));
            waiting.filter_map(|id| table.wait_list.notify(*id)).collect()
        };
        for waker in wakers {
            waker.wake();
        }
    }

    /// Returns whether there are no waiters.
    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().waits.is_empty()
    }

    /// Returns the number of waiters.
    pub(super) fn len(&self) -> usize {
        self.0.lock().waits.len()
    }

    /// Returns up to `limit` edges whose keys match `filter`, longest wait first. Each edge comes
    /// with the duration of its wait at time `now`.
    pub(super) fn edges(
        &self,
        filter: impl Fn(&[u8]) -> bool,
        limit: usize,
        now: Duration,
    ) -> Vec<(WaitFor, Duration)> {
        let table = self.0.lock();
        let waiters = table.waiters.values().filter(|waiter| filter(&waiter.key));
        let edges = waiters
            .flat_map(|waiter| waiter.edges().map(|edge| (edge, now.saturating_sub(waiter.since))));
        edges.take(limit).collect()
    }

    /// Checks that the queues match the waiters, and that no wakeup was lost or sent early.
    pub(super) fn check_invariants(&self) -> Result<(), String> {
        let table = self.0.lock();
        table.waits.check_invariants()?;

        // The reverse does not hold, because a woken waiter has left its queue.
        for (id, key, start_ts) in table.waits.requests() {
            let waiter = table.waiters.get(&id);
            if !waiter.is_some_and(|waiter| waiter.key == *key && waiter.start_ts == start_ts) {
                return Err(format!("request {id} for lock {key:?} has no matching waiter"));
            }
        }

        table.wait_list.check_invariants(&|id| {
            let waiter = table.waiters.get(&id)?;
            Some(table.waits.queue(&waiter.key).any(|queued| queued == id))
        })
    }
}

impl Drop for LockWait {
    fn drop(&mut self) {
        let was_notified = {
            let mut table = self.table.0.lock();
            table.waits.leave(self.id);
            table.waiters.remove(&self.id);
            table.wait_list.remove(self.id)
        };

        // This waiter was woken but will not retry, so wake the next waiter instead.
        if was_notified {
            self.table.wake_next(&self.first_lock().key);
        }
    }
}

impl fmt::Debug for LockWait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("LockWait").field(&self.blocked).finish()
    }
}

#[cfg(test)]
mod tests {
    use std::{
        future::Future,
        pin::pin,
        task::{Context, Poll, Waker},
    };

    use txn::LockKind;

    use super::*;

    fn wait(table: &WaitTable, key: &'static str, start_ts: u64) -> LockWait {
        let lock = txn::Lock::new(LockKind::Put, Bytes::from_static(b"p"), TimeStamp(1), 3000);
        let blocked = KeyError::Locked(Box::new(lock.into_info(key.into())));
        table.wait(blocked, TimeStamp(start_ts), Bytes::new(), Duration::ZERO)
    }

    fn is_notified(wait: &mut LockWait) -> bool {
        let mut cx = Context::from_waker(Waker::noop());
        pin!(wait.notified()).poll(&mut cx) == Poll::Ready(())
    }

    #[test]
    fn wakes_oldest_waiter_and_passes_on_unused_wakeup() {
        let table = WaitTable::default();
        let mut young = wait(&table, "a", 20);
        let mut old = wait(&table, "a", 10);
        let mut other = wait(&table, "b", 5);

        table.wake_next(&Bytes::from_static(b"a"));
        assert!(!is_notified(&mut young) && !is_notified(&mut other));

        // The oldest waiter is cancelled before it observes its wakeup.
        drop(old);
        assert!(is_notified(&mut young));
        assert!(!table.is_empty());

        let edges = || table.edges(|_| true, 9, Duration::ZERO).into_iter();
        let txns = edges().map(|(edge, _)| (edge.start_ts.0, edge.wait_for_ts.0));
        assert_eq!(txns.collect::<Vec<_>>(), [(20, 1), (5, 1)]);
        drop((young, other));
        assert!(table.is_empty() && edges().next().is_none());

        old = wait(&table, "a", 10);
        table.wake_next(&Bytes::from_static(b"a"));
        assert!(is_notified(&mut old) && !is_notified(&mut old));
    }

    #[test]
    fn check_invariants_finds_planted_violations() {
        #[track_caller]
        fn assert_finds(expected: &str, plant: fn(&mut Table)) {
            let table = WaitTable::default();
            let mut waiter = wait(&table, "a", 10);
            assert!(!is_notified(&mut waiter));
            assert_eq!(table.check_invariants(), Ok(()));

            plant(&mut table.0.lock());
            let violation = table.check_invariants().unwrap_err();
            assert!(violation.contains(expected), "{violation}");
        }

        assert_finds("no matching waiter", |table| table.waiters.clear());
        assert_finds("no matching waiter", |table| {
            table.waiters.get_mut(&1).unwrap().key = "b".into();
        });
        assert_finds("was not woken", |table| table.waits = LockWaits::new());
        assert_finds("was notified", |table| drop(table.wait_list.notify(1)));
    }
}

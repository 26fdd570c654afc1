//! Wait queues for pessimistic lock requests that are blocked by another transaction. Releasing a
//! lock wakes one waiter.

use std::{
    collections::BTreeMap,
    fmt,
    future::poll_fn,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use txn::{LockInfo, LockWaits, WaitFor};
use types::{Bytes, TimeStamp};

use super::wait_list::WaitList;

/// The lock wait queues of a store. Clones share the queues.
#[derive(Clone, Debug, Default)]
pub(super) struct WaitTable(Arc<Mutex<Table>>);

#[derive(Debug, Default)]
struct Table {
    waits: LockWaits,
    /// The lock that blocked each request, until the request leaves or retries.
    edges: BTreeMap<u64, WaitFor>,
    last_id: u64,
    wait_list: WaitList,
}

/// A request's entry in the wait queue of a lock. Dropping the entry removes the request from the
/// queue.
pub(super) struct LockWait {
    /// The lock that blocks the request.
    pub(super) locked: Box<LockInfo>,
    id: u64,
    table: WaitTable,
}

impl LockWait {
    /// Waits until this request is woken, which means that the lock may have been released. The
    /// caller should then retry the request. If the retry does not take the lock, the caller must
    /// wake the next waiter with [`Storage::wake_next`](super::Storage::wake_next).
    pub(super) async fn notified(&mut self) {
        poll_fn(|cx| self.table.table().wait_list.poll(self.id, cx)).await;
    }
}

impl WaitTable {
    /// Queues a request of transaction `start_ts`. The caller must still hold the request's
    /// latches, so that the lock cannot be released before the request is queued.
    pub(super) fn wait(&self, locked: Box<LockInfo>, start_ts: TimeStamp) -> LockWait {
        let mut table = self.table();
        table.last_id += 1;
        let id = table.last_id;
        table.waits.wait(id, locked.key.clone(), start_ts);
        let (wait_for_ts, key) = (locked.start_ts, locked.key.clone());
        table.edges.insert(id, WaitFor { start_ts, wait_for_ts, key, tag: Bytes::new() });
        LockWait { locked, id, table: self.clone() }
    }

    /// Wakes the next waiter for `key` after its lock was released.
    pub(super) fn wake_next(&self, key: &Bytes) {
        let waker = {
            let mut table = self.table();
            table.waits.next(key).and_then(|id| table.wait_list.notify(id))
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Returns whether there are no waiters.
    pub(super) fn is_empty(&self) -> bool {
        self.table().waits.is_empty()
    }

    /// Returns the number of waiters.
    pub(super) fn len(&self) -> usize {
        self.table().waits.len()
    }

    /// Returns the waits of up to `limit` requests, longest wait first.
    pub(super) fn edges(&self, limit: usize) -> Vec<WaitFor> {
        self.table().edges.values().take(limit).cloned().collect()
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        // Poisoning is harmless, because no panic can leave the table partially updated.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for LockWait {
    fn drop(&mut self) {
        let was_notified = {
            let mut table = self.table.table();
            table.waits.leave(self.id);
            table.edges.remove(&self.id);
            table.wait_list.remove(self.id)
        };
        // This waiter was woken but will not retry, so wake the next waiter instead.
        if was_notified {
            self.table.wake_next(&self.locked.key);
        }
    }
}

impl fmt::Debug for LockWait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("LockWait").field(&self.locked).finish()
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

    fn locked(key: &'static str) -> Box<LockInfo> {
        let lock = txn::Lock::new(LockKind::Put, Bytes::from_static(b"p"), TimeStamp(1), 3000);
        Box::new(lock.info(&txn::Key::new(Bytes::from_static(key.as_bytes()))))
    }

    fn is_notified(wait: &mut LockWait) -> bool {
        let mut cx = Context::from_waker(Waker::noop());
        pin!(wait.notified()).poll(&mut cx) == Poll::Ready(())
    }

    #[test]
    fn wakes_oldest_waiter_and_passes_on_unused_wakeup() {
        let table = WaitTable::default();
        let mut young = table.wait(locked("a"), TimeStamp(20));
        let mut old = table.wait(locked("a"), TimeStamp(10));
        let mut other = table.wait(locked("b"), TimeStamp(5));
        table.wake_next(&Bytes::from_static(b"a"));
        assert!(!is_notified(&mut young) && !is_notified(&mut other));
        // The oldest waiter is cancelled before it observes its wakeup.
        drop(old);
        assert!(is_notified(&mut young));
        assert!(!table.is_empty());
        let edges = table.edges(9).into_iter().map(|edge| (edge.start_ts.0, edge.wait_for_ts.0));
        assert_eq!(edges.collect::<Vec<_>>(), [(20, 1), (5, 1)]);
        drop((young, other));
        assert!(table.is_empty() && table.edges(9).is_empty());
        old = table.wait(locked("a"), TimeStamp(10));
        table.wake_next(&Bytes::from_static(b"a"));
        assert!(is_notified(&mut old) && !is_notified(&mut old));
    }
}

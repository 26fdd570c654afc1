//! Async per-key latches, which serialize concurrent commands on the same keys. Acquiring latches
//! is a future that resolves to a guard.

use std::{fmt, future::poll_fn, sync::Arc, task::Waker};

use runtime::wait::Wait;
use txn::{Concurrency, Latches};
use types::{Bytes, KeyRange, sync::Mutex};

use super::wait_list::WaitList;

/// The latch table of a store. Clones share the table.
#[derive(Clone, Debug, Default)]
pub(super) struct LatchTable(Arc<Mutex<Table>>);

#[derive(Debug, Default)]
struct Table {
    latches: Latches,
    last_id: u64,
    /// The commands that are waiting for latches. A notified command stays in the list until its
    /// future is polled.
    wait_list: WaitList,
}

/// A guard for a command's latches. Dropping it releases the latches, or cancels the wait if they
/// have not been acquired yet.
pub(super) struct Latched {
    id: u64,
    table: LatchTable,
}

impl LatchTable {
    /// Waits until the latches of all `keys` are acquired.
    pub(super) async fn acquire(&self, keys: Vec<Bytes>) -> Latched {
        let (id, has_all) = {
            let mut table = self.0.lock();
            table.last_id += 1;
            let id = table.last_id;
            (id, table.latches.acquire(id, keys))
        };

        // Create the guard before waiting, so that a cancelled caller leaves the queues.
        let latched = Latched { id, table: self.clone() };
        if !has_all {
            Wait::Latch.on(poll_fn(|cx| self.0.lock().wait_list.poll(id, cx))).await;
        }
        latched
    }

    /// Returns whether a command on `key` is running.
    pub(super) fn is_in_use(&self, key: &[u8]) -> bool {
        self.0.lock().latches.is_in_use(key)
    }

    /// Waits for the commands that now hold or await a latch in `range`.
    pub(super) async fn drain(&self, range: &KeyRange) {
        let keys = self.0.lock().latches.held_in(range);
        self.acquire(keys).await;
    }

    /// Checks the latch queues, and that no wakeup was lost or sent early.
    pub(super) fn check_invariants(&self) -> Result<(), String> {
        let table = self.0.lock();
        table.latches.check_invariants()?;
        table.wait_list.check_invariants(&|id| table.latches.missing(id).map(|count| count > 0))
    }

    /// Checks the in-memory locks against these latches. Holds the table's mutex meanwhile, so that
    /// the check is valid while commands run.
    pub(super) fn check_memory_locks(&self, concurrency: &Concurrency) -> Result<(), String> {
        concurrency.check_invariants(&self.0.lock().latches)
    }
}

impl Drop for Latched {
    fn drop(&mut self) {
        let wakers: Vec<Waker> = {
            let mut table = self.table.0.lock();
            table.wait_list.remove(self.id);
            let next = table.latches.release(self.id);
            next.into_iter().filter_map(|id| table.wait_list.notify(id)).collect()
        };

        for waker in wakers {
            waker.wake();
        }
    }
}

impl fmt::Debug for Latched {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Latched")
    }
}

#[cfg(test)]
mod tests {
    use std::{
        future::Future,
        pin::pin,
        task::{Context, Poll},
    };

    use super::*;

    fn keys(names: &[&'static str]) -> Vec<Bytes> {
        names.iter().map(|name| Bytes::from_static(name.as_bytes())).collect()
    }

    #[test]
    fn waiter_proceeds_after_guard_is_dropped() {
        let table = LatchTable::default();
        let mut cx = Context::from_waker(Waker::noop());
        let Poll::Ready(first) = pin!(table.acquire(keys(&["a", "b"]))).poll(&mut cx) else {
            panic!("uncontended latches should be acquired immediately")
        };
        let mut second = pin!(table.acquire(keys(&["b", "c"])));
        assert!(second.as_mut().poll(&mut cx).is_pending());
        drop(first);
        assert!(second.as_mut().poll(&mut cx).is_ready());
    }

    #[test]
    fn cancelled_waiter_does_not_block_others() {
        let table = LatchTable::default();
        let mut cx = Context::from_waker(Waker::noop());
        let Poll::Ready(first) = pin!(table.acquire(keys(&["a"]))).poll(&mut cx) else {
            panic!("uncontended latches should be acquired immediately")
        };
        {
            let mut second = pin!(table.acquire(keys(&["a", "b"])));
            assert!(second.as_mut().poll(&mut cx).is_pending());
        }
        let mut third = pin!(table.acquire(keys(&["b"])));
        assert!(third.as_mut().poll(&mut cx).is_ready());
        drop(first);
        assert!(pin!(table.acquire(keys(&["a"]))).poll(&mut cx).is_ready());
    }

    #[test]
    fn check_invariants_finds_planted_violations() {
        #[track_caller]
        fn assert_finds(expected: &str, plant: fn(&mut Table)) {
            let table = LatchTable::default();
            let mut cx = Context::from_waker(Waker::noop());
            let _holder = crate::run_to_completion(table.acquire(keys(&["a"])));
            let mut waiter = pin!(table.acquire(keys(&["a"])));
            assert!(waiter.as_mut().poll(&mut cx).is_pending());
            assert_eq!(table.check_invariants(), Ok(()));

            plant(&mut table.0.lock());
            let violation = table.check_invariants().unwrap_err();
            assert!(violation.contains(expected), "{violation}");
        }

        assert_finds("2 is not blocked", |table| drop(table.latches.release(1)));
        assert_finds("2 is not blocked", |table| drop(table.latches.release(2)));
        assert_finds("2 was notified", |table| drop(table.wait_list.notify(2)));
        assert_finds("9 was notified", |table| drop(table.wait_list.notify(9)));
    }
}

//! Wait queues for pessimistic locks.
//!
//! A request that finds a key locked by another transaction waits in that key's queue, where the
//! oldest transaction comes first. When the lock is released, only the first waiter is woken,
//! because the other waiters would find the key locked again. The woken request either acquires the
//! lock, or returns a write conflict so that its client retries.

use std::collections::{BTreeMap, BTreeSet};

use types::{Bytes, TimeStamp};

/// The lock wait queues of a store. The caller assigns request IDs, and must not reuse an ID while
/// its request is queued.
#[derive(Debug, Default)]
pub struct LockWaits {
    /// The waiters for each user key, ordered by start timestamp.
    queues: BTreeMap<Bytes, BTreeSet<(TimeStamp, u64)>>,
    /// The key and start timestamp of each waiting request.
    waiters: BTreeMap<u64, (Bytes, TimeStamp)>,
}

impl LockWaits {
    /// Creates an empty set of queues.
    pub fn new() -> LockWaits {
        LockWaits::default()
    }

    /// Queues request `id` of transaction `start_ts` on the user key `key`.
    pub fn wait(&mut self, id: u64, key: Bytes, start_ts: TimeStamp) {
        debug_assert!(!self.waiters.contains_key(&id), "request {id} is already waiting");
        self.queues.entry(key.clone()).or_default().insert((start_ts, id));
        self.waiters.insert(id, (key, start_ts));
    }

    /// Removes request `id` from its queue. Returns true if it was waiting.
    pub fn leave(&mut self, id: u64) -> bool {
        let Some((key, start_ts)) = self.waiters.remove(&id) else { return false };
        if let Some(queue) = self.queues.get_mut(&key) {
            queue.remove(&(start_ts, id));
            if queue.is_empty() {
                self.queues.remove(&key);
            }
        }
        true
    }

    /// Dequeues and returns the first waiter for `key`. Call this when the key's lock is released.
    pub fn next(&mut self, key: &Bytes) -> Option<u64> {
        let (_, id) = *self.queues.get(key)?.first()?;
        self.leave(id);
        Some(id)
    }

    /// Returns the requests that wait for `key`, oldest transaction first.
    pub fn queue(&self, key: &Bytes) -> impl Iterator<Item = u64> {
        self.queues.get(key).into_iter().flatten().map(|(_, id)| *id)
    }

    /// Returns the number of waiting requests.
    pub fn len(&self) -> usize {
        self.waiters.len()
    }

    /// Returns true if no request is waiting.
    pub fn is_empty(&self) -> bool {
        self.waiters.is_empty()
    }

    /// Returns the ID, key and start timestamp of each waiting request.
    pub fn requests(&self) -> impl Iterator<Item = (u64, &Bytes, TimeStamp)> {
        self.waiters.iter().map(|(id, (key, start_ts))| (*id, key, *start_ts))
    }

    /// Checks that the queues hold exactly the waiting requests. Returns a description of the first
    /// violation.
    pub fn check_invariants(&self) -> Result<(), String> {
        for (id, key, start_ts) in self.requests() {
            if !self.queues.get(key).is_some_and(|queue| queue.contains(&(start_ts, id))) {
                return Err(format!("request {id} is not queued for lock {key:?}"));
            }
        }

        let queued: usize = self.queues.values().map(BTreeSet::len).sum();
        if queued != self.len() {
            return Err(format!("lock queues have {queued} entries for {} requests", self.len()));
        }
        if let Some((key, _)) = self.queues.iter().find(|(_, queue)| queue.is_empty()) {
            return Err(format!("empty queue of lock {key:?} was not removed"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(name: &'static str) -> Bytes {
        Bytes::from_static(name.as_bytes())
    }

    #[test]
    fn wakes_one_waiter_at_a_time_oldest_first() {
        let mut waits = LockWaits::new();
        for (id, name, start_ts) in [(1, "a", 30), (2, "a", 10), (3, "b", 5), (4, "a", 20)] {
            waits.wait(id, key(name), TimeStamp(start_ts));
        }
        assert_eq!(waits.next(&key("a")), Some(2));
        assert!(waits.leave(4), "request 4 should have been waiting");
        assert!(!waits.leave(4) && !waits.leave(2));
        assert_eq!(waits.next(&key("a")), Some(1));
        assert_eq!(waits.next(&key("a")), None);
        assert_eq!(waits.len(), 1);
        assert_eq!(waits.next(&key("b")), Some(3));
        assert!(waits.is_empty());
    }

    #[test]
    fn check_invariants_finds_planted_violations() {
        #[track_caller]
        fn assert_finds(expected: &str, plant: fn(&mut LockWaits)) {
            let mut waits = LockWaits::new();
            waits.wait(1, key("a"), TimeStamp(10));
            assert_eq!(waits.check_invariants(), Ok(()));

            plant(&mut waits);
            let violation = waits.check_invariants().unwrap_err();
            assert!(violation.contains(expected), "{violation}");
        }

        assert_finds("1 is not queued", |waits| waits.queues.clear());
        assert_finds("for 0 requests", |waits| waits.waiters.clear());
        assert_finds("empty queue", |waits| {
            waits.queues.insert(key("b"), BTreeSet::new());
        });
    }
}

//! Per-key latches that serialize commands on the same keys.
//!
//! A command reads a snapshot and then proposes changes based on what it read. No other command may
//! modify the same keys in between. The command therefore acquires the latches of its keys before
//! it takes the snapshot, and holds them until its changes are applied.
//!
//! Each key has a FIFO queue, and a command joins the queues of all its keys atomically. Any two
//! commands therefore appear in the same order in every queue they share, which rules out
//! deadlocks.
//!
//! As in TiKV, a queue belongs to the hash of a key, so the table neither holds nor compares keys. A
//! collision only makes a command wait for an unrelated one.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque, hash_map::Entry},
    hash::{BuildHasher as _, RandomState},
};

use rustc_hash::FxHashMap;
use types::{Bytes, KeyRange};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The latch table. The caller assigns command IDs, and must not reuse an ID until that command's
/// latches are released.
#[derive(Debug, Default)]
pub struct Latches {
    hasher: KeyHasher,
    /// For each key's hash, the command that holds the latch and the commands that are waiting.
    queues: FxHashMap<u64, (u64, VecDeque<u64>)>,
    /// For each command, its keys and the number of latches that it is still waiting for.
    commands: FxHashMap<u64, (Vec<Bytes>, usize)>,
}

impl Latches {
    /// Creates an empty latch table.
    pub fn new() -> Latches {
        Latches::default()
    }

    /// Requests the latches of the user keys `keys` for command `id`. The keys may be unsorted and
    /// contain duplicates.
    ///
    /// Returns true if all latches were acquired. Otherwise the command is queued, and a later
    /// [`release`](Latches::release) returns its ID once the command holds all its latches.
    pub fn acquire(&mut self, id: u64, keys: Vec<Bytes>) -> bool {
        debug_assert!(
            !self.commands.contains_key(&id),
            "command {id} already holds or awaits latches"
        );

        let mut missing = 0;
        for key in &keys {
            let (holder, waiting) =
                self.queues.entry(self.hasher.hash(key)).or_insert((id, VecDeque::new()));

            // A command that joined a queue twice would wait for itself.
            if *holder != id && waiting.back() != Some(&id) {
                waiting.push_back(id);
                missing += 1;
            }
        }
        self.commands.insert(id, (keys, missing));
        missing == 0
    }

    /// Releases the latches of command `id`, or cancels its wait. Returns the commands that now
    /// hold all their latches, sorted by ID.
    pub fn release(&mut self, id: u64) -> Vec<u64> {
        let Some((keys, _)) = self.commands.remove(&id) else { return Vec::new() };

        let mut ready = Vec::new();
        for key in &keys {
            let Entry::Occupied(mut queue) = self.queues.entry(self.hasher.hash(key)) else {
                continue;
            };
            let (holder, waiting) = queue.get_mut();
            if *holder != id {
                waiting.retain(|&other| other != id);
                continue;
            }

            // Pass the latch to the next command in the queue.
            let Some(next) = waiting.pop_front() else {
                queue.remove();
                continue;
            };
            *holder = next;
            if let Some((_, missing)) = self.commands.get_mut(&next) {
                *missing -= 1;
                if *missing == 0 {
                    ready.push(next);
                }
            }
        }

        // One large command must not leave a large table.
        if self.queues.capacity() > 8 * self.queues.len().max(1024) {
            self.queues.shrink_to(2 * self.queues.len());
        }

        ready.sort_unstable();
        ready
    }

    /// Returns the keys in `range` whose latches are held.
    pub fn held_in(&self, range: &KeyRange) -> Vec<Bytes> {
        let requested = self.commands.values().flat_map(|(keys, _)| keys);
        let mut keys: Vec<_> = requested.filter(|key| range.contains(key)).cloned().collect();
        keys.sort_unstable();
        keys.dedup();
        keys
    }

    /// Returns the number of commands that hold or wait for latches.
    pub fn len(&self) -> usize {
        self.commands.len()
    }

    /// Returns true if no command holds or waits for a latch.
    pub fn is_empty(&self) -> bool {
        self.commands.is_empty()
    }

    /// Returns the number of latches that command `id` waits for, or `None` if the ID is unknown.
    pub fn missing(&self, id: u64) -> Option<usize> {
        self.commands.get(&id).map(|(_, missing)| *missing)
    }

    /// Returns true if a command that holds all its latches holds the latch of `key`.
    pub fn is_in_use(&self, key: &[u8]) -> bool {
        let queue = self.queues.get(&self.hasher.hash(key));
        queue.is_some_and(|(holder, _)| self.missing(*holder) == Some(0))
    }

    /// Checks that the queues match the commands, and that at least one command can run. Returns a
    /// description of the first violation.
    pub fn check_invariants(&self) -> Result<(), String> {
        let mut requested = 0;
        for (id, (keys, missing)) in BTreeMap::from_iter(&self.commands) {
            let mut awaited = 0;
            let mut hashes = BTreeSet::new();
            for key in keys.iter().filter(|key| hashes.insert(self.hasher.hash(key))) {
                match self.queues.get(&self.hasher.hash(key)) {
                    Some((holder, _)) if holder == id => {}
                    Some((_, waiting)) if waiting.contains(id) => awaited += 1,
                    _ => return Err(format!("command {id} is not queued for latch {key:?}")),
                }
            }
            if awaited != *missing {
                return Err(format!("command {id} awaits {awaited} latches, but counts {missing}"));
            }
            requested += hashes.len();
        }

        // Each request has an entry, so any further entry is one that no command will release.
        let queued: usize = self.queues.values().map(|(_, waiting)| 1 + waiting.len()).sum();
        if queued != requested {
            return Err(format!("latch queues have {queued} entries for {requested} requests"));
        }

        // The oldest command is first in all its queues.
        if !self.is_empty() && self.commands.values().all(|(_, missing)| *missing > 0) {
            return Err("all commands are deadlocked on their latches".to_owned());
        }
        Ok(())
    }
}

/// Hashes keys to 64 bits. Its random seed makes it hard for a client to choose colliding keys.
#[derive(Debug)]
struct KeyHasher(u64);

impl Default for KeyHasher {
    fn default() -> KeyHasher {
        KeyHasher(RandomState::new().hash_one(0))
    }
}

impl KeyHasher {
    fn hash(&self, key: &[u8]) -> u64 {
        xxh3_64_with_seed(key, self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(names: &[&'static str]) -> Vec<Bytes> {
        names.iter().map(|&name| Bytes::from(name)).collect()
    }

    #[test]
    fn latches_are_granted_in_fifo_order() {
        let mut latches = Latches::new();
        assert!(latches.acquire(1, keys(&["a", "b", "a"])));
        assert!(!latches.acquire(2, keys(&["b", "c"])));
        assert!(
            !latches.acquire(3, keys(&["c"])),
            "command 3 must queue behind 2 on c, even though 2 is still blocked"
        );
        assert!(latches.acquire(4, keys(&["d"])));
        assert_eq!(latches.release(1), [2]);
        assert_eq!(latches.release(4), []);
        assert_eq!(latches.release(2), [3]);
        assert_eq!(latches.release(3), []);
        assert!(latches.is_empty());
    }

    #[test]
    fn repeated_key_joins_its_queue_once() {
        let mut latches = Latches::new();
        assert!(latches.acquire(1, keys(&["a", "a"])));
        assert!(!latches.acquire(2, keys(&["a", "b", "a"])));
        assert!(!latches.acquire(3, keys(&["a"])));
        assert_eq!(latches.check_invariants(), Ok(()));
        assert_eq!(latches.held_in(&KeyRange::new("a", "b")), ["a"]);

        assert_eq!(latches.release(1), [2]);
        assert_eq!(latches.release(2), [3]);
        assert_eq!(latches.check_invariants(), Ok(()));
    }

    #[test]
    fn cancelled_waiter_unblocks_next_command() {
        let mut latches = Latches::new();
        assert!(latches.acquire(1, keys(&["a"])));
        assert!(!latches.acquire(2, keys(&["a", "b"])));
        assert!(!latches.acquire(3, keys(&["b"])));
        assert_eq!(latches.release(2), [3]);
        assert_eq!(latches.release(1), []);
        assert_eq!(latches.release(3), []);
        assert_eq!(latches.release(3), [], "a second release should be a no-op");
    }

    #[test]
    fn opposite_key_order_does_not_deadlock() {
        let mut latches = Latches::new();
        assert!(latches.acquire(1, keys(&["a", "b"])));
        assert!(!latches.acquire(2, keys(&["b", "a"])));
        assert_eq!(latches.release(1), [2]);
    }

    #[test]
    fn check_invariants_finds_planted_violations() {
        #[track_caller]
        fn assert_finds(expected: &str, plant: fn(&mut Latches)) {
            let mut latches = Latches::new();
            latches.acquire(1, keys(&["a", "b"]));
            latches.acquire(2, keys(&["a", "b"]));
            assert_eq!(latches.check_invariants(), Ok(()));

            plant(&mut latches);
            let violation = latches.check_invariants().unwrap_err();
            assert!(violation.contains(expected), "{violation}");
        }

        assert_finds("1 is not queued", |latches| latches.queues.clear());
        assert_finds("2 awaits 2 latches", |latches| latches.commands.get_mut(&2).unwrap().1 = 1);
        assert_finds("4 entries for 2 requests", |latches| {
            latches.commands.retain(|id, _| *id == 1)
        });
        assert_finds("deadlocked", |latches| {
            latches.queues.insert(latches.hasher.hash(b"b"), (2, [1].into()));
            for (_, missing) in latches.commands.values_mut() {
                *missing = 1;
            }
        });
    }
}

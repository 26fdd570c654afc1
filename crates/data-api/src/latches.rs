//! Queues this scheduler's writing transactions by key.
//!
//! Transactions are optimistic, so concurrent writers of a hot key would abort and starve each
//! other. Latches let them run in arrival order instead. Latches are not needed for correctness:
//! the stores detect conflicts with other schedulers and clients.

use std::{
    collections::{BTreeSet, HashMap},
    hash::{BuildHasher as _, RandomState},
    sync::Arc,
};

use tokio::sync::OwnedMutexGuard;
use types::{Bytes, sync::Mutex};

type Latch = Arc<tokio::sync::Mutex<()>>;

/// The latches that are held or awaited, by the hash of their keyspace and key.
#[derive(Debug, Default)]
pub(crate) struct Latches {
    hasher: RandomState,
    /// Each latch, with the number of transactions that need it.
    in_use: Mutex<HashMap<u64, (Latch, usize)>>,
}

/// The latches of one transaction, which are released on drop.
#[derive(Debug)]
pub(crate) struct Latched<'a> {
    latches: &'a Latches,
    hashes: BTreeSet<u64>,
    guards: Vec<OwnedMutexGuard<()>>,
}

impl Latches {
    /// Waits for the latches of `keys`. All callers acquire latches in the same order, so they
    /// cannot deadlock.
    pub(crate) async fn acquire(&self, keyspace: Option<u32>, keys: Vec<&Bytes>) -> Latched<'_> {
        let hashes = keys.into_iter().map(|key| self.hasher.hash_one((keyspace, key))).collect();
        let mut latched = Latched { latches: self, hashes, guards: Vec::new() };
        let register = |hash: &u64| {
            let mut in_use = self.in_use.lock();
            let (latch, users) = in_use.entry(*hash).or_default();
            *users += 1;
            Arc::clone(latch)
        };
        for latch in latched.hashes.iter().map(register).collect::<Vec<Latch>>() {
            latched.guards.push(latch.lock_owned().await);
        }
        latched
    }
}

impl Drop for Latched<'_> {
    fn drop(&mut self) {
        let mut in_use = self.latches.in_use.lock();
        for hash in &self.hashes {
            let (_, users) = in_use.get_mut(hash).expect("a needed latch should be registered");
            *users -= 1;
            if *users == 0 {
                in_use.remove(hash);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn only_common_keys_wait_and_no_latch_outlives_its_users() {
        let latches = Latches::default();
        let a = Bytes::from("a");
        let b = Bytes::from("b");
        let try_acquire = |keyspace, keys| latches.acquire(keyspace, keys).now_or_never();
        let held = try_acquire(None, vec![&a, &a]).unwrap();
        assert!(try_acquire(None, vec![&b, &a]).is_none());
        assert!(try_acquire(None, vec![&b]).is_some());
        assert!(try_acquire(Some(7), vec![&a]).is_some());
        drop(held);
        assert!(try_acquire(None, vec![&b, &a]).is_some());
        assert!(latches.in_use.lock().is_empty());
    }
}

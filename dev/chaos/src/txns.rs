//! The transactional interface that the workloads use.
//!
//! Failures are classified as in [`kv`](crate::kv). A rejected commit has not taken effect and
//! never will.

use std::future::Future;

use bytes::Bytes;
pub use client::txn::{CommitMode, Locking};

use crate::kv::CallResult;

/// The request type used to read several keys from one snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadMethod {
    /// One get per key.
    Gets,
    /// A single batch get.
    Batch,
    /// A scan from the first key to the last.
    Scan,
}

/// A transactional client for one cluster. Clones share the connection.
pub trait Txns: Clone + Send + Sync + 'static {
    /// The transaction type.
    type Txn: Txn;

    /// Begins a transaction. The commit uses `mode` if possible, and otherwise falls back to async
    /// commit or 2PC.
    fn begin(
        &self,
        locking: Locking,
        mode: CommitMode,
    ) -> impl Future<Output = CallResult<Self::Txn>> + Send;

    /// Reads `keys` at a fresh timestamp, and returns the timestamp and the values. `keys` must be
    /// sorted, and must include every existing key between its first and last element.
    fn read_snapshot(
        &self,
        keys: &[Bytes],
        method: ReadMethod,
    ) -> impl Future<Output = CallResult<(u64, Vec<Option<Bytes>>)>> + Send;

    /// Advances the GC safe point to `safe_point`.
    fn advance_safe_point(&self, safe_point: u64) -> impl Future<Output = CallResult<()>> + Send;
}

/// An open transaction. Dropping the transaction simulates a client crash.
pub trait Txn: Send + Sync + 'static {
    /// Returns the start timestamp.
    fn start_ts(&self) -> u64;

    /// Reads `key` at the start timestamp.
    fn get(&self, key: Bytes) -> impl Future<Output = CallResult<Option<Bytes>>> + Send;

    /// Reads `key` and locks it against concurrent writes until the commit. An optimistic
    /// transaction reads at its start timestamp.
    fn get_for_update(
        &mut self,
        key: Bytes,
    ) -> impl Future<Output = CallResult<Option<Bytes>>> + Send;

    /// Buffers a write of `key` until the commit.
    fn put(&mut self, key: Bytes, value: Bytes) -> impl Future<Output = CallResult<()>> + Send;

    /// Commits the transaction. Returns the commit timestamp, or `None` if there were no writes.
    fn commit(self) -> impl Future<Output = CallResult<Option<u64>>> + Send;

    /// Rolls the transaction back.
    fn rollback(self);
}

#[cfg(test)]
pub(crate) mod fake {
    //! An in-memory transactional store with injectable bugs, for testing the checker.

    use std::{collections::BTreeMap, sync::Arc};

    use types::sync::{Mutex, MutexGuard};

    use super::*;
    use crate::kv::Failure;

    /// The bug that the fake exhibits.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub(crate) enum Fault {
        #[default]
        None,
        /// Acknowledges every fiftieth commit without applying it.
        DropsCommits,
        /// Applies only the first key of every fiftieth commit.
        PartialCommits,
        /// Applies every fiftieth commit, but reports it as rejected.
        AppliesRejectedCommits,
        /// Skips the write conflict check.
        IgnoresConflicts,
        /// Reads the latest values instead of the snapshot.
        ReadsLatest,
        /// Reports every commit as indeterminate, and applies half of them.
        IndeterminateCommits,
    }

    #[derive(Debug, Default)]
    struct State {
        clock: u64,
        commits: u64,
        versions: BTreeMap<Bytes, BTreeMap<u64, Bytes>>,
    }

    impl State {
        fn tick(&mut self) -> u64 {
            self.clock += 1;
            self.clock
        }

        fn at(&self, key: &Bytes, ts: u64) -> Option<Bytes> {
            let (_, value) = self.versions.get(key)?.range(..=ts).next_back()?;
            Some(value.clone())
        }
    }

    #[derive(Clone, Debug, Default)]
    pub(crate) struct FakeTxns {
        state: Arc<Mutex<State>>,
        fault: Fault,
    }

    impl FakeTxns {
        pub(crate) fn new(fault: Fault) -> FakeTxns {
            FakeTxns { state: Arc::default(), fault }
        }

        fn tick(&self) -> u64 {
            self.state().tick()
        }

        fn state(&self) -> MutexGuard<'_, State> {
            self.state.lock()
        }
    }

    pub(crate) struct FakeTxn {
        txns: FakeTxns,
        start_ts: u64,
        locking: Locking,
        /// The buffered writes.
        writes: BTreeMap<Bytes, Bytes>,
        for_update_ts: BTreeMap<Bytes, u64>,
    }

    impl Txns for FakeTxns {
        type Txn = FakeTxn;

        async fn begin(&self, locking: Locking, _: CommitMode) -> CallResult<FakeTxn> {
            let txns = self.clone();
            let start_ts = self.tick();
            let writes = BTreeMap::new();
            let for_update_ts = BTreeMap::new();
            Ok(FakeTxn { txns, start_ts, locking, writes, for_update_ts })
        }

        async fn read_snapshot(
            &self,
            keys: &[Bytes],
            _: ReadMethod,
        ) -> CallResult<(u64, Vec<Option<Bytes>>)> {
            let ts = self.tick();
            let mut found = Vec::new();
            for key in keys {
                tokio::task::yield_now().await;
                let read_ts = if self.fault == Fault::ReadsLatest { u64::MAX } else { ts };
                found.push(self.state().at(key, read_ts));
            }
            Ok((ts, found))
        }

        async fn advance_safe_point(&self, _: u64) -> CallResult<()> {
            Ok(())
        }
    }

    impl Txn for FakeTxn {
        fn start_ts(&self) -> u64 {
            self.start_ts
        }

        async fn get(&self, key: Bytes) -> CallResult<Option<Bytes>> {
            tokio::task::yield_now().await;
            Ok(self.txns.state().at(&key, self.start_ts))
        }

        async fn get_for_update(&mut self, key: Bytes) -> CallResult<Option<Bytes>> {
            if self.locking == Locking::Optimistic {
                return self.get(key).await;
            }
            tokio::task::yield_now().await;
            let mut state = self.txns.state();
            let now = state.tick();
            self.for_update_ts.insert(key.clone(), now);
            Ok(state.at(&key, now))
        }

        async fn put(&mut self, key: Bytes, value: Bytes) -> CallResult<()> {
            self.writes.insert(key, value);
            Ok(())
        }

        async fn commit(self) -> CallResult<Option<u64>> {
            tokio::task::yield_now().await;
            let fault = self.txns.fault;
            let mut state = self.txns.state();

            let is_newer = |key: &Bytes| {
                let for_update_ts = self.for_update_ts.get(key).copied().unwrap_or(self.start_ts);
                let versions = state.versions.get(key);
                versions
                    .is_some_and(|versions| versions.range(for_update_ts + 1..).next().is_some())
            };
            if fault != Fault::IgnoresConflicts && self.writes.keys().any(is_newer) {
                return Err(Failure::Conflict("write conflict".into()));
            }

            let commit_ts = state.tick();
            state.commits += 1;
            let is_fiftieth = state.commits.is_multiple_of(50);
            let keys_to_apply = match fault {
                Fault::DropsCommits if is_fiftieth => 0,
                Fault::PartialCommits if is_fiftieth => 1,
                Fault::IndeterminateCommits if state.commits.is_multiple_of(2) => 0,
                _ => usize::MAX,
            };
            for (key, value) in self.writes.into_iter().take(keys_to_apply) {
                state.versions.entry(key).or_default().insert(commit_ts, value);
            }

            match fault {
                Fault::AppliesRejectedCommits if is_fiftieth => {
                    Err(Failure::Rejected("injected failure".into()))
                }
                Fault::IndeterminateCommits => Err(Failure::Unknown("injected failure".into())),
                _ => Ok(Some(commit_ts)),
            }
        }

        fn rollback(self) {}
    }
}

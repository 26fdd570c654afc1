//! The few calls of transactions that chaos makes. What [`kv`](crate::kv) says about failures holds here too: a commit that
//! was refused has not happened and never will.

use std::future::Future;

use bytes::Bytes;
pub use client::txn::{CommitMode, Locking};

use crate::kv::Answer;

/// How several keys are read as of one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Look {
    /// One after the other.
    Gets,
    /// In one request.
    Batch,
    /// As the range from the first to the last.
    Scan,
}

/// Transactions on one cluster. Clones share the connection.
pub trait Txns: Clone + Send + Sync + 'static {
    /// One of them.
    type Txn: Txn;

    /// Begins one. It commits in not fewer phases than `mode`.
    fn begin(
        &self,
        locking: Locking,
        mode: CommitMode,
    ) -> impl Future<Output = Answer<Self::Txn>> + Send;

    /// A timestamp of now, and what `keys` held at it: sorted, and all that lie between the first and the last.
    fn look(
        &self,
        keys: &[Bytes],
        how: Look,
    ) -> impl Future<Output = Answer<(u64, Vec<Option<Bytes>>)>> + Send;

    /// Lets go of versions that only reads below `safe_point` need.
    fn let_go(&self, safe_point: u64) -> impl Future<Output = Answer<()>> + Send;
}

/// A transaction under way. Dropped, it is that of a client that died.
pub trait Txn: Send + Sync + 'static {
    /// As of when it reads.
    fn start_ts(&self) -> u64;

    /// The value of `key` at its start.
    fn get(&self, key: Bytes) -> impl Future<Output = Answer<Option<Bytes>>> + Send;

    /// The value of `key`, which nobody else may change until the commit. Optimistic ones give that of their start.
    fn get_for_update(&mut self, key: Bytes) -> impl Future<Output = Answer<Option<Bytes>>> + Send;

    /// Sets `key` with the commit.
    fn put(&mut self, key: Bytes, value: Bytes) -> impl Future<Output = Answer<()>> + Send;

    /// Commits. Returns when, unless there was nothing to write.
    fn commit(self) -> impl Future<Output = Answer<Option<u64>>> + Send;

    /// Gives it up.
    fn rollback(self);
}

#[cfg(test)]
pub(crate) mod fake {
    //! Transactions in memory, which can be told to break their promises.

    use std::{
        collections::BTreeMap,
        sync::{Arc, Mutex, MutexGuard},
    };

    use super::*;
    use crate::kv::Failure;

    /// What the fake does wrong.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub(crate) enum Fault {
        #[default]
        None,
        /// Acknowledges every fiftieth commit without doing it.
        ForgetsCommits,
        /// Of every fiftieth commit, does only the first key.
        HalvesCommits,
        /// Does every fiftieth commit, and says that it was refused.
        CommitsWhatItRefuses,
        /// Does not mind who has changed a key in between.
        IgnoresConflicts,
        /// Reads what is there now, whatever the moment.
        ReadsNow,
        /// Answers no commit, and does half of them.
        AnswersNothing,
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
            self.state.lock().unwrap()
        }
    }

    pub(crate) struct FakeTxn {
        txns: FakeTxns,
        start_ts: u64,
        locking: Locking,
        /// What is written, and since when nobody else may have changed it.
        writes: BTreeMap<Bytes, Bytes>,
        since: BTreeMap<Bytes, u64>,
    }

    impl Txns for FakeTxns {
        type Txn = FakeTxn;

        async fn begin(&self, locking: Locking, _: CommitMode) -> Answer<FakeTxn> {
            let (txns, start_ts) = (self.clone(), self.tick());
            let (writes, since) = (BTreeMap::new(), BTreeMap::new());
            Ok(FakeTxn { txns, start_ts, locking, writes, since })
        }

        async fn look(&self, keys: &[Bytes], _: Look) -> Answer<(u64, Vec<Option<Bytes>>)> {
            let ts = self.tick();
            let mut found = Vec::new();
            for key in keys {
                tokio::task::yield_now().await;
                let moment = if self.fault == Fault::ReadsNow { u64::MAX } else { ts };
                found.push(self.state().at(key, moment));
            }
            Ok((ts, found))
        }

        async fn let_go(&self, _: u64) -> Answer<()> {
            Ok(())
        }
    }

    impl Txn for FakeTxn {
        fn start_ts(&self) -> u64 {
            self.start_ts
        }

        async fn get(&self, key: Bytes) -> Answer<Option<Bytes>> {
            tokio::task::yield_now().await;
            Ok(self.txns.state().at(&key, self.start_ts))
        }

        async fn get_for_update(&mut self, key: Bytes) -> Answer<Option<Bytes>> {
            if self.locking == Locking::Optimistic {
                return self.get(key).await;
            }
            tokio::task::yield_now().await;
            let mut state = self.txns.state();
            let now = state.tick();
            self.since.insert(key.clone(), now);
            Ok(state.at(&key, now))
        }

        async fn put(&mut self, key: Bytes, value: Bytes) -> Answer<()> {
            self.writes.insert(key, value);
            Ok(())
        }

        async fn commit(self) -> Answer<Option<u64>> {
            tokio::task::yield_now().await;
            let fault = self.txns.fault;
            let mut state = self.txns.state();
            let is_newer = |key: &Bytes| {
                let since = self.since.get(key).copied().unwrap_or(self.start_ts);
                let versions = state.versions.get(key);
                versions.is_some_and(|versions| versions.range(since + 1..).next().is_some())
            };
            if fault != Fault::IgnoresConflicts && self.writes.keys().any(is_newer) {
                return Err(Failure::Conflict("planted".into()));
            }
            let commit_ts = state.tick();
            state.commits += 1;
            let is_fiftieth = state.commits.is_multiple_of(50);
            let done = match fault {
                Fault::ForgetsCommits if is_fiftieth => 0,
                Fault::HalvesCommits if is_fiftieth => 1,
                Fault::AnswersNothing if state.commits.is_multiple_of(2) => 0,
                _ => usize::MAX,
            };
            for (key, value) in self.writes.into_iter().take(done) {
                state.versions.entry(key).or_default().insert(commit_ts, value);
            }
            match fault {
                Fault::CommitsWhatItRefuses if is_fiftieth => {
                    Err(Failure::Refused("planted".into()))
                }
                Fault::AnswersNothing => Err(Failure::Unknown("planted".into())),
                _ => Ok(Some(commit_ts)),
            }
        }

        fn rollback(self) {}
    }
}

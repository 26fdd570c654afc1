//! The client side of one transaction in a random history.

use std::collections::{BTreeMap, BTreeSet};

use txn::commands::{
    Commit, Mutation, MutationOp, PessimisticAction, PessimisticKey, PessimisticLock, Prewrite,
    WakeUpMode,
};
use types::{Bytes, TimeStamp};

use crate::support::ts;

/// The commit protocol that a client requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    TwoPhase,
    Async,
    OnePhase,
}

/// A pessimistic lock that the store has granted to a client.
#[derive(Clone, Debug)]
pub(crate) struct Locked {
    /// The lock's `for_update_ts`.
    pub at: u64,
    /// The value that the lock request returned.
    pub value: Option<Bytes>,
}

/// A transaction and the state that its client keeps.
#[derive(Clone, Debug)]
pub(crate) struct Client {
    pub start_ts: u64,
    pub is_pessimistic: bool,
    pub mode: Mode,
    pub max_commit_ts: u64,
    /// The mutations, one per key. The first mutation is the primary, and is never
    /// `CheckNotExists`.
    pub mutations: Vec<Mutation>,
    pub locked: BTreeMap<Bytes, Locked>,
    pub prewritten: BTreeSet<Bytes>,
    pub min_commit_ts: u64,
    /// A commit timestamp that the client has fetched but not yet used.
    pub commit_ts: Option<u64>,
    /// True if any prewrite fell back to 2PC.
    pub fell_back: bool,
    /// True if the client has stopped driving the transaction.
    pub is_done: bool,
    /// The outcome reported to the client, if any. The inner value is the commit timestamp, or
    /// `None` for an abort.
    pub reported: Option<Option<u64>>,
    /// The final outcome according to the store's records, in the same form as `reported`.
    pub outcome: Option<Option<u64>>,
    /// The requests that the client has sent, which may be delivered again.
    pub prewrites: Vec<Prewrite>,
    pub commits: Vec<Commit>,
    pub locks: Vec<PessimisticLock>,
}

impl Client {
    pub(crate) fn primary(&self) -> &Bytes {
        &self.mutations[0].key
    }

    /// Returns the keys that the transaction locks. Keys with a `CheckNotExists` mutation are not
    /// locked.
    pub(crate) fn keys(&self) -> Vec<Bytes> {
        let writes = self.mutations.iter().filter(|m| m.op != MutationOp::CheckNotExists);
        writes.map(|mutation| mutation.key.clone()).collect()
    }

    /// Builds a prewrite request for a subset of the transaction's mutations.
    pub(crate) fn prewrite(&self, mutations: Vec<Mutation>) -> Prewrite {
        let for_update_ts = self.locked.values().map(|locked| locked.at).max().unwrap_or(0);
        let constraints = mutations.iter().enumerate().filter_map(|(index, mutation)| {
            self.locked.get(&mutation.key).map(|locked| (index, ts(locked.at)))
        });

        Prewrite {
            for_update_ts_constraints: constraints.collect(),
            mutations,
            primary: self.primary().clone(),
            start_ts: ts(self.start_ts),
            lock_ttl: 3,
            txn_size: self.mutations.len() as u64,
            for_update_ts: ts(for_update_ts),
            min_commit_ts: ts(self.start_ts + 1),
            max_commit_ts: ts(self.max_commit_ts),
            use_async_commit: self.mode == Mode::Async,
            try_one_pc: self.mode == Mode::OnePhase,
            // Always send the secondaries, to verify that the list alone does not enable async
            // commit.
            secondaries: self.keys().split_off(1),
            ..Prewrite::default()
        }
    }

    /// Builds a pessimistic lock request for one key.
    pub(crate) fn lock(
        &self,
        key: &Bytes,
        for_update_ts: TimeStamp,
        force: bool,
    ) -> PessimisticLock {
        let op = self.mutations.iter().find(|mutation| mutation.key == *key).map(|m| m.op);
        let should_not_exist = op == Some(MutationOp::Insert);
        PessimisticLock {
            keys: vec![PessimisticKey { key: key.clone(), should_not_exist }],
            primary: self.primary().clone(),
            start_ts: ts(self.start_ts),
            for_update_ts,
            ttl: 3,
            min_commit_ts: TimeStamp(for_update_ts.0 + 1),
            wake_up_mode: if force { WakeUpMode::ForceLock } else { WakeUpMode::Normal },
            return_values: true,
            ..PessimisticLock::default()
        }
    }

    /// Returns the mutations for `keys`, with the pessimistic action that matches the transaction's
    /// type.
    pub(crate) fn mutations_to_send(&self, keys: &[Bytes]) -> Vec<Mutation> {
        let selected = self.mutations.iter().filter(|mutation| keys.contains(&mutation.key));
        selected
            .map(|mutation| Mutation {
                pessimistic: if self.is_pessimistic {
                    PessimisticAction::DoPessimisticCheck
                } else {
                    PessimisticAction::Skip
                },
                ..mutation.clone()
            })
            .collect()
    }
}

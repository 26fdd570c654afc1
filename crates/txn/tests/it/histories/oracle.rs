//! Checks the reads and outcomes of a history against the set of committed transactions.

use std::collections::BTreeMap;

use txn::commands::MutationOp;
use types::Bytes;

use super::client::Client;

/// A completed read and the value that it returned.
#[derive(Clone, Debug)]
pub(crate) struct ObservedRead {
    pub key: Bytes,
    pub at: u64,
    pub value: Option<Bytes>,
}

/// The committed mutations, indexed by key and commit timestamp. Each entry holds the client index,
/// the operation and the value.
#[derive(Debug, Default)]
pub(crate) struct Oracle {
    commits: BTreeMap<Bytes, BTreeMap<u64, (usize, MutationOp, Bytes)>>,
}

impl Oracle {
    /// Builds the oracle from the transactions in `clients` that committed.
    pub(crate) fn new(clients: &[Client]) -> Oracle {
        let mut oracle = Oracle::default();
        for (index, client) in clients.iter().enumerate() {
            let Some(commit_ts) =
                client.outcome.expect("every transaction should have a final outcome")
            else {
                continue;
            };
            for mutation in client.mutations.iter().filter(|m| m.op != MutationOp::CheckNotExists) {
                let key_commits = oracle.commits.entry(mutation.key.clone()).or_default();
                let previous =
                    key_commits.insert(commit_ts, (index, mutation.op, mutation.value.clone()));
                assert_eq!(previous, None, "two commits of {:?} at {commit_ts}", mutation.key);
            }
        }
        oracle
    }

    /// Returns the value of `key` at timestamp `at`.
    fn value(&self, key: &Bytes, at: u64) -> Option<Bytes> {
        let commits = self.commits.get(key)?;
        let changes = commits.range(..=at).rev().filter(|(_, (_, op, _))| *op != MutationOp::Lock);
        let (_, (_, op, value)) = changes.into_iter().next()?;
        (*op != MutationOp::Del).then(|| value.clone())
    }

    /// Asserts that every read returned the value committed at its timestamp.
    pub(crate) fn check_reads(&self, reads: &[ObservedRead]) {
        for read in reads {
            assert_eq!(read.value, self.value(&read.key, read.at), "{read:?}");
        }
    }

    /// Asserts that the outcome reported to each client matches the store's records. For each
    /// committed transaction, also asserts that its existence checks held and that it had no write
    /// conflicts.
    pub(crate) fn check_clients(&self, clients: &[Client]) {
        for (index, client) in clients.iter().enumerate() {
            if let (Some(reported), Some(outcome)) = (client.reported, client.outcome) {
                assert_eq!(
                    reported, outcome,
                    "the outcome reported to client {index} does not match the store's records: \
                     {client:#?}"
                );
            }

            let Some(Some(commit_ts)) = client.outcome else { continue };
            for mutation in &client.mutations {
                let key = &mutation.key;
                if mutation.op == MutationOp::CheckNotExists {
                    assert_eq!(
                        self.value(key, client.start_ts),
                        None,
                        "client {index} passed CheckNotExists on existing key {key:?}"
                    );
                    continue;
                }
                if mutation.op == MutationOp::Insert {
                    assert_eq!(
                        self.value(key, commit_ts - 1),
                        None,
                        "client {index} inserted existing key {key:?}"
                    );
                }

                let before = self.commits[key].range(..commit_ts).next_back();
                // For a pessimistic transaction, conflicts are measured from the key's
                // `for_update_ts` instead of `start_ts`.
                let locked = client.locked.get(key);
                let since = locked.map_or(client.start_ts, |locked| locked.at);
                if let Some((before, (other, _, _))) = before {
                    assert!(
                        *before <= since,
                        "write conflict on {key:?}: client {other} committed at {before}, but \
                         client {index} read at {since} and committed at {commit_ts}"
                    );
                }

                if let Some(locked) = locked {
                    assert_eq!(
                        locked.value,
                        self.value(key, commit_ts - 1),
                        "key {key:?} changed while client {index} held its pessimistic lock"
                    );
                }
            }
        }
    }
}

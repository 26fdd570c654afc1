//! Writes many keys without atomicity, in transactions that each commit in one phase.
//!
//! Imports, restores, copies, standbys and `tinykv delete` share this path. A batch holds
//! neighbouring keys of one region, so a store writes each key once and stores no lock. A batch is
//! still an ordinary transaction, which watches, backups and other transactions see as such.

use std::collections::{BTreeSet, VecDeque};

use futures_util::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use types::{Bytes, Deadline, key::structure::KEYSPACE_PREFIX_BYTES, limits};

use super::TxnClient;
use crate::{
    Result,
    txn::{
        Expiry,
        command::{Mutation, Op},
        commit::Plan,
    },
};

/// The number of keys in a batch. Its fsync and its timestamps then cost little, and it occupies a
/// store's threads for only a few milliseconds.
const BATCH_KEYS_MAX: usize = 2048;

const _: () = assert!(BATCH_KEYS_MAX <= limits::CLIENT_ONE_PHASE_KEYS_MAX);

/// A put or a deletion in a [`BulkWrite`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BulkChange {
    /// The key.
    pub key: Bytes,
    /// The new value, or `None` to delete the key.
    pub value: Option<Bytes>,
    /// When the value expires. Once the deadline has passed, the put acts as a deletion.
    pub deadline: Option<Deadline>,
}

impl BulkChange {
    /// Creates the deletion of `key`.
    pub fn delete(key: Bytes) -> BulkChange {
        BulkChange { key, value: None, deadline: None }
    }
}

/// What a [`BulkWrite`] does with a key that exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Existing {
    /// Changes the key.
    Overwrite,
    /// Skips the key, even if another client creates it concurrently.
    Keep,
}

/// The changes that remain to be written, and the number of written ones.
#[derive(Debug)]
pub struct BulkWrite {
    remaining: Vec<BulkChange>,
    existing: Existing,
    written: u64,
}

/// The changes of one region. Its batches run in order, and different regions run concurrently.
struct RegionWrite {
    batches: VecDeque<Vec<BulkChange>>,
    existing: Existing,
    written: u64,
}

impl BulkWrite {
    /// Prepares `changes`, which must have distinct keys, and may be in any order.
    pub fn new(changes: Vec<BulkChange>, existing: Existing) -> BulkWrite {
        BulkWrite { remaining: changes, existing, written: 0 }
    }

    /// Returns the number of changes that are known to be committed.
    pub fn written(&self) -> u64 {
        self.written
    }

    /// Returns the number of changes that the next [`BulkWrite::run`] writes.
    pub fn remaining(&self) -> usize {
        self.remaining.len()
    }

    /// Writes the remaining changes, and leaves no locks. The future must not be dropped if the
    /// caller wants to resume.
    ///
    /// # Errors
    /// Returns the first error of a commit, except for a conflict that a smaller batch avoids.
    /// Another call resumes the write, and repeats the batches whose outcome is unknown.
    pub fn run<'a>(&'a mut self, txns: &'a TxnClient) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let mut regions = self.split_by_region(txns).await?.into_iter();
            let mut running = FuturesUnordered::new();
            let mut result = Ok(());
            loop {
                while result.is_ok()
                    && running.len() < limits::CLIENT_REQUESTS_MAX
                    && let Some(mut region) = regions.next()
                {
                    running.push(async move { (region.run(txns).await, region) });
                }

                let Some((outcome, region)) = running.next().await else { break };
                result = result.and(outcome);
                self.written += region.written;
                self.remaining.extend(region.batches.into_iter().flatten());
            }

            self.remaining.extend(regions.flat_map(|region| region.batches).flatten());
            txns.idle().await;
            result
        })
    }

    /// Takes the remaining changes, and divides them by the cached routes. A stale route only makes
    /// a batch commit in two phases, which also corrects the route.
    async fn split_by_region(&mut self, txns: &TxnClient) -> Result<Vec<RegionWrite>> {
        let client = &txns.client;
        client.wait_for_scope(txns.options.timeout).await?;
        let layout = client.txn_layout();

        self.remaining.sort_by(|a, b| a.key.cmp(&b.key));
        let mut counts = Vec::new();
        let mut rest = &self.remaining[..];
        while let Some((first, others)) = rest.split_first() {
            let region = client.locate(layout, &layout.request_key(first.key.clone())).await?.range;
            let count = 1 + others.partition_point(|change| {
                region.contains(&layout.region_key(&layout.request_key(change.key.clone())))
            });
            counts.push(count);
            rest = &rest[count..];
        }

        let existing = self.existing;
        let mut changes = std::mem::take(&mut self.remaining).into_iter();
        let region = |count| RegionWrite {
            batches: batches(changes.by_ref().take(count)),
            existing,
            written: 0,
        };
        Ok(counts.into_iter().map(region).collect())
    }
}

impl RegionWrite {
    /// Commits the batches. After an error, the failed batch and the later ones remain.
    async fn run(&mut self, txns: &TxnClient) -> Result<()> {
        while let Some(mut batch) = self.batches.pop_front() {
            let result = match (&batch[..], self.existing) {
                // This write queues for the key's lock after a conflict, so it cannot starve.
                ([BulkChange { key, value, deadline }], Existing::Overwrite) => {
                    let expiry = deadline.map_or(Expiry::Never, Expiry::At);
                    txns.set(key.clone(), value.clone(), expiry).await.map(|_| 1)
                }
                (changes, existing) => commit(txns, changes, existing).await,
            };

            match result {
                Ok(written) => self.written += written,
                // A large batch can lose every race against a busy key.
                Err(error) if error.is_conflict() && batch.len() > 1 => {
                    self.batches.push_front(batch.split_off(batch.len() / 2));
                    self.batches.push_front(batch);
                }
                Err(error) => {
                    self.batches.push_front(batch);
                    return Err(error);
                }
            }
        }
        Ok(())
    }
}

/// Commits the sorted `changes` in one transaction. Returns how many of them it has written.
async fn commit(txns: &TxnClient, changes: &[BulkChange], existing: Existing) -> Result<u64> {
    let txn = txns.begin_optimistic().await?;
    let start_ts = txn.start_ts();
    let kept: BTreeSet<Bytes> = match existing {
        Existing::Overwrite => BTreeSet::new(),
        Existing::Keep => {
            let keys: Vec<Bytes> = changes.iter().map(|change| change.key.clone()).collect();
            txn.batch_get(keys).await?.into_iter().map(|pair| pair.key).collect()
        }
    };

    // The changes are sorted and distinct, so they need no write buffer.
    let mut mutations = Vec::with_capacity(changes.len());
    for change in changes {
        if kept.contains(&change.key) {
            continue;
        }
        let has_expired = change.deadline.is_some_and(|deadline| deadline.has_passed(start_ts));
        let (op, value, deadline) = match &change.value {
            Some(value) if !has_expired => (Op::Put, value.clone(), change.deadline),
            _ => (Op::Delete, Bytes::new(), None),
        };
        mutations.push(Mutation { op, key: change.key.clone(), value, deadline, is_locked: false });
    }
    if let Some(deadline) = mutations.iter().find_map(|mutation| mutation.deadline) {
        txn.check_expiry(Expiry::At(deadline)).await?;
    }

    let written = mutations.len() as u64;
    let primary = mutations.first().map(|mutation| mutation.key.clone());
    let plan = Plan { mutations, primary, ..txn.core.commit_plan() };
    txn.commit_with(plan).await.map(|_| written)
}

/// Divides the changes of one region into batches that fit a one-phase commit.
fn batches(changes: impl Iterator<Item = BulkChange>) -> VecDeque<Vec<BulkChange>> {
    let mut batches = VecDeque::<Vec<BulkChange>>::new();
    let mut bytes = 0;
    for change in changes {
        let value_len = change.value.as_ref().map_or(0, Bytes::len);
        let size = KEYSPACE_PREFIX_BYTES + change.key.len() + value_len;
        bytes += size;

        match batches.back_mut() {
            Some(last)
                if last.len() < BATCH_KEYS_MAX && bytes <= limits::CLIENT_BATCH_BYTES_MAX =>
            {
                last.push(change);
            }
            _ => {
                batches.push_back(vec![change]);
                bytes = size;
            }
        }
    }
    batches
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(value_len: usize) -> BulkChange {
        BulkChange { key: "k".into(), value: Some(vec![0; value_len].into()), deadline: None }
    }

    #[test]
    fn batches_leave_space_for_keyspace_prefixes() {
        let lens = |value_lens: &[usize]| {
            let changes = value_lens.iter().map(|len| put(*len));
            Vec::from_iter(batches(changes).iter().map(Vec::len))
        };
        let half = limits::CLIENT_BATCH_BYTES_MAX / 2 - 1 - KEYSPACE_PREFIX_BYTES;
        assert_eq!(lens(&[half, half, half, half + 1, 4 * half, 0]), [2, 1, 1, 1, 1]);
        assert_eq!(lens(&[0; BATCH_KEYS_MAX + 2]), [BATCH_KEYS_MAX, 2]);
    }
}

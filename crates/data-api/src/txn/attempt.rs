//! Runs the comparisons and one branch of a transaction, with few requests and in bounded memory.

use std::collections::{BTreeMap, BTreeSet};

use client::{Transaction, VersionedPair};
use types::{Bytes, Code, limits};

use super::{Comparison, Op, OpResult, Operand};
use crate::{
    admission::Reservation,
    cluster::{Target, VALUES_PER_BATCH},
    delete_range::DeletedSize,
    encoding::Format,
    error::{self, Failure},
    scan::Scan,
};

/// What a scanned pair adds to the size of the result, besides its bytes. It limits a transaction
/// to 65,536 pairs, whose JSON is about as large as the largest reservation.
const PAIR_OVERHEAD_BYTES: usize = 256;

/// One attempt at a transaction, up to its commit.
pub(super) struct Attempt<'a> {
    target: &'a Target,
    txn: &'a mut Transaction,
    format: Format,
    memory: &'a mut Reservation,
    /// The keys that were read in batches, and have not been written since.
    fetched: BTreeMap<Bytes, Option<VersionedPair>>,
    result_bytes: usize,
    deleted: DeletedSize,
}

impl<'a> Attempt<'a> {
    pub(super) fn new(
        target: &'a Target,
        txn: &'a mut Transaction,
        format: Format,
        memory: &'a mut Reservation,
    ) -> Attempt<'a> {
        let fetched = BTreeMap::new();
        let deleted = DeletedSize::default();
        Attempt { target, txn, format, memory, fetched, result_bytes: 0, deleted }
    }

    /// Returns the key of the first comparison that does not hold, or the start of its range.
    pub(super) async fn find_mismatch<'c>(
        &mut self,
        comparisons: &'c [Comparison],
    ) -> Result<Option<&'c Bytes>, Failure> {
        for comparison in comparisons {
            if let Comparison::Key { operand: Operand::Version(version), .. } = comparison {
                self.target.check_version(self.txn, *version).await?;
            }
        }
        let keys = comparisons.iter().filter_map(Comparison::key).cloned().collect();
        self.fetch(keys).await?;

        for comparison in comparisons {
            let (key, holds) = match comparison {
                Comparison::Key { key, relation, operand } => {
                    (key, operand.holds(*relation, self.get(key).await?.as_ref()))
                }
                Comparison::Range { range, digest } => {
                    let holds = Scan::has_digest(self.target, self.txn, range.clone(), *digest);
                    (&range.start, holds.await?)
                }
            };
            if !holds {
                return Ok(Some(key));
            }
        }
        Ok(None)
    }

    /// Runs `branch`, and returns its results in order.
    pub(super) async fn run(mut self, branch: &[Op]) -> Result<Vec<OpResult>, Failure> {
        let mut results = Vec::with_capacity(branch.len());
        let groups: Vec<_> = branch.chunk_by(|a, b| a.key().and(b.key()).is_some()).collect();
        for group in groups {
            // Operations on different keys commute. In key order, the locks of counters cannot
            // deadlock, and one batch can serve each get that no write of its key precedes.
            let mut ops: Vec<(usize, &Op)> = (results.len()..).zip(group).collect();
            ops.sort_by_key(|(_, op)| op.key());
            let first_ops = ops.chunk_by(|a, b| a.1.key() == b.1.key()).map(|same| same[0].1);
            let keys = first_ops.filter(|op| !op.is_write()).filter_map(Op::key).cloned().collect();
            self.fetch(keys).await?;

            for (index, op) in ops {
                results.push((index, self.apply(op).await?));
            }
        }

        results.sort_by_key(|(index, _)| *index);
        Ok(results.into_iter().map(|(_, result)| result).collect())
    }

    async fn apply(&mut self, op: &Op) -> Result<OpResult, Failure> {
        match op.key() {
            _ if !op.is_write() => {}
            Some(key) => drop(self.fetched.remove(key)),
            None => self.fetched.clear(),
        }

        let target = self.target;
        match op {
            Op::Get(key) => {
                let found = self.get(key).await?;
                let value = found.as_ref().map_or(&[][..], |pair| &pair.value);
                self.add_to_result(value.len())?;
                self.memory.grow(self.format.memory(key, value))?;
                Ok(OpResult::Get(key.clone(), found))
            }
            Op::Put { key, value, ttl: None } => {
                target.read(self.txn.put(key, value)).await.map(|()| OpResult::Put)
            }
            Op::Put { key, value, ttl: Some(ttl) } => {
                target.read(self.txn.put_with_ttl(key, value, *ttl)).await.map(|()| OpResult::Put)
            }
            Op::Delete(key) => target.read(self.txn.delete(key)).await.map(|()| OpResult::Delete),
            Op::Add { key, delta, ttl: None } => {
                target.read(self.txn.add(key, *delta)).await.map(OpResult::Add)
            }
            Op::Add { key, delta, ttl: Some(ttl) } => {
                target.read(self.txn.add_with_ttl(key, *delta, *ttl)).await.map(OpResult::Add)
            }
            Op::SetTtl { key, ttl } => {
                let is_found = target.read_values(1, self.txn.set_ttl(key, *ttl)).await?;
                if is_found {
                    // The value is now in the write buffer, and needs memory as a put's value does.
                    let value_bytes = self.get(key).await?.map_or(0, |pair| pair.value.len());
                    self.add_to_result(value_bytes)?;
                    self.memory.grow(2 * value_bytes)?;
                }
                Ok(OpResult::SetTtl { is_found })
            }
            Op::Scan(scan) => {
                let scanner = self.txn.scanner(scan.options());
                let page = scan.read(target, scanner, self.format, self.memory).await?;
                for VersionedPair { key, value, .. } in &page.pairs {
                    self.add_to_result(PAIR_OVERHEAD_BYTES + key.len() + value.len())?;
                }
                Ok(OpResult::Scan(page))
            }
            Op::Count(range) => {
                target.read(self.txn.count(range.clone())).await.map(OpResult::Count)
            }
            Op::DeleteRange(deletion) => {
                let deleted = deletion.apply(target, self.txn, &mut self.deleted, self.memory);
                deleted.await.map(OpResult::DeleteRange)
            }
        }
    }

    /// Reads `keys` in one batch. If their values are too large for that, [`Attempt::get`] reads
    /// them one at a time.
    async fn fetch(&mut self, mut keys: BTreeSet<Bytes>) -> Result<(), Failure> {
        keys.retain(|key| !self.fetched.contains_key(key));
        if keys.is_empty() {
            return Ok(());
        }

        let values = keys.len().min(VALUES_PER_BATCH);
        let batch = self.txn.try_batch_get_versioned(keys.clone());
        let Some(found) = self.target.read_values(values, batch).await? else { return Ok(()) };
        if self.memory.grow(found.iter().map(|pair| pair.value.len()).sum()).is_ok() {
            self.fetched.extend(keys.into_iter().map(|key| (key, None)));
            self.fetched.extend(found.into_iter().map(|pair| (pair.key.clone(), Some(pair))));
        }
        Ok(())
    }

    async fn get(&self, key: &Bytes) -> Result<Option<VersionedPair>, Failure> {
        match self.fetched.get(key) {
            Some(found) => Ok(found.clone()),
            None => self.target.read_values(1, self.txn.get_versioned(key)).await,
        }
    }

    fn add_to_result(&mut self, bytes: usize) -> Result<(), Failure> {
        self.result_bytes += bytes;
        let limit = limits::HTTP_TXN_RESULT_BYTES_MAX;
        if self.result_bytes <= limit {
            return Ok(());
        }
        Err(error::too_large(Code::InvalidRequest, "the data that the transaction reads", limit)
            .with_cause("The JSON API holds the values of get, scan and set_ttl in memory.")
            .with_remedy("read less in one transaction; nothing was written")
            .into())
    }
}

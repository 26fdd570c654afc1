//! Conditional transactions in the style of etcd: comparisons select one of two branches.
//!
//! Snapshot isolation alone would allow write skew. A transaction that writes therefore also locks
//! every key that it has read, including keys that do not exist. A branch without writes only reads
//! one snapshot, so it needs no locks and no `write` role. A range cannot be locked, so a transaction
//! that compares one uses the client's serializable commit.
//!
//! Transactions are optimistic. Pessimistic locks would outlive a crashed scheduler for longer than
//! a request's default timeout.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::{Map, Value, json};
use types::{Bytes, Code, KeyRange, TimeStamp, limits};

use crate::{
    admission::Reservation,
    cluster::Target,
    digest::Digest,
    encoding::Encoding,
    error::{self, Failure},
    scan::Scan,
};

/// A conditional transaction.
#[derive(Debug, Default)]
pub(crate) struct Txn {
    pub(crate) compare: Vec<Comparison>,
    /// The operations to run if all comparisons hold.
    pub(crate) success: Vec<Op>,
    pub(crate) failure: Vec<Op>,
    pub(crate) encoding: Encoding,
}

/// A condition of a transaction.
#[derive(Debug)]
pub(crate) enum Comparison {
    /// Compares the value of a key. `None` stands for a key that does not exist.
    Value { key: Bytes, relation: Relation, value: Option<Bytes> },
    /// Holds if the range has the digest.
    Range { range: KeyRange, digest: Digest },
}

/// How the stored value must relate to the given value. Values are ordered by their bytes.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Relation {
    #[default]
    Equal,
    NotEqual,
    Less,
    Greater,
}

/// An operation in a branch. It sees the earlier operations of the branch.
#[derive(Debug)]
pub(crate) enum Op {
    Get(Bytes),
    Put(Bytes, Bytes),
    Delete(Bytes),
}

/// The result of a committed transaction.
#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) has_succeeded: bool,
    /// The value that each `Get` of the branch has read, in order.
    pub(crate) values: Vec<Option<Bytes>>,
    /// The commit timestamp, or the read timestamp if the branch has written nothing.
    pub(crate) ts: TimeStamp,
}

impl Txn {
    /// Returns the keys of the comparisons and of both branches.
    pub(crate) fn keys(&self) -> impl Iterator<Item = &Bytes> {
        let compared = self.compare.iter().filter_map(|comparison| match comparison {
            Comparison::Value { key, .. } => Some(key),
            Comparison::Range { .. } => None,
        });
        compared.chain(self.success.iter().chain(&self.failure).map(Op::key))
    }

    /// Returns the ranges of the comparisons.
    pub(crate) fn ranges(&self) -> impl Iterator<Item = &KeyRange> {
        self.compare.iter().filter_map(|comparison| match comparison {
            Comparison::Value { .. } => None,
            Comparison::Range { range, .. } => Some(range),
        })
    }

    /// Returns whether either branch writes.
    pub(crate) fn may_write(&self) -> bool {
        self.success.iter().chain(&self.failure).any(|op| !matches!(op, Op::Get(_)))
    }

    /// Makes one attempt. Reserves the memory of the response before it commits.
    pub(crate) async fn run(
        &self,
        target: &Target,
        memory: &mut Reservation,
    ) -> Result<Outcome, Failure> {
        let _latched =
            if self.may_write() { Some(target.latch(self.keys().collect()).await?) } else { None };
        let mut txn = if self.ranges().next().is_some() {
            target.read(target.txn().begin_serializable()).await?
        } else {
            target.read(target.txn().begin_optimistic()).await?
        };

        // Values are read one at a time, because each of them may have the maximum size.
        let mut read_keys = Vec::new();
        let mut has_succeeded = true;
        for comparison in &self.compare {
            let key;
            (key, has_succeeded) = match comparison {
                Comparison::Value { key, relation, value } => {
                    read_keys.push(key.clone());
                    let stored = target.read_values(1, txn.get(key.clone())).await?;
                    (key, relation.holds(stored.as_ref(), value.as_ref()))
                }
                Comparison::Range { range, digest } => {
                    (&range.start, Scan::has_digest(target, &txn, range.clone(), *digest).await?)
                }
            };
            if !has_succeeded {
                if self.may_write() {
                    txn.report_conflict(key.clone());
                }
                break;
            }
        }

        // Run the chosen branch. Its writes are buffered, and its reads see them.
        let mut writes = BTreeMap::new();
        let mut values = Vec::new();
        let mut bytes = 0;
        for op in self.branch(has_succeeded) {
            match op {
                Op::Put(key, value) => {
                    writes.insert(key, Some(value));
                }
                Op::Delete(key) => {
                    writes.insert(key, None);
                }
                Op::Get(key) => {
                    read_keys.push(key.clone());
                    let value = match writes.get(key) {
                        Some(written) => written.cloned(),
                        None => target.read_values(1, txn.get(key.clone())).await?,
                    };

                    let content = value.as_deref().unwrap_or_default();
                    bytes += content.len();
                    if bytes > limits::HTTP_TXN_RESULT_BYTES_MAX {
                        return Err(result_too_large());
                    }
                    memory.grow(self.encoding.memory(key) + self.encoding.memory(content))?;
                    values.push(value);
                }
            }
        }

        let outcome = Outcome { has_succeeded, values, ts: txn.start_ts() };
        if writes.is_empty() {
            return Ok(outcome);
        }

        // Lock the keys that were read, so that a concurrent write to them causes a conflict.
        txn.lock_keys(read_keys).await?;
        for (key, value) in writes {
            match value {
                Some(value) => txn.put(key.clone(), value.clone()).await?,
                None => txn.delete(key.clone()).await?,
            }
        }
        let ts = txn.commit().await?.expect("a write should have a commit timestamp");
        Ok(Outcome { ts, ..outcome })
    }

    /// Builds the response, with one result for each operation that ran.
    pub(crate) fn response(&self, outcome: Outcome) -> Map<String, Value> {
        let mut values = outcome.values.into_iter();
        let results = self.branch(outcome.has_succeeded).iter().map(|op| match op {
            Op::Put(..) => json!({ "put": {} }),
            Op::Delete(_) => json!({ "delete": {} }),
            Op::Get(key) => {
                let mut pair = Map::new();
                self.encoding.set(&mut pair, "key", Some(key));
                self.encoding.set(&mut pair, "value", values.next().flatten().as_deref());
                let mut result = Map::new();
                result.insert("get".to_owned(), pair.into());
                result.into()
            }
        });

        let mut response = Map::new();
        response.insert("succeeded".to_owned(), outcome.has_succeeded.into());
        response.insert("results".to_owned(), results.collect());
        response
    }

    fn branch(&self, has_succeeded: bool) -> &[Op] {
        if has_succeeded { &self.success } else { &self.failure }
    }
}

impl Relation {
    fn holds(self, stored: Option<&Bytes>, given: Option<&Bytes>) -> bool {
        let order = stored.zip(given).map(|(stored, given)| stored.cmp(given));
        match self {
            Relation::Equal => stored == given,
            Relation::NotEqual => stored != given,
            Relation::Less => order.is_some_and(|order| order.is_lt()),
            Relation::Greater => order.is_some_and(|order| order.is_gt()),
        }
    }
}

impl Op {
    fn key(&self) -> &Bytes {
        let (Op::Get(key) | Op::Put(key, _) | Op::Delete(key)) = self;
        key
    }
}

fn result_too_large() -> Failure {
    let limit = limits::HTTP_TXN_RESULT_BYTES_MAX;
    error::too_large(Code::InvalidRequest, "the result of the transaction", limit)
        .with_cause("The values that the get operations return exceed the limit.")
        .with_remedy("read fewer values in one transaction; nothing was written")
        .into()
}

//! Conditional transactions in the style of etcd: comparisons select one of two branches.
//!
//! Transactions are serializable. A commit validates the keys and ranges that were only compared or
//! read, so such reads never conflict with each other. A branch without writes only reads one
//! snapshot, and needs no `write` role.
//!
//! Transactions are optimistic at first, because pessimistic locks outlive a crashed scheduler for
//! longer than a request's default timeout.

mod attempt;

use std::{cmp::Ordering, time::Duration};

use client::{Transaction, VersionedPair};
use serde::Deserialize;
use serde_json::{Map, Value};
use types::{Bytes, KeyRange, TimeStamp};

use self::attempt::Attempt;
use crate::{
    admission::Reservation,
    cluster::Target,
    delete_range::{DeleteRange, Deleted},
    digest::Digest,
    encoding::Format,
    error::Failure,
    scan::{Page, Scan},
};

/// The number of conflicts after which a transaction queues for its locks. It would otherwise lose
/// against the writers of a busy key until its timeout.
const OPTIMISTIC_ATTEMPTS: u32 = 3;

/// A conditional transaction.
#[derive(Debug, Default)]
pub(crate) struct Txn {
    pub(crate) compare: Vec<Comparison>,
    /// The operations to run if all comparisons hold.
    pub(crate) success: Vec<Op>,
    pub(crate) failure: Vec<Op>,
    pub(crate) format: Format,
}

/// A condition of a transaction.
#[derive(Debug)]
pub(crate) enum Comparison {
    /// Compares the value or the version of a key.
    Key { key: Bytes, relation: Relation, operand: Operand },
    /// Holds if the range has the digest.
    Range { range: KeyRange, digest: Digest },
}

/// What a key is compared with.
#[derive(Debug)]
pub(crate) enum Operand {
    /// Values are ordered by their bytes. `None` stands for a missing key, and has no order.
    Value(Option<Bytes>),
    /// As in etcd, a missing key has the version zero.
    Version(TimeStamp),
}

/// How the stored key must relate to the [`Operand`].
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
#[derive(Clone, Debug)]
pub(crate) enum Op {
    Get(Bytes),
    Put { key: Bytes, value: Bytes, ttl: Option<Duration> },
    Delete(Bytes),
    Add { key: Bytes, delta: i64, ttl: Option<Duration> },
    SetTtl { key: Bytes, ttl: Option<Duration> },
    Scan(Scan),
    Count(KeyRange),
    DeleteRange(DeleteRange),
}

/// The result of an [`Op`].
#[derive(Debug)]
pub(crate) enum OpResult {
    Get(Bytes, Option<VersionedPair>),
    Put,
    Delete,
    Add(i64),
    SetTtl { is_found: bool },
    Scan(Page),
    Count(u64),
    DeleteRange(Deleted),
}

/// The result of a committed transaction.
#[derive(Debug)]
pub(crate) struct Outcome {
    has_succeeded: bool,
    /// One result for each operation of the branch that has run.
    pub(crate) results: Vec<OpResult>,
    /// The commit timestamp, or the read timestamp if the branch has written nothing.
    pub(crate) ts: TimeStamp,
}

impl Txn {
    /// Returns the single keys of the comparisons and of both branches.
    pub(crate) fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.compare.iter().filter_map(Comparison::key).chain(self.ops().filter_map(Op::key))
    }

    /// Returns the ranges of the comparisons and of both branches.
    pub(crate) fn ranges(&self) -> impl Iterator<Item = &KeyRange> {
        let compared = self.compare.iter().filter_map(|comparison| match comparison {
            Comparison::Key { .. } => None,
            Comparison::Range { range, .. } => Some(range),
        });
        compared.chain(self.ops().filter_map(Op::range))
    }

    /// Returns the operations of both branches.
    pub(crate) fn ops(&self) -> impl Iterator<Item = &Op> {
        self.success.iter().chain(&self.failure)
    }

    /// Returns whether either branch writes.
    pub(crate) fn may_write(&self) -> bool {
        self.ops().any(Op::is_write)
    }

    /// Makes one attempt. Reserves the memory of the response before it commits.
    pub(crate) async fn run(
        &self,
        target: &Target,
        memory: &mut Reservation,
    ) -> Result<Outcome, Failure> {
        let written: Vec<_> = self.ops().filter(|op| op.is_write()).filter_map(Op::key).collect();
        let _latched = target.latch(written).await?;
        let mut txn = target.read(self.begin(target)).await?;
        let mut attempt = Attempt::new(target, &mut txn, self.format, memory);

        let mismatch = attempt.find_mismatch(&self.compare).await?;
        let branch = if mismatch.is_none() { &self.success } else { &self.failure };
        let results = attempt.run(branch).await?;
        if let Some(key) = mismatch.filter(|_| self.may_write()) {
            txn.report_conflict(key.clone());
        }

        let start_ts = txn.start_ts();
        let commit_ts = if branch.iter().any(Op::is_write) { txn.commit().await? } else { None };
        Ok(Outcome {
            has_succeeded: mismatch.is_none(),
            results,
            ts: commit_ts.unwrap_or(start_ts),
        })
    }

    async fn begin(&self, target: &Target) -> client::Result<Transaction> {
        // No latch covers a range, and a second attempt at a large one is costly.
        let attempts = if self.ops().any(Op::is_range_deletion) { 1 } else { OPTIMISTIC_ATTEMPTS };
        if target.conflicts >= attempts {
            let mut txn = target.txn().begin_pessimistic().await?;
            txn.make_serializable();
            return Ok(txn);
        }
        target.txn().begin().await
    }
}

impl Comparison {
    fn key(&self) -> Option<&Bytes> {
        match self {
            Comparison::Key { key, .. } => Some(key),
            Comparison::Range { .. } => None,
        }
    }
}

impl Operand {
    /// Returns whether `stored` has `relation` to this operand.
    pub(crate) fn holds(&self, relation: Relation, stored: Option<&VersionedPair>) -> bool {
        let order = match (self, stored) {
            (Operand::Value(None), None) => Some(Ordering::Equal),
            (Operand::Value(Some(value)), Some(pair)) => Some(pair.value.cmp(value)),
            (Operand::Value(_), _) => None,
            (Operand::Version(version), _) => {
                Some(stored.map_or(TimeStamp::ZERO, |pair| pair.version).cmp(version))
            }
        };
        match relation {
            Relation::Equal => order == Some(Ordering::Equal),
            Relation::NotEqual => order != Some(Ordering::Equal),
            Relation::Less => order == Some(Ordering::Less),
            Relation::Greater => order == Some(Ordering::Greater),
        }
    }
}

impl Op {
    /// Returns the key of an operation on one key.
    pub(crate) fn key(&self) -> Option<&Bytes> {
        match self {
            Op::Get(key)
            | Op::Put { key, .. }
            | Op::Delete(key)
            | Op::Add { key, .. }
            | Op::SetTtl { key, .. } => Some(key),
            Op::Scan(_) | Op::Count(_) | Op::DeleteRange(_) => None,
        }
    }

    /// Returns the range of any other operation.
    pub(crate) fn range(&self) -> Option<&KeyRange> {
        match self {
            Op::Scan(Scan { range, .. })
            | Op::Count(range)
            | Op::DeleteRange(DeleteRange { range, .. }) => Some(range),
            Op::Get(_) | Op::Put { .. } | Op::Delete(_) | Op::Add { .. } | Op::SetTtl { .. } => {
                None
            }
        }
    }

    pub(crate) fn is_range_deletion(&self) -> bool {
        matches!(self, Op::DeleteRange(_))
    }

    fn is_write(&self) -> bool {
        !matches!(self, Op::Get(_) | Op::Scan(_) | Op::Count(_))
    }
}

impl OpResult {
    /// Returns the name of the operation, and the fields of its result. `ts` is the timestamp of
    /// the response, or `None` for raw keys.
    pub(crate) fn into_json(
        self,
        target: &Target,
        format: Format,
        ts: Option<TimeStamp>,
    ) -> (&'static str, Map<String, Value>) {
        let field = |name: &str, value: Value| Map::from_iter([(name.to_owned(), value)]);
        match self {
            OpResult::Get(key, found) => {
                ("get", format.pair(&key, found.as_ref(), ts.unwrap_or_default()))
            }
            OpResult::Put => ("put", Map::new()),
            OpResult::Delete => ("delete", Map::new()),
            OpResult::Add(sum) => {
                let mut fields = Map::new();
                format.encoding.set(&mut fields, "value", Some(sum.to_string().as_bytes()));
                ("add", fields)
            }
            OpResult::SetTtl { is_found } => ("set_ttl", field("found", is_found.into())),
            OpResult::Scan(page) => ("scan", page.into_json(target, format, ts)),
            OpResult::Count(count) => ("count", field("count", count.into())),
            OpResult::DeleteRange(Deleted { count, has_more }) => {
                let mut fields = field("deleted", count.into());
                fields.extend(has_more.map(|has_more| ("more".to_owned(), has_more.into())));
                ("delete_range", fields)
            }
        }
    }
}

impl Outcome {
    /// Builds the fields `succeeded` and `results`.
    pub(crate) fn into_json(self, target: &Target, format: Format) -> Map<String, Value> {
        let results = self.results.into_iter().map(|result| {
            let (name, fields) = result.into_json(target, format, Some(self.ts));
            Value::from_iter([(name, fields)])
        });

        let mut response = Map::new();
        response.insert("succeeded".to_owned(), self.has_succeeded.into());
        response.insert("results".to_owned(), results.collect());
        response
    }
}

//! Writes, deletes, ingests and erases *scratch keys*. Only the feed checker reads these keys,
//! because a range deletion breaks the guarantees of transactions.

use std::{rc::Rc, time::Duration};

use client::txn::{
    Command, CommitMode,
    command::{Mutation, Op, Prewrite},
};
use types::{Bytes, Deadline, KeyMode, KeyRange, TimeStamp, key::prefix_end};

use super::FeedWorkload;
use crate::{
    counts::count,
    rng::{log_uniform, pick},
    store::txn::{
        Extension,
        client::Client,
        workload::{Keys, scan, value},
    },
};

/// A scratch key is a client key such as `k0007`, followed by this tag and a digit.
const TAG: u8 = b's';
const TAG_OFFSET: usize = 5;

/// The client that changes the scratch keys.
pub(super) struct Writer {
    pub(super) client: Rc<Client>,
    pub(super) keys: Vec<Bytes>,
    pub(super) workload: FeedWorkload,
}

/// Returns the scratch keys, which form a few groups between the keys of the workloads.
pub(super) fn keys(others: &Keys) -> Vec<Bytes> {
    let group = |other: &Bytes| {
        b"01".map(|digit| Bytes::from([&other[..TAG_OFFSET], &[TAG, digit]].concat()))
    };
    others.lists.iter().take(3).flat_map(group).collect()
}

/// Returns true for a scratch key, also in its stored encoding.
pub(in crate::store::txn) fn is_scratch(key: &[u8]) -> bool {
    key.get(TAG_OFFSET) == Some(&TAG)
}

/// Returns the raw key that stands for a scratch key. It looks like an MVCC key, so it is routed like
/// one, and the scans of the raw clients skip it.
pub(in crate::store::txn) fn raw_key(key: Bytes) -> Bytes {
    txn::Key::new(key).at(TimeStamp::ZERO)
}

impl Writer {
    /// Changes random keys forever.
    pub(super) async fn run(self) {
        let mut ingest_ts = self.client.timestamp_with_retry().await;
        loop {
            self.client.think().await;
            let ts = self.client.timestamp_with_retry().await;
            let key = pick(&mut self.client.rng(), &self.keys).clone();

            let is_rewrite = self.client.chance(self.workload.rewrite_probability);
            let is_txn = self.workload.key_mode == KeyMode::Txn;
            if !is_rewrite {
                self.send(self.write(key, ts), self.extension()).await;
            } else if is_txn && self.client.chance(0.5) {
                self.send(self.write(key, ingest_ts), Extension::Ingest).await;
            } else {
                self.delete_group(&key, ts).await;
            }

            // An ingest may repeat the timestamp of an earlier one, and replace its value.
            if self.client.chance(if is_rewrite { 0.7 } else { 0.1 }) {
                ingest_ts = self.client.timestamp_with_retry().await;
            }
        }
    }

    /// Writes to the region of `key`, retrying until it succeeds.
    pub(super) async fn touch_until_success(&self, key: &Bytes) {
        loop {
            let start_ts = self.client.timestamp_with_retry().await;
            let command = match self.workload.key_mode {
                KeyMode::Raw => self.write(key.clone(), start_ts),
                KeyMode::Txn => Command::Rollback { keys: vec![key.clone()], start_ts },
            };
            if self.send(command, self.extension()).await {
                return;
            }
            self.client.think().await;
        }
    }

    async fn delete_group(&self, key: &Bytes, ts: TimeStamp) {
        let prefix = key.slice(..=TAG_OFFSET);
        let range = KeyRange::new(prefix.clone(), prefix_end(&prefix));
        if self.send(scan(range, ts), Extension::DeleteRange(self.workload.key_mode)).await {
            count("feed_range_deletions");
        }
    }

    /// Returns a random 1PC write. If the store falls back to 2PC, the lock is abandoned.
    fn write(&self, key: Bytes, start_ts: TimeStamp) -> Command {
        let mut value = value(self.client.seed(), start_ts).to_vec();
        if self.client.chance(0.2) {
            value.resize(txn::SHORT_VALUE_MAX + 1, 0);
        }
        let op = if self.client.chance(0.3) { Op::Delete } else { Op::Put };

        Command::Prewrite(Prewrite {
            mutations: vec![Mutation {
                op,
                key: key.clone(),
                value: value.into(),
                is_locked: false,
                deadline: self.deadline(start_ts).filter(|_| op == Op::Put),
            }],
            size: 1,
            primary: key,
            start_ts,
            for_update_ts: TimeStamp::ZERO,
            ttl_ms: self.client.ttl().as_millis() as u64,
            min_commit_ts: TimeStamp(start_ts.0 + 1),
            max_commit_ts: TimeStamp::ZERO,
            mode: CommitMode::OnePhase,
            secondaries: Vec::new(),
            is_retry: false,
        })
    }

    /// Returns a random deadline or none. The shortest ones pass before their put commits.
    fn deadline(&self, start_ts: TimeStamp) -> Option<Deadline> {
        if !self.workload.has_deadlines || self.client.chance(0.3) {
            return None;
        }
        let ttl = Duration::from_secs_f64(log_uniform(&mut self.client.rng(), 1e-3, 10.0));
        Some(Deadline::after(start_ts, ttl).expect("the TTL should be valid"))
    }

    fn extension(&self) -> Extension {
        match self.workload.key_mode {
            KeyMode::Raw => Extension::Raw,
            KeyMode::Txn => Extension::None,
        }
    }

    /// Returns true on success. The recorder learns the real outcome from the replicas.
    async fn send(&self, command: Command, extension: Extension) -> bool {
        let response = self.client.run_once(command, extension).await;
        response.is_ok_and(|response| response.errors.is_empty())
    }
}

//! Emulates TinySQL's transactions: reads that resolve leftover locks, and two-phase commit.

use std::collections::BTreeMap;

use proto::{
    kvrpcpb::{KeyError, LockInfo, Mutation, PrewriteRequest, ScanRequest},
    tinykv::kvrpc::CheckTxnStatusRequest,
    tinykvpb::tiny_kv_client::TinyKvClient,
};
use testkit::wire;
use types::{KeyRange, key};

use super::client::{Region, Sql, back_off};

/// A transaction's change to one key. Changes are sent with the `Op` enum values of the TinyKV
/// course's protocol.
#[derive(Clone, Debug)]
pub(super) enum Change {
    Put(Vec<u8>),
    Delete,
    /// Locks the key against concurrent writes without changing it.
    Lock,
}

pub(super) type Changes = BTreeMap<Vec<u8>, Change>;

/// A write conflict, which TinySQL reports as MySQL error 9007.
#[derive(Debug)]
pub(super) struct Conflict;

/// The lock TTL, in milliseconds.
pub(super) const TTL: u64 = 3_000;

impl Sql {
    /// Reads `key` at timestamp `at`, resolving or waiting for any lock on it.
    pub(super) async fn get(&mut self, at: u64, key: &[u8]) -> Option<Vec<u8>> {
        loop {
            let region = self.region(key).await;
            let response = self.call_region(&region, async |channel, context| {
                let key = key.to_vec().into();
                let get = wire::get(context, key, at);
                TinyKvClient::new(channel).kv_get(get).await
            });
            let Some(response) = response.await else { continue };
            let Some(error) = response.error else {
                return (!response.value.is_empty()).then(|| response.value.to_vec());
            };
            self.resolve(&error.locked.expect("a read should fail only because of a lock")).await;
        }
    }

    /// Scans `range` at timestamp `at`, one page at a time. A page that is not full means that the
    /// current region has no more keys.
    pub(super) async fn scan(&mut self, at: u64, range: &KeyRange) -> Vec<(Vec<u8>, Vec<u8>)> {
        const PAGE: usize = 256;
        let mut pairs = Vec::new();
        let mut next = range.start.clone();

        loop {
            let region = self.region(&next).await;
            let response = self.call_region(&region, async |channel, context| {
                let scan = ScanRequest {
                    context,
                    start_key: next.clone(),
                    limit: PAGE as u32,
                    version: at,
                    ..ScanRequest::default()
                };
                TinyKvClient::new(channel).kv_scan(scan).await
            });

            let Some(page) = response.await.map(|response| response.pairs) else { continue };
            next = match page.last() {
                Some(last) if page.len() == PAGE => key::successor(&last.key),
                _ => region.range.end.clone(),
            };

            for pair in page {
                if !range.contains(&pair.key) {
                    return pairs;
                }
                assert_eq!(
                    pair.error, None,
                    "scan should not encounter locks, since there are no concurrent writers"
                );
                pairs.push((pair.key.to_vec(), pair.value.to_vec()));
            }

            if next.is_empty() || !range.contains(&next) {
                return pairs;
            }
        }
    }

    /// Resolves a lock if its transaction has expired or finished. If the transaction is still
    /// live, backs off so that the caller can retry.
    pub(super) async fn resolve(&mut self, lock: &LockInfo) {
        let primary = &lock.primary_lock;
        let start = lock.lock_version;
        assert!(!primary.is_empty() && !lock.key.is_empty() && start != 0, "{lock:?}");

        let current_ts = self.now().await;
        let status = loop {
            let region = self.region(primary).await;
            let response = self.call_region(&region, async |channel, context| {
                let check = CheckTxnStatusRequest {
                    context,
                    primary_key: primary.clone(),
                    lock_ts: start,
                    current_ts,
                };
                TinyKvClient::new(channel).kv_check_txn_status(check).await
            });
            if let Some(response) = response.await {
                break response;
            }
        };
        if status.lock_ttl > 0 {
            return back_off().await;
        }

        loop {
            let region = self.region(&lock.key).await;
            let response = self.call_region(&region, async |channel, context| {
                let resolve = wire::resolve_lock(context, start, status.commit_version);
                TinyKvClient::new(channel).kv_resolve_lock(resolve).await
            });
            if let Some(response) = response.await {
                return assert_eq!(
                    response.error, None,
                    "ResolveLock should succeed, or TinySQL would fail the statement"
                );
            }
        }
    }

    /// Commits `changes` in the transaction that started at `start`, and returns the commit
    /// timestamp.
    pub(super) async fn commit(&mut self, start: u64, changes: &Changes) -> Result<u64, Conflict> {
        if self.prewrite(start, changes, TTL).await.is_err() {
            self.roll_back(start, changes).await;
            return Err(Conflict);
        }
        let commit = self.now().await;
        let keys: Vec<_> = changes.keys().cloned().collect();
        // Committing the primary key commits the transaction. Readers that encounter a secondary
        // lock check the status of the primary key.
        self.commit_keys(start, commit, &keys[..1]).await.map_err(|_| Conflict)?;
        self.commit_keys(start, commit, &keys[1..])
            .await
            .expect("secondary keys should commit after the primary key has committed");
        Ok(commit)
    }

    /// Prewrites `changes`, with the first key as the primary.
    pub(super) async fn prewrite(
        &mut self,
        start: u64,
        changes: &Changes,
        lock_ttl: u64,
    ) -> Result<(), Conflict> {
        let primary = changes.keys().next().expect("transaction should have at least one change");
        let mut remaining: Vec<_> = changes.keys().cloned().collect();

        while !remaining.is_empty() {
            for (region, keys) in self.by_region(std::mem::take(&mut remaining)).await {
                let mutation = |key: &Vec<u8>| {
                    let (op, value) = match &changes[key] {
                        Change::Put(value) => (0, value.clone()),
                        Change::Delete => (1, Vec::new()),
                        Change::Lock => (3, Vec::new()),
                    };
                    let key = key.clone().into();
                    let value = value.into();
                    Mutation { op, key, value, ..Mutation::default() }
                };

                let response = self.call_region(&region, async |channel, context| {
                    let prewrite = PrewriteRequest {
                        primary_lock: primary.clone().into(),
                        lock_ttl,
                        ..wire::prewrite(context, start, keys.iter().map(mutation).collect())
                    };
                    TinyKvClient::new(channel).kv_prewrite(prewrite).await
                });

                let errors = response.await.map(|response| response.errors);
                for error in errors.iter().flatten() {
                    match &error.locked {
                        Some(lock) => self.resolve(lock).await,
                        None if error.conflict.is_some() => return Err(Conflict),
                        None => panic!("{error:?}"),
                    }
                }
                if errors.is_none_or(|errors| !errors.is_empty()) {
                    remaining.extend(keys);
                }
            }
        }
        Ok(())
    }

    /// Commits the given prewritten keys.
    pub(super) async fn commit_keys(
        &mut self,
        start: u64,
        commit: u64,
        keys: &[Vec<u8>],
    ) -> Result<(), Box<KeyError>> {
        let mut remaining = keys.to_vec();
        while !remaining.is_empty() {
            for (region, keys) in self.by_region(std::mem::take(&mut remaining)).await {
                let response = self.call_region(&region, async |channel, context| {
                    let commit = wire::commit(
                        context,
                        start,
                        commit,
                        keys.iter().map(|key| key.clone().into()).collect(),
                    );
                    TinyKvClient::new(channel).kv_commit(commit).await
                });

                match response.await {
                    Some(response) => response.error.map_or(Ok(()), Err)?,
                    None => remaining.extend(keys),
                }
            }
        }
        Ok(())
    }

    async fn roll_back(&mut self, start: u64, changes: &Changes) {
        let mut remaining: Vec<_> = changes.keys().cloned().collect();
        while !remaining.is_empty() {
            for (region, keys) in self.by_region(std::mem::take(&mut remaining)).await {
                let response = self.call_region(&region, async |channel, context| {
                    let roll_back = wire::rollback(
                        context,
                        start,
                        keys.iter().map(|key| key.clone().into()).collect(),
                    );
                    TinyKvClient::new(channel).kv_batch_rollback(roll_back).await
                });

                match response.await {
                    Some(response) => assert_eq!(response.error, None),
                    None => remaining.extend(keys),
                }
            }
        }
    }

    /// Groups sorted keys by region.
    async fn by_region(&mut self, keys: Vec<Vec<u8>>) -> Vec<(Region, Vec<Vec<u8>>)> {
        let mut groups: Vec<(Region, Vec<Vec<u8>>)> = Vec::new();
        for key in keys {
            match groups.last_mut() {
                Some((region, keys)) if region.range.contains(&key) => keys.push(key),
                _ => groups.push((self.region(&key).await, vec![key])),
            }
        }
        groups
    }
}

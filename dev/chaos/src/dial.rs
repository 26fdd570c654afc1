//! Implements the harness's client traits on top of the `client` crate. ID allocation and GC use
//! scheduler RPCs directly.
//!
//! The client keeps its default retries, so the checkers judge what an application gets. An
//! undetermined outcome or an internal bug is recorded as indeterminate, and every other error as a
//! definite failure. The checkers therefore catch a client or server that applies a write twice, or
//! reports failure for a write that took effect.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use client::{
    CallOptions, Client, Kind, MemberInfo, Options, Pair, RawClient, RegionInfo, StoreInfo,
    scheduler::Scheduler,
};
use proto::pdpb::{AllocIdRequest, UpdateGcSafePointRequest};
use types::{FeatureLevel, KeyRange};

use crate::{
    kv::{CallResult, Failure, Kv, Swapped},
    txns::{CommitMode, Locking, ReadMethod, Txn, Txns},
};

/// The call timeout. It is longer than any injected pause, so that a paused process can still
/// respond to its queued requests after it resumes.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);

/// The options for connecting a client to tinykv.
#[derive(Clone, Copy, Debug)]
pub struct Dialer {
    /// The seed for retry backoff jitter.
    pub seed: u64,
    /// The timeout for a whole call, including retries.
    pub timeout: Duration,
    /// The timeout for one attempt, after which the client tries another store.
    pub attempt: Duration,
}

impl Dialer {
    /// Returns options that let a single attempt use the whole call timeout. Use them when there is
    /// no other replica to fail over to.
    pub fn without_failover(seed: u64) -> Dialer {
        Dialer { seed, timeout: CALL_TIMEOUT, attempt: CALL_TIMEOUT }
    }

    /// Connects to the schedulers at `address`, a comma-separated list of `host:port`.
    pub async fn dial(&self, address: &str) -> CallResult<Tinykv> {
        let options = Options {
            call: CallOptions {
                timeout: self.timeout,
                attempt: self.attempt,
                ..CallOptions::default()
            },
            seed: Some(self.seed),
            ..Options::default()
        };
        let client = Client::connect([address], options).await.map_err(failure)?;
        let scheduler = Scheduler::new([address], self.timeout).map_err(failure)?;
        Ok(Tinykv { raw: client.raw(), scheduler: Arc::new(scheduler), client })
    }
}

/// A client connection to a tinykv cluster.
#[derive(Clone, Debug)]
pub struct Tinykv {
    client: Client,
    raw: RawClient,
    scheduler: Arc<Scheduler>,
}

impl Tinykv {
    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    /// Returns the transactional client.
    pub(crate) fn txn(&self) -> client::TxnClient {
        self.client.txn()
    }

    /// Fetches all regions from the scheduler.
    pub async fn regions(&self) -> CallResult<Vec<RegionInfo>> {
        let everything = KeyRange { start: Bytes::new(), end: Bytes::new() };
        self.client.regions(everything, REGIONS_MAX).await.map_err(failure)
    }

    /// Requests splits at the region keys `keys`. Returns true if all splits have finished.
    pub async fn split(&self, keys: &[Bytes]) -> CallResult<bool> {
        Ok(self.client.split_regions(keys).await.map_err(failure)? == 100)
    }

    /// Fetches the cluster's feature level.
    pub async fn feature_level(&self) -> CallResult<FeatureLevel> {
        Ok(self.client.feature_levels().await.map_err(failure)?.cluster)
    }

    /// Sets all of the raw `keys` to `value`.
    pub async fn put_all(&self, keys: Vec<Bytes>, value: Bytes) -> CallResult<()> {
        let pairs = keys.into_iter().map(|key| Pair::new(key, value.clone()));
        self.raw.batch_put(pairs, None).await.map_err(failure)
    }

    /// Deletes all of the raw `keys`.
    pub async fn delete_all(&self, keys: Vec<Bytes>) -> CallResult<()> {
        self.raw.batch_delete(keys).await.map_err(failure)
    }

    /// Fetches all stores from the scheduler.
    pub async fn stores(&self) -> CallResult<Vec<StoreInfo>> {
        self.client.stores().await.map_err(failure)
    }

    /// Returns the cluster ID.
    pub fn cluster_id(&self) -> u64 {
        self.client.cluster_id().0
    }

    /// Fetches the scheduler members.
    pub async fn members(&self) -> CallResult<Vec<MemberInfo>> {
        self.client.members().await.map_err(failure)
    }

    /// Removes a scheduler member.
    pub async fn remove_member(&self, id: u64) -> CallResult<()> {
        self.client.remove_member(id).await.map_err(failure)
    }
}

/// The maximum number of regions to fetch. It is twice the limit of `--emptied-regions`.
const REGIONS_MAX: usize = 20_000;

fn failure(error: client::Error) -> Failure {
    let text = format!("{}: {error}", error.code());
    match error.kind() {
        Kind::Undetermined | Kind::Bug => Failure::Unknown(text),
        Kind::Conflict => Failure::Conflict(text),
        Kind::Unavailable | Kind::Refused => Failure::Rejected(text),
    }
}

impl Kv for Tinykv {
    async fn get(&self, key: Bytes) -> CallResult<Option<Bytes>> {
        self.raw.get(key).await.map_err(failure)
    }

    async fn put(&self, key: Bytes, value: Bytes) -> CallResult<()> {
        self.raw.put(key, value).await.map_err(failure)
    }

    async fn delete(&self, key: Bytes) -> CallResult<()> {
        self.raw.delete(key).await.map_err(failure)
    }

    async fn compare_and_swap(
        &self,
        key: Bytes,
        previous: Option<Bytes>,
        value: Bytes,
    ) -> CallResult<Swapped> {
        let (done, previous) =
            self.raw.compare_and_swap(key, previous, Some(value), None).await.map_err(failure)?;
        Ok(Swapped { succeeded: done, previous: previous.0 })
    }

    async fn scan(&self, start: Bytes, limit: u32) -> CallResult<Vec<(Bytes, Bytes)>> {
        let range = KeyRange { start, end: Bytes::new() };
        let pairs = self.raw.scan(range, limit as usize).await.map_err(failure)?;
        Ok(pairs.into_iter().map(|pair| (pair.key, pair.value)).collect())
    }

    async fn timestamp(&self) -> CallResult<u64> {
        Ok(self.client.timestamp().await.map_err(failure)?.0)
    }

    async fn id(&self) -> CallResult<u64> {
        let response = self.scheduler.alloc_id(AllocIdRequest::default()).await;
        response.map(|response| response.id).map_err(failure)
    }
}

impl Txns for Tinykv {
    type Txn = client::Transaction;

    async fn begin(&self, locking: Locking, mode: CommitMode) -> CallResult<client::Transaction> {
        let txns = self.client.txn().with_commit_mode(mode);
        match locking {
            Locking::Optimistic => txns.begin_optimistic().await,
            Locking::Pessimistic => txns.begin_pessimistic().await,
        }
        .map_err(failure)
    }

    async fn read_snapshot(
        &self,
        keys: &[Bytes],
        method: ReadMethod,
    ) -> CallResult<(u64, Vec<Option<Bytes>>)> {
        let ts = self.client.timestamp().await.map_err(failure)?;
        let snapshot = self.client.txn().snapshot(ts);

        let mut found: BTreeMap<Bytes, Bytes> = BTreeMap::new();
        let pairs = match (method, keys) {
            (ReadMethod::Scan, [first, .., last]) => {
                let end = [&last[..], b"\0"].concat();
                let range = KeyRange { start: first.clone(), end: end.into() };
                snapshot.scan(range, keys.len() + 1).await.map_err(failure)?
            }
            (ReadMethod::Gets, _) => {
                for key in keys {
                    let value = snapshot.get(key.clone()).await.map_err(failure)?;
                    found.extend(value.map(|value| (key.clone(), value)));
                }
                Vec::new()
            }
            _ => snapshot.batch_get(keys.to_vec()).await.map_err(failure)?,
        };

        found.extend(pairs.into_iter().map(|pair| (pair.key, pair.value)));
        Ok((ts.0, keys.iter().map(|key| found.remove(key)).collect()))
    }

    async fn advance_safe_point(&self, safe_point: u64) -> CallResult<()> {
        let request = UpdateGcSafePointRequest { header: None, safe_point };
        self.scheduler.update_gc_safe_point(request).await.map(drop).map_err(failure)
    }
}

impl Txn for client::Transaction {
    fn start_ts(&self) -> u64 {
        client::Transaction::start_ts(self).0
    }

    async fn get(&self, key: Bytes) -> CallResult<Option<Bytes>> {
        client::Transaction::get(self, key).await.map_err(failure)
    }

    async fn get_for_update(&mut self, key: Bytes) -> CallResult<Option<Bytes>> {
        client::Transaction::get_for_update(self, key).await.map_err(failure)
    }

    async fn put(&mut self, key: Bytes, value: Bytes) -> CallResult<()> {
        client::Transaction::put(self, key, value).await.map_err(failure)
    }

    async fn commit(self) -> CallResult<Option<u64>> {
        let committed = client::Transaction::commit(self).await.map_err(failure)?;
        Ok(committed.map(|ts| ts.0))
    }

    fn rollback(self) {
        client::Transaction::rollback(self);
    }
}

//! Reads pairs and their expiry times with TiKV's public RPCs.
//!
//! Invariant: a page comes from one region, so the response limit of [`Client::for_copy`] bounds
//! its size even if large values follow small ones.

use client::{Client, ClusterState, ExpiringPair, Keyspace, Pair, RawClient, TimeToLive};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use runtime::{Clock as _, real::RealClock};
use types::{ApiMode, Bytes, Code, KeyMode, KeyRange, TimeStamp, limits};

use super::{Error, Result};
use crate::{
    KeySet,
    pages::limit_for,
    shell::{
        retry::{RetryBudget, with_retries},
        scan::Source,
    },
};

/// The number of concurrent TTL requests per reader. The protocol has no batch request for TTLs.
const TTL_CONCURRENCY: usize = 32;

/// The source or the target of a copy.
pub(super) struct Cluster {
    /// The cluster's name in error messages.
    pub(super) name: &'static str,
    /// A client that uses full keys.
    pub(super) client: Client,
    pub(super) api_mode: ApiMode,
    /// The only kind of keys that the cluster accepts, if that is known.
    pub(super) key_mode: Option<KeyMode>,
    pub(super) keyspaces: Vec<Keyspace>,
    /// Whether the cluster does not run tinykv.
    pub(super) is_foreign: bool,
}

impl Cluster {
    /// Loads a cluster's keyspaces. `state` is `None` if the cluster does not report its modes.
    pub(super) async fn open(
        name: &'static str,
        client: &Client,
        api_mode: ApiMode,
        state: Option<ClusterState>,
    ) -> Result<Cluster> {
        let key_mode = match api_mode {
            ApiMode::V1Ttl => Some(KeyMode::Raw),
            ApiMode::V1 | ApiMode::V2 => state.and_then(|state| state.key_mode),
        };
        let keyspaces = match api_mode {
            ApiMode::V2 => client.keyspaces().await.map_err(|error| Error::at(name, error))?,
            ApiMode::V1 | ApiMode::V1Ttl => Vec::new(),
        };
        let client = client.for_copy(api_mode);
        Ok(Cluster { name, client, api_mode, key_mode, keyspaces, is_foreign: state.is_none() })
    }

    /// Retries a request to this cluster.
    pub(super) async fn retry<T>(&self, request: impl AsyncFn() -> client::Result<T>) -> Result<T> {
        with_retries(request).await.map_err(|error| Error::at(self.name, error))
    }

    pub(super) async fn timestamp(&self) -> Result<TimeStamp> {
        self.retry(async || self.client.timestamp().await).await
    }

    /// Truncates `range` at the end of its first region.
    pub(super) async fn within_region(
        &self,
        key_set: KeySet,
        range: &KeyRange,
    ) -> Result<KeyRange> {
        self.retry(async || self.client.within_region(key_set.key_mode(), range.clone()).await)
            .await
    }

    pub(super) async fn first_key(
        &self,
        key_set: KeySet,
        range: KeyRange,
        read_ts: TimeStamp,
    ) -> Result<Option<Bytes>> {
        let mut reader = Reader::new(self, key_set, range, read_ts, 1);
        while let Some(page) = reader.next().await? {
            if let Some(pair) = page.pairs.into_iter().next() {
                return Ok(Some(pair.key));
            }
        }
        Ok(None)
    }
}

/// All pairs of a key range.
pub(super) struct Page {
    pub(super) range: KeyRange,
    pub(super) pairs: Vec<ExpiringPair>,
}

/// Reads a key range as consecutive pages.
pub(super) struct Reader<'a> {
    cluster: &'a Cluster,
    key_set: KeySet,
    source: Source,
    remaining: Option<KeyRange>,
    limit: usize,
}

impl<'a> Reader<'a> {
    /// Creates a reader whose first page has at most `limit` pairs.
    pub(super) fn new(
        cluster: &'a Cluster,
        key_set: KeySet,
        range: KeyRange,
        read_ts: TimeStamp,
        limit: usize,
    ) -> Reader<'a> {
        let source = Source::new(&cluster.client, key_set, read_ts);
        Reader { cluster, key_set, source, remaining: Some(range), limit }
    }

    /// Returns the next page, which may be empty, or `None` at the end of the range.
    pub(super) async fn next(&mut self) -> Result<Option<Page>> {
        let Some(remaining) = self.remaining.take() else { return Ok(None) };
        let mut range = self.cluster.within_region(self.key_set, &remaining).await?;
        let pairs = self.scan(&range).await.map_err(|error| Error::at(self.cluster.name, error))?;

        if let Some(last) = pairs.last() {
            if pairs.len() == self.limit {
                range.end = [&last.key[..], &[0]].concat().into();
            }
            self.limit = limit_for(&pairs).min(self.limit * 4);
        }
        if range.end != remaining.end {
            self.remaining = Some(KeyRange { start: range.end.clone(), end: remaining.end });
        }
        Ok(Some(Page { range, pairs: self.with_expiry_times(pairs).await? }))
    }

    async fn scan(&mut self, range: &KeyRange) -> crate::Result<Vec<Pair>> {
        let mut budget = RetryBudget::new();
        loop {
            let read = match &self.source {
                Source::Txn(snapshot) => snapshot.scan(self.txn_range(range), self.limit).await,
                Source::Raw(raw) => raw.scan(range.clone(), self.limit).await,
            };
            match read {
                Ok(pairs) => return Ok(pairs),
                Err(error) if error.code() == Code::EntryTooLarge && self.limit > 1 => {}
                Err(error) => budget.wait(error).await?,
            }
            // A large response can also cause a timeout.
            self.limit = (self.limit / 8).max(1);
        }
    }

    /// In API v2, TiKV rejects a transactional scan whose bounds start with different bytes, even
    /// `x..y`. Replaces such an end with a bound above all keys that the range can hold.
    fn txn_range(&self, range: &KeyRange) -> KeyRange {
        let is_strict = self.cluster.is_foreign && self.cluster.api_mode == ApiMode::V2;
        match range.start.first() {
            Some(first) if is_strict && range.end.first() != Some(first) => {
                let mut end = vec![0xff; limits::KEY_BYTES_MAX + 1];
                end[0] = *first;
                KeyRange::new(range.start.clone(), end)
            }
            _ => range.clone(),
        }
    }

    async fn with_expiry_times(&self, pairs: Vec<Pair>) -> Result<Vec<ExpiringPair>> {
        let pairs = pairs.into_iter().map(|Pair { key, value }| ExpiringPair {
            key,
            value,
            expire_at_ms: None,
        });
        match &self.source {
            Source::Raw(raw) if self.cluster.api_mode.has_ttl() => {
                let reads = stream::iter(pairs).map(|pair| self.with_expiry_time(raw, pair));
                let found: Vec<_> = reads.buffered(TTL_CONCURRENCY).try_collect().await?;
                Ok(found.into_iter().flatten().collect())
            }
            _ => Ok(pairs.collect()),
        }
    }

    /// Returns `None` if the key has expired or was deleted since the scan.
    async fn with_expiry_time(
        &self,
        raw: &RawClient,
        pair: ExpiringPair,
    ) -> Result<Option<ExpiringPair>> {
        let ttl = self.cluster.retry(async || raw.ttl(pair.key.clone()).await).await?;
        Ok(match ttl {
            TimeToLive::NotFound => None,
            TimeToLive::Forever => Some(pair),
            TimeToLive::Seconds(seconds) => {
                let at_ms = RealClock::new().wall_ms().saturating_add(seconds.saturating_mul(1000));
                Some(ExpiringPair { expire_at_ms: Some(at_ms), ..pair })
            }
        })
    }
}

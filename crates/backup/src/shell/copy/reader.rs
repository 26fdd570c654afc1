//! Reads pairs and their expiry times with TiKV's public RPCs.
//!
//! Invariant: a page comes from one region, so the response limit of [`Client::for_copy`] bounds
//! its size even if large values follow small ones.

use client::{Client, ClusterState, ExpiringPair, Keyspace, RawClient, TimeToLive};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use runtime::{Clock as _, real::RealClock};
use types::{ApiMode, Bytes, KeyMode, KeyRange, TimeStamp};

use super::{Error, Result};
use crate::{
    KeySet,
    shell::{
        retry::with_retries,
        scan::{Scanner, Source},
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
        let mut keyspaces = match api_mode {
            ApiMode::V2 => client.keyspaces().await.map_err(|error| Error::at(name, error))?,
            ApiMode::V1 | ApiMode::V1Ttl => Vec::new(),
        };
        if state.is_none() {
            keyspaces = keyspaces.into_iter().map(with_current_gc_config).collect();
        }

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

    pub(super) async fn supports_deadlines(&self) -> Result<bool> {
        Ok(!self.is_foreign && self.retry(async || self.client.supports_deadlines().await).await?)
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

/// Translates the older ways in which PD marks a keyspace that has its own safe points. As in PD's
/// client, `gc_management_type` takes precedence over `safe_point_version`.
fn with_current_gc_config(mut keyspace: Keyspace) -> Keyspace {
    let config = &mut keyspace.config;
    let is_v2 = config.get("safe_point_version").is_some_and(|version| version == "v2");
    let has_own_gc = match config.get("gc_management_type") {
        Some(kind) => kind == "keyspace_level" || kind == "keyspace_level_gc",
        None => is_v2,
    };
    if has_own_gc {
        config.insert("gc_management_type".to_owned(), "keyspace_level".to_owned());
    } else if is_v2 {
        // The target would reject the contradiction.
        config.remove("safe_point_version");
    }
    keyspace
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
    scanner: Scanner,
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
        let is_tikv_v2 = cluster.is_foreign && cluster.api_mode == ApiMode::V2;
        let source = match Source::new(&cluster.client, key_set, read_ts) {
            Source::Txn(snapshot) if is_tikv_v2 => Source::TikvV2Txn(snapshot),
            source => source,
        };
        let scanner = Scanner::by_region(&cluster.client, source, range, limit);
        Reader { cluster, key_set, scanner }
    }

    /// Returns the next page, which may be empty, or `None` at the end of the range.
    pub(super) async fn next(&mut self) -> Result<Option<Page>> {
        let page =
            self.scanner.next().await.map_err(|error| Error::at(self.cluster.name, error))?;
        let Some(page) = page else { return Ok(None) };
        Ok(Some(Page { range: page.range, pairs: self.with_expiry_times(page.pairs).await? }))
    }

    /// Adds the expiry times of raw keys. Transactional keys already have theirs.
    async fn with_expiry_times(&self, pairs: Vec<ExpiringPair>) -> Result<Vec<ExpiringPair>> {
        match self.key_set {
            KeySet::Raw(cf) if self.cluster.api_mode.has_ttl() => {
                let raw = &self.cluster.client.raw().with_cf(cf);
                let reads = stream::iter(pairs).map(|pair| self.with_expiry_time(raw, pair));
                let found: Vec<_> = reads.buffered(TTL_CONCURRENCY).try_collect().await?;
                Ok(found.into_iter().flatten().collect())
            }
            _ => Ok(pairs),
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

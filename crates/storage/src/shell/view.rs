//! Point-in-time views for raw reads, which run on the caller's thread.

use std::sync::Arc;

use engine::{ColumnFamily, Meter, Snapshot};
use types::{Bytes, Cf, KeyRange, Region, RequestContext};

use super::storage::Inner;
use crate::{
    Checksum, Error, KvPair, PageLimits, RawBatchScan, RawPage, RawScan, Result, read::Reader,
    regions::Access, space,
};

/// The maximum number of keys to prefetch. With more keys, the prefetched rows would evict each
/// other from the CPU cache. TiKV clients do not send larger batches anyway.
const PREFETCHED_MAX: usize = 128;

/// A point-in-time view of the data, made of an engine snapshot and a clock reading.
///
/// All reads see the same state, so a batch of point reads only needs one snapshot. Do not keep a
/// view for longer than a request, because it prevents old data from being reclaimed. After a cache
/// miss, a read waits or fails as its thread demands ([`runtime::blocking`]). Reads never pin the key
/// mode, and they keep working when the disk is full.
#[derive(Clone, Debug)]
pub struct View {
    inner: Arc<Inner>,
    snapshot: Arc<dyn Snapshot>,
    access: Access,
    now_ms: u64,
}

impl View {
    pub(super) fn new(
        inner: Arc<Inner>,
        snapshot: Arc<dyn Snapshot>,
        access: Access,
        now_ms: u64,
    ) -> View {
        View { inner, snapshot, access, now_ms }
    }

    /// Returns a view of the same snapshot whose reads are charged to `meter`.
    #[must_use]
    pub fn metered(&self, meter: &Arc<Meter>) -> View {
        View { snapshot: meter.wrap(Arc::clone(&self.snapshot)), ..self.clone() }
    }

    /// Checks that the request may read from this view, and returns the snapshot and the request's
    /// region.
    pub(super) fn region(self, ctx: &RequestContext) -> Result<(Arc<dyn Snapshot>, Arc<Region>)> {
        let region = self.inner.checks().regions.check_read(ctx, &self.access)?;
        Ok((self.snapshot, region))
    }

    pub(super) fn into_snapshot(self) -> Arc<dyn Snapshot> {
        self.snapshot
    }

    /// Returns the value of `key`, or `None` if it does not exist or has expired. An empty value is
    /// distinct from `None`.
    pub fn raw_get(&self, ctx: &RequestContext, cf: &str, key: &[u8]) -> Result<Option<Bytes>> {
        self.read(|reader| reader.get(ctx, cf, key))
    }

    /// Prefetches `keys` in the `default` column family, to speed up a subsequent batch of gets.
    pub fn raw_prefetch<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        let layout = self.inner.checks().layout;
        let mut stored = Vec::with_capacity(PREFETCHED_MAX);
        // Skip invalid keys here. Their gets will report the error.
        stored.extend(keys.take(PREFETCHED_MAX).filter_map(|key| layout.stored(key).ok()));
        if stored.len() > 1 {
            self.snapshot.prefetch(ColumnFamily::Default, &stored);
        }
    }

    /// Returns the pairs for the `keys` that exist, in the order of `keys`. All keys must be in the
    /// region.
    pub fn raw_batch_get(
        &self,
        ctx: &RequestContext,
        cf: &str,
        keys: &[Bytes],
    ) -> Result<Vec<KvPair>> {
        self.read(|reader| reader.batch_get(ctx, cf, keys))
    }

    /// Returns the remaining TTL of `key` in seconds, rounded up. Returns `Some(0)` if the key
    /// never expires, and `None` if it does not exist.
    ///
    /// # Errors
    ///
    /// Returns [`Error::TtlNotEnabled`] in API mode v1.
    pub fn raw_key_ttl(&self, ctx: &RequestContext, cf: &str, key: &[u8]) -> Result<Option<u64>> {
        self.read(|reader| reader.key_ttl(ctx, cf, key))
    }

    /// Scans one range.
    ///
    /// The scan stops at the region boundary, and the caller continues in the next region. In API
    /// mode v2, the scan is confined to the raw key space.
    ///
    /// # Errors
    ///
    /// Returns `KeyNotInRegion` if the scan starts outside the region. Returns
    /// [`engine::Error::Interrupted`] if the meter denies memory for the response. The scan never
    /// returns a partial result, because the client would mistake it for the end of the region.
    pub fn raw_scan(&self, ctx: &RequestContext, scan: &RawScan) -> Result<Vec<KvPair>> {
        self.read(|reader| reader.scan(ctx, scan))
    }

    /// Scans several ranges of one region and concatenates the results. Bounds and errors are as
    /// for [`raw_scan`](View::raw_scan), and an error fails the whole request.
    pub fn raw_batch_scan(&self, ctx: &RequestContext, scan: &RawBatchScan) -> Result<Vec<KvPair>> {
        self.read(|reader| reader.batch_scan(ctx, scan))
    }

    /// Returns pairs from the start of a range, with their expiry times, until their total size
    /// reaches `bytes`. Bounds are as for a forward [`raw_scan`](View::raw_scan).
    pub fn raw_page(
        &self,
        ctx: &RequestContext,
        cf: Cf,
        range: &KeyRange,
        bytes: usize,
    ) -> Result<RawPage> {
        self.read(|reader| reader.page(ctx, cf, range, bytes))
    }

    /// Computes a checksum over `ranges` in the `default` column family. This reads every pair, so
    /// do not call it on a latency-sensitive thread.
    pub fn raw_checksum(&self, ctx: &RequestContext, ranges: &[KeyRange]) -> Result<Checksum> {
        self.read(|reader| reader.checksum(ctx, ranges))
    }

    /// Returns a view of the same snapshot in which keys expire by the current time.
    #[must_use]
    pub fn at_current_time(&self) -> View {
        View { now_ms: self.inner.now_ms(), ..self.clone() }
    }

    /// Like [`raw_get`](View::raw_get), but checks no region. The result is valid only after
    /// [`Storage::local_barrier`](super::Storage::local_barrier) has succeeded.
    pub fn local_get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        self.read(|reader| reader.local_get(key))
    }

    /// Like [`raw_key_ttl`](View::raw_key_ttl), but checks no region. In API mode v1, every key
    /// lasts forever.
    pub fn local_key_ttl(&self, key: &[u8]) -> Result<Option<u64>> {
        self.read(|reader| reader.local_key_ttl(key))
    }

    /// Counts the keys in a range of user keys, which may span regions.
    pub fn local_count(&self, range: &KeyRange) -> Result<u64> {
        self.read(|reader| reader.local_count(range))
    }

    /// Returns the unexpired raw pairs of `cf` from the stored key `start`, for
    /// [`Storage::local_import`](super::Storage::local_import). The pairs are in their stored
    /// encoding, which includes their expiry times. The result is empty only after the last pair.
    pub fn local_export(&self, cf: Cf, start: Bytes, limits: PageLimits) -> Result<Vec<KvPair>> {
        self.read(|reader| reader.local_export(cf, start, limits))
    }

    /// Returns whether a store in API mode v2 has records of transactional keys. Returns false in
    /// the other modes.
    pub fn local_has_txn_records(&self) -> Result<bool> {
        self.read(|reader| reader.local_has_txn_records())
    }

    /// Returns the first pairs of a range of user keys, and whether the range may have more. The
    /// range may span regions, as for [`local_get`](View::local_get).
    pub fn local_first(&self, range: &KeyRange, limits: PageLimits) -> Result<(Vec<KvPair>, bool)> {
        self.read(|reader| reader.local_page(range, false, limits))
    }

    /// Like [`local_first`](View::local_first), but returns the last pairs in descending order.
    pub fn local_last(&self, range: &KeyRange, limits: PageLimits) -> Result<(Vec<KvPair>, bool)> {
        self.read(|reader| reader.local_page(range, true, limits))
    }

    /// Measures one page of the records in the stored range `region`, without checking the region.
    pub fn measure_space(
        &self,
        query: &space::Query,
        region: &KeyRange,
        is_due: &dyn Fn() -> bool,
    ) -> Result<space::Page> {
        self.read(|reader| query.scan(reader.snapshot, region, reader.now_ms, is_due))
    }

    /// Checks the bounds of a range of user keys, without reading it.
    pub fn check_range(&self, range: &KeyRange) -> Result<()> {
        self.inner.checks().layout.stored_range(&range.start, &range.end).map(drop)
    }

    /// Runs a read. A fatal engine error stops the store, as it would for a write.
    fn read<T>(&self, read: impl FnOnce(Reader<'_>) -> Result<T>) -> Result<T> {
        let checks = self.inner.checks();
        let access = &self.access;
        let reader = Reader { checks, access, snapshot: &*self.snapshot, now_ms: self.now_ms };
        read(reader).inspect_err(|error| {
            if let Error::Engine(error) = error {
                self.inner.on_engine_error(error);
            }
        })
    }
}

//! Raw point reads, scans and checksums over one engine snapshot.
//!
//! The snapshot is always taken before the region is checked, so a successful check also holds for
//! the snapshot. All reads skip values that have expired according to the reader's clock.
//!
//! A read returns either a complete response or an error, never a truncated response. A client
//! would mistake a truncated response for the end of the region and skip the remaining keys. Each
//! read reports the size of its results through [`Snapshot::add_response_bytes`], which can abort
//! the read with an error.

use std::ops::ControlFlow::{self, Break, Continue};

use crc_fast::{CrcAlgorithm, Digest};
use engine::{Iter, Snapshot};
use raftstore::traffic::{Query, Served};
use types::{Bytes, Cf, KeyRange, Region, RequestContext};

use crate::{
    Error, Result,
    raw::Checks,
    regions::{self, Access},
    traffic::{pair_bytes, sample_batch},
    value::{self, Parts},
};

/// A user key and its value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KvPair {
    /// The user key.
    pub key: Bytes,
    /// The user value. It is empty in key-only scans.
    pub value: Bytes,
}

/// The parameters of a raw scan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RawScan {
    /// The column family name. An empty name means `default`.
    pub cf: String,
    /// Where the scan starts. This is the inclusive lower bound of a forward scan, or the exclusive
    /// upper bound of a reverse scan. Empty means unbounded.
    pub start: Bytes,
    /// Where the scan ends. This is the exclusive upper bound of a forward scan, or the inclusive
    /// lower bound of a reverse scan. Empty means unbounded.
    pub end: Bytes,
    /// The maximum number of pairs to return. A limit of 0 returns no pairs.
    pub limit: usize,
    /// Whether to omit the values.
    pub key_only: bool,
    /// Whether to scan in descending key order.
    pub reverse: bool,
}

/// The parameters of a raw scan over several ranges.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RawBatchScan {
    /// The column family name. An empty name means `default`.
    pub cf: String,
    /// The ranges to scan. As in [`RawScan`], `start` is the upper bound of a reverse scan. A range
    /// with an empty `end` extends to the start of the next range.
    pub ranges: Vec<KeyRange>,
    /// The maximum number of pairs to return per range.
    pub each_limit: usize,
    /// Whether to omit the values.
    pub key_only: bool,
    /// Whether to scan each range in descending key order.
    pub reverse: bool,
}

/// One page of raw pairs from the start of a range.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RawPage {
    /// The pairs in key order. Each pair comes with its expiry time in Unix milliseconds, or `None`
    /// if it never expires.
    pub pairs: Vec<(KvPair, Option<u64>)>,
    /// Whether the region has more pairs in the range.
    pub has_more: bool,
}

/// The size at which a page of a scan ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PageLimits {
    /// The maximum number of pairs.
    pub pairs: usize,
    /// The total size of the keys and values. The pair that crosses this limit is included.
    pub bytes: usize,
}

/// The result of a raw checksum request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Checksum {
    /// The XOR of the per-pair checksums. Each pair's checksum is the CRC-64/XZ of its key and
    /// value.
    pub checksum: u64,
    /// The number of pairs.
    pub total_kvs: u64,
    /// The total size of the keys and values in bytes.
    pub total_bytes: u64,
}

/// Serves raw reads from one snapshot and one clock reading.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reader<'a> {
    pub(crate) checks: &'a Checks,
    pub(crate) access: &'a Access,
    pub(crate) snapshot: &'a dyn Snapshot,
    pub(crate) now_ms: u64,
}

/// The options for iterating over a range.
#[derive(Clone, Copy, Debug)]
struct ScanOptions {
    cf: Cf,
    limit: usize,
    key_only: bool,
    reverse: bool,
}

impl Reader<'_> {
    /// Returns the value of a key.
    pub(crate) fn get(&self, ctx: &RequestContext, cf: &str, key: &[u8]) -> Result<Option<Bytes>> {
        let cf = self.checks.check_version_and_cf(ctx, cf)?;
        let stored_key = self.checks.layout.stored(key)?;
        let region = self.checks.regions.check_read(ctx, self.access)?;
        regions::check_key(&region, &stored_key)?;

        let value = self.get_unexpired(cf, &stored_key)?;
        let value_bytes = value.as_ref().map_or(0, Bytes::len);
        self.snapshot.add_response_bytes(value_bytes)?;
        self.count_get(&region, key, value_bytes);
        Ok(value)
    }

    /// Returns the pairs for the keys that exist, in the order of `keys`.
    pub(crate) fn batch_get(
        &self,
        ctx: &RequestContext,
        cf: &str,
        keys: &[Bytes],
    ) -> Result<Vec<KvPair>> {
        let cf = self.checks.check_version_and_cf(ctx, cf)?;
        let stored_keys =
            keys.iter().map(|key| self.checks.layout.stored(key)).collect::<Result<Vec<_>>>()?;
        let region = self.checks.regions.check_read(ctx, self.access)?;
        for stored_key in &stored_keys {
            regions::check_key(&region, stored_key)?;
        }

        let mut found = Vec::new();
        let stored_keys = engine::prefetching(&stored_keys, |key| self.get_stored(cf, key));
        for (key, stored_key) in keys.iter().zip(stored_keys) {
            if let Some(value) = self.get_unexpired(cf, stored_key)? {
                self.add(KvPair { key: key.clone(), value }, &mut found)?;
            }
        }

        let served = Served { query: Query::Get, keys: keys.len(), bytes: pair_bytes(&found) };
        let sample = |random| {
            sample_batch(keys.iter(), served, random).map(|(first, last)| (&first[..], &last[..]))
        };
        self.checks.count_raw_read(region.id, served, sample);
        Ok(found)
    }

    /// Returns the remaining TTL of a key in seconds.
    pub(crate) fn key_ttl(
        &self,
        ctx: &RequestContext,
        cf: &str,
        key: &[u8],
    ) -> Result<Option<u64>> {
        let cf = self.checks.check_version_and_cf(ctx, cf)?;
        let stored_key = self.checks.layout.stored(key)?;
        if !self.checks.layout.api().has_ttl() {
            return Err(Error::TtlNotEnabled);
        }
        let region = self.checks.regions.check_read(ctx, self.access)?;
        regions::check_key(&region, &stored_key)?;

        let stored = self.get_stored(cf, &stored_key)?;
        self.count_get(&region, key, stored.as_ref().map_or(0, Bytes::len));

        self.ttl_s(cf, &stored_key, stored)
    }

    /// Returns the pairs in a range.
    pub(crate) fn scan(&self, ctx: &RequestContext, scan: &RawScan) -> Result<Vec<KvPair>> {
        let cf = self.checks.check_version_and_cf(ctx, &scan.cf)?;
        let range = self.stored_range(&scan.start, &scan.end, scan.reverse)?;
        let region = self.checks.regions.check_read(ctx, self.access)?;

        let options =
            ScanOptions { cf, limit: scan.limit, key_only: scan.key_only, reverse: scan.reverse };
        let mut found = Vec::new();
        self.scan_region(&region, &range, options, &mut found)?;
        self.checks.count_raw_scan(region.id, &found);
        Ok(found)
    }

    /// Returns the pairs in several ranges, concatenated in range order.
    pub(crate) fn batch_scan(
        &self,
        ctx: &RequestContext,
        scan: &RawBatchScan,
    ) -> Result<Vec<KvPair>> {
        let cf = self.checks.check_version_and_cf(ctx, &scan.cf)?;
        let mut ranges = Vec::with_capacity(scan.ranges.len());
        for (at, KeyRange { start, end }) in scan.ranges.iter().enumerate() {
            let next = scan.ranges.get(at + 1).map(|next| &next.start);
            let end = if end.is_empty() { next.unwrap_or(end) } else { end };
            let range = self.stored_range(start, end, scan.reverse)?;
            if range.is_empty() {
                return Err(Error::InvalidRequest(format!(
                    "invalid range at index {at}: the range is empty or its bounds are reversed"
                )));
            }
            ranges.push(range);
        }

        let region = self.checks.regions.check_read(ctx, self.access)?;
        let options = ScanOptions {
            cf,
            limit: scan.each_limit,
            key_only: scan.key_only,
            reverse: scan.reverse,
        };
        let mut found = Vec::new();
        let first_pair = ScanOptions { limit: options.limit.min(1), ..options };
        let seek = |range: &KeyRange| {
            self.for_each_pair(&range.intersect(&region.range), first_pair, |_| Ok(Break(())))
        };
        for range in engine::prefetching(&ranges, seek) {
            self.scan_region(&region, range, options, &mut found)?;
        }

        self.checks.count_raw_scan(region.id, &found);
        Ok(found)
    }

    /// Returns pairs from the start of a range until their total size reaches `bytes_max`. The pair
    /// that crosses the limit is included.
    pub(crate) fn page(
        &self,
        ctx: &RequestContext,
        cf: Cf,
        range: &KeyRange,
        bytes_max: usize,
    ) -> Result<RawPage> {
        self.checks.check_version_and_cf(ctx, cf.name())?;
        let range = self.stored_range(&range.start, &range.end, false)?;
        let region = self.checks.regions.check_read(ctx, self.access)?;
        let range = clip(&region, &range, false)?;

        let mut page = RawPage::default();
        let mut page_bytes = 0;
        if range.is_empty() {
            return Ok(page);
        }

        let mut iter = self.iter(cf, &range)?;
        let mut valid = iter.seek_to_first()?;
        while valid {
            if let Some((pair, expire_at_ms)) = self.pair_with_expiry(&*iter, cf, false)? {
                if page_bytes >= bytes_max {
                    page.has_more = true;
                    break;
                }
                page_bytes += pair.key.len() + pair.value.len();
                page.pairs.push((pair, expire_at_ms));
            }
            valid = iter.next()?;
        }
        Ok(page)
    }

    /// Returns the value of a key in the `default` column family, without checking any region.
    pub(crate) fn local_get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        self.get_unexpired(Cf::Default, &self.checks.layout.stored(key)?)
    }

    /// Like [`key_ttl`](Reader::key_ttl), but checks no region and works in every API mode.
    pub(crate) fn local_key_ttl(&self, key: &[u8]) -> Result<Option<u64>> {
        let stored_key = self.checks.layout.stored(key)?;
        self.ttl_s(Cf::Default, &stored_key, self.get_stored(Cf::Default, &stored_key)?)
    }

    /// Counts the keys of a range in the `default` column family, without checking any region.
    pub(crate) fn local_count(&self, range: &KeyRange) -> Result<u64> {
        let range = self.checks.layout.stored_range(&range.start, &range.end)?;
        let options =
            ScanOptions { cf: Cf::Default, limit: usize::MAX, key_only: true, reverse: false };

        let mut count = 0;
        self.for_each_pair(&range, options, |_| {
            count += 1;
            Ok(Continue(()))
        })?;
        Ok(count)
    }

    /// Returns unexpired raw pairs in their stored encoding, from the stored key `start`.
    pub(crate) fn local_export(
        &self,
        cf: Cf,
        start: Bytes,
        limits: PageLimits,
    ) -> Result<Vec<KvPair>> {
        let range = self.checks.layout.raw_key_range().intersect(&KeyRange::new(start, ""));
        let mut pairs = Vec::new();
        let mut bytes = 0;

        let mut iter = self.snapshot.scan(cf.into(), &range)?;
        let mut valid = iter.seek_to_first()?;
        while valid && pairs.len() < limits.pairs && bytes < limits.bytes {
            if !self.parts(cf, iter.key(), iter.value())?.is_expired(self.now_ms) {
                bytes += iter.key().len() + iter.value().len();
                pairs.push(KvPair { key: iter.key_bytes(), value: iter.value_bytes() });
            }
            valid = iter.next()?;
        }
        Ok(pairs)
    }

    /// Returns whether any column family has a key outside the raw key space.
    pub(crate) fn local_has_txn_records(&self) -> Result<bool> {
        for range in KeyRange::all().subtract(vec![self.checks.layout.raw_key_range()]) {
            for cf in Cf::ALL {
                if self.snapshot.iter(cf.into(), &range)?.seek_to_first()? {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Returns pairs from one end of a range in the `default` column family, without checking any
    /// region. Also returns whether the range may have more pairs.
    pub(crate) fn local_page(
        &self,
        range: &KeyRange,
        reverse: bool,
        limits: PageLimits,
    ) -> Result<(Vec<KvPair>, bool)> {
        let range = self.checks.layout.stored_range(&range.start, &range.end)?;
        let options =
            ScanOptions { cf: Cf::Default, limit: limits.pairs, key_only: false, reverse };

        let mut pairs = Vec::new();
        let mut bytes = 0;
        self.for_each_pair(&range, options, |pair| {
            bytes += pair.key.len() + pair.value.len();
            pairs.push(pair);
            Ok(if bytes < limits.bytes { Continue(()) } else { Break(()) })
        })?;

        let is_full = pairs.len() >= limits.pairs || bytes >= limits.bytes;
        Ok((pairs, is_full))
    }

    /// Computes a checksum over several ranges of the `default` column family.
    pub(crate) fn checksum(&self, ctx: &RequestContext, ranges: &[KeyRange]) -> Result<Checksum> {
        let cf = self.checks.check_version_and_cf(ctx, "")?;
        let stored_range = |range: &KeyRange| self.stored_range(&range.start, &range.end, false);
        let ranges = ranges.iter().map(stored_range).collect::<Result<Vec<_>>>()?;
        let region = self.checks.regions.check_read(ctx, self.access)?;

        let mut sum = Checksum::default();
        for range in &ranges {
            let clipped = clip(&region, range, false)?;
            let options = ScanOptions { cf, limit: usize::MAX, key_only: false, reverse: false };
            self.for_each_pair(&clipped, options, |pair| {
                let mut digest = Digest::new(CrcAlgorithm::Crc64Xz);
                digest.update(&pair.key);
                digest.update(&pair.value);
                sum.checksum ^= digest.finalize();
                sum.total_kvs += 1;
                sum.total_bytes += (pair.key.len() + pair.value.len()) as u64;
                Ok(Continue(()))
            })?;
        }

        let keys = sum.total_kvs as usize;
        let bytes = sum.total_bytes as usize;
        self.checks.count_raw_read(region.id, Served { query: Query::Scan, keys, bytes }, |_| None);
        Ok(sum)
    }

    fn count_get(&self, region: &Region, key: &[u8], value_bytes: usize) {
        let served = Served { query: Query::Get, keys: 1, bytes: key.len() + value_bytes };
        self.checks.count_raw_read(region.id, served, |_| Some((key, key)));
    }

    /// Encodes a range whose bounds are given in scan order.
    fn stored_range(&self, start: &[u8], end: &[u8], reverse: bool) -> Result<KeyRange> {
        let (lower, upper) = if reverse { (end, start) } else { (start, end) };
        self.checks.layout.stored_range(lower, upper)
    }

    fn scan_region(
        &self,
        region: &Region,
        range: &KeyRange,
        options: ScanOptions,
        found: &mut Vec<KvPair>,
    ) -> Result<()> {
        self.for_each_pair(&clip(region, range, options.reverse)?, options, |pair| {
            self.add(pair, found).map(Continue)
        })
    }

    fn add(&self, pair: KvPair, found: &mut Vec<KvPair>) -> Result<()> {
        self.snapshot.add_response_bytes(pair.key.len() + pair.value.len())?;
        found.push(pair);
        Ok(())
    }

    /// Returns an iterator over the raw pairs in `range`. It may return expired pairs, but it jumps
    /// over the long runs of them that earlier scans have found.
    fn iter(&self, cf: Cf, range: &KeyRange) -> Result<Box<dyn Iter>> {
        let mut iter = self.snapshot.iter(cf.into(), range)?;
        if let Some(expiry) = value::expiry(self.checks.layout.api(), self.now_ms) {
            iter.may_skip_expired(expiry);
        }
        Ok(iter)
    }

    /// Calls `visit` for each unexpired pair in `range`, up to the limit or until it breaks.
    fn for_each_pair(
        &self,
        range: &KeyRange,
        options: ScanOptions,
        mut visit: impl FnMut(KvPair) -> Result<ControlFlow<()>>,
    ) -> Result<()> {
        if range.is_empty() || options.limit == 0 {
            return Ok(());
        }

        let mut remaining = options.limit;
        let mut iter = self.iter(options.cf, range)?;
        let mut valid = if options.reverse { iter.seek_to_last()? } else { iter.seek_to_first()? };
        while valid {
            if let Some(pair) = self.pair(&*iter, options)? {
                remaining -= 1;
                if visit(pair)?.is_break() || remaining == 0 {
                    break;
                }
            }
            if options.reverse {
                valid = iter.prev()?;
                continue;
            }

            // Copy small pairs straight from the blocks. The iterator reads one pair ahead, so the
            // last pair is left to the code above.
            let mut flow = Ok(Continue(()));
            valid = iter.next()?
                && iter.visit(None, &mut |key, stored| {
                    let is_wanted = remaining > 1 && matches!(flow, Ok(Continue(())));
                    let Some(pair) =
                        is_wanted.then(|| self.copy_small_pair(key, stored, options)).flatten()
                    else {
                        return false;
                    };
                    remaining -= 1;
                    flow = visit(pair);
                    true
                })?;
            if flow?.is_break() {
                break;
            }
        }
        Ok(())
    }

    /// Returns a copy of a stored pair, unless it is large, expired or corrupt.
    fn copy_small_pair(&self, key: &[u8], stored: &[u8], options: ScanOptions) -> Option<KvPair> {
        let parts = value::decode(self.checks.layout.api(), stored).ok()?;
        let value = if options.key_only { &[] } else { &stored[..parts.len] };
        if value.len() > engine::VISIT_COPY_BYTES_MAX || parts.is_expired(self.now_ms) {
            return None;
        }
        let key = self.checks.layout.user_key(Bytes::copy_from_slice(key))?;
        Some(KvPair { key, value: Bytes::copy_from_slice(value) })
    }

    /// Returns the pair at the iterator's position, unless it has expired.
    fn pair(&self, iter: &dyn Iter, options: ScanOptions) -> Result<Option<KvPair>> {
        Ok(self.pair_with_expiry(iter, options.cf, options.key_only)?.map(|(pair, _)| pair))
    }

    /// Returns the pair at the iterator's position along with its expiry time, unless it has
    /// expired.
    fn pair_with_expiry(
        &self,
        iter: &dyn Iter,
        cf: Cf,
        key_only: bool,
    ) -> Result<Option<(KvPair, Option<u64>)>> {
        let parts = self.parts(cf, iter.key(), iter.value())?;
        if parts.is_expired(self.now_ms) {
            return Ok(None);
        }

        let key = self.checks.layout.user_key(iter.key_bytes());
        let key = key
            .ok_or_else(|| value::corruption_error(cf, iter.key(), "invalid memcomparable key"))?;
        let value = if key_only { Bytes::new() } else { iter.value_bytes().slice(..parts.len) };
        Ok(Some((KvPair { key, value }, parts.expire_at_ms)))
    }

    /// Returns the stored value of a key. Skips the engine lookup for the empty key, which is never
    /// stored.
    fn get_stored(&self, cf: Cf, stored_key: &[u8]) -> Result<Option<Bytes>> {
        if stored_key.is_empty() {
            Ok(None)
        } else {
            Ok(self.snapshot.get(cf.into(), stored_key)?)
        }
    }

    fn get_unexpired(&self, cf: Cf, stored_key: &[u8]) -> Result<Option<Bytes>> {
        let Some(stored) = self.get_stored(cf, stored_key)? else { return Ok(None) };
        let api = self.checks.layout.api();
        Ok(value::decode_unexpired(api, stored, self.now_ms)
            .map_err(|error| value::corruption_error(cf, stored_key, error))?)
    }

    fn ttl_s(&self, cf: Cf, stored_key: &[u8], stored: Option<Bytes>) -> Result<Option<u64>> {
        let Some(stored) = stored else { return Ok(None) };
        let parts = self.parts(cf, stored_key, &stored)?;
        Ok((!parts.is_expired(self.now_ms)).then(|| parts.ttl_s(self.now_ms)))
    }

    fn parts(&self, cf: Cf, stored_key: &[u8], stored: &[u8]) -> Result<Parts> {
        let api = self.checks.layout.api();
        Ok(value::decode(api, stored)
            .map_err(|error| value::corruption_error(cf, stored_key, error))?)
    }
}

/// Clips a scan range to `region`. The scan may extend past the region, but it must start inside
/// it. Otherwise the request was misrouted and `KeyNotInRegion` is returned.
fn clip(region: &Region, range: &KeyRange, reverse: bool) -> Result<KeyRange> {
    let bounds = &region.range;
    let starts_inside = match (reverse, range.end.is_empty()) {
        (false, _) => bounds.contains(&range.start),
        (true, true) => bounds.end.is_empty(),
        // The scan's upper bound is exclusive, so it may equal the region's end key.
        (true, false) => {
            bounds.start <= range.end && (bounds.end.is_empty() || range.end <= bounds.end)
        }
    };

    if !starts_inside {
        return Err(regions::key_not_in_region(
            region,
            if reverse { &range.end } else { &range.start },
        ));
    }
    Ok(region.range.intersect(range))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scan_must_start_in_region_and_is_clipped() {
        let region = Region { range: KeyRange::new("b", "d"), ..Region::default() };
        let clipped = |start: &'static str, end: &'static str, reverse| {
            clip(&region, &KeyRange::new(start, end), reverse).ok()
        };
        assert_eq!(clipped("b", "", false), Some(KeyRange::new("b", "d")));
        assert_eq!(clipped("c", "x", false), Some(KeyRange::new("c", "d")));
        assert_eq!(clipped("a", "c", false), None);
        assert_eq!(clipped("d", "", false), None, "the end key belongs to the next region");
        assert_eq!(
            clipped("", "d", true),
            Some(KeyRange::new("b", "d")),
            "the upper bound is exclusive"
        );
        assert_eq!(clipped("a", "c", true), Some(KeyRange::new("b", "c")));
        assert_eq!(clipped("", "dd", true), None);
        assert_eq!(
            clipped("", "", true),
            None,
            "an unbounded reverse scan starts in the last region"
        );
        let everything = Region::default();
        assert_eq!(clip(&everything, &KeyRange::all(), true).ok(), Some(KeyRange::all()));
    }
}

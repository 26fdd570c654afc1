//! The TTL sweep, which deletes expired raw keys in bounded batches.
//!
//! Reads already hide expired values, so expired keys are deleted only to reclaim space. A scan
//! finds candidate keys (`garbage.rs`), and a replicated command checks each candidate again at
//! apply time before deleting it (`command.rs`). Unlike a per-replica compaction filter, this
//! approach keeps replicas byte-identical. The second check preserves keys that were rewritten
//! after the scan.

use std::sync::atomic::Ordering;

use types::{Bytes, Cf, KeyRange};

use super::Storage;
use crate::{
    Error, Result, ScanCost,
    command::Command,
    garbage::{Garbage, PAGE_BYTES_MAX, Scan},
    raw::Routed,
};

/// The result of a call to [`Storage::sweep_expired`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sweep {
    /// The number of keys examined.
    pub examined: u64,
    /// The number of expired keys deleted.
    pub removed: u64,
    /// The I/O of the call.
    pub cost: ScanCost,
    /// Whether the sweep reached the end of the data. If so, the next call starts over.
    pub finished: bool,
}

impl Storage {
    /// Returns true if a key that this store has written or swept has expired since the last sweep
    /// started. The store does not know about other keys, for example after a restart.
    pub fn has_expired_keys(&self) -> bool {
        self.inner().next_expiry_ms.load(Ordering::Relaxed) <= self.inner().now_ms()
    }

    /// Examines up to `keys_max` keys and deletes those that have expired. Call this method
    /// periodically; each call resumes where the previous call stopped. It scans on the calling
    /// thread and waits for one write at a time. Does nothing in API mode v1.
    pub async fn sweep_expired(&self, keys_max: usize) -> Result<Sweep> {
        let inner = self.inner();
        if !self.ident().api.has_ttl() {
            return Ok(Sweep { finished: true, ..Sweep::default() });
        }

        let mut remaining = std::mem::take(&mut *inner.unswept.lock());
        if remaining.is_empty() {
            inner.next_expiry_ms.store(u64::MAX, Ordering::Relaxed);
            let raw_keys = inner.checks().layout.raw_key_range();
            remaining.extend(Cf::ALL.into_iter().rev().map(|cf| (cf, raw_keys.clone())));
        }

        let mut sweep = Sweep::default();
        while let Some((cf, range)) = remaining.pop() {
            let (next, is_full) = self.sweep_page(cf, &range, keys_max, &mut sweep).await?;
            if next != range.end {
                remaining.push((cf, KeyRange { start: next, end: range.end }));
            }
            if is_full || sweep.cost.scanned_bytes >= PAGE_BYTES_MAX {
                break;
            }
        }

        sweep.finished = remaining.is_empty();
        *inner.unswept.lock() = remaining;
        Ok(sweep)
    }

    /// Sweeps one page from the start of `range`. Returns the end of the page, and whether the page
    /// reached a limit.
    async fn sweep_page(
        &self,
        cf: Cf,
        range: &KeyRange,
        keys_max: usize,
        sweep: &mut Sweep,
    ) -> Result<(Bytes, bool)> {
        let inner = self.inner();
        let (part, led_region) = inner.checks().regions.first_part(range);
        if led_region.is_none() && !self.tracks_changes()? {
            return Ok((part.end, false));
        }

        // A follower only examines changes, because keys may become due in every sweep.
        let now_ms = if led_region.is_some() { inner.now_ms() } else { 0 };
        let scan = Scan {
            garbage: Garbage::Expired(cf),
            api: self.ident().api,
            collect_at: now_ms,
            revisit_at: now_ms,
            records_max: keys_max - sweep.examined as usize,
            keys_max,
        };
        let page = match self.scan_page(&scan, &*self.view()?.into_snapshot(), &part) {
            // Leave the rest of the region to a sweep after the replica has been rebuilt.
            Err(error) if error.is_corruption() => return Ok((part.end, false)),
            page => page?,
        };
        sweep.examined += page.records as u64;
        sweep.cost += page.cost;
        if led_region.is_some()
            && let Some(due) = page.mark.next_due()
        {
            inner.next_expiry_ms.fetch_min(due, Ordering::Relaxed);
        }

        if !page.keys.is_empty() {
            let Some(region) = led_region else { return Ok((page.range.end, page.is_full)) };
            let keys = page.keys.iter().map(|key| (cf, key.clone())).collect();
            let command = Command::RemoveExpired { now_ms, keys };
            match inner.propose::<u64>(Routed::new(region, command, true)).await {
                Ok(removed) => sweep.removed += removed,
                // The region has changed or its leader has moved. The page keeps its old mark, and
                // the next sweep starts early.
                Err(Error::Region(_)) => {
                    inner.next_expiry_ms.fetch_min(now_ms, Ordering::Relaxed);
                    return Ok((page.range.end, page.is_full));
                }
                Err(error) => return Err(error),
            }
        }

        inner.marks.lock().record(scan.garbage, &page);
        Ok((page.range.end, page.is_full))
    }
}

//! Serves the checks of the change feed, which replace the polls of unchanged regions.
//!
//! A check proves the same as an ordinary poll that finds no new entry, but reads only the region's
//! view. In any doubt it reports the region as changed, and the poll that follows finds the reason.

use std::{collections::BTreeMap, mem, time::Duration};

use raftstore::shell::{Listener, Topic};
use types::{
    Bytes, Cf, KeyMode, KeyRange, RegionId, RequestContext, TimeStamp,
    changes::{Check, Checked, LogEnd},
    limits::FEED_WAITS_BYTES_MAX,
    marks::{mutant, sometimes},
};

use crate::{Result, Storage, feed::DESTROY_MARKER};

const WAIT_BYTES: usize = 4 << 10;
const REGION_BYTES: usize = 192;

/// The size of unrelated entries at which a wait ends, so that the poll still finds them cached.
const SKIPPED_BYTES_MAX: usize = 4 << 20;

/// The number of times that a wait wakes without a pause. A commit follows its locks closely.
const UNPAUSED_WAKES: u32 = 4;

/// Later wakes pause for this time per listener, so that all waits together wake about 5,000 times
/// per second for unrelated writes. The longest pause is the interval of a watch that cannot wait.
const PAUSE_PER_LISTENER: Duration = Duration::from_micros(200);
const PAUSE_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// Waits for a write to the ranges of a feed. The driver calls [`find_change`](Self::find_change)
/// and [`wake`](Self::wake) in turn.
#[derive(Debug)]
pub struct ChangeWait {
    storage: Storage,
    listener: Listener,
    stored: Vec<KeyRange>,
    only_cf: Option<Cf>,
    /// Each region's offset in the request, and its last examined entry.
    regions: BTreeMap<RegionId, (u32, LogEnd)>,
    /// The regions to examine next.
    fired: Vec<Topic>,
    wakes: u32,
    skipped_bytes: usize,
    memory: usize,
}

impl Storage {
    /// Advances the resolved timestamps for a fresh check. Then raises `until_min`, because a region
    /// that still lags needs a poll. The caller should drop the future after a timeout.
    pub async fn resolve_for(&self, check: &mut Check) {
        let Ok(stored) = self.checked_ranges(check) else { return };
        let is_lagging = |seen: &&LogEnd| {
            self.quiet_until(**seen, &stored).is_some_and(|ts| ts < check.until_max)
        };
        let lagging: Vec<_> =
            check.regions.iter().filter(is_lagging).map(|it| it.region_id).collect();

        if !lagging.is_empty() {
            self.raft().0.resolve(lagging).await;
            sometimes!("feed: a check gets a resolved-timestamp round");
        }
        check.until_min = check.until_max;
    }

    /// Returns the regions of `check` that need a poll, and the progress of the others.
    pub fn check_regions(&self, check: &Check) -> Checked {
        let Ok(stored) = self.checked_ranges(check) else { return Checked::all_changed(check) };
        self.hold_log();

        let resolved_ts =
            |seen: &LogEnd| self.quiet_until(*seen, &stored).filter(|ts| *ts >= check.until_min);
        let resolved: Vec<_> = check.regions.iter().map(resolved_ts).collect();
        let mut until = resolved.iter().flatten().copied().fold(check.until_max, TimeStamp::min);
        if mutant!("feed_check_ignores_resolved_ts") {
            until = check.until_max;
        }

        // The resolved timestamp ignores destroyed ranges. Each of them is either still registered
        // here, or has an applied entry that the second pass sees.
        let mut changed = Vec::new();
        for (offset, (seen, resolved)) in (0..).zip(check.regions.iter().zip(resolved)) {
            let region = self.raft().views().inspect(seen.region_id, |view| view.region.clone());
            let is_marked = region.is_some_and(|region| self.destroys().is_marked(&region.range));
            if resolved.is_none() || !is_marked || self.quiet_until(*seen, &stored).is_none() {
                changed.push(offset);
            }
        }
        Checked { changed, until }
    }

    /// Starts a wait. Returns `None` if the check is invalid, or if the store has too many waits.
    /// The consumer then polls at its interval.
    pub fn change_wait(&self, check: Check) -> Option<ChangeWait> {
        let stored = self.checked_ranges(&check).ok()?;
        let range_bytes = |it: &KeyRange| size_of::<KeyRange>() + it.start.len() + it.end.len();
        let memory = WAIT_BYTES
            + check.regions.len() * REGION_BYTES
            + stored.iter().map(range_bytes).sum::<usize>();

        let mut used = self.feeds().wait_bytes.lock();
        if *used + memory > FEED_WAITS_BYTES_MAX {
            return None;
        }
        *used += memory;
        drop(used);

        Some(ChangeWait {
            storage: self.clone(),
            listener: Listener::new(self.raft().views()),
            stored,
            only_cf: (check.key_mode == KeyMode::Txn).then_some(Cf::Write),
            fired: check.regions.iter().map(|seen| Topic::Region(seen.region_id)).collect(),
            regions: (0..).zip(check.regions).map(|(at, it)| (it.region_id, (at, it))).collect(),
            wakes: 0,
            skipped_bytes: 0,
            memory,
        })
    }

    /// Validates a check, and returns its ranges in stored keys. A poll reports the same errors.
    fn checked_ranges(&self, check: &Check) -> Result<Vec<KeyRange>> {
        let checks = self.inner().checks();
        let context = RequestContext { cluster_id: check.cluster_id, ..RequestContext::default() };
        checks.regions.check_cluster(&context)?;
        self.check_feed_mode(check.key_mode)?;

        let to_stored = |range: &KeyRange| {
            // A wait must not retain the buffer of its request.
            let [start, end] = [&range.start, &range.end].map(|key| Bytes::copy_from_slice(key));
            match check.key_mode {
                KeyMode::Raw => checks.layout.stored_range(&start, &end),
                KeyMode::Txn => checks.layout.destroyed_range(&start, &end, Some(KeyMode::Txn)),
            }
        };
        check.ranges.iter().map(to_stored).collect()
    }

    /// Returns the resolved timestamp of a region whose last applied entry is still `seen`.
    fn quiet_until(&self, seen: LogEnd, stored: &[KeyRange]) -> Option<TimeStamp> {
        let (end, resolved_ts) = self.log_end(seen.region_id, stored)?;
        (end == seen || mutant!("feed_check_ignores_new_entries")).then_some(resolved_ts)
    }

    /// The caller is authorized only for `stored`, so it learns nothing about other regions.
    fn log_end(&self, region_id: RegionId, stored: &[KeyRange]) -> Option<(LogEnd, TimeStamp)> {
        self.raft().views().log_end(region_id, |region| {
            let first = stored.partition_point(|it| !it.end.is_empty() && it.end <= region.start);
            stored.get(first).is_some_and(|range| range.overlaps(region))
        })
    }
}

impl ChangeWait {
    /// Reads the new entries, and returns a response if a region needs a poll.
    ///
    /// # Errors
    ///
    /// Returns an error if the Raft log fails.
    pub fn find_change(&mut self) -> Result<Option<Checked>> {
        for topic in mem::take(&mut self.fired) {
            let Topic::Region(region_id) = topic else { continue };
            self.listener.subscribe(topic);

            let (offset, mut seen) = self.regions[&region_id];
            if self.has_changed(&mut seen)? {
                return Ok(Some(Checked { changed: vec![offset], ..Checked::default() }));
            }
            self.regions.insert(region_id, (offset, seen));
        }
        Ok(None)
    }

    /// Waits until a region may have new entries. `sleep` is the driver's timer.
    pub async fn wake<F: Future>(&mut self, sleep: impl FnOnce(Duration) -> F) {
        self.wakes += 1;
        if self.wakes > UNPAUSED_WAKES {
            let listeners = u32::try_from(self.listener.total()).unwrap_or(u32::MAX);
            sleep((PAUSE_PER_LISTENER * listeners).clamp(PAUSE_MIN, PAUSE_MAX)).await;
        }
        self.fired = self.listener.fired().await;
        sometimes!("feed: a wait wakes");
    }

    /// Moves `seen` past the entries that do not concern the feed.
    fn has_changed(&mut self, seen: &mut LogEnd) -> Result<bool> {
        let storage = &self.storage;
        let Some((end, _)) = storage.log_end(seen.region_id, &self.stored) else { return Ok(true) };
        if (end.version, end.term) != (seen.version, seen.term) {
            return Ok(true);
        }

        let log = storage.inner().replicated().log();
        while seen.index < end.index {
            let Some(chunk) = storage.feeds().cache.read(log, seen.index, end)? else {
                return Ok(true);
            };
            for entry in chunk.between(seen.index, end.index) {
                seen.index = entry.index;
                self.skipped_bytes += entry.bytes;
                if self.skipped_bytes > SKIPPED_BYTES_MAX
                    || entry.command == Some(DESTROY_MARKER)
                    || self.stored.iter().any(|range| entry.touches(range, self.only_cf))
                {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }
}

impl Drop for ChangeWait {
    fn drop(&mut self) {
        *self.storage.feeds().wait_bytes.lock() -= self.memory;
    }
}

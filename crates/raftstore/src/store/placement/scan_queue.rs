//! Rate-limits the scans that measure regions exactly (`peer/size.rs`).
//!
//! The queue has two lanes. Each lane runs one scan at a time, and pays for the scan afterwards
//! from its own byte budget. The fast lane takes urgent scans, cheapest first, so that an emptied
//! region does not wait for large regions. The slow lane takes all regions in turn, so that no
//! region starves.

use std::collections::BTreeSet;

use types::RegionId;

use crate::peer::size::Urgency;

/// The slow lane's budget is `1 / SLOW_DIVISOR` of the fast lane's budget.
const SLOW_DIVISOR: u64 = 16;

/// A throttled queue pays off its debts this many times more slowly.
const THROTTLE_DIVISOR: u64 = 64;

/// The minimum cost of a scan in bytes. It covers the seeks and the heartbeat that may follow, and
/// limits the default budget to 256 scans per second.
const SCAN_COST_MIN: u64 = 64 << 10;

/// The regions that wait for a scan. A region may stay queued after its scan is no longer needed.
#[derive(Debug, Default)]
pub(super) struct ScanQueue {
    /// The urgent regions, ordered by the bit length of their expected size. Rounding the size
    /// bounds the number of entries per region.
    urgent: BTreeSet<(u32, RegionId)>,
    all: BTreeSet<RegionId>,
    /// The region that the slow lane took last.
    cursor: RegionId,
    fast: Lane,
    slow: Lane,
    pub(super) is_throttled: bool,
}

#[derive(Debug, Default)]
struct Lane {
    scanning: Option<RegionId>,
    /// The bytes that the lane has scanned but not yet paid for.
    debt: u64,
}

impl ScanQueue {
    pub(super) fn push(&mut self, region_id: RegionId, urgency: Urgency, expected_bytes: u64) {
        self.all.insert(region_id);
        if urgency == Urgency::High {
            self.urgent.insert((u64::BITS - expected_bytes.leading_zeros(), region_id));
        }
    }

    /// Pays off one tick's worth of each lane's debt.
    pub(super) fn tick(&mut self, mut bytes_per_tick: u64) {
        if self.is_throttled {
            bytes_per_tick /= THROTTLE_DIVISOR;
        }
        self.fast.debt = self.fast.debt.saturating_sub(bytes_per_tick);
        self.slow.debt = self.slow.debt.saturating_sub(bytes_per_tick / SLOW_DIVISOR);
    }

    /// Offers queued regions to `start`, with the urgency that the lane requires, until `start`
    /// accepts one. Returns that region. A rejected region is dropped from the lane.
    pub(super) fn start_next(
        &mut self,
        bytes_per_tick: u64,
        mut start: impl FnMut(RegionId, Urgency) -> bool,
    ) -> Option<RegionId> {
        while self.fast.is_ready(bytes_per_tick)
            && let Some((_, region_id)) = self.urgent.pop_first()
        {
            if start(region_id, Urgency::High) {
                self.fast.scanning = Some(region_id);
                return Some(region_id);
            }
        }

        // The slow lane continues after its last region, and wraps around.
        while self.slow.is_ready(bytes_per_tick / SLOW_DIVISOR)
            && let Some(&region_id) =
                self.all.range(RegionId(self.cursor.0 + 1)..).next().or(self.all.first())
        {
            self.all.remove(&region_id);
            self.cursor = region_id;
            if start(region_id, Urgency::Low) {
                self.slow.scanning = Some(region_id);
                return Some(region_id);
            }
        }
        None
    }

    /// Charges a finished scan to its lane. Does nothing if the region was not being scanned.
    pub(super) fn finish(&mut self, region_id: RegionId, bytes: u64) {
        for lane in [&mut self.fast, &mut self.slow] {
            if lane.scanning.take_if(|scanning| *scanning == region_id).is_some() {
                lane.debt += bytes.max(SCAN_COST_MIN);
            }
        }
    }
}

impl Lane {
    fn is_ready(&self, bytes_per_tick: u64) -> bool {
        self.scanning.is_none() && self.debt <= bytes_per_tick
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn scans_stay_within_the_budget() {
        let mut queue = ScanQueue::default();
        let mut scanned = 0;
        for id in 1..=10_000 {
            queue.push(RegionId(id), Urgency::High, 96 * MIB);
        }
        for _ in 0..1500 {
            queue.tick(MIB);
            while let Some(region_id) = queue.start_next(MIB, |_, _| true) {
                queue.finish(region_id, 96 * MIB);
                scanned += 1;
            }
        }
        // The fast lane scans a region every 96 ticks, and the slow lane every 1536 ticks.
        assert_eq!(scanned, 16 + 1);
    }

    #[test]
    fn throttled_queue_keeps_making_progress() {
        let mut queue = ScanQueue { is_throttled: true, ..ScanQueue::default() };
        queue.fast.debt = 2 * MIB;
        queue.push(RegionId(1), Urgency::High, MIB);

        let ticks = (1..1000).find(|_| {
            queue.tick(MIB);
            queue.start_next(MIB, |_, urgency| urgency == Urgency::High).is_some()
        });
        assert_eq!(ticks, Some(THROTTLE_DIVISOR));
    }

    #[test]
    fn emptied_region_goes_first_and_no_region_starves() {
        let mut queue = ScanQueue::default();
        queue.push(RegionId(1), Urgency::High, 96 * MIB);
        queue.push(RegionId(2), Urgency::Low, 96 * MIB);
        let mut slow_lane = Vec::new();
        for _ in 0..3 {
            queue.push(RegionId(3), Urgency::High, 0);
            assert_eq!(queue.start_next(16 * MIB, |_, _| true), Some(RegionId(3)));
            let slow = queue.start_next(16 * MIB, |_, _| true).unwrap();
            assert_eq!(queue.start_next(16 * MIB, |_, _| true), None, "both lanes are busy");
            slow_lane.push(slow.0);
            queue.finish(RegionId(3), 0);
            queue.finish(slow, 0);
        }
        assert_eq!(slow_lane, [1, 2, 3]);
    }
}

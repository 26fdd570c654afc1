//! Names the disk that limits the cluster's writes.
//!
//! Leaders pace their writes to their followers, so one disk can overload every store. The finding
//! of an overloaded store must then point to that disk, and not to the clients.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use types::StoreId;

use crate::{Faults, Finding};

/// Equal disks differ by less, so only a disk below this percentage is worth checking.
const NOTICEABLE_PERCENT: u64 = 85;

/// What a store reports about the speed of its disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct DiskSpeed {
    /// The speed of flushes and compactions, as a percentage of their speed on the stores that
    /// replicate the same writes.
    pub disk_speed_percent: u64,
    /// Whether the store asks its writers to slow down.
    pub limits_writes: bool,
}

/// The store that limits the cluster's writes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LimitingDisk {
    store: StoreId,
    speed_percent: Option<u64>,
    is_slow: bool,
}

impl LimitingDisk {
    /// Returns the slowest of the `available` stores that have a slow disk. If there are none,
    /// returns the slowest of those that limit their writers.
    pub(crate) fn find(faults: &Faults, available: &BTreeSet<StoreId>) -> Option<LimitingDisk> {
        let candidates = available.iter().filter_map(|&store| {
            let disk = faults.disks.get(&store.0);
            let speed_percent = disk.map(|disk| disk.disk_speed_percent);
            let is_slow = faults.has(store, "disk_slow");
            let is_limiting = is_slow || disk.is_some_and(|disk| disk.limits_writes);
            is_limiting.then_some(LimitingDisk { store, speed_percent, is_slow })
        });
        candidates.min_by_key(|disk| (!disk.is_slow, disk.speed_percent.unwrap_or(u64::MAX)))
    }

    /// Names the store and its speed.
    pub(crate) fn describe(&self) -> String {
        let store = self.store;
        match self.speed_percent.filter(|_| !self.is_slow || self.is_noticeably_slower()) {
            Some(percent) => {
                format!("store {store} limits writes: its {}", relative_speed(percent))
            }
            None => format!("store {store} limits writes: its disk is slow"),
        }
    }

    /// Returns what to do about the disk, or `None` if it is about as fast as the others.
    pub(crate) fn remedy(&self) -> Option<String> {
        if self.is_slow {
            return Some(repair(self.store));
        }
        self.is_noticeably_slower().then(|| {
            format!("check the disk of store {}, its limits and what else uses it", self.store)
        })
    }

    /// Returns a note about a slower disk that has no fault.
    pub(crate) fn note(&self) -> Option<Finding> {
        let remedy = self.remedy().filter(|_| !self.is_slow)?;
        Some(Finding::joined(&self.describe(), "; ", &remedy))
    }

    fn is_noticeably_slower(&self) -> bool {
        self.speed_percent.is_some_and(|percent| percent < NOTICEABLE_PERCENT)
    }
}

/// Describes the relative speed of a disk.
pub(crate) fn relative_speed(percent: u64) -> String {
    format!("flushes and compactions run at {percent}% of the other replicas' speed")
}

/// Returns the remedy for every effect of a slow disk.
pub(crate) fn repair(store: StoreId) -> String {
    format!("repair the slow disk of store {store}")
}

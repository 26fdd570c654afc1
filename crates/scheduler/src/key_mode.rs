//! Releases the key mode of an empty API v1 cluster.
//!
//! A store writes only while it has a copy of the key mode. A release revokes all copies, checks
//! that the cluster is empty, and commits if no store has received a new copy in the meantime:
//!
//! 1. The scheduler starts an attempt. From now on, a store gets a copy only by pinning the mode,
//!    which cancels the attempt.
//! 2. Every store durably forgets its copy, at a time when it has no write in flight.
//! 3. Every region's leader commits an empty entry, and then finds the region empty.
//! 4. The scheduler logs the release if the attempt is still running.
//!
//! Writers never wait for a release. An abandoned attempt needs no cleanup, because it has only
//! dropped caches.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use types::{
    ApiMode, KeyRange, StoreId,
    key::{self, RangeSet},
    marks::mutant,
};

use crate::{Error, Now, Result, cluster::Cluster, rules::Rules, stores::Stores};

/// The lifetime of an attempt, which covers its three steps.
const ATTEMPT_TIMEOUT: Duration = ReleaseStep::TIMEOUT.saturating_mul(4);

/// A request that every store must complete before the next step starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReleaseStep {
    /// Fail if there is any data. This step only keeps a cluster with data from losing its caches.
    Precheck,
    /// Forget the key mode.
    Forget,
    /// Fail if there is any data, and report the ranges of the led regions.
    Verify,
}

impl ReleaseStep {
    /// The time that a store has for a step.
    pub const TIMEOUT: Duration = Duration::from_secs(5);
}

/// The progress of one attempt. Its driver sends each step to all stores.
#[derive(Debug)]
pub struct KeyModeRelease {
    id: u64,
    stores: BTreeMap<StoreId, String>,
    step: Option<ReleaseStep>,
    /// The stores that have completed `step`.
    completed: BTreeSet<StoreId>,
    empty_ranges: Vec<KeyRange>,
}

/// The scheduler's record of the running attempt.
#[derive(Clone, Copy, Debug)]
struct ReleaseAttempt {
    id: u64,
    deadline: Duration,
}

impl KeyModeRelease {
    /// Returns the address of each store that takes part.
    pub fn stores(&self) -> &BTreeMap<StoreId, String> {
        &self.stores
    }

    /// Returns the current step, or `None` after the last one.
    pub fn step(&self) -> Option<ReleaseStep> {
        self.step
    }

    /// Records that `store` has completed the current step.
    pub fn on_completed(&mut self, store: StoreId, empty_ranges: Vec<KeyRange>) {
        if self.step == Some(ReleaseStep::Verify) {
            self.empty_ranges.extend(empty_ranges);
        }
        self.completed.insert(store);
        if !self.completed.iter().eq(self.stores.keys()) {
            return;
        }

        self.completed.clear();
        self.step = match self.step {
            Some(ReleaseStep::Precheck) => Some(ReleaseStep::Forget),
            Some(ReleaseStep::Forget) => Some(ReleaseStep::Verify),
            Some(ReleaseStep::Verify) | None => None,
        };
    }

    /// Returns whether a store has a raw region boundary, which it may not have reported yet.
    pub(crate) fn has_raw_bounds(&self) -> bool {
        self.empty_ranges.iter().any(|range| is_raw_bound(&range.start))
    }

    fn covers_all_keys(&self) -> bool {
        let covered: RangeSet = self.empty_ranges.iter().cloned().collect();
        covered.first_gap(&KeyRange::default()).is_none()
    }
}

/// The running attempt to release the key mode, if any. It is not persisted.
#[derive(Debug, Default)]
pub(crate) struct Releaser {
    attempt: Option<ReleaseAttempt>,
}

impl Cluster {
    /// Returns whether the next write may choose either key mode.
    pub(crate) fn is_key_mode_released(&self, rules: &Rules) -> Result<bool> {
        self.check_bootstrapped()?;
        if self.api_mode != ApiMode::V1 {
            let api_mode = self.api_mode;
            return Err(Error::invalid(format!("API mode {api_mode} has no key mode to release")));
        }

        let is_released = self.key_mode.is_none() && !self.has_raw_bounds();

        // The bounds of a rule are encoded for the current mode.
        let mut rules = rules.bundles().values().flat_map(|bundle| bundle.rules.iter());
        if !is_released
            && rules.any(|rule| !rule.selector.is_plain() && rule.range != KeyRange::default())
        {
            return Err(Error::invalid(
                "cannot release the key mode while a key range has placement constraints; remove \
                 them with `tinykv placement remove`",
            ));
        }
        Ok(is_released)
    }

    fn store_addresses(&self, stores: &Stores) -> Result<BTreeMap<StoreId, String>> {
        let stores = self.levels(stores)?.stores;
        Ok(stores.into_iter().map(|(id, address, _)| (id, address)).collect())
    }
}

impl Releaser {
    /// Returns whether an attempt is running.
    pub(crate) fn is_running(&self, now: Now) -> bool {
        self.attempt.is_some_and(|attempt| now.monotonic < attempt.deadline)
    }

    /// Starts an attempt, and cancels any other.
    pub(crate) fn start(
        &mut self,
        cluster: &Cluster,
        stores: &Stores,
        now: Now,
        id: u64,
    ) -> Result<KeyModeRelease> {
        let stores = cluster.store_addresses(stores)?;
        if stores.is_empty() {
            return Err(Error::invalid("the cluster has no stores"));
        }

        let deadline = now.monotonic + ATTEMPT_TIMEOUT;
        self.attempt = Some(ReleaseAttempt { id, deadline });
        Ok(KeyModeRelease {
            id,
            stores,
            step: Some(ReleaseStep::Precheck),
            completed: BTreeSet::new(),
            empty_ranges: Vec::new(),
        })
    }

    /// Ends an attempt, and checks that it has proved the cluster empty.
    pub(crate) fn finish(
        &mut self,
        cluster: &Cluster,
        stores: &Stores,
        now: Now,
        release: &KeyModeRelease,
    ) -> Result<()> {
        let attempt = self.attempt.take_if(|attempt| attempt.id == release.id);
        if attempt.is_none_or(|attempt| now.monotonic >= attempt.deadline) {
            return Err(Error::Busy { reason: "a write or a failover interrupted the release" });
        }
        if release.step.is_some() || release.stores != cluster.store_addresses(stores)? {
            return Err(Error::Busy { reason: "a store has not confirmed the release" });
        }
        if !release.covers_all_keys() && !mutant!("key_mode_release_skips_leaderless_regions") {
            return Err(Error::Busy { reason: "a region has no leader" });
        }

        Ok(())
    }

    pub(crate) fn cancel(&mut self) {
        self.attempt = None;
    }
}

/// Returns whether transactional clients cannot decode a region boundary.
pub(crate) fn is_raw_bound(bound: &[u8]) -> bool {
    !bound.is_empty() && key::decode_exact(bound).is_none()
}

#[cfg(test)]
mod tests;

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
    ApiMode, FeatureLevel, KeyRange, StoreId,
    key::{self, RangeSet},
    marks::mutant,
};

use crate::{Change, Error, Now, Record, Response, Result, Scheduler};

/// The lifetime of an attempt, which covers its three steps.
const ATTEMPT_TIMEOUT: Duration = ReleaseStep::TIMEOUT.saturating_mul(4);

/// The number of raw boundaries that one attempt tries to remove. Each merge may move replicas.
const MERGES_MAX: usize = 64;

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
pub(crate) struct ReleaseAttempt {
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

    fn covers_all_keys(&self) -> bool {
        let covered: RangeSet = self.empty_ranges.iter().cloned().collect();
        covered.first_gap(&KeyRange::default()).is_none()
    }
}

impl Scheduler {
    /// Returns whether the next write may choose either key mode.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap, and `Invalid` if the API mode or the feature
    /// level rules out a release.
    pub fn is_key_mode_released(&self) -> Result<Response<bool>> {
        self.cluster.check_bootstrapped()?;
        if self.api_mode() != ApiMode::V1 {
            let api_mode = self.api_mode();
            return Err(Error::invalid(format!("API mode {api_mode} has no key mode to release")));
        }

        let is_released = self.cluster.key_mode.is_none() && !self.has_raw_bounds();
        let level = self.level();
        let needed = FeatureLevel::KEY_MODE_RELEASE;
        if !is_released && level < needed {
            return Err(Error::invalid(format!(
                "releasing the key mode needs feature level {needed}, but the cluster is at \
                 level {level}; upgrade all nodes, then run `tinykv level raise`"
            )));
        }

        // The bounds of a rule are encoded for the current mode.
        let mut rules = self.rule_bundles().value.values().flat_map(|bundle| bundle.rules.iter());
        if !is_released
            && rules.any(|rule| !rule.selector.is_plain() && rule.range != KeyRange::default())
        {
            return Err(Error::invalid(
                "cannot release the key mode while a key range has placement constraints; remove \
                 them with `tinykv placement remove`",
            ));
        }
        Ok(self.cluster_response(is_released))
    }

    /// Returns whether an attempt is running. A store must not cache a mode that it reads now.
    pub fn is_releasing_key_mode(&self, now: Now) -> bool {
        self.key_mode_release.is_some_and(|attempt| now.monotonic < attempt.deadline)
    }

    /// Starts an attempt, and cancels any other. `id` must differ from that of earlier attempts.
    ///
    /// # Errors
    /// Returns the errors of [`is_key_mode_released`](Scheduler::is_key_mode_released).
    pub fn start_key_mode_release(
        &mut self,
        now: Now,
        id: u64,
    ) -> Result<Response<KeyModeRelease>> {
        let after = self.is_key_mode_released()?.after;
        let stores = self.store_addresses()?;
        if stores.is_empty() {
            return Err(Error::invalid("the cluster has no stores"));
        }

        let deadline = now.monotonic + ATTEMPT_TIMEOUT;
        self.key_mode_release = Some(ReleaseAttempt { id, deadline });
        let value = KeyModeRelease {
            id,
            stores,
            step: Some(ReleaseStep::Precheck),
            completed: BTreeSet::new(),
            empty_ranges: Vec::new(),
        };
        Ok(Response { value, after })
    }

    /// Ends an attempt, and releases the key mode if that is safe. If only raw region boundaries
    /// prevent the release, starts the merges that remove them.
    ///
    /// # Errors
    /// Returns the reason if the mode was not released. A later attempt may succeed.
    pub fn finish_key_mode_release(
        &mut self,
        now: Now,
        release: &KeyModeRelease,
    ) -> Result<Response<()>> {
        let attempt = self.key_mode_release.take_if(|attempt| attempt.id == release.id);
        if attempt.is_none_or(|attempt| now.monotonic >= attempt.deadline) {
            return Err(Error::Busy { reason: "a write or a failover interrupted the release" });
        }
        if release.step.is_some() || release.stores != self.store_addresses()? {
            return Err(Error::Busy { reason: "a store has not confirmed the release" });
        }
        if !release.covers_all_keys() && !mutant!("key_mode_release_skips_leaderless_regions") {
            return Err(Error::Busy { reason: "a region has no leader" });
        }

        // The stores may know of a split that they have not reported yet.
        let has_raw_bounds = release.empty_ranges.iter().any(|range| is_raw_bound(&range.start));
        if has_raw_bounds || self.has_raw_bounds() {
            self.merge_raw_bounds()?;
            return Err(Error::Busy { reason: "regions with raw boundaries are being merged" });
        }

        if self.cluster.key_mode.is_some() {
            // Raw deletions leave no versions. The response waits for both records.
            let _ = self.record_history_gap();
            self.commit(Record::KeyModeReleased);
        }
        Ok(self.cluster_response(()))
    }

    fn store_addresses(&self) -> Result<BTreeMap<StoreId, String>> {
        let stores = self.levels()?.value.stores;
        Ok(stores.into_iter().map(|(id, address, _)| (id, address)).collect())
    }

    /// Starts merges across raw boundaries. A region takes part in one merge at a time, so some
    /// requests fail. Returns the first failure.
    fn merge_raw_bounds(&mut self) -> Result<()> {
        let regions = || self.cluster.regions.iter().map(|info| &info.region);
        let pairs: Vec<_> = regions()
            .zip(regions().skip(1))
            .filter(|(_, right)| is_raw_bound(&right.range.start))
            .map(|(left, right)| (right.id, left.id))
            .take(MERGES_MAX)
            .collect();

        let mut result = Ok(());
        for (source, target) in pairs {
            let started = self.add_operator(source, Change::Merge { target });
            result = result.and(started.map(drop));
        }
        result
    }
}

/// Returns whether transactional clients cannot decode a region boundary.
pub(crate) fn is_raw_bound(bound: &[u8]) -> bool {
    !bound.is_empty() && key::decode_exact(bound).is_none()
}

#[cfg(test)]
mod tests;

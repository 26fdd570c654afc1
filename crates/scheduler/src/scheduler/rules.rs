//! Requests for placement rules and region label rules.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use types::{ReplicaOverrides, StoreId};

use crate::{
    LabelRule, Now, PlacementRule, RegionInfo, Response, Result, RuleBundle, RuleWarning,
    Scheduler, Selector, StoreCheck,
    rules::{Bundles, Policies, RuleView},
};

impl Scheduler {
    /// Returns the bundles that have rules or settings, by group ID.
    pub fn rule_bundles(&self) -> Response<&BTreeMap<String, RuleBundle>> {
        self.metadata_response(self.rules.bundles())
    }

    /// Returns a group's bundle, including the implied default rule.
    pub fn rule_bundle(&self, id: &str) -> RuleBundle {
        self.rule_view().rule_bundle(id)
    }

    /// Returns the rules that apply to `key`, with their groups.
    pub fn rules_at(&self, key: &[u8]) -> Vec<(String, PlacementRule)> {
        self.rule_view().rules_at(key)
    }

    /// Atomically replaces bundles. A default bundle deletes its group.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap. Returns `Invalid` if a bundle is invalid, the
    /// rules conflict or exceed their limits, or no store matches a rule.
    pub fn put_rule_bundles(&mut self, bundles: Bundles) -> Result<Response<()>> {
        self.put_checked_rule_bundles(bundles, StoreCheck::AnyMatch)
    }

    /// Like [`Self::put_rule_bundles`], with another requirement for the stores.
    ///
    /// # Errors
    /// Returns the same errors.
    pub fn put_checked_rule_bundles(
        &mut self,
        bundles: Bundles,
        check: StoreCheck,
    ) -> Result<Response<()>> {
        self.commit_all(self.rule_view().put_bundles(bundles, check)?);
        self.cancel_forbidden_operators();
        Ok(Response { value: (), after: self.depends_on.metadata.max(self.depends_on.cluster) })
    }

    /// Checks bundles without storing them.
    ///
    /// # Errors
    /// Returns the errors of [`Self::put_rule_bundles`].
    pub fn check_rule_bundles(&self, bundles: Bundles, check: StoreCheck) -> Result<()> {
        self.rule_view().check_rule_bundles(bundles, check)
    }

    /// Names a machine or a smallest labelled failure domain, such as `zone a`, whose failure would
    /// cost the region its quorum.
    pub fn single_point_of_failure(&self, region: &RegionInfo) -> Option<String> {
        self.rule_view().single_point_of_failure(region)
    }

    /// Returns the warnings about the stored rules, with the breaches first.
    pub fn rule_warnings(&self) -> &[RuleWarning] {
        self.rule_view().rule_warnings()
    }

    /// Returns the full names of the replication settings that placement rules override, each with
    /// a warning.
    pub fn setting_warnings(&self) -> Vec<(&'static str, String)> {
        self.rule_view().setting_warnings()
    }

    /// Returns a warning for each of the cluster's location labels that no store has.
    pub fn location_label_warnings(&self) -> Vec<String> {
        self.rule_view().location_label_warnings()
    }

    /// Returns the stores that may hold the replicas of a rule, including those that are down.
    pub fn matching_stores(&self, selector: &Selector) -> Vec<StoreId> {
        self.rule_view().matching_stores(selector)
    }

    /// Returns the location labels that some stores lack, each with those stores.
    pub fn missing_labels(&self) -> Vec<(String, Vec<StoreId>)> {
        self.rule_view().missing_labels()
    }

    /// Returns the keys at which the placement rules change, with the number of voters.
    pub fn replica_overrides(&self) -> &ReplicaOverrides {
        &self.policies().overrides
    }

    /// Returns the number of voters that a region should have.
    pub fn desired_replicas(&self, info: &RegionInfo) -> usize {
        self.policies().of(&info.region.range).voters
    }

    /// Returns the number of learners that a region should have.
    pub fn desired_learners(&self, info: &RegionInfo) -> usize {
        self.policies().of(&info.region.range).learners
    }

    /// Returns whether any label affects the placement.
    pub fn has_placement_constraints(&self) -> bool {
        self.rule_view().has_placement_constraints()
    }

    /// Returns all label rules, ordered by ID.
    pub fn label_rules(&self) -> Response<Vec<Arc<LabelRule>>> {
        self.metadata_response(self.rules.labels().rules().cloned().collect())
    }

    /// Returns the rules with the given IDs, ordered by ID. Unknown IDs are skipped.
    pub fn label_rules_by_id(&self, ids: &BTreeSet<String>) -> Response<Vec<Arc<LabelRule>>> {
        self.metadata_response(self.rules.labels().by_id(ids))
    }

    /// Atomically deletes the rules `deletes` and then stores the rules `sets`. A TTL without a
    /// start time starts now. Deleting an unknown rule succeeds.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap. Returns `Invalid` if a rule is invalid, or the
    /// rules would exceed their limits.
    pub fn patch_label_rules(
        &mut self,
        now: Now,
        sets: Vec<LabelRule>,
        deletes: BTreeSet<String>,
    ) -> Result<Response<()>> {
        self.cluster.check_bootstrapped()?;

        // Validate the whole patch before committing any of it.
        let mut added = BTreeMap::new();
        for mut rule in sets {
            rule.prepare(self.ttl_clock_seconds(now))?;
            added.insert(rule.id.clone(), rule);
        }
        self.commit_all(self.rules.labels().patch(added, deletes)?);
        Ok(self.metadata_response(()))
    }

    /// Removes expired labels, and the rules that have no labels left.
    pub(super) fn expire_labels(&mut self, now: Now) {
        let Some(next_expiry) = self.rules.labels().next_expiry() else { return };
        let now_seconds = self.ttl_clock_seconds(now);
        if now_seconds > next_expiry {
            self.commit_all(self.rules.labels().expire(now_seconds));
        }
    }

    pub(super) fn policies(&self) -> &Policies {
        self.rule_view().policies()
    }

    pub(crate) fn rule_view(&self) -> RuleView<'_> {
        RuleView {
            rules: &self.rules,
            cluster: &self.cluster,
            health: self.health(),
            settings: &self.settings,
        }
    }
}

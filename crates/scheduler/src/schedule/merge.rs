//! Region merge scheduling: the scan for small regions, and the validation of requested merges.
//!
//! The left region of a merge survives, and the right region disappears. The scheduler keeps no
//! durable merge state. It learns of a merge from the left region's heartbeat, which evicts the
//! right region from the region tree.

use types::RegionId;

use super::{
    Coordinator,
    checker::merge::{check, is_enabled, is_merge_barrier},
    operator::Class,
};
use crate::{Change, Error, RegionInfo, Result, key_mode::is_raw_bound};

/// The number of raw boundaries that one attempt tries to remove. Each merge may move replicas.
const MERGES_MAX: usize = 64;

impl Coordinator<'_> {
    /// Runs the merge checker on the next batch of regions in key order.
    ///
    /// This scan has its own cursor, which stops while all merge slots are taken. A finished merge
    /// is therefore replaced on the next tick, without waiting for the patrol to come around.
    pub(super) fn schedule_merges(&mut self) {
        let mut remaining = self.patrol_batch_size();
        while remaining > 0 && self.may_schedule(Class::Merge) {
            let mut plan = None;
            let mut next = None;
            {
                let view = self.view();
                if !is_enabled(&view) {
                    return;
                }

                // Scan until one merge is found. Starting it changes the view for the next one.
                for (region, _) in self.cluster.regions.starting_at(self.state.merge_cursor()) {
                    if plan.is_some() || remaining == 0 || view.budget.is_spent() {
                        next = Some(region.region.range.start.clone());
                        break;
                    }
                    remaining -= 1;
                    plan = check(&view, self.cluster.api_mode, region);
                }
            }

            // After the last region, the next tick starts again at the first.
            if next.is_none() {
                remaining = 0;
            }
            self.state.resume_merges_at(next);
            if let Some(plan) = plan {
                self.start_operator(&plan);
            }
        }
    }

    /// Checks an administrator's request to merge region `source` into region `target`. Sizes,
    /// traffic and recent splits do not matter for such a request.
    pub(super) fn check_merge_request(&self, source: &RegionInfo, target: RegionId) -> Result<()> {
        let reject = |reason: String| {
            let source = source.region.id;
            Err(Error::invalid(format!("cannot merge regions {source} and {target}: {reason}")))
        };

        let Some(other) = self.cluster.regions.get(target) else {
            return Err(Error::invalid(format!("region {target} not found")));
        };
        let Some((_, right)) = source.in_key_order_with(other) else {
            return reject("the regions are not adjacent".to_owned());
        };
        if is_merge_barrier(self.cluster.api_mode, &right.region.range.start) {
            return reject("API v2 clients depend on the boundary between them".to_owned());
        }

        let health = self.health();
        for info in [source, other] {
            let id = info.region.id;
            let peers = &info.region.peers;
            if info.leader.is_none() {
                return reject(format!("region {id} has no leader"));
            }
            if health.has_corrupt_replica(info) {
                return reject(format!("region {id} has a corrupt replica"));
            }
            if info.is_joint()
                || info.learner_stores().count() > self.policies.of(&info.region.range).learners
            {
                return reject(format!("region {id} is busy with a conf change; try again later"));
            }
            if let Some(peer) = peers.iter().find(|peer| !health.is_serving(peer.store_id)) {
                let store = peer.store_id;
                return reject(format!(
                    "region {id} has a replica on store {store}, which is disconnected or being \
                     removed"
                ));
            }
        }

        if source.region.peers.len() != other.region.peers.len() {
            return reject("the regions have different numbers of replicas".to_owned());
        }
        Ok(())
    }

    /// Starts merges across raw boundaries. A region takes part in one merge at a time, so some
    /// requests fail. Returns the first failure.
    pub(crate) fn merge_raw_bounds(&mut self) -> Result<()> {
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

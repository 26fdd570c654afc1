//! Region scattering, which spreads new regions across the stores before a client fills them.
//!
//! The balancers would spread the regions only after they have grown. Scattering instead counts the
//! peers and leaders that it has placed on each store, and picks the least used stores. Counts are
//! kept per *group*, a name that the client chooses, so each group is spread evenly by itself.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    hash::{DefaultHasher, Hash as _, Hasher as _},
    time::Duration,
};

use types::{PeerRole, RegionId, StoreId, marks::mutant};

use super::{
    Coordinator,
    operator::{Cause, Class, Plan, Priority, can_relocate_safely},
    view::ClusterView,
};
use crate::{Change, Error, LogPosition, RegionInfo, Response, Result, RuleRole};

/// The maximum number of groups. Beyond this, the least recently used group is dropped.
const GROUPS_MAX: usize = 1024;

/// A group that has been unused for this long starts over. Otherwise a store that joins later would
/// receive every region of the group until it has caught up with the old counts.
const GROUP_TTL: Duration = Duration::from_secs(5 * 60);

/// The scatter groups, by the hash of their name. Hashing bounds the memory for long names.
#[derive(Debug, Default)]
pub(crate) struct Groups(BTreeMap<u64, Group>);

/// The number of peers and leaders that were placed on each store.
#[derive(Clone, Debug, Default)]
pub(crate) struct Group {
    peers: BTreeMap<StoreId, u64>,
    leaders: BTreeMap<StoreId, u64>,
    used_at: Duration,
}

impl Groups {
    pub(crate) fn get(&mut self, name: &str, now: Duration) -> &mut Group {
        let mut hasher = DefaultHasher::new();
        name.hash(&mut hasher);
        let key = hasher.finish();
        if self.0.len() >= GROUPS_MAX && !self.0.contains_key(&key) {
            let oldest = self.0.iter().min_by_key(|(_, group)| group.used_at).map(|(key, _)| *key);
            self.0.retain(|key, _| Some(*key) != oldest);
        }
        let group = self.0.entry(key).or_default();
        if now.saturating_sub(group.used_at) >= GROUP_TTL {
            *group = Group::default();
        }
        group.used_at = now;
        group
    }
}

impl Coordinator<'_> {
    /// Starts a `scatter-region` operator that moves a region to the stores that `group` has used
    /// least.
    pub(crate) fn scatter_region(&mut self, id: RegionId, group: &str) -> Result<Response<()>> {
        self.cluster.check_bootstrapped()?;
        let Some(region) = self.cluster.regions.get(id).cloned() else {
            return Err(Error::invalid(format!("region {id} not found")));
        };

        let done = Ok(Response { value: (), after: LogPosition::default() });
        let running = self.state.operators().get(id).map(|operator| operator.cause);
        let counts = self.state.scatter_group(group).clone();
        let view = self.view();
        if running == Some(Cause::Scatter) || view.stores().count() < 2 {
            return done;
        }

        let fit = view.fit(&region);
        let is_ready = |peer: &types::Peer| match peer.role {
            PeerRole::Voter => view.health.is_healthy(&region, peer),
            _ => !region.is_joint() && fit.role(peer.store_id) == Some(RuleRole::Learner),
        };
        if running.is_some() {
            return Err(Error::Busy { reason: "the region already has an operator" });
        }
        if !view.is_schedulable(&region) || !region.region.peers.iter().all(is_ready) {
            return Err(Error::Busy { reason: "not all replicas of the region are healthy" });
        }
        if !self.has_capacity_for(Class::Scatter) {
            return Err(Error::Busy { reason: "too many regions are being scattered" });
        }

        let (placed, leader) = choose_stores(&view, &region, &counts);
        let stores = placed.region.peers.iter().map(|peer| peer.store_id);
        let moves_peers = stores.clone().any(|store| region.region.peer_on(store).is_none());
        // Moving peers would hold up the repair. With a surplus voter, no new peer gets a slot, so
        // the region would only seem to be in the best place.
        let voters = region.voter_stores().count();
        if voters > fit.policy.voters || (moves_peers && voters < fit.policy.voters) {
            return Err(Error::Busy { reason: "the region has the wrong number of replicas" });
        }
        if moves_peers && !view.is_stable(&region, &fit, StoreId::default()) {
            return Err(Error::Busy { reason: "the region must first move to other stores" });
        }

        let stays = !moves_peers && leader.is_none_or(|leader| region.is_led_by(leader));
        let change = Change::Relocate {
            stores: placed.voter_stores().collect(),
            learners: placed.learner_stores().collect(),
            leader,
        };
        let cause = Cause::Scatter;
        let priority = Priority::Normal;
        let plan = Plan { region: id, desc: "scatter-region", cause, priority, change };
        if !stays && !self.start_operator(&plan) {
            return Err(Error::Busy { reason: "the region cannot be moved yet" });
        }

        // Count the placement even if the region stays, so that later regions go elsewhere.
        if !mutant!("scatter_ignores_earlier_placements") {
            let counts = self.state.scatter_group(group);
            for store in stores {
                *counts.peers.entry(store).or_default() += 1;
            }
            if let Some(store) = leader {
                *counts.leaders.entry(store).or_default() += 1;
            }
        }
        done
    }
}

/// Returns the region on its new stores, and the store for its leader. A peer moves only to a
/// less used store, and only if the move does not reduce the region's isolation.
fn choose_stores(
    view: &ClusterView<'_>,
    region: &RegionInfo,
    group: &Group,
) -> (RegionInfo, Option<StoreId>) {
    let count = |counts: &BTreeMap<StoreId, u64>, store| counts.get(&store).copied().unwrap_or(0);
    // Momentary limits would skew the choice. The operator waits for its turn instead.
    let targets: Vec<StoreId> = view.stores().filter(|&store| view.is_target_soon(store)).collect();

    // Move the peers off the most used stores first.
    let mut placed = region.clone();
    placed.region.peers.sort_by_key(|peer| Reverse(count(&group.peers, peer.store_id)));
    for index in 0..placed.region.peers.len() {
        let from = placed.region.peers[index].store_id;
        let fit = view.fit(&placed);
        let to = targets
            .iter()
            .copied()
            .filter(|&to| count(&group.peers, to) < count(&group.peers, from))
            .filter(|&to| {
                view.has_spare_room(to, region) && view.can_replace(&placed, &fit, from, to)
            })
            .min_by_key(|&to| (count(&group.peers, to), view.fill(to, 0)));
        placed.region.peers[index].store_id = to.unwrap_or(from);
    }
    if view.fit(region).is_settled(region)
        && !can_relocate_safely(view, region, &placed.voter_stores().collect::<Vec<_>>())
    {
        placed = region.clone();
    }

    let can_lead = |&store: &StoreId| {
        view.filter_leader_target(store).is_none() && view.may_lead(&placed, store)
    };
    let leader = placed.voter_stores().filter(can_lead).min_by_key(|&store| {
        (count(&group.leaders, store), !region.is_led_by(store), view.load(store).leaders)
    });
    (placed, leader)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unused_groups_are_dropped() {
        let mut groups = Groups::default();
        let at = |ms: usize| Duration::from_millis(ms as u64);
        groups.get("kept", at(0)).peers.insert(StoreId(1), 1);
        for number in 1..3 * GROUPS_MAX {
            groups.get(&number.to_string(), at(number));
            assert_eq!(groups.get("kept", at(number)).peers.len(), 1);
        }
        assert_eq!(groups.0.len(), GROUPS_MAX);
        assert!(groups.get("kept", at(3 * GROUPS_MAX) + GROUP_TTL).peers.is_empty());
    }
}

//! Checks the operators and the final placement of a labelled cluster against its rules.

use scheduler::{FilterReason, OperatorInfo, RegionInfo, Step, testing};
use types::{Peer, PeerRole, StoreId};

use super::{
    cluster::Cluster,
    group::Group,
    policy::{Policy, moved},
};
use crate::counts::count;

impl Cluster {
    /// Checks every state that a new operator takes its region through.
    pub(super) fn check_plan(&self, operator: &OperatorInfo) {
        let known = self.scheduler().get_region_by_id(operator.region).unwrap().value;
        let Some(info) = known.filter(|_| operator.desc != "leave-joint-state") else { return };
        let Some(policy) = self.policy(&info.region.range) else { return };
        let context = || self.describe_operator(operator);

        let mut peers = info.region.peers.clone();
        let voting = policy.voting();
        // Meeting a rule comes before an isolation that no level requires.
        let was_met = policy.fit(&peers).is_some();
        let is_binding = was_met || !operator.kinds.contains(&"replica");
        let is_worse =
            |peers: &[Peer]| is_binding && !voting.is_no_worse(peers, &info.region.peers);
        let is_failing = |peer: &&Peer| {
            let down = info.down_peers.iter().map(|(down, _)| down);
            down.chain(&info.pending_peers).any(|other| other.id == peer.id)
                || !self.seems_healthy(peer.store_id)
        };

        let mut target = None;
        for step in &operator.steps {
            if let Some(store) = apply(step, &mut peers) {
                let is_allowed = (0..policy.slots.len()).any(|slot| policy.matches(slot, store));
                assert!(is_allowed, "{step:?} violates the constraints: {}", context());
                target = Some(store);
            }
            if !is_worse(&peers) {
                continue;
            }

            // A repair may settle for less if it has no choice. With several failing peers, the
            // old placement is no measure for the repair of one.
            let failing = info.region.peers.iter().filter(is_failing).count();
            assert!(failing > 0, "{step:?} breaks a rule or lowers isolation: {}", context());
            let Some(target) = target.filter(|_| failing == 1) else { continue };
            let mut free = self.sites.keys().filter(|&&id| info.region.peer_on(id).is_none());
            let better =
                free.find(|&&id| self.seems_healthy(id) && !is_worse(&moved(&peers, target, id)));
            assert!(better.is_none(), "repair should have used {better:?}: {}", context());
        }

        // A learner that becomes a voter leaves its slot empty until the operator's last steps.
        let is_kept = policy.is_no_worse(&peers, &info.region.peers)
            || info.region.peers.iter().any(|peer| is_failing(&peer));
        assert!(is_kept, "learners end up worse placed: {}", context());
    }

    /// Asserts that each region of an idle cluster is placed as well as the stores allow.
    pub(super) fn check_placement(&self) {
        let mut targets = self.in_service();
        targets.retain(|&store| !self.is_sick(store));
        for Group { info, .. } in self.groups.values() {
            let Some(policy) = self.policy(&info.region.range) else { continue };
            let peers = &info.region.peers;
            let context = || self.describe(info);
            let is_reported = self.scheduler().misplacement(info).is_some();
            if !self.is_met(&policy, peers) {
                count("policies_unsatisfiable");
                let found = policy.find(&targets, |_| true);
                assert!(found.is_none(), "rules are unmet, but {found:?} meets them{}", context());
                assert!(is_reported, "unmet rules are not reported{}", context());
                continue;
            }

            count("policies_met");
            let (overlap, stores) = policy.fit(peers).unwrap();
            if policy.depends_on_one_machine(&stores) {
                let found = policy.find(&targets, |other| {
                    !policy.depends_on_one_machine(other)
                        && policy.overlap(other) < Some(overlap)
                        && (other.len() < stores.len() || policy.can_reach(peers, other))
                });
                assert!(found.is_none(), "quorum needs one machine, unlike {found:?}{}", context());
            }

            let rank = |store| policy.leader_rank(peers, store).unwrap_or(usize::MAX);
            let leader_rank = rank(info.leader.unwrap().store_id);
            let preferred: Vec<_> = stores.iter().filter(|&&id| rank(id) < leader_rank).collect();
            for &&store in &preferred {
                count("preferred_leaders_unfit");
                let is_unfit = self.is_sick(store) || self.evicted == Some(store);
                assert!(is_unfit, "store {store} should lead{}", context());
            }
            if stores.iter().all(|&store| self.seems_healthy(store)) {
                assert_eq!(is_reported, !preferred.is_empty(), "wrong misplacement{}", context());
            }
        }
    }

    /// Returns whether the rules allow the peers of `source` to join those of `target`.
    pub(super) fn may_align(&self, source: &Group, target: &Group) -> bool {
        let Some(policy) = self.policy(&source.info.region.range) else { return true };
        let [from, to] = [source.peers(), target.peers()];
        self.is_met(&policy, from)
            && self.is_met(&policy, to)
            && !from.iter().chain(to).any(|peer| self.is_sick(peer.store_id))
            && policy.is_no_worse(to, from)
            && policy.can_reach(from, &policy.fit(to).unwrap().1)
    }

    /// Returns whether the rules allow a balancer to move a peer.
    pub(super) fn may_move(&self, group: &Group, from: StoreId, to: StoreId) -> bool {
        let Some(policy) = self.policy(&group.info.region.range) else { return true };
        let peers = group.peers();
        let after = moved(peers, from, to);
        let strands_leader = self.evicted == Some(to) && policy.leader_rank(&after, to) == Some(0);
        self.is_met(&policy, peers) && policy.is_no_worse(&after, peers) && !strands_leader
    }

    /// Returns whether the rules allow a balancer to make `store` the leader.
    pub(super) fn may_lead(&self, group: &Group, store: StoreId) -> bool {
        let Some(policy) = self.policy(&group.info.region.range) else { return true };
        let rank = |store| policy.leader_rank(group.peers(), store);
        self.evicted != Some(store)
            && self.is_met(&policy, group.peers())
            && rank(store) == group.peers().iter().filter_map(|peer| rank(peer.store_id)).min()
    }

    pub(super) fn describe_operator(&self, operator: &OperatorInfo) -> String {
        let known = self.scheduler().get_region_by_id(operator.region).unwrap().value;
        format!("{operator:?}{}", known.map(|info| self.describe(&info)).unwrap_or_default())
    }

    /// Describes a region with its rules and all stores, for a failure message.
    pub(super) fn describe(&self, info: &RegionInfo) -> String {
        let scheduler = self.scheduler();
        let RegionInfo { region, leader, pending_peers, down_peers, .. } = info;
        let mut text = format!("\n{region:?}, leader {leader:?}");
        text += &format!("\npending {pending_peers:?}, down {down_peers:?}");
        text += &format!(
            "\nat {:?}: {:?}, {:?}",
            self.now,
            self.sickness,
            scheduler.misplacement(info)
        );
        text += &format!("\n{:?}, {:?}", self.config.location_labels, self.config.isolation_level);
        for (_, rule) in scheduler.rules_at(&region.range.start) {
            text += &format!("\n{} of {:?}", rule.count, rule.selector);
        }
        for (&id, site) in &self.sites {
            text += &format!("\nstore {id}: {site:?} {:?}", testing::filter_reasons(scheduler, id));
        }
        text
    }

    fn is_met(&self, policy: &Policy<'_>, peers: &[Peer]) -> bool {
        peers.len() == policy.slots.len()
            && peers.iter().all(|peer| self.is_in_service(peer.store_id))
            && policy.fit(peers).is_some()
    }

    /// Returns whether the heartbeats that reached the scheduler show a healthy store with room.
    fn seems_healthy(&self, store: StoreId) -> bool {
        let [reason, ..] = testing::filter_reasons(self.scheduler(), store);
        matches!(reason, None | Some(FilterReason::Limit | FilterReason::Pending))
            && (self.evicted == Some(store) || !self.scheduler().is_evicted(store))
    }
}

/// Applies a step to `peers`. Returns the store whose peer it adds or promotes.
fn apply(step: &Step, peers: &mut Vec<Peer>) -> Option<StoreId> {
    let mut set = |peer: Peer, role: Option<PeerRole>| {
        peers.retain(|other| other.id != peer.id);
        peers.extend(role.map(|role| Peer { role, ..peer }));
    };
    match *step {
        Step::RemovePeer { peer } => set(peer, None),
        Step::DemoteVoter { peer } | Step::EnterJoint { demote: peer, .. } => {
            set(peer, Some(PeerRole::Learner));
        }
        _ => {}
    }
    let (peer, role) = match *step {
        Step::AddLearner { peer } => (peer, PeerRole::Learner),
        Step::PromoteLearner { peer } | Step::EnterJoint { promote: peer, .. } => {
            (peer, PeerRole::Voter)
        }
        _ => return None,
    };
    set(peer, Some(role));
    Some(peer.store_id)
}

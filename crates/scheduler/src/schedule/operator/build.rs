//! Builds the operator steps for a planned change.
//!
//! Leadership is transferred before the leader's peer is removed. A new peer is promoted only after
//! it has caught up, and the old peer is removed only after that promotion. The
//! [`Direct`](ChangeStyle::Direct) style is an exception, since it does not use learners.

use std::{cmp::Reverse, collections::BTreeSet};

use types::{
    Peer, PeerId, PeerRole, StoreId,
    marks::{mutant, sometimes},
};

use super::{Change, Plan, step::Step};
use crate::{
    LogPosition, RegionInfo,
    cluster::{RegionTree, is_joint},
    schedule::{config::ChangeStyle, fit::Fit, view::ClusterView},
    stores::Liveness,
};

/// The number of dead ends after which the search for a safe order of moves gives up.
const DEAD_ENDS_MAX: usize = 64;

/// The steps of an operator that has not started yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Draft {
    pub(crate) steps: Vec<Step>,
    /// The log must be durable up to this position before the steps are sent, because they may
    /// contain a newly allocated peer ID.
    pub(crate) depends_on: LogPosition,
}

impl Plan {
    /// Returns the stores on which the plan creates a peer.
    pub(crate) fn new_stores(&self, region: &RegionInfo, regions: &RegionTree) -> Vec<StoreId> {
        let mut stores = match &self.change {
            Change::Add { store }
            | Change::AddLearner { store }
            | Change::Demote { successor: Some(store), .. }
            | Change::Replace { to: store, .. } => vec![*store],
            Change::Relocate { stores, learners, .. } => [&stores[..], learners].concat(),
            Change::Merge { target } => {
                regions.get(*target).into_iter().flat_map(|it| stores_of(it)).collect()
            }
            _ => Vec::new(),
        };
        stores.retain(|&store| region.region.peer_on(store).is_none());
        stores
    }
}

/// Builds the steps for a plan. The peers that the plan creates get consecutive IDs, starting at
/// `new_peer_id`. Returns `None` if the change does not apply to the region's current state.
pub(crate) fn build(
    plan: &Plan,
    region: &RegionInfo,
    view: &ClusterView<'_>,
    new_peer_id: PeerId,
) -> Option<Vec<Step>> {
    let peer_on = |store| region.region.peer_on(store).copied();
    let style = view.config.change_style;
    if region.is_joint() && !matches!(plan.change, Change::LeaveJoint) {
        return None;
    }

    match plan.change {
        Change::Add { store } => {
            let peer = new_peer(region, store, new_peer_id)?;
            Some(match style {
                ChangeStyle::Direct => vec![Step::AddPeer { peer }],
                ChangeStyle::Joint | ChangeStyle::OneByOne => {
                    vec![Step::AddLearner { peer }, Step::PromoteLearner { peer }]
                }
            })
        }
        Change::Promote { store } => {
            let peer = peer_on(store).filter(|peer| peer.role == PeerRole::Learner)?;
            Some(vec![Step::PromoteLearner { peer }])
        }
        Change::AddLearner { store } => {
            Some(vec![Step::AddLearner { peer: new_peer(region, store, new_peer_id)? }])
        }
        Change::Remove { store } => remove(region, view, store),
        Change::Demote { store, successor } => {
            peer_on(store).filter(|peer| peer.role == PeerRole::Voter)?;
            Some(keep_as_learner(match successor {
                Some(to) => replace(region, view, store, to, new_peer_id)?,
                None => remove(region, view, store)?,
            }))
        }
        Change::Replace { from, to } => replace(region, view, from, to, new_peer_id),
        Change::TransferLeader { to } => {
            let from = region.leader?.store_id;
            let voter = peer_on(to).filter(|peer| peer.role != PeerRole::Learner);
            (voter.is_some() && from != to).then(|| vec![Step::TransferLeader { from, to }])
        }
        Change::LeaveJoint => leave_joint(region, view),
        Change::Split { ref keys } => {
            let inside = |key: &types::Bytes| {
                region.region.range.contains(key) && region.region.range.start != key
            };
            let in_order = keys.windows(2).all(|pair| pair[0] < pair[1]);
            (in_order && keys.iter().all(inside)).then(|| vec![Step::Split { keys: keys.clone() }])
        }
        Change::Relocate { ref stores, ref learners, leader } => {
            let steps = relocate(region, view, stores, learners, leader, new_peer_id)?;
            (!steps.is_empty()).then_some(steps)
        }
        Change::Merge { target } => {
            let target = view.regions.get(target)?;
            let (left, right) = region.in_key_order_with(target)?;
            let voters: Vec<StoreId> = target.voter_stores().collect();
            let learners: Vec<StoreId> = target.learner_stores().collect();
            let mut steps = relocate(region, view, &voters, &learners, None, new_peer_id)?;
            let boundary = right.region.range.start.clone();
            steps.push(Step::Merge { left: left.region.id, right: right.region.id, boundary });
            Some(steps)
        }
    }
}

/// Returns the moves, as source and target stores, that put the peers of `region` on the stores of
/// `other`. Returns `None` if the two regions have different numbers of peers.
pub(crate) fn peer_moves(
    region: &RegionInfo,
    other: &RegionInfo,
) -> Option<Vec<(StoreId, StoreId)>> {
    let sources = stores_of(region).filter(|&store| other.region.peer_on(store).is_none());
    let targets = stores_of(other).filter(|&store| region.region.peer_on(store).is_none());
    (region.region.peers.len() == other.region.peers.len()).then(|| sources.zip(targets).collect())
}

/// Returns the existing voter that takes over when the leader's peer moves between two stores. The
/// new voter must catch up first, so it is chosen only if it is fitter or has a better role.
pub(crate) fn next_leader(
    view: &ClusterView<'_>,
    region: &RegionInfo,
    from: StoreId,
    to: StoreId,
) -> Option<StoreId> {
    let is_unfit = |store| view.health.is_unfit_to_lead(store);
    let after = with_voter_moved(region, from, Peer { store_id: to, ..Peer::default() });
    let best = view.best_leader(&after, to);
    best.filter(|&next| is_unfit(to) || (!is_unfit(next) && view.may_lead(&after, next)))
}

/// Returns the region after the voter `new` has replaced the peer on store `from`.
fn with_voter_moved(region: &RegionInfo, from: StoreId, new: Peer) -> RegionInfo {
    let mut moved = region.clone();
    moved.region.peers.retain(|peer| peer.store_id != from && peer.store_id != new.store_id);
    moved.region.peers.push(Peer { role: PeerRole::Voter, ..new });
    moved
}

/// Builds the steps that remove the peer on `store`.
fn remove(region: &RegionInfo, view: &ClusterView<'_>, store: StoreId) -> Option<Vec<Step>> {
    let peer = *region.region.peer_on(store)?;
    let mut steps = Vec::new();
    if region.is_led_by(store) && !mutant!("leaders_are_removed") {
        let to = view.best_leader(region, store)?;
        steps.push(Step::TransferLeader { from: store, to });
    }
    steps.push(Step::RemovePeer { peer });
    Some(steps)
}

/// Changes steps that remove a voter, so that it stays as a learner.
fn keep_as_learner(steps: Vec<Step>) -> Vec<Step> {
    let is_demoted = steps.iter().any(|step| matches!(step, Step::EnterJoint { .. }));
    let keep = |step| match step {
        Step::RemovePeer { peer } => (!is_demoted).then_some(Step::DemoteVoter { peer }),
        step => Some(step),
    };
    steps.into_iter().filter_map(keep).collect()
}

fn stores_of(region: &RegionInfo) -> impl Iterator<Item = StoreId> {
    region.region.peers.iter().map(|peer| peer.store_id)
}

/// Builds the steps that leave a joint configuration. A leader that would be demoted transfers its
/// leadership first.
fn leave_joint(region: &RegionInfo, view: &ClusterView<'_>) -> Option<Vec<Step>> {
    let mut steps = Vec::new();
    let is_demoting_leader =
        |peer: &&Peer| peer.role == PeerRole::DemotingVoter && region.is_led_by(peer.store_id);
    if let Some(leader) = region.region.peers.iter().find(is_demoting_leader) {
        sometimes!("the leader is a demoting voter in a joint configuration");
        let to = view.best_leader(region, leader.store_id)?;
        steps.push(Step::TransferLeader { from: leader.store_id, to });
    }

    let peers = region.region.peers.iter().filter(|peer| is_joint(peer.role)).count();
    steps.push(Step::LeaveJoint { peers: peers as u64 });
    Some(steps)
}

/// Builds the steps that replace voters one after another, then learners, and then the leader.
fn relocate(
    region: &RegionInfo,
    view: &ClusterView<'_>,
    voters: &[StoreId],
    learners: &[StoreId],
    leader: Option<StoreId>,
    first_peer_id: PeerId,
) -> Option<Vec<Step>> {
    let distinct: BTreeSet<_> = voters.iter().chain(learners).collect();
    if voters.len() != region.voter_stores().count()
        || distinct.len() != voters.len() + learners.len()
    {
        return None;
    }

    // The region as it will be after the steps so far.
    let mut region = region.clone();
    let mut ids = (first_peer_id.0..=u64::MAX).map(PeerId);
    let mut steps = Vec::new();

    let moves = order_moves(view, &region, voters, Some(&voter_fit(view, &region)), &mut 0)
        .or_else(|| order_moves(view, &region, voters, None, &mut 0))?;
    for (from, to) in moves {
        let old = *region.region.peer_on(from)?;
        let new =
            region.region.peer_on(to).copied().or_else(|| new_peer(&region, to, ids.next()?))?;
        let mut replacement = replace(&region, view, from, to, new.id)?;
        region = with_voter_moved(&region, from, new);
        if learners.contains(&from) {
            replacement = keep_as_learner(replacement);
            region.region.peers.push(Peer { role: PeerRole::Learner, ..old });
        }

        for step in &replacement {
            if let Step::TransferLeader { to, .. } = step {
                region.leader = region.region.peer_on(*to).copied();
            }
        }
        steps.extend(replacement);
    }

    for &store in learners.iter().filter(|&&store| region.region.peer_on(store).is_none()) {
        steps.push(Step::AddLearner { peer: new_peer(&region, store, ids.next()?)? });
    }
    for store in region.learner_stores().filter(|store| !learners.contains(store)) {
        steps.extend(remove(&region, view, store)?);
    }

    if let Some(to) = leader.filter(|&to| !region.is_led_by(to)) {
        region.region.peer_on(to)?;
        steps.push(Step::TransferLeader { from: region.leader?.store_id, to });
    }
    Some(steps)
}

/// Returns whether the voters can move to `voters` one by one, without ever breaking a rule or losing
/// isolation. A zone can fail between two moves.
pub(crate) fn can_relocate_safely(
    view: &ClusterView<'_>,
    region: &RegionInfo,
    voters: &[StoreId],
) -> bool {
    order_moves(view, region, voters, Some(&voter_fit(view, region)), &mut 0).is_some()
}

/// Returns the moves that lead to `voters`, the safest first. No move leaves a worse fit than `floor`.
/// If possible, the leader's peer moves last, so that leadership is transferred only once.
fn order_moves(
    view: &ClusterView<'_>,
    region: &RegionInfo,
    voters: &[StoreId],
    floor: Option<&Fit<'_>>,
    dead_ends: &mut usize,
) -> Option<Vec<(StoreId, StoreId)>> {
    if region.voter_stores().all(|store| voters.contains(&store)) {
        return Some(Vec::new());
    }

    let mut options = Vec::new();
    for from in region.voter_stores().filter(|store| !voters.contains(store)) {
        for &to in voters.iter().filter(|&&to| region.voter_stores().all(|store| store != to)) {
            let after = with_voter_moved(region, from, Peer { store_id: to, ..Peer::default() });
            let fit = voter_fit(view, &after);
            if floor.is_none_or(|floor| fit.keeps_rules_of(floor) && fit.overlap <= floor.overlap) {
                let overlap = fit.policy.rules[0].domains.overlap(after.voter_stores(), None);
                let rank = (overlap, Reverse(fit.quality()), fit.overlap, region.is_led_by(from));
                options.push((rank, (from, to), after));
            }
        }
    }
    options.sort_by_key(|(rank, ..)| *rank);

    for (_, first, after) in options {
        if let Some(mut moves) = order_moves(view, &after, voters, floor, dead_ends) {
            moves.insert(0, first);
            return Some(moves);
        }
        *dead_ends += 1;
        if *dead_ends > DEAD_ENDS_MAX {
            break;
        }
    }
    None
}

fn voter_fit<'a>(view: &ClusterView<'a>, region: &RegionInfo) -> Fit<'a> {
    let mut voting = region.clone();
    voting.region.peers.retain(|peer| peer.role != PeerRole::Learner);
    view.fit(&voting)
}

/// Builds the steps that move the peer on store `from` to store `to`.
fn replace(
    region: &RegionInfo,
    view: &ClusterView<'_>,
    from: StoreId,
    to: StoreId,
    new_peer_id: PeerId,
) -> Option<Vec<Step>> {
    let old = region.region.peer_on(from).copied()?;
    if old.role == PeerRole::Learner {
        let peer = new_peer(region, to, new_peer_id)?;
        return Some(vec![Step::AddLearner { peer }, Step::RemovePeer { peer: old }]);
    }

    // Add the new peer, unless the target store already has a learner.
    let mut steps = Vec::new();
    let style = view.config.change_style;
    let promote = match region.region.peer_on(to) {
        Some(learner) if learner.role == PeerRole::Learner => *learner,
        Some(_) => return None,
        None => {
            let peer = new_peer(region, to, new_peer_id)?;
            steps.push(match style {
                ChangeStyle::Direct => Step::AddPeer { peer },
                ChangeStyle::Joint | ChangeStyle::OneByOne => Step::AddLearner { peer },
            });
            peer
        }
    };

    let is_leader = region.is_led_by(from) && !mutant!("leaders_are_removed");
    let next_leader = next_leader(view, region, from, to);
    let transfer = |to| Step::TransferLeader { from, to };
    let is_source_down =
        view.health.is_lost(region, &old) || view.health.liveness(from) != Liveness::Serving;
    let remove = Step::RemovePeer { peer: old };

    match style {
        ChangeStyle::Joint => {
            if is_leader && let Some(next_leader) = next_leader {
                steps.push(transfer(next_leader));
            }
            steps.push(Step::EnterJoint { promote, demote: old });
            // Without another healthy voter, the new peer takes over in the joint configuration.
            if is_leader && next_leader.is_none() {
                steps.push(transfer(to));
            }
            steps.push(Step::LeaveJoint { peers: 2 });
            steps.push(remove);
        }
        ChangeStyle::OneByOne => {
            steps.push(Step::PromoteLearner { peer: promote });
            if is_leader {
                steps.push(transfer(next_leader.unwrap_or(to)));
            }
            steps.push(remove);
        }
        // Remove the down voter first. If the new voter were added first, the down voter and the
        // empty new voter together could cost the region its quorum.
        ChangeStyle::Direct if is_source_down => steps.insert(0, remove),
        ChangeStyle::Direct => {
            if is_leader {
                steps.push(transfer(next_leader.unwrap_or(to)));
            }
            steps.push(remove);
        }
    }

    if mutant!("move_removes_peer_before_adding") {
        let index = steps.iter().position(|step| matches!(step, Step::RemovePeer { .. }))?;
        let remove = steps.remove(index);
        let transfer = next_leader.filter(|_| is_leader).map(transfer);
        steps = transfer.into_iter().chain([remove, Step::AddLearner { peer: promote }]).collect();
        steps.push(Step::PromoteLearner { peer: promote });
    }
    Some(steps)
}

/// Returns a new voter peer on `store`, or `None` if the region already has a peer there.
fn new_peer(region: &RegionInfo, store: StoreId, id: PeerId) -> Option<Peer> {
    let role = PeerRole::Voter;
    region.region.peer_on(store).is_none().then_some(Peer { id, store_id: store, role })
}

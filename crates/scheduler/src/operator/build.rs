//! Builds the operator steps for a planned change.
//!
//! Leadership is transferred before the leader's peer is removed. A new peer is promoted only after
//! it has caught up, and the old peer is removed only after that promotion. The
//! [`Direct`](ChangeStyle::Direct) style is an exception, since it does not use learners.

use types::{
    Peer, PeerId, PeerRole, StoreId,
    marks::{mutant, sometimes},
};

use super::{Change, Plan, Step};
use crate::{
    LogPosition,
    cluster::{ClusterView, Liveness, RegionInfo, RegionTree, is_joint},
    config::ChangeStyle,
};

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
            Change::Add { store } | Change::Replace { to: store, .. } => vec![*store],
            Change::Relocate { stores, .. } => stores.clone(),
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
        Change::Remove { store } => {
            let peer = peer_on(store)?;
            let mut steps = Vec::new();
            if region.is_led_by(store) && !mutant!("leaders_are_removed") {
                let to = view.best_leader(region, store)?;
                steps.push(Step::TransferLeader { from: store, to });
            }
            steps.push(Step::RemovePeer { peer });
            Some(steps)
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
        Change::Relocate { ref stores, leader } => {
            let steps = relocate(region, view, moves_to(region, stores)?, leader, new_peer_id)?;
            (!steps.is_empty()).then_some(steps)
        }
        Change::Merge { target } => {
            let target = view.regions.get(target)?;
            let (left, right) = region.in_key_order_with(target)?;
            let mut steps = relocate(region, view, peer_moves(region, target)?, None, new_peer_id)?;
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
    moves_to(region, &stores_of(other).collect::<Vec<_>>())
}

fn moves_to(region: &RegionInfo, stores: &[StoreId]) -> Option<Vec<(StoreId, StoreId)>> {
    let mut sources: Vec<StoreId> =
        stores_of(region).filter(|store| !stores.contains(store)).collect();
    let targets = stores.iter().copied().filter(|&store| region.region.peer_on(store).is_none());
    // Move the leader's peer last, so that leadership is transferred only once.
    sources.sort_by_key(|&store| region.is_led_by(store));
    let is_complete =
        stores.len() == region.region.peers.len() && sources.len() == targets.clone().count();
    is_complete.then(|| sources.into_iter().zip(targets).collect())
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

/// Builds the steps that replace voters one after another, and then transfer leadership.
fn relocate(
    region: &RegionInfo,
    view: &ClusterView<'_>,
    moves: Vec<(StoreId, StoreId)>,
    leader: Option<StoreId>,
    first_peer_id: PeerId,
) -> Option<Vec<Step>> {
    // The region as it will be after the steps so far.
    let mut region = region.clone();
    let mut steps = Vec::new();

    for ((from, to), id) in moves.into_iter().zip(first_peer_id.0..) {
        let peer = new_peer(&region, to, PeerId(id))?;
        let replacement = replace(&region, view, from, to, peer.id)?;
        region.region.peers.retain(|peer| peer.store_id != from);
        region.region.peers.push(peer);
        for step in &replacement {
            if let Step::TransferLeader { to, .. } = step {
                region.leader = region.region.peer_on(*to).copied();
            }
        }
        steps.extend(replacement);
    }

    if let Some(to) = leader.filter(|&to| !region.is_led_by(to)) {
        region.region.peer_on(to)?;
        steps.push(Step::TransferLeader { from: region.leader?.store_id, to });
    }
    Some(steps)
}

/// Builds the steps that move the voter on store `from` to store `to`.
fn replace(
    region: &RegionInfo,
    view: &ClusterView<'_>,
    from: StoreId,
    to: StoreId,
    new_peer_id: PeerId,
) -> Option<Vec<Step>> {
    let old = region.region.peer_on(from).copied()?;
    if from == to || old.role != PeerRole::Voter {
        return None;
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
    // Prefer an existing voter as the transferee, because the new voter cannot take over until it
    // has caught up. Wait for the new voter if only it is fit to lead.
    let is_unfit = |store| view.health.is_unfit_to_lead(store);
    let next_leader =
        view.best_leader(region, from).filter(|&next| !is_unfit(next) || is_unfit(to));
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

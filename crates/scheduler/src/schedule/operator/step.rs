//! Operator steps, with their completion checks, preconditions and instructions.
//!
//! Completion is determined from the region heartbeat alone, so it does not matter which request
//! made the change or how often the step was sent. As in TiKV, `conf_ver` increases by one for each
//! peer that a conf change affects. If `conf_ver` has increased by more than the operator's own
//! steps account for, the region was changed concurrently.

use std::fmt;

use types::{
    Bytes, Peer, PeerRole, RegionEpoch, RegionId, StoreId,
    marks::{mutant, sometimes},
};

use super::{Instruction, PeerChangeKind, peer_by_id};
use crate::{
    RegionInfo, StoreState,
    cluster::is_joint,
    stores::{Health, Liveness, is_pending},
};

/// A single step of an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Adds a learner and waits for it to catch up.
    AddLearner {
        /// The new peer.
        peer: Peer,
    },
    /// Adds a voter directly and waits for it to catch up.
    AddPeer {
        /// The new peer.
        peer: Peer,
    },
    /// Promotes a learner that has caught up.
    PromoteLearner {
        /// The learner to promote.
        peer: Peer,
    },
    /// Turns a voter into a learner.
    DemoteVoter {
        /// The voter to demote.
        peer: Peer,
    },
    /// Removes a peer.
    RemovePeer {
        /// The peer to remove.
        peer: Peer,
    },
    /// Transfers leadership to another store.
    TransferLeader {
        /// The store of the current leader.
        from: StoreId,
        /// The store of the transferee.
        to: StoreId,
    },
    /// Enters a joint configuration that promotes a caught-up learner and demotes a voter.
    EnterJoint {
        /// The learner to promote.
        promote: Peer,
        /// The voter to demote.
        demote: Peer,
    },
    /// Leaves the joint configuration.
    LeaveJoint {
        /// The number of peers whose role changes.
        peers: u64,
    },
    /// Splits the region.
    Split {
        /// The split keys. If empty, the region is split in half.
        keys: Vec<Bytes>,
    },
    /// Merges two adjacent regions whose peers are on the same stores. It is the last step of both
    /// regions' operators.
    Merge {
        /// The region that survives.
        left: RegionId,
        /// The region that disappears.
        right: RegionId,
        /// The key at which the right region starts.
        boundary: Bytes,
    },
}

/// The result of checking a step's preconditions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Precondition {
    Met,
    /// The step is not safe yet, but may become safe later.
    Wait,
    /// The step cannot succeed, for the given reason.
    Failed(&'static str),
}

impl Step {
    /// Returns whether the step is a conf change.
    pub(super) fn changes_peers(&self) -> bool {
        !matches!(self, Step::TransferLeader { .. } | Step::Split { .. } | Step::Merge { .. })
    }

    /// Returns whether the heartbeat shows the step as finished. `initial_epoch` is the region
    /// epoch when the operator started.
    pub(super) fn is_finished(&self, region: &RegionInfo, initial_epoch: RegionEpoch) -> bool {
        let role = |peer: &Peer| peer_by_id(region, peer.id).map(|peer| peer.role);
        match self {
            Step::AddLearner { peer } => match role(peer) {
                None => false,
                Some(PeerRole::Learner) => !is_pending(region, peer),
                Some(_) => true,
            },
            Step::AddPeer { peer } => role(peer).is_some() && !is_pending(region, peer),
            Step::PromoteLearner { peer } => role(peer) == Some(PeerRole::Voter),
            Step::DemoteVoter { peer } => role(peer) == Some(PeerRole::Learner),
            Step::RemovePeer { peer } => role(peer).is_none(),
            Step::TransferLeader { to, .. } => region.is_led_by(*to),
            Step::EnterJoint { promote, demote } => {
                matches!(role(promote), Some(PeerRole::Voter | PeerRole::IncomingVoter))
                    && !matches!(role(demote), Some(PeerRole::Voter | PeerRole::IncomingVoter))
            }
            Step::LeaveJoint { .. } => !region.is_joint(),
            Step::Split { .. } => region.region.epoch.version > initial_epoch.version,
            Step::Merge { left, boundary, .. } => {
                region.region.id == *left && region.region.range.contains(boundary)
            }
        }
    }

    /// Returns the amount by which this step has increased the region's `conf_ver` so far.
    pub(super) fn conf_ver_changes(&self, region: &RegionInfo) -> u64 {
        let role = |peer: &Peer| peer_by_id(region, peer.id).map(|peer| peer.role);
        match self {
            Step::AddLearner { peer } | Step::AddPeer { peer } => u64::from(role(peer).is_some()),
            Step::PromoteLearner { peer } => {
                u64::from(!matches!(role(peer), None | Some(PeerRole::Learner)))
            }
            Step::DemoteVoter { peer } => u64::from(role(peer) == Some(PeerRole::Learner)),
            Step::RemovePeer { peer } => u64::from(role(peer).is_none()),
            Step::EnterJoint { promote, demote } => {
                u64::from(!matches!(role(promote), None | Some(PeerRole::Learner)))
                    + u64::from(role(demote) != Some(PeerRole::Voter))
            }
            Step::LeaveJoint { peers } if !region.is_joint() => *peers,
            Step::LeaveJoint { .. }
            | Step::TransferLeader { .. }
            | Step::Split { .. }
            | Step::Merge { .. } => 0,
        }
    }

    /// Checks whether the step can be sent safely, given the region's last heartbeat.
    pub(super) fn check_precondition(
        &self,
        region: &RegionInfo,
        health: &Health<'_>,
    ) -> Precondition {
        match self {
            Step::AddLearner { peer } => check_add_learner(region, health, peer),
            Step::AddPeer { peer } => check_add_voter(region, health, peer),
            Step::PromoteLearner { peer } => check_promote_learner(region, health, peer),
            Step::EnterJoint { promote, demote } => {
                check_enter_joint(region, health, promote, demote)
            }
            Step::LeaveJoint { .. } => check_leave_joint(region, health),
            Step::RemovePeer { peer } | Step::DemoteVoter { peer } => {
                check_remove_peer(region, health, peer)
            }
            Step::TransferLeader { to, .. } => check_transfer_leader(region, health, *to),
            Step::Split { .. } => Precondition::Met,
            Step::Merge { .. } => check_merge(region, health),
        }
    }

    /// Returns the instruction to send to the region leader. Returns `None` for a merge, whose
    /// instruction depends on both regions.
    pub(super) fn instruction(&self, region: &RegionInfo) -> Option<Instruction> {
        let change = Instruction::change;
        Some(match self {
            Step::AddLearner { peer } | Step::DemoteVoter { peer } => {
                Instruction::ChangePeer(change(PeerChangeKind::Learner, *peer))
            }
            Step::AddPeer { peer } | Step::PromoteLearner { peer } => {
                Instruction::ChangePeer(change(PeerChangeKind::Voter, *peer))
            }
            Step::RemovePeer { peer } => {
                Instruction::ChangePeer(change(PeerChangeKind::Remove, *peer))
            }
            Step::TransferLeader { to, .. } => Instruction::TransferLeader {
                to: *region
                    .region
                    .peer_on(*to)
                    .expect("the precondition check should have found the transferee"),
            },
            Step::EnterJoint { promote, demote } => Instruction::ChangePeers(vec![
                change(PeerChangeKind::Voter, *promote),
                change(PeerChangeKind::Learner, *demote),
            ]),
            Step::LeaveJoint { .. } => Instruction::ChangePeers(Vec::new()),
            Step::Split { keys } => Instruction::Split { keys: keys.clone() },
            Step::Merge { .. } => return None,
        })
    }
}

/// A new peer needs a serving store that has no peer of the region.
fn check_add_learner(region: &RegionInfo, health: &Health<'_>, peer: &Peer) -> Precondition {
    // A full store accepts no snapshot, so the operator would only hold the region until it expires.
    if health.is_full(peer.store_id) {
        return Precondition::Failed("the new peer's store is full");
    }

    if peer_by_id(region, peer.id).is_some() {
        // The peer exists and is catching up. Stop waiting if its store is down.
        return match health.liveness(peer.store_id) {
            Liveness::Down => Precondition::Failed("the new peer's store is down"),
            Liveness::Disconnected | Liveness::Serving => Precondition::Wait,
        };
    }

    if region.region.peer_on(peer.store_id).is_some() {
        return Precondition::Failed("the target store already has a peer of this region");
    }
    if !health.is_serving(peer.store_id) {
        return Precondition::Failed("the new peer's store is not serving");
    }
    Precondition::Met
}

/// A new voter also enlarges the quorum, which the existing voters must reach without it.
fn check_add_voter(region: &RegionInfo, health: &Health<'_>, peer: &Peer) -> Precondition {
    let precondition = check_add_learner(region, health, peer);
    if precondition != Precondition::Met {
        return precondition;
    }

    let mut resulting = region.region.clone();
    resulting.peers.push(Peer { role: PeerRole::Voter, ..*peer });
    if resulting.has_quorum(|voter| voter.id != peer.id && health.is_healthy(region, voter)) {
        Precondition::Met
    } else {
        Precondition::Wait
    }
}

fn check_promote_learner(region: &RegionInfo, health: &Health<'_>, peer: &Peer) -> Precondition {
    let Some(learner) = peer_by_id(region, peer.id) else {
        return Precondition::Failed("the learner no longer exists");
    };
    check_promotion(region, health, learner, voters(region).chain([learner]))
}

fn check_enter_joint(
    region: &RegionInfo,
    health: &Health<'_>,
    promote: &Peer,
    demote: &Peer,
) -> Precondition {
    let Some(learner) = peer_by_id(region, promote.id) else {
        return Precondition::Failed("the learner no longer exists");
    };
    if peer_by_id(region, demote.id).is_none_or(|voter| voter.role != PeerRole::Voter) {
        return Precondition::Failed("the peer to demote is no longer a voter");
    }

    let resulting_voters = voters(region).filter(|voter| voter.id != demote.id).chain([learner]);
    check_promotion(region, health, learner, resulting_voters)
}

/// The voters of the new configuration must include the leader and have a healthy quorum.
fn check_leave_joint(region: &RegionInfo, health: &Health<'_>) -> Precondition {
    let leader = region.leader.and_then(|leader| peer_by_id(region, leader.id));
    if leader.is_some_and(|leader| leader.role == PeerRole::DemotingVoter) {
        return Precondition::Failed("leaving the joint state would demote the leader");
    }

    let resulting_voters = voters(region).filter(|peer| peer.role != PeerRole::DemotingVoter);
    if health.has_quorum_with(region, resulting_voters) {
        Precondition::Met
    } else {
        Precondition::Wait
    }
}

/// The leader is never removed. Another voter is removed only if a healthy quorum remains.
fn check_remove_peer(region: &RegionInfo, health: &Health<'_>, peer: &Peer) -> Precondition {
    let Some(peer) = peer_by_id(region, peer.id) else { return Precondition::Wait };
    if region.is_led_by(peer.store_id) && !mutant!("leaders_are_removed") {
        return Precondition::Failed("the peer to remove is the leader");
    }
    if is_joint(peer.role) {
        return Precondition::Failed("the peer to remove is in a joint state");
    }

    if !health.may_keep_only(region, voters(region).filter(|voter| voter.id != peer.id)) {
        return Precondition::Failed("a replica is corrupt, and no intact voter would remain");
    }

    // Keep an intact copy until the corrupt voter is rebuilt or removed.
    let is_corrupt = |voter: &Peer| health.is_corrupt(region.region.id, voter.store_id);
    if health.is_healthy(region, peer) && voters(region).any(is_corrupt) {
        if peer.role != PeerRole::Learner {
            return Precondition::Failed("another replica of the region is corrupt");
        }
        let has_quorum = region.region.has_quorum(|voter| health.is_healthy(region, voter));
        if !health.is_offline(peer) || !has_quorum {
            // A lost voter is never rebuilt, and a waiting operator would block its replacement.
            if voters(region).any(|voter| is_corrupt(voter) && health.is_lost(region, voter)) {
                return Precondition::Failed("a corrupt replica must be replaced first");
            }
            return Precondition::Wait;
        }
    }

    let remaining = voters(region).filter(|voter| voter.id != peer.id);
    if peer.role == PeerRole::Learner
        || health.has_quorum_with(region, remaining)
        || mutant!("removals_ignore_the_majority")
    {
        Precondition::Met
    } else {
        sometimes!("a peer removal waits for a healthy quorum");
        Precondition::Wait
    }
}

/// The transferee must be a healthy voter. A lagging voter on a live store gets time to catch up.
fn check_transfer_leader(region: &RegionInfo, health: &Health<'_>, to: StoreId) -> Precondition {
    let can_lead = |peer: &&Peer| matches!(peer.role, PeerRole::Voter | PeerRole::IncomingVoter);
    let Some(voter) = region.region.peer_on(to).filter(can_lead) else {
        return Precondition::Failed("the target store has no voter of this region");
    };

    if health.is_healthy(region, voter) {
        Precondition::Met
    } else if health.is_corrupt(region.region.id, to) {
        Precondition::Failed("the transferee's replica is corrupt")
    } else if health.liveness(to) == Liveness::Serving {
        Precondition::Wait
    } else {
        Precondition::Failed("the transferee's store is disconnected or down")
    }
}

/// The stores merge only if every replica takes part. A brief disconnection only delays the merge,
/// because cancelling would waste the other region's peer moves.
fn check_merge(region: &RegionInfo, health: &Health<'_>) -> Precondition {
    let peers = &region.region.peers;
    if peers.iter().any(|peer| health.is_lost(region, peer) || health.is_offline(peer)) {
        Precondition::Failed("a replica is down, or its store is being removed")
    } else if health.has_corrupt_replica(region) {
        Precondition::Failed("a replica is corrupt")
    } else if peers.iter().all(|peer| health.is_healthy(region, peer)) {
        Precondition::Met
    } else {
        Precondition::Wait
    }
}

/// Returns the region's voters, including those of both halves of a joint configuration.
fn voters(region: &RegionInfo) -> impl Iterator<Item = &Peer> {
    region.region.peers.iter().filter(|peer| peer.role != PeerRole::Learner)
}

/// Checks whether `learner` can be promoted safely. `resulting_voters` are the voters after the
/// promotion.
fn check_promotion<'p>(
    region: &RegionInfo,
    health: &Health<'_>,
    learner: &Peer,
    resulting_voters: impl IntoIterator<Item = &'p Peer>,
) -> Precondition {
    match health.state(learner.store_id) {
        Some(StoreState::Up) => {}
        Some(StoreState::Offline | StoreState::Tombstone) | None => {
            return Precondition::Failed("the learner's store is offline or removed");
        }
    }

    if health.is_lost(region, learner) {
        Precondition::Failed("the learner's store is down")
    } else if health.is_healthy(region, learner) && health.has_quorum_with(region, resulting_voters)
    {
        Precondition::Met
    } else {
        Precondition::Wait
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Step::AddLearner { peer } => write!(f, "add learner {}@{}", peer.id, peer.store_id),
            Step::AddPeer { peer } => write!(f, "add peer {}@{}", peer.id, peer.store_id),
            Step::PromoteLearner { peer } => {
                write!(f, "promote learner {}@{}", peer.id, peer.store_id)
            }
            Step::DemoteVoter { peer } => write!(f, "demote voter {}@{}", peer.id, peer.store_id),
            Step::RemovePeer { peer } => write!(f, "remove peer {}@{}", peer.id, peer.store_id),
            Step::TransferLeader { from, to } => {
                write!(f, "transfer leader from store {from} to store {to}")
            }
            Step::EnterJoint { promote, demote } => write!(
                f,
                "enter joint state: promote {}@{}, demote {}@{}",
                promote.id, promote.store_id, demote.id, demote.store_id
            ),
            Step::LeaveJoint { .. } => f.write_str("leave joint state"),
            Step::Split { keys } if keys.is_empty() => f.write_str("split in the middle"),
            Step::Split { keys } => write!(f, "split at {} keys", keys.len()),
            Step::Merge { left, right, .. } => write!(f, "merge region {right} into region {left}"),
        }
    }
}

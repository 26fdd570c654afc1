//! Test support. This module runs individual scheduling decisions, and models how a region leader
//! executes operator steps.

use std::{collections::BTreeMap, time::Duration};

use runtime::Rng;
use types::{Peer, PeerId, PeerRole, RegionId, StoreId};

use crate::{
    FilterReason, Instruction, OperatorInfo, PeerChange, PeerChangeKind, RegionInfo, Scheduler,
    Status,
    cluster::is_joint,
    schedule::{Draft, Load, Operator, balance_leader, balance_region, build, checker, peer_moves},
};

/// The scheduling decision to run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Runs the checkers on a region.
    Replicas(RegionId),
    /// Runs the region balancer.
    BalanceRegion,
    /// Runs the leader balancer.
    BalanceLeader,
}

/// A store load that overrides the load computed from the cached regions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LoadOverride {
    /// The total size of the store's regions in bytes.
    pub weight: u64,
    /// The number of leaders on the store.
    pub leaders: u64,
}

/// Runs a decision on the current cluster view and returns the resulting operator without starting
/// it. New peers get ID 0.
pub fn decide(
    scheduler: &Scheduler,
    decision: Decision,
    overrides: &BTreeMap<StoreId, LoadOverride>,
    rng: &mut Rng,
) -> Option<OperatorInfo> {
    let mut view = scheduler.view();
    let load = |load_override: &LoadOverride| Load {
        weight: load_override.weight.cast_signed(),
        leaders: load_override.leaders.cast_signed(),
        ..Load::default()
    };
    view.override_loads(
        &overrides.iter().map(|(id, load_override)| (*id, load(load_override))).collect(),
    );

    let plan = match decision {
        Decision::Replicas(id) => {
            let region = view.regions.get(id).filter(|region| view.is_schedulable(region))?;
            let fit = view.fit(region);
            let repair = checker::plan_repair(&view, region, &fit);
            let repair = repair.filter(|plan| checker::can_start(&view, region, &fit, plan));
            repair.or_else(|| checker::leader::plan_return(&view, region, &fit))
        }
        Decision::BalanceRegion => balance_region(&view, rng),
        Decision::BalanceLeader => balance_leader(&view, rng),
    }?;

    let region = view.regions.get(plan.region)?;
    let steps = build(&plan, region, &view, PeerId(0))?;
    let draft = Draft { steps, depends_on: crate::LogPosition::default() };
    let operator = Operator::new(&plan, draft, region, Duration::ZERO);
    Some(operator.info(Status::Running))
}

/// Returns the most store comparisons that any scheduling step has made.
pub fn largest_step(scheduler: &Scheduler) -> usize {
    scheduler.schedule().largest_step()
}

/// Calls `observer` at the start and at the end of each scheduling step.
pub fn observe_steps(scheduler: &mut Scheduler, observer: fn()) {
    scheduler.schedule_mut().observe_steps(observer);
}

/// Sets the scheduling time without running a tick.
pub fn set_time(scheduler: &mut Scheduler, now: Duration) {
    scheduler.set_placement_time(now);
}

/// Returns the results of a store's three filters, in this order: receiving a peer, giving up a
/// peer, and receiving a leader. `None` means that the store passes the filter.
pub fn filter_reasons(scheduler: &Scheduler, store: StoreId) -> [Option<FilterReason>; 3] {
    let view = scheduler.view();
    [
        view.filter_peer_target(store),
        view.filter_peer_source(store),
        view.filter_leader_target(store),
    ]
}

/// Applies an instruction to a region as if the region leader had executed it immediately. If
/// `new_peers_lag` is set, new peers start out as pending. Splits are not supported. For merges,
/// use [`merge`].
///
/// # Errors
/// Returns the reason why a leader would reject the instruction. The region is then unchanged.
pub fn execute(
    info: &mut RegionInfo,
    instruction: &Instruction,
    new_peers_lag: bool,
) -> Result<(), &'static str> {
    let was_joint = info.is_joint();
    let result = match instruction {
        Instruction::ChangePeer(_) if was_joint => Err("the region is in a joint state"),
        Instruction::ChangePeer(change) => change_peer(info, *change, new_peers_lag),
        Instruction::ChangePeers(changes) if changes.is_empty() => leave_joint(info),
        Instruction::ChangePeers(_) if was_joint => Err("the region is already in a joint state"),
        Instruction::ChangePeers(changes) => {
            let mut changed = info.clone();
            for change in changes {
                enter_joint(&mut changed, *change)?;
            }
            *info = changed;
            Ok(())
        }
        Instruction::TransferLeader { to } => {
            let peer = info.region.peers.iter().find(|peer| peer.id == to.id);
            let peer = peer.ok_or("peer not found")?;
            let is_voter = matches!(peer.role, PeerRole::Voter | PeerRole::IncomingVoter);
            if !is_voter || info.pending_peers.iter().any(|pending| pending.id == peer.id) {
                return Err("the transferee is not a voter or is pending");
            }
            info.leader = Some(*peer);
            Ok(())
        }
        Instruction::Split { .. } => Err("splits are not supported by this model"),
        Instruction::Merge { .. } => Err("merges are not supported by this model"),
    };

    // The leader's role may have changed.
    let leader = info.leader.map(|leader| leader.id);
    info.leader = info.region.peers.iter().find(|peer| Some(peer.id) == leader).copied();
    result
}

/// Extends region `left` by its right neighbour, as the stores do in a merge.
///
/// # Errors
/// Returns the reason why the stores would reject the merge. `left` is then unchanged.
pub fn merge(left: &mut RegionInfo, right: &RegionInfo) -> Result<(), &'static str> {
    let end = &left.region.range.end;
    let peers = &left.region.peers;
    if end.is_empty() || *end != right.region.range.start {
        return Err("the regions are not adjacent");
    }
    let role_differs =
        |peer: &Peer| right.region.peer_on(peer.store_id).is_some_and(|it| it.role != peer.role);
    if left.is_joint() || right.is_joint() || peers.iter().any(role_differs) {
        return Err("the peers have different or changing roles");
    }
    if peer_moves(left, right).is_none_or(|moves| !moves.is_empty()) {
        return Err("the regions are on different stores");
    }

    left.region.range.end = right.region.range.end.clone();
    left.region.epoch.version = left.region.epoch.version.max(right.region.epoch.version) + 1;
    // Size 1 stands for an empty region.
    left.approximate_size = [left.approximate_size, right.approximate_size]
        .into_iter()
        .filter(|&size| size > 1)
        .sum::<u64>()
        .max(1);
    left.approximate_keys += right.approximate_keys;
    Ok(())
}

fn change_peer(
    info: &mut RegionInfo,
    change: PeerChange,
    new_peers_lag: bool,
) -> Result<(), &'static str> {
    let PeerChange { kind, peer } = change;
    let is_leader = info.leader.is_some_and(|leader| leader.id == peer.id);
    let position = info.region.peers.iter().position(|known| known.id == peer.id);
    let is_taken = info.region.peer_on(peer.store_id).is_some_and(|known| known.id != peer.id);

    match (kind, position) {
        (PeerChangeKind::Remove, None) => return Err("peer not found"),
        (PeerChangeKind::Remove, Some(_)) if is_leader => return Err("cannot remove the leader"),
        (PeerChangeKind::Remove, Some(index)) => {
            info.region.peers.remove(index);
            info.pending_peers.retain(|pending| pending.id != peer.id);
            info.down_peers.retain(|(down, _)| down.id != peer.id);
        }
        (PeerChangeKind::Voter | PeerChangeKind::Learner, None) => {
            if is_taken {
                return Err("the store already has a peer of this region");
            }
            info.region.peers.push(peer);
            info.pending_peers.extend(new_peers_lag.then_some(peer));
        }
        (PeerChangeKind::Voter, Some(index)) => {
            let known = &mut info.region.peers[index];
            if known.role == PeerRole::Voter {
                return Err("the peer is already a voter");
            }
            known.role = PeerRole::Voter;
        }
        (PeerChangeKind::Learner, Some(_)) if is_leader => return Err("cannot demote the leader"),
        (PeerChangeKind::Learner, Some(index)) => {
            let known = &mut info.region.peers[index];
            if known.role == PeerRole::Learner {
                return Err("the peer already exists");
            }
            known.role = PeerRole::Learner;
        }
    }

    info.region.epoch.conf_ver += 1;
    Ok(())
}

fn enter_joint(info: &mut RegionInfo, change: PeerChange) -> Result<(), &'static str> {
    let known = info.region.peers.iter_mut().find(|known| known.id == change.peer.id);
    let known = known.ok_or("peer not found")?;
    known.role = match (change.kind, known.role) {
        (PeerChangeKind::Voter, PeerRole::Learner) => PeerRole::IncomingVoter,
        (PeerChangeKind::Learner, PeerRole::Voter) => PeerRole::DemotingVoter,
        _ => return Err("the peer's role does not allow this change"),
    };
    info.region.epoch.conf_ver += 1;
    Ok(())
}

fn leave_joint(info: &mut RegionInfo) -> Result<(), &'static str> {
    let is_leader = |peer: &Peer| info.leader.is_some_and(|leader| leader.id == peer.id);
    let peers = &info.region.peers;
    if !info.is_joint() {
        return Err("the region is not in a joint state");
    }
    if peers.iter().any(|peer| peer.role == PeerRole::DemotingVoter && is_leader(peer)) {
        return Err("cannot demote the leader");
    }

    for peer in info.region.peers.iter_mut().filter(|peer| is_joint(peer.role)) {
        peer.role = match peer.role {
            PeerRole::IncomingVoter => PeerRole::Voter,
            _ => PeerRole::Learner,
        };
        info.region.epoch.conf_ver += 1;
    }
    Ok(())
}

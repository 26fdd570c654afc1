//! Translates the scheduler's operator steps into raftstore requests.

use std::collections::BTreeSet;

use raftstore::{SplitChild, store::RequestKind};
use scheduler::{Instruction, PeerChange, PeerChangeKind, SplitIds};
use types::{Bytes, Peer, PeerRole, Region, limits::SPLIT_REGIONS_MAX};

/// The action that a region's leader takes to execute an operator step.
#[derive(Debug)]
pub enum Action {
    /// Submit this request to the raftstore, using the region epoch from the operator step.
    Submit(RequestKind),
    /// Split the region at these keys.
    ///
    /// The operator step does not list the region's peers, so the driver fetches the region from
    /// the scheduler. If that region's epoch differs from the step's epoch, the driver drops the
    /// step. If the epochs match, the driver calls [`split_keys`], asks the scheduler to allocate
    /// IDs, and submits a split with the result of [`split_children`].
    SplitAt(Vec<Bytes>),
}

/// Returns the action for an operator step. Returns `None` for a step that leaves a joint
/// configuration, because the raftstore does that automatically.
pub fn action(instruction: Instruction) -> Option<Action> {
    Some(Action::Submit(match instruction {
        Instruction::ChangePeer(change) => {
            RequestKind::ConfChange { changes: vec![conf_change(&change)] }
        }
        Instruction::ChangePeers(changes) if changes.is_empty() => return None,
        Instruction::ChangePeers(changes) => {
            RequestKind::ConfChange { changes: changes.iter().map(conf_change).collect() }
        }
        Instruction::TransferLeader { to } => RequestKind::TransferLeader { to: to.id },
        // The raftstore finds the region's middle key and then requests IDs for the new region.
        Instruction::Split { keys } if keys.is_empty() => RequestKind::SplitHalf,
        Instruction::Split { keys } => return Some(Action::SplitAt(keys)),
        Instruction::Merge { source } => RequestKind::Merge { source },
    }))
}

/// Returns the keys that are valid split points for `region`, sorted and deduplicated. Returns at
/// most [`SPLIT_REGIONS_MAX`] keys.
pub fn split_keys(region: &Region, keys: Vec<Bytes>) -> Vec<Bytes> {
    let is_inside = |key: &Bytes| region.range.start < key && region.range.contains(key);
    let mut sorted = BTreeSet::new();
    sorted.extend(keys.into_iter().filter(is_inside));
    sorted.into_iter().take(SPLIT_REGIONS_MAX as usize).collect()
}

/// Pairs each split key with the IDs that the scheduler allocated for its new region.
pub fn split_children(keys: Vec<Bytes>, ids: Vec<SplitIds>) -> Vec<SplitChild> {
    let child = |(start, ids): (Bytes, SplitIds)| SplitChild {
        start,
        region_id: ids.region,
        peer_ids: ids.peers,
    };
    keys.into_iter().zip(ids).map(child).collect()
}

fn conf_change(change: &PeerChange) -> (Option<PeerRole>, Peer) {
    let role = match change.kind {
        PeerChangeKind::Voter => Some(PeerRole::Voter),
        PeerChangeKind::Learner => Some(PeerRole::Learner),
        PeerChangeKind::Remove => None,
    };
    (role, change.peer)
}

#[cfg(test)]
mod tests {
    use types::{PeerId, StoreId};

    use super::*;

    #[test]
    fn operator_steps_become_requests() {
        let voter = PeerRole::Voter;
        let learner = PeerRole::Learner;
        let peer = |id, role| Peer { id: PeerId(id), store_id: StoreId(id), role };
        let change = |kind, id, role| PeerChange { kind, peer: peer(id, role) };
        let promote = change(PeerChangeKind::Voter, 2, voter);
        let demote = change(PeerChangeKind::Learner, 3, learner);
        let remove = change(PeerChangeKind::Remove, 4, learner);
        let changes = |instruction| match action(instruction) {
            Some(Action::Submit(RequestKind::ConfChange { changes })) => changes,
            other => panic!("expected a conf change request, got {other:?}"),
        };

        assert_eq!(changes(Instruction::ChangePeer(promote)), [(Some(voter), peer(2, voter))]);
        assert_eq!(changes(Instruction::ChangePeer(remove)), [(None, peer(4, learner))]);
        assert_eq!(
            changes(Instruction::ChangePeers(vec![promote, demote])),
            [(Some(voter), peer(2, voter)), (Some(learner), peer(3, learner))]
        );

        let transfer = action(Instruction::TransferLeader { to: peer(5, voter) });
        assert!(matches!(
            transfer,
            Some(Action::Submit(RequestKind::TransferLeader { to: PeerId(5) }))
        ));
        assert!(action(Instruction::ChangePeers(Vec::new())).is_none());

        let at_key = action(Instruction::Split { keys: vec!["k".into()] });
        assert!(matches!(at_key, Some(Action::SplitAt(keys)) if keys == ["k"]));
        let half = action(Instruction::Split { keys: Vec::new() });
        assert!(matches!(half, Some(Action::Submit(RequestKind::SplitHalf))));
    }
}

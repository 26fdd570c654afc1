//! Conversions between protobuf messages and internal types. This module defines the conversions
//! that only servers need, and re-exports the other conversions from the `client` crate. Lower
//! layers, such as `storage` and `raftstore`, never see protobuf messages.

pub mod health;
pub mod inventory;
pub mod raft_message;

use proto::{eraftpb, internal, kvrpcpb, metapb, pdpb};
use scheduler::{DispatchedStep, Instruction, PeerChange, PeerChangeKind, Store, StoreState};
use storage::KvPair;
use types::{
    ApiVersion, ClusterId, Code, FeatureLevel, Incarnation, KeyRange, PeerId, RegionId,
    RegistrationState, RequestContext, Seen, StoreId, TimeStamp,
};

pub use client::wire::{
    api_mode, api_mode_to_proto, epoch, epoch_to_proto, key_mode, key_mode_to_proto, peer,
    peer_to_proto, region, region_to_proto,
};

/// Decodes a request context. A missing context decodes to the default context. The store rejects
/// the default context, because it names no region.
pub fn context(context: Option<&kvrpcpb::Context>) -> RequestContext {
    let Some(context) = context else { return RequestContext::default() };
    RequestContext {
        cluster_id: ClusterId(context.cluster_id),
        region_id: RegionId(context.region_id),
        epoch: context.region_epoch.as_ref().map(epoch),
        peer_id: PeerId(context.peer.as_ref().map_or(0, |peer| peer.id)),
        store_id: StoreId(context.peer.as_ref().map_or(0, |peer| peer.store_id)),
        // Treat an unknown API version as V2. Only a newer client can send an unknown version, and
        // such a client prefixes its keys with a keyspace.
        api_version: match kvrpcpb::ApiVersion::try_from(context.api_version) {
            Ok(kvrpcpb::ApiVersion::V1) => ApiVersion::V1,
            Ok(kvrpcpb::ApiVersion::V1ttl) => ApiVersion::V1Ttl,
            Ok(_) | Err(_) => ApiVersion::V2,
        },
        replica_read: context.replica_read,
        stale_read: context.stale_read,
        // `AllowedOnAlreadyFull` is treated like `AllowedOnAlmostFull`, because a full disk accepts
        // no writes.
        allowed_on_almost_full: context.disk_full_opt
            != i32::from(kvrpcpb::DiskFullOpt::NotAllowedOnFull),
    }
}

/// Encodes a store's ID and timestamp high-water marks. The caller must fill in the cluster ID.
pub fn seen_to_proto(store: StoreId, seen: &Seen) -> internal::ReportSeenRequest {
    internal::ReportSeenRequest {
        cluster_id: 0,
        store_id: store.0,
        highest_id: seen.id,
        timestamp: seen.timestamp.0,
        timestamp_bound: seen.timestamp_bound.0,
        safe_point: seen.safe_point.0,
        key_mode: key_mode_to_proto(seen.key_mode).into(),
        clock_ms: None,
    }
}

/// Decodes a store's ID and timestamp high-water marks.
pub fn seen(request: &internal::ReportSeenRequest) -> Seen {
    Seen {
        id: request.highest_id,
        timestamp: TimeStamp(request.timestamp),
        timestamp_bound: TimeStamp(request.timestamp_bound),
        safe_point: TimeStamp(request.safe_point),
        key_mode: key_mode(request.key_mode),
    }
}

/// Decodes a store's registration state.
pub fn registration_state(state: internal::Standing) -> RegistrationState {
    let incarnation = |incarnation: internal::Incarnation| Incarnation {
        counter: incarnation.counter,
        number: incarnation.number,
    };
    RegistrationState {
        level: FeatureLevel::from_wire(state.feature_level),
        confirmed: state.confirmed.map(incarnation),
        proposed: state.proposed.into_iter().map(incarnation).collect(),
    }
}

/// Encodes a store's registration state.
pub fn registration_state_to_proto(state: &RegistrationState) -> internal::Standing {
    let incarnation = |incarnation: &Incarnation| internal::Incarnation {
        counter: incarnation.counter,
        number: incarnation.number,
    };
    internal::Standing {
        feature_level: state.level.0,
        confirmed: state.confirmed.as_ref().map(incarnation),
        proposed: state.proposed.iter().map(incarnation).collect(),
    }
}

/// Decodes a key range.
pub fn key_range(range: kvrpcpb::KeyRange) -> KeyRange {
    KeyRange { start: range.start_key, end: range.end_key }
}

/// Encodes a key-value pair.
pub fn pair_to_proto(pair: KvPair) -> kvrpcpb::KvPair {
    kvrpcpb::KvPair { key: pair.key, value: pair.value, ..kvrpcpb::KvPair::default() }
}

/// Encodes an operator step as a region heartbeat response. The caller must fill in the header.
pub fn operator_step_to_proto(step: DispatchedStep) -> pdpb::RegionHeartbeatResponse {
    let mut response = pdpb::RegionHeartbeatResponse {
        region_id: step.region.0,
        region_epoch: Some(epoch_to_proto(step.epoch)),
        target_peer: Some(peer_to_proto(&step.leader)),
        ..pdpb::RegionHeartbeatResponse::default()
    };

    match step.instruction {
        Instruction::ChangePeer(change) => {
            response.change_peer = Some(peer_change_to_proto(&change))
        }
        Instruction::ChangePeers(changes) => {
            let changes = changes.iter().map(peer_change_to_proto).collect();
            response.change_peer_v2 = Some(pdpb::ChangePeerV2 { changes });
        }
        Instruction::TransferLeader { to } => {
            let peer = Some(peer_to_proto(&to));
            let peers = Vec::new();
            response.transfer_leader = Some(pdpb::TransferLeader { peer, peers });
        }
        Instruction::Split { keys } => {
            let policy = match keys.as_slice() {
                [] => pdpb::CheckPolicy::Approximate,
                _ => pdpb::CheckPolicy::Usekey,
            };
            response.split_region = Some(pdpb::SplitRegion { policy: policy.into(), keys });
        }
        // PD sends this message to the region that disappears. Here the surviving region receives
        // it, so the `target` field holds the region that disappears.
        Instruction::Merge { source } => {
            response.merge = Some(pdpb::Merge { target: Some(region_to_proto(&source)) });
        }
    }
    response
}

/// Decodes an operator step from a region heartbeat response. Returns `None` if the response has no
/// step, or if this version does not support the step.
pub fn operator_step(response: pdpb::RegionHeartbeatResponse) -> Option<DispatchedStep> {
    let instruction = if let Some(change) = &response.change_peer {
        Instruction::ChangePeer(peer_change(change)?)
    } else if let Some(change_v2) = &response.change_peer_v2 {
        let changes = change_v2.changes.iter().map(peer_change).collect::<Option<_>>()?;
        Instruction::ChangePeers(changes)
    } else if let Some(transfer) = &response.transfer_leader {
        Instruction::TransferLeader { to: peer(transfer.peer.as_ref()?) }
    } else if let Some(merge) = response.merge {
        Instruction::Merge { source: region(merge.target?) }
    } else {
        let split = response.split_region?;
        let keys = match split.policy() {
            pdpb::CheckPolicy::Usekey => split.keys,
            pdpb::CheckPolicy::Scan | pdpb::CheckPolicy::Approximate => Vec::new(),
        };
        Instruction::Split { keys }
    };

    Some(DispatchedStep {
        region: RegionId(response.region_id),
        epoch: response.region_epoch.as_ref().map(epoch).unwrap_or_default(),
        leader: response.target_peer.as_ref().map(peer)?,
        instruction,
    })
}

fn peer_change_to_proto(change: &PeerChange) -> pdpb::ChangePeer {
    let change_type = match change.kind {
        PeerChangeKind::Voter => eraftpb::ConfChangeType::AddNode,
        PeerChangeKind::Learner => eraftpb::ConfChangeType::AddLearnerNode,
        PeerChangeKind::Remove => eraftpb::ConfChangeType::RemoveNode,
    };
    pdpb::ChangePeer { peer: Some(peer_to_proto(&change.peer)), change_type: change_type.into() }
}

fn peer_change(change: &pdpb::ChangePeer) -> Option<PeerChange> {
    let kind = match eraftpb::ConfChangeType::try_from(change.change_type).ok()? {
        eraftpb::ConfChangeType::AddNode => PeerChangeKind::Voter,
        eraftpb::ConfChangeType::AddLearnerNode => PeerChangeKind::Learner,
        eraftpb::ConfChangeType::RemoveNode => PeerChangeKind::Remove,
    };
    Some(PeerChange { kind, peer: change.peer.as_ref().map(peer)? })
}

/// Decodes a store's metadata.
pub fn store_from_proto(store: metapb::Store) -> Store {
    Store {
        id: StoreId(store.id),
        address: store.address,
        state: u8::try_from(store.state).ok().and_then(StoreState::from_byte).unwrap_or_default(),
        labels: store.labels.into_iter().map(|label| (label.key, label.value)).collect(),
        version: store.version,
        git_hash: store.git_hash,
        peer_address: store.peer_address,
        status_address: store.status_address,
        deploy_path: store.deploy_path,
        start_timestamp: store.start_timestamp,
    }
}

/// Formats `message` with its error code and remedy. If TiKV has a name for the error, the name is
/// appended, because clients match on it.
pub fn with_remedy(message: &str, code: Code) -> String {
    let entry = code.entry();
    let text = format!("{}; try: {}", code.tag(message), entry.remedy);
    if entry.alias.is_empty() { text } else { format!("{text} ({})", entry.alias) }
}

#[cfg(test)]
mod tests {
    use proto::metapb;
    use types::{Peer, PeerRole, RegionEpoch};

    use super::*;

    #[test]
    fn operator_steps_round_trip() {
        let peer = |id, role| Peer { id: PeerId(id), store_id: StoreId(id + 100), role };
        let change = |kind, role| PeerChange { kind, peer: peer(3, role) };
        let changes = [
            change(PeerChangeKind::Voter, PeerRole::Voter),
            change(PeerChangeKind::Learner, PeerRole::Learner),
            change(PeerChangeKind::Remove, PeerRole::Voter),
        ];
        let single = changes.into_iter().map(Instruction::ChangePeer);
        let others = [
            Instruction::ChangePeers(changes.to_vec()),
            Instruction::ChangePeers(Vec::new()),
            Instruction::TransferLeader { to: peer(4, PeerRole::Voter) },
            Instruction::Split { keys: vec!["k".into(), "m".into()] },
            Instruction::Split { keys: Vec::new() },
        ];

        for instruction in single.chain(others) {
            let sent = DispatchedStep {
                region: RegionId(1),
                epoch: RegionEpoch { conf_ver: 5, version: 6 },
                leader: peer(2, PeerRole::Voter),
                instruction,
            };
            assert_eq!(operator_step(operator_step_to_proto(sent.clone())), Some(sent));
        }
    }

    #[test]
    fn empty_or_unsupported_step_decodes_to_none() {
        let empty = pdpb::RegionHeartbeatResponse::default();
        assert_eq!(operator_step(empty.clone()), None);
        let merge = pdpb::RegionHeartbeatResponse {
            merge: Some(pdpb::Merge::default()),
            target_peer: Some(metapb::Peer::default()),
            ..empty.clone()
        };
        assert_eq!(operator_step(merge), None);
        let no_target_peer = pdpb::RegionHeartbeatResponse {
            change_peer_v2: Some(pdpb::ChangePeerV2::default()),
            ..empty
        };
        assert_eq!(operator_step(no_target_peer), None);
    }
}

//! Converts store inventories to and from protobuf. An inventory lists the replicas on a store, for
//! use in recovery. It is streamed as a header message followed by chunks of replicas.

use proto::internal;
use types::{
    ApiMode, ClusterId, FeatureLevel, Inventory, KeyRange, LogPoint, PeerId, Replica,
    ReplicaContents, StoreId,
};

use crate::convert;

/// The number of replicas per stream message. Messages stay small, because a replica's only large
/// fields are its start and end keys, of at most a few KiB each.
const REPLICAS_PER_PART: usize = 256;

/// Splits an inventory into stream messages. The first message carries the header, including the
/// `store` metadata.
pub fn to_parts(
    inventory: &Inventory,
    store: proto::metapb::Store,
) -> Vec<internal::InventoryPart> {
    let head = internal::InventoryHead {
        cluster_id: inventory.cluster_id.0,
        api_mode: convert::api_mode_to_proto(inventory.api_mode).into(),
        store: Some(store),
        feature_level: inventory.level.0,
        forgotten_id_max: inventory.forgotten_id_max.0,
        seen: Some(convert::seen_to_proto(inventory.store_id, &inventory.seen)),
    };
    let first = internal::InventoryPart { head: Some(head), replicas: Vec::new() };
    let parts = inventory.replicas.chunks(REPLICAS_PER_PART).map(|replicas| {
        let replicas = replicas.iter().map(replica_to_proto).collect();
        internal::InventoryPart { head: None, replicas }
    });
    std::iter::once(first).chain(parts).collect()
}

/// Decodes an inventory header into an inventory with an empty replica list. Returns `None` if the
/// API mode is unknown or the store metadata is missing.
pub fn from_head(head: &internal::InventoryHead) -> Option<Inventory> {
    let api_mode: ApiMode = convert::api_mode(head.api_mode)?;
    Some(Inventory {
        cluster_id: ClusterId(head.cluster_id),
        store_id: StoreId(head.store.as_ref()?.id),
        api_mode,
        level: FeatureLevel::from_wire(head.feature_level),
        seen: convert::seen(&head.seen.unwrap_or_default()),
        replicas: Vec::new(),
        forgotten_id_max: PeerId(head.forgotten_id_max),
    })
}

fn replica_to_proto(replica: &Replica) -> internal::Replica {
    let point = |LogPoint { term, index }| Some(internal::LogPoint { term, index });
    let holds = match replica.holds {
        ReplicaContents::Data => internal::Holds::Data,
        ReplicaContents::Part => internal::Holds::Part,
        ReplicaContents::Nothing => internal::Holds::Nothing,
    };
    internal::Replica {
        region: Some(convert::region_to_proto(&replica.region)),
        peer_id: replica.peer.0,
        holds: holds.into(),
        applied: point(replica.applied),
        last: point(replica.last),
        absorbing: replica.absorbing.as_ref().map(convert::region_to_proto),
        corrupt: replica.corrupt.clone().map(corrupt_keys_to_proto),
        is_reset: replica.is_reset,
    }
}

/// Decodes a replica. An unknown `holds` value is treated as partial data, so that recovery does
/// not rely on the replica.
pub fn replica(replica: internal::Replica) -> Replica {
    let point = |point: Option<internal::LogPoint>| {
        let internal::LogPoint { term, index } = point.unwrap_or_default();
        LogPoint { term, index }
    };
    Replica {
        holds: match internal::Holds::try_from(replica.holds) {
            Ok(internal::Holds::Data) => ReplicaContents::Data,
            Ok(internal::Holds::Nothing) => ReplicaContents::Nothing,
            Ok(internal::Holds::Part) | Err(_) => ReplicaContents::Part,
        },
        region: replica.region.map(convert::region).unwrap_or_default(),
        peer: PeerId(replica.peer_id),
        applied: point(replica.applied),
        last: point(replica.last),
        absorbing: replica.absorbing.map(convert::region),
        corrupt: replica.corrupt.map(corrupt_keys),
        is_reset: replica.is_reset,
    }
}

/// Encodes the unreadable range of a replica.
pub fn corrupt_keys_to_proto(range: KeyRange) -> internal::CorruptKeys {
    internal::CorruptKeys { start_key: range.start, end_key: range.end }
}

/// Decodes the unreadable range of a replica.
pub fn corrupt_keys(keys: internal::CorruptKeys) -> KeyRange {
    KeyRange::new(keys.start_key, keys.end_key)
}

#[cfg(test)]
mod tests {
    use types::{KeyMode, Peer, PeerRole, Region, RegionEpoch, RegionId, Seen, TimeStamp};

    use super::*;

    #[test]
    fn inventory_round_trips() {
        let replica_of = |id: u64, holds| Replica {
            region: Region {
                id: RegionId(id),
                range: KeyRange::new("a", ""),
                epoch: RegionEpoch { conf_ver: 2, version: 3 },
                peers: vec![Peer { id: PeerId(9), store_id: StoreId(4), role: PeerRole::Learner }],
            },
            peer: PeerId(9),
            holds,
            applied: LogPoint { term: 5, index: 6 },
            last: LogPoint { term: 7, index: 8 },
            absorbing: id
                .is_multiple_of(2)
                .then(|| Region { id: RegionId(99), ..Region::default() }),
            corrupt: id.is_multiple_of(5).then(KeyRange::all),
            is_reset: id.is_multiple_of(7),
        };

        let kinds = [ReplicaContents::Data, ReplicaContents::Part, ReplicaContents::Nothing];
        let sent = Inventory {
            cluster_id: ClusterId(1),
            store_id: StoreId(4),
            api_mode: ApiMode::V2,
            level: FeatureLevel(5),
            seen: Seen {
                id: 10,
                timestamp: TimeStamp(11),
                timestamp_bound: TimeStamp(12),
                safe_point: TimeStamp(13),
                key_mode: Some(KeyMode::Raw),
            },
            replicas: (0..1000).map(|id| replica_of(id, kinds[id as usize % 3])).collect(),
            forgotten_id_max: PeerId(14),
        };

        let store = proto::metapb::Store { id: 4, ..Default::default() };
        let parts = to_parts(&sent, store);
        assert_eq!(parts.len(), 5);

        let mut received = from_head(parts[0].head.as_ref().unwrap()).unwrap();
        received.replicas = parts.into_iter().flat_map(|part| part.replicas).map(replica).collect();
        assert_eq!(received, sent);
    }
}

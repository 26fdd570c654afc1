//! Conversions between protobuf messages and internal types, including errors. Both clients and
//! servers use these conversions.
//!
//! The conversions preserve every field that the receiver needs. Unknown enum values from newer
//! versions map to the safest available value.

use std::time::Duration;

use proto::{errorpb, internal, kvrpcpb, metapb};
use types::{
    ApiMode, ApiVersion, Code, KeyMode, KeyRange, Peer, PeerId, PeerRole, Region, RegionEpoch,
    RegionError, RegionId, RequestContext, StoreId, TimeStamp,
};

use crate::{KeyLayout, Pair, error::names_corruption, request::StoreError};

/// The `request_source` of a backup's reads. For such a read, a store ignores the versions that
/// were ingested after the read timestamp.
pub const BACKUP_SOURCE: &str = "tinykv_backup";

/// The `request_source` of a get that only reports a conflict on its key, for `tinykv top`. A get
/// has routing and authorization already.
pub const CONFLICT_SOURCE: &str = "tinykv_conflict";

/// Builds the protobuf context for a store request.
pub fn context(context: &RequestContext, layout: KeyLayout) -> kvrpcpb::Context {
    kvrpcpb::Context {
        cluster_id: context.cluster_id.0,
        region_id: context.region_id.0,
        region_epoch: context.epoch.map(epoch_to_proto),
        peer: Some(metapb::Peer {
            id: context.peer_id.0,
            store_id: context.store_id.0,
            ..metapb::Peer::default()
        }),
        api_version: match context.api_version {
            ApiVersion::V1 => kvrpcpb::ApiVersion::V1,
            ApiVersion::V1Ttl => kvrpcpb::ApiVersion::V1ttl,
            ApiVersion::V2 => kvrpcpb::ApiVersion::V2,
        }
        .into(),
        keyspace: layout.keyspace().map(kvrpcpb::context::Keyspace::KeyspaceId),
        tinykv_knows_deadlines: true,
        ..kvrpcpb::Context::default()
    }
}

/// Tells the store for how long the client will wait for the response.
pub(super) fn with_timeout(mut context: kvrpcpb::Context, timeout: Duration) -> kvrpcpb::Context {
    context.tinykv_timeout_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX).max(1);
    // This limit stops an abandoned read, which a batch cannot cancel. The client's own timer gets a
    // head start of one second, so that the caller sees a timeout rather than the store's error.
    context.max_execution_duration_ms = u64::from(context.tinykv_timeout_ms) + 1000;
    context
}

/// Converts a region from protobuf.
pub fn region(region: metapb::Region) -> Region {
    Region {
        id: RegionId(region.id),
        range: KeyRange { start: region.start_key, end: region.end_key },
        epoch: region.region_epoch.as_ref().map(epoch).unwrap_or_default(),
        peers: region.peers.iter().map(peer).collect(),
    }
}

/// Converts a region to protobuf.
pub fn region_to_proto(region: &Region) -> metapb::Region {
    metapb::Region {
        id: region.id.0,
        start_key: region.range.start.clone(),
        end_key: region.range.end.clone(),
        region_epoch: Some(epoch_to_proto(region.epoch)),
        peers: region.peers.iter().map(peer_to_proto).collect(),
        ..metapb::Region::default()
    }
}

/// Converts a region epoch from protobuf.
pub fn epoch(epoch: &metapb::RegionEpoch) -> RegionEpoch {
    RegionEpoch { conf_ver: epoch.conf_ver, version: epoch.version }
}

/// Converts a region epoch to protobuf.
pub fn epoch_to_proto(epoch: RegionEpoch) -> metapb::RegionEpoch {
    metapb::RegionEpoch { conf_ver: epoch.conf_ver, version: epoch.version }
}

/// Converts a peer from protobuf. A peer with an unknown role is treated as a learner, so it does
/// not count towards a quorum or receive requests.
pub fn peer(peer: &metapb::Peer) -> Peer {
    Peer {
        id: PeerId(peer.id),
        store_id: StoreId(peer.store_id),
        role: u8::try_from(peer.role)
            .ok()
            .and_then(PeerRole::from_byte)
            .unwrap_or(PeerRole::Learner),
    }
}

/// Converts a peer to protobuf.
pub fn peer_to_proto(peer: &Peer) -> metapb::Peer {
    metapb::Peer {
        id: peer.id.0,
        store_id: peer.store_id.0,
        role: i32::from(peer.role.to_byte()),
        ..metapb::Peer::default()
    }
}

/// Returns the leader's store ID, or `None` if the peer is missing or empty.
pub fn leader(leader: Option<&metapb::Peer>) -> Option<StoreId> {
    leader.filter(|peer| peer.store_id != 0).map(|peer| StoreId(peer.store_id))
}

/// Converts a key-value pair to protobuf.
pub(super) fn pair_to_proto(pair: Pair) -> kvrpcpb::KvPair {
    kvrpcpb::KvPair { key: pair.key, value: pair.value, ..kvrpcpb::KvPair::default() }
}

/// Converts key-value pairs from protobuf. Stores report a request-level failure as a pair that
/// contains an error.
pub(super) fn pairs(pairs: Vec<kvrpcpb::KvPair>) -> Result<Vec<Pair>, StoreError> {
    pairs
        .into_iter()
        .map(|pair| match pair.error {
            None => Ok(Pair { key: pair.key, value: pair.value }),
            Some(error) if !error.abort.is_empty() => Err(rejection(&error.abort)),
            Some(error) if !error.retryable.is_empty() => Err(StoreError::NotNow(error.retryable)),
            Some(error) => Err(rejection(&format!("{error:?}"))),
        })
        .collect()
}

/// Converts a store's error string into a rejection. tinykv servers use the format
/// `message [CODE]; try: remedy`. Strings without a code become `InvalidRequest`.
pub(super) fn rejection(text: &str) -> StoreError {
    let (code, message) = Code::split(text);
    StoreError::Refused { code: code.unwrap_or(Code::InvalidRequest), message }
}

/// Converts a region error from protobuf. At most one error field is set. Unrecognised errors are
/// treated as transient, because all region errors except `undetermined_result` and `stale_command`
/// mean that the request was not executed.
pub(super) fn region_error(error: errorpb::Error, context: &RequestContext) -> StoreError {
    // A corrupt replica responds with `NotLeader`. Keep its message, in case no other replica takes
    // over.
    if error.not_leader.is_some() && names_corruption(&error.message) {
        return StoreError::NotNow(error.message);
    }

    let region = context.region_id;
    StoreError::Region(if let Some(not_leader) = error.not_leader {
        let leader = not_leader.leader.filter(|peer| peer.store_id != 0);
        RegionError::NotLeader { region, leader: leader.as_ref().map(peer) }
    } else if let Some(epoch) = error.epoch_not_match {
        RegionError::EpochNotMatch {
            regions: epoch.current_regions.into_iter().map(self::region).collect(),
        }
    } else if error.region_not_found.is_some()
        || error.mismatch_peer_id.is_some()
        || error.is_witness.is_some()
    {
        RegionError::RegionNotFound { region }
    } else if let Some(key) = error.key_not_in_region {
        let range = KeyRange { start: key.start_key, end: key.end_key };
        let region = Box::new(Region { id: RegionId(key.region_id), range, ..Region::default() });
        RegionError::KeyNotInRegion { key: key.key, region }
    } else if let Some(store) = error.store_not_match {
        RegionError::StoreNotMatch {
            request: StoreId(store.request_store_id),
            actual: StoreId(store.actual_store_id),
        }
    } else if let Some(busy) = error.server_is_busy {
        let wait = busy.backoff_ms.max(u64::from(busy.estimated_wait_ms));
        RegionError::ServerIsBusy { reason: busy.reason, retry_after: Duration::from_millis(wait) }
    } else if let Some(stale) = error.data_is_not_ready {
        let peer = PeerId(stale.peer_id);
        let safe_ts = TimeStamp(stale.safe_ts);
        RegionError::DataIsNotReady { region, peer, safe_ts }
    } else if let Some(large) = error.raft_entry_too_large {
        RegionError::RaftEntryTooLarge { region, size: large.entry_size }
    } else if let Some(undetermined) = error.undetermined_result {
        RegionError::Undetermined { reason: Code::split(&undetermined.message).1 }
    } else if error.stale_command.is_some() {
        // The leader changed while the command was in flight, so the command may still have been
        // committed.
        RegionError::Undetermined { reason: Code::split(&error.message).1 }
    } else if let Some(full) = error.disk_full {
        return StoreError::Refused {
            code: Code::DiskFull,
            message: format!("disk full: {}", full.reason),
        };
    } else if let (Some(code), message) = Code::split(&error.message)
        && !code.entry().retryable
    {
        return StoreError::Refused { code, message };
    } else {
        return StoreError::NotNow(if error.message.is_empty() {
            "region is temporarily unavailable".to_owned()
        } else {
            error.message
        });
    })
}

/// Converts an API mode from tinykv's internal protobuf. Returns `None` for an unknown value.
pub fn api_mode(mode: i32) -> Option<ApiMode> {
    Some(match internal::ApiMode::try_from(mode).ok()? {
        internal::ApiMode::V1 => ApiMode::V1,
        internal::ApiMode::V1ttl => ApiMode::V1Ttl,
        internal::ApiMode::V2 => ApiMode::V2,
    })
}

/// Converts an API mode to tinykv's internal protobuf.
pub fn api_mode_to_proto(mode: ApiMode) -> internal::ApiMode {
    match mode {
        ApiMode::V1 => internal::ApiMode::V1,
        ApiMode::V1Ttl => internal::ApiMode::V1ttl,
        ApiMode::V2 => internal::ApiMode::V2,
    }
}

/// Converts a key mode from tinykv's internal protobuf. Returns `None` if the mode is undecided or
/// unknown.
pub fn key_mode(mode: i32) -> Option<KeyMode> {
    match internal::KeyMode::try_from(mode).ok()? {
        internal::KeyMode::Undecided => None,
        internal::KeyMode::Raw => Some(KeyMode::Raw),
        internal::KeyMode::Txn => Some(KeyMode::Txn),
    }
}

/// Converts a key mode to tinykv's internal protobuf.
pub fn key_mode_to_proto(mode: Option<KeyMode>) -> internal::KeyMode {
    match mode {
        None => internal::KeyMode::Undecided,
        Some(KeyMode::Raw) => internal::KeyMode::Raw,
        Some(KeyMode::Txn) => internal::KeyMode::Txn,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn convert(error: errorpb::Error) -> StoreError {
        region_error(error, &RequestContext { region_id: RegionId(7), ..RequestContext::default() })
    }

    #[test]
    fn rejections_of_neighbouring_releases_are_final() {
        for (text, expected) in [
            ("no [subcode=read-timeout] [TK4108]; try: x", Code::InvalidRequest),
            ("no [TK4112] [TK4108]; try: x", Code::ReadTimeout),
            ("no [TK4199]; try: x", Code::InvalidRequest),
        ] {
            let error = errorpb::Error { message: text.into(), ..Default::default() };
            let error = region_error(error, &RequestContext::default());
            assert!(
                matches!(error, StoreError::Refused { code, .. } if code == expected),
                "{text}"
            );
        }
    }

    #[test]
    fn error_codes_are_parsed_from_messages() {
        let text = "this cluster holds raw data [TK4101]; try: use the other API";
        let message = "this cluster holds raw data".to_owned();
        assert_eq!(rejection(text), StoreError::Refused { code: Code::KeyModeConflict, message });
        assert_eq!(
            rejection("no such thing"),
            StoreError::Refused { code: Code::InvalidRequest, message: "no such thing".to_owned() }
        );
    }

    #[test]
    fn region_errors_preserve_retry_details() {
        let peer = metapb::Peer { id: 12, store_id: 2, ..metapb::Peer::default() };
        let not_leader = |leader| errorpb::NotLeader { region_id: 7, leader };
        let leader_of = |leader| match convert(errorpb::Error {
            not_leader: Some(not_leader(leader)),
            ..Default::default()
        }) {
            StoreError::Region(RegionError::NotLeader { region: RegionId(7), leader }) => {
                leader.map(|peer| peer.id.0)
            }
            other => panic!("{other:?}"),
        };
        assert_eq!(leader_of(Some(peer)), Some(12));
        assert_eq!(leader_of(None), None);
        assert_eq!(
            leader_of(Some(metapb::Peer::default())),
            None,
            "an empty peer must not count as a leader"
        );

        let busy =
            errorpb::ServerIsBusy { reason: "full".into(), backoff_ms: 20, ..Default::default() };
        assert_eq!(
            convert(errorpb::Error { server_is_busy: Some(busy), ..Default::default() }),
            StoreError::Region(RegionError::ServerIsBusy {
                reason: "full".into(),
                retry_after: Duration::from_millis(20)
            })
        );
        let mismatch = errorpb::MismatchPeerId { request_peer_id: 1, store_peer_id: 2 };
        assert_eq!(
            convert(errorpb::Error { mismatch_peer_id: Some(mismatch), ..Default::default() }),
            StoreError::Region(RegionError::RegionNotFound { region: RegionId(7) })
        );
    }

    #[test]
    fn unknown_region_errors_are_transient_unless_their_code_is_permanent() {
        let merging = errorpb::Error { message: "merging".into(), ..Default::default() };
        assert_eq!(convert(merging), StoreError::NotNow("merging".into()));
        let invalid = errorpb::Error { message: "bad key [TK4108]".into(), ..Default::default() };
        assert!(matches!(convert(invalid), StoreError::Refused { code: Code::InvalidRequest, .. }));
        let stale = errorpb::Error {
            message: "it stopped [TK5009]".into(),
            stale_command: Some(errorpb::StaleCommand {}),
            ..Default::default()
        };
        let undetermined = RegionError::Undetermined { reason: "it stopped".into() };
        assert_eq!(convert(stale), StoreError::Region(undetermined));
        assert!(matches!(convert(errorpb::Error::default()), StoreError::NotNow(_)));
        let full =
            errorpb::Error { disk_full: Some(errorpb::DiskFull::default()), ..Default::default() };
        assert!(matches!(convert(full), StoreError::Refused { code: Code::DiskFull, .. }));
    }

    #[test]
    fn error_in_pair_fails_whole_request() {
        let error = kvrpcpb::KeyError {
            abort: "too much [TK4108]; try: less".into(),
            ..Default::default()
        };
        let pair = kvrpcpb::KvPair { error: Some(Box::new(error)), ..Default::default() };
        assert_eq!(
            pairs(vec![kvrpcpb::KvPair::default(), pair]),
            Err(StoreError::Refused { code: Code::InvalidRequest, message: "too much".into() })
        );
    }
}

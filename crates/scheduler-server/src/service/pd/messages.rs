//! Conversions between scheduler types and PD's protobuf messages.

use std::{sync::Arc, time::Duration};

use config::Address;
use proto::{metapb, pdpb};
use rpc::convert;
use scheduler::{Error, Now, RegionInfo, Scheduler, StoreInfo, StoreState, StoreStats};
use tonic::Status;
use types::{KeyRange, RegionId, StoreId, TimeStamp};

/// Serves a `QueryRegion` request, which combines three kinds of lookup:
///
/// - For each key in `keys`, the region that contains the key.
/// - For each key in `prev_keys`, the region just before the one that contains the key.
/// - For each ID in `ids`, the region with that ID.
///
/// Each region appears only once in the response.
pub(super) fn query_regions(
    scheduler: &Scheduler,
    request: &pdpb::QueryRegionRequest,
) -> Result<scheduler::Response<pdpb::QueryRegionResponse>, Error> {
    let mut value = pdpb::QueryRegionResponse::default();
    let mut after = scheduler::LogPosition::default();
    let mut add_region = |found: scheduler::Response<Option<Arc<RegionInfo>>>| {
        after = after.max(found.after);
        let Some(info) = found.value else { return 0 };
        let id = info.region.id.0;
        value.regions_by_id.entry(id).or_insert_with(|| region_response(&info));
        id
    };

    let mut by_key = Vec::with_capacity(request.keys.len());
    for key in &request.keys {
        by_key.push(add_region(scheduler.get_region(key)?));
    }
    let mut by_key_before = Vec::with_capacity(request.prev_keys.len());
    for key in &request.prev_keys {
        by_key_before.push(add_region(scheduler.get_prev_region(key)?));
    }
    for id in &request.ids {
        add_region(scheduler.get_region_by_id(RegionId(*id))?);
    }

    value.key_id_map = by_key;
    value.prev_key_id_map = by_key_before;
    Ok(scheduler::Response { value, after })
}

/// Returns up to `limit` regions that overlap `ranges`. A limit of 0 means no limit. A region that
/// overlaps several consecutive ranges appears only once. As in PD, an empty range yields the region
/// around it.
pub(super) fn batch_scan_regions(
    scheduler: &Scheduler,
    ranges: &[KeyRange],
    limit: usize,
) -> Result<scheduler::Response<Vec<Arc<RegionInfo>>>, Error> {
    let mut value: Vec<Arc<RegionInfo>> = Vec::new();
    let mut after = scheduler::LogPosition::default();
    for range in ranges {
        let found = if range.is_empty() {
            let scheduler::Response { value, after } = scheduler.get_region(&range.start)?;
            let value = Vec::from_iter(value.filter(|info| info.region.range.start < range.end));
            scheduler::Response { value, after }
        } else {
            scheduler.scan_regions(range, limit)?
        };
        after = after.max(found.after);
        for info in found.value {
            if value.last().is_none_or(|last| last.region.id != info.region.id) {
                value.push(info);
            }
        }

        if limit > 0 && value.len() >= limit {
            value.truncate(limit);
            break;
        }
    }
    Ok(scheduler::Response { value, after })
}

/// Returns true if `regions` cover `ranges` without gaps. `regions` must be the sorted result of
/// scanning `ranges`. If the scan stopped because it reached `limit` regions, keys after the last
/// region do not count as a gap.
pub(super) fn covers_ranges(
    regions: &[Arc<RegionInfo>],
    ranges: &[KeyRange],
    limit: usize,
) -> bool {
    let is_truncated = limit > 0 && regions.len() >= limit;
    let mut regions = regions.iter().map(|info| &info.region.range).peekable();

    ranges.iter().all(|range| {
        let mut key = &range.start;
        while let Some(&region) = regions.peek() {
            if *key < region.start {
                return false;
            }
            let reaches_end =
                region.end.is_empty() || (!range.end.is_empty() && region.end >= range.end);
            if reaches_end {
                return true;
            }
            key = key.max(&region.end);
            regions.next();
        }
        is_truncated
    })
}

/// Converts a region heartbeat to the scheduler's `RegionInfo`. Returns `None` if the heartbeat has
/// no region.
pub(super) fn region_info_from_proto(report: pdpb::RegionHeartbeatRequest) -> Option<RegionInfo> {
    let down =
        |down: &pdpb::PeerStats| Some((convert::peer(down.peer.as_ref()?), down.down_seconds));
    let (queries_read, queries_written) = query_counts(report.query_stats.as_ref());
    Some(RegionInfo {
        region: convert::region(report.region?),
        leader: report.leader.as_ref().map(convert::peer),
        term: report.term,
        pending_peers: report.pending_peers.iter().map(convert::peer).collect(),
        down_peers: report.down_peers.iter().filter_map(down).collect(),
        approximate_size: report.approximate_size,
        approximate_keys: report.approximate_keys,
        bytes_written: report.bytes_written,
        bytes_read: report.bytes_read,
        keys_written: report.keys_written,
        keys_read: report.keys_read,
        disk_reads: report.disk_reads,
        queries_written,
        queries_read,
        interval: duration(report.interval.as_ref()),
    })
}

/// Returns the numbers of read requests and write requests. They are classified as in PD.
fn query_counts(stats: Option<&pdpb::QueryStats>) -> (u64, u64) {
    let Some(stats) = stats else { return (0, 0) };
    let sum = |counts: &[u64]| counts.iter().copied().fold(0, u64::saturating_add);
    let pdpb::QueryStats { put, delete, delete_range, prewrite, commit, rollback, .. } = *stats;
    let lock = stats.acquire_pessimistic_lock;
    let writes = [put, delete, delete_range, lock, prewrite, commit, rollback];
    (sum(&[stats.get, stats.scan, stats.coprocessor]), sum(&writes))
}

/// Returns the length of a heartbeat's interval, whose bounds are in Unix seconds.
fn duration(interval: Option<&pdpb::TimeInterval>) -> Duration {
    let seconds = interval.map(|time| time.end_timestamp.saturating_sub(time.start_timestamp));
    Duration::from_secs(seconds.unwrap_or(0))
}

/// Converts a running or finished operator to a `GetOperator` response. As in PD, the operator's
/// kinds are joined into one comma-separated string.
pub(super) fn operator_to_proto(info: scheduler::OperatorInfo) -> pdpb::GetOperatorResponse {
    let status = match info.status {
        scheduler::Status::Running => pdpb::OperatorStatus::Running,
        scheduler::Status::Success => pdpb::OperatorStatus::Success,
        scheduler::Status::Timeout => pdpb::OperatorStatus::Timeout,
        scheduler::Status::Canceled(_) => pdpb::OperatorStatus::Cancel,
        scheduler::Status::Replaced => pdpb::OperatorStatus::Replace,
    };
    pdpb::GetOperatorResponse {
        header: None,
        region_id: info.region.0,
        desc: info.desc.into(),
        status: status.into(),
        kind: info.kinds.join(",").into(),
    }
}

pub(super) fn split_ids_to_proto(ids: scheduler::SplitIds) -> pdpb::SplitId {
    pdpb::SplitId {
        new_region_id: ids.region.0,
        new_peer_ids: ids.peers.iter().map(|id| id.0).collect(),
    }
}

pub(super) fn timestamp_to_proto(timestamp: TimeStamp) -> pdpb::Timestamp {
    pdpb::Timestamp {
        physical: i64::try_from(timestamp.physical_ms()).unwrap_or(i64::MAX),
        logical: i64::try_from(timestamp.logical()).unwrap_or(i64::MAX),
        suffix_bits: 0,
    }
}

pub(super) fn leader_to_proto(info: &RegionInfo) -> Option<metapb::Peer> {
    info.leader.as_ref().map(convert::peer_to_proto)
}

pub(super) fn down_peers_to_proto(info: &RegionInfo) -> Vec<pdpb::PeerStats> {
    let down = |(peer, down_seconds): &(types::Peer, u64)| pdpb::PeerStats {
        peer: Some(convert::peer_to_proto(peer)),
        down_seconds: *down_seconds,
    };
    info.down_peers.iter().map(down).collect()
}

pub(super) fn region_to_proto(info: &RegionInfo) -> pdpb::Region {
    pdpb::Region {
        region: Some(convert::region_to_proto(&info.region)),
        leader: leader_to_proto(info),
        down_peers: down_peers_to_proto(info),
        pending_peers: info.pending_peers.iter().map(convert::peer_to_proto).collect(),
        buckets: None,
    }
}

pub(super) fn region_response(info: &RegionInfo) -> pdpb::RegionResponse {
    let pdpb::Region { region, leader, down_peers, pending_peers, buckets } = region_to_proto(info);
    pdpb::RegionResponse { region, leader, down_peers, pending_peers, buckets }
}

/// Checks that a store's address is one that clients can connect to, because the scheduler hands
/// this address to every client. Embedded stores are exempt: they run in the scheduler's process
/// and have a name instead of an address.
pub(crate) fn check_address(store: &metapb::Store) -> Result<(), Status> {
    if store.address.starts_with("embedded-store-") {
        return Ok(());
    }
    match store.address.parse::<Address>() {
        Ok(address) if !address.is_wildcard() && address.port != 0 => Ok(()),
        _ => Err(Status::unknown(format!(
            "invalid store address \"{}\": expected a HOST:PORT that clients can connect to",
            store.address
        ))),
    }
}

pub(super) fn store_to_proto(info: StoreInfo) -> metapb::Store {
    let store = info.store;
    let node_state = node_state(store.state);
    let nanoseconds =
        |now: Now| i64::try_from(now.wall_ms.saturating_mul(1_000_000)).unwrap_or(i64::MAX);
    metapb::Store {
        id: store.id.0,
        address: store.address,
        state: i32::from(store.state.to_byte()),
        labels: store
            .labels
            .into_iter()
            .map(|(key, value)| metapb::StoreLabel { key, value })
            .collect(),
        version: store.version,
        peer_address: store.peer_address,
        status_address: store.status_address,
        git_hash: store.git_hash,
        start_timestamp: store.start_timestamp,
        deploy_path: store.deploy_path,
        last_heartbeat: info.last_heartbeat.map_or(0, nanoseconds),
        physically_destroyed: false,
        node_state: node_state.into(),
    }
}

/// Converts a store state to `NodeState`, its newer equivalent in PD's API.
pub(super) fn node_state(state: StoreState) -> metapb::NodeState {
    match state {
        StoreState::Up => metapb::NodeState::Serving,
        StoreState::Offline => metapb::NodeState::Removing,
        StoreState::Tombstone => metapb::NodeState::Removed,
    }
}

pub(super) fn stats_from_proto(stats: &pdpb::StoreStats) -> StoreStats {
    let (queries_read, queries_written) = query_counts(stats.query_stats.as_ref());
    StoreStats {
        store_id: StoreId(stats.store_id),
        capacity: stats.capacity,
        available: stats.available,
        used: stats.used_size,
        region_count: stats.region_count,
        sending_snapshots: stats.sending_snap_count,
        receiving_snapshots: stats.receiving_snap_count,
        applying_snapshots: stats.applying_snap_count,
        start_time: stats.start_time,
        is_busy: stats.is_busy,
        bytes_written: stats.bytes_written,
        keys_written: stats.keys_written,
        bytes_read: stats.bytes_read,
        keys_read: stats.keys_read,
        queries_written,
        queries_read,
        interval: duration(stats.interval.as_ref()),
        health: stats.health.as_ref().map(convert::health::from_proto).unwrap_or_default(),
    }
}

pub(super) fn stats_to_proto(info: &StoreInfo) -> pdpb::StoreStats {
    let stats = info.stats.clone().unwrap_or_default();
    pdpb::StoreStats {
        store_id: info.store.id.0,
        capacity: stats.capacity,
        available: stats.available,
        used_size: stats.used,
        region_count: stats.region_count,
        sending_snap_count: stats.sending_snapshots,
        receiving_snap_count: stats.receiving_snapshots,
        applying_snap_count: stats.applying_snapshots,
        start_time: stats.start_time,
        is_busy: stats.is_busy,
        bytes_written: stats.bytes_written,
        keys_written: stats.keys_written,
        bytes_read: stats.bytes_read,
        keys_read: stats.keys_read,
        ..pdpb::StoreStats::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_gaps_unless_truncated_by_limit() {
        let region = |id, start_key: &'static str, end_key: &'static str| {
            let region = metapb::Region {
                id,
                start_key: start_key.into(),
                end_key: end_key.into(),
                ..Default::default()
            };
            let report =
                pdpb::RegionHeartbeatRequest { region: Some(region), ..Default::default() };
            Arc::new(region_info_from_proto(report).unwrap())
        };
        let range = |start: &'static str, end: &'static str| KeyRange::new(start, end);
        let regions = [region(1, "", "c"), region(2, "c", "f"), region(3, "h", "")];

        for (ranges, limit, is_covered) in [
            (vec![range("a", "f")], 0, true),
            (vec![range("a", "b"), range("b", "c"), range("d", "e"), range("i", "")], 0, true),
            (vec![range("a", "g")], 0, false),
            (vec![range("", "")], 0, false),
            (vec![range("g", "i")], 0, false),
        ] {
            assert_eq!(covers_ranges(&regions, &ranges, limit), is_covered, "{ranges:?}");
        }

        assert!(!covers_ranges(&regions[..2], &[range("a", "")], 0));
        assert!(
            covers_ranges(&regions[..2], &[range("a", "")], 2),
            "a scan truncated by the limit should count as covering"
        );
    }
}

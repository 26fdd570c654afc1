//! HTTP handlers that return the scheduler's view of regions.

use std::{io::Write as _, sync::Arc};

use axum::{
    Json,
    extract::{Path, RawQuery, State},
    http::{HeaderName, StatusCode, Uri, header},
};
use proto::metapb;
use scheduler::{Direction, RegionInfo, Scheduler, StoreState, Traffic};
use serde_json::{Value, json};
use types::{Bytes, FeatureLevel, KeyRange, Peer, PeerRole, RegionId, StoreId, hex, parse};

use super::{ApiError, ApiResult, call_core};
use crate::service::pd::PdService;

/// The number of regions that a scan returns if the request has no `limit` parameter.
const SCAN_LIMIT: usize = 16;

/// The number of regions per batch when scanning, and when serializing to JSON. A batch takes 1-2
/// ms. Handlers yield between batches, so that a long listing does not delay other tasks such as
/// TSO requests.
const SCAN_BATCH_SIZE: usize = 1024;
const SERIALIZE_BATCH_SIZE: usize = 32;

/// A region with its current traffic.
pub(super) type Listed = (Arc<RegionInfo>, Traffic);

/// Selects regions. It runs under the scheduler's lock, so it must be quick.
type Predicate = dyn Fn(&Scheduler, &RegionInfo) -> bool + Sync;

/// Lists all regions.
pub(super) async fn all(State(pd): State<PdService>) -> ListResult {
    regions_where(&pd, &|_, _| true).await
}

/// Returns the number of regions.
pub(super) async fn count(State(pd): State<PdService>) -> ApiResult {
    let count = call_core(&pd, |scheduler, _| scheduler.region_count()).await?;
    Ok(Json(json!({ "count": count })))
}

/// Lists up to `limit` regions from `key` to `end_key`. A zero or negative limit means no limit.
pub(super) async fn from_key(State(pd): State<PdService>, RawQuery(query): RawQuery) -> ListResult {
    let query = query.unwrap_or_default();
    let key = |name| stored_key(query_value(&query, name), &query);
    let range = KeyRange { start: key("key")?, end: key("end_key")? };
    let limit = parse_limit(&query)?;
    Ok(serialize_regions(&scan(&pd, range, limit, &|_, _| true).await?).await)
}

/// Lists the regions that have a peer on the given store.
pub(super) async fn by_store(State(pd): State<PdService>, Path(id): Path<u64>) -> ListResult {
    regions_where(&pd, &move |_, info| info.region.peer_on(StoreId(id)).is_some()).await
}

/// Lists the regions that have the condition named by `check`, such as `miss-peer` (too few
/// replicas). The names are PD's, except for `hot-region` and `one-machine`. The latter lists the
/// regions that would lose quorum if a single machine failed.
pub(super) async fn by_check(State(pd): State<PdService>, Path(check): Path<String>) -> ListResult {
    let predicate: fn(&Scheduler, &RegionInfo) -> bool = match check.as_str() {
        "miss-peer" => |scheduler, info| info.region.peers.len() < desired_peers(scheduler, info),
        "extra-peer" => |scheduler, info| info.region.peers.len() > desired_peers(scheduler, info),
        "down-peer" => |_, info| !info.down_peers.is_empty(),
        "pending-peer" => |_, info| !info.pending_peers.is_empty(),
        "learner-peer" => {
            |_, info| info.region.peers.iter().any(|peer| peer.role == PeerRole::Learner)
        }
        "offline-peer" => |scheduler, info| {
            let mut stores =
                info.region.peers.iter().flat_map(|peer| scheduler.get_store(peer.store_id));
            stores.any(|found| found.value.store.state == StoreState::Offline)
        },
        "empty-region" => |scheduler, info| is_empty(scheduler.level(), info),
        "hot-region" => |scheduler, info| {
            let traffic = scheduler.region_traffic(info.region.id);
            Direction::ALL.into_iter().any(|direction| traffic.is_hot(direction))
        },
        "one-machine" => |scheduler, info| scheduler.has_single_point_of_failure(info),
        _ => {
            return Err(ApiError::bad_request(rpc::net::unsupported::message(
                &format!("region check {check}"),
                "use miss-peer, extra-peer, down-peer, pending-peer, learner-peer, offline-peer, \
                 empty-region, hot-region, one-machine or misplaced, or `tinykv regions --store \
                 ID`",
            )));
        }
    };

    regions_where(&pd, &predicate).await
}

fn desired_peers(scheduler: &Scheduler, info: &RegionInfo) -> usize {
    scheduler.desired_replicas(info) + scheduler.desired_learners(info)
}

/// Returns whether a region counts as empty. Size 0 normally means unknown, but stores that predate
/// region merge also report it for empty regions.
pub(super) fn is_empty(level: FeatureLevel, info: &RegionInfo) -> bool {
    info.is_empty() || (info.approximate_size == 0 && level < FeatureLevel::REGION_MERGE)
}

/// Returns the region with the given ID.
pub(super) async fn by_id(State(pd): State<PdService>, Path(id): Path<u64>) -> ApiResult {
    find(&pd, move |scheduler| scheduler.get_region_by_id(RegionId(id))).await
}

/// Returns the region that contains the key in the URL path. The key must be in the encoding that
/// stores use on disk. In the URL it is percent-encoded, or hex-encoded if the query has
/// `format=hex`.
pub(super) async fn by_key(State(pd): State<PdService>, uri: Uri) -> ApiResult {
    // Parse the URI directly because keys are arbitrary bytes and axum's path extractors accept
    // only UTF-8.
    let (_, key) = uri.path().rsplit_once('/').unwrap_or_default();
    let key = stored_key(parse::bytes::from_url(key), uri.query().unwrap_or_default())?;
    find(&pd, move |scheduler| scheduler.get_region(&key)).await
}

pub(super) fn with_traffic(scheduler: &Scheduler, info: Arc<RegionInfo>) -> Listed {
    let traffic = scheduler.region_traffic(info.region.id);
    (info, traffic)
}

async fn find(
    pd: &PdService,
    lookup: impl FnOnce(&Scheduler) -> scheduler::Result<scheduler::Response<Option<Arc<RegionInfo>>>>
    + Send,
) -> ApiResult {
    let found = call_core(pd, move |scheduler, _| {
        let scheduler::Response { value, after } = lookup(scheduler)?;
        Ok(scheduler::Response { value: value.map(|info| with_traffic(scheduler, info)), after })
    });
    match found.await? {
        Some(info) => Ok(Json(region_json(&info))),
        None => Err(ApiError(StatusCode::NOT_FOUND, "region not found".to_owned())),
    }
}

/// Lists the regions that match `predicate`.
async fn regions_where(pd: &PdService, predicate: &Predicate) -> ListResult {
    Ok(serialize_regions(&scan(pd, KeyRange::all(), usize::MAX, predicate).await?).await)
}

/// Scans the first `limit` regions that overlap `range`, and returns those that match `predicate`.
pub(super) async fn scan(
    pd: &PdService,
    range: KeyRange,
    limit: usize,
    predicate: &Predicate,
) -> Result<Vec<Listed>, ApiError> {
    let mut found = Vec::new();
    visit(pd, range, limit, &mut |scheduler, info| {
        if predicate(scheduler, &info) {
            found.push(with_traffic(scheduler, info));
        }
    })
    .await?;
    Ok(found)
}

/// Calls `visitor` under the scheduler's lock for the first `limit` regions that overlap `range`.
pub(super) async fn visit(
    pd: &PdService,
    mut range: KeyRange,
    limit: usize,
    visitor: &mut (dyn FnMut(&Scheduler, Arc<RegionInfo>) + Send),
) -> Result<(), ApiError> {
    let mut remaining = limit;
    while remaining > 0 {
        let count = remaining.min(SCAN_BATCH_SIZE);
        let scanned = call_core(pd, |scheduler, _| {
            let scheduler::Response { value: batch, after } =
                scheduler.scan_regions(&range, count)?;
            let end = batch.last().map(|last| last.region.range.end.clone()).unwrap_or_default();
            for info in batch {
                visitor(scheduler, info);
            }
            Ok(scheduler::Response { value: end, after })
        });
        let end = scanned.await?;

        remaining -= count;
        if end.is_empty() || (!range.end.is_empty() && range.end <= end) {
            break;
        }
        range.start = end;
        tokio::task::yield_now().await;
    }
    Ok(())
}

/// A JSON response that is already serialized.
type SerializedJson = ([(HeaderName, &'static str); 1], Vec<u8>);

pub(super) type ListResult = Result<SerializedJson, ApiError>;

pub(super) async fn serialize_regions(regions: &[Listed]) -> SerializedJson {
    serialize(regions, region_json).await
}

pub(super) async fn serialize<T: Sync>(regions: &[T], to_json: fn(&T) -> Value) -> SerializedJson {
    let mut body = format!("{{\"count\":{},\"regions\":[", regions.len()).into_bytes();
    for (at, part) in regions.chunks(SERIALIZE_BATCH_SIZE).enumerate() {
        for (nth, info) in part.iter().enumerate() {
            if at + nth > 0 {
                body.push(b',');
            }
            write!(body, "{}", to_json(info)).expect("writing to a Vec should not fail");
        }
        tokio::task::yield_now().await;
    }
    body.extend_from_slice(b"]}");
    ([(header::CONTENT_TYPE, "application/json")], body)
}

pub(super) fn region_json((info, traffic): &Listed) -> Value {
    let RegionInfo { region, leader, pending_peers, down_peers, .. } = &**info;
    let rate = |rate: scheduler::Rate| {
        let [bytes, keys, queries] =
            [rate.bytes, rate.keys, rate.queries].map(|rate| rate.round() as u64);
        json!({ "bytes": bytes, "keys": keys, "queries": queries })
    };
    let down =
        |(peer, seconds): &(Peer, u64)| json!({ "peer": peer_json(peer), "down_seconds": seconds });

    json!({
        "id": region.id.0,
        "start_key": hex::upper(&region.range.start),
        "end_key": hex::upper(&region.range.end),
        "epoch": { "conf_ver": region.epoch.conf_ver, "version": region.epoch.version },
        "peers": region.peers.iter().map(peer_json).collect::<Vec<_>>(),
        "leader": leader.as_ref().map_or(json!({}), peer_json),
        "down_peers": down_peers.iter().map(down).collect::<Vec<_>>(),
        "pending_peers": pending_peers.iter().map(peer_json).collect::<Vec<_>>(),
        "written_bytes": info.bytes_written,
        "read_bytes": info.bytes_read,
        "written_keys": info.keys_written,
        "read_keys": info.keys_read,
        // PD's fields above count the traffic since the previous heartbeat. These are per second.
        "read_rate": rate(traffic.read),
        "write_rate": rate(traffic.write),
        // The size is in MiB, rounded up so that a non-empty region never reports 0.
        "approximate_size": info.approximate_size.div_ceil(1 << 20),
        "approximate_keys": info.approximate_keys,
    })
}

fn peer_json(peer: &Peer) -> Value {
    let role = metapb::PeerRole::try_from(i32::from(peer.role.to_byte())).unwrap_or_default();
    json!({
        "id": peer.id.0,
        "store_id": peer.store_id.0,
        "role": peer.role.to_byte(),
        "role_name": role.as_str_name(),
        "is_learner": peer.role == PeerRole::Learner,
    })
}

/// Parses the `limit` parameter. A zero or negative limit means no limit.
pub(super) fn parse_limit(query: &str) -> Result<usize, ApiError> {
    let text = query_value(query, "limit");
    if text.is_empty() {
        return Ok(SCAN_LIMIT);
    }
    match String::from_utf8_lossy(&text).parse::<i64>() {
        Ok(limit) => {
            Ok(usize::try_from(limit).ok().filter(|&limit| limit > 0).unwrap_or(usize::MAX))
        }
        Err(_) => Err(ApiError::bad_request("invalid limit: expected an integer")),
    }
}

/// Returns the value of the query parameter `name`, or an empty value if it is absent.
pub(super) fn query_value(query: &str, name: &str) -> Vec<u8> {
    let mut pairs = parse::bytes::from_query(query);
    pairs.find(|(found, _)| found == name.as_bytes()).map(|(_, value)| value).unwrap_or_default()
}

/// Decodes a key that was taken from a URL. If `query` contains `format=hex`, the key is
/// hex-decoded. Otherwise it is returned unchanged.
pub(super) fn stored_key(key: Vec<u8>, query: &str) -> Result<Bytes, ApiError> {
    match query_value(query, "format").as_slice() {
        b"hex" => from_hex(&String::from_utf8_lossy(&key)),
        _ => Ok(key.into()),
    }
}

/// Decodes a hex-encoded key.
///
/// # Errors
/// Returns 400 Bad Request if `text` is not valid hex.
pub(super) fn from_hex(text: &str) -> Result<Bytes, ApiError> {
    let key = parse::bytes::from_hex(text).map(Bytes::from);
    key.ok_or_else(|| ApiError::bad_request(format!("invalid hex key: {text}")))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[tokio::test]
    async fn serializing_many_regions_yields_to_other_tasks() {
        let polls = Arc::<AtomicUsize>::default();
        let task_polls = Arc::clone(&polls);
        let other = tokio::spawn(async move {
            loop {
                task_polls.fetch_add(1, Ordering::Relaxed);
                tokio::task::yield_now().await;
            }
        });
        let region = Listed::default();
        let regions = vec![region; 10 * SERIALIZE_BATCH_SIZE + 1];
        let (_, body) = serialize_regions(&regions).await;
        assert!(polls.load(Ordering::Relaxed) >= 10);
        other.abort();
        let listed: Value = serde_json::from_slice(&body).unwrap();
        assert_eq!(listed["count"], regions.len());
        assert_eq!(listed["regions"].as_array().unwrap().len(), regions.len());
        assert_eq!(serialize_regions(&[]).await.1, br#"{"count":0,"regions":[]}"#);
    }

    #[test]
    fn key_encoding_matches_pd() {
        assert_eq!(hex::upper(b"r\x00\xff"), "7200FF");
        let key = |key: &[u8], query| stored_key(key.to_vec(), query).map_err(|error| error.1);
        assert_eq!(key(b"7200fF", "limit=1&format=hex").as_deref(), Ok(&b"r\x00\xff"[..]));
        assert_eq!(key(b"\xff", "format=").as_deref(), Ok(&b"\xff"[..]));
        assert!(key(b"7x", "format=hex").is_err());
    }
}

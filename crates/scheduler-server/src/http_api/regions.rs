//! HTTP handlers that return the scheduler's view of regions.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
};

use axum::{
    Json,
    extract::{Path, RawQuery, State},
    http::{StatusCode, Uri},
};
use health::{ImpairedStores, Summarizer};
use proto::metapb;
use scheduler::{Direction, RegionInfo, Scheduler, StoreState, Traffic};
use serde_json::{Value, json};
use types::{Bytes, KeyRange, Peer, PeerRole, RegionId, StoreId, parse};

use super::{
    ApiError, ApiResult, call_core, placement_state,
    region_scan::{Cursor, ListResult, Listing, summarize_regions},
    respond,
};
use crate::service::pd::PdService;

/// The number of regions that a scan returns if the request has no `limit` parameter.
const SCAN_LIMIT: usize = 16;

/// A region with its current traffic.
pub(super) type Listed = (Arc<RegionInfo>, Traffic);

/// Lists all regions.
pub(super) async fn all(State(pd): State<PdService>) -> ListResult {
    list(pd, Cursor::all(), |_, _| true).await
}

/// Returns the number of regions.
pub(super) async fn count(State(pd): State<PdService>) -> ApiResult {
    let count = call_core(&pd, |scheduler, _| scheduler.region_count()).await?;
    Ok(Json(json!({ "count": count })))
}

/// Counts the regions in each condition, given the stores that the caller has found impaired. Does
/// not wait for durability, because `tinykv status` must work while this member's disk hangs.
pub(super) async fn summary(State(pd): State<PdService>, RawQuery(query): RawQuery) -> ApiResult {
    let query = query.unwrap_or_default();
    let stores = |name| -> Result<BTreeSet<StoreId>, ApiError> {
        let invalid = |_| ApiError::bad_request(format!("invalid {name}: expected store IDs"));
        let ids = String::from_utf8_lossy(&query_value(&query, name)).into_owned();
        ids.split_terminator(',').map(|id| id.parse().map(StoreId).map_err(invalid)).collect()
    };
    let lost = stores("lost")?;
    let impaired = ImpairedStores {
        unavailable: &stores("unavailable")? | &lost,
        lost,
        full: stores("full")?,
    };

    let summarizer = call_core(&pd, |scheduler, now| {
        let value = Summarizer::for_scheduler(scheduler, now, &impaired)?;
        Ok(scheduler::Response { value, after: scheduler::LogPosition::default() })
    });
    let summary = summarize_regions(&pd, summarizer.await?).await?;
    // A deposed leader forgets which peers are down or pending.
    pd.scheduler().check_leader()?;
    respond(&summary)
}

/// Lists up to `limit` regions from `key` to `end_key`. A zero or negative limit means no limit.
pub(super) async fn from_key(State(pd): State<PdService>, RawQuery(query): RawQuery) -> ListResult {
    let query = query.unwrap_or_default();
    let key = |name| stored_key(query_value(&query, name), &query);
    let range = KeyRange { start: key("key")?, end: key("end_key")? };
    let limit = parse_limit(&query)?;
    list(pd, Cursor { range, remaining: limit }, |_, _| true).await
}

/// Lists the regions that have a peer on the given store.
pub(super) async fn by_store(State(pd): State<PdService>, Path(id): Path<u64>) -> ListResult {
    list(pd, Cursor::all(), move |_, info| info.region.peer_on(StoreId(id)).is_some()).await
}

/// Lists the regions that have the condition named by `check`, such as `miss-peer` (too few
/// replicas). The names are PD's, except for `hot-region` and `one-machine`.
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
        "empty-region" => |_, info| info.is_empty(),
        "hot-region" => |scheduler, info| {
            let traffic = scheduler.region_traffic(info.region.id);
            Direction::ALL.into_iter().any(|direction| traffic.is_hot(direction))
        },
        "one-machine" => return placement_state::single_points(pd).await,
        _ => {
            return Err(ApiError::bad_request(rpc::net::unsupported::message(
                &format!("region check {check}"),
                "use miss-peer, extra-peer, down-peer, pending-peer, learner-peer, offline-peer, \
                 empty-region, hot-region, one-machine or misplaced, or `tinykv regions --store \
                 ID`",
            )));
        }
    };

    list(pd, Cursor::all(), predicate).await
}

fn desired_peers(scheduler: &Scheduler, info: &RegionInfo) -> usize {
    scheduler.desired_replicas(info) + scheduler.desired_learners(info)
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

/// Lists the regions that match `predicate`, which runs under the scheduler's lock.
async fn list(
    pd: PdService,
    cursor: Cursor,
    predicate: impl Fn(&Scheduler, &RegionInfo) -> bool + Send + Sync + 'static,
) -> ListResult {
    let select = Box::new(move |scheduler: &Scheduler, info: Arc<RegionInfo>| {
        predicate(scheduler, &info).then(|| with_traffic(scheduler, info))
    });
    Listing { found: VecDeque::new(), cursor, select, to_json: region_json }.respond(pd).await
}

/// Lists regions that the caller has already selected.
pub(super) async fn list_found(pd: PdService, found: Vec<Listed>) -> ListResult {
    let cursor = Cursor { remaining: 0, ..Cursor::all() };
    let listing = Listing {
        found: found.into(),
        cursor,
        select: Box::new(|_, _| None),
        to_json: region_json,
    };
    listing.respond(pd).await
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
        "start_key": hex::encode_upper(&region.range.start),
        "end_key": hex::encode_upper(&region.range.end),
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
        // PD has no such field. As in heartbeats, 0 means unknown and 1 means empty.
        "approximate_bytes": info.approximate_size,
        "approximate_keys": info.approximate_keys,
    })
}

pub(super) fn peer_json(peer: &Peer) -> Value {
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
    let key = hex::decode(text).map(Bytes::from);
    key.map_err(|_| ApiError::bad_request(format!("invalid hex key: {text}")))
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt as _, StreamExt as _};
    use rpc::{net::acceptor::Access, process::Process};
    use scheduler_group::{Options, SchedulerHandle};
    use types::{ApiMode, PeerId, Region, RegionEpoch};

    use super::*;
    use crate::service::pd::Member;

    /// Returns a scheduler with the regions 1 to `count`, all on store 1.
    async fn scheduler_with(count: u64) -> PdService {
        let process = Process::new(Access::default());
        let fs = Arc::new(runtime::sim::SimFs::new());
        let options = Options::new(ApiMode::V1Ttl, runtime::Rng::new(1));
        let handle =
            SchedulerHandle::open(fs, Arc::clone(&process.clock), "/s".as_ref(), options).unwrap();
        let fill = handle.run(|scheduler, _| {
            let store =
                scheduler::Store { id: StoreId(1), address: "s".into(), ..Default::default() };
            let _ = scheduler.bootstrap(store, Vec::new(), ApiMode::V1Ttl)?;
            for id in 1..=count {
                let peer = Peer { id: PeerId(id), store_id: StoreId(1), ..Peer::default() };
                let range = KeyRange::new(format!("{id:05}"), format!("{:05}", id + 1));
                let region = Region {
                    id: RegionId(id),
                    range,
                    epoch: RegionEpoch::FIRST,
                    peers: vec![peer],
                };
                let info = RegionInfo { region, leader: Some(peer), ..RegionInfo::default() };
                let _ = scheduler.region_heartbeat(info)?;
            }
            scheduler.region_count()
        });
        fill.await.unwrap();
        PdService::new(handle.clone(), handle.cluster_id(), Member::default(), 3, &process)
    }

    #[tokio::test]
    async fn long_listing_yields_and_is_sent_in_chunks() {
        for (count, expected_chunks) in [(0, 1), (1024, 1), (1025, 2), (3072, 3)] {
            let pd = scheduler_with(count).await;
            assert!(all(State(pd.clone())).now_or_never().is_none());
            let body = all(State(pd)).await.unwrap().1.into_data_stream();
            let chunks: Vec<Bytes> = body.map(Result::unwrap).collect().await;
            assert_eq!(chunks.len(), expected_chunks);

            let listed: Value = serde_json::from_slice(&chunks.concat()).unwrap();
            assert_eq!(listed["count"], count);
            assert!(listed["regions"].as_array().unwrap().iter().map(|it| &it["id"]).eq(1..=count));
        }
    }

    #[tokio::test]
    async fn summary_depends_on_the_stores_that_the_caller_names() {
        let pd = scheduler_with(1000).await;
        let get = |query: &str| summary(State(pd.clone()), RawQuery(Some(query.to_owned())));
        for (query, unavailable, lost) in
            [("", 0, 0), ("unavailable=1,9", 1000, 0), ("lost=1", 1000, 1000)]
        {
            let Json(found) = get(query).await.unwrap();
            assert_eq!(found["counts"]["unavailable"], unavailable);
            assert_eq!(found["lost_quorums"]["regions"], lost);
            assert_eq!(found["counts"]["unknown_ranges"], 2);
        }
        assert_eq!(get("full=x").await.unwrap_err().0, StatusCode::BAD_REQUEST);
    }

    #[test]
    fn key_encoding_matches_pd() {
        let key = |key: &[u8], query| stored_key(key.to_vec(), query).map_err(|error| error.1);
        assert_eq!(key(b"7200fF", "limit=1&format=hex").as_deref(), Ok(&b"r\x00\xff"[..]));
        assert_eq!(key(b"\xff", "format=").as_deref(), Ok(&b"\xff"[..]));
        assert!(key(b"7x", "format=hex").is_err());
    }
}

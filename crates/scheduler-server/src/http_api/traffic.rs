//! HTTP handlers for traffic and size statistics, in PD's JSON format.

use std::collections::BTreeMap;

use axum::{
    Json,
    extract::{Query, RawQuery, State},
};
use scheduler::{Direction, HotRegion, Rate, Response, StoreFilter, Traffic};
use serde_json::{Map, Value, json};
use types::{KeyRange, Peer, PeerRole, StoreId};

use super::{
    ApiError, ApiResult, call_core,
    region_scan::visit,
    regions::{query_value, stored_key},
    to_object,
};
use crate::service::pd::PdService;

type Parameters = Query<Vec<(String, String)>>;

/// Lists the read-hot regions by store. `store_id` parameters select the stores.
pub(super) async fn read_regions(State(pd): State<PdService>, parameters: Parameters) -> ApiResult {
    hot_regions(&pd, Direction::Read, parameters).await
}

/// Lists the write-hot regions by store. `store_id` parameters select the stores.
pub(super) async fn write_regions(
    State(pd): State<PdService>,
    parameters: Parameters,
) -> ApiResult {
    hot_regions(&pd, Direction::Write, parameters).await
}

/// Returns the read and write rates of all stores.
pub(super) async fn stores(State(pd): State<PdService>) -> ApiResult {
    let stores = store_traffic(&pd).await?;
    let by_store = |value: fn(&Traffic) -> f64| -> Map<String, Value> {
        to_object(stores.iter().map(|(id, traffic)| (id.to_string(), value(traffic).into())))
    };
    Ok(Json(json!({
        "bytes-write-rate": by_store(|traffic| traffic.write.bytes),
        "bytes-read-rate": by_store(|traffic| traffic.read.bytes),
        "keys-write-rate": by_store(|traffic| traffic.write.keys),
        "keys-read-rate": by_store(|traffic| traffic.read.keys),
        "query-write-rate": by_store(|traffic| traffic.write.queries),
        "query-read-rate": by_store(|traffic| traffic.read.queries),
    })))
}

/// Sums up the regions that overlap the range from `start_key` to `end_key`. Sizes are in MiB, and
/// traffic is per second.
pub(super) async fn region_stats(
    State(pd): State<PdService>,
    RawQuery(query): RawQuery,
) -> ApiResult {
    let query = query.unwrap_or_default();
    let key = |name| stored_key(query_value(&query, name), &query);
    let range = KeyRange { start: key("start_key")?, end: key("end_key")? };

    let mut total = Sums::default();
    let mut as_peer = BTreeMap::new();
    let mut as_leader = BTreeMap::new();
    let mut empty_count = 0;
    visit(&pd, range, usize::MAX, &mut |scheduler, info| {
        empty_count += u64::from(info.is_empty());
        let traffic = scheduler.region_traffic(info.region.id);
        let add = |sums: &mut Sums| {
            sums.count += 1;
            sums.size = sums.size.saturating_add(info.approximate_size.div_ceil(1 << 20));
            sums.keys = sums.keys.saturating_add(info.approximate_keys);
            sums.traffic = sums.traffic.plus(traffic);
        };
        add(&mut total);
        for peer in &info.region.peers {
            add(as_peer.entry(peer.store_id).or_default());
        }
        if let Some(leader) = info.leader {
            add(as_leader.entry(leader.store_id).or_default());
        }
    })
    .await?;

    let by_store = |stores: &BTreeMap<StoreId, Sums>, value: fn(&Sums) -> u64| -> Map<_, _> {
        to_object(stores.iter().map(|(id, sums)| (id.to_string(), value(sums).into())))
    };
    Ok(Json(json!({
        "count": total.count,
        "empty_count": empty_count,
        "storage_size": total.size,
        "user_storage_size": total.size,
        "storage_keys": total.keys,
        "store_leader_count": by_store(&as_leader, |sums| sums.count),
        "store_peer_count": by_store(&as_peer, |sums| sums.count),
        "store_leader_size": by_store(&as_leader, |sums| sums.size),
        "store_leader_keys": by_store(&as_leader, |sums| sums.keys),
        "store_peer_size": by_store(&as_peer, |sums| sums.size),
        "store_peer_keys": by_store(&as_peer, |sums| sums.keys),
        "store_write_bytes": by_store(&as_peer, |sums| sums.traffic.write.bytes as u64),
        "store_write_keys": by_store(&as_peer, |sums| sums.traffic.write.keys as u64),
        "store_write_query": by_store(&as_peer, |sums| sums.traffic.write.queries as u64),
        "store_leader_read_bytes": by_store(&as_leader, |sums| sums.traffic.read.bytes as u64),
        "store_leader_read_keys": by_store(&as_leader, |sums| sums.traffic.read.keys as u64),
        "store_leader_read_query": by_store(&as_leader, |sums| sums.traffic.read.queries as u64),
        "store_engine": to_object(as_peer.keys().map(|id| (id.to_string(), "tikv".into()))),
    })))
}

/// The totals of a set of regions.
#[derive(Debug, Default)]
struct Sums {
    count: u64,
    size: u64,
    keys: u64,
    traffic: Traffic,
}

/// Returns the traffic of all stores except tombstones.
async fn store_traffic(pd: &PdService) -> Result<BTreeMap<StoreId, Traffic>, ApiError> {
    let stores = call_core(pd, |scheduler, _| {
        let Response { value, after } = scheduler.all_stores(StoreFilter::ExceptTombstone)?;
        let mut traffic = BTreeMap::new();
        for info in value {
            traffic.insert(info.store.id, scheduler.store_traffic(info.store.id));
        }
        Ok(Response { value: traffic, after })
    });
    stores.await
}

async fn hot_regions(
    pd: &PdService,
    direction: Direction,
    Query(parameters): Parameters,
) -> ApiResult {
    let mut stores = store_traffic(pd).await?;
    let mut selected = Vec::new();
    for (_, id) in parameters.iter().filter(|(name, _)| name == "store_id") {
        let invalid = |_| ApiError::bad_request(format!("invalid store id: {id}"));
        let id = id.parse().map(StoreId).map_err(invalid)?;
        if !stores.contains_key(&id) {
            return Err(scheduler::Error::StoreNotFound { id }.into());
        }
        selected.push(id);
    }
    stores.retain(|id, _| selected.is_empty() || selected.contains(id));

    let hot = call_core(pd, move |scheduler, _| {
        Ok(Response { value: scheduler.hot_regions(direction), after: Default::default() })
    });
    let mut hot = hot.await?;
    hot.sort_by(|a, b| b.rate.bytes.total_cmp(&a.rate.bytes));

    let mut as_peer = Map::new();
    let mut as_leader = Map::new();
    for (store, traffic) in stores {
        let on_store = hot.iter().filter_map(|hot| Some((hot, *hot.info.region.peer_on(store)?)));
        let leaders: Vec<_> = on_store.clone().filter(|(hot, peer)| is_leader(hot, peer)).collect();
        // Only leaders report reads.
        let peers = if direction == Direction::Read { leaders.clone() } else { on_store.collect() };
        as_peer.insert(store.to_string(), store_json(traffic.rate(direction), &peers));
        as_leader.insert(store.to_string(), store_json(traffic.rate(direction), &leaders));
        tokio::task::yield_now().await;
    }
    Ok(Json(json!({ "as_peer": as_peer, "as_leader": as_leader })))
}

fn is_leader(hot: &HotRegion, peer: &Peer) -> bool {
    hot.info.leader.is_some_and(|leader| leader.id == peer.id)
}

/// Describes a store's total rate and its hot peers.
fn store_json(store: Rate, peers: &[(&HotRegion, Peer)]) -> Value {
    let total =
        |value: fn(&Rate) -> f64| peers.iter().fold(0.0, |sum, (hot, _)| sum + value(&hot.rate));
    let peer_json = |(hot, peer): &(&HotRegion, Peer)| {
        json!({
            "store_id": peer.store_id.0,
            "stores": hot.info.region.peers.iter().map(|peer| peer.store_id.0).collect::<Vec<_>>(),
            "is_leader": is_leader(hot, peer),
            "is_learner": peer.role == PeerRole::Learner,
            "region_id": hot.info.region.id.0,
            "hot_degree": hot.degree,
            "flow_bytes": hot.rate.bytes,
            "flow_keys": hot.rate.keys,
            "flow_query": hot.rate.queries,
        })
    };

    json!({
        "store_bytes": store.bytes,
        "store_keys": store.keys,
        "store_query": store.queries,
        "total_flow_bytes": total(|rate| rate.bytes),
        "total_flow_keys": total(|rate| rate.keys),
        "total_flow_query": total(|rate| rate.queries),
        "regions_count": peers.len(),
        "statistics": peers.iter().map(peer_json).collect::<Vec<_>>(),
    })
}

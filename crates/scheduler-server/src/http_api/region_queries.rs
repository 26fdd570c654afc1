//! HTTP handlers that rank regions, and that find regions by their position in the key space.

use std::{cmp::Reverse, collections::BTreeMap};

use axum::{
    Json, Router,
    extract::{Path, RawQuery, State},
    http::StatusCode,
    routing::{MethodRouter, get},
};
use client::KeyLayout;
use scheduler::Response;
use serde_json::json;
use types::{Bytes, KeyMode, KeyRange, RegionId};

use super::{
    ApiError, ApiResult, boxed, call_core,
    region_scan::{ListResult, visit},
    regions::{Listed, list_found, parse_limit, with_traffic},
};
use crate::service::pd::PdService;

pub(super) fn router() -> Router<PdService> {
    // Traffic is ranked by rate, because the heartbeats of regions cover different intervals.
    Router::new()
        .route("/regions/readflow", top(|(_, traffic)| traffic.read.bytes.ceil() as u64))
        .route("/regions/writeflow", top(|(_, traffic)| traffic.write.bytes.ceil() as u64))
        .route("/regions/readquery", top(|(_, traffic)| traffic.read.queries.ceil() as u64))
        .route("/regions/writequery", top(|(_, traffic)| traffic.write.queries.ceil() as u64))
        .route("/regions/size", top(|(info, _)| info.approximate_size))
        .route("/regions/keys", top(|(info, _)| info.approximate_keys))
        .route("/regions/confver", top(|(info, _)| info.region.epoch.conf_ver))
        .route("/regions/version", top(|(info, _)| info.region.epoch.version))
        .route("/regions/sibling/{id}", get(boxed(siblings)))
        .route("/regions/keyspace/id/{id}", get(boxed(in_keyspace)))
        .route("/regions/range-holes", get(boxed(range_holes)))
}

/// Builds a route that lists the `limit` regions with the highest score, highest first.
fn top(score: fn(&Listed) -> u64) -> MethodRouter<PdService> {
    get(boxed(move |State(pd): State<PdService>, RawQuery(query): RawQuery| async move {
        let limit = parse_limit(&query.unwrap_or_default())?;
        let mut best = BTreeMap::new();
        visit(&pd, KeyRange::all(), usize::MAX, &mut |scheduler, info| {
            let region = with_traffic(scheduler, info);
            best.insert((Reverse(score(&region)), region.0.region.range.start.clone()), region);
            if best.len() > limit {
                best.pop_last();
            }
        })
        .await?;
        list_found(pd, best.into_values().collect()).await
    }))
}

/// Lists the regions directly before and after a region.
async fn siblings(State(pd): State<PdService>, Path(id): Path<u64>) -> ListResult {
    let found = call_core(&pd, move |scheduler, _| {
        let Response { value, after } = scheduler.get_region_by_id(RegionId(id))?;
        let Some(info) = value else { return Ok(Response { value: None, after }) };

        let KeyRange { start, end } = &info.region.range;
        let previous = scheduler.get_prev_region(start)?.value;
        let next = scheduler.get_region(end)?.value.filter(|_| !end.is_empty());
        let siblings = previous.into_iter().chain(next).map(|info| with_traffic(scheduler, info));
        Ok(Response { value: Some(siblings.collect::<Vec<_>>()), after })
    });

    match found.await? {
        Some(siblings) => list_found(pd.clone(), siblings).await,
        None => Err(ApiError(StatusCode::NOT_FOUND, format!("region {id} not found"))),
    }
}

/// Lists up to `limit` regions that overlap the raw or the transactional keys of a keyspace.
async fn in_keyspace(
    State(pd): State<PdService>,
    Path(id): Path<u32>,
    RawQuery(query): RawQuery,
) -> ListResult {
    let limit = parse_limit(&query.unwrap_or_default())?;
    call_core(&pd, move |scheduler, _| scheduler.keyspace_by_id(id)).await?;

    let mut regions = Vec::new();
    for mode in [KeyMode::Raw, KeyMode::Txn] {
        let layout = KeyLayout::in_keyspace(mode, id);
        let keys = layout.request_range(KeyRange::all());
        let range = KeyRange::new(layout.region_key(&keys.start), layout.region_key(&keys.end));
        let remaining = limit - regions.len();
        visit(&pd, range, remaining, &mut |core, info| regions.push(with_traffic(core, info)))
            .await?;
    }
    regions.dedup_by_key(|(info, _)| info.region.id);
    list_found(pd, regions).await
}

/// Lists the key ranges for which the scheduler knows no region.
async fn range_holes(State(pd): State<PdService>) -> ApiResult {
    let mut covered = Vec::<KeyRange>::new();
    visit(&pd, KeyRange::all(), usize::MAX, &mut |_, info| match covered.last_mut() {
        Some(last) if info.region.range.start <= last.end => {
            last.end = info.region.range.end.clone()
        }
        _ => covered.push(info.region.range.clone()),
    })
    .await?;
    let holes = holes(covered.iter());
    Ok(Json(
        holes
            .iter()
            .map(|hole| json!([hex::encode_upper(&hole.start), hex::encode_upper(&hole.end)]))
            .collect(),
    ))
}

/// Returns the parts of the key space that the sorted `ranges` do not cover.
fn holes<'a>(ranges: impl Iterator<Item = &'a KeyRange>) -> Vec<KeyRange> {
    let mut holes = Vec::new();
    let mut covered = Bytes::new();
    for range in ranges {
        if range.start > covered {
            holes.push(KeyRange::new(covered, range.start.clone()));
        }
        if range.end.is_empty() {
            return holes;
        }
        covered = range.end.clone();
    }
    holes.push(KeyRange::new(covered, Bytes::new()));
    holes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn holes_are_the_complement_of_the_regions() {
        let inner = [KeyRange::new("a", "b"), KeyRange::new("c", "d")];
        let outer = [KeyRange::new("", "a"), KeyRange::new("b", "c"), KeyRange::new("d", "")];
        assert_eq!(holes(inner.iter()), outer);
        assert_eq!(holes(outer.iter()), inner);
    }
}

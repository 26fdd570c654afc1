//! HTTP handlers that report whether regions follow their placement rules, and why not.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, VecDeque},
};

use axum::{
    Json,
    extract::{RawQuery, State},
};
use scheduler::{Misplacement, ReplicationState};
use serde_json::{Value, json};
use types::KeyRange;

use super::{
    ApiResult,
    region_scan::{Cursor, ListResult, Listing, visit},
    regions::{Listed, from_hex, query_value, region_json, with_traffic},
};
use crate::service::pd::PdService;

/// The number of distinct reasons in a summary.
const REASONS_MAX: usize = 16;

/// Returns only the state from [`progress`]. TiDB shows it in `SHOW PLACEMENT`.
pub(super) async fn replicated(pd: State<PdService>, query: RawQuery) -> ApiResult {
    let Json(mut summary) = progress(pd, query).await?;
    Ok(Json(summary["state"].take()))
}

/// Summarises the regions between the hex keys `startKey` and `endKey`. PD has no such route.
pub(super) async fn progress(State(pd): State<PdService>, RawQuery(query): RawQuery) -> ApiResult {
    let query = query.unwrap_or_default();
    let key = |name| from_hex(&String::from_utf8_lossy(&query_value(&query, name)));
    let range = KeyRange { start: key("startKey")?, end: key("endKey")? };

    let mut counts = BTreeMap::<ReplicationState, u64>::new();
    let mut reasons = BTreeMap::new();
    let mut excluded = 0_u64;
    // The first key for which no region has been seen. It stops at a gap in the region tree.
    let mut uncovered = Some(range.start.clone());
    visit(&pd, range.clone(), usize::MAX, &mut |scheduler, info| {
        let keys = &info.region.range;
        if uncovered.as_ref().is_some_and(|key| keys.contains(key)) {
            uncovered = Some(keys.end.clone()).filter(|end| !end.is_empty());
        }
        let Some(Misplacement { state, reason, .. }) = scheduler.placement_problem(&info) else {
            *counts.entry(ReplicationState::Replicated).or_default() += 1;
            return;
        };
        excluded += u64::from(scheduler.has_excluded_replica(&info, &range));
        *counts.entry(state).or_default() += 1;
        let (regions, _) = reasons.entry((Reverse(state), reason)).or_insert((0, info.region.id));
        *regions += 1_u64;
        if reasons.len() > REASONS_MAX {
            reasons.pop_last();
        }
    })
    .await?;

    let gap = uncovered.filter(|key| range.contains(key)).map(|_| ReplicationState::InProgress);
    let worst = counts.keys().copied().chain(gap).max().unwrap_or(ReplicationState::Replicated);
    let count = |state| counts.get(&state).copied().unwrap_or(0);
    let reasons = reasons.into_iter().map(|((Reverse(state), reason), (regions, example))| {
        json!({ "reason": reason, "state": name(state), "regions": regions, "example": example.0 })
    });
    Ok(Json(json!({
        "state": name(worst),
        "regions": counts.values().sum::<u64>(),
        "placed": count(ReplicationState::Replicated),
        "in_progress": count(ReplicationState::InProgress),
        "pending": count(ReplicationState::Pending),
        "on_excluded_stores": gap.is_none().then_some(excluded),
        "reasons": reasons.collect::<Value>(),
    })))
}

/// Lists the regions that do not follow their rules, each with its state and the reason.
pub(super) async fn misplaced(State(pd): State<PdService>) -> ListResult {
    let listing = Listing::<(Misplacement, Listed)> {
        found: VecDeque::new(),
        cursor: Cursor::all(),
        select: Box::new(|core, info| {
            Some((core.placement_problem(&info)?, with_traffic(core, info)))
        }),
        to_json: |(misplacement, region)| {
            let mut json = region_json(region);
            json["state"] = json!(name(misplacement.state));
            json["reason"] = json!(misplacement.reason);
            json
        },
    };
    listing.respond(pd).await
}

/// Lists the regions whose quorum depends on one failure domain. The reason names the domain.
pub(super) async fn single_points(pd: PdService) -> ListResult {
    let listing = Listing::<(String, Listed)> {
        found: VecDeque::new(),
        cursor: Cursor::all(),
        select: Box::new(|core, info| {
            Some((core.single_point_of_failure(&info)?, with_traffic(core, info)))
        }),
        to_json: |(domain, region)| {
            let mut json = region_json(region);
            json["reason"] = json!(format!("would lose quorum if {domain} failed"));
            json
        },
    };
    listing.respond(pd).await
}

fn name(state: ReplicationState) -> &'static str {
    match state {
        ReplicationState::Replicated => "REPLICATED",
        ReplicationState::InProgress => "INPROGRESS",
        ReplicationState::Pending => "PENDING",
    }
}

//! HTTP handlers that show store status and decommission stores.

use std::time::{Duration, UNIX_EPOCH};

use axum::{
    Json,
    extract::{Path, Query, State},
    http::StatusCode,
};
use scheduler::{
    Now, Rebalancing, ScheduleConfig, Scheduler, StoreFilter, StoreInfo, StoreProgress, StoreState,
};
use serde_json::{Value, json};
use types::StoreId;

use super::{ApiError, ApiResult, call_core, labels::format_duration, success};
use crate::service::pd::PdService;

type Parameters = Query<Vec<(String, String)>>;

/// Lists stores. If the query has one or more `state=N` parameters, lists the stores in those
/// states. Otherwise lists all stores except tombstones.
pub(super) async fn list(State(pd): State<PdService>, Query(parameters): Parameters) -> ApiResult {
    let invalid = |_| ApiError::bad_request("invalid state: expected a numeric store state");
    let mut states: Vec<u8> = Vec::new();
    for (name, value) in &parameters {
        if name == "state" {
            states.push(value.parse().map_err(invalid)?);
        }
    }

    let filter = if states.is_empty() { StoreFilter::ExceptTombstone } else { StoreFilter::All };
    let has_state =
        move |info: &StoreInfo| states.is_empty() || states.contains(&info.store.state.to_byte());
    listing(&stores_where(&pd, filter, &has_state).await?)
}

/// Lists the stores whose `state_name` is in the `state` parameters, or all stores without any.
pub(super) async fn by_state_name(
    State(pd): State<PdService>,
    Query(parameters): Parameters,
) -> ApiResult {
    const NAMES: [&str; 5] = ["Up", "Disconnected", "Down", "Offline", "Tombstone"];

    let mut names = Vec::new();
    for (_, state) in parameters.iter().filter(|(name, state)| name == "state" && !state.is_empty())
    {
        let Some(name) = NAMES.into_iter().find(|name| name.eq_ignore_ascii_case(state)) else {
            let message = format!("unknown state {state}: expected one of {}", NAMES.join(", "));
            return Err(ApiError::bad_request(message));
        };
        names.push(Value::from(name));
    }

    let mut stores = stores_where(&pd, StoreFilter::All, &|_| true).await?;
    stores.retain(|store| names.is_empty() || names.contains(&store["store"]["state_name"]));
    listing(&stores)
}

/// Describes the stores that match both `filter` and `predicate`.
pub(super) async fn stores_where(
    pd: &PdService,
    filter: StoreFilter,
    predicate: &(dyn Fn(&StoreInfo) -> bool + Sync),
) -> Result<Vec<Value>, ApiError> {
    let stores = call_core(pd, move |scheduler, now| {
        let stores = scheduler.all_stores(filter)?;
        let matching = stores.value.iter().filter(|info| predicate(info));
        let value = matching.map(|info| store_json(scheduler, info, now)).collect();
        Ok(scheduler::Response { value, after: stores.after })
    });
    stores.await
}

/// Builds the response for a list of stores.
pub(super) fn listing(stores: &[Value]) -> ApiResult {
    Ok(Json(json!({ "count": stores.len(), "stores": stores })))
}

/// Returns one store, even if it is a tombstone.
pub(super) async fn by_id(State(pd): State<PdService>, Path(id): Path<u64>) -> ApiResult {
    let store = call_core(&pd, move |scheduler, now| {
        let store = scheduler.get_store(StoreId(id))?;
        let value = store_json(scheduler, &store.value, now);
        Ok(scheduler::Response { value, after: store.after })
    });
    Ok(Json(store.await?))
}

/// Returns the progress of the store `?id=N`, or the average of all stores with `?action=preparing`
/// or `?action=removing`.
pub(super) async fn progress(
    State(pd): State<PdService>,
    Query(parameters): Parameters,
) -> ApiResult {
    let find = |name| parameters.iter().find(|it| it.0 == name).map(|it| it.1.as_str());
    let id = find("id").map(parse_id).transpose()?;
    let action = find("action").filter(|_| id.is_none());
    if id.is_none() && action.is_none_or(str::is_empty) {
        return Err(ApiError::bad_request("expected id=N, action=preparing or action=removing"));
    }

    let rebalancing = call_core(&pd, |scheduler, _| {
        Ok(scheduler::Response { value: scheduler.rebalancing(), after: Default::default() })
    });
    let Rebalancing { receiving, leaving, .. } = rebalancing.await?.unwrap_or_default();

    for (name, mut stores) in [("preparing", receiving), ("removing", leaving)] {
        stores.retain(|store, _| id == Some(*store) || action == Some(name));
        if stores.is_empty() {
            continue;
        }

        let mut progress = average_progress(&Vec::from_iter(stores.into_values()));
        progress["action"] = name.into();
        if let Some(id) = id {
            progress["store_id"] = id.0.into();
        }
        return Ok(Json(progress));
    }
    Err(ApiError(StatusCode::NOT_FOUND, "no progress found: no such data is moving".to_owned()))
}

/// Averages each field over `stores`, as PD does. The speed is in MiB per second.
fn average_progress(stores: &[StoreProgress]) -> Value {
    let (mut progress, mut speed, mut left_seconds) = (0.0, 0.0, 0.0);
    for store in stores {
        let [moved, left, rate] =
            [store.bytes_moved, store.bytes_left, store.bytes_per_second].map(|it| it as f64);
        progress += if left > 0.0 { moved / (moved + left) } else { 1.0 };
        speed += rate / f64::from(1 << 20);
        left_seconds += if left > 0.0 { left / rate } else { 0.0 };
    }

    // The time left is infinite until a store has a rate, and JSON has no such number.
    let average = |sum: f64| (sum / stores.len() as f64).min(f64::MAX);
    json!({
        "progress": average(progress),
        "current_speed": average(speed),
        "left_seconds": average(left_seconds),
    })
}

fn parse_id(text: &str) -> Result<StoreId, ApiError> {
    let invalid =
        |_| ApiError::bad_request(format!("invalid store ID {text:?}: expected a number"));
    text.parse().map(StoreId).map_err(invalid)
}

/// Starts decommissioning a store, and those in `?with=N` parameters. The request is rejected if
/// the remaining stores could not take their replicas. As in PD, `?force` skips that check.
pub(super) async fn remove(
    State(pd): State<PdService>,
    Path(id): Path<u64>,
    Query(parameters): Parameters,
) -> ApiResult {
    decommission(&pd, StoreId(id), &parameters).await?;
    success("The store is set as Offline.")
}

async fn decommission(
    pd: &PdService,
    id: StoreId,
    parameters: &[(String, String)],
) -> Result<(), ApiError> {
    let is_forced = parameters.iter().any(|(name, value)| name == "force" && value != "false");
    let mut ids = vec![id];
    for (_, other) in parameters.iter().filter(|(name, _)| name == "with") {
        ids.push(parse_id(other)?);
    }

    let result = call_core(pd, move |scheduler, _| {
        if !is_forced {
            scheduler.check_removals(&ids)?;
        }
        // A mistyped ID must not leave the other stores decommissioning.
        for &id in &ids {
            let _ = scheduler.get_store(id)?;
        }
        // The last response waits for the records of all calls.
        for &other in &ids[1..] {
            let _ = scheduler.remove_store(other)?;
        }
        scheduler.remove_store(id)
    });
    result.await
}

/// Sets a store's state. `?state=Offline` starts decommissioning the store, and `?state=Up` cancels
/// the decommissioning.
pub(super) async fn set_state(
    State(pd): State<PdService>,
    Path(id): Path<u64>,
    Query(parameters): Parameters,
) -> ApiResult {
    let state = parameters.iter().find(|(name, _)| name == "state");
    let state = state.map(|(_, state)| state.to_ascii_lowercase()).unwrap_or_default();
    let id = StoreId(id);
    match state.as_str() {
        "up" => call_core(&pd, move |scheduler, _| scheduler.restore_store(id)).await?,
        "offline" => decommission(&pd, id, &parameters).await?,
        _ => return Err(ApiError::bad_request("state must be Up or Offline")),
    }
    success("The store's state is updated.")
}

/// Deletes the records of tombstone stores.
pub(super) async fn remove_tombstones(State(pd): State<PdService>) -> ApiResult {
    call_core(&pd, |scheduler, _| scheduler.purge_tombstones()).await?;
    success("Remove tombstone successfully.")
}

fn store_json(scheduler: &Scheduler, info: &StoreInfo, now: Now) -> Value {
    let StoreInfo { store, stats, last_heartbeat, regions, .. } = info;
    let stats = stats.clone().unwrap_or_default();
    let labels: Vec<_> =
        store.labels.iter().map(|(key, value)| json!({ "key": key, "value": value })).collect();
    let (node_state, node_state_name) = match store.state {
        StoreState::Up => (1, "Serving"),
        StoreState::Offline => (2, "Removing"),
        StoreState::Tombstone => (3, "Removed"),
    };
    let nanoseconds = |now: &Now| now.wall_ms.saturating_mul(1_000_000);
    let heartbeat_age =
        last_heartbeat.map(|received| now.monotonic.saturating_sub(received.monotonic));

    let mut object = json!({
        "store": {
            "id": store.id.0,
            "address": store.address,
            "peer_address": store.peer_address,
            "labels": labels,
            "version": store.version,
            "status_address": store.status_address,
            "start_timestamp": store.start_timestamp,
            "last_heartbeat": last_heartbeat.as_ref().map_or(0, nanoseconds),
            "state": store.state.to_byte(),
            "state_name": state_name(store.state, heartbeat_age, scheduler.schedule_config()),
            "node_state": node_state,
            "node_state_name": node_state_name,
        },
        "status": {
            "capacity": bytes(stats.capacity),
            "available": bytes(stats.available),
            "used_size": bytes(stats.used),
            "leader_count": regions.leaders,
            "leader_weight": 1,
            "leader_score": regions.leaders,
            "leader_size": regions.leader_bytes >> 20,
            "region_count": regions.regions,
            "region_weight": 1,
            "region_score": scheduler.store_weight(store.id) as f64 / f64::from(1 << 20),
            "region_size": regions.region_bytes >> 20,
            "pending_peer_count": regions.pending,
            "sending_snap_count": stats.sending_snapshots,
            "receiving_snap_count": stats.receiving_snapshots,
            "applying_snap_count": stats.applying_snapshots,
            "is_busy": stats.is_busy,
        },
    });

    add_times(&mut object["status"], info);
    if let Some(blocker) = scheduler.decommission_blocker(store.id) {
        object["status"]["removal_obstacle"] = blocker.into();
    }
    object
}

/// Adds the times that are known to a store's `status`. As in PD, the uptime ends at the last
/// heartbeat, so it stops growing when the store is down.
fn add_times(status: &mut Value, info: &StoreInfo) {
    let start_s = u64::try_from(info.store.start_timestamp).ok().filter(|&seconds| seconds > 0);
    let heartbeat_s = info.last_heartbeat.map(|heartbeat| heartbeat.wall_ms / 1000);

    if let Some(start_s) = start_s {
        status["start_ts"] = format_time(start_s).into();
    }
    if let Some(heartbeat_s) = heartbeat_s {
        status["last_heartbeat_ts"] = format_time(heartbeat_s).into();
    }
    if let Some((start_s, heartbeat_s)) = start_s.zip(heartbeat_s) {
        status["uptime"] = format_duration(heartbeat_s.saturating_sub(start_s)).into();
    }
}

/// Formats Unix seconds in RFC 3339, which ends with the year 9999.
fn format_time(seconds: u64) -> String {
    const SECONDS_MAX: u64 = 253_402_300_799;

    let time = UNIX_EPOCH + Duration::from_secs(seconds.min(SECONDS_MAX));
    humantime::format_rfc3339_seconds(time).to_string()
}

/// Returns PD's name for a store's state. A store in service is `Up`, `Disconnected` or `Down`,
/// depending on the age of its last heartbeat.
fn state_name(
    state: StoreState,
    heartbeat_age: Option<Duration>,
    config: &ScheduleConfig,
) -> &'static str {
    match heartbeat_age {
        _ if state != StoreState::Up => state.name(),
        Some(heartbeat_age) if heartbeat_age <= config.store_disconnect_time => "Up",
        Some(heartbeat_age) if heartbeat_age > config.max_store_down_time => "Down",
        Some(_) | None => "Disconnected",
    }
}

/// Formats a size in bytes as PD does.
fn bytes(bytes: u64) -> String {
    const UNITS: [&str; 6] = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
    let mut value = bytes as f64;
    let mut unit = 0;
    while value >= 1024.0 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }
    if unit == 0 { format!("{bytes}B") } else { format!("{value:.4}{}", UNITS[unit]) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_format_matches_pd() {
        assert_eq!(bytes(0), "0B");
        assert_eq!(bytes(1536), "1.5000KiB");
        assert_eq!(bytes(80 << 30), "80.0000GiB");
    }

    #[test]
    fn progress_of_several_stores_is_their_average() {
        let store = |moved: u64, left: u64, rate: u64| {
            let mut store = StoreProgress::default();
            store.bytes_moved = moved << 20;
            store.bytes_left = left << 20;
            store.bytes_per_second = rate << 20;
            store
        };
        assert_eq!(
            average_progress(&[store(10, 30, 3), store(60, 20, 1)]),
            json!({ "progress": 0.5, "current_speed": 2.0, "left_seconds": 15.0 })
        );
        assert_eq!(average_progress(&[store(0, 1, 0), store(1, 0, 0)])["left_seconds"], f64::MAX);
    }

    #[test]
    fn any_start_time_can_be_formatted() {
        assert_eq!(format_time(86_401), "1970-01-02T00:00:01Z");
        assert_eq!(format_time(u64::MAX), "9999-12-31T23:59:59Z");
    }

    #[test]
    fn state_name_reflects_heartbeat_age() {
        let config = ScheduleConfig::default();
        let name = |state, seconds: Option<u64>| {
            state_name(state, seconds.map(Duration::from_secs), &config)
        };
        assert_eq!(name(StoreState::Up, Some(20)), "Up");
        assert_eq!(name(StoreState::Up, Some(21)), "Disconnected");
        assert_eq!(name(StoreState::Up, None), "Disconnected");
        assert_eq!(name(StoreState::Up, Some(1801)), "Down");
        assert_eq!(name(StoreState::Offline, Some(1801)), "Offline");
        assert_eq!(name(StoreState::Tombstone, None), "Tombstone");
    }
}

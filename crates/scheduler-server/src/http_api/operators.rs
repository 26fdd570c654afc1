//! HTTP handlers that list, create and cancel operators.

use std::collections::{BTreeMap, BTreeSet};

use axum::{
    Json,
    extract::{Path, Query, State},
};
use health::api::OperatorStatus;
use scheduler::{Change, OperatorInfo, Status};
use serde_json::{Map, Value};
use types::{Bytes, PeerRole, Region, RegionId, StoreId, limits::SPLIT_REGIONS_MAX};

use super::{ApiError, ApiResult, call_core, eviction, parse_object, regions::from_hex, success};
use crate::service::pd::PdService;

/// Maximum number of split keys in one operator.
const SPLIT_KEYS_MAX: usize = SPLIT_REGIONS_MAX as usize;

/// Lists the running operators as a JSON array, with a one-line description of each operator.
/// `kind` parameters, such as `admin` or `leader`, select the operators.
pub(super) async fn list(
    State(pd): State<PdService>,
    Query(mut kinds): Query<Vec<(String, String)>>,
) -> ApiResult {
    let mut operators = call_core(&pd, |scheduler, _| Ok(scheduler.operators())).await?;
    kinds.retain(|(name, _)| name == "kind");
    if !kinds.is_empty() {
        operators.retain(|info| kinds.iter().any(|(_, kind)| info.kinds.contains(&kind.as_str())));
    }
    Ok(Json(operators.iter().map(format_operator).collect()))
}

/// Returns the status of the operator that is running on the region. If none is running, returns
/// the status of the region's last operator, provided that it finished within the last few minutes.
pub(super) async fn by_region(State(pd): State<PdService>, Path(region): Path<u64>) -> ApiResult {
    let info = call_core(&pd, move |scheduler, _| scheduler.operator(RegionId(region))).await?;
    let status = match info.status {
        Status::Running => OperatorStatus::Running,
        Status::Success => OperatorStatus::Success,
        Status::Timeout => OperatorStatus::Timeout,
        Status::Replaced => OperatorStatus::Replaced,
        Status::Canceled(reason) => OperatorStatus::Canceled(reason.to_string()),
    };
    Ok(Json(status.encode(&format_operator(&info)).into()))
}

/// Creates an operator for a region.
pub(super) async fn add(State(pd): State<PdService>, body: String) -> ApiResult {
    let request = parse_object(&body)?;
    if request.get("name").is_some_and(|name| name == "scatter-region") {
        let region = RegionId(number(&request, "region_id")?);
        let group = request.get("group").and_then(Value::as_str).unwrap_or_default();
        return match pd.scatter(&[region], group, 0).await?.pop() {
            Some((_, error)) => Err(error.into()),
            None => success("The operator is created."),
        };
    }

    let (region, mut change) = parse_request(&request)?;
    let found = call_core(&pd, move |scheduler, _| scheduler.get_region_by_id(region)).await?;
    if let Some(reason) = found.and_then(|info| mismatch(&info.region, &change)) {
        let code = types::Code::InvalidRequest;
        return Err(ApiError::bad_request(format!(
            "cannot change region {region}: {reason} [{code}]"
        )));
    }

    let remaining = match &mut change {
        Change::Split { keys } => keys.split_off(keys.len().min(SPLIT_KEYS_MAX)).len(),
        _ => 0,
    };
    call_core(&pd, move |scheduler, _| scheduler.add_operator(region, change)).await?;

    match remaining {
        0 => success("The operator is created."),
        remaining => success(&format!(
            "The operator is created. It splits the region at the first {SPLIT_KEYS_MAX} keys. \
             Send another request for the remaining {remaining} keys."
        )),
    }
}

/// Cancels the region's running operator.
pub(super) async fn cancel(State(pd): State<PdService>, Path(region): Path<u64>) -> ApiResult {
    call_core(&pd, move |scheduler, _| scheduler.cancel_operator(RegionId(region))).await?;
    success("The pending operator is canceled.")
}

/// Lists the balancers, under the names that PD uses for them. A balancer whose schedule limit is
/// zero has `?status=paused`, and no balancer has `?status=disabled`. The list includes
/// `evict-leader-scheduler` while a store is evicted manually.
pub(super) async fn schedulers(
    State(pd): State<PdService>,
    Query(parameters): Query<BTreeMap<String, String>>,
) -> ApiResult {
    let config = pd.scheduler().inspect(|member| member.state().schedule_config().clone())?;
    let mut balancers = vec![
        ("balance-hot-region-scheduler", config.hot_region_schedule_limit),
        ("balance-leader-scheduler", config.leader_schedule_limit),
        ("balance-region-scheduler", config.region_schedule_limit),
    ];
    if !eviction::stores(&pd).await?.is_empty() {
        balancers.push((eviction::NAME, usize::MAX));
    }

    match parameters.get("status").map(String::as_str) {
        Some("paused") => balancers.retain(|&(_, limit)| limit == 0),
        Some("disabled") => balancers.clear(),
        _ => {}
    }
    Ok(Json(balancers.into_iter().map(|(name, _)| name).collect()))
}

/// Explains why `change` does not fit `region`, for the mistakes that users commonly make.
fn mismatch(region: &Region, change: &Change) -> Option<String> {
    let is_joint = |role| !matches!(role, PeerRole::Voter | PeerRole::Learner);
    match change {
        Change::Split { keys } if keys.contains(&region.range.start) => {
            Some("the region already starts at one of the split keys".to_owned())
        }
        Change::Split { keys } => {
            let outside = keys.iter().find(|key| !region.range.contains(key))?;
            Some(format!("the split key {} is in another region", types::key::display(outside)))
        }
        Change::Add { store }
        | Change::AddLearner { store }
        | Change::Replace { to: store, .. }
            if region.peer_on(*store).is_some() =>
        {
            Some(format!("store {store} already has a replica"))
        }
        Change::Remove { store }
        | Change::Replace { from: store, .. }
        | Change::TransferLeader { to: store }
            if region.peer_on(*store).is_none() =>
        {
            Some(format!("store {store} has no replica"))
        }
        Change::Relocate { .. } if region.peers.iter().any(|peer| is_joint(peer.role)) => {
            Some("a conf change is in progress".to_owned())
        }
        Change::Relocate { stores, learners, .. }
            if stores.len() + learners.len() != region.peers.len() =>
        {
            Some(format!("expected one store per replica, {} in total", region.peers.len()))
        }
        _ => None,
    }
}

fn format_operator(info: &OperatorInfo) -> String {
    let OperatorInfo { region, desc, kinds, steps, finished_steps: done, .. } = info;
    let steps: Vec<String> = steps.iter().map(ToString::to_string).collect();
    format!(
        "{desc} (kind:{}, region:{region}, currentStep:{done}, steps:[{}])",
        kinds.join(","),
        steps.join(", ")
    )
}

/// Parses a request in PD's format into the target region and the requested change.
fn parse_request(request: &Map<String, Value>) -> Result<(RegionId, Change), ApiError> {
    let number = |name: &str| number(request, name);
    let store = |name: &str| number(name).map(StoreId);

    let name = request.get("name").and_then(Value::as_str);
    let change = match name.ok_or_else(|| ApiError::bad_request("missing operator name"))? {
        "transfer-leader" => Change::TransferLeader { to: store("to_store_id")? },
        "add-peer" => Change::Add { store: store("store_id")? },
        "add-learner" => Change::AddLearner { store: store("store_id")? },
        "remove-peer" => Change::Remove { store: store("store_id")? },
        "transfer-peer" => {
            Change::Replace { from: store("from_store_id")?, to: store("to_store_id")? }
        }
        "transfer-region" => relocation(request)?,
        "split-region" => Change::Split { keys: split_keys(request)? },
        "merge-region" => {
            let source = RegionId(number("source_region_id")?);
            return Ok((source, Change::Merge { target: RegionId(number("target_region_id")?) }));
        }
        other => {
            let message = format!(
                "unsupported operator {other}: expected transfer-leader, transfer-peer, add-peer, \
                 add-learner, remove-peer, transfer-region, split-region, merge-region or \
                 scatter-region"
            );
            return Err(ApiError::bad_request(message));
        }
    };
    Ok((RegionId(number("region_id")?), change))
}

fn number(request: &Map<String, Value>, name: &str) -> Result<u64, ApiError> {
    let value = request.get(name).and_then(Value::as_u64);
    value.ok_or_else(|| ApiError::bad_request(format!("missing {name}")))
}

/// Parses a `transfer-region` request. Without `peer_roles`, every store gets a voter.
fn relocation(request: &Map<String, Value>) -> Result<Change, ApiError> {
    let list = |name: &str| request.get(name).and_then(Value::as_array);
    let ids: Option<Vec<u64>> =
        list("to_store_ids").and_then(|ids| ids.iter().map(Value::as_u64).collect());
    let ids = ids.ok_or_else(|| ApiError::bad_request("missing to_store_ids"))?;

    let roles = list("peer_roles").map(Vec::as_slice).unwrap_or_default();
    if roles.iter().any(|role| role != "voter" && role != "learner") {
        return Err(ApiError::bad_request(
            "peer_roles supports only voter and learner: choose the leader afterwards with \
             transfer-leader",
        ));
    }

    let is_learner = |id: &StoreId| {
        ids.iter().zip(roles).any(|(listed, role)| *listed == id.0 && role == "learner")
    };
    let distinct: BTreeSet<StoreId> = ids.iter().copied().map(StoreId).collect();
    let (learners, stores) = distinct.into_iter().partition(is_learner);
    Ok(Change::Relocate { stores, learners, leader: None })
}

/// Parses the split keys of a `split-region` request. Each key is a hex string, and is already in
/// the encoding that stores use on disk. Returns an empty list if the request's policy is not
/// `usekey`, which means that the region is split in the middle. The keys may be in any order.
fn split_keys(request: &Map<String, Value>) -> Result<Vec<Bytes>, ApiError> {
    let by_key = request
        .get("policy")
        .and_then(Value::as_str)
        .is_some_and(|policy| policy.eq_ignore_ascii_case("usekey"));
    let keys = request.get("keys").and_then(Value::as_array);
    let keys = match (by_key, keys) {
        (true, Some(keys)) if !keys.is_empty() => keys,
        (true, _) => return Err(ApiError::bad_request("missing keys")),
        (false, _) => return Ok(Vec::new()),
    };
    let key = |key: &Value| {
        let text = key
            .as_str()
            .ok_or_else(|| ApiError::bad_request("invalid split key: expected a hex string"))?;
        from_hex(text)
    };
    let mut sorted = BTreeSet::new();
    for value in keys {
        sorted.insert(key(value)?);
    }
    Ok(sorted.into_iter().collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parse(request: Value) -> Result<(RegionId, Change), String> {
        parse_request(request.as_object().expect("request should be a JSON object"))
            .map_err(|error| error.1)
    }

    #[test]
    fn parses_pd_operator_requests() {
        let store = |id| StoreId(id);
        let cases = [
            (
                json!({ "name": "transfer-leader", "region_id": 2, "to_store_id": 3 }),
                Change::TransferLeader { to: store(3) },
            ),
            (
                json!({ "name": "add-peer", "region_id": 2, "store_id": 4 }),
                Change::Add { store: store(4) },
            ),
            (
                json!({ "name": "remove-peer", "region_id": 2, "store_id": 4 }),
                Change::Remove { store: store(4) },
            ),
            (
                json!({ "name": "transfer-peer", "region_id": 2, "from_store_id": 1, "to_store_id": 4 }),
                Change::Replace { from: store(1), to: store(4) },
            ),
            (
                json!({ "name": "split-region", "region_id": 2, "policy": "USEKEY", "keys": ["6D", "6b", "6d"] }),
                Change::Split { keys: vec!["k".into(), "m".into()] },
            ),
            (
                json!({ "name": "split-region", "region_id": 2, "policy": "approximate" }),
                Change::Split { keys: Vec::new() },
            ),
            (
                json!({
                    "name": "transfer-region", "region_id": 2, "to_store_ids": [4, 3, 1, 4],
                    "peer_roles": ["voter", "learner", "voter", "voter"],
                }),
                Change::Relocate {
                    stores: vec![store(1), store(4)],
                    learners: vec![store(3)],
                    leader: None,
                },
            ),
            (
                json!({ "name": "merge-region", "source_region_id": 2, "target_region_id": 5 }),
                Change::Merge { target: RegionId(5) },
            ),
        ];

        for (request, change) in cases {
            assert_eq!(parse(request), Ok((RegionId(2), change)));
        }
    }

    #[test]
    fn invalid_request_error_names_the_problem() {
        for (request, expected) in [
            (json!({ "region_id": 2 }), "missing operator name"),
            (json!({ "name": "add-peer", "store_id": 4 }), "missing region_id"),
            (json!({ "name": "add-peer", "region_id": 2 }), "missing store_id"),
            (json!({ "name": "merge-region", "source_region_id": 2 }), "missing target_region_id"),
            (json!({ "name": "add-witness", "region_id": 2 }), "unsupported operator add-witness"),
            (json!({ "name": "split-region", "region_id": 2, "policy": "usekey" }), "missing keys"),
            (
                json!({ "name": "split-region", "region_id": 2, "policy": "usekey", "keys": ["x"] }),
                "invalid hex key",
            ),
        ] {
            let error = parse(request).expect_err("request should be rejected");
            assert!(error.contains(expected), "{error}");
        }
    }
}

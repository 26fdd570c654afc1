//! HTTP handlers that list and remove scheduler members, and show and transfer leadership.

use axum::{
    Extension, Json, Router,
    extract::{Path, State},
    http::StatusCode,
    routing::{delete, get, post},
};
use futures_util::future::join_all;
use rpc::{TIKV_VERSION, net::acceptor::Caller};
use serde_json::{Value, json};

use super::{ApiError, ApiResult, boxed, call_core, parse_object, success};
use crate::{
    members::join::introduce,
    service::{
        pd::{Member, PdService},
        urls,
    },
};

pub(super) fn router() -> Router<PdService> {
    Router::new()
        .route("/health", get(boxed(health)))
        .route("/members", get(boxed(list)))
        .route("/members/name/{name}", delete(boxed(remove_by_name)).post(boxed(set_priority)))
        .route("/members/id/{id}", delete(boxed(remove_by_id)))
        .route("/leader", get(boxed(leader)))
        .route("/leader/resign", post(boxed(resign)))
        .route("/leader/transfer/{name}", post(boxed(transfer)))
}

/// Reports the health of each scheduler member. A member is healthy if it responds to a probe, and
/// its response carries this cluster's ID.
async fn health(State(pd): State<PdService>, caller: Option<Extension<Caller>>) -> ApiResult {
    let (members, _) = pd.members()?;
    let health = members.iter().map(|member| async {
        let is_healthy = member.id == pd.member().id
            || introduce(&member.client_address, pd.security())
                .await
                .is_some_and(|response| response.cluster_id == pd.cluster_id().0);
        json!({
            "name": member.name,
            "member_id": member.id,
            "client_urls": [member.client_url()],
            "health": is_healthy,
        })
    });
    Ok(Json(urls::rewrite_json(caller, join_all(health).await.into())))
}

fn to_json(member: &Member) -> Value {
    json!({
        "name": member.name,
        "member_id": member.id,
        "leader_priority": member.leader_priority,
        "peer_urls": [member.client_url()],
        "client_urls": [member.client_url()],
        "binary_version": format!("v{TIKV_VERSION}"),
    })
}

async fn list(State(pd): State<PdService>, caller: Option<Extension<Caller>>) -> ApiResult {
    let (members, leader) = pd.members()?;
    let leader = leader.as_ref().map(to_json);
    let members = json!({
        "header": { "cluster_id": pd.cluster_id().0 },
        "members": members.iter().map(to_json).collect::<Vec<_>>(),
        "leader": leader, "etcd_leader": leader,
    });
    Ok(Json(urls::rewrite_json(caller, members)))
}

async fn leader(State(pd): State<PdService>, caller: Option<Extension<Caller>>) -> ApiResult {
    match pd.members()? {
        (_, Some(leader)) => Ok(Json(urls::rewrite_json(caller, to_json(&leader)))),
        (_, None) => Err(ApiError(StatusCode::SERVICE_UNAVAILABLE, "no leader".to_owned())),
    }
}

fn find(
    pd: &PdService,
    name_or_id: &str,
    predicate: impl Fn(&Member) -> bool,
) -> Result<Member, ApiError> {
    let found = pd.members()?.0.into_iter().find(predicate);
    // The message is copied from PD.
    found.ok_or_else(|| ApiError(StatusCode::NOT_FOUND, format!("not found, pd: {name_or_id}")))
}

async fn remove_by_name(State(pd): State<PdService>, Path(name): Path<String>) -> ApiResult {
    remove(&pd, find(&pd, &name, |member| member.name == name)?).await
}

async fn remove_by_id(State(pd): State<PdService>, Path(id): Path<u64>) -> ApiResult {
    remove(&pd, find(&pd, &id.to_string(), |member| member.id == id)?).await
}

async fn remove(pd: &PdService, member: Member) -> ApiResult {
    pd.scheduler().change_membership(|core, now| core.remove_member(now, member.id)).await?;
    // The message is copied from PD.
    success(&format!("removed, pd: {}", member.name))
}

async fn set_priority(
    State(pd): State<PdService>,
    Path(name): Path<String>,
    body: String,
) -> ApiResult {
    let id = find(&pd, &name, |member| member.name == name)?.id;
    let fields = parse_object(&body)?;
    let number =
        fields.get("leader-priority").filter(|_| fields.len() == 1).and_then(Value::as_i64);
    let Some(priority) = number.and_then(|number| i32::try_from(number).ok()) else {
        let message = "bad format leader priority: expected only leader-priority, a 32-bit integer";
        return Err(ApiError::bad_request(message));
    };

    call_core(&pd, |scheduler, _| Ok(scheduler.set_leader_priority(id, priority))).await?;
    tracing::info!(member = id, priority, "scheduler leader priority changed");
    success("success")
}

async fn resign(State(pd): State<PdService>) -> ApiResult {
    pd.scheduler().transfer_leader(None)?;
    success("The resign command is submitted.")
}

async fn transfer(State(pd): State<PdService>, Path(name): Path<String>) -> ApiResult {
    let member = find(&pd, &name, |member| member.name == name)?;
    pd.scheduler().transfer_leader(Some(member.id))?;
    success("The transfer command is submitted.")
}

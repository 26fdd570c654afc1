//! HTTP handlers for keyspaces, under `/pd/api/v2`. Clients look up keyspaces over gRPC instead
//! (see `service/keyspace.rs`).

use std::collections::BTreeMap;

use axum::{
    Router,
    extract::{Path, Query, State},
    http::StatusCode,
    routing::{get, patch, put},
};
use health::api;
use scheduler::{Keyspace, KeyspaceState};
use serde::Deserialize;
use serde_json::Value;

use super::{ApiError, ApiResult, boxed, call_core, parse_body, respond};
use crate::service::pd::PdService;

pub(super) fn router() -> Router<PdService> {
    Router::new()
        .route("/keyspaces", get(boxed(list)).post(boxed(create)))
        .route("/keyspaces/id/{id}", get(boxed(by_id)))
        .route("/keyspaces/{name}", get(boxed(by_name)).post(boxed(create_with_id)))
        .route("/keyspaces/{name}/config", patch(boxed(update_config)))
        .route("/keyspaces/{name}/state", put(boxed(set_state)))
}

/// The body of a request to create a keyspace.
#[derive(Deserialize)]
struct CreateRequest {
    #[serde(default)]
    name: String,
    id: Option<u32>,
    #[serde(default)]
    config: Option<BTreeMap<String, String>>,
}

impl CreateRequest {
    async fn create(self, pd: &PdService) -> ApiResult {
        let CreateRequest { name, id, config } = self;
        let config = config.unwrap_or_default();
        let created =
            call_core(pd, move |scheduler, now| scheduler.create_keyspace(now, &name, id, config));
        respond(&describe(&*created.await?))
    }
}

/// Creates a keyspace from `{"name": N, "config": {}}` and allocates an unused ID for it.
async fn create(State(pd): State<PdService>, body: String) -> ApiResult {
    // The primary may allocate the same ID later.
    if call_core(&pd, |scheduler, _| Ok(scheduler.standby())).await?.is_fenced() {
        let message = "cannot create a keyspace: this cluster is a read-only standby";
        return Err(ApiError(StatusCode::CONFLICT, message.to_owned()));
    }
    CreateRequest { id: None, ..parse_body(&body)? }.create(&pd).await
}

/// Handles `POST keyspaces/id`, which creates a keyspace with the ID given in the body. This is
/// useful when the stores already hold data under that keyspace ID.
///
/// The handler is registered on the route `keyspaces/{name}`, and rejects every name except `id`. A
/// separate `keyspaces/id` route would also capture `GET` requests for a keyspace named `id`.
async fn create_with_id(
    State(pd): State<PdService>,
    Path(path): Path<String>,
    body: String,
) -> ApiResult {
    if path != "id" {
        return Err(ApiError(
            StatusCode::NOT_FOUND,
            format!("cannot POST to keyspaces/{path}: use keyspaces or keyspaces/id"),
        ));
    }
    let request: CreateRequest = parse_body(&body)?;
    if request.id.is_none() {
        // The message is copied from PD.
        return Err(ApiError::bad_request("keyspace id is empty"));
    }
    request.create(&pd).await
}

async fn by_name(State(pd): State<PdService>, Path(name): Path<String>) -> ApiResult {
    respond(&describe(&*call_core(&pd, move |scheduler, _| scheduler.keyspace(&name)).await?))
}

async fn by_id(State(pd): State<PdService>, Path(id): Path<u32>) -> ApiResult {
    respond(&describe(&*call_core(&pd, move |scheduler, _| scheduler.keyspace_by_id(id)).await?))
}

/// Pagination parameters for listing keyspaces.
#[derive(Deserialize)]
struct Page {
    #[serde(default)]
    page_token: String,
    #[serde(default)]
    limit: String,
}

/// Lists up to `limit` keyspaces, starting at the keyspace ID in `page_token`. A missing or zero
/// limit means no limit.
async fn list(State(pd): State<PdService>, Query(page): Query<Page>) -> ApiResult {
    let number = |text: &str, name| match text {
        "" => Ok(0),
        text => text.parse::<u32>().map_err(|_| {
            ApiError::bad_request(format!("invalid {name}: expected a non-negative integer"))
        }),
    };
    let from = number(&page.page_token, "page_token")?;
    let limit = usize::try_from(number(&page.limit, "limit")?).unwrap_or(usize::MAX);

    // Fetch one keyspace more than the limit. The ID of the extra keyspace becomes the next page
    // token.
    let fetch_limit = if limit == 0 { 0 } else { limit.saturating_add(1) };
    let mut found =
        call_core(&pd, move |scheduler, _| Ok(scheduler.all_keyspaces(from, fetch_limit))).await?;
    let next = if limit == 0 { Vec::new() } else { found.split_off(limit.min(found.len())) };

    respond(&api::KeyspacePage {
        keyspaces: found.iter().map(|keyspace| describe(keyspace)).collect(),
        next_page_token: next.first().map(|next| next.id.to_string()).unwrap_or_default(),
    })
}

/// Changes a keyspace's state. The state controls whether clients may use the keyspace. Example
/// body: `{"state": "disabled"}`.
async fn set_state(
    State(pd): State<PdService>,
    Path(name): Path<String>,
    body: String,
) -> ApiResult {
    let state = super::parse_object(&body)?;
    let state = state.get("state").and_then(Value::as_str).and_then(KeyspaceState::parse);
    let state = state.ok_or_else(|| ApiError::bad_request("unknown target state"))?;
    let changed = call_core(&pd, move |scheduler, now| {
        let id = scheduler.keyspace(&name)?.value.id;
        scheduler.set_keyspace_state(now, id, state)
    });
    respond(&describe(&*changed.await?))
}

/// The body of a request to change a keyspace's config. A null value removes the entry.
#[derive(Deserialize)]
struct ConfigRequest {
    config: BTreeMap<String, Option<String>>,
    preconditions: Option<BTreeMap<String, Option<String>>>,
}

async fn update_config(
    State(pd): State<PdService>,
    Path(name): Path<String>,
    body: String,
) -> ApiResult {
    let ConfigRequest { config, preconditions } = parse_body(&body)?;
    if preconditions.is_some_and(|preconditions| !preconditions.is_empty()) {
        return Err(ApiError::bad_request("preconditions are not supported: omit them"));
    }
    let changed =
        call_core(&pd, move |scheduler, _| scheduler.update_keyspace_config(&name, config));
    respond(&describe(&*changed.await?))
}

fn describe(keyspace: &Keyspace) -> api::Keyspace {
    api::Keyspace {
        id: keyspace.id,
        name: keyspace.name.clone(),
        state: keyspace.state.name().to_owned(),
        created_at: keyspace.created_at,
        state_changed_at: keyspace.state_changed_at,
        config: keyspace.config.clone(),
    }
}

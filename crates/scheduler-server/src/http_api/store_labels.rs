//! HTTP handlers that list and change the labels of stores.

use std::collections::{BTreeMap, BTreeSet};

use axum::{
    Json, Router,
    extract::{Path, Query, State},
    routing::{get, post},
};
use scheduler::{StoreFilter, StoreInfo};
use serde_json::json;
use types::StoreId;

use super::{ApiResult, boxed, call_core, parse_body, stores, success};
use crate::service::pd::PdService;

type Parameters = Query<BTreeMap<String, String>>;

pub(super) fn router() -> Router<PdService> {
    Router::new()
        .route("/labels", get(boxed(list)))
        .route("/labels/stores", get(boxed(labelled_stores)))
        .route("/store/{id}/label", post(boxed(set)).delete(boxed(remove)))
}

/// Lists the distinct labels of all stores.
async fn list(State(pd): State<PdService>) -> ApiResult {
    let stores =
        call_core(&pd, |scheduler, _| scheduler.all_stores(StoreFilter::ExceptTombstone)).await?;
    let mut labels = BTreeSet::new();
    for info in &stores {
        labels.extend(&info.store.labels);
    }
    Ok(Json(labels.into_iter().map(|(key, value)| json!({ "key": key, "value": value })).collect()))
}

/// Lists the stores that have the label `name` with the value `value`. An empty parameter matches
/// any text.
async fn labelled_stores(State(pd): State<PdService>, Query(parameters): Parameters) -> ApiResult {
    let matches = move |parameter: &str, text: &str| {
        let wanted = parameters.get(parameter).filter(|wanted| !wanted.is_empty());
        wanted.is_none_or(|wanted| wanted.eq_ignore_ascii_case(text))
    };
    let has_label = move |info: &StoreInfo| {
        info.store.labels.iter().any(|(key, value)| matches("name", key) && matches("value", value))
    };
    stores::listing(&stores::stores_where(&pd, StoreFilter::ExceptTombstone, &has_label).await?)
}

/// Sets the labels in the body. As in PD, `?force` removes the store's other labels.
async fn set(
    State(pd): State<PdService>,
    Path(id): Path<u64>,
    Query(parameters): Parameters,
    body: String,
) -> ApiResult {
    let mut changes: BTreeMap<String, String> = parse_body(&body)?;
    let is_forced = parameters.get("force").is_some_and(|force| force != "false");

    let labelled = call_core(&pd, move |scheduler, _| {
        if is_forced {
            for (key, _) in scheduler.get_store(StoreId(id))?.value.store.labels {
                if !changes.keys().any(|changed| changed.eq_ignore_ascii_case(&key)) {
                    changes.insert(key, String::new());
                }
            }
        }
        scheduler.label_store(StoreId(id), &changes)
    });
    labelled.await?;
    success("The store's label is updated.")
}

/// Removes the label whose key is the body, a JSON string.
async fn remove(State(pd): State<PdService>, Path(id): Path<u64>, body: String) -> ApiResult {
    let key: String = parse_body(&body)?;
    let changes = BTreeMap::from([(key.clone(), String::new())]);
    call_core(&pd, move |scheduler, _| scheduler.label_store(StoreId(id), &changes)).await?;
    success(&format!("The label {key} is deleted for store {id}."))
}

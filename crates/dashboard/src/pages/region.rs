//! The details of one region.

use askama::Template;
use axum::{
    extract::Path,
    http::{HeaderMap, StatusCode},
    response::{IntoResponse, Response},
};

use super::{Cluster, Frame, render};
use crate::{
    model::{Event, Operator, Problem, Region, Regions},
    text::{Integer, Prose},
};

const EVENTS_MAX: usize = 50;

/// The header with which `assets/live.js` marks its requests.
const REFRESH: &str = "tinykv-refresh";

#[derive(Template)]
#[template(path = "region.html")]
struct Page<'a> {
    frame: Frame,
    all: &'a Regions,
    region: &'a Region,
    previous: Option<&'a Region>,
    next: Option<&'a Region>,
    rules: Result<Vec<(String, String)>, Problem>,
    operators: Vec<Operator>,
    events: Vec<Event>,
}

pub(crate) async fn show(source: Cluster, Path(id): Path<String>, headers: HeaderMap) -> Response {
    let (frame, all) = match Frame::around(&source, "Regions", source.regions()).await {
        (frame, Ok(all)) => (frame, all),
        (frame, Err(problem)) => return frame.fail(problem),
    };

    let number = id.parse::<u64>().ok();
    let Some(position) = all.regions.iter().position(|region| Some(region.id) == number) else {
        let message = match number {
            Some(id) => format!("Region {id} does not exist. It may have merged into a neighbour."),
            None => format!("{id} is not a region ID."),
        };
        let problem = Problem::with_remedy(message, "search for a key on the Regions page");
        // A region may merge while its page is open. That is not a failed request.
        let is_refresh = headers.contains_key(REFRESH);
        let status = if is_refresh { StatusCode::OK } else { StatusCode::NOT_FOUND };
        return (status, frame.fail(problem)).into_response();
    };

    let region = &all.regions[position];
    // The region is worth showing without its operators. The Events page reports this failure.
    let mut operators = source.operators().await.unwrap_or_default();
    operators.retain(|operator| operator.region == region.id);
    let rules = source.rules_at(&region.start).await;
    let events = source.events().await.into_iter().filter(|event| event.region == Some(region.id));
    render(&Page {
        frame,
        all: &all,
        region,
        previous: all.regions[..position].last(),
        next: all.regions.get(position + 1),
        rules,
        operators,
        events: events.take(EVENTS_MAX).collect(),
    })
}

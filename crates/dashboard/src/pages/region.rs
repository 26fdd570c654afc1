//! The details of one region.

use askama::Template;
use axum::{extract::Path, http::HeaderMap, response::Response};

use super::{Cluster, Frame, events::EventList, render};
use crate::{
    model::{Operator, Problem, Region, Regions, Topic},
    text::{Integer, Prose, literal},
};

const EVENTS_MAX: usize = 50;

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
    list: EventList,
}

pub(crate) async fn show(source: Cluster, Path(id): Path<String>, headers: HeaderMap) -> Response {
    let (frame, all) = match Frame::read(&source, "Regions", source.regions()).await {
        (frame, Ok(all)) => (frame, all),
        (frame, Err(problem)) => return frame.fail(problem),
    };

    let number = id.parse::<u64>().ok();
    let Some(position) = all.regions.iter().position(|region| Some(region.id) == number) else {
        let message = match number {
            Some(id) => format!("Region {id} does not exist. It may have merged into a neighbour."),
            None => format!("{} is not a region ID.", literal(&id)),
        };
        let problem = Problem::with_remedy(message, "search for a key on the Regions page");
        return frame.not_found(problem, &headers);
    };

    let region = &all.regions[position];
    // The region is worth showing without its operators. The Events page reports this failure.
    let mut operators = source.operators().await.unwrap_or_default();
    operators.retain(|operator| operator.region == region.id);
    let rules = source.rules_at(&region.start).await;
    let mut events = source.events().await;
    events.events.retain(|event| event.region == Some(region.id));
    events.cut_topics.retain(|(topic, _)| matches!(topic, Topic::Operator | Topic::Region));
    render(&Page {
        frame,
        all: &all,
        region,
        previous: all.regions[..position].last(),
        next: all.regions.get(position + 1),
        rules,
        operators,
        list: EventList::new(events, None, EVENTS_MAX),
    })
}

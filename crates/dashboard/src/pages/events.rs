//! The timeline: running operators, followed by past events.

use askama::Template;
use axum::response::Response;

use super::{Cluster, Frame, Params, param, render};
use crate::{
    model::{Event, Events, Operator, Problem, Topic},
    text::{Integer, Prose},
};

const OPERATORS_MAX: usize = 50;
const EVENTS_MAX: usize = 300;

#[derive(Template)]
#[template(path = "events.html")]
struct Page {
    frame: Frame,
    /// The name of the selected topic. Empty if the page shows all topics.
    topic: &'static str,
    /// The reason why the running operators are unknown.
    problem: Option<Problem>,
    running: usize,
    operators: Vec<Operator>,
    list: EventList,
}

/// Consecutive events, and what is missing around them.
pub(super) struct EventList {
    pub(super) events: Vec<Event>,
    /// The numbers of the events that precede and follow `events`.
    pub(super) newer: usize,
    pub(super) older: usize,
    pub(super) cut_topics: Vec<(Topic, u64)>,
}

pub(crate) async fn show(source: Cluster, params: Params) -> Response {
    let (frame, operators) = Frame::around(&source, "Events", source.operators()).await;
    let topic = Topic::ALL.into_iter().find(|topic| topic.name() == param(&params, "topic"));
    let is_shown = |other| topic.is_none_or(|topic| topic == other);

    let problem = operators.as_ref().err().cloned();
    let mut operators = operators.unwrap_or_default();
    let running = operators.len();
    operators.truncate(if is_shown(Topic::Operator) { OPERATORS_MAX } else { 0 });

    let mut events = source.events().await;
    events.events.retain(|event| is_shown(event.topic));
    events.cut_topics.retain(|(topic, _)| is_shown(*topic));
    let list = EventList::new(events, cursor(&params), EVENTS_MAX);

    let topic = topic.map_or("", |topic| topic.name());
    render(&Page { frame, topic, problem, running, operators, list })
}

/// Returns the time and the ID of the event after which the list starts. Unlike a page number, an
/// event keeps its meaning while new events arrive.
fn cursor(params: &Params) -> Option<(u64, u64)> {
    let (at_ms, id) = param(params, "before").split_once('-')?;
    Some((at_ms.parse().ok()?, id.parse().ok()?))
}

impl EventList {
    /// Selects up to `limit` of the events that are older than `before`.
    pub(super) fn new(all: Events, before: Option<(u64, u64)>, limit: usize) -> EventList {
        let Events { mut events, cut_topics } = all;
        let is_newer =
            |event: &Event| before.is_some_and(|before| (event.at_ms, event.id) >= before);
        let newer = events.partition_point(is_newer);
        events.drain(..newer);

        let older = events.len().saturating_sub(limit);
        events.truncate(limit);
        EventList { events, newer, older, cut_topics }
    }
}

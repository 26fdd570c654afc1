//! The timeline: running operators, followed by past events.

use askama::Template;
use axum::response::Response;

use super::{Cluster, Frame, Params, param, render};
use crate::{
    model::{Event, Operator, Problem, Topic},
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
    events: Vec<Event>,
}

pub(crate) async fn show(source: Cluster, params: Params) -> Response {
    let (frame, operators) = Frame::around(&source, "Events", source.operators()).await;
    let topic = Topic::ALL.into_iter().find(|topic| topic.name() == param(&params, "topic"));
    let is_shown = |other| topic.is_none_or(|topic| topic == other);

    let problem = operators.as_ref().err().cloned();
    let mut operators = operators.unwrap_or_default();
    let running = operators.len();
    operators.truncate(if is_shown(Topic::Operator) { OPERATORS_MAX } else { 0 });

    let events = source.events().await.into_iter().filter(|event| is_shown(event.topic));
    let events = events.take(EVENTS_MAX).collect();
    let topic = topic.map_or("", |topic| topic.name());
    render(&Page { frame, topic, problem, running, operators, events })
}

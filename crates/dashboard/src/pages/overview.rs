//! The overview: health, problems, charts and the latest events.

use askama::Template;
use axum::{Json, response::Response};

use super::{Cluster, Frame, Params, TimeRange, render};
use crate::{
    model::{Event, Operator, Sample},
    text::{Integer, Measurement, Prose},
};

const EVENTS_MAX: usize = 6;

/// The age above which a sample no longer describes the present.
const SAMPLE_AGE_MAX_MS: u64 = 30_000;

#[derive(Template)]
#[template(path = "overview.html")]
struct Page {
    frame: Frame,
    range: TimeRange,
    latest: Option<Sample>,
    events: Vec<Event>,
}

pub(crate) async fn show(source: Cluster, params: Params) -> Response {
    let content = async { (source.history(SAMPLE_AGE_MAX_MS).await, source.events().await) };
    let (frame, (history, mut events)) = Frame::around(&source, "Overview", content).await;
    events.truncate(EVENTS_MAX);
    let latest = history.last().copied();
    render(&Page { frame, range: TimeRange::selected(&params), latest, events })
}

/// Serves the samples to `assets/charts.js`.
pub(crate) async fn history(source: Cluster, params: Params) -> Json<Vec<Sample>> {
    Json(source.history(TimeRange::selected(&params).span_ms).await)
}

impl Page {
    /// The overview leaves the running operators to the timeline's own page.
    fn no_operators(&self) -> &'static [Operator] {
        &[]
    }

    fn requests(&self) -> Option<f64> {
        self.latest.map(|sample| sample.reads + sample.writes)
    }

    /// Returns the higher of the read and the write latency.
    fn p99_ms(&self) -> Option<f64> {
        let sample = self.latest?;
        sample.read_p99_ms.into_iter().chain(sample.write_p99_ms).reduce(f64::max)
    }
}

//! The overview: health, problems, charts and the latest events.

use askama::Template;
use axum::{Json, response::Response};

use super::{Cluster, Coverage, Frame, Params, TimeRange, render};
use crate::{
    model::{Event, Operator, Sample},
    text::{Integer, Measurement, Prose},
};

const EVENTS_MAX: usize = 6;

/// The age above which a sample no longer describes the present. Samples are five seconds apart.
const SAMPLE_AGE_MAX_MS: u64 = 12_000;

#[derive(Template)]
#[template(path = "overview.html")]
struct Page {
    frame: Frame,
    range: TimeRange,
    latest: Option<Sample>,
    events: Vec<Event>,
}

pub(crate) async fn show(source: Cluster, params: Params) -> Response {
    let content = async { (source.history(SAMPLE_AGE_MAX_MS).await, source.events().await.events) };
    let (mut frame, (history, mut events)) = Frame::around(&source, "Overview", content).await;
    events.truncate(EVENTS_MAX);

    let latest = history.last().copied();
    if latest.is_some_and(|sample| sample.missing_stores > 0)
        || frame.summary.totals.is_some_and(|totals| totals.unsized_stores > 0)
    {
        frame.lower(Coverage::Incomplete);
    }
    let latest = latest.filter(|sample| sample.sampled_stores > 0);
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

    /// Says which stores the rates cover, unless they cover all.
    fn sampled_stores(&self) -> Option<String> {
        let Sample { sampled_stores, missing_stores, .. } = self.latest?;
        (missing_stores > 0)
            .then(|| format!("{sampled_stores} of {} stores", sampled_stores + missing_stores))
    }

    /// Returns the higher of the read and the write latency.
    fn p99_ms(&self) -> Option<f64> {
        let sample = self.latest?;
        sample.read_p99_ms.into_iter().chain(sample.write_p99_ms).reduce(f64::max)
    }
}

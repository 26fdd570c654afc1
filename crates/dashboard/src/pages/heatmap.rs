//! Traffic by key and time. `assets/heatmap.js` draws the cells, and the page lists the busiest
//! key ranges.

use std::cmp::Reverse;

use askama::Template;
use axum::{Json, response::Response};

use super::{Cluster, Frame, Params, param, render};
use crate::{
    model::{Heatmap, Metric},
    text::{Integer, Prose},
};

const RANGES_MAX: usize = 10;

/// Each metric with its parameter value and its label. The first metric is the default.
const METRICS: [(Metric, &str, &str); 4] = [
    (Metric::WrittenBytes, "written-bytes", "Bytes written"),
    (Metric::WrittenKeys, "written-keys", "Keys written"),
    (Metric::ReadBytes, "read-bytes", "Bytes read"),
    (Metric::ReadKeys, "read-keys", "Keys read"),
];

#[derive(Template)]
#[template(path = "heatmap.html")]
struct Page {
    frame: Frame,
    /// The parameter value of the current metric.
    metric: &'static str,
    /// The time of the first column.
    start_ms: Option<u64>,
    ranges: Vec<BusyRange>,
    /// The number of ranges that have traffic.
    busy: usize,
}

/// A row of the heatmap, with its traffic per second.
struct BusyRange {
    start: String,
    end: String,
    region: u64,
    latest: u64,
    mean: u64,
    peak: u64,
}

pub(crate) async fn show(source: Cluster, params: Params) -> Response {
    let (metric, name) = selected(&params);
    match Frame::read(&source, "Heatmap", source.heatmap(metric)).await {
        (frame, Ok(heatmap)) => {
            let mut ranges = busiest(&heatmap);
            let busy = ranges.len();
            ranges.truncate(RANGES_MAX);
            let start_ms = heatmap.times_ms.first().copied();
            render(&Page { frame, metric: name, start_ms, ranges, busy })
        }
        (frame, Err(problem)) => frame.fail(problem),
    }
}

/// Serves the cells to `assets/heatmap.js`. The page itself reports a failure.
pub(crate) async fn cells(source: Cluster, params: Params) -> Json<Heatmap> {
    Json(source.heatmap(selected(&params).0).await.unwrap_or_default().value)
}

fn selected(params: &Params) -> (Metric, &'static str) {
    let found = METRICS.into_iter().find(|(_, name, _)| *name == param(params, "metric"));
    let (metric, name, _) = found.unwrap_or(METRICS[0]);
    (metric, name)
}

fn busiest(heatmap: &Heatmap) -> Vec<BusyRange> {
    let range = |(row, start): (usize, &String)| {
        let rates = heatmap.columns.iter().filter_map(|column| column.get(row).copied());
        let sum = rates.clone().fold(0, u64::saturating_add);
        Some(BusyRange {
            start: start.clone(),
            end: heatmap.starts.get(row + 1).cloned().unwrap_or_default(),
            region: heatmap.regions.get(row).copied().unwrap_or(0),
            latest: rates.clone().next_back()?,
            mean: sum / heatmap.columns.len() as u64,
            peak: rates.max().filter(|peak| *peak > 0)?,
        })
    };

    let mut ranges: Vec<BusyRange> = heatmap.starts.iter().enumerate().filter_map(range).collect();
    ranges.sort_by_key(|range| Reverse((range.mean, range.peak)));
    ranges
}

impl Page {
    /// Returns the time that the heatmap covers, or `None` if it is empty.
    fn span(&self) -> Option<String> {
        Some(self.frame.summary.now_ms.saturating_sub(self.start_ms?).duration())
    }

    fn rate(&self, rate: &u64) -> String {
        if self.metric.ends_with("bytes") {
            format!("{}/s", rate.bytes())
        } else {
            format!("{}/s", rate.counted("key"))
        }
    }
}

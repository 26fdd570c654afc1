//! The stores and the scheduler members.

use askama::Template;
use axum::{Json, response::Response};

use super::{Cluster, Frame, Params, TimeRange, render};
use crate::{
    model::{NodeHistory, Nodes, Store},
    text::{Integer, Measurement, Prose},
};

#[derive(Template)]
#[template(path = "nodes.html")]
struct Page {
    frame: Frame,
    range: TimeRange,
    nodes: Nodes,
}

pub(crate) async fn show(source: Cluster, params: Params) -> Response {
    match Frame::read(&source, "Nodes", source.nodes()).await {
        (frame, Ok(nodes)) => render(&Page { frame, range: TimeRange::selected(&params), nodes }),
        (frame, Err(problem)) => frame.fail(problem),
    }
}

/// Serves the series to `assets/charts.js`.
pub(crate) async fn history(source: Cluster, params: Params) -> Json<NodeHistory> {
    Json(source.node_history(TimeRange::selected(&params).span_ms).await)
}

impl Page {
    /// Groups the stores by zone. Stores without a zone come last.
    fn zones(&self) -> Vec<Vec<&Store>> {
        let mut stores: Vec<_> = self.nodes.stores.iter().collect();
        stores.sort_by_key(|store| (store.zone.is_none(), store.zone.clone()));
        stores.chunk_by(|left, right| left.zone == right.zone).map(<[_]>::to_vec).collect()
    }
}

impl Store {
    /// Returns the percentage of the disk that is not free, whatever occupies it.
    fn disk_percent(&self) -> u64 {
        percent(self.capacity_bytes.saturating_sub(self.available_bytes), self.capacity_bytes)
    }

    fn memory_percent(&self) -> u64 {
        percent(self.memory_used_bytes, self.memory_total_bytes)
    }
}

fn percent(part: u64, whole: u64) -> u64 {
    (part as f64 * 100.0 / whole.max(1) as f64).round() as u64
}

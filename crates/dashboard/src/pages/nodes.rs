//! The stores and the scheduler members.

use askama::Template;
use axum::response::Response;

use super::{Cluster, Frame, render};
use crate::{
    model::{Nodes, Store},
    text::{Integer, Measurement},
};

#[derive(Template)]
#[template(path = "nodes.html")]
struct Page {
    frame: Frame,
    nodes: Nodes,
}

pub(crate) async fn show(source: Cluster) -> Response {
    match Frame::around(&source, "Nodes", source.nodes()).await {
        (frame, Ok(nodes)) => render(&Page { frame, nodes }),
        (frame, Err(problem)) => frame.fail(problem),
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

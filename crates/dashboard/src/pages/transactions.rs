//! Old locks, lock waits and safe points.

use askama::Template;
use axum::response::Response;

use super::{Cluster, Frame, render};
use crate::{
    model::Transactions,
    text::{Integer, Prose},
    wait_graph::{self, Graph},
};

#[derive(Template)]
#[template(path = "transactions.html")]
struct Page {
    frame: Frame,
    graph: Graph,
    state: Transactions,
}

pub(crate) async fn show(source: Cluster) -> Response {
    match Frame::read(&source, "Transactions", source.transactions()).await {
        (frame, Ok(state)) => {
            render(&Page { frame, graph: wait_graph::lay_out(&state.waits), state })
        }
        (frame, Err(problem)) => frame.fail(problem),
    }
}

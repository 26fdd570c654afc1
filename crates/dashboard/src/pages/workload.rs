//! The answers about applications: the tables of `tinykv top`, and the space by prefix.

use askama::Template;
use axum::{http::HeaderMap, response::Response};

use super::{Cluster, Coverage, Frame, Params, param, render, visit};
use crate::{
    model::{Space, Table},
    text::{Integer, Prose},
};

#[derive(Template)]
#[template(path = "workload.html")]
struct Page<'a> {
    frame: Frame,
    top: Vec<Table>,
    /// The prefix whose space is measured, and the result so far.
    prefix: &'a str,
    keyspace: &'a str,
    space: Option<Space>,
}

pub(crate) async fn show(source: Cluster, params: Params, headers: HeaderMap) -> Response {
    let prefix = param(&params, "prefix");
    let keyspace = param(&params, "keyspace");
    let space = async {
        if param(&params, "measure").is_empty() {
            return None;
        }
        let space = source.space(prefix, keyspace, visit(&headers)).await;
        Some(space.unwrap_or_else(|gap| Space { gap: Some(gap), ..Space::default() }))
    };

    let content = futures_util::future::join(source.top(), space);
    let (mut frame, (top, space)) = Frame::around(&source, "Workload", content).await;
    let top = frame.take(top).unwrap_or_else(|problem| {
        frame.gaps.push(problem);
        Vec::new()
    });

    // The scan has its own time and gap, which the page shows beside its result.
    if let Some(space) = &space {
        frame.lower(if space.gap.is_some() { Coverage::Incomplete } else { Coverage::PartlyLive });
    }
    render(&Page { frame, top, prefix, keyspace, space })
}

/// Returns the address of the page that measures the space below `prefix`.
pub(crate) fn space_url(prefix: &str) -> String {
    let prefix: String = form_urlencoded::byte_serialize(prefix.as_bytes()).collect();
    format!("/dashboard/workload?measure=yes&prefix={prefix}#measure")
}

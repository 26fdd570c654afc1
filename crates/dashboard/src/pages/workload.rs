//! The answers about applications: the tables of `tinykv top`, and the space by prefix.

use askama::Template;
use axum::response::Response;

use super::{Cluster, Frame, Params, param, render};
use crate::{
    model::Tables,
    text::{Integer, Prose},
};

#[derive(Template)]
#[template(path = "workload.html")]
struct Page<'a> {
    frame: Frame,
    top: Tables,
    /// The prefix whose space is measured, and the result so far.
    prefix: &'a str,
    keyspace: &'a str,
    space: Tables,
}

pub(crate) async fn show(source: Cluster, params: Params) -> Response {
    let prefix = param(&params, "prefix");
    let keyspace = param(&params, "keyspace");
    let space = async {
        match param(&params, "measure") {
            "" => Tables::default(),
            _ => source.space(prefix, keyspace).await.unwrap_or_else(Tables::from),
        }
    };

    let content = futures_util::future::join(source.top(), space);
    let (frame, (top, space)) = Frame::around(&source, "Workload", content).await;
    render(&Page { frame, top: top.unwrap_or_else(Tables::from), prefix, keyspace, space })
}

/// Returns the address of the page that measures the space below `prefix`.
pub(crate) fn space_url(prefix: &str) -> String {
    let prefix: String = form_urlencoded::byte_serialize(prefix.as_bytes()).collect();
    format!("/dashboard/workload?measure=yes&prefix={prefix}#measure")
}

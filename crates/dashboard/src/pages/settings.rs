//! The settings that are in effect, with their origins.

use askama::Template;
use axum::response::Response;

use super::{Cluster, Frame, Params, param, render};
use crate::{
    model::Setting,
    text::{Integer, Prose},
};

#[derive(Template)]
#[template(path = "settings.html")]
struct Page<'a> {
    frame: Frame,
    search: &'a str,
    /// The settings that differ from their defaults, and then the others, each with a heading.
    groups: [(&'static str, Vec<Setting>); 2],
}

pub(crate) async fn show(source: Cluster, params: Params) -> Response {
    let (frame, settings) = Frame::around(&source, "Settings", source.settings()).await;
    let search = param(&params, "q");
    let needle = search.trim().to_lowercase();
    let (defaults, changed) = settings
        .into_iter()
        .filter(|s| s.name.contains(&needle) || s.description.to_lowercase().contains(&needle))
        .partition(|setting| setting.is_default);
    render(&Page { frame, search, groups: [("Configured", changed), ("Defaults", defaults)] })
}

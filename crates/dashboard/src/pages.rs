//! The pages, one per module, and the frame that they share.
//!
//! A page that cannot get its data still has the status 200. It reports the cluster's problem,
//! which is its purpose.

pub(crate) mod events;
pub(crate) mod heatmap;
pub(crate) mod nodes;
pub(crate) mod overview;
pub(crate) mod region;
pub(crate) mod regions;
pub(crate) mod settings;
pub(crate) mod transactions;
pub(crate) mod workload;

use std::{collections::BTreeMap, sync::Arc};

use askama::Template;
use axum::{
    extract::{Query, State},
    http::StatusCode,
    response::{Html, IntoResponse, Response},
};

use crate::{
    model::{Problem, Severity, Source, Summary},
    text::{Integer, Prose},
};

type Cluster = State<Arc<dyn Source>>;

/// The query parameters. A page treats an invalid value like a missing one.
type Params = Query<BTreeMap<String, String>>;

/// Each navigation entry's title, path and icon. An icon is an SVG path on a grid of 24 by 24.
const SECTIONS: [(&str, &str, &str); 8] = [
    ("Overview", "/dashboard", "M3 12h4l3-8 4 16 3-8h4"),
    ("Workload", "/dashboard/workload", "M4 6h16M4 12h11M4 18h6"),
    ("Nodes", "/dashboard/nodes", "M4 4h16v6H4zM4 14h16v6H4zM8 7h.01M8 17h.01"),
    ("Regions", "/dashboard/regions", "M3 6h18v12H3zM9 6v12M14 6v12"),
    ("Heatmap", "/dashboard/heatmap", "M4 4h6v6H4zM14 4h6v6h-6zM4 14h6v6H4zM14 14h6v6h-6z"),
    ("Transactions", "/dashboard/transactions", "M4 8h15l-4-4M20 16H5l4 4"),
    ("Events", "/dashboard/events", "M12 3a9 9 0 1 0 .01 0M12 7v5l3 3"),
    ("Settings", "/dashboard/settings", "M4 7h16M4 17h16M9 4v6M15 14v6"),
];

/// The time that the charts of a page cover.
#[derive(Clone, Copy)]
struct TimeRange {
    name: &'static str,
    span_ms: u64,
}

impl TimeRange {
    const HOUR: TimeRange = TimeRange::new("1h", 60);
    const ALL: [TimeRange; 5] = [
        TimeRange::new("5m", 5),
        TimeRange::new("15m", 15),
        TimeRange::HOUR,
        TimeRange::new("6h", 6 * 60),
        TimeRange::new("24h", 24 * 60),
    ];

    const fn new(name: &'static str, minutes: u64) -> TimeRange {
        TimeRange { name, span_ms: minutes * 60_000 }
    }

    fn selected(params: &Params) -> TimeRange {
        let found = TimeRange::ALL.into_iter().find(|range| range.name == param(params, "range"));
        found.unwrap_or(TimeRange::HOUR)
    }
}

/// The navigation and the header around a page's content.
struct Frame {
    /// The title of the current navigation entry.
    section: &'static str,
    summary: Summary,
}

impl Frame {
    /// Evaluates the health while `content` fetches the page's own data.
    async fn around<T>(
        source: &Cluster,
        section: &'static str,
        content: impl Future<Output = T>,
    ) -> (Frame, T) {
        let (summary, content) = futures_util::future::join(source.summary(), content).await;
        (Frame { section, summary }, content)
    }

    fn sections(&self) -> &'static [(&'static str, &'static str, &'static str)] {
        &SECTIONS
    }

    fn severity(&self) -> Severity {
        match self.summary.totals {
            Some(totals) if totals.unavailable > 0 => Severity::Critical,
            Some(_) if self.summary.problems.is_empty() => Severity::Good,
            Some(_) => Severity::Warning,
            None => Severity::Critical,
        }
    }

    /// Returns the health in a few words.
    fn health(&self) -> String {
        match (self.summary.totals, self.summary.problems.len()) {
            (None, _) => "Scheduler unavailable".to_owned(),
            (Some(totals), _) if totals.unavailable > 0 => {
                format!("{} unavailable", totals.unavailable.counted("region"))
            }
            (Some(_), 0) => "Cluster healthy".to_owned(),
            (Some(_), problems) => problems.counted("problem"),
        }
    }

    /// Renders a page that shows only `problem`.
    fn fail(self, problem: Problem) -> Response {
        render(&ProblemPage { frame: self, problem })
    }
}

#[derive(Template)]
#[template(path = "problem.html")]
struct ProblemPage {
    frame: Frame,
    problem: Problem,
}

pub(crate) async fn not_found(source: Cluster) -> Response {
    let frame = Frame { section: "Not found", summary: source.summary().await };
    let problem = Problem::with_remedy("This page does not exist.", "choose a page in the menu");
    (StatusCode::NOT_FOUND, frame.fail(problem)).into_response()
}

fn render(page: &impl Template) -> Response {
    match page.render() {
        Ok(html) => Html(html).into_response(),
        Err(error) => {
            let message = format!("cannot render the page: {error}\n");
            (StatusCode::INTERNAL_SERVER_ERROR, message).into_response()
        }
    }
}

/// Returns a query parameter, or an empty string if the parameter is missing.
fn param<'a>(params: &'a Params, name: &str) -> &'a str {
    params.get(name).map_or("", String::as_str)
}

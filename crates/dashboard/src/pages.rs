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
    http::{HeaderMap, StatusCode},
    response::{Html, IntoResponse, Response},
};

use crate::{
    model::{self, Problem, Reading, Severity, Source, Summary, Visit},
    text::{Integer, Prose},
};

type Cluster = State<Arc<dyn Source>>;

/// The query parameters. A page treats an invalid value like a missing one.
type Params = Query<BTreeMap<String, String>>;

/// The header with which `assets/live.js` marks its requests.
const REFRESH: &str = "tinykv-refresh";

/// The age above which data is stale. An open page reaches about six seconds while a node does not
/// respond: the cached value and the page each wait two, and so does the collection.
const STALE_MS: u64 = 8000;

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

/// The navigation and the header around a page's content. The header says how old the page's data
/// is, and whether it is complete.
struct Frame {
    /// The title of the current navigation entry.
    section: &'static str,
    summary: Summary,
    /// The age of the oldest data.
    age_ms: u64,
    coverage: Coverage,
    /// What the content lacks. The frame shows these above the content.
    gaps: Vec<Problem>,
}

/// How much of a page is current, from the best to the worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Coverage {
    Live,
    /// A part of the page is a measurement that is not repeated.
    PartlyLive,
    Incomplete,
}

impl Frame {
    /// Evaluates the health while `content` fetches the page's own data.
    async fn around<T>(
        source: &Cluster,
        section: &'static str,
        content: impl Future<Output = T>,
    ) -> (Frame, T) {
        let (summary, content) = futures_util::future::join(source.summary(), content).await;
        let age_ms = summary.age_ms.unwrap_or(0);
        let coverage = if summary.totals.is_some() { Coverage::Live } else { Coverage::Incomplete };
        (Frame { section, summary, age_ms, coverage, gaps: Vec::new() }, content)
    }

    /// Like [`Frame::around`], for a page whose content is one reading.
    async fn read<T>(
        source: &Cluster,
        section: &'static str,
        content: impl Future<Output = model::Result<Reading<T>>>,
    ) -> (Frame, model::Result<T>) {
        let (mut frame, reading) = Frame::around(source, section, content).await;
        let value = frame.take(reading);
        (frame, value)
    }

    /// Returns the value of a reading, and lets the header show its age and its gaps.
    fn take<T>(&mut self, reading: model::Result<Reading<T>>) -> model::Result<T> {
        if !reading.as_ref().is_ok_and(|reading| reading.gaps.is_empty()) {
            self.lower(Coverage::Incomplete);
        }
        let Reading { value, age_ms, gaps } = reading?;
        self.age_ms = self.age_ms.max(age_ms);
        self.gaps.extend(gaps);
        Ok(value)
    }

    fn lower(&mut self, coverage: Coverage) {
        self.coverage = self.coverage.max(coverage);
    }

    fn status(&self) -> &'static str {
        match self.coverage {
            _ if self.age_ms > STALE_MS => "Stale",
            Coverage::Live => "Live",
            Coverage::PartlyLive => "Partly live",
            Coverage::Incomplete => "Incomplete",
        }
    }

    fn stale_ms(&self) -> u64 {
        STALE_MS
    }

    fn collected_ms(&self) -> u64 {
        self.summary.now_ms.saturating_sub(self.age_ms)
    }

    fn assets_version(&self) -> &'static str {
        &crate::assets::ETAG
    }

    fn is_health_known(&self) -> bool {
        self.summary.age_ms.is_some_and(|age_ms| age_ms <= STALE_MS)
    }

    /// Returns the notes, except for the one that the progress bar shows.
    fn notes(&self) -> Vec<&Problem> {
        let progress = self.summary.rebalancing.map(|it| it.describe());
        self.summary.notes.iter().filter(|note| Some(&note.message) != progress.as_ref()).collect()
    }

    /// Says how much of `range` the history covers, unless it covers all of it.
    fn short_history(&self, range: TimeRange) -> Option<String> {
        let Some(start_ms) = self.summary.history_start_ms else {
            return Some("nothing is recorded yet".to_owned());
        };
        let span_ms = self.summary.now_ms.saturating_sub(start_ms);
        (span_ms < range.span_ms)
            .then(|| format!("only the last {} are recorded", span_ms.duration()))
    }

    fn sections(&self) -> &'static [(&'static str, &'static str, &'static str)] {
        &SECTIONS
    }

    fn severity(&self) -> Severity {
        match self.summary.totals {
            _ if !self.is_health_known() => Severity::Neutral,
            Some(totals) if totals.unavailable > 0 => Severity::Critical,
            Some(_) if self.summary.problems.is_empty() => Severity::Good,
            Some(_) => Severity::Warning,
            None => Severity::Critical,
        }
    }

    /// Returns the health in a few words.
    fn health(&self) -> String {
        match (self.summary.totals, self.summary.problems.len()) {
            _ if !self.is_health_known() => "Health unknown".to_owned(),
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

    /// Renders a page whose subject does not exist. A refresh succeeds, because the scheduler has
    /// responded, and a region may merge while its page is open.
    fn not_found(self, problem: Problem, headers: &HeaderMap) -> Response {
        let status = match visit(headers) {
            Visit::Open => StatusCode::NOT_FOUND,
            Visit::Refresh => StatusCode::OK,
        };
        (status, self.fail(problem)).into_response()
    }
}

#[derive(Template)]
#[template(path = "problem.html")]
struct ProblemPage {
    frame: Frame,
    problem: Problem,
}

pub(crate) async fn not_found(source: Cluster, headers: HeaderMap) -> Response {
    let (frame, ()) = Frame::around(&source, "Not found", async {}).await;
    let problem = Problem::with_remedy("This page does not exist.", "choose a page in the menu");
    frame.not_found(problem, &headers)
}

fn visit(headers: &HeaderMap) -> Visit {
    if headers.contains_key(REFRESH) { Visit::Refresh } else { Visit::Open }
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

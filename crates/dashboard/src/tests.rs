//! Renders every page from a fixed source.

use std::sync::Arc;

use async_trait::async_trait;
use axum::{
    body::{Body, to_bytes},
    http::{HeaderMap, Request, StatusCode, header},
};
use bytes::Bytes;
use health::workload::RowExtra;
use tower::ServiceExt;

use crate::model::*;

/// The text in every string of the fixed source.
const HOSTILE: &str = "<script>alert('\"x\"')</script>";

const PAGES: [&str; 11] = [
    "",
    "/nodes",
    "/regions",
    "/regions?q=%22%3E%3Cscript%3Ealert(&keyspace=%22%3E%3Cscript%3Ealert(",
    "/workload",
    "/workload?measure=yes&prefix=%22%3E%3Cscript%3Ealert(",
    "/regions/2",
    "/heatmap",
    "/transactions",
    "/events",
    "/settings?q=%3Cscript%3Ealert(",
];

/// A cluster of three stores. Region `n` starts at the key `n - 1`, as six digits.
#[derive(Clone, Copy)]
struct Fixed {
    regions: u64,
    has_quorum: bool,
    /// The age of the pages' own data. The summary is always new.
    age_ms: u64,
    has_gaps: bool,
}

const HEALTHY: Fixed = Fixed { regions: 3, has_quorum: true, age_ms: 0, has_gaps: false };

fn text() -> String {
    HOSTILE.to_owned()
}

fn problem() -> Problem {
    Problem { message: text(), remedy: Some(format!("run `{HOSTILE}`")) }
}

impl Fixed {
    fn respond<T>(&self, value: T) -> Result<T> {
        self.has_quorum.then_some(value).ok_or_else(problem)
    }

    fn read<T>(&self, value: T) -> Result<Reading<T>> {
        let gaps = Vec::from_iter(self.has_gaps.then(problem));
        self.respond(Reading { value, age_ms: self.age_ms, gaps })
    }
}

#[async_trait]
impl Source for Fixed {
    async fn summary(&self) -> Summary {
        Summary {
            age_ms: Some(0),
            served_by: text(),
            has_keyspaces: true,
            problems: vec![problem()],
            notes: vec![problem()],
            totals: self.has_quorum.then(Totals::default),
            ..Summary::default()
        }
    }

    async fn history(&self, span_ms: u64) -> Vec<Sample> {
        vec![Sample { at_ms: span_ms, ..Sample::default() }]
    }

    async fn node_history(&self, span_ms: u64) -> NodeHistory {
        NodeHistory { times_ms: vec![span_ms], ..NodeHistory::default() }
    }

    async fn nodes(&self) -> Result<Reading<Nodes>> {
        let store = Store {
            address: text(),
            labels: vec![(text(), text())],
            zone: Some(text()),
            ..Store::default()
        };
        let scheduler = Scheduler { name: text(), ..Scheduler::default() };
        self.read(Nodes { stores: vec![store], schedulers: vec![scheduler] })
    }

    async fn regions(&self) -> Result<Reading<Arc<Regions>>> {
        let bound = |n: u64| match n % self.regions {
            0 => Bytes::new(),
            n => format!("{n:06}").into(),
        };
        let region = |id| Region {
            id,
            start: bound(id - 1),
            end: bound(id),
            leader: Some(id % 3 + 1),
            replicas: [1, 2, 3].map(|store| Replica { store, ..Replica::default() }).into(),
            health: RegionHealth {
                is_unavailable: id == 77_777,
                live_replicas: if id == 88_888 { 2 } else { 3 },
                expected_replicas: 3,
                ..RegionHealth::default()
            },
            size_bytes: id,
            ..Region::default()
        };
        self.read(Arc::new(Regions {
            regions: (1..=self.regions).map(region).collect(),
            stores: vec![1, 2, 3],
            zones: [(1, text()), (2, text())].into(),
            format_key: Box::new(|key| format!("{}{HOSTILE}", String::from_utf8_lossy(key))),
            format_whole_key: Box::new(|_| text()),
        }))
    }

    async fn rules_at(&self, _: &[u8]) -> Result<Vec<(String, String)>> {
        self.respond(vec![(text(), text())])
    }

    async fn encode_key(&self, key: &str, _: &str) -> Result<Vec<Bytes>> {
        self.respond(vec![key.to_owned().into()])
    }

    async fn heatmap(&self, _: Metric) -> Result<Reading<Heatmap>> {
        let starts = vec![String::new(), text()];
        let regions = vec![1, 2];
        self.read(Heatmap { starts, regions, times_ms: vec![1], columns: vec![vec![0, 9]] })
    }

    async fn transactions(&self) -> Result<Reading<Transactions>> {
        self.read(Transactions {
            tables: vec![table()],
            waits: vec![Wait { waiter_ts: 2, holder_ts: 1, key: text() }],
            safe_points: vec![SafePoint::default()],
            holders: vec![SafePointHolder { name: text(), ..SafePointHolder::default() }],
            collector: text(),
        })
    }

    async fn top(&self) -> Result<Reading<Vec<Table>>> {
        self.read(vec![table()])
    }

    async fn space(&self, _: &str, _: &str, _: Visit) -> Result<Space> {
        self.respond(Space { table: Some(table()), ..Space::default() })
    }

    async fn operators(&self) -> Result<Vec<Operator>> {
        let steps = vec![text()];
        self.respond(vec![Operator { region: 2, name: text(), steps, ..Operator::default() }])
    }

    /// Each region has one event, and all events have the same time.
    async fn events(&self) -> Events {
        let topic = Topic::Region;
        let severity = Severity::Neutral;
        let event = |id| Event { id, at_ms: 0, topic, severity, message: text(), region: Some(id) };
        let events = (1..=self.regions).rev().map(event).collect();
        Events { events, cut_topics: vec![(topic, 0)] }
    }

    async fn settings(&self) -> Vec<Setting> {
        let name = text();
        let value = text();
        let origin = text();
        let description = text();
        vec![Setting { name, value, origin, is_default: false, description }]
    }
}

fn table() -> Table {
    let rows = vec![vec![Cell::Text(text()), Cell::Prefix(text()), Cell::Bytes(1)]];
    let extras = vec![RowExtra { next_keys: vec![text()], omitted_keys: 1, command: text() }];
    let columns = &["Client", "Key", "Size"];
    Table { columns, name: 1, bar: &[2], rows, extras, ..Table::default() }
}

async fn get(source: Fixed, path: &str) -> (StatusCode, HeaderMap, String) {
    let request = Request::get(format!("/dashboard{path}")).body(Body::empty()).unwrap();
    let (head, body) = crate::router(Arc::new(source)).oneshot(request).await.unwrap().into_parts();
    let body = to_bytes(body, usize::MAX).await.unwrap();
    (head.status, head.headers, String::from_utf8(body.into()).unwrap())
}

/// Returns the region list for `query` in a cluster of `regions` regions.
async fn list(regions: u64, query: &str) -> String {
    let (status, _, html) = get(Fixed { regions, ..HEALTHY }, &format!("/regions?{query}")).await;
    assert_eq!(status, StatusCode::OK, "{query}");
    html
}

/// Returns the IDs in the rows of a region list.
fn rows(html: &str) -> Vec<u64> {
    let id = |row: &str| row.split('"').next().unwrap().parse().unwrap();
    html.split("<tr id=\"region-").skip(1).map(id).collect()
}

#[tokio::test]
async fn every_page_escapes_text_and_has_the_policy() {
    for has_quorum in [true, false] {
        for page in PAGES {
            let (status, headers, html) =
                get(Fixed { has_quorum, has_gaps: true, ..HEALTHY }, page).await;
            assert_eq!(status, StatusCode::OK, "{page}");
            assert_eq!(headers[header::CONTENT_SECURITY_POLICY], crate::CONTENT_SECURITY_POLICY);
            let content = html.split_once("<main").unwrap().1;
            assert!(content.contains("&#60;script&#62;alert("), "{page}: {html}");
            assert!(!content.contains("<script") && !html.contains("<script>"), "{page}: {html}");
            assert_eq!(html.contains("Scheduler unavailable"), !has_quorum, "{page}");
        }
    }
}

#[tokio::test]
async fn hundred_thousand_regions_fit_into_a_small_page() {
    let html = list(100_000, "").await;
    assert!(html.len() < 150_000, "{} bytes", html.len());
    assert_eq!(rows(&html), (1..=50).collect::<Vec<_>>());
    assert_eq!(html.matches("class=\"unavailable").count(), 1);
    assert_eq!(rows(&list(100_000, "show=unhealthy").await), [77_777, 88_888]);
    assert_eq!(rows(&list(100_000, "show=unavailable").await), [77_777]);
    assert_eq!(rows(&list(100_000, "show=under-replicated").await), [88_888]);
}

#[tokio::test]
async fn header_shows_the_age_and_the_gaps_of_the_content() {
    for page in ["/nodes", "/regions", "/regions/2", "/workload", "/heatmap", "/transactions"] {
        for (source, status) in [
            (Fixed { age_ms: 3000, ..HEALTHY }, "Live"),
            (Fixed { age_ms: 9000, ..HEALTHY }, "Stale"),
            (Fixed { has_gaps: true, ..HEALTHY }, "Incomplete"),
            (Fixed { has_quorum: false, ..HEALTHY }, "Incomplete"),
        ] {
            let (_, _, html) = get(source, page).await;
            assert!(html.contains(&format!("data-status=\"{status}\"")), "{page}: {html}");
            assert!(html.contains(&format!("data-age-ms=\"{}\"", source.age_ms)), "{page}: {html}");
        }
    }
    assert!(get(HEALTHY, "/workload?measure=yes").await.2.contains("Partly live"));
}

#[tokio::test]
async fn event_list_says_where_it_is_cut_and_leads_to_every_event() {
    let events = async |query| get(Fixed { regions: 301, ..HEALTHY }, query).await.2;
    let first = events("/events").await;
    assert!(first.contains("300 of 301 events") && first.contains("before=0-2\""), "{first}");
    assert!(first.contains("Region events before"), "{first}");

    let second = events("/events?before=0-2").await;
    assert!(second.contains("data-key=\"1\"") && second.contains(">1 of 301 events"), "{second}");
    assert!(!second.contains("id=\"older\""), "{second}");
    assert!(!events("/events?topic=store").await.contains("are discarded"));
}

#[tokio::test]
async fn search_finds_the_key_and_the_region_id() {
    assert_eq!(rows(&list(1000, "q=000500x").await), [501]);
    let html = list(1000, "q=000500").await;
    assert_eq!(rows(&html), [500, 501]);
    let (by_id, by_key) = html.split_once("id=\"region-501\"").unwrap();
    assert!(by_id.contains("has this ID<") && by_key.contains("has this key<"), "{html}");
    assert_eq!(rows(&list(1000, "q=!").await), [1]);
    assert_eq!(rows(&list(1000, "q=z&from=0&count=5").await), [1000]);
}

#[tokio::test]
async fn window_and_page_stay_within_the_list() {
    assert_eq!(rows(&list(100, "from=10&count=2").await), [11, 12]);
    assert_eq!(rows(&list(100, "from=18446744073709551615&count=2").await), [99, 100]);
    assert_eq!(rows(&list(52, "page=18446744073709551615&sort=size").await), [2, 1]);
    assert_eq!(rows(&list(2, "page=-1&count=0&from=x&store=%ff").await), [1, 2]);
    assert!(rows(&list(0, "q=a&from=3").await).is_empty());
    assert!(rows(&list(2, "store=4").await).is_empty());
}

#[tokio::test]
async fn unknown_paths_are_not_found() {
    for path in ["/regions/9", "/regions/x", "/nothing", "/assets/nothing.js"] {
        let (status, headers, _) = get(HEALTHY, path).await;
        assert_eq!(status, StatusCode::NOT_FOUND, "{path}");
        assert!(headers.contains_key(header::CONTENT_SECURITY_POLICY), "{path}");
    }
}

#[tokio::test]
async fn time_range_selects_the_history() {
    for (range, span_ms) in [("5m", "300000"), ("24h", "86400000"), ("%ff", "3600000")] {
        for page in ["", "/nodes", "/data/history", "/data/nodes"] {
            let path = format!("{page}?range={range}");
            let (_, _, body) = get(HEALTHY, &path).await;
            assert!(body.contains(span_ms), "{path}: {body}");
        }
    }
}

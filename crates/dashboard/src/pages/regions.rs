//! The map of the key space, and the list of regions with its search and filters.
//!
//! The page shows a *window* of consecutive regions, which is all regions at first. Its size does
//! not depend on the number of regions, because the map aggregates and the list has pages.

use std::{cmp::Reverse, ops::Range};

use askama::Template;
use axum::response::Response;
use bytes::Bytes;

use super::{Cluster, Frame, Params, param, render};
use crate::{
    model::{Problem, Region, Regions},
    region_map::{self, Column},
    text::{Integer, Prose, shorten},
};

const ROWS_PER_PAGE: usize = 50;

/// The width of a key in the list. A region's own page shows more.
const KEY_CHARS_MAX: usize = 28;

/// The values and the labels of the parameters `show` and `sort`.
const FILTERS: [(&str, &str); 4] = [
    ("", "Any state"),
    ("unhealthy", "Unhealthy"),
    ("under-replicated", "Under-replicated"),
    ("unavailable", "Unavailable"),
];
const ORDERS: [(&str, &str); 3] =
    [("", "Key order"), ("size", "Largest first"), ("traffic", "Busiest first")];

#[derive(Template)]
#[template(path = "regions.html")]
struct Page<'a> {
    frame: Frame,
    all: &'a Regions,
    query: Selection<'a>,
    /// The reason why the search failed.
    search_problem: Option<Problem>,
    /// The encodings of the key that was searched for.
    keys: Vec<Bytes>,
    columns: Vec<Column>,
    /// The number of regions that pass the search and the filters.
    matches: usize,
    rows: Vec<&'a Region>,
}

/// The query parameters of the page.
struct Selection<'a> {
    search: &'a str,
    keyspace: &'a str,
    store: Option<u64>,
    show: &'a str,
    sort: &'a str,
    /// The positions of the window's regions in key order.
    window: Range<usize>,
    /// The page of the list, counting from 1.
    page: usize,
}

pub(crate) async fn list(source: Cluster, params: Params) -> Response {
    let (frame, all) = match Frame::read(&source, "Regions", source.regions()).await {
        (frame, Ok(all)) => (frame, all),
        (frame, Err(problem)) => return frame.fail(problem),
    };

    let mut query = Selection::parse(&params, all.regions.len());
    let encoded = match query.search {
        "" => Ok(Vec::new()),
        search => source.encode_key(search, query.keyspace).await,
    };
    let search_problem = encoded.as_ref().err().cloned();
    let keys = encoded.unwrap_or_default();
    let found = (!query.search.is_empty()).then(|| find(&all.regions, query.search, &keys));
    let columns = region_map::columns(&all, query.window.clone(), found.as_deref().unwrap_or(&[]));

    let mut rows: Vec<&Region> = match &found {
        Some(found) => found.iter().map(|&position| &all.regions[position]).collect(),
        None => all.regions[query.window.clone()].iter().collect(),
    };
    rows.retain(|region| query.admits(region));
    match query.sort {
        "size" => rows.sort_by_key(|region| Reverse(region.size_bytes)),
        "traffic" => rows.sort_by_key(|region| Reverse(region.traffic())),
        _ => {}
    }

    let matches = rows.len();
    query.page = query.page.clamp(1, page_count(matches));
    let rows = rows.into_iter().skip((query.page - 1) * ROWS_PER_PAGE).take(ROWS_PER_PAGE);
    let rows = rows.collect();

    render(&Page { frame, all: &all, query, search_problem, keys, columns, matches, rows })
}

/// Returns the positions of the regions that contain one of `keys`, or whose ID is `search`.
fn find(regions: &[Region], search: &str, keys: &[Bytes]) -> Vec<usize> {
    let containing = keys.iter().filter_map(|key| {
        let position = regions.partition_point(|region| region.start <= key).checked_sub(1)?;
        let end = &regions[position].end;
        (end.is_empty() || key < end).then_some(position)
    });

    let id = search.parse::<u64>().ok();
    let by_id = id.and_then(|id| regions.iter().position(|region| region.id == id));
    let mut found: Vec<usize> = containing.chain(by_id).collect();
    found.sort_unstable();
    found.dedup();
    found
}

fn page_count(matches: usize) -> usize {
    matches.div_ceil(ROWS_PER_PAGE).max(1)
}

impl<'a> Selection<'a> {
    fn parse(params: &'a Params, regions: usize) -> Selection<'a> {
        let number = |name| param(params, name).parse::<usize>().ok();
        // Merges may have shortened the list, so the window moves left to stay within it.
        let count = number("count").filter(|count| *count > 0).unwrap_or(regions).min(regions);
        let from = number("from").unwrap_or(0).min(regions - count);
        Selection {
            search: param(params, "q"),
            keyspace: param(params, "keyspace"),
            store: param(params, "store").parse().ok(),
            show: param(params, "show"),
            sort: param(params, "sort"),
            window: from..from + count,
            page: number("page").unwrap_or(1),
        }
    }

    fn admits(&self, region: &Region) -> bool {
        let has_state = match self.show {
            "unhealthy" => !region.is_healthy(),
            "under-replicated" => region.health.is_under_replicated(),
            "unavailable" => region.health.is_unavailable,
            _ => true,
        };
        has_state
            && self.store.is_none_or(|store| region.replicas.iter().any(|it| it.store == store))
    }

    fn is_store(&self, store: &u64) -> bool {
        self.store == Some(*store)
    }
}

impl Page<'_> {
    fn is_zoomed(&self) -> bool {
        self.query.window.len() < self.all.regions.len()
    }

    /// Says why the search has found a region.
    fn match_of(&self, region: &Region) -> Option<&'static str> {
        let contains =
            |key: &Bytes| region.start <= key && (region.end.is_empty() || *key < region.end);
        match (self.query.search.parse() == Ok(region.id), self.keys.iter().any(contains)) {
            (true, true) => Some("has this ID and this key"),
            (true, false) => Some("has this ID"),
            (false, true) => Some("has this key"),
            (false, false) => None,
        }
    }

    fn short(&self, key: &str) -> String {
        shorten(key, KEY_CHARS_MAX)
    }

    fn pages(&self) -> usize {
        page_count(self.matches)
    }

    /// Returns the URL of the list's page at `distance` from the current page, if that page exists.
    fn page_url(&self, distance: isize) -> Option<String> {
        let Selection { store, show, sort, window, page, .. } = &self.query;
        let page = page.checked_add_signed(distance).filter(|n| (1..=self.pages()).contains(n))?;
        let mut url = form_urlencoded::Serializer::new(String::new());
        if self.is_zoomed() {
            url.append_pair("from", &window.start.to_string());
            url.append_pair("count", &window.len().to_string());
        }
        url.extend_pairs(store.map(|store| ("store", store.to_string())));
        url.extend_pairs([("show", *show), ("sort", *sort), ("page", &page.to_string())]);
        Some(format!("/dashboard/regions?{}", url.finish()))
    }
}

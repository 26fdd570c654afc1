//! Lays out the map of the key space, which has a row for each store.
//!
//! Each region gets a column of the same width. If there are too many regions, a column aggregates
//! several neighbours, and shows the worst state among them.

use std::ops::Range;

use crate::{
    model::{Region, Regions, Replica, Severity},
    text::{Integer, UNKNOWN, shorten},
};

/// The maximum number of columns. A column is then about 8 pixels wide on a laptop.
const COLUMNS_MAX: usize = 120;

/// The maximum number of key labels below the map.
const LABELS_MAX: usize = 5;
const LABEL_CHARS_MAX: usize = 26;

/// A row of the map.
pub(crate) enum Row<'a> {
    /// The heading of the stores that follow.
    Zone(&'a str),
    Store(u64),
}

/// One region, or several neighbouring regions.
pub(crate) struct Column {
    /// The ID of the first region.
    pub(crate) id: u64,
    /// The region's page, or the map of the aggregated regions.
    pub(crate) url: String,
    pub(crate) title: String,
    /// The start key, if the column has a label.
    pub(crate) label: Option<String>,
    pub(crate) is_unavailable: bool,
    /// Whether the search found one of the column's regions.
    pub(crate) is_found: bool,
    /// The traffic relative to the busiest column, from 0 to 4.
    pub(crate) heat: u64,
    /// The CSS class of each row's cell.
    pub(crate) cells: Vec<&'static str>,
}

/// Lays out the regions at the positions `window`. `found` holds the positions of search results.
pub(crate) fn columns(all: &Regions, window: Range<usize>, found: &[usize]) -> Vec<Column> {
    let count = window.len().min(COLUMNS_MAX);
    let start_of = |column: usize| window.start + column * window.len() / count;
    let spans: Vec<_> = (0..count).map(|column| start_of(column)..start_of(column + 1)).collect();

    let traffic = |span: &Range<usize>| {
        all.regions[span.clone()].iter().map(Region::traffic).fold(0, u64::saturating_add)
    };
    let busiest = spans.iter().map(traffic).max().unwrap_or(0).max(1);
    let rows = all.rows();
    let label_step = count.div_ceil(LABELS_MAX);

    let column = |(index, span): (usize, &Range<usize>)| {
        let regions = &all.regions[span.clone()];
        let (first, last) = (&regions[0], &regions[regions.len() - 1]);
        let (name, url) = match regions.len() {
            1 => (format!("Region {}", first.id), format!("/dashboard/regions/{}", first.id)),
            n => (n.counted("region"), format!("/dashboard/regions?from={}&count={n}", span.start)),
        };
        let (start, end) = (all.start_key(first), all.end_key(last));

        Column {
            id: first.id,
            url,
            title: format!("{name}\nfrom {start}\nto {end}\n{}/s", traffic(span).bytes()),
            // A label needs the width of several columns, so the last columns get none.
            label: (index % label_step == 0 && index + label_step <= count)
                .then(|| shorten(&start, LABEL_CHARS_MAX)),
            is_unavailable: regions.iter().any(|region| region.health.is_unavailable),
            is_found: found.iter().any(|position| span.contains(position)),
            heat: (traffic(span) as f64 * 4.0 / busiest as f64).ceil() as u64,
            cells: rows
                .iter()
                .map(|row| match row {
                    Row::Zone(_) => "gap",
                    Row::Store(store) => cell(regions, *store),
                })
                .collect(),
        }
    };
    spans.iter().enumerate().map(column).collect()
}

/// Returns the CSS class that summarizes the replicas of `regions` on `store`.
fn cell(regions: &[Region], store: u64) -> &'static str {
    let replicas = regions.iter().flat_map(|region| &region.replicas);
    let replicas = replicas.filter(|replica| replica.store == store);
    let leaders = regions.iter().filter(|region| region.leader == Some(store)).count();
    if replicas.clone().next().is_none() {
        "none"
    } else if replicas.clone().any(|replica| replica.is_down) {
        "down"
    } else if replicas.clone().any(|replica| replica.is_learner || replica.is_pending) {
        "lagging"
    } else if leaders == 0 {
        "follower"
    } else if leaders * 3 < regions.len() * 2 {
        "mixed"
    } else {
        "leader"
    }
}

impl Regions {
    pub(crate) fn rows(&self) -> Vec<Row<'_>> {
        let mut rows = Vec::new();
        for stores in self.stores.chunk_by(|a, b| self.zones.get(a) == self.zones.get(b)) {
            if !self.zones.is_empty() {
                rows.push(Row::Zone(self.zone_of(&stores[0])));
            }
            rows.extend(stores.iter().copied().map(Row::Store));
        }
        rows
    }

    pub(crate) fn zone_of(&self, store: &u64) -> &str {
        self.zones.get(store).map_or("No zone", String::as_str)
    }

    pub(crate) fn start_key(&self, region: &Region) -> String {
        if region.start.is_empty() {
            "(start)".to_owned()
        } else {
            (self.format_key)(&region.start)
        }
    }

    pub(crate) fn end_key(&self, region: &Region) -> String {
        if region.end.is_empty() { "(end)".to_owned() } else { (self.format_key)(&region.end) }
    }

    /// Returns a region's start key and end key without cutting them.
    pub(crate) fn whole_keys(&self, region: &Region) -> (String, String) {
        let format = |key: &[u8], unbounded: &str| {
            if key.is_empty() { unbounded.to_owned() } else { (self.format_whole_key)(key) }
        };
        (format(&region.start, "(start)"), format(&region.end, "(end)"))
    }
}

impl Region {
    /// Returns the bytes read and written per second.
    pub(crate) fn traffic(&self) -> u64 {
        self.read_bytes.saturating_add(self.written_bytes)
    }

    pub(crate) fn size(&self) -> String {
        health::format::region_size(self.size_bytes).unwrap_or_else(|| UNKNOWN.to_owned())
    }

    /// Returns the number of keys, and the bytes read and written per second. They are unknown until
    /// the region reports its size.
    pub(crate) fn statistics(&self) -> [String; 3] {
        [self.keys.grouped(), self.read_bytes.bytes(), self.written_bytes.bytes()].map(|text| {
            if self.size_bytes == 0 && self.traffic() == 0 { UNKNOWN.to_owned() } else { text }
        })
    }

    pub(crate) fn is_healthy(&self) -> bool {
        self.state().1 == Severity::Good
    }

    pub(crate) fn state(&self) -> (&'static str, Severity) {
        if let Some(problem) = self.health.problem() {
            (
                problem,
                if self.health.is_unavailable { Severity::Critical } else { Severity::Warning },
            )
        } else if self.replicas.iter().any(|replica| replica.is_down) {
            ("replica down", Severity::Warning)
        } else if self.replicas.iter().any(|replica| replica.is_pending) {
            ("replica lagging", Severity::Neutral)
        } else {
            ("healthy", Severity::Good)
        }
    }

    pub(crate) fn role_of(&self, replica: &Replica) -> &'static str {
        if self.leader == Some(replica.store) {
            "leader"
        } else if replica.is_learner {
            "learner"
        } else {
            "follower"
        }
    }
}

impl Replica {
    pub(crate) fn state(&self) -> (&'static str, Severity) {
        if self.is_down {
            ("down", Severity::Critical)
        } else if self.is_pending {
            ("lagging", Severity::Warning)
        } else {
            ("up", Severity::Good)
        }
    }
}

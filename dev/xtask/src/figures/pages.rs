//! Generates the tables of the README and the manual from the recorded results.
//!
//! A table replaces the text between `<!-- figures: NAMES -->` and `<!-- end of figures -->`.
//! `NAMES` lists benchmarks, or is `headlines` for the README's table of [`PEERS`].

use std::{collections::BTreeSet, fs, mem, path::Path};

use anyhow::Context;

use super::{
    RESULTS,
    catalog::{self, Benchmark, Figure, Scale},
    floors::{self, Floor},
    results::{Record, Results},
};

pub(super) const PAGES: [&str; 2] = ["README.md", "docs/reference/benchmarks.md"];

const START: &str = "<!-- figures: ";
const END: &str = "<!-- end of figures -->";

/// The columns of the README's table. One without figures is left out.
const HEADLINES: [&str; 3] = ["Throughput", "CPU", "Written bytes"];

/// A product in the README's table.
struct Peer {
    label: &'static str,
    benchmark: &'static str,
    /// The benchmark's columns that fill the first ones of [`HEADLINES`].
    columns: &'static [&'static str],
    /// The rows to show, or `None` for all. A row that misses a floor is always shown.
    rows: Option<&'static [&'static str]>,
}

/// A peer appears once its benchmark has a record.
const PEERS: [Peer; 3] = [
    Peer { label: "TiKV", benchmark: "tikv", columns: &HEADLINES, rows: Some(TIKV_HEADLINES) },
    Peer {
        label: "etcd, in memory",
        benchmark: "etcd",
        columns: &["Throughput, 1 region", "CPU, 1 region"],
        rows: None,
    },
    Peer {
        label: "PostgreSQL, on a slow disk",
        benchmark: "cold-reads",
        columns: &["Result"],
        rows: None,
    },
];

pub(super) const TIKV_HEADLINES: &[&str] = &[
    "Read 1 key",
    "Write 1 key",
    "Transfer",
    "1,000 regions: transfer",
    "sysbench: read and write",
    "SQL: filtered sum",
];

/// A row's label, and its cells with their headers.
type Row = (&'static str, Vec<(&'static str, String)>);

/// Returns each page whose tables differ from the results, with its correct text.
pub(super) fn outdated(root: &Path) -> anyhow::Result<Vec<(&'static str, String)>> {
    let results = Results::read(&root.join(RESULTS))?;
    let mut outdated = Vec::new();
    for page in PAGES {
        let text = fs::read_to_string(root.join(page)).context(page)?;
        let generated = generate(&text, &results).context(page)?;
        if generated != text {
            outdated.push((page, generated));
        }
    }
    Ok(outdated)
}

/// Returns `page` with all its tables generated again.
fn generate(page: &str, results: &Results) -> anyhow::Result<String> {
    let (head, blocks) = page.split_once(START).context("the page has no generated table")?;
    let mut text = head.to_owned();
    for block in blocks.split(START) {
        let (names, rest) = block.split_once(" -->").context("a table's marker is not closed")?;
        let (_, tail) = rest.split_once(END).with_context(|| format!("{names} lacks {END}"))?;
        let table =
            if names == "headlines" { headlines(results)? } else { tables(names, results)? };
        text += &format!("{START}{names} -->\n\n{table}\n{END}{tail}");
    }
    Ok(text)
}

/// Describes each figure of `benchmark` that misses its floor, in one sentence.
pub(super) fn misses(benchmark: &Benchmark, results: &Results) -> anyhow::Result<Vec<String>> {
    let mut misses = Vec::new();
    for figure in &benchmark.figures {
        let (value, _) = results.latest(benchmark, figure)?;
        if let Some(limit) = missed_floor(benchmark, figure, value) {
            let suffix = figure.unit.suffix;
            misses.push(format!("\"{}\" misses its floor of {limit}{suffix}.", figure.name()));
        }
    }
    Ok(misses)
}

/// Describes the floor of a figure, if `value` misses it.
fn missed_floor(benchmark: &Benchmark, figure: &Figure, value: f64) -> Option<String> {
    match floors::find(benchmark.name, &figure.name()).0 {
        Floor::AtLeast(min) if value < min => Some(format!("at least {min}")),
        Floor::AtMost(max) if value > max => Some(format!("at most {max}")),
        _ => None,
    }
}

/// Returns the tables that a marker selects, followed by the methods and the missed floors.
fn tables(names: &str, results: &Results) -> anyhow::Result<String> {
    let mut rows: Vec<Row> = Vec::new();
    let mut notes = Vec::new();

    for name in names.split(' ') {
        let benchmark = find(name)?;
        let records = results.records(&benchmark);
        let has_one_release = records.iter().all(|record| record.release == records[0].release);

        for figures in benchmark.figures.chunk_by(|a, b| a.row == b.row) {
            let mut cells = Vec::new();
            for figure in figures {
                let (value, record) = results.latest(&benchmark, figure)?;
                let mut text = cell(value, figure);
                if !has_one_release {
                    text += &format!(" ({})", record.release);
                }
                cells.push((figure.header(), text));
            }
            rows.push((figures[0].row, cells));
        }

        notes.extend(records.iter().map(|record| method(name, record)));
        notes.extend(misses(&benchmark, results)?);
    }

    // A row with another first column starts a new table.
    let parts = rows.chunk_by(|(_, a), (_, b)| a[0].0 == b[0].0);
    let mut text: String = parts.map(|rows| markdown("Measurement", rows) + "\n").collect();
    notes.dedup();
    text.extend(notes.iter().map(|note| format!("- {note}\n")));
    Ok(text)
}

/// Formats a table that has every column of its rows, in the order of the widest one.
fn markdown(corner: &str, rows: &[Row]) -> String {
    let mut headers = Vec::new();
    let widest = rows.iter().max_by_key(|(_, cells)| cells.len());
    for (header, _) in widest.into_iter().chain(rows).flat_map(|(_, cells)| cells) {
        if !headers.contains(header) {
            headers.push(*header);
        }
    }

    let rule = "---|".repeat(headers.len() + 1);
    let mut text = format!("| {corner} | {} |\n|{rule}\n", headers.join(" | "));
    for (label, cells) in rows {
        let find = |header| cells.iter().find(|cell| cell.0 == header).map_or("", |cell| &cell.1);
        let cells = Vec::from_iter(headers.iter().copied().map(find));
        text += &format!("| {label} | {} |\n", cells.join(" | "));
    }
    text
}

fn method(benchmark: &str, record: &Record) -> String {
    let Record { release, cores, arguments, runs, remark, .. } = record;
    let median = if *runs > 1 { format!(", the median of {runs} runs") } else { String::new() };
    let remark = remark.as_ref().map(|remark| format!(" {remark}")).unwrap_or_default();
    let command = format!("benchmark `{benchmark}` with `{arguments}`");
    format!("Release {release}, {cores} cores: {command}{median}.{remark}")
}

fn headlines(results: &Results) -> anyhow::Result<String> {
    let mut rows: Vec<Row> = Vec::new();
    for peer in PEERS {
        let benchmark = find(peer.benchmark)?;
        if results.records(&benchmark).is_empty() {
            continue;
        }

        let mut label = peer.label;
        for figures in benchmark.figures.chunk_by(|a, b| a.row == b.row) {
            let row = figures[0].row;
            let mut is_shown = peer.rows.is_none_or(|rows| rows.contains(&row));
            let mut cells = vec![("Workload", row.to_owned())];
            let mut releases = BTreeSet::new();
            for (header, column) in HEADLINES.into_iter().zip(peer.columns) {
                let Some(figure) = figures.iter().find(|it| it.header() == *column) else {
                    continue;
                };
                let (value, record) = results.latest(&benchmark, figure)?;
                is_shown |= missed_floor(&benchmark, figure, value).is_some();
                cells.push((header, cell(value, figure)));
                releases.insert(record.release.as_str());
            }

            if is_shown {
                let release = Vec::from_iter(releases).join(", ");
                cells.push(("Release", release));
                rows.push((mem::take(&mut label), cells));
            }
        }
    }
    Ok(markdown("Beside", &rows))
}

fn find(name: &str) -> anyhow::Result<Benchmark> {
    let found = catalog::all(Scale::Full).into_iter().find(|benchmark| benchmark.name == name);
    found.with_context(|| format!("no benchmark is called {name}"))
}

fn cell(value: f64, figure: &Figure) -> String {
    number(value) + figure.unit.suffix
}

/// Formats a value with few decimals, because further digits would be noise.
fn number(value: f64) -> String {
    match value {
        0.0 => "0".to_owned(),
        ..0.01 => format!("{value:.3}"),
        ..1.0 => format!("{value:.2}"),
        ..10.0 => format!("{value:.1}"),
        _ => {
            let mut digits = format!("{value:.0}");
            for end in (1..digits.len().saturating_sub(2)).rev().step_by(3) {
                digits.insert(end, ',');
            }
            digits
        }
    }
}

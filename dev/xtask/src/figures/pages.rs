//! Generates the tables of the README and the manual from the recorded results.
//!
//! A table replaces the text between `<!-- figures: NAMES -->` and `<!-- end of figures -->`.
//! `NAMES` lists benchmarks with the same columns. The name `headlines` stands for [`HEADLINES`],
//! and `growth-chart` for a bar chart of the benchmark `growth`.

use std::{fs, path::Path};

use anyhow::{Context, ensure};

use super::{
    RESULTS,
    catalog::{self, Benchmark, Figure, Scale},
    floors::{self, Floor},
    results::{Record, Results},
};

pub(super) const PAGES: [&str; 2] = ["README.md", "docs/reference/benchmarks.md"];

const START: &str = "<!-- figures: ";
const END: &str = "<!-- end of figures -->";

/// The README's table: each peer, with the benchmark and the column that compare throughput with it.
const HEADLINES: [(&str, &str, Option<&str>); 2] = [
    ("etcd, in memory", "etcd", Some("Throughput, 1 region")),
    ("PostgreSQL, on a slow disk", "cold-reads", None),
];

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
        let table = match names {
            "headlines" => headlines(results)?,
            "growth-chart" => growth_chart(results)?,
            _ => table(names, results)?,
        };
        text += &format!("{START}{names} -->\n\n{table}\n{END}{tail}");
    }
    Ok(text)
}

/// Describes each figure of `benchmark` that misses its floor, in one sentence.
pub(super) fn misses(benchmark: &Benchmark, results: &Results) -> anyhow::Result<Vec<String>> {
    let mut misses = Vec::new();
    for figure in &benchmark.figures {
        let (value, _) = results.latest(benchmark, figure)?;
        let limit = match floors::find(benchmark.name, &figure.name()).0 {
            Floor::AtLeast(min) if value < min => format!("at least {min}"),
            Floor::AtMost(max) if value > max => format!("at most {max}"),
            _ => continue,
        };
        let suffix = figure.unit.suffix;
        misses.push(format!("\"{}\" misses its floor of {limit}{suffix}.", figure.name()));
    }
    Ok(misses)
}

/// Returns the table that a marker selects, followed by the methods and the missed floors.
fn table(names: &str, results: &Results) -> anyhow::Result<String> {
    let mut header = Vec::new();
    let mut body = String::new();
    let mut notes = Vec::new();

    for name in names.split(' ') {
        let benchmark = find(name)?;
        let records = results.records(&benchmark);
        let has_one_release = records.iter().all(|record| record.release == records[0].release);

        for row in benchmark.figures.chunk_by(|a, b| a.row == b.row) {
            let columns: Vec<_> = row.iter().map(|it| it.column.unwrap_or("Result")).collect();
            ensure!(header.is_empty() || header == columns, "{names} have different columns");
            header = columns;

            body += &format!("| {} |", row[0].row);
            for figure in row {
                let (value, record) = results.latest(&benchmark, figure)?;
                body += &format!(" {}", cell(value, figure));
                if !has_one_release {
                    body += &format!(" ({})", record.release);
                }
                body += " |";
            }
            body += "\n";
        }

        notes.extend(records.iter().map(|record| method(name, record)));
        notes.extend(misses(&benchmark, results)?);
    }

    notes.dedup();
    let notes: String = notes.iter().map(|note| format!("- {note}\n")).collect();
    let rule = "---|".repeat(header.len() + 1);
    Ok(format!("| Measurement | {} |\n|{rule}\n{body}\n{notes}", header.join(" | ")))
}

fn method(benchmark: &str, record: &Record) -> String {
    let Record { release, cores, arguments, runs, .. } = record;
    let median = if *runs > 1 { format!(", the median of {runs} runs") } else { String::new() };
    format!("Release {release}, {cores} cores: benchmark `{benchmark}` with `{arguments}`{median}.")
}

fn headlines(results: &Results) -> anyhow::Result<String> {
    let mut table = "| Beside | Workload | Throughput | Release |\n|---|---|---|---|\n".to_owned();
    for (mut peer, name, column) in HEADLINES {
        let benchmark = find(name)?;
        for figure in benchmark.figures.iter().filter(|figure| figure.column == column) {
            let (value, Record { release, .. }) = results.latest(&benchmark, figure)?;
            table +=
                &format!("| {peer} | {} | {} | {release} |\n", figure.row, cell(value, figure));
            peer = "";
        }
    }
    Ok(table)
}

fn growth_chart(results: &Results) -> anyhow::Result<String> {
    const BLOCKS_PER_UNIT: f64 = 8.0;
    let line = |row: &str, stores: &str, ratio: f64| {
        let bar = "█".repeat((ratio * BLOCKS_PER_UNIT).round() as usize);
        format!("{row:<10} {stores:>9}  {bar} {ratio:.1}×\n")
    };

    let mut chart = "```text\n".to_owned();
    let growth = find("growth")?;
    let rows = growth.figures.chunk_by(|a, b| a.row == b.row);
    for row in rows.filter(|it| !it[0].row.ends_with("control")) {
        chart += &line(row[0].row, "3 stores", 1.0);
        for figure in row {
            let (ratio, _) = results.latest(&growth, figure)?;
            chart += &line("", figure.column.unwrap_or_default(), ratio);
        }
    }
    Ok(chart + "```\n")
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

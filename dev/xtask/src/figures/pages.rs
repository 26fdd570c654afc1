//! Generates the tables of the README and the manual from the recorded results.
//!
//! A table replaces the text between `<!-- figures: NAMES -->` and `<!-- end of figures -->`.
//! `NAMES` lists benchmarks with the same columns. A suffix `, columns PREFIX` selects some columns.

use std::{fs, path::Path};

use anyhow::{Context, ensure};

use super::{
    RESULTS,
    catalog::{self, Scale},
    results::{Record, Results},
};

pub(super) const PAGES: [&str; 3] =
    ["README.md", "docs/reference/benchmarks.md", "docs/internals/performance.md"];

const START: &str = "<!-- figures: ";
const END: &str = "<!-- end of figures -->";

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
        text += &format!("{START}{names} -->\n\n{}\n{END}{tail}", table(names, results)?);
    }
    Ok(text)
}

/// Returns the table that a marker selects, followed by the method of each benchmark.
fn table(selection: &str, results: &Results) -> anyhow::Result<String> {
    let (names, prefix) = selection.split_once(", columns ").unwrap_or((selection, ""));
    let benchmarks = catalog::all(Scale::Full);
    let mut header = Vec::new();
    let mut body = String::new();
    let mut methods = String::new();

    for name in names.split(' ') {
        let benchmark = benchmarks.iter().find(|benchmark| benchmark.name == name);
        let benchmark = benchmark.with_context(|| format!("no benchmark is called {name}"))?;
        let record = results.get(name)?;

        let mut figures = Vec::from_iter(&benchmark.figures);
        figures.retain(|figure| figure.column.unwrap_or_default().starts_with(prefix));
        for row in figures.chunk_by(|a, b| a.row == b.row) {
            let columns: Vec<_> = row.iter().map(|it| it.column.unwrap_or("Result")).collect();
            ensure!(header.is_empty() || header == columns, "{names} have different columns");
            header = columns;

            body += &format!("| {} |", row[0].row);
            for figure in row {
                body += &format!(" {}{} |", number(record.value(figure)?), figure.unit.suffix);
            }
            body += "\n";
        }

        let Record { commit, cores, command, runs, .. } = record;
        let median = if *runs > 1 { format!(", the median of {runs} runs") } else { String::new() };
        methods += &format!("- Commit {commit}, {cores} cores: `{command}`{median}\n");
    }

    let rule = "---|".repeat(header.len() + 1);
    Ok(format!("| Measurement | {} |\n|{rule}\n{body}\n{methods}", header.join(" | ")))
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

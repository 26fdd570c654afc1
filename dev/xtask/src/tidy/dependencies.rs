//! Checks that the crate dependency graph matches the table in docs/internals/architecture.md.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Context;
use serde::Deserialize;

use super::{File, Finding};
use crate::run::{capture, cargo};

/// The path of the architecture document. It contains a table of each workspace crate's
/// dependencies.
const ARCHITECTURE: &str = "docs/internals/architecture.md";

/// The start of the dependency table's header row. Used to find the table in the architecture
/// document.
const HEADER: &str = "| crate | depends on";

/// The fields that xtask reads from `cargo metadata`.
#[derive(Debug, Deserialize)]
pub(crate) struct Metadata {
    /// The workspace members.
    pub packages: Vec<Package>,
    /// Cargo's target directory.
    pub target_directory: PathBuf,
}

/// A workspace crate.
#[derive(Debug, Deserialize)]
pub(crate) struct Package {
    name: String,
    dependencies: Vec<Dependency>,
}

#[derive(Debug, Deserialize)]
struct Dependency {
    name: String,
    /// The dependency kind: `dev`, `build`, or `None` for a normal dependency.
    kind: Option<String>,
    /// The dependency's directory. Only set for workspace crates.
    path: Option<PathBuf>,
}

/// Runs `cargo metadata` for the workspace members.
pub(crate) fn metadata(root: &Path) -> anyhow::Result<Metadata> {
    let mut command = cargo(root, Duration::from_secs(300));
    let text = capture(command.args(["metadata", "--format-version", "1", "--no-deps"]))?;
    serde_json::from_str(&text).context("unexpected output format from cargo metadata")
}

/// Compares the dependency table in the architecture document with the actual dependencies in the
/// Cargo manifests.
pub(super) fn check(root: &Path, files: &[File]) -> anyhow::Result<Vec<Finding>> {
    let Some(text) =
        files.iter().find(|file| file.path == ARCHITECTURE).and_then(|file| file.text.as_deref())
    else {
        return Ok(vec![Finding::new(ARCHITECTURE, "the file is missing")]);
    };
    Ok(compare(&table(text), &graph(&metadata(root)?)))
}

type Graph = BTreeMap<String, BTreeSet<String>>;

/// Parses the dependency table in the Markdown `text`. Crate names must be in backticks. Text in
/// parentheses is ignored.
fn table(text: &str) -> Graph {
    let rows = text
        .lines()
        .skip_while(|line| !line.starts_with(HEADER))
        .skip(2)
        .take_while(|line| line.starts_with('|'));
    let mut graph = Graph::new();
    for row in rows {
        let mut cells = row.trim_matches('|').split('|');
        let crates = quoted(cells.next().unwrap_or_default());
        let uses = quoted(cells.next().unwrap_or_default());
        for krate in crates {
            graph.insert(krate, uses.clone());
        }
    }
    graph
}

fn quoted(cell: &str) -> BTreeSet<String> {
    let mut outside = String::new();
    let mut depth = 0;
    for c in cell.chars() {
        match c {
            '(' => depth += 1,
            ')' => depth -= 1,
            _ if depth == 0 => outside.push(c),
            _ => {}
        }
    }
    outside.split('`').skip(1).step_by(2).map(str::to_owned).collect()
}

/// Returns the normal and build dependencies between workspace crates. Dev-dependencies are left
/// out, because they do not have to be documented.
fn graph(metadata: &Metadata) -> Graph {
    let uses = |package: &Package| {
        let inside = package.dependencies.iter().filter(|dependency| dependency.path.is_some());
        inside
            .filter(|dependency| dependency.kind.as_deref() != Some("dev"))
            .map(|dependency| dependency.name.clone())
            .collect()
    };
    metadata.packages.iter().map(|package| (package.name.clone(), uses(package))).collect()
}

fn compare(table: &Graph, graph: &Graph) -> Vec<Finding> {
    let mut findings = Vec::new();
    let show = |uses: &BTreeSet<String>| {
        if uses.is_empty() {
            "no workspace crates".to_owned()
        } else {
            uses.iter().cloned().collect::<Vec<_>>().join(", ")
        }
    };

    for (krate, uses) in graph {
        match table.get(krate) {
            None => findings.push(Finding::new(
                ARCHITECTURE,
                format!("the dependency table has no row for crate {krate}"),
            )),
            Some(documented) if documented != uses => findings.push(Finding::new(
                format!("crates/{krate}/Cargo.toml"),
                format!(
                    "{krate} depends on {}, but {ARCHITECTURE} says that it depends on {}",
                    show(uses),
                    show(documented)
                ),
            )),
            Some(_) => {}
        }
    }

    for krate in table.keys().filter(|krate| !graph.contains_key(*krate)) {
        findings.push(Finding::new(
            ARCHITECTURE,
            format!("the dependency table lists crate {krate}, which does not exist"),
        ));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "\
# A
| crate | depends on | why |
|---|---|---|
| `types`, `proto` | - | words |
| `client` | `types`, `proto` (feature `grpc`) | driver |

| `not` | `in it` |
";

    fn graph_of(edges: &[(&str, &[&str])]) -> Graph {
        edges
            .iter()
            .map(|(krate, uses)| {
                ((*krate).to_owned(), uses.iter().map(|u| (*u).to_owned()).collect())
            })
            .collect()
    }

    #[test]
    fn parses_dependency_table() {
        assert_eq!(
            table(TEXT),
            graph_of(&[("types", &[]), ("proto", &[]), ("client", &["types", "proto"])])
        );
    }

    #[test]
    fn reports_differences_from_table() {
        let real =
            graph_of(&[("types", &["proto"]), ("client", &["types", "proto"]), ("new", &[])]);
        let findings: Vec<_> =
            compare(&table(TEXT), &real).into_iter().map(|finding| finding.message).collect();
        assert_eq!(
            findings,
            [
                "the dependency table has no row for crate new",
                "types depends on proto, but docs/internals/architecture.md says that it depends \
                 on no workspace crates",
                "the dependency table lists crate proto, which does not exist",
            ]
        );
        assert_eq!(compare(&table(TEXT), &table(TEXT)), []);
    }

    #[test]
    fn dev_dependencies_are_ignored() {
        let text = r#"{"target_directory": "t", "packages": [{"name": "a", "dependencies": [
            {"name": "types", "kind": null, "path": "p"},
            {"name": "chaos", "kind": "dev", "path": "p"},
            {"name": "bytes", "kind": null}]}]}"#;
        assert_eq!(graph(&serde_json::from_str(text).unwrap()), graph_of(&[("a", &["types"])]));
    }
}

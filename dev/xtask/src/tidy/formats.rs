//! Checks that on-disk formats are documented. If a type in one of the [`CRATES`] has an `encode`
//! method, docs/internals/formats.md must mention the type by name.

use super::{
    File, Finding,
    lexer::{code_only, without_tests},
};

/// The path of the document that describes the on-disk formats.
const FORMATS: &str = "docs/internals/formats.md";

/// The crates that are checked for undocumented formats. These crates define data that is written
/// to disk.
const CRATES: [&str; 10] = [
    "types",
    "runtime",
    "disk",
    "engine",
    "raft-log",
    "storage",
    "scheduler",
    "scheduler-group",
    "raftstore",
    "txn",
];

/// Reports undocumented on-disk formats in the crates listed in [`CRATES`]. A type is reported if
/// it has an `encode` method and docs/internals/formats.md does not mention it.
pub(super) fn check(files: &[File]) -> Vec<Finding> {
    let formats =
        files.iter().find(|file| file.path == FORMATS).and_then(|file| file.text.as_deref());

    let mut findings = Vec::new();
    for file in files.iter().filter(|file| file.is_rust()) {
        let inside =
            CRATES.iter().any(|krate| file.path.starts_with(&format!("crates/{krate}/src/")));
        if !inside {
            continue;
        }

        for (line, name) in encoded_types(file.text.as_deref().unwrap_or_default()) {
            if !formats.is_some_and(|formats| formats.contains(&format!("`{name}`"))) {
                let location = format!("{}:{line}", file.path);
                findings.push(Finding::new(
                    location,
                    format!("`{name}` has an encode method but is not documented in {FORMATS}"),
                ));
            }
        }
    }
    findings
}

/// Returns the line number and name of each type that has an `encode`, `encode_to` or `encode_into`
/// method.
fn encoded_types(source: &str) -> Vec<(usize, String)> {
    let code = code_only(source);
    let mut types: Vec<(usize, String)> = Vec::new();
    let mut current: Option<String> = None;
    for (index, line) in without_tests(&code).lines().enumerate() {
        if line.starts_with("impl") {
            current = implemented_type(line);
        } else if line.starts_with('}') {
            current = None;
        }

        let defines =
            ["fn encode(&self", "fn encode(self", "fn encode_to(&self", "fn encode_into(&self"];
        if let Some(name) = &current
            && defines.iter().any(|definition| line.contains(definition))
            && types.iter().all(|(_, known)| known != name)
        {
            types.push((index + 1, name.clone()));
        }
    }
    types
}

/// Extracts `Name` from a line such as `impl<T> Trait for path::Name<T> {`.
fn implemented_type(line: &str) -> Option<String> {
    let mut rest = line.strip_prefix("impl")?.trim_start();
    if rest.starts_with('<') {
        rest = rest[rest.find('>')? + 1..].trim_start();
    }
    let path = rest.split_once(" for ").map_or(rest, |(_, path)| path);
    let path = path.split(['<', '{', ' ']).next()?;
    path.rsplit("::").next().filter(|name| !name.is_empty()).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOURCE: &str = "\
//! A
impl Record {
    pub fn encode(&self) -> Vec<u8> {}
}
impl<T> Other<T> {
    fn f() {}
}
fn encode(&self) {}
impl Codec for deep::Frame<'_> {
    fn encode(self) {}
}
";

    #[test]
    fn finds_types_with_encode_method() {
        assert_eq!(encoded_types(SOURCE), [(3, "Record".to_owned()), (10, "Frame".to_owned())]);
    }

    #[test]
    fn reports_undocumented_format() {
        let source = File::fake("crates/storage/src/a.rs", SOURCE);
        let formats = File::fake(FORMATS, "## `Record`\n");
        let findings = check(&[source.clone(), formats]);
        assert_eq!(findings.len(), 1);
        assert!(findings[0].message.starts_with("`Frame` has an encode method"), "{findings:?}");
        assert_eq!(check(&[source]).len(), 2);
        assert_eq!(check(&[File::fake("crates/server/src/a.rs", SOURCE)]).len(), 0);
    }
}

//! Checks that the files and identifiers referenced in the documentation exist. The checked *pages*
//! are the Markdown files in docs/ and in the workspace root, and each crate's root doc comment.
//!
//! A page can use these kinds of reference:
//! - A path to a file or directory. The path may be relative to the workspace root
//!   (`crates/raft/src/log.rs`), or may be a crate name followed by a path within the crate's `src`
//!   directory (`raft/log.rs`). Once a line has named a crate, `log.rs` is enough. Markdown links
//!   are relative to their page.
//! - An item qualified by its crate or type (`raft::Node`, `Node::step`), or placed directly after
//!   the file that defines it (`raft/log.rs` `push`, `merge`).
//! - Any other identifier, such as `RegionEpoch` or `max_ts`, which must appear somewhere in the
//!   code.
//!
//! In all other Rust comments, only references to files under docs/ are checked.
//!
//! Write external names, such as another product's functions, without backticks. Fenced code blocks
//! are not checked, because examples and transcripts have their own tests.

use std::collections::{BTreeMap, HashSet};

use super::{
    File, Finding,
    lexer::{code_only, names},
};

/// The top-level directories that can begin a path in the documentation. A path that begins with
/// one of them is relative to the workspace root.
const ROOT_DIRS: [&str; 6] = [".ci", "crates", "dev", "docs", "proto", "tests"];

/// The top-level directories whose subdirectories are the workspace crates.
const CRATE_ROOTS: [&str; 2] = ["crates/", "dev/"];

/// The file extensions that are recognised in the documentation. For example, `put.md` is treated
/// as a file name, but the setting `storage.engine` is not.
const EXTENSIONS: [&str; 6] = [".md", ".proto", ".py", ".rs", ".sh", ".toml"];

/// The keywords that precede the name in an item definition.
const ITEM_KEYWORDS: [&str; 9] =
    ["const", "enum", "fn", "macro_rules", "mod", "static", "struct", "trait", "type"];

/// Reports references in the documentation to files or identifiers that do not exist. In ordinary
/// Rust comments, only paths under docs/ are checked.
pub(super) fn check(files: &[File]) -> Vec<Finding> {
    let sources = Sources::new(files);
    let mut findings = Vec::new();

    for file in files.iter().filter(|file| file.is_rust() && !is_page(&file.path)) {
        for (number, line) in file.lines().filter(|(_, line)| is_comment(line)) {
            let pages = paths_in(line).filter(|path| path.starts_with("docs/"));
            let missing = pages.filter_map(|path| sources.has(path).err());
            let location = format!("{}:{number}", file.path);
            findings.extend(missing.map(|message| Finding::new(&location, message)));
        }
    }

    for page in files.iter().filter(|file| is_page(&file.path)) {
        let mut is_example = false;
        for (number, line) in page.lines() {
            let line = if page.is_rust() {
                let Some(line) = line.strip_prefix("//!") else { break };
                line.trim_start()
            } else {
                line
            };
            if line.starts_with("```") {
                is_example = !is_example;
            } else if !is_example {
                let location = format!("{}:{number}", page.path);
                let missing = sources.check_line(&page.path, line);
                findings
                    .extend(missing.into_iter().map(|message| Finding::new(&location, message)));
            }
        }
    }
    findings
}

fn is_page(path: &str) -> bool {
    let is_crate_page = crate_of(path).is_some() && path.ends_with("/src/lib.rs");
    is_crate_page || path.ends_with(".md") && (path.starts_with("docs/") || !path.contains('/'))
}

/// An index of the repository's files and identifiers.
struct Sources<'a> {
    /// The path of every file in the repository, relative to the workspace root.
    paths: Vec<&'a str>,
    /// Maps the path of each Rust file to the names that the file defines.
    defined: BTreeMap<&'a str, HashSet<String>>,
    /// The set of words in the source code, excluding comment lines. Words in string literals are
    /// included, because the names of settings and environment variables appear only in strings.
    words: HashSet<&'a str>,
}

impl<'a> Sources<'a> {
    fn new(files: &'a [File]) -> Sources<'a> {
        let text = |file: &'a File| file.text.as_deref().unwrap_or_default();
        let rust = files.iter().filter(|file| file.is_rust());
        let has_code =
            |file: &&File| [".rs", ".proto", ".py"].iter().any(|end| file.path.ends_with(end));
        let code = files.iter().filter(has_code).flat_map(|file| text(file).lines());
        Sources {
            paths: files.iter().map(|file| file.path.as_str()).collect(),
            defined: rust
                .map(|file| (file.path.as_str(), definitions(&code_only(text(file)))))
                .collect(),
            words: code.filter(|line| !is_comment(line)).flat_map(words).collect(),
        }
    }

    /// Checks the references in one `line` of the documentation file `page`. Returns an error
    /// message for each file or identifier that does not exist.
    fn check_line(&self, page: &str, line: &str) -> Vec<String> {
        let mut missing = self.check_links(page, line);

        // `scope` holds the files or directories that match the most recent path on this line. If
        // an identifier directly follows that path, the identifier must be defined within `scope`.
        let mut scope: Vec<String> = Vec::new();
        let mut krate = crate_of(page);
        for (index, part) in line.split('`').enumerate() {
            if index % 2 == 0 {
                if !part.chars().all(|c| " ,→".contains(c)) {
                    scope.clear();
                }
                missing.extend(paths_in(part).filter_map(|path| self.has(path).err()));
            } else if self.is_path(part) {
                match self.find(part, krate.as_deref()) {
                    Ok(found) => {
                        krate = found.first().and_then(|path| crate_of(path)).or(krate);
                        scope = found;
                    }
                    Err(message) => missing.push(message),
                }
            } else if let Some(path) = name(part) {
                missing.extend(self.check_name(&path, &scope).err());
            }
        }
        missing
    }

    fn check_links(&self, page: &str, line: &str) -> Vec<String> {
        let mut missing = Vec::new();
        if page.ends_with(".rs") {
            return missing; // rustdoc already checks links in Rust files.
        }

        for link in line.split("](").skip(1) {
            let target = link.split([')', '#']).next().unwrap_or_default();
            if target.is_empty() || target.contains("://") {
                continue;
            }

            let mut dir: Vec<&str> = page.split('/').collect();
            dir.pop();
            for step in target.split('/') {
                match step {
                    ".." => drop(dir.pop()),
                    "." => {}
                    _ => dir.push(step),
                }
            }
            missing.extend(self.has(&dir.join("/")).err());
        }
        missing
    }

    /// Returns true if `quoted` looks like a path in this repository. `quoted` is the text between
    /// a pair of backticks.
    fn is_path(&self, quoted: &str) -> bool {
        let is_plain = quoted.chars().all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c));
        // A single-letter path component, as in `crates/X/src`, is a placeholder. Such a path does
        // not name a real file.
        let is_pattern = quoted.split('/').any(|part| part.len() == 1 && part != ".");
        let begins_with_crate = quoted
            .split_once('/')
            .is_some_and(|(krate, rest)| self.is_crate(krate) && !rest.is_empty());
        let is_file =
            EXTENSIONS.iter().any(|end| quoted.len() > end.len() && quoted.ends_with(end));
        is_plain && !is_pattern && (is_from_root(quoted) || begins_with_crate || is_file)
    }

    fn is_crate(&self, name: &str) -> bool {
        self.crate_dir(name).is_some()
    }

    /// Returns the directory of a library crate. `name` may use hyphens or underscores.
    fn crate_dir(&self, name: &str) -> Option<String> {
        let mut dirs = CRATE_ROOTS.iter().map(|root| format!("{root}{}", name.replace('_', "-")));
        dirs.find(|dir| self.defined.contains_key(format!("{dir}/src/lib.rs").as_str()))
    }

    /// Checks that a file or directory exists at `path`.
    fn has(&self, path: &str) -> Result<(), String> {
        let path = path.trim_end_matches('/');
        let found = self.paths.iter().any(|file| is_at(file, path));
        if found { Ok(()) } else { Err(format!("{path} does not exist")) }
    }

    /// Resolves the path `quoted` from the documentation, and returns all matching repository
    /// paths. `quoted` may be relative to the workspace root or to a crate's `src` directory. It
    /// may also be a path suffix, such as a bare file name.
    fn find(&self, quoted: &str, krate: Option<&str>) -> Result<Vec<String>, String> {
        let quoted = quoted.trim_end_matches('/');
        if self.has(quoted).is_ok() {
            return Ok(vec![quoted.to_owned()]);
        }

        let in_crate = |krate: &str, rest: &str| {
            let path = format!("{}/src/{rest}", self.crate_dir(krate)?);
            self.has(&path).is_ok().then(|| vec![path])
        };
        if let Some((krate, rest)) =
            quoted.split_once('/').filter(|(krate, _)| self.is_crate(krate))
        {
            return in_crate(krate, rest)
                .ok_or_else(|| format!("{rest} does not exist in crate {krate}"));
        }
        if let Some(found) = krate.and_then(|krate| in_crate(krate, quoted)) {
            return Ok(found);
        }

        let end = format!("/{quoted}");
        let found = self.paths.iter().filter(|path| path.ends_with(&end));
        let found: Vec<String> = found.map(|path| (*path).to_owned()).collect();
        if found.is_empty() { Err(format!("{quoted} does not exist")) } else { Ok(found) }
    }

    /// Checks that an item exists. `path` holds the item's `::`-separated segments.
    ///
    /// If `scope` lists any files or directories, the item must be defined in one of them. `scope`
    /// is ignored if `path` starts with a crate name.
    fn check_name(&self, path: &[&str], scope: &[String]) -> Result<(), String> {
        let (Some(&first), Some(&last)) = (path.first(), path.last()) else { return Ok(()) };
        let is_defined = |dir: &str, name: &str| {
            let mut here = self.defined.iter().filter(|(path, _)| is_at(path, dir));
            here.any(|(_, defined)| defined.contains(name))
        };

        let is_from_crate = path.len() > 1 && self.is_crate(first);
        if !scope.is_empty() && !is_from_crate {
            let found = scope.iter().any(|scope| is_defined(scope, last));
            let missing = || format!("{last} is not defined in {}", scope.join(" or "));
            return if found { Ok(()) } else { Err(missing()) };
        }

        if path.len() == 1 {
            let is_plain = !first.contains('_') && !is_camel_case(first);
            let found = is_plain || self.words.contains(first);
            return if found {
                Ok(())
            } else {
                Err(format!("{first} does not appear in the code"))
            };
        }

        if let Some(dir) = self.crate_dir(first) {
            let missing = path[1..].iter().find(|name| !is_defined(&dir, name));
            return missing.map_or(Ok(()), |name| Err(format!("{name} is not defined in {dir}")));
        }
        if !first.starts_with(|c: char| c.is_ascii_uppercase()) {
            return Ok(()); // Assume that the path belongs to an external crate.
        }

        let mut crates = self.paths.iter().filter_map(|path| path.strip_suffix("/Cargo.toml"));
        let found = crates.any(|dir| path.iter().all(|name| is_defined(dir, name)));
        if found { Ok(()) } else { Err(format!("no crate defines {}", path.join("::"))) }
    }
}

fn is_comment(line: &str) -> bool {
    line.trim_start().starts_with("//")
}

/// Returns the file paths in `text` that start at the workspace root, such as
/// `crates/raft/src/log.rs`. Used for text that is not in backticks.
fn paths_in(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| c.is_whitespace() || "()|,;".contains(c))
        .map(|word| word.trim_end_matches(['.', ':']))
        .filter(|word| is_from_root(word) && EXTENSIONS.iter().any(|end| word.ends_with(end)))
}

fn is_from_root(path: &str) -> bool {
    path.split_once('/').is_some_and(|(dir, _)| ROOT_DIRS.contains(&dir))
}

/// Returns true if `file` equals `path` or is inside the directory `path`.
fn is_at(file: &str, path: &str) -> bool {
    file.strip_prefix(path).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

fn crate_of(path: &str) -> Option<String> {
    CRATE_ROOTS
        .iter()
        .find_map(|root| path.strip_prefix(root))?
        .split('/')
        .next()
        .map(str::to_owned)
}

/// Splits an identifier such as `Node::step`, `raft::Node` or `max_ts` into its segments. Returns
/// `None` for any other text.
fn name(quoted: &str) -> Option<Vec<&str>> {
    let quoted = quoted.strip_suffix("()").unwrap_or(quoted);
    let parts: Vec<&str> = quoted.split("::").collect();
    let is_name = |part: &&str| {
        part.starts_with(|c: char| c.is_ascii_alphabetic())
            && part.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
            && !part.ends_with('_')
    };
    parts.iter().all(is_name).then_some(parts)
}

fn is_camel_case(name: &str) -> bool {
    let humps = name.chars().filter(char::is_ascii_uppercase).count();
    humps >= 2 && name.contains(|c: char| c.is_ascii_lowercase())
}

fn words(line: &str) -> impl Iterator<Item = &str> {
    names(line).map(|(_, name)| name)
}

/// Returns the names of the items, fields and variants defined in `code`. Any line of the form
/// `name: ...` counts as a definition of `name`. This also finds functions that a macro generates
/// from such lines.
fn definitions(code: &str) -> HashSet<String> {
    let mut defined = HashSet::new();
    for line in code.lines() {
        let mut before = "";
        for word in words(line) {
            if ITEM_KEYWORDS.contains(&before) {
                defined.insert(word.to_owned());
            }
            before = word;
        }

        let line = line.trim_start();
        let line = ["pub(crate) ", "pub(super) ", "pub "]
            .iter()
            .find_map(|visible| line.strip_prefix(visible))
            .unwrap_or(line);
        let Some(word) = words(line).next().filter(|word| line.starts_with(word)) else { continue };

        let rest = line[word.len()..].trim_start();
        let is_field = rest.starts_with(':') && !rest.starts_with("::");
        let is_variant = word.starts_with(|c: char| c.is_ascii_uppercase())
            && (rest.is_empty() || rest.starts_with(['(', '{', ',', '=']));
        if is_field || is_variant {
            defined.insert(word.to_owned());
        }
    }
    defined
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOTHING: [&str; 0] = [];

    fn messages_on(page: &str, text: &str) -> Vec<String> {
        let files = [
            File::fake("crates/storage/Cargo.toml", ""),
            File::fake("crates/storage/src/lib.rs", "//! Storage."),
            File::fake("crates/storage/src/raw.rs", "fn put(&self) {}\nstruct Checks;"),
            File::fake("crates/storage/src/mod.rs", ""),
            File::fake("crates/storage/src/shell/a.rs", "pub fn write<T>() { max_ts() }"),
            File::fake("crates/storage/tests/it/course.rs", ""),
            File::fake("crates/server/Cargo.toml", ""),
            File::fake("crates/server/src/lib.rs", "//! Server."),
            File::fake("crates/server/src/mod.rs", ""),
            File::fake("crates/server/src/tikv.rs", "unary! {\n    raw_get: RawGet => X,\n}"),
            File::fake("docs/walks/get.md", ""),
            File::fake("README.md", ""),
            File::fake(page, text),
        ];

        let findings = check(&files);
        findings
            .into_iter()
            .map(|finding| format!("{} {}", finding.location, finding.message))
            .collect()
    }

    fn messages(line: &str) -> Vec<String> {
        let location = "docs/walks/put.md:1 ";
        let messages = messages_on("docs/walks/put.md", line);
        messages.iter().map(|message| message.strip_prefix(location).unwrap().to_owned()).collect()
    }

    #[test]
    fn accepts_valid_references() {
        for line in [
            "`storage/raw.rs` `Checks::put` → `storage/shell` `write`",
            "`storage/shell/a.rs` `write` → `raw.rs` `put`, `Checks`",
            "`server/tikv.rs` `raw_get`, `storage::Checks`, or `Checks::put()`",
            "`crates/storage/src/`, `course.rs`, proofs in crates/storage/tests/it/course.rs.",
            "[get](get.md), [README](../../README.md#more), [elsewhere](https://example.org/a.md)",
            "`max_ts` and `RawGet` in one `mod.rs` or another",
        ] {
            assert_eq!(messages(line), NOTHING, "{line}");
        }
    }

    #[test]
    fn reports_dangling_references() {
        for (line, message) in [
            ("`storage/raw.rs` `get`", "get is not defined in crates/storage/src/raw.rs"),
            (
                "`storage/raw.rs` `put` → `write`",
                "write is not defined in crates/storage/src/raw.rs",
            ),
            ("`storage/gone.rs`", "gone.rs does not exist in crate storage"),
            ("`gone.rs`", "gone.rs does not exist"),
            (
                "`mod.rs` `get`",
                "get is not defined in crates/storage/src/mod.rs or crates/server/src/mod.rs",
            ),
            ("see docs/gone.md.", "docs/gone.md does not exist"),
            ("`crates/gone`", "crates/gone does not exist"),
            ("[gone](gone.md)", "docs/walks/gone.md does not exist"),
            ("`storage::Gone`", "Gone is not defined in crates/storage"),
            ("`Checks::raw_get`", "no crate defines Checks::raw_get"),
            ("`min_ts`", "min_ts does not appear in the code"),
            ("`RawPut`", "RawPut does not appear in the code"),
        ] {
            assert_eq!(messages(line), [message], "{line}");
        }
    }

    #[test]
    fn ignores_external_names_and_plain_text() {
        for line in [
            "`tokio::spawn`, `storage.engine`, `GET stores`, `storage/`, `region/id/N`, `put`, \
             `POST`, `TK4002`",
            "`crates/X/src/gone.rs`, `-path`, `a_max = 5`, `_ts`, `8 n`, a put and/or a get",
        ] {
            assert_eq!(messages(line), NOTHING, "{line}");
        }
    }

    #[test]
    fn checks_docs_paths_in_comments() {
        let code = concat!(
            "//! Storage.\n/// See docs/gone.md, README.md and crates/gone.rs.\n",
            "fn f(_: docs/a.md) {}"
        );
        assert_eq!(
            messages_on("crates/storage/src/a.rs", code),
            ["crates/storage/src/a.rs:2 docs/gone.md does not exist"]
        );
    }

    #[test]
    fn checks_crate_root_docs_but_not_item_docs() {
        let page =
            "//! See `raw.rs` and `gone.rs`.\n//! ```\n//! `gone.rs`\n//! ```\n\n/// `gone.rs`";
        assert_eq!(
            messages_on("crates/storage/src/lib.rs", page),
            ["crates/storage/src/lib.rs:1 gone.rs does not exist"]
        );
    }
}

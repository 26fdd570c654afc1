//! `tinykv key check`: compares a key file with the keys that nodes and repositories need.

use std::{
    io::{self, Write as _},
    path::{Path, PathBuf},
};

use backup::Repository;
use health::KeyUsage;
use serde::Serialize;
use serde_json::json;

use crate::cli::{
    CliError, Exit, Format, Global,
    backup::storage,
    connection::{block_on, connect},
    status,
};

/// One key of the file. Fields may be added, but not renamed or removed.
#[derive(Serialize)]
struct Verdict<'a> {
    fingerprint: &'a str,
    needed_by: &'a [String],
    discardable: bool,
}

/// Runs `tinykv key check`.
pub(super) fn run(global: &Global, file: &Path, repositories: &[PathBuf]) -> Result<(), CliError> {
    let masters = super::read(file)?;
    let KeyUsage { needed_by, mut problems, .. } = block_on(async {
        let mut usage = KeyUsage::of(&status::snapshot(global, &connect(global).await?).await?);
        for dir in repositories {
            let name = format!("repository {}", dir.display());
            match Repository::master_key(&*storage(dir)?, &masters).await? {
                Some(key) => usage.needed_by.entry(key).or_default().push(name),
                None => usage.problems.push(format!("{name}: not found; check the path")),
            }
        }
        Ok(usage)
    })?;

    // A file that nothing here uses belongs to something else, which may need any of its keys.
    let keys = masters.fingerprints();
    if problems.is_empty() && !keys.iter().any(|key| needed_by.contains_key(key)) {
        let remedy = "select its cluster with -e, or its repository with --backup";
        problems.push(format!("found nothing that uses {}; {remedy}", file.display()));
    }

    let newest = &keys[0];
    let mut verdicts = Vec::new();
    for fingerprint in &keys {
        let needed_by = needed_by.get(fingerprint).map(Vec::as_slice).unwrap_or_default();
        let discardable = fingerprint != newest && needed_by.is_empty() && problems.is_empty();
        verdicts.push(Verdict { fingerprint, needed_by, discardable });
    }
    let is_settled = |key: &Verdict<'_>| key.discardable || key.fingerprint == newest;
    let is_complete = problems.is_empty() && verdicts.iter().all(is_settled);

    let text = match global.output {
        Format::Json => {
            json!({ "complete": is_complete, "keys": verdicts, "problems": problems }).to_string()
        }
        Format::Table | Format::Plain => to_text(&verdicts, &problems),
    };
    writeln!(io::stdout().lock(), "{text}")?;
    if is_complete { Ok(()) } else { Err(CliError::silent(Exit::Unhealthy)) }
}

fn to_text(verdicts: &[Verdict<'_>], problems: &[String]) -> String {
    let mut lines = Vec::new();
    for key in verdicts {
        let advice = match key.needed_by {
            [] if key.discardable => "can be discarded".to_owned(),
            [] if key.fingerprint == verdicts[0].fingerprint => "keep: the newest key".to_owned(),
            [] => "keep: may still be needed".to_owned(),
            users => format!("keep: needed by {}", users.join(", ")),
        };
        lines.push(format!("{}  {advice}", key.fingerprint));
    }
    lines.extend(problems.iter().map(|problem| format!("! {problem}")));
    lines.join("\n")
}

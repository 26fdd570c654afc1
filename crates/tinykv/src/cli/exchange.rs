//! `tinykv export` and `tinykv import`: transfer key-value pairs as JSON Lines or CSV.
//!
//! Importing an export reproduces the keys and values byte for byte. To copy a whole cluster, use
//! `tinykv backup` instead.

mod csv;
mod file;
mod import;
mod json;

use std::{
    io::{self, BufWriter, Write},
    path::{Path, PathBuf},
    time::Duration,
};

use backup::{KeySet, PairReader};
use clap::{Args, ValueEnum};
use client::Direction;
use types::{ApiMode, Cf, Code, KeyMode, KeyRange, TimeStamp};

use super::{
    CliError, Global,
    connection::block_on,
    data::{Key, ScopeArgs, parse_key},
    output::count,
};

pub(super) use import::{ImportArgs, import};

/// A file format for export and import.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum TextFormat {
    /// One JSON object per line. Import also accepts a JSON array.
    Jsonl,
    /// Comma-separated values with a header row, for spreadsheets.
    Csv,
}

/// Arguments shared by `tinykv export` and `tinykv import`.
#[derive(Debug, Args)]
struct TextArgs {
    /// File to export to or import from. Omit it, or pass -, to use standard output or standard
    /// input.
    #[arg(value_name = "FILE")]
    file: Option<PathBuf>,
    /// File format [default: csv if the file name ends in .csv, or for import in .tsv; otherwise
    /// jsonl].
    #[arg(long, value_enum)]
    format: Option<TextFormat>,
    #[command(flatten)]
    scope: ScopeArgs,
}

impl TextArgs {
    /// Returns the file path, or `None` for stdin or stdout.
    fn file(&self) -> Option<&Path> {
        self.file.as_deref().filter(|file| *file != Path::new("-"))
    }

    /// Returns the format that `--format` selects. Without that option, the format is CSV if the
    /// file has one of `csv_extensions`, and JSON Lines otherwise.
    fn format(&self, csv_extensions: &[&str]) -> TextFormat {
        let extension = self.file().and_then(Path::extension).unwrap_or_default();
        let is_csv = csv_extensions.iter().any(|it| extension.eq_ignore_ascii_case(it));
        self.format.unwrap_or(if is_csv { TextFormat::Csv } else { TextFormat::Jsonl })
    }
}

/// Arguments for `tinykv export`.
#[derive(Debug, Args)]
#[command(
    after_long_help = "Examples:\n  tinykv export users.csv --prefix user/\n  tinykv export | jq .key\n\n\
         Transactional data is exported as a consistent snapshot at a single timestamp. Raw data \
         is read one region at a time, so it is not a snapshot.\n\n\
         In API mode v2, the command needs --raw or --txn if the range has keys that are not of \
         the keyspace's default kind."
)]
pub(super) struct ExportArgs {
    #[command(flatten)]
    text: TextArgs,
    /// Export only keys with this prefix.
    #[arg(long, value_name = "KEY", value_parser = parse_key)]
    prefix: Option<Key>,
}

async fn key_set(client: &client::Client, args: &ScopeArgs) -> Result<KeySet, CliError> {
    Ok(match args.mode(client).await? {
        KeyMode::Raw => KeySet::Raw(args.cf()),
        KeyMode::Txn => KeySet::Txn,
    })
}

/// A writer for exported pairs, with one variant per file format.
enum Sink {
    Jsonl(BufWriter<Box<dyn Write>>),
    Csv(Box<csv::Writer<Box<dyn Write>>>),
}

/// Runs `tinykv export`.
pub(super) fn export(global: &Global, args: ExportArgs) -> Result<(), CliError> {
    let text = args.text;
    let range = args.prefix.map_or_else(KeyRange::all, |key| KeyRange::prefix(key.0));
    block_on(async {
        let client = text.scope.connect(global).await?;
        check_source(&client, &text.scope).await?;
        let key_set = key_set(&client, &text.scope).await?;
        let mode = key_set.key_mode();
        if mode == KeyMode::Raw && text.scope.cf() == Cf::Default {
            // Unlike the export's own RPC, this read fails in a transactional cluster.
            client.raw().scan_with(range.clone(), 1, Direction::Forward, true).await?;
        }
        text.scope.hints(&client, mode).check_range(range.clone()).await?;
        let tikv_ts = if client.is_tikv() { Some(client.timestamp().await?) } else { None };
        let mut pairs = PairReader::new(&client, key_set, range).await?;

        let (out, pending): (Box<dyn Write>, _) = match text.file() {
            Some(path) => {
                let (file, pending) =
                    file::create(path).map_err(|error| open_error(path, &error))?;
                (Box::new(file), pending)
            }
            None => (Box::new(io::stdout().lock()), None),
        };
        let mut out = match text.format(&["csv"]) {
            TextFormat::Jsonl => Sink::Jsonl(BufWriter::new(out)),
            TextFormat::Csv => Sink::Csv(Box::new(csv::Writer::new(out)?)),
        };

        let mut written = 0;
        while let Some(page) = pairs.next().await? {
            for pair in &page {
                match &mut out {
                    Sink::Jsonl(out) => json::write(out, pair)?,
                    Sink::Csv(out) => out.write(pair)?,
                }
            }
            written += page.len();
        }

        match &mut out {
            Sink::Jsonl(out) => out.flush()?,
            Sink::Csv(out) => out.flush()?,
        }
        drop(out);
        if let Some(ts) = tikv_ts {
            check_not_collected(&client, ts).await?;
        }
        if let Some(pending) = pending {
            pending.commit()?;
        }
        if text.file().is_some() {
            writeln!(io::stdout().lock(), "{} written", count(written, "key"))?;
        }
        Ok(())
    })
}

/// Rejects an export from TiKV, unless `--txn` states the key mode. TiKV lacks the RPC for raw
/// exports.
async fn check_source(client: &client::Client, scope: &ScopeArgs) -> Result<(), CliError> {
    if client.is_tikv() && (!scope.txn || client.probe_api_mode().await? != ApiMode::V1) {
        return Err(CliError::new(
            Code::Unsupported,
            "cannot export: the source is not a tinykv cluster",
        )
        .with_cause("From TiKV, only transactional keys in API mode v1 can be exported.")
        .with_remedy("pass --txn for such keys, or use `tinykv copy`"));
    }
    Ok(())
}

/// Fails if GC may have removed versions that were visible at `ts`. Unlike tinykv's stores, TiKV
/// serves such a read without an error.
async fn check_not_collected(client: &client::Client, ts: TimeStamp) -> Result<(), CliError> {
    // PD reports the safe points in its response. The registration expires by itself.
    if client.txn().set_service_safe_point("tinykv-export", ts, Duration::from_secs(1)).await? {
        return Ok(());
    }
    Err(CliError::new(Code::BackupOutdated, "the GC safe point has passed the export's snapshot")
        .with_cause("The export outlasted TiKV's GC life time, so keys may be missing.")
        .with_remedy("raise the GC life time and export again, or use `tinykv copy`"))
}

fn open_error(path: &Path, error: &io::Error) -> CliError {
    CliError::new(Code::InvalidRequest, format!("{}: {error}", path.display()))
        .with_cause("The file could not be opened.")
        .with_remedy("check the file's path and permissions")
}

//! `tinykv export` and `tinykv import`: pairs as text that people and other programs read and write.
//!
//! What was exported can be imported again, byte for byte. For everything that a cluster has there is `tinykv backup`.

mod csv;
mod file;
mod json;

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, BufRead, BufReader, BufWriter, Write},
    path::{Path, PathBuf},
};

use backup::{Pairs, Space};
use clap::{Args, ValueEnum};
use client::LastingPair;
use types::{Bytes, Code, KeyMode, KeyRange, limits};

use super::{
    CliError, Global,
    data::{self, Key, SpaceArgs, block_on, parse_key},
    output::count,
};

/// The longest line or row: the largest pair, each byte of it as an escape of six letters.
const LINE_BYTES_MAX: usize = 6 * (limits::KEY_BYTES_MAX + limits::VALUE_BYTES_MAX) + 1024;

/// Pairs, and bytes of them, that are written at once.
const BATCH: usize = 4096;
const BATCH_BYTES: usize = 4 << 20;

/// How pairs look as text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum TextFormat {
    /// A JSON object a line, as `tinykv scan -o json` prints them.
    Jsonl,
    /// Rows for spreadsheets.
    Csv,
}

/// What export and import have in common.
#[derive(Debug, Args)]
struct TextArgs {
    /// The file; - or nothing: standard output, or standard input.
    #[arg(value_name = "FILE")]
    file: Option<PathBuf>,
    /// What it looks like [default: csv for a file that is called so, else jsonl].
    #[arg(long, value_enum)]
    format: Option<TextFormat>,
    #[command(flatten)]
    space: SpaceArgs,
}

impl TextArgs {
    /// `None`: a standard stream.
    fn file(&self) -> Option<&Path> {
        self.file.as_deref().filter(|file| *file != Path::new("-"))
    }

    fn format(&self) -> TextFormat {
        let is_csv =
            |file: &Path| file.extension().is_some_and(|end| end.eq_ignore_ascii_case("csv"));
        self.format.unwrap_or(match self.file().is_some_and(is_csv) {
            true => TextFormat::Csv,
            false => TextFormat::Jsonl,
        })
    }
}

/// Arguments of `tinykv export`.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:\n  \
    tinykv export users.csv --prefix user/\n  \
    tinykv export | jq .key\n\n\
    Transactional data are those of one moment, raw data region by region.")]
pub(super) struct ExportArgs {
    #[command(flatten)]
    text: TextArgs,
    /// Only keys that begin with this.
    #[arg(long, value_name = "KEY", value_parser = parse_key)]
    prefix: Option<Key>,
}

/// Arguments of `tinykv import`.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:\n  \
    tinykv import users.csv\n  \
    tinykv scan -o json | tinykv import -e 10.0.0.9:2379\n\n\
    A JSON object has `key` and `value`, or `key_hex` and `value_hex` in the form 0x…. A row of CSV has a key and a value, with \
    \\x00 escapes; the first row is the heading `key,value`. Both may have `expire_at_ms`. Keys that exist are overwritten.")]
pub(super) struct ImportArgs {
    #[command(flatten)]
    text: TextArgs,
}

async fn space(client: &client::Client, args: &SpaceArgs) -> Result<Space, CliError> {
    Ok(match args.mode(client).await? {
        KeyMode::Raw => Space::Raw(args.cf),
        KeyMode::Txn => Space::Txn,
    })
}

/// Where exported pairs go.
enum Sink {
    Jsonl(BufWriter<Box<dyn Write>>),
    Csv(Box<csv::Writer<Box<dyn Write>>>),
}

/// Runs `tinykv export`.
pub(super) fn export(global: &Global, args: ExportArgs) -> Result<(), CliError> {
    let text = args.text;
    let range = args.prefix.map_or_else(KeyRange::all, |key| data::prefix_range(key.0));
    block_on(async {
        let client = text.space.connect(global).await?;
        let mut pairs = Pairs::new(&client, space(&client, &text.space).await?, range).await?;
        let (out, replaced): (Box<dyn Write>, _) = match text.file() {
            Some(path) => {
                let (file, replaced) = file::create(path).map_err(|error| at(path, &error))?;
                (Box::new(file), replaced)
            }
            None => (Box::new(io::stdout().lock()), None),
        };
        let mut out = match text.format() {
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
        if let Some(replaced) = replaced {
            replaced.done()?;
        }
        if text.file().is_some() {
            writeln!(io::stdout().lock(), "{} written", count(written, "key"))?;
        }
        Ok(())
    })
}

/// Runs `tinykv import`.
pub(super) fn import(global: &Global, args: ImportArgs) -> Result<(), CliError> {
    let text = args.text;
    let (name, input): (String, Box<dyn BufRead>) = match text.file() {
        Some(path) => {
            let file = File::open(path).map_err(|error| at(path, &error))?;
            (path.display().to_string(), Box::new(BufReader::new(file)))
        }
        None => ("standard input".to_owned(), Box::new(io::stdin().lock())),
    };
    let mut pairs: Box<dyn Iterator<Item = Result<LastingPair, Wrong>>> = match text.format() {
        TextFormat::Jsonl => Box::new(json::Lines::new(input)),
        TextFormat::Csv => Box::new(csv::Rows::new(input)),
    };
    block_on(async {
        let client = text.space.connect(global).await?;
        let space = space(&client, &text.space).await?;
        let mut written = 0;
        loop {
            let (batch, wrong) = batch(&mut pairs);
            // Of several values of a key the last counts, and they are one.
            let (read, is_last) = (batch.len(), batch.is_empty());
            backup::write(&client, space, batch, Vec::new()).await?;
            written += read;
            if let Some(Wrong { line, what }) = wrong {
                let message = format!("{name}:{line}: {what}");
                return Err(CliError::new(Code::InvalidRequest, message)
                    .with_cause(format!("{} before it are imported.", count(written, "key")))
                    .with_remedy("mend it and repeat the command: what is there is overwritten"));
            }
            if is_last {
                writeln!(io::stdout().lock(), "{} imported", count(written, "key"))?;
                return Ok(());
            }
        }
    })
}

/// The next pairs that are written together, each key once, and what ended them too early.
fn batch(
    pairs: &mut dyn Iterator<Item = Result<LastingPair, Wrong>>,
) -> (Vec<LastingPair>, Option<Wrong>) {
    let (mut batch, mut bytes) = (BTreeMap::<Bytes, LastingPair>::new(), 0);
    while batch.len() < BATCH && bytes < BATCH_BYTES {
        match pairs.next() {
            None => break,
            Some(Ok(pair)) => {
                bytes += pair.key.len() + pair.value.len();
                batch.insert(pair.key.clone(), pair);
            }
            Some(Err(wrong)) => return (batch.into_values().collect(), Some(wrong)),
        }
    }
    (batch.into_values().collect(), None)
}

/// A line that is no pair.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Wrong {
    line: u64,
    what: String,
}

fn at(path: &Path, error: &io::Error) -> CliError {
    CliError::new(Code::InvalidRequest, format!("{}: {error}", path.display()))
        .with_cause("The file can't be opened.")
        .with_remedy("check its name, and that you may read and write it")
}

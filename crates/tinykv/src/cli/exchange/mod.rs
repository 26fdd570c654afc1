//! `tinykv export` and `tinykv import`: pairs as text that people and other programs read and write.
//!
//! What was exported can be imported again, byte for byte. For everything that a cluster has there is `tinykv backup`.

mod csv;
mod file;
mod import;
mod json;

use std::{
    io::{self, BufWriter, Write},
    path::{Path, PathBuf},
};

use backup::{Pairs, Space};
use clap::{Args, ValueEnum};
use types::{Code, KeyMode, KeyRange};

use super::{
    CliError, Global,
    data::{self, Key, SpaceArgs, block_on, parse_key},
    output::count,
};

pub(super) use import::{ImportArgs, import};

/// How pairs look as text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum TextFormat {
    /// One JSON object per line, as `tinykv scan -o json` prints them. Import also reads a JSON array.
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
    /// The file's format [default: csv for a name that ends in .csv; otherwise export writes jsonl, and import detects it].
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

    /// The format that the options or the file's name ask for.
    fn format(&self) -> Option<TextFormat> {
        let extension = self.file().and_then(Path::extension);
        let is_csv = extension.is_some_and(|extension| extension.eq_ignore_ascii_case("csv"));
        self.format.or(is_csv.then_some(TextFormat::Csv))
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
        let mut out = match text.format().unwrap_or(TextFormat::Jsonl) {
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

fn at(path: &Path, error: &io::Error) -> CliError {
    CliError::new(Code::InvalidRequest, format!("{}: {error}", path.display()))
        .with_cause("The file can't be opened.")
        .with_remedy("check its name, and that you may read and write it")
}

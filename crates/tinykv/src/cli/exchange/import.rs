//! `tinykv import`: decodes a file, validates its records, and writes them in batches.
//!
//! The import never guesses about a key, a value or an expiry time. Ambiguous input stops it with
//! the line number and a remedy. Text that belongs to no pair, such as a title, gets a warning.

use std::{
    fs::File,
    io::{self, BufReader, Read, Write as _},
};

use backup::KeySet;
use clap::Args;
use client::ExpiringPair;
use encoding_rs::Encoding;
use encoding_rs_io::DecodeReaderBytesBuilder;
use types::{ApiMode, Code, Deadline, FeatureLevel, KeyRange, limits};

use super::{TextArgs, TextFormat, csv, json, key_set, open_error};
use crate::cli::{
    CliError, Format, Global,
    connection::block_on,
    key_mode::PinNotice,
    output::{self, count, escape},
};

/// The maximum size of a record, in bytes. The limit fits the largest key-value pair even if every
/// byte is written as a six-character JSON escape (`\u00NN`).
pub(super) const RECORD_BYTES_MAX: usize =
    6 * (limits::KEY_BYTES_MAX + limits::VALUE_BYTES_MAX) + 1024;

/// The maximum number of pairs that are sorted and written together, and their maximum size. Each
/// region then gets many pairs at once, even if the keys are in random order.
const BATCH_PAIRS: usize = 32 << 10;
const BATCH_BYTES: usize = 4 << 20;

/// The name of the optional column or field with a key's expiry time.
pub(super) const EXPIRE_AT_MS: &str = "expire_at_ms";

/// The start of 2001, in Unix milliseconds. A smaller expiry time is a duration, or has another
/// unit.
const EXPIRE_AT_MS_MIN: u64 = 978_307_200_000;

pub(super) const NOT_UTF8: &str = "invalid UTF-8; save the file as UTF-8, or specify its encoding, such as --encoding \
     windows-1252";

/// Arguments for `tinykv import`.
#[derive(Debug, Args)]
#[command(
    after_long_help = "Examples:\n  tinykv import users.csv\n  tinykv import --format csv < users.txt\n  \
         tinykv export | tinykv import -e 10.0.0.9:2379\n\n\
         JSON input is a sequence or an array of objects with the fields `key` and `value`, or \
         `key_hex` and `value_hex` in the form 0x…. CSV input has a header row with the columns \
         `key` and `value`, in any order. The delimiter can be a comma, semicolon, tab or \
         vertical bar. Both formats accept an optional expiry time `expire_at_ms`, in Unix \
         milliseconds. Existing keys are overwritten, and expired records are skipped.\n\n\
         A CSV file with all three columns is in the format of `tinykv export`, whose cells have \
         escapes such as \\n and \\x00. In any other file, backslashes are literal text.\n\n\
         In API mode v2, the command needs --raw or --txn if the keyspace has keys that are not of \
         its default kind."
)]
pub(in crate::cli) struct ImportArgs {
    #[command(flatten)]
    text: TextArgs,
    /// Treat backslashes in CSV cells as literal text, whatever the columns are.
    #[arg(long)]
    literal: bool,
    /// Decode escapes such as \n and \x00 in CSV cells, whatever the columns are.
    #[arg(long, conflicts_with = "literal")]
    escaped: bool,
    /// Character encoding of the file, such as windows-1252 [default: UTF-8, or UTF-16 with a byte
    /// order mark].
    #[arg(long, value_name = "NAME", value_parser = parse_encoding)]
    encoding: Option<&'static Encoding>,
}

fn parse_encoding(label: &str) -> Result<&'static Encoding, &'static str> {
    Encoding::for_label_no_replacement(label.as_bytes())
        .ok_or("unknown encoding; try utf-8, utf-16le, windows-1252 or shift_jis")
}

/// A reader that yields key-value pairs from one input format.
pub(super) trait Records {
    /// Returns the next pair and the number of the line where its record starts. The caller must
    /// stop at the first error.
    fn next(&mut self, warnings: &mut Warnings) -> Result<Option<(u64, ExpiringPair)>, BadRecord>;
}

/// A record that cannot be imported.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct BadRecord {
    pub(super) line: u64,
    pub(super) reason: String,
    code: Code,
}

impl BadRecord {
    pub(super) fn new(line: u64, reason: impl ToString) -> BadRecord {
        BadRecord { line, reason: reason.to_string(), code: Code::InvalidRequest }
    }
}

/// Warnings about the input, each with the first line that caused it.
#[derive(Debug, Default)]
pub(super) struct Warnings(pub(super) Vec<(u64, String)>);

impl Warnings {
    /// The maximum number of distinct warnings. Without a limit, a file with different unknown
    /// fields in every record would produce unbounded warnings.
    const MAX: usize = 32;

    pub(super) fn add(&mut self, line: u64, text: &str) {
        if self.0.len() < Warnings::MAX && self.0.iter().all(|(_, existing)| existing != text) {
            self.0.push((line, text.to_owned()));
        }
    }
}

/// Runs `tinykv import`.
pub(in crate::cli) fn import(global: &Global, args: ImportArgs) -> Result<(), CliError> {
    let (name, input): (String, Box<dyn Read>) = match args.text.file() {
        Some(path) => (
            path.display().to_string(),
            Box::new(File::open(path).map_err(|error| open_error(path, &error))?),
        ),
        None => ("standard input".to_owned(), Box::new(io::stdin().lock())),
    };

    // The outer result reports a cluster error, and the inner result reports a bad record.
    let mut warnings = Warnings::default();
    let mut written = 0;
    let mut expired = 0;
    let imported = block_on(async {
        let client = args.text.scope.connect(global).await?.for_bulk_work();
        let key_set = key_set(&client, &args.text.scope).await?;
        let api = if client.is_tikv() {
            client.api_mode()
        } else {
            client.cluster_state().await?.api_mode
        };
        if args.text.scope.named_mode().is_none()
            && client.first_missed_key(key_set.key_mode(), KeyRange::all()).await?.is_some()
        {
            return Err(CliError::new(Code::KeyModeConflict, "the kind of the keys is unknown")
                .with_cause(
                    "The keyspace has keys that are not of its default kind, and a file does not \
                     say which kind it holds.",
                )
                .with_remedy("use --txn or --raw"));
        }

        let backslashes = match (args.literal, args.escaped) {
            (true, _) => Some(csv::Backslashes::Literal),
            (_, true) => Some(csv::Backslashes::Escapes),
            _ => None,
        };
        let options = csv::Options { backslashes, allows_empty_key: api == ApiMode::V2 };
        let format = args.text.format(&["csv", "tsv"]);
        let mut records = match open(input, format, args.encoding, options, &mut warnings) {
            Ok(records) => records,
            Err(bad_record) => return Ok(Err(bad_record)),
        };

        // Write the records that precede a bad record before reporting that record.
        let limits = Limits {
            api,
            key_set,
            allows_deadlines: client.supports_deadlines().await?,
            now_ms: client.timestamp().await?.physical_ms(),
        };
        let mut notice = PinNotice::new(&client).await?;
        loop {
            let mut batch = Vec::new();
            let filled = fill(&mut batch, &mut *records, limits, &mut warnings, &mut expired);
            keep_last_values(&mut batch);
            let pairs = batch.len();
            let result = backup::write(&client, key_set, batch, Vec::new()).await;
            notice.check(global, &client).await;
            result.map_err(|error| match written {
                0 => CliError::from(error),
                _ => CliError::from(error)
                    .at(&format!("stopped after importing {}", count(written, "key"))),
            })?;
            written += pairs;
            if filled.is_err() || pairs == 0 {
                return Ok(filled);
            }
        }
    });

    for (line, text) in &warnings.0 {
        output::warn(global, &format!("{name}:{line}: {text}"));
    }
    imported?.map_err(|BadRecord { line, reason, code }| {
        let remedy = match code {
            Code::UpgradeUnfinished => "upgrade all nodes, run `tinykv level raise`,",
            _ => "correct the input",
        };
        CliError::new(code, format!("{name}:{line}: {reason}"))
            .with_cause(format!(
                "The import stopped at this line, and wrote {} before it.",
                count(written, "key")
            ))
            .with_remedy(format!(
                "{remedy} and rerun the command; keys that were already imported are overwritten"
            ))
    })?;

    if global.output == Format::Json {
        let summary = serde_json::json!({ "imported": written, "expired": expired });
        return Ok(writeln!(io::stdout().lock(), "{summary}")?);
    }

    let mut summary = format!("{} imported", count(written, "key"));
    if expired > 0 {
        summary += &format!(", {} skipped", count(expired, "expired key"));
    }
    Ok(writeln!(io::stdout().lock(), "{summary}")?)
}

/// Decodes `input` to UTF-8 and creates the reader for its format.
pub(super) fn open<'a>(
    input: impl Read + 'a,
    format: TextFormat,
    encoding: Option<&'static Encoding>,
    options: csv::Options,
    warnings: &mut Warnings,
) -> Result<Box<dyn Records + 'a>, BadRecord> {
    // UTF-8 passes through, so that the readers reject an invalid sequence with its line number.
    // Decoding would replace the sequence, and import a different key or value.
    let input = DecodeReaderBytesBuilder::new()
        .encoding(encoding.filter(|encoding| *encoding != encoding_rs::UTF_8))
        .utf8_passthru(true)
        .strip_bom(true)
        .build(input);

    let input = BufReader::new(input);
    match format {
        TextFormat::Jsonl => Ok(Box::new(json::Objects::new(input))),
        TextFormat::Csv => csv::open(input, options, warnings),
    }
}

/// Parses an expiry time. An empty string means that the key never expires.
pub(super) fn parse_expiry(text: &str) -> Result<Option<u64>, String> {
    let text = text.trim();
    // Accept a suffix such as `.0`. Data frame libraries such as pandas write integers as floats if
    // the column has missing values.
    let digits =
        text.split_once('.').filter(|(_, fraction)| fraction.bytes().all(|digit| digit == b'0'));

    match digits.map_or(text, |(digits, _)| digits).parse() {
        Ok(ms @ EXPIRE_AT_MS_MIN..) => Ok(Some(ms)),
        Ok(number) => Err(format!(
            "{EXPIRE_AT_MS} must be Unix milliseconds, but {number} is before 2001; multiply Unix \
             seconds by 1000, and leave it empty for no expiry"
        )),
        Err(_) if text.is_empty() => Ok(None),
        Err(_) if text.to_ascii_uppercase().contains("E+") => Err(format!(
            "{EXPIRE_AT_MS} was rounded to {}; format the column as a whole number and save it \
             again",
            excerpt(text)
        )),
        Err(_) => {
            Err(format!("{EXPIRE_AT_MS} must be Unix milliseconds, but is {}", excerpt(text)))
        }
    }
}

/// Returns whether a column or field with the lower-case `name` seems to say when a key expires.
/// Ignoring it would keep the key for ever.
pub(super) fn names_expiry(name: &str) -> bool {
    name.starts_with("expir") || name == "ttl" || name.starts_with("ttl_")
}

/// Returns the reason for rejecting a column or field that [`names_expiry`].
pub(super) fn unknown_expiry(name: &str) -> String {
    format!(
        "cannot take an expiry time from {}; name it {EXPIRE_AT_MS} and give it Unix milliseconds, \
         or remove it",
        excerpt(name)
    )
}

/// Returns the first 60 characters of `text`, quoted and escaped for use in a message.
pub(super) fn excerpt(text: &str) -> String {
    let start: String = text.chars().take(60).collect();
    let more = if start.len() < text.len() { "…" } else { "" };
    format!("\"{}{more}\"", escape(start.as_bytes()))
}

/// The cluster's limits on keys, values and TTLs. The import checks these limits before writing, so
/// that errors can include a line number.
#[derive(Clone, Copy)]
struct Limits {
    api: ApiMode,
    key_set: KeySet,
    /// Whether the cluster can hold transactional keys that expire.
    allows_deadlines: bool,
    now_ms: u64,
}

impl Limits {
    fn check(self, line: u64, pair: &ExpiringPair) -> Result<(), BadRecord> {
        let too_long = |part: &str, bytes: usize, max: usize| {
            format!("the {part} is {bytes} bytes long, which exceeds the limit of {max}")
        };
        // In API mode v2, the 4-byte keyspace prefix counts towards the key size limit.
        let key_max = limits::KEY_BYTES_MAX - if self.api == ApiMode::V2 { 4 } else { 0 };
        let is_txn = self.key_set == KeySet::Txn;
        let expires = pair.expire_at_ms.is_some();

        let (code, reason) = if pair.key.is_empty() && self.api != ApiMode::V2 {
            (Code::InvalidRequest, "key must not be empty".to_owned())
        } else if pair.key.len() > key_max {
            (Code::KeyTooLarge, too_long("key", pair.key.len(), key_max))
        } else if pair.value.len() > limits::VALUE_BYTES_MAX {
            (Code::ValueTooLarge, too_long("value", pair.value.len(), limits::VALUE_BYTES_MAX))
        } else if is_txn && let Some(Err(_)) = pair.expire_at_ms.map(Deadline::at_unix_ms) {
            let reason = format!(
                "{EXPIRE_AT_MS} is after the year 3084; give Unix milliseconds, or leave it empty \
                 for no expiry"
            );
            (Code::InvalidRequest, reason)
        } else if expires && is_txn && !self.allows_deadlines {
            let level = FeatureLevel::DEADLINES;
            let reason = format!("{EXPIRE_AT_MS} needs a tinykv cluster at feature level {level}");
            (Code::UpgradeUnfinished, reason)
        } else if expires && !is_txn && self.api == ApiMode::V1 {
            let reason = format!("{EXPIRE_AT_MS} is set, but raw keys have no TTLs in API mode v1");
            (Code::TtlNotEnabled, reason)
        } else {
            return Ok(());
        };
        Err(BadRecord { line, reason, code })
    }
}

/// Reads records until the batch is full or the input ends. Records that have expired are only
/// counted, so that they erase no live key.
fn fill(
    batch: &mut Vec<ExpiringPair>,
    records: &mut dyn Records,
    limits: Limits,
    warnings: &mut Warnings,
    expired: &mut usize,
) -> Result<(), BadRecord> {
    let mut bytes = 0;
    while batch.len() < BATCH_PAIRS && bytes < BATCH_BYTES {
        let Some((line, pair)) = records.next(warnings)? else { break };
        limits.check(line, &pair)?;
        if pair.expire_at_ms.is_some_and(|at| at <= limits.now_ms) {
            *expired += 1;
            continue;
        }

        bytes += pair.key.len() + pair.value.len();
        batch.push(pair);
    }
    Ok(())
}

/// Sorts `batch`. If a key occurs more than once, its last value wins.
fn keep_last_values(batch: &mut Vec<ExpiringPair>) {
    batch.reverse();
    batch.sort_by(|a, b| a.key.cmp(&b.key));
    batch.dedup_by(|a, b| a.key == b.key);
}

#[cfg(test)]
pub(super) mod tests {
    use super::{
        TextFormat::{Csv, Jsonl},
        *,
    };

    /// Parses `text`, and returns its pairs, its warnings and the first error, if any.
    pub(in super::super) fn read(
        text: &[u8],
        format: TextFormat,
        options: csv::Options,
    ) -> (Vec<ExpiringPair>, Warnings, Option<BadRecord>) {
        let mut pairs = Vec::new();
        let mut warnings = Warnings::default();
        let read = open(text, format, None, options, &mut warnings).and_then(|mut records| {
            while let Some((_, pair)) = records.next(&mut warnings)? {
                pairs.push(pair);
            }
            Ok(())
        });
        (pairs, warnings, read.err())
    }

    pub(in super::super) fn pair(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> ExpiringPair {
        let key = key.as_ref().to_vec().into();
        let value = value.as_ref().to_vec().into();
        ExpiringPair { key, value, expire_at_ms: None }
    }

    /// Asserts that each input fails on the given line, with a reason that contains the given
    /// substring.
    pub(in super::super) fn assert_rejected(format: TextFormat, cases: &[(&[u8], u64, &str)]) {
        for (text, line, expected) in cases {
            let escaped = escape(text);
            let bad = read(text, format, csv::Options::default())
                .2
                .unwrap_or_else(|| panic!("invalid input was accepted: {escaped}"));
            assert!(bad.line == *line && bad.reason.contains(expected), "{escaped}: {bad:?}");
        }
    }

    #[test]
    fn byte_order_mark_selects_encoding() {
        for (format, text) in [
            (Csv, "\u{feff}key\tvalue\r\nZoë\t1\r\n"),
            (Jsonl, "\u{feff}[{\"key\":\"Zoë\",\"value\":\"1\"}]"),
        ] {
            let little: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let big: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
            for bytes in [text.as_bytes(), &little, &big] {
                let (pairs, _, bad) = read(bytes, format, csv::Options::default());
                assert_eq!((pairs, bad), (vec![pair("Zoë", "1")], None));
            }
        }
    }

    #[test]
    fn another_encoding_is_rejected_unless_it_is_named() {
        let latin = b"key,value\na,1\nZo\xeb,1\n";
        assert_rejected(Csv, &[(latin, 3, "--encoding"), (b"k\0e\0y\0", 1, "--encoding")]);
        assert_rejected(Jsonl, &[(b"{\"key\":\"Zo\xeb\",\"value\":\"1\"}", 1, "--encoding")]);

        let encoding = parse_encoding("latin1").ok();
        let warnings = &mut Warnings::default();
        let mut records =
            open(&latin[..], Csv, encoding, csv::Options::default(), warnings).unwrap();
        records.next(warnings).unwrap();
        assert_eq!(records.next(warnings), Ok(Some((3, pair("Zoë", "1")))));
    }

    #[test]
    fn another_format_is_rejected_with_a_remedy() {
        assert_rejected(
            Jsonl,
            &[
                (b"key,value\na,1\n", 1, "--format csv"),
                (b"# users\n{\"key\":\"a\",\"value\":\"1\"}", 1, "\"# users\""),
                (b"\n// users\n[{\"key\":\"a\",\"value\":\"1\"}]", 2, "expected an object"),
            ],
        );
        assert_rejected(
            Csv,
            &[
                (b"{\"key\":\"a\",\"value\":\"1\"}", 1, "--format"),
                (b"PK\x03\x04...", 1, "save the file as CSV"),
            ],
        );
    }

    #[test]
    fn blank_input_has_no_records() {
        for format in [Csv, Jsonl] {
            for text in ["", "\u{feff}", " \r\n\n"] {
                let (pairs, _, bad) = read(text.as_bytes(), format, csv::Options::default());
                assert_eq!((pairs, bad), (vec![], None), "{text:?}");
            }
        }
    }

    #[test]
    fn arbitrary_input_never_panics() {
        let parts: [&[u8]; 16] = [
            b"key", b"value", b",", b";", b"\"", b"\r", b"\n", b"\\", b"{", b"}", b"[", b"]", b":",
            b" ", b"sep=", b"\xff",
        ];
        let mut rng = runtime::Rng::new(1);
        for start in [&b""[..], b"key,value\n", b"[{\"key\":"].repeat(2000) {
            let tail = (0..rng.u64() % 20).map(|_| parts[rng.u64() as usize % parts.len()]);
            let text = [start, &tail.collect::<Vec<_>>().concat()].concat();
            let lines = 1 + text.iter().filter(|byte| b"\r\n".contains(byte)).count() as u64;
            for format in [Csv, Jsonl] {
                let bad = read(&text, format, csv::Options::default()).2;
                assert!(bad.is_none_or(|bad| (1..=lines).contains(&bad.line)), "{}", escape(&text));
            }
        }
    }
}

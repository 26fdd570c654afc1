//! The data commands, such as get, put and scan. This file turns their arguments into
//! an [`Op`]. The submodules execute and print it, also for the interactive shell.
//!
//! Key arguments may contain escape sequences. Value arguments are taken literally, because values
//! are often JSON documents that contain backslashes. Binary values are read from standard input
//! (`-`).

mod op;
mod print;
mod raw;
mod scope;
pub(super) mod txn;

use std::{
    io::{self, Read as _, Write},
    time::Duration,
};

use bytes::Bytes;
use clap::Args;
use client::Direction;
use types::{Code, KeyMode, KeyRange, TimeStamp, limits, parse};

use super::{
    CliError, Format, Global, confirm::confirm, connection::block_on, key_mode::PinNotice, output,
};

pub(super) use op::{NewTtl, Op, ReadArgs, parse_delta, parse_new_ttl, parse_timestamp};
pub(super) use print::{escape_value, write_commit};
pub(super) use scope::ScopeArgs;

/// A key argument, with its escape sequences or hex notation decoded.
#[derive(Clone, Debug)]
pub(super) struct Key(pub Bytes);

pub(super) fn parse_key(text: &str) -> Result<Key, String> {
    parse::bytes::key(text).map(|key| Key(key.into()))
}

/// Arguments for `tinykv get`.
#[derive(Debug, Args)]
pub(super) struct GetArgs {
    /// Key to read: text with optional \x00 escapes, or hexadecimal with a 0x prefix.
    #[arg(value_parser = parse_key)]
    key: Key,
    /// Print the value without a trailing newline.
    #[arg(long, conflicts_with = "versions")]
    bare: bool,
    /// List all keys that start with KEY, like `tinykv scan --prefix KEY`.
    #[arg(long, conflicts_with = "bare")]
    prefix: bool,
    #[command(flatten)]
    read: ReadArgs,
    #[command(flatten)]
    scope: ScopeArgs,
}

/// Arguments for `tinykv put`.
#[derive(Debug, Args)]
#[command(
    after_long_help = "With -o json, each write of a transactional key prints its commit timestamp, \
        which is the key's new version."
)]
pub(super) struct PutArgs {
    /// Key to write: text with optional \x00 escapes, or hexadecimal with a 0x prefix.
    #[arg(value_parser = parse_key)]
    key: Key,
    /// Value to write, taken literally. Use - to read the value from standard input.
    #[arg(allow_negative_numbers = true)]
    value: String,
    /// Time to live (TTL), such as 90s or 1h. Without it, the key never expires.
    #[arg(long, value_name = "DURATION", value_parser = output::parse_duration)]
    ttl: Option<Duration>,
    #[command(flatten)]
    scope: ScopeArgs,
}

/// Arguments for `tinykv delete`.
#[derive(Debug, Args)]
pub(super) struct DeleteArgs {
    /// Key to delete: text with optional \x00 escapes, or hexadecimal with a 0x prefix.
    #[arg(value_parser = parse_key, required_unless_present = "prefix", conflicts_with = "prefix")]
    key: Option<Key>,
    /// Delete all keys with this prefix.
    #[arg(long, value_name = "KEY", value_parser = parse_key)]
    prefix: Option<Key>,
    /// Skip the confirmation prompt.
    #[arg(long, requires = "prefix")]
    yes: bool,
    /// Delete the key only if it has this version.
    #[arg(long, value_name = "VERSION", value_parser = parse_timestamp, conflicts_with = "prefix")]
    if_version: Option<TimeStamp>,
    #[command(flatten)]
    scope: ScopeArgs,
}

/// Arguments for `tinykv delete-range`.
#[derive(Debug, Args)]
#[command(
    after_long_help = "The deletion is not atomic: it proceeds one region at a time. Transactional keys are \
         deleted in transactions of up to 1,024 keys."
)]
pub(super) struct DeleteRangeArgs {
    /// Start of the range (inclusive).
    #[arg(value_parser = parse_key)]
    start: Key,
    /// End of the range (exclusive). Pass an empty string for no upper bound.
    #[arg(value_parser = parse_key)]
    end: Key,
    /// Skip the confirmation prompt.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    scope: ScopeArgs,
}

/// The key range of a scan or a count.
#[derive(Debug, Args)]
struct RangeArgs {
    /// Start of the range (inclusive). Defaults to the first key.
    #[arg(value_parser = parse_key)]
    start: Option<Key>,
    /// End of the range (exclusive). Defaults to no upper bound.
    #[arg(value_parser = parse_key)]
    end: Option<Key>,
    /// Select only keys with this prefix.
    #[arg(long, value_name = "KEY", value_parser = parse_key, conflicts_with_all = ["start", "end"])]
    prefix: Option<Key>,
}

impl RangeArgs {
    fn into_range(self) -> KeyRange {
        let bound = |key: Option<Key>| key.map_or_else(Bytes::new, |key| key.0);
        match self.prefix {
            Some(Key(prefix)) => KeyRange::prefix(prefix),
            None => KeyRange { start: bound(self.start), end: bound(self.end) },
        }
    }
}

/// Arguments for `tinykv count`.
#[derive(Debug, Args)]
#[command(
    after_long_help = "The stores count the keys without sending them. Transactional keys are \
        counted in one snapshot. A count of raw keys may include concurrent writes."
)]
pub(super) struct CountArgs {
    #[command(flatten)]
    range: RangeArgs,
    /// Count the keys as of this timestamp, such as the version of an earlier write.
    #[arg(long, value_name = "TIMESTAMP", value_parser = parse_timestamp)]
    at: Option<TimeStamp>,
    #[command(flatten)]
    scope: ScopeArgs,
}

/// Arguments for `tinykv scan`.
#[derive(Debug, Args)]
pub(super) struct ScanArgs {
    #[command(flatten)]
    range: RangeArgs,
    /// Maximum number of keys to print [default: no limit].
    #[arg(long, value_name = "N")]
    limit: Option<usize>,
    /// Scan in descending key order.
    #[arg(long)]
    reverse: bool,
    /// Print only the keys, without their values.
    #[arg(long)]
    keys_only: bool,
    /// Print only the number of keys.
    #[arg(long, conflicts_with = "versions")]
    count: bool,
    #[command(flatten)]
    read: ReadArgs,
    #[command(flatten)]
    scope: ScopeArgs,
}

/// Arguments for `tinykv cas`.
#[derive(Debug, Args)]
#[command(
    override_usage = "tinykv cas [OPTIONS] KEY EXPECTED NEW\n       tinykv cas [OPTIONS] --absent KEY NEW\n       \
        tinykv cas [OPTIONS] --if-version VERSION KEY NEW"
)]
pub(super) struct CasArgs {
    /// Key to update: text with optional \x00 escapes, or hexadecimal with a 0x prefix.
    #[arg(value_parser = parse_key)]
    key: Key,
    /// Expected current value, taken literally. Omit it with --absent or --if-version.
    #[arg(value_name = "EXPECTED", allow_negative_numbers = true)]
    first: String,
    /// New value, taken literally. Use - to read the value from standard input.
    #[arg(value_name = "NEW", allow_negative_numbers = true)]
    second: Option<String>,
    /// Set the key only if it does not exist.
    #[arg(long)]
    absent: bool,
    /// Set the key only if it has this version, which `tinykv get --versions` prints.
    #[arg(long, value_name = "VERSION", value_parser = parse_timestamp, conflicts_with = "absent")]
    if_version: Option<TimeStamp>,
    /// Time to live (TTL) of the new value. Without it, the key never expires.
    #[arg(long, value_name = "DURATION", value_parser = output::parse_duration)]
    ttl: Option<Duration>,
    #[command(flatten)]
    scope: ScopeArgs,
}

/// Arguments for `tinykv add`.
#[derive(Debug, Args)]
#[command(
    after_long_help = "A missing key counts as 0. An existing key keeps its expiry time. The command \
        fails and changes nothing if the value is not a decimal integer, or if the sum does not fit \
        into a signed 64-bit integer."
)]
pub(super) struct AddArgs {
    /// Key of the counter: text with optional \x00 escapes, or hexadecimal with a 0x prefix.
    #[arg(value_parser = parse_key)]
    key: Key,
    /// Number to add, which may be negative.
    #[arg(default_value = "1", allow_negative_numbers = true, value_parser = parse_delta)]
    delta: i64,
    /// Time to live (TTL) of the key, if this command creates it.
    #[arg(long, value_name = "DURATION", value_parser = output::parse_duration)]
    ttl: Option<Duration>,
    #[command(flatten)]
    scope: ScopeArgs,
}

/// Arguments for `tinykv ttl`.
#[derive(Debug, Args)]
pub(super) struct TtlArgs {
    /// Key to look up: text with optional \x00 escapes, or hexadecimal with a 0x prefix.
    #[arg(value_parser = parse_key)]
    key: Key,
    #[command(flatten)]
    scope: ScopeArgs,
}

/// Arguments for `tinykv expire`.
#[derive(Debug, Args)]
pub(super) struct ExpireArgs {
    /// Key to update: text with optional \x00 escapes, or hexadecimal with a 0x prefix.
    #[arg(value_parser = parse_key)]
    key: Key,
    /// New time to live (TTL) from now, such as 90s or 1h. Use never to remove the TTL.
    #[arg(value_name = "DURATION", value_parser = parse_new_ttl)]
    ttl: NewTtl,
    #[command(flatten)]
    scope: ScopeArgs,
}

/// Runs `tinykv get KEY`.
pub(super) fn get(global: &Global, args: GetArgs) -> Result<(), CliError> {
    let GetArgs { key: Key(key), bare, prefix, read, scope } = args;
    let op = if prefix {
        let range = KeyRange::prefix(key);
        Op::Scan { range, limit: None, direction: Direction::Forward, keys_only: false, read }
    } else {
        Op::Get { key, bare, read }
    };
    run(global, &scope, op)
}

/// Runs `tinykv add KEY DELTA`.
pub(super) fn add(global: &Global, args: AddArgs) -> Result<(), CliError> {
    run(global, &args.scope, Op::Add { key: args.key.0, delta: args.delta, ttl: args.ttl })
}

/// Runs `tinykv ttl KEY`.
pub(super) fn ttl(global: &Global, args: TtlArgs) -> Result<(), CliError> {
    run(global, &args.scope, Op::Ttl { key: args.key.0 })
}

/// Runs `tinykv expire KEY DURATION`.
pub(super) fn expire(global: &Global, args: ExpireArgs) -> Result<(), CliError> {
    run(global, &args.scope, Op::Expire { key: args.key.0, ttl: args.ttl.0 })
}

/// Runs `tinykv put KEY VALUE`.
pub(super) fn put(global: &Global, args: PutArgs) -> Result<(), CliError> {
    run(
        global,
        &args.scope,
        Op::Put { key: args.key.0, value: read_value_arg(args.value)?, ttl: args.ttl },
    )
}

/// Runs `tinykv delete KEY`.
pub(super) fn delete(global: &Global, args: DeleteArgs) -> Result<(), CliError> {
    match (args.key, args.prefix) {
        (_, Some(Key(prefix))) => {
            delete_keys(global, &args.scope, KeyRange::prefix(prefix), args.yes)
        }
        (Some(Key(key)), None) => {
            let op = match args.if_version {
                Some(version) => Op::WriteIfVersion { key, version, new: None, ttl: None },
                None => Op::Delete { key },
            };
            run(global, &args.scope, op)
        }
        (None, None) => Err(CliError::usage("delete requires a key or --prefix")),
    }
}

/// Runs `tinykv delete-range START END`.
pub(super) fn delete_range(global: &Global, args: DeleteRangeArgs) -> Result<(), CliError> {
    let range = KeyRange { start: args.start.0, end: args.end.0 };
    if range.is_empty() {
        return Err(CliError::usage("the key range is empty: START must be less than END"));
    }
    delete_keys(global, &args.scope, range, args.yes)
}

/// Deletes all keys in `range`. Unless `yes` is set, first counts the keys (up to one scan page)
/// and asks for confirmation.
fn delete_keys(
    global: &Global,
    scope: &ScopeArgs,
    range: KeyRange,
    yes: bool,
) -> Result<(), CliError> {
    if !yes {
        let key_count = count_keys(global, scope, range.clone(), limits::CLIENT_SCAN_PAGE, None)?;
        let qualifier = if key_count < limits::CLIENT_SCAN_PAGE { "" } else { "more than " };
        confirm(yes, &format!("Delete {qualifier}{}?", output::count(key_count, "key")))?;
    }
    run(global, scope, Op::DeleteRange { range })
}

/// Runs `tinykv count [START] [END]`.
pub(super) fn count(global: &Global, args: CountArgs) -> Result<(), CliError> {
    run(global, &args.scope, Op::Count { range: args.range.into_range(), at: args.at })
}

/// Counts the keys in `range`, up to `limit`.
fn count_keys(
    global: &Global,
    scope: &ScopeArgs,
    range: KeyRange,
    limit: usize,
    at: Option<TimeStamp>,
) -> Result<usize, CliError> {
    let read = ReadArgs { versions: false, at };
    let direction = Direction::Forward;
    let scan = Op::Scan { range, limit: Some(limit), direction, keys_only: true, read };
    block_on(execute(global, scope, &scan, Format::Plain, &mut io::sink()))
}

/// Runs `tinykv scan [START] [END]`.
pub(super) fn scan(global: &Global, args: ScanArgs) -> Result<(), CliError> {
    let ScanArgs { range, limit, reverse, keys_only, count, read, scope } = args;
    let range = range.into_range();
    match limit {
        Some(limit) if count => {
            let count = count_keys(global, &scope, range, limit, read.at)?;
            Ok(print::write_count(&mut io::stdout().lock(), global.output, count as u64)?)
        }
        None if count => run(global, &scope, Op::Count { range, at: read.at }),
        _ => {
            let direction = if reverse { Direction::Reverse } else { Direction::Forward };
            run(global, &scope, Op::Scan { range, limit, direction, keys_only, read })
        }
    }
}

/// Runs `tinykv cas KEY EXPECTED NEW`.
pub(super) fn cas(global: &Global, args: CasArgs) -> Result<(), CliError> {
    let CasArgs { key: Key(key), first, second, absent, if_version, ttl, scope } = args;
    let (expected, new) = match (absent || if_version.is_some(), second) {
        (false, Some(new)) => (Some(Bytes::from(first)), new),
        (true, None) => (None, first),
        (false, None) => {
            return Err(cas_usage("cas requires EXPECTED and NEW, or --absent and NEW"));
        }
        (true, Some(_)) => {
            return Err(cas_usage("EXPECTED cannot be used with --absent or --if-version"));
        }
    };

    let new = read_value_arg(new)?;
    let op = match if_version {
        Some(version) => Op::WriteIfVersion { key, version, new: Some(new), ttl },
        None => Op::Cas { key, expected, new, ttl },
    };
    run(global, &scope, op)
}

fn cas_usage(message: &str) -> CliError {
    CliError::usage(message)
        .with_remedy("tinykv cas KEY EXPECTED NEW, or: tinykv cas --absent KEY NEW")
}

/// Resolves a value argument, reading standard input if the argument is `-`.
fn read_value_arg(text: String) -> Result<Bytes, CliError> {
    if text != "-" {
        return Ok(text.into());
    }
    // Read one byte more than the size limit, so that the client detects an oversized value and
    // returns its usual error.
    let mut value = Vec::new();
    io::stdin().lock().take(limits::VALUE_BYTES_MAX as u64 + 1).read_to_end(&mut value)?;
    Ok(value.into())
}

fn run(global: &Global, scope: &ScopeArgs, op: Op) -> Result<(), CliError> {
    let mut out = io::BufWriter::new(io::stdout().lock());
    block_on(execute(global, scope, &op, global.output, &mut out))?;
    Ok(out.flush()?)
}

/// Connects and executes `op`. Returns the same number as [`raw::perform`].
async fn execute(
    global: &Global,
    scope: &ScopeArgs,
    op: &Op,
    format: Format,
    mut out: &mut dyn Write,
) -> Result<usize, CliError> {
    let client = scope.connect(global).await?;
    let mode = scope.mode(&client).await?;
    let mut notice = if op.is_write() && scope.named_mode() == Some(KeyMode::Raw) {
        PinNotice::new(&client).await?
    } else {
        PinNotice::default()
    };

    let mut result = scope.autocommit(&client, mode, op, format, &mut out).await;

    // Another client's first write may have pinned the other mode since this command chose its own.
    if result.as_ref().is_err_and(|error| error.code() == Some(Code::KeyModeConflict)) {
        let pinned = scope.mode(&client).await?;
        if pinned != mode {
            result = scope.autocommit(&client, pinned, op, format, &mut out).await;
        }
    }
    notice.check(global, &client).await;
    result
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use types::Cf;

    use super::*;
    use crate::cli::output::Style;

    #[derive(Debug, Parser)]
    enum Cli {
        Get(GetArgs),
        Put(PutArgs),
        Scan(ScanArgs),
        Cas(CasArgs),
    }

    #[test]
    fn parses_data_command_arguments() {
        let Cli::Get(args) = Cli::try_parse_from(["t", "get", "0x00ff"]).unwrap() else { panic!() };
        assert_eq!(args.key.0, &[0, 0xff][..]);

        let Cli::Put(args) =
            Cli::try_parse_from(["t", "put", "a\\x00", "b\\n", "--ttl", "10s"]).unwrap()
        else {
            panic!()
        };
        assert_eq!(
            (args.key.0, args.value.as_str(), args.ttl),
            ("a\0".into(), "b\\n", Some(Duration::from_secs(10)))
        );

        let Cli::Scan(args) =
            Cli::try_parse_from(["t", "scan", "--prefix", "a", "--cf", "write"]).unwrap()
        else {
            panic!()
        };
        assert_eq!((args.scope.cf(), args.scope.named_mode()), (Cf::Write, Some(KeyMode::Raw)));
        assert_eq!(args.range.into_range(), KeyRange::new("a", "b"));

        for invalid_args in [
            vec!["t", "get", "0xzz"],
            vec!["t", "get", "a", "--cf", "nope"],
            vec!["t", "get", "a", "--raw", "--txn"],
            vec!["t", "scan", "a", "--prefix", "b"],
            vec!["t", "put", "a", "b", "--ttl", "0"],
        ] {
            assert_eq!(
                Cli::try_parse_from(&invalid_args).unwrap_err().exit_code(),
                2,
                "{invalid_args:?}"
            );
        }
    }

    #[test]
    fn cas_accepts_expected_value_or_absent_flag() {
        let parse = |args: &[&str]| Cli::try_parse_from([&["t", "cas"], args].concat());
        assert!(matches!(
            parse(&["k", "old", "new"]),
            Ok(Cli::Cas(CasArgs { second: Some(_), absent: false, .. }))
        ));
        assert!(matches!(
            parse(&["--absent", "k", "new"]),
            Ok(Cli::Cas(CasArgs { second: None, absent: true, .. }))
        ));
        assert!(parse(&["k"]).is_err());
        insta::assert_snapshot!(cas_usage("EXPECTED cannot be used with --absent").to_text(Style::Plain), @r"
        error[TK4108]: EXPECTED cannot be used with --absent
          cause  The request has a missing or invalid argument, refers to something that does not exist, or is not allowed in the current state.
          try    tinykv cas KEY EXPECTED NEW, or: tinykv cas --absent KEY NEW
        ");
    }
}

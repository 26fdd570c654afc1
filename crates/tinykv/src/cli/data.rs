//! The data commands (get, put, delete, scan, count and cas), shared by the command line and the
//! interactive shell.
//!
//! A single value is printed verbatim, followed by a newline, so piping `tinykv get` yields the
//! stored bytes. Scans escape keys and values, so that each line holds exactly one pair. JSON
//! output uses separate `_hex` fields for bytes that are not valid UTF-8 (see `output.rs`).
//!
//! Key arguments may contain escape sequences. Value arguments are taken literally, because values
//! are often JSON documents that contain backslashes. Binary values are read from standard input
//! (`-`).

use std::{
    future::Future,
    io::{self, Read as _, Write},
    net::SocketAddr,
    time::Duration,
};

use bytes::Bytes;
use clap::Args;
use client::{Client, Direction, Pair, RawClient, ScanOptions, Scanner, TimeToLive};
use futures_util::future::LocalBoxFuture;
use serde_json::{Map, Value, json};
use tokio::{net::TcpStream, runtime::Runtime, time::timeout};
use types::{Cf, Code, KeyMode, KeyRange, key::prefix_end, limits, parse};

use super::{
    CliError, Format, Global, config,
    confirm::confirm,
    key_hints::{Hints, unsupported_on_tikv},
    key_mode::PinNotice,
    output::{self, Align, escape, json_bytes},
    port_owner, txn_data,
};

/// Options that select the data a command operates on: column family, key mode and keyspace.
#[derive(Clone, Debug, Default, Args)]
pub(super) struct ScopeArgs {
    /// Column family of raw keys: default, lock or write.
    #[arg(long, value_name = "CF", default_value = "default", value_parser = parse_cf, help_heading = "Data")]
    pub cf: Cf,
    /// Use raw keys. In API mode v2, a command without --raw or --txn uses them too, but fails if it
    /// would miss transactional keys.
    #[arg(long, conflicts_with = "txn", help_heading = "Data")]
    pub raw: bool,
    /// Use transactional keys.
    #[arg(long, help_heading = "Data")]
    pub txn: bool,
    /// Keyspace to use (API mode v2 only) [default: DEFAULT].
    #[arg(long, value_name = "NAME", help_heading = "Data")]
    pub keyspace: Option<String>,
}

fn parse_cf(name: &str) -> Result<Cf, String> {
    Cf::parse(name).ok_or_else(|| "expected default, lock or write".to_owned())
}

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
    #[arg(long)]
    bare: bool,
    /// List all keys that start with KEY, like `tinykv scan --prefix KEY`.
    #[arg(long, conflicts_with = "bare")]
    prefix: bool,
    #[command(flatten)]
    scope: ScopeArgs,
}

/// Arguments for `tinykv put`.
#[derive(Debug, Args)]
pub(super) struct PutArgs {
    /// Key to write: text with optional \x00 escapes, or hexadecimal with a 0x prefix.
    #[arg(value_parser = parse_key)]
    key: Key,
    /// Value to write, taken literally. Use - to read the value from standard input.
    #[arg(allow_negative_numbers = true)]
    value: String,
    /// Time to live (TTL) after which the key expires. Requires API mode v1ttl or v2.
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
            Some(Key(prefix)) => prefix_range(prefix),
            None => KeyRange { start: bound(self.start), end: bound(self.end) },
        }
    }
}

/// Arguments for `tinykv count`.
#[derive(Debug, Args)]
#[command(
    after_long_help = "The command scans the keys one page at a time. Transactional keys are \
        counted in one snapshot. A count of raw keys may include concurrent writes."
)]
pub(super) struct CountArgs {
    #[command(flatten)]
    range: RangeArgs,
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
    #[arg(long)]
    count: bool,
    #[command(flatten)]
    scope: ScopeArgs,
}

/// Arguments for `tinykv cas`.
#[derive(Debug, Args)]
#[command(
    override_usage = "tinykv cas [OPTIONS] KEY EXPECTED NEW\n       tinykv cas [OPTIONS] --absent KEY NEW"
)]
pub(super) struct CasArgs {
    /// Key to update: text with optional \x00 escapes, or hexadecimal with a 0x prefix.
    #[arg(value_parser = parse_key)]
    key: Key,
    /// Expected current value, taken literally. Omit this argument when using --absent.
    #[arg(value_name = "EXPECTED", allow_negative_numbers = true)]
    first: String,
    /// New value, taken literally. Use - to read the value from standard input.
    #[arg(value_name = "NEW", allow_negative_numbers = true)]
    second: Option<String>,
    /// Set the key only if it does not exist.
    #[arg(long)]
    absent: bool,
    /// Time to live (TTL) of the new value. Requires API mode v1ttl or v2.
    #[arg(long, value_name = "DURATION", value_parser = output::parse_duration)]
    ttl: Option<Duration>,
    #[command(flatten)]
    scope: ScopeArgs,
}

/// A parsed data command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Op {
    /// Prints the value of a key.
    Get {
        /// The key to read.
        key: Bytes,
        /// Whether to omit the trailing newline.
        bare: bool,
    },
    /// Sets the value of a key.
    Put {
        /// The key to write.
        key: Bytes,
        /// The value to write.
        value: Bytes,
        /// The TTL of the key, or `None` if it never expires.
        ttl: Option<Duration>,
    },
    /// Deletes a key.
    Delete {
        /// The key to delete.
        key: Bytes,
    },
    /// Deletes all keys in a range.
    DeleteRange {
        /// The key range to delete.
        range: KeyRange,
    },
    /// Prints the key-value pairs in a range.
    Scan {
        /// The key range to scan.
        range: KeyRange,
        /// The maximum number of pairs to print, or `None` for no limit.
        limit: Option<usize>,
        /// Whether to scan in ascending or descending key order.
        direction: Direction,
        /// Whether to omit the values.
        keys_only: bool,
    },
    /// Sets a key only if it has the expected value (compare-and-swap).
    Cas {
        /// The key to update.
        key: Bytes,
        /// The expected current value. `None` requires that the key does not exist.
        expected: Option<Bytes>,
        /// The new value.
        new: Bytes,
        /// The TTL of the new value, or `None` if it never expires.
        ttl: Option<Duration>,
    },
    /// Prints the remaining TTL of a key.
    Ttl {
        /// The key to look up.
        key: Bytes,
    },
}

impl Op {
    pub(super) fn is_write(&self) -> bool {
        !matches!(self, Op::Get { .. } | Op::Scan { .. } | Op::Ttl { .. })
    }
}

/// Runs `tinykv get KEY`.
pub(super) fn get(global: &Global, args: GetArgs) -> Result<(), CliError> {
    if args.prefix {
        let range = prefix_range(args.key.0);
        let scan = Op::Scan { range, limit: None, direction: Direction::Forward, keys_only: false };
        return run(global, &args.scope, scan);
    }
    run(global, &args.scope, Op::Get { key: args.key.0, bare: args.bare })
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
        (_, Some(Key(prefix))) => delete_keys(global, &args.scope, prefix_range(prefix), args.yes),
        (Some(Key(key)), None) => run(global, &args.scope, Op::Delete { key }),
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
        let key_count = count_keys(global, scope, range.clone(), Some(limits::CLIENT_SCAN_PAGE))?;
        let qualifier = if key_count < limits::CLIENT_SCAN_PAGE { "" } else { "more than " };
        confirm(yes, &format!("Delete {qualifier}{}?", output::count(key_count, "key")))?;
    }
    run(global, scope, Op::DeleteRange { range })
}

/// Runs `tinykv count [START] [END]`.
pub(super) fn count(global: &Global, args: CountArgs) -> Result<(), CliError> {
    print_count(global, &args.scope, args.range.into_range(), None)
}

fn print_count(
    global: &Global,
    scope: &ScopeArgs,
    range: KeyRange,
    limit: Option<usize>,
) -> Result<(), CliError> {
    let count = count_keys(global, scope, range, limit)?;
    let text = match global.output {
        Format::Json => json!({ "count": count }).to_string(),
        Format::Table | Format::Plain => count.to_string(),
    };
    Ok(writeln!(io::stdout().lock(), "{text}")?)
}

/// Counts the keys in `range`, up to `limit`.
fn count_keys(
    global: &Global,
    scope: &ScopeArgs,
    range: KeyRange,
    limit: Option<usize>,
) -> Result<usize, CliError> {
    let scan = Op::Scan { range, limit, direction: Direction::Forward, keys_only: true };
    block_on(execute(global, scope, &scan, Format::Plain, &mut io::sink()))
}

/// Runs `tinykv scan [START] [END]`.
pub(super) fn scan(global: &Global, args: ScanArgs) -> Result<(), CliError> {
    let range = args.range.into_range();
    if args.count {
        return print_count(global, &args.scope, range, args.limit);
    }

    let direction = if args.reverse { Direction::Reverse } else { Direction::Forward };
    run(
        global,
        &args.scope,
        Op::Scan { range, limit: args.limit, direction, keys_only: args.keys_only },
    )
}

/// Runs `tinykv cas KEY EXPECTED NEW`.
pub(super) fn cas(global: &Global, args: CasArgs) -> Result<(), CliError> {
    let (expected, new) = match (args.absent, args.second) {
        (false, Some(new)) => (Some(Bytes::from(args.first)), new),
        (true, None) => (None, args.first),
        (false, None) => {
            return Err(cas_usage("cas requires EXPECTED and NEW, or --absent and NEW"));
        }
        (true, Some(_)) => return Err(cas_usage("EXPECTED cannot be used with --absent")),
    };
    run(
        global,
        &args.scope,
        Op::Cas { key: args.key.0, expected, new: read_value_arg(new)?, ttl: args.ttl },
    )
}

fn cas_usage(message: &str) -> CliError {
    CliError::usage(message)
        .with_remedy("tinykv cas KEY EXPECTED NEW, or: tinykv cas --absent KEY NEW")
}

/// Returns the range of all keys with the given prefix.
pub(super) fn prefix_range(prefix: Bytes) -> KeyRange {
    let end = prefix_end(&prefix).into();
    KeyRange { start: prefix, end }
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

/// Connects and executes `op`. Returns the same number as [`perform`].
async fn execute(
    global: &Global,
    scope: &ScopeArgs,
    op: &Op,
    format: Format,
    mut out: &mut dyn Write,
) -> Result<usize, CliError> {
    let client = scope.connect(global).await?;
    let mode = scope.mode(&client).await?;
    let mut notice = if op.is_write() {
        PinNotice::for_scope(&client, scope).await?
    } else {
        PinNotice::default()
    };

    let result = scope.autocommit(&client, mode, op, format, &mut out).await;
    notice.check(global, &client).await;
    result
}

impl ScopeArgs {
    /// Returns whether the user has chosen a key mode. Only raw keys have other column families.
    pub(super) fn has_mode(&self) -> bool {
        self.raw || self.txn || self.cf != Cf::Default
    }

    /// Executes `op` outside a transaction. Returns the same number as [`perform`].
    pub(super) async fn autocommit(
        &self,
        client: &Client,
        mode: KeyMode,
        op: &Op,
        format: Format,
        out: &mut impl Write,
    ) -> Result<usize, CliError> {
        let hints = self.hints(client, mode);
        hints.check_op(op).await?;
        let result = match mode {
            KeyMode::Raw => perform(op, &client.raw().with_cf(self.cf), format, out).await,
            KeyMode::Txn => txn_data::perform_autocommit(op, &client.txn(), format, out).await,
        };
        hints.explain(op, result).await
    }

    pub(super) fn hints<'a>(&self, client: &'a Client, mode: KeyMode) -> Hints<'a> {
        Hints { client, mode, is_deliberate: self.has_mode() }
    }

    /// Connects to the cluster and selects the keyspace.
    pub(super) async fn connect(&self, global: &Global) -> Result<Client, CliError> {
        wake_bare_server(global).await;
        connect_to_keyspace(global, self.keyspace.as_deref()).await
    }

    /// Returns the key mode to use. `--raw` or `--txn` takes precedence over the cluster's key
    /// mode. If a tinykv cluster has no key mode, the default is raw.
    pub(super) async fn mode(&self, client: &Client) -> Result<KeyMode, CliError> {
        let mode = match (self.raw, self.txn) {
            (true, _) => KeyMode::Raw,
            (false, true) => KeyMode::Txn,
            (false, false) if client.is_tikv() => {
                return Err(CliError::new(Code::Unsupported, "the cluster's key mode is unknown")
                    .with_cause(
                        "The cluster is TiKV, which does not record its kind of key. A command of \
                         the wrong kind would misread or corrupt the data.",
                    )
                    .with_remedy("pass --raw or --txn, whichever the cluster's applications use"));
            }
            (false, false) => client.cluster_state().await?.key_mode.unwrap_or(KeyMode::Raw),
        };
        self.check_cf(client, mode)?;
        Ok(mode)
    }

    /// Rejects a column family that keys of the kind `mode` cannot use.
    pub(super) fn check_cf(&self, client: &Client, mode: KeyMode) -> Result<(), CliError> {
        if self.cf == Cf::Default {
            return Ok(());
        }
        if client.is_tikv() {
            return Err(unsupported_on_tikv("use another column family"));
        }
        if mode == KeyMode::Txn {
            return Err(CliError::usage("cannot use --cf with transactional keys")
                .with_cause("Only raw keys have column families.")
                .with_remedy("omit --cf, or pass --raw"));
        }
        Ok(())
    }
}

/// Connects to the cluster, and selects a keyspace if one is given.
pub(super) async fn connect_to_keyspace(
    global: &Global,
    keyspace: Option<&str>,
) -> Result<Client, CliError> {
    let client = connect(global).await?;
    let Some(name) = keyspace else { return Ok(client) };
    client.with_keyspace(name).await.map_err(|error| match error.code() {
        Code::ApiVersionMismatch => CliError::from(error)
            .with_cause("A cluster in API mode v1 or v1ttl has no keyspaces.")
            .with_remedy("omit --keyspace"),
        Code::InvalidRequest => CliError::from(error)
            .with_cause("Commands work only on an enabled keyspace. Names are case-sensitive.")
            .with_remedy(
                "run `tinykv keyspaces` to list keyspaces, or `tinykv keyspaces create NAME`",
            ),
        _ => error.into(),
    })
}

/// Runs `work` on a new single-threaded runtime until it completes or the user presses Ctrl-C.
pub(super) fn block_on<T>(work: impl Future<Output = Result<T, CliError>>) -> Result<T, CliError> {
    run_on(&tokio::runtime::Builder::new_current_thread().enable_all().build()?, work)
}

/// Like [`block_on`], but uses an existing runtime.
pub(super) fn run_on<T>(
    runtime: &Runtime,
    work: impl Future<Output = Result<T, CliError>>,
) -> Result<T, CliError> {
    // Erase the future's type, so that the runtime and the signal handling are compiled only once.
    let mut result = Err(CliError::interrupted());
    let work: LocalBoxFuture<'_, _> = Box::pin(async {
        result = work.await;
        Ok(())
    });
    runtime.block_on(until_interrupted(work))?;
    result
}

/// Awaits `work`. Returns an interrupted error if the user presses Ctrl-C first.
async fn until_interrupted<T>(
    work: impl Future<Output = Result<T, CliError>>,
) -> Result<T, CliError> {
    tokio::select! {
        result = work => result,
        pressed = tokio::signal::ctrl_c() => {
            pressed?;
            Err(CliError::interrupted())
        }
    }
}

/// Connects a client to the cluster, using the endpoints, timeout and TLS options in `global`.
pub(super) async fn connect(global: &Global) -> Result<Client, CliError> {
    let defaults = client::Options::default();
    let options = client::Options {
        call: client::CallOptions {
            timeout: global.timeout,
            // Scale the per-attempt timeout with `--timeout`, so that a longer timeout also gives a
            // slow store more time to respond.
            attempt: defaults.call.attempt.max(global.timeout / 2),
            ..defaults.call
        },
        connections_per_store: 1,
        connect_timeout: defaults.connect_timeout.min(global.timeout),
        ..defaults
    };

    match Client::with_security(&global.endpoints(), options, config::security(global)?).await {
        Ok(client) => Ok(client),
        Err(error) if error.code() == Code::SchedulerUnreachable && error.cause().is_none() => {
            let remedy = if course_store(global).is_some() {
                "a tinykv-server is waiting on this machine: start tinyscheduler-server, or write a \
                 key to make a new server standalone"
            } else {
                "start a local cluster with tinykv dev, or connect to another one with -e HOST:PORT"
            };
            Err(CliError::from(error).with_remedy(remedy))
        }
        Err(error) if error.code() == Code::InvalidRequest => Err(CliError::from(error)
            .with_cause("A scheduler address must be a host name or IP address followed by a port.")
            .with_remedy("use -e 127.0.0.1:2379, or set TINYKV_ENDPOINTS=127.0.0.1:2379")),
        Err(error) => Err(error.into()),
    }
}

/// Returns the address of a `tinykv-server` that runs beside the default scheduler address.
fn course_store(global: &Global) -> Option<SocketAddr> {
    global.endpoints().iter().find_map(|endpoint| port_owner::course_store(endpoint))
}

/// Makes a bare `tinykv-server` standalone if it is waiting for its first client. Only commands that
/// read or write keys do this, so that a health check decides nothing.
async fn wake_bare_server(global: &Global) {
    let [endpoint] = &global.endpoints()[..] else { return };
    let Ok(scheduler) = endpoint.parse::<SocketAddr>() else { return };
    if scheduler.ip().is_loopback()
        && TcpStream::connect(scheduler).await.is_err()
        && let Some(store) = course_store(global)
        && let Ok(Err(error)) = timeout(global.timeout, server::wake_bare_server(store)).await
    {
        tracing::debug!(%error, %store, "cannot reach the waiting server");
    }
}

/// Executes a data command with the raw API and prints its result. Returns the number of pairs
/// printed for a scan, and 1 for any other command.
async fn perform(
    op: &Op,
    raw: &RawClient,
    format: Format,
    out: &mut impl Write,
) -> Result<usize, CliError> {
    match op.clone() {
        Op::Get { key, bare } => {
            let value = raw.get(key.clone()).await?.ok_or_else(|| not_found(&key))?;
            write_value(out, format, &key, &value, bare)?;
            Ok(1)
        }
        Op::Put { key, value, ttl } => {
            raw.put_with_ttl(key, value, ttl).await?;
            Ok(1)
        }
        Op::Delete { key } => {
            raw.delete(key).await?;
            Ok(1)
        }
        Op::DeleteRange { range } => {
            raw.delete_range(range).await.map_err(|error| match error.code() {
                // Every region rejects the request for these reasons.
                Code::KeyModeConflict | Code::RoleMissing | Code::InvalidRequest => error.into(),
                _ => CliError::from(error).at("the range may be partly deleted"),
            })?;
            Ok(1)
        }
        Op::Ttl { key } => {
            let seconds = match raw.ttl(key.clone()).await? {
                TimeToLive::NotFound => return Err(not_found(&key)),
                TimeToLive::Forever => None,
                TimeToLive::Seconds(seconds) => Some(seconds),
            };
            write_ttl(out, format, &key, seconds)?;
            Ok(1)
        }
        Op::Cas { key, expected, new, ttl } => {
            let (swapped, previous) =
                raw.compare_and_swap(key.clone(), expected, Some(new), ttl).await?;
            report_swap(out, format, &key, swapped, previous.as_deref())
        }
        Op::Scan { range, limit, direction, keys_only } => {
            let scanner = raw.scanner(scan_options(range, limit, direction, keys_only));
            print_scan(scanner, keys_only, format, out).await
        }
    }
}

pub(super) fn scan_options(
    range: KeyRange,
    limit: Option<usize>,
    direction: Direction,
    keys_only: bool,
) -> ScanOptions {
    let mut options = ScanOptions::new(range);
    options.limit = limit.unwrap_or(usize::MAX);
    options.direction = direction;
    options.keys_only = keys_only;
    options
}

/// Prints a scan in blocks, so that memory use and time to first output do not grow with the range.
/// Returns the number of pairs printed.
pub(super) async fn print_scan(
    mut scanner: Scanner,
    keys_only: bool,
    format: Format,
    out: &mut impl Write,
) -> Result<usize, CliError> {
    let mut printed = 0;
    loop {
        // A table aligns the rows of one block, so join the small first pages.
        let mut block = Vec::new();
        let mut bytes = 0;
        while block.len() < limits::CLIENT_SCAN_PAGE
            && bytes < limits::CLIENT_BATCH_BYTES_MAX
            && let Some(page) = scanner.next_page().await?
        {
            bytes += page.iter().map(|pair| pair.value.len()).sum::<usize>();
            block.extend(page);
        }
        if block.is_empty() {
            return Ok(printed);
        }

        write_pairs(out, format, &block, keys_only, printed == 0)?;
        out.flush()?;
        printed += block.len();
    }
}

pub(super) fn not_found(key: &[u8]) -> CliError {
    CliError::new(Code::KeyNotFound, format!("key not found: {}", escape(key)))
}

/// Prints the outcome of a compare-and-swap, and turns a mismatch into an error.
pub(super) fn report_swap(
    out: &mut impl Write,
    format: Format,
    key: &[u8],
    swapped: bool,
    previous: Option<&[u8]>,
) -> Result<usize, CliError> {
    if format == Format::Json {
        write_swap(out, swapped, previous)?;
    }
    if swapped { Ok(1) } else { Err(cas_mismatch(key, previous)) }
}

/// Builds the error for a failed compare-and-swap. The message omits the values, because errors are
/// often logged and values may be sensitive.
fn cas_mismatch(key: &[u8], previous: Option<&[u8]>) -> CliError {
    let cause = match previous {
        Some(_) => "The key's current value differs from the expected value.",
        None => "The key does not exist.",
    };
    CliError::new(Code::CasMismatch, format!("compare-and-swap failed for key {}", escape(key)))
        .with_cause(cause)
}

pub(super) fn write_value(
    out: &mut impl Write,
    format: Format,
    key: &[u8],
    value: &[u8],
    bare: bool,
) -> io::Result<()> {
    match format {
        Format::Table | Format::Plain => {
            out.write_all(value)?;
            if bare { Ok(()) } else { out.write_all(b"\n") }
        }
        Format::Json => {
            let mut object = Map::new();
            json_bytes(&mut object, "key", key);
            json_bytes(&mut object, "value", value);
            writeln!(out, "{}", Value::Object(object))
        }
    }
}

fn write_ttl(
    out: &mut impl Write,
    format: Format,
    key: &[u8],
    seconds: Option<u64>,
) -> io::Result<()> {
    match (format, seconds) {
        (Format::Json, seconds) => {
            let mut object = Map::new();
            json_bytes(&mut object, "key", key);
            object.insert("ttl_seconds".to_owned(), json!(seconds));
            writeln!(out, "{}", Value::Object(object))
        }
        (Format::Table, Some(seconds)) => writeln!(out, "{seconds} s"),
        (Format::Plain, Some(seconds)) => writeln!(out, "{seconds}"),
        (Format::Table | Format::Plain, None) => writeln!(out, "never expires"),
    }
}

fn write_swap(out: &mut impl Write, swapped: bool, previous: Option<&[u8]>) -> io::Result<()> {
    let mut object = Map::new();
    object.insert("swapped".to_owned(), swapped.into());
    match previous {
        Some(previous) => json_bytes(&mut object, "previous", previous),
        None => {
            object.insert("previous".to_owned(), Value::Null);
        }
    }
    writeln!(out, "{}", Value::Object(object))
}

/// Like [`escape`], but keeps a leading `0x`, which means hexadecimal only in a key argument.
pub(super) fn escape_value(value: &[u8]) -> String {
    match value {
        [b'0', b'x', ..] => format!("0{}", escape(&value[1..])),
        _ => escape(value),
    }
}

fn write_pairs(
    out: &mut impl Write,
    format: Format,
    pairs: &[Pair],
    keys_only: bool,
    is_first_page: bool,
) -> io::Result<()> {
    match format {
        Format::Json => {
            for pair in pairs {
                let mut object = Map::new();
                json_bytes(&mut object, "key", &pair.key);
                if !keys_only {
                    json_bytes(&mut object, "value", &pair.value);
                }
                writeln!(out, "{}", Value::Object(object))?;
            }
            Ok(())
        }
        Format::Plain => {
            for pair in pairs {
                if keys_only {
                    writeln!(out, "{}", escape(&pair.key))?
                } else {
                    writeln!(out, "{}\t{}", escape(&pair.key), escape_value(&pair.value))?
                }
            }
            Ok(())
        }
        Format::Table if pairs.is_empty() => Ok(()),
        Format::Table => {
            let heading = |text| if is_first_page { text } else { "" };
            let columns = [(heading("KEY"), Align::Left), (heading("VALUE"), Align::Left)];
            let columns = if keys_only { &columns[..1] } else { &columns[..] };
            let row = |pair: &Pair| {
                if keys_only {
                    vec![escape(&pair.key)]
                } else {
                    vec![escape(&pair.key), escape_value(&pair.value)]
                }
            };
            out.write_all(output::table(columns, pairs.iter().map(row)).as_bytes())
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::cli::output::Style;

    #[derive(Debug, Parser)]
    enum Cli {
        Get(GetArgs),
        Put(PutArgs),
        Scan(ScanArgs),
        Cas(CasArgs),
    }

    fn text(write: impl FnOnce(&mut Vec<u8>) -> io::Result<()>) -> String {
        let mut out = Vec::new();
        write(&mut out).unwrap();
        String::from_utf8(out).unwrap()
    }

    fn pairs() -> Vec<Pair> {
        vec![
            Pair::new("user/1", "{\"name\":\"ada\"}"),
            Pair::new("user/22", "two\nlines"),
            Pair::new(&b"user/\x00\xff"[..], &b"\xff"[..]),
        ]
    }

    #[test]
    fn value_is_printed_verbatim() {
        let mut out = Vec::new();
        write_value(&mut out, Format::Table, b"k", b"a\n\xff", false).unwrap();
        assert_eq!(out, b"a\n\xff\n");
        let json = text(|out| write_value(out, Format::Json, b"k", b"v", false));
        assert_eq!(json, "{\"key\":\"k\",\"value\":\"v\"}\n");
        let json = text(|out| write_value(out, Format::Json, b"\xff", b"\x00\xff", false));
        assert_eq!(json, "{\"key_hex\":\"0xff\",\"value_hex\":\"0x00ff\"}\n");
    }

    #[test]
    fn scan_output_in_each_format() {
        insta::assert_snapshot!(text(|out| write_pairs(out, Format::Table, &pairs(), false, true)), @r#"
        KEY            VALUE
        user/1         {"name":"ada"}
        user/22        two\nlines
        user/\x00\xff  \xff
        "#);
        insta::assert_snapshot!(text(|out| write_pairs(out, Format::Table, &pairs(), true, false)), @r"
        user/1
        user/22
        user/\x00\xff
        ");

        let plain = text(|out| write_pairs(out, Format::Plain, &pairs(), false, true));
        assert_eq!(
            plain,
            "user/1\t{\"name\":\"ada\"}\nuser/22\ttwo\\nlines\nuser/\\x00\\xff\t\\xff\n"
        );

        insta::assert_snapshot!(text(|out| write_pairs(out, Format::Json, &pairs(), false, true)), @r#"
        {"key":"user/1","value":"{\"name\":\"ada\"}"}
        {"key":"user/22","value":"two\nlines"}
        {"key_hex":"0x757365722f00ff","value_hex":"0xff"}
        "#);

        assert_eq!(
            text(|out| write_pairs(out, Format::Table, &[], false, true)),
            "",
            "an empty scan should print no heading"
        );
    }

    #[test]
    fn ttl_and_cas_output_formats() {
        assert_eq!(text(|out| write_ttl(out, Format::Table, b"k", Some(7))), "7 s\n");
        assert_eq!(text(|out| write_ttl(out, Format::Plain, b"k", None)), "never expires\n");
        assert_eq!(
            text(|out| write_ttl(out, Format::Json, b"k", None)),
            "{\"key\":\"k\",\"ttl_seconds\":null}\n"
        );
        assert_eq!(
            text(|out| write_swap(out, false, Some(b"x"))),
            "{\"previous\":\"x\",\"swapped\":false}\n"
        );
        assert_eq!(
            text(|out| write_swap(out, true, None)),
            "{\"previous\":null,\"swapped\":true}\n"
        );
    }

    #[test]
    fn errors_include_key_but_not_value() {
        insta::assert_snapshot!(not_found(b"a\x00").to_text(Style::Plain), @r"
        error[TK4001]: key not found: a\x00
          cause  The key was never written, was deleted, or has expired.
          try    run `tinykv scan` to list keys
        ");
        insta::assert_snapshot!(cas_mismatch(b"k", Some(b"secret")).to_text(Style::Plain), @r"
        error[TK4002]: compare-and-swap failed for key k
          cause  The key's current value differs from the expected value.
          try    read the current value, and retry if the update still applies
        ");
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
        assert_eq!(args.scope.cf, Cf::Write);
        assert_eq!(prefix_range(args.range.prefix.unwrap().0), KeyRange::new("a", "b"));
        assert_eq!(prefix_range(Bytes::from_static(b"\xff")), KeyRange::new(&b"\xff"[..], ""));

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

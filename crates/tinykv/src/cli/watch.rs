//! `tinykv watch`: prints the changes to the keys with a prefix, one line per event.
//!
//! The command outlasts outages. It ends on Ctrl-C, when its output is closed, or on a final error.

use std::{
    future::pending,
    io::{self, Write as _},
    iter,
    os::fd::AsFd as _,
    time::Duration,
};

use clap::Args;
use client::{ResumeToken, Watch, WatchEvent, WatchOptions, WatchStart};
use serde_json::{Map, Value};
use tokio::{io::Interest, net::unix::pipe, time::sleep};
use types::{Code, Deadline, KeyMode, KeyRange};

use super::{
    CliError, Exit, Format, Global,
    connection::run_on,
    data::{Key, ScopeArgs, escape_value, parse_key},
    key_hints::Hints,
    key_mode::note,
    output::{self, escape, json_bytes},
};

/// The size at which a batch of lines is written. It is the capacity of a pipe.
const BATCH_BYTES: usize = 64 << 10;

/// How often a watch that names no kind of key checks for keys of the other kind.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Arguments for `tinykv watch`.
#[derive(Debug, Args)]
#[command(
    after_long_help = "For transactional keys, the command prints every version, in commit order. \
                       A key that expires gets a delete. For raw keys, the command can skip \
                       intermediate values and repeat values.\n\nA reset means: discard the keys \
                       in this range. The keys that still exist follow as puts."
)]
pub(super) struct WatchArgs {
    /// Prefix of the keys to watch: text with optional \x00 escapes, or hexadecimal with a 0x
    /// prefix. Pass an empty string for all keys.
    #[arg(value_parser = parse_key, required_unless_present = "prefix_option")]
    prefix: Option<Key>,
    /// The prefix, as an option instead of an argument.
    #[arg(long = "prefix", value_name = "KEY", value_parser = parse_key, conflicts_with = "prefix")]
    prefix_option: Option<Key>,
    /// Print the current keys first.
    #[arg(long, conflicts_with = "since")]
    snapshot: bool,
    /// Resume after a checkpoint, given as its token or as a timestamp. For raw keys, this option
    /// acts like --snapshot.
    #[arg(long, value_name = "TOKEN")]
    since: Option<ResumeToken>,
    /// Exit after catching up with the present.
    #[arg(long)]
    once: bool,
    /// Also print checkpoints. JSON output always includes them.
    #[arg(long)]
    checkpoints: bool,
    #[command(flatten)]
    scope: ScopeArgs,
}

/// Runs `tinykv watch PREFIX`.
pub(super) fn run(global: &Global, args: &WatchArgs) -> Result<(), CliError> {
    let mut printer = Printer { global, args, checkpoint: None };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result = run_on(&runtime, async {
        tokio::select! {
            result = printer.follow() => result,
            () = stdout_closed() => Err(CliError::silent(Exit::Ok)),
        }
    });
    // Do not wait for a write that is blocked on a full pipe.
    runtime.shutdown_background();

    let is_resumable = result.as_ref().err().is_none_or(|error| error.exit() == Exit::Interrupted);
    if let Some(token) = printer.checkpoint
        && is_resumable
        && global.output == Format::Table
    {
        note(global, &format!("to resume, pass --since {token}"));
    }
    result
}

impl WatchArgs {
    fn options(&self) -> WatchOptions {
        let prefix = self.prefix.as_ref().or(self.prefix_option.as_ref());
        let mut options = WatchOptions::prefix(&prefix.expect("clap should require a prefix").0);
        options.key_mode = self.scope.named_mode();
        options.start = match self.since {
            Some(token) => WatchStart::After(token),
            None if self.snapshot => WatchStart::Snapshot,
            None => WatchStart::Now,
        };
        options.cf = self.scope.cf();
        options.once = self.once;
        options
    }
}

struct Printer<'a> {
    global: &'a Global,
    args: &'a WatchArgs,
    /// The last checkpoint whose events have all been written, or else the start of the watch.
    checkpoint: Option<ResumeToken>,
}

impl Printer<'_> {
    async fn follow(&mut self) -> Result<(), CliError> {
        let client = self.args.scope.connect(self.global).await?;
        let mut watch = client.watch(self.args.options()).await.map_err(explain)?;
        let range = self.args.options().range;
        let hints = self.args.scope.hints(&client, watch.key_mode().unwrap_or(KeyMode::Txn));
        hints.check_range(range.clone()).await?;
        self.checkpoint = Some(watch.token());

        if self.global.output == Format::Table && !self.args.once {
            let keys = match watch.key_mode() {
                Some(KeyMode::Raw) => "raw keys",
                Some(KeyMode::Txn) => "transactional keys",
                None => "an empty cluster",
            };
            note(self.global, &format!("watching {keys}; press Ctrl-C to stop"));
        }

        tokio::select! {
            result = self.print_all(&mut watch) => result,
            error = until_keys_are_missed(&hints, range) => Err(error),
        }
    }

    async fn print_all(&mut self, watch: &mut Watch) -> Result<(), CliError> {
        loop {
            match watch.next().await {
                Ok(Some(event)) => self.print(event, watch).await?,
                Ok(None) => return Ok(()),
                Err(error) if error.is_retryable() && !self.args.once => {
                    output::warn(self.global, &format!("{error}; retrying"));
                }
                Err(error) => return Err(explain(error)),
            }
        }
    }

    /// Writes `first` and a batch of the events that are ready.
    async fn print(&mut self, first: WatchEvent, watch: &mut Watch) -> io::Result<()> {
        let mut text = String::new();
        for event in iter::once(first).chain(iter::from_fn(|| watch.try_next())) {
            text.extend(self.line(&event).map(|line| line + "\n"));
            if text.len() >= BATCH_BYTES {
                break;
            }
        }

        // Another thread writes, so that Ctrl-C also works while the pipe is full.
        tokio::task::spawn_blocking(move || io::stdout().write_all(text.as_bytes())).await??;
        self.checkpoint = Some(watch.token());
        Ok(())
    }

    fn line(&self, event: &WatchEvent) -> Option<String> {
        if self.global.output == Format::Json {
            return Some(to_json(event)?.to_string());
        }

        let (name, fields) = match event {
            WatchEvent::Put { key, value, expire_at_ms, .. } => {
                let mut fields = vec![escape(key), escape_value(value)];
                // Scripts rely on the value being the last field of plain output.
                if self.global.output == Format::Table
                    && let Some(deadline) =
                        expire_at_ms.and_then(|ms| Deadline::at_unix_ms(ms).ok())
                {
                    fields.push(format!("(expires {deadline})"));
                }
                ("put", fields)
            }
            WatchEvent::Delete { key, .. } => ("delete", vec![escape(key)]),
            WatchEvent::Reset(range) => ("reset", vec![escape(&range.start), escape(&range.end)]),
            WatchEvent::Checkpoint(token) if self.args.checkpoints => {
                ("checkpoint", vec![token.to_string()])
            }
            _ => return None,
        };
        Some(match self.global.output {
            Format::Plain => format!("{name}\t{}", fields.join("\t")),
            _ => format!("{name:<6}  {}", fields.join("  ")),
        })
    }
}

/// Converts an event. Timestamps are strings, because many JSON parsers round 64-bit numbers.
fn to_json(event: &WatchEvent) -> Option<Value> {
    let mut object = Map::new();
    let (name, ts) = match event {
        WatchEvent::Put { key, value, commit_ts, expire_at_ms, .. } => {
            json_bytes(&mut object, "key", key);
            json_bytes(&mut object, "value", value);
            object.extend(expire_at_ms.map(|ms| ("expire_at_ms".to_owned(), ms.into())));
            ("put", *commit_ts)
        }
        WatchEvent::Delete { key, commit_ts, .. } => {
            json_bytes(&mut object, "key", key);
            ("delete", *commit_ts)
        }
        WatchEvent::Reset(range) => {
            json_bytes(&mut object, "start", &range.start);
            json_bytes(&mut object, "end", &range.end);
            ("reset", None)
        }
        WatchEvent::Checkpoint(token) => {
            object.insert("token".to_owned(), token.to_string().into());
            ("checkpoint", Some(token.timestamp()))
        }
        _ => return None,
    };

    object.insert("event".to_owned(), name.into());
    object.extend(ts.map(|ts| ("ts".to_owned(), ts.to_string().into())));
    Some(object.into())
}

/// Waits until `range` has a key of the other kind, which the watch would miss.
async fn until_keys_are_missed(hints: &Hints<'_>, range: KeyRange) -> CliError {
    loop {
        sleep(CHECK_INTERVAL).await;
        // The watch itself reports an outage.
        if let Err(error) = hints.check_range(range.clone()).await
            && error.code() == Some(Code::KeyModeConflict)
        {
            return error;
        }
    }
}

/// Waits until the reader closes the pipe, so that an idle `tinykv watch | head` ends.
async fn stdout_closed() {
    let closed = async {
        // The checked constructor would make the writes to stdout non-blocking.
        let stdout = io::stdout().as_fd().try_clone_to_owned()?;
        pipe::Sender::from_owned_fd_unchecked(stdout)?.ready(Interest::ERROR).await
    };
    // A regular file cannot be polled, and has no reader that could close it.
    if closed.await.is_err() {
        pending::<()>().await;
    }
}

fn explain(error: client::Error) -> CliError {
    if error.code() != Code::BelowSafePoint {
        return error.into();
    }
    CliError::from(error)
        .with_remedy("start again with --snapshot; raise gc.life-time to allow longer pauses")
}

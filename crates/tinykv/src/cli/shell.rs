//! `tinykv shell`: runs data and cluster commands interactively, or as a script from standard
//! input.
//!
//! On a terminal, the shell provides line editing, history (`$XDG_STATE_HOME/tinykv/history`) and
//! completion. After an error, the shell returns to the prompt. Ctrl-C cancels the running command.
//!
//! If standard input is a pipe or a file, the lines run as a script, without prompts or timings.
//! Results go to stdout. The first error stops the script and determines the exit code. With
//! `--keep-going`, the script continues, and still exits with the code of the first error.
//!
//! After `begin`, all data commands run in one transaction until `commit` or `rollback`. Outside a
//! transaction, each command on transactional data commits automatically. The shell fails if it
//! exits with uncommitted writes, and a script cannot commit after one of its writes has failed.
//!
//! `shell/parse.rs` parses the commands. `data.rs` executes the data commands, for both the shell
//! and the command line.

mod parse;

use std::{
    io::{self, IsTerminal as _, Write as _},
    path::PathBuf,
    time::Duration,
};

use bytes::Bytes;
use clap::Args;
use client::{Client, Transaction, TxnClient};
use encoding_rs_io::DecodeReaderBytesBuilder;
use runtime::{Clock, real::RealClock};
use rustyline::{
    Config, Context, Editor, Helper, completion::Completer, error::ReadlineError,
    highlight::Highlighter, hint::Hinter, history::FileHistory, validate::Validator,
};
use types::{Code, KeyMode};

use self::parse::{Command, TxnKind};
use super::{
    CliError, Exit, Format, Global,
    connection::run_on,
    data::{self, Op, ScopeArgs},
    key_hints::{Hints, unsupported_on_tikv},
    key_mode::PinNotice,
    output::{self, count, escape},
    regions::{region_json, region_text},
    status,
};

/// The default limit of a scan whose output goes to a terminal.
const TERMINAL_SCAN_LIMIT: usize = 100;

/// Arguments for `tinykv shell`.
#[derive(Debug, Args)]
pub(super) struct ShellArgs {
    /// When running a script, continue after an error instead of exiting. A transaction with a
    /// failed write is rolled back at its commit.
    #[arg(long)]
    keep_going: bool,
    #[command(flatten)]
    scope: ScopeArgs,
}

/// Runs `tinykv shell`.
pub(super) fn run(global: &Global, args: ShellArgs) -> Result<(), CliError> {
    // Use a worker thread, so that connections stay alive while the main thread waits for input.
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let (client, mode, pin_notice) = run_on(&runtime, async {
        let client = args.scope.connect(global).await?;
        let mode = args.scope.mode(&client).await?;
        let pin_notice = PinNotice::new(&client).await?;
        Ok((client, mode, pin_notice))
    })?;

    let is_interactive = io::stdin().is_terminal();
    let mut repl = Repl {
        txns: client.txn(),
        txn: None,
        client,
        runtime,
        global: global.clone(),
        pin_notice,
        scope: args.scope,
        mode,
        is_interactive,
        timing_enabled: is_interactive,
        clock: RealClock::new(),
    };

    let result = if is_interactive {
        repl.run_interactive()
    } else {
        let script =
            DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(io::stdin());
        repl.run_script(io::BufReader::new(script), args.keep_going)
    };

    let has_lost_writes = repl.txn.take().is_some_and(|open| open.has_writes);
    let result = match result {
        Ok(()) if has_lost_writes => Err(uncommitted_error()),
        // With `--keep-going`, the first error has been reported, and determines the exit code.
        Err(error) if has_lost_writes && error.code().is_none() => match error.exit() {
            Exit::Interrupted => Err(error),
            _ => Err(error.and(uncommitted_error())),
        },
        result => result,
    };

    // An interrupted commit may also still hold locks.
    result.and(repl.wait(async {
        repl.txns.idle().await;
        Ok(())
    }))
}

fn uncommitted_error() -> CliError {
    CliError::usage("the shell ended inside a transaction, so its writes were rolled back")
        .with_cause("A transaction stores its writes only when it commits.")
        .with_remedy("end the transaction with commit or rollback")
}

/// Whether the shell should read another line or exit.
#[derive(PartialEq, Eq)]
enum Next {
    Line,
    Quit,
}

/// The transaction between `begin` and its end.
struct OpenTxn {
    txn: Transaction,
    has_writes: bool,
    /// The first line of a script whose write has failed.
    failed_line: Option<usize>,
}

struct Repl {
    client: Client,
    txns: TxnClient,
    txn: Option<OpenTxn>,
    runtime: tokio::runtime::Runtime,
    global: Global,
    pin_notice: PinNotice,
    scope: ScopeArgs,
    mode: KeyMode,
    is_interactive: bool,
    timing_enabled: bool,
    clock: RealClock,
}

impl Repl {
    /// Reads and executes commands from the terminal until the user quits.
    fn run_interactive(&mut self) -> Result<(), CliError> {
        let endpoints = self.global.endpoints().join(",");
        let mode = self.mode.short_name();
        eprintln!(
            "connected to {endpoints} · cluster {} · mode {mode} · help: \\?",
            self.client.cluster_id()
        );

        let config = Config::builder().history_ignore_space(true).build();
        let terminal_failed = |error: ReadlineError| CliError::from(io::Error::other(error));
        let mut editor =
            Editor::<ShellCompleter, FileHistory>::with_config(config).map_err(terminal_failed)?;
        editor.set_helper(Some(ShellCompleter));
        let history = history_file();
        if let Some(path) = &history {
            // History is optional, so ignore errors.
            let _ = path.parent().map(std::fs::create_dir_all);
            let _ = editor.load_history(path);
        }

        loop {
            let prompt = match &self.txn {
                Some(_) => "txn*> ".to_owned(),
                None => format!("{}> ", self.mode.short_name()),
            };
            let line = match editor.readline(&prompt) {
                Ok(line) => line,
                Err(ReadlineError::Interrupted) => continue,
                Err(ReadlineError::Eof) => break,
                Err(error) => return Err(terminal_failed(error)),
            };

            let _ = editor.add_history_entry(&line);
            match self.execute(&line) {
                Ok(Next::Line) => {}
                Ok(Next::Quit) => break,
                Err(error) if error.exit() == Exit::Interrupted => {
                    eprintln!("interrupted; an in-flight write may still be applied")
                }
                Err(error) => {
                    let _ = error.report(&self.global);
                }
            }
        }

        if let Some(path) = &history {
            let _ = editor.save_history(path);
        }
        Ok(())
    }

    /// Executes a script line by line.
    fn run_script(&mut self, script: impl io::BufRead, keep_going: bool) -> Result<(), CliError> {
        let mut first_exit = None;
        let mut is_output_closed = false;
        for (number, line) in (1..).zip(script.lines()) {
            let line = line?;
            let at = format!("line {number}");
            if is_output_closed && !matches!(parse::parse(&line), Ok(None | Some(Command::Quit))) {
                return Err(CliError::new(Code::DiskIo, "the rest of the script did not run")
                    .with_cause("The reader of standard output has closed the pipe.")
                    .with_remedy("read all output, or redirect it to a file")
                    .at(&at));
            }

            let error = match self.execute(&line) {
                Ok(Next::Line) => continue,
                Ok(Next::Quit) => break,
                Err(error) if error.exit() == Exit::Ok => {
                    is_output_closed = true;
                    continue;
                }
                Err(error) => error.at(&at),
            };

            // After a failed `begin`, each of the following writes would commit by itself.
            let has_no_txn = self.txn.is_none() && parse::is_begin(&line);
            if !keep_going || has_no_txn || error.exit() == Exit::Interrupted {
                return Err(error);
            }
            if let Some(open) = &mut self.txn
                && parse::is_write(&line)
            {
                open.failed_line.get_or_insert(number);
            }
            let _ = error.report(&self.global);
            first_exit.get_or_insert(error.exit());
        }
        first_exit.map_or(Ok(()), |exit| Err(CliError::silent(exit)))
    }

    fn execute(&mut self, line: &str) -> Result<Next, CliError> {
        let syntax_error =
            |message| CliError::usage(message).with_cause("The line is not a valid shell command.");
        let command = parse::parse(line).map_err(|message| {
            syntax_error(message).with_remedy("type \\? to list the commands")
        })?;

        let format = self.global.output;
        match command {
            None => {}
            Some(Command::Quit) => return Ok(Next::Quit),
            Some(Command::Help) => eprint!("{}", parse::HELP),
            Some(Command::Out(format)) => self.global.output = format,
            Some(Command::Time(enabled)) => {
                self.timing_enabled = enabled.unwrap_or(!self.timing_enabled);
                self.note(if self.timing_enabled { "timing is on" } else { "timing is off" });
            }
            Some(Command::Raw) => self.switch_mode(KeyMode::Raw)?,
            Some(Command::Txn) => self.switch_mode(KeyMode::Txn)?,
            Some(Command::Begin(kind)) => self.begin(kind)?,
            Some(Command::Commit) => self.commit()?,
            Some(Command::Rollback) => self.rollback()?,
            Some(Command::Data(mut op)) => {
                if let Op::Scan { limit: limit @ None, .. } = &mut op
                    && self.is_interactive
                    && io::stdout().is_terminal()
                {
                    *limit = Some(TERMINAL_SCAN_LIMIT);
                }
                self.perform(&op)?
            }
            Some(Command::Status) => {
                let status = self.wait(status::gather(&self.global, &self.client))?;
                let text = match format {
                    Format::Json => status.to_json(),
                    Format::Table | Format::Plain => status.to_text(self.global.color.stdout()),
                };
                io::stdout().lock().write_all(text.as_bytes())?;
            }
            Some(Command::Region(key)) => self.show_region(key)?,
        }
        Ok(Next::Line)
    }

    fn switch_mode(&mut self, mode: KeyMode) -> Result<(), CliError> {
        if mode == KeyMode::Raw && self.txn.is_some() {
            return Err(CliError::usage("cannot use raw keys in a transaction")
                .with_cause("All commands of a transaction use transactional keys.")
                .with_remedy("end the transaction with commit or rollback first"));
        }
        self.check_mode(mode)?;
        self.mode = mode;
        self.scope.raw = mode == KeyMode::Raw;
        self.scope.txn = mode == KeyMode::Txn;
        Ok(())
    }

    /// Fails if the session must not use keys of the kind `mode`.
    fn check_mode(&self, mode: KeyMode) -> Result<(), CliError> {
        // TiKV has no guard against mixing the two kinds.
        if self.client.is_tikv() && mode != self.mode {
            return Err(unsupported_on_tikv("switch between raw and transactional keys"));
        }
        self.scope.check_cf(&self.client, mode)
    }

    fn begin(&mut self, kind: TxnKind) -> Result<(), CliError> {
        if self.txn.is_some() {
            return Err(CliError::usage("a transaction is already in progress")
                .with_cause("The shell supports only one open transaction at a time.")
                .with_remedy("end the transaction with commit or rollback first"));
        }
        self.check_mode(KeyMode::Txn)?;
        let txn = self.wait(async {
            Ok(match kind {
                TxnKind::Optimistic => self.txns.begin_optimistic().await?,
                TxnKind::Pessimistic => self.txns.begin_pessimistic().await?,
                TxnKind::Serializable => self.txns.begin().await?,
            })
        })?;
        if self.is_interactive {
            self.note(&format!("started transaction {}", txn.start_ts()));
        }
        self.txn = Some(OpenTxn { txn, has_writes: false, failed_line: None });
        Ok(())
    }

    /// Commits the open transaction. The transaction is closed even if the commit fails.
    fn commit(&mut self) -> Result<(), CliError> {
        if let Some(line) = self.txn.as_ref().and_then(|open| open.failed_line) {
            self.rollback()?;
            let message =
                format!("the transaction was rolled back, because its write on line {line} failed");
            return Err(CliError::new(Code::TxnAborted, message)
                .with_cause("A script commits either all writes of a transaction or none.")
                .with_remedy("fix the first error, and run the transaction again"));
        }

        let txn = self.take_txn("commit")?;
        let commit_ts = self.wait(async { Ok(data::txn::commit(txn, &self.txns).await?) });
        self.follow_pin()?;
        let commit_ts = commit_ts?;

        if self.is_interactive {
            self.note(&match commit_ts {
                Some(ts) => format!("committed at {ts}"),
                None => "nothing to commit".to_owned(),
            });
        }
        if let Some(commit_ts) = commit_ts {
            data::write_commit(&mut io::stdout().lock(), self.global.output, commit_ts)?;
        }
        Ok(())
    }

    fn rollback(&mut self) -> Result<(), CliError> {
        let txn = self.take_txn("rollback")?;
        self.wait(async {
            txn.rollback();
            self.txns.idle().await;
            Ok(())
        })
    }

    fn take_txn(&mut self, command: &str) -> Result<Transaction, CliError> {
        self.txn.take().map(|open| open.txn).ok_or_else(|| {
            CliError::usage(format!("cannot {command}: no transaction is in progress"))
                .with_cause("No transaction was started, or it has already ended.")
                .with_remedy("start a transaction with begin")
        })
    }

    fn perform(&mut self, op: &Op) -> Result<(), CliError> {
        let started = self.clock.monotonic();
        let mut out = io::BufWriter::new(io::stdout().lock());
        let format = self.global.output;

        let Repl { client, scope, mode, txns, txn, runtime, .. } = self;
        let result = match txn {
            Some(open) => run_on(runtime, async {
                let result = data::txn::perform(op, &mut open.txn, txns, format, &mut out).await;
                open.has_writes |= op.is_write() && result.is_ok();
                Hints { client, mode: KeyMode::Txn, is_deliberate: true }.explain(op, result).await
            }),
            None => run_on(runtime, scope.autocommit(client, *mode, op, format, &mut out)),
        };
        if op.is_write() {
            self.follow_pin()?;
        }

        let pairs = result?;
        out.flush()?;
        drop(out);

        if self.timing_enabled {
            self.note(&summary_line(op, pairs, self.clock.monotonic() - started));
        } else if self.is_interactive && reached_limit(op, pairs) {
            self.note("there may be more keys; use scan … limit N");
        }
        Ok(())
    }

    /// Switches to the key mode that a write has just pinned, because the other mode now fails.
    fn follow_pin(&mut self) -> Result<(), CliError> {
        let check = async { Ok(self.pin_notice.check(&self.global, &self.client).await) };
        if let Some(mode) = run_on(&self.runtime, check)? {
            self.mode = mode;
        }
        Ok(())
    }

    fn show_region(&self, key: Bytes) -> Result<(), CliError> {
        let layout = match (&self.txn, self.mode) {
            (None, KeyMode::Raw) => self.client.layout(),
            (Some(_), _) | (None, KeyMode::Txn) => self.client.txn_layout(),
        };
        let region = self.wait(async { Ok(self.client.region_of(layout, key.clone()).await?) })?;
        let info = region.ok_or_else(|| {
            CliError::new(Code::RegionNotFound, format!("no region found for key {}", escape(&key)))
        })?;
        let text = match self.global.output {
            Format::Json => region_json(&info),
            Format::Table | Format::Plain => region_text(&info, layout),
        };
        Ok(writeln!(io::stdout().lock(), "{text}")?)
    }

    fn wait<T>(&self, work: impl Future<Output = Result<T, CliError>>) -> Result<T, CliError> {
        run_on(&self.runtime, work)
    }

    /// Prints an informational message to stderr.
    fn note(&self, text: &str) {
        eprintln!("{}", self.global.color.stderr().label(text));
    }
}

/// Formats the summary line that follows a data command, including its latency.
fn summary_line(op: &Op, pairs: usize, elapsed: Duration) -> String {
    let elapsed = output::duration(elapsed);
    match op {
        Op::Get { .. } | Op::Count { .. } | Op::Ttl { .. } | Op::Add { .. } => {
            format!("({elapsed})")
        }
        Op::Put { .. }
        | Op::Delete { .. }
        | Op::DeleteRange { .. }
        | Op::Cas { .. }
        | Op::WriteIfVersion { .. }
        | Op::Expire { .. } => format!("ok ({elapsed})"),
        Op::Scan { .. } if reached_limit(op, pairs) => {
            format!(
                "{} ({elapsed}); there may be more keys, use scan … limit N",
                count(pairs, "key")
            )
        }
        Op::Scan { .. } => format!("{} ({elapsed})", count(pairs, "key")),
    }
}

/// Returns whether `op` is a scan that stopped at its limit.
fn reached_limit(op: &Op, pairs: usize) -> bool {
    matches!(op, Op::Scan { limit: Some(limit), .. } if *limit == pairs && pairs > 0)
}

/// Returns the path of the history file, following the XDG base directory specification.
fn history_file() -> Option<PathBuf> {
    let absolute =
        |name| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let state =
        absolute("XDG_STATE_HOME").or_else(|| Some(absolute("HOME")?.join(".local/state")))?;
    Some(state.join("tinykv/history"))
}

/// Tab completion for command names and their keyword arguments.
struct ShellCompleter;

impl Helper for ShellCompleter {}
impl Highlighter for ShellCompleter {}
impl Validator for ShellCompleter {}

impl Hinter for ShellCompleter {
    type Hint = String;
}

impl Completer for ShellCompleter {
    type Candidate = String;

    fn complete(
        &self,
        line: &str,
        pos: usize,
        _: &Context<'_>,
    ) -> rustyline::Result<(usize, Vec<String>)> {
        Ok(complete(&line[..pos]))
    }
}

/// Returns the start offset of the last word in `line`, and the possible completions of that word.
fn complete(line: &str) -> (usize, Vec<String>) {
    let candidates: &[&str] = match line.trim_start().split_once(char::is_whitespace) {
        None => &parse::WORDS,
        Some(("\\out", _)) => &["table", "json", "plain"],
        Some(("\\time", _)) => &["on", "off"],
        Some(("begin", _)) => &["optimistic", "pessimistic", "serializable"],
        Some(("scan", _)) => &["limit", "prefix", "reverse", "keys", "versions"],
        Some(_) => &[],
    };

    let start = line.rfind(char::is_whitespace).map_or(0, |at| at + 1);
    let word = &line[start..];
    let matches = candidates.iter().filter(|candidate| candidate.starts_with(word));
    (start, matches.map(ToString::to_string).collect())
}

#[cfg(test)]
mod tests {
    use types::KeyRange;

    use super::*;

    #[test]
    fn summary_includes_latency() {
        let elapsed = Duration::from_micros(1900);
        let key = Bytes::from("a");
        let scan = Op::Scan {
            range: KeyRange::all(),
            limit: Some(3),
            direction: client::Direction::Forward,
            keys_only: false,
            read: data::ReadArgs::default(),
        };

        assert_eq!(
            summary_line(&Op::Put { key: key.clone(), value: key.clone(), ttl: None }, 1, elapsed),
            "ok (1.9 ms)"
        );
        assert_eq!(summary_line(&Op::Ttl { key }, 1, elapsed), "(1.9 ms)");
        assert_eq!(summary_line(&scan, 1, elapsed), "1 key (1.9 ms)");
        assert_eq!(
            summary_line(&scan, 3, elapsed),
            "3 keys (1.9 ms); there may be more keys, use scan … limit N"
        );
    }

    #[test]
    fn completes_commands_and_options() {
        let all = |line: &str| complete(line).1.join(" ");
        assert_eq!(all("s"), "scan");
        assert_eq!(all("\\r"), "\\region \\raw");
        assert_eq!(all("begin p"), "pessimistic");
        assert_eq!(complete("\\out j"), (5, vec!["json".to_owned()]));
        assert_eq!(all("scan a li"), "limit");
        assert_eq!(all("get g"), "");
    }
}

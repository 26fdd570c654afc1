//! The protocol of `tinykv dev --faults`, through which tests in other languages call
//! [`Faults`](crate::Faults). docs/clients/testing.md describes the commands.
//!
//! Commands arrive on stdin and responses leave on stdout, one JSON object per line and in order.
//! Only the process that holds these pipes can inject faults, so the protocol needs no
//! authentication.

use std::{
    io::{self, BufRead, Read as _, Write as _},
    os::unix::process::parent_id,
    time::Duration,
};

use encoding_rs_io::DecodeReaderBytesBuilder;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::{sync::mpsc, task::spawn_blocking};
use types::{Code, parse};

use crate::{Cluster, Error, Key, Node, Result, cli::CliError};

/// The maximum length of a command. The largest key takes 32 KiB if every byte is escaped.
const LINE_BYTES_MAX: u64 = 64 << 10;

/// The interval between checks that the parent process is alive.
const PARENT_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// A command, without the fields `id` and `timeout` that every command may have.
#[derive(Debug, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case", deny_unknown_fields)]
enum Command {
    Crash { node: String },
    CrashZone { zone: String },
    Restart { node: String },
    Pause { node: String },
    Resume { node: String },
    Partition { left: Vec<String>, right: Vec<String> },
    Isolate { node: String },
    Heal {},
    Recover {},
    TransferLeader { key: String, mode: Option<Mode>, keyspace: Option<String>, node: String },
    TransferSchedulerLeader { node: String },
    Split { key: String, mode: Option<Mode>, keyspace: Option<String> },
    RegionOf { key: String, mode: Option<Mode>, keyspace: Option<String> },
    SchedulerLeader {},
    WaitForReplication {},
    Nodes {},
    NodeInfo { node: String },
    ZoneStores { zone: String },
}

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Mode {
    Raw,
    Txn,
}

/// Executes the commands on stdin until stdin or stdout is closed.
pub(super) async fn serve(cluster: &Cluster) -> Result<(), CliError> {
    let (sender, mut lines) = mpsc::channel(1);
    // The thread is never joined, because a read from stdin cannot be cancelled.
    runtime::task::spawn("stdin", move || {
        if let Err(error) = forward_stdin(&sender) {
            tracing::warn!(%error, "cannot read fault commands from stdin");
        }
    })?;

    while let Some(line) = lines.recv().await {
        if line.as_ref().is_ok_and(|line| line.trim_ascii().is_empty()) {
            continue;
        }
        let response = respond(cluster, line).await;
        let written = spawn_blocking(move || writeln!(io::stdout().lock(), "{response}")).await;
        if let Err(error) = written.map_err(io::Error::from).flatten() {
            // A closed pipe is the normal way for the parent to leave.
            if error.kind() != io::ErrorKind::BrokenPipe {
                tracing::warn!(%error, "cannot write the response to a fault command");
            }
            break;
        }
    }
    Ok(())
}

/// Resolves when the parent process has exited. The end of stdin does not always reveal the exit,
/// because a process that the parent has forked may hold the pipe open.
pub(super) fn parent_exit() -> impl Future<Output = ()> {
    let parent = parent_id();
    async move {
        while parent_id() == parent {
            tokio::time::sleep(PARENT_CHECK_INTERVAL).await;
        }
    }
}

/// Sends each line of stdin to `lines`, until stdin or the channel is closed.
fn forward_stdin(lines: &mpsc::Sender<Result<Vec<u8>>>) -> io::Result<()> {
    let stdin =
        DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(io::stdin());
    let mut stdin = io::BufReader::new(stdin);
    while let Some(line) = read_line(&mut stdin)? {
        if lines.blocking_send(line).is_err() {
            break;
        }
    }
    Ok(())
}

/// Reads the next line, or returns `None` at the end of the input. A line that is too long is
/// skipped and yields an error.
fn read_line(input: &mut impl BufRead) -> io::Result<Option<Result<Vec<u8>>>> {
    let mut line = Vec::new();
    let length = input.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut line)?;
    if length as u64 == LINE_BYTES_MAX && !line.ends_with(b"\n") {
        input.skip_until(b'\n')?;
        return Ok(Some(Err(invalid(format!("the line is longer than {LINE_BYTES_MAX} bytes")))));
    }
    Ok((length != 0).then_some(Ok(line)))
}

async fn respond(cluster: &Cluster, line: Result<Vec<u8>>) -> Value {
    let mut id = Value::Null;
    let result = async {
        let mut fields: serde_json::Map<String, Value> =
            serde_json::from_slice(&line?).map_err(invalid)?;
        id = fields.remove("id").unwrap_or_default();
        let timeout = fields.remove("timeout").as_ref().map(parse_timeout).transpose()?;
        execute(cluster, serde_json::from_value(fields.into()).map_err(invalid)?, timeout).await
    };

    match result.await {
        Ok(result) => json!({ "id": id, "result": result }),
        Err(error) => {
            let error = json!({ "code": error.code().to_string(), "message": error.to_string() });
            json!({ "id": id, "error": error })
        }
    }
}

async fn execute(cluster: &Cluster, command: Command, timeout: Option<Duration>) -> Result<Value> {
    let faults = cluster.faults();
    let faults = timeout.map_or_else(|| faults.clone(), |timeout| faults.with_timeout(timeout));
    let nodes =
        |names: &[String]| names.iter().map(|name| name.parse()).collect::<Result<Vec<_>>>();
    let names = |nodes: &[Node]| nodes.iter().map(Node::to_string).collect::<Value>();

    match command {
        Command::Crash { node } => faults.crash(node.parse()?).await?,
        Command::CrashZone { zone } => faults.crash_zone(&zone).await?,
        Command::Restart { node } => faults.restart(node.parse()?).await?,
        Command::Pause { node } => faults.pause(node.parse()?).await?,
        Command::Resume { node } => faults.resume(node.parse()?).await?,
        Command::Partition { left, right } => {
            faults.partition(nodes(&left)?, nodes(&right)?).await?
        }
        Command::Isolate { node } => faults.isolate(node.parse()?).await?,
        Command::Heal {} => faults.heal().await?,
        Command::Recover {} => faults.recover().await?,
        Command::TransferLeader { key, mode, keyspace, node } => {
            faults.transfer_leader(parse_key(&key, mode, keyspace)?, node.parse()?).await?
        }
        Command::TransferSchedulerLeader { node } => {
            faults.transfer_scheduler_leader(node.parse()?).await?
        }
        Command::Split { key, mode, keyspace } => {
            faults.split(parse_key(&key, mode, keyspace)?).await?
        }
        Command::WaitForReplication {} => faults.wait_for_replication().await?,
        Command::RegionOf { key, mode, keyspace } => {
            let region = faults.region_of(parse_key(&key, mode, keyspace)?).await?;
            let leader = region.leader.to_string();
            let replicas = names(&region.replicas);
            return Ok(json!({ "id": region.id, "leader": leader, "replicas": replicas }));
        }
        Command::SchedulerLeader {} => {
            return Ok(faults.scheduler_leader().await?.to_string().into());
        }
        Command::Nodes {} => return Ok(names(&cluster.nodes())),
        Command::ZoneStores { zone } => return Ok(names(&cluster.zone_stores(&zone)?)),
        Command::NodeInfo { node } => {
            let info = cluster.node_info(node.parse()?)?;
            let state = info.state.to_string();
            return Ok(json!({ "id": info.id, "address": info.address, "state": state }));
        }
    }
    Ok(Value::Null)
}

fn parse_key(text: &str, mode: Option<Mode>, keyspace: Option<String>) -> Result<Key> {
    let bytes =
        if text.is_empty() { Vec::new() } else { parse::bytes::key(text).map_err(invalid)? };
    let key = match mode {
        None => Key::from(bytes),
        Some(Mode::Raw) => Key::raw(bytes),
        Some(Mode::Txn) => Key::txn(bytes),
    };
    Ok(match keyspace {
        Some(name) => key.in_keyspace(name),
        None => key,
    })
}

fn parse_timeout(seconds: &Value) -> Result<Duration> {
    let timeout = seconds.as_f64().and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    timeout.ok_or_else(|| invalid(format!("the timeout {seconds} is not a number of seconds")))
}

fn invalid(reason: impl std::fmt::Display) -> Error {
    Error::new(Code::InvalidRequest, format!("invalid command: {reason}"))
}

//! The echo server as a target. The server runs as a child process of this binary and is accessed
//! exactly like a store.

use std::{
    io::{BufRead, BufReader},
    os::unix::process::CommandExt,
    process::{Child, Command, Stdio},
    rc::Rc,
};

use super::{Servers, routes::Routes, snapshot::SnapshotReads, tikv::TikvTarget};
use crate::{error::Error, generator::keys::Dataset};

const PROGRAM: &str = "the echo server";

/// An echo server process that is killed on drop.
#[derive(Debug)]
struct EchoProcess(Child);

impl Drop for EchoProcess {
    fn drop(&mut self) {
        // Ignore errors, since the process may already have exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts an echo server with `workers` threads (one per CPU if `None`) and opens it as a target.
/// Gets are snapshot reads if `reads` is given, and raw reads otherwise.
pub(crate) fn open(
    dataset: Dataset,
    connections: usize,
    batch: Option<usize>,
    workers: Option<usize>,
    reads: Option<SnapshotReads>,
) -> Result<TikvTarget, Error> {
    let failed = |reason: String| Error::Program { program: PROGRAM, reason };
    let program = std::env::current_exe().map_err(|error| failed(error.to_string()))?;
    let mut command = Command::new(program);
    command
        .args(["bench", "echo-server", "--listen", "127.0.0.1:0", "--until-stdin-ends"])
        .args(["--value-size", &dataset.value_bytes().to_string()])
        .process_group(0)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped());
    if let Some(workers) = workers {
        command.args(["--workers", &workers.to_string()]);
    }

    let mut process = EchoProcess(command.spawn().map_err(|error| failed(error.to_string()))?);
    let stdout = process.0.stdout.take().expect("child stdout should be piped");
    let mut address = String::new();
    // The read does not block for long, because the server either prints its address immediately or
    // exits and closes the pipe.
    BufReader::new(stdout).read_line(&mut address).map_err(|error| failed(error.to_string()))?;
    let address = address.trim().to_owned();
    if address.is_empty() {
        return Err(failed("process exited without printing its address".to_owned()));
    }

    let servers = Servers { pids: vec![process.0.id()], ..Servers::default() };
    let target = target(address, servers, dataset, connections, batch, reads)?;
    Ok(target.owning(Box::new(process)))
}

/// Returns a target for an echo server that is already listening on `address`.
pub(crate) fn target(
    address: String,
    servers: Servers,
    dataset: Dataset,
    connections: usize,
    batch: Option<usize>,
    reads: Option<SnapshotReads>,
) -> Result<TikvTarget, Error> {
    let routes = Routes::fixed(address, connections)?;
    let dataset = Rc::new(dataset.with_fixed_value());
    Ok(TikvTarget::new("echo", routes, servers, dataset, connections, batch, reads))
}

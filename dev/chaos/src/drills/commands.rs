//! Runs the operator's commands, and notes their rejections and warnings.
//!
//! Commands run in the drill's directory. Each has a numbered log there with its command line and
//! its output.

use std::{fmt, fs, path::PathBuf, time::Duration};

use anyhow::{Context, bail, ensure};
use testkit::{command::tinykv_command, process::Process};
use tokio::time::{Instant, sleep};

use super::{Options, TIMEOUT, site::Site};

/// The interval between checks for a command's exit.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The exit codes of an internal error and of a panic, which never count as a rejection.
const EXIT_BUGS: [i32; 2] = [70, 101];

/// The output of a command that exited with an error.
#[derive(Debug)]
pub(super) struct Rejected(pub String);

impl fmt::Display for Rejected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the command failed: {}", self.0)
    }
}

pub(super) struct Commands {
    options: Options,
    count: usize,
    /// Whether a successful command has printed a warning.
    pub has_warned: bool,
}

/// A running command. Dropping it kills the process.
pub(super) struct Job {
    process: Process,
    log: PathBuf,
}

impl Job {
    pub(super) async fn has_exited(&mut self) -> anyhow::Result<bool> {
        Ok(self.process.wait_exit(Duration::ZERO).await?.is_some())
    }

    pub(super) fn output(&self) -> anyhow::Result<String> {
        fs::read_to_string(&self.log).with_context(|| format!("cannot read {:?}", self.log))
    }
}

impl Commands {
    pub(super) fn new(options: &Options) -> Commands {
        Commands { options: options.clone(), count: 0, has_warned: false }
    }

    /// Starts the command `line` against `site`.
    pub(super) fn spawn(&mut self, site: &Site, line: &str) -> anyhow::Result<Job> {
        let Options { binary, dir, .. } = &self.options;
        let line = format!("{line} --timeout 30s --endpoints {}", site.cluster.endpoints());
        self.count += 1;
        let log = dir.join(format!("command-{:03}.log", self.count));
        fs::write(&log, format!("$ tinykv {line}\n"))?;

        let mut command = tinykv_command(binary);
        command.current_dir(dir).args(line.split(' '));
        let process = Process::spawn(command, log.with_extension("ready"), log.clone())?;
        Ok(Job { process, log })
    }

    /// Runs the command `line` against `site`. Fails with [`Rejected`] if the command does.
    pub(super) async fn run(&mut self, site: &Site, line: &str) -> anyhow::Result<()> {
        let job = self.spawn(site, line)?;
        self.finish(job, 0).await
    }

    /// Stops `job` with SIGTERM. Its earlier warnings do not count, because the operator who stops
    /// a service does not see them.
    pub(super) async fn stop(&mut self, job: Job) -> anyhow::Result<()> {
        let earlier_bytes = job.output()?.len();
        job.process.terminate()?;
        self.finish(job, earlier_bytes).await
    }

    async fn finish(&mut self, mut job: Job, earlier_bytes: usize) -> anyhow::Result<()> {
        let started = Instant::now();
        let status = loop {
            if let Some(status) = job.process.wait_exit(Duration::ZERO).await? {
                break status;
            }
            ensure!(started.elapsed() < TIMEOUT, "the command timed out: {}", job.output()?);
            sleep(POLL_INTERVAL).await;
        };

        let output = job.output()?;
        match status.code() {
            Some(0) => {}
            Some(code) if !EXIT_BUGS.contains(&code) => bail!(Rejected(output)),
            _ => bail!("the command ended with {status}: {output}"),
        }
        self.has_warned |= output[earlier_bytes..].contains("warning:");
        Ok(())
    }
}

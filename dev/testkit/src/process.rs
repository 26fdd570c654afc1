//! Manages a tinykv process: spawning, waiting for readiness, and signalling.
//!
//! Output is appended to a log file outside the data directory. The log survives restarts, so that
//! error messages can include the end of the log.
//!
//! Dropping a [`Process`] kills and reaps it.

use std::{
    fs::{self, File, OpenOptions},
    io,
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    time::Duration,
};

use anyhow::{Context, bail};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use tokio::time::{Instant, sleep};

/// A running tinykv process.
#[derive(Debug)]
pub struct Process {
    child: Child,
    ready_file: PathBuf,
    log: PathBuf,
    started: Instant,
}

/// The polling interval for the ready file and the process state.
const POLL: Duration = Duration::from_millis(5);

/// The number of bytes from the end of the log to include in an error.
const LOG_TAIL_BYTES: usize = 4096;

impl Process {
    /// Spawns `command` and appends its output to `log`. The process is expected to write
    /// `ready_file`.
    ///
    /// # Errors
    /// Returns an error if a stale ready file cannot be removed, the log cannot be opened, or the
    /// binary cannot be executed.
    pub fn spawn(
        mut command: Command,
        ready_file: PathBuf,
        log: PathBuf,
    ) -> anyhow::Result<Process> {
        match fs::remove_file(&ready_file) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error.into()),
            _ => {}
        }
        let output: File = OpenOptions::new().create(true).append(true).open(&log)?;
        command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
        let program = command.get_program().to_owned();
        let child =
            command.spawn().with_context(|| format!("cannot start {}", program.display()))?;
        Ok(Process { child, ready_file, log, started: Instant::now() })
    }

    /// Returns the process ID.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Waits until the process is ready. Returns the time since the process was spawned.
    ///
    /// # Errors
    /// Returns an error with the log tail if the process exits or is not ready in time. A timeout
    /// is an [`io::Error`] of the kind `TimedOut`.
    pub async fn ready(&mut self, limit: Duration) -> anyhow::Result<Duration> {
        loop {
            // tinykv renames the ready file into place.
            if self.ready_file.exists() {
                return Ok(self.started.elapsed());
            }
            if let Some(status) = self.child.try_wait()? {
                bail!("the process exited before it was ready: {status}\n{}", self.log_tail());
            }
            if self.started.elapsed() > limit {
                let message =
                    format!("the process was not ready within {limit:?}\n{}", self.log_tail());
                bail!(io::Error::new(io::ErrorKind::TimedOut, message));
            }
            sleep(POLL).await;
        }
    }

    /// Sends SIGKILL without waiting for the process to exit.
    ///
    /// # Errors
    /// Returns an error if the process cannot be signalled.
    pub fn send_kill(&self) -> anyhow::Result<()> {
        self.signal(Signal::KILL)
    }

    /// Sends SIGKILL and waits for the process to exit.
    ///
    /// # Errors
    /// Returns an error if the process cannot be signalled or reaped.
    pub fn kill(mut self) -> anyhow::Result<()> {
        self.child.kill()?;
        self.child.wait()?;
        Ok(())
    }

    /// Sends SIGSTOP, which suspends all threads until [`Process::resume`].
    ///
    /// # Errors
    /// Returns an error if the process no longer exists.
    pub fn pause(&self) -> anyhow::Result<()> {
        self.signal(Signal::STOP)
    }

    /// Waits until all threads have stopped after [`Process::pause`]. Once this method returns, the
    /// process has no system call in progress.
    ///
    /// # Errors
    /// Returns an error if the process no longer exists or does not stop within `limit`.
    pub async fn wait_stopped(&self, limit: Duration) -> anyhow::Result<()> {
        let started = Instant::now();
        while !self.is_stopped()? {
            if started.elapsed() > limit {
                bail!("the process did not stop within {limit:?} of SIGSTOP");
            }
            sleep(POLL).await;
        }
        Ok(())
    }

    fn is_stopped(&self) -> anyhow::Result<bool> {
        // The kernel reports a stop only after the last thread has stopped.
        let options = WaitIdOptions::STOPPED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        let status = waitid(WaitId::Pid(Pid::from_child(&self.child)), options)?;
        Ok(status.is_some_and(|status| status.stopped()))
    }

    /// Sends SIGCONT to resume a paused process.
    ///
    /// # Errors
    /// Returns an error if the process no longer exists.
    pub fn resume(&self) -> anyhow::Result<()> {
        self.signal(Signal::CONT)
    }

    /// Sends SIGTERM to request a graceful shutdown.
    ///
    /// # Errors
    /// Returns an error if the process no longer exists.
    pub fn terminate(&self) -> anyhow::Result<()> {
        self.signal(Signal::TERM)
    }

    /// Waits for the process to exit. Returns `None` if the process is still running after `limit`.
    ///
    /// # Errors
    /// Returns an error if the process status cannot be polled.
    pub async fn wait_exit(&mut self, limit: Duration) -> anyhow::Result<Option<ExitStatus>> {
        let started = Instant::now();
        loop {
            if let Some(status) = self.child.try_wait()? {
                return Ok(Some(status));
            }
            if started.elapsed() > limit {
                return Ok(None);
            }
            sleep(POLL).await;
        }
    }

    /// Returns the tail of the process's log.
    pub fn log_tail(&self) -> String {
        log_tail(&self.log)
    }

    fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        kill_process(Pid::from_child(&self.child), signal).context("cannot signal the process")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Ignore errors, because the process may already have been reaped.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Builds a command that does not inherit the caller's `TINYKV_*` environment variables.
pub fn tinykv_command(binary: &Path) -> Command {
    let mut command = Command::new(binary);
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("TINYKV_") {
            command.env_remove(name);
        }
    }
    command
}

/// Like [`tinykv_command`], but drops from root to an ordinary user, who cannot allocate the disk
/// blocks that are reserved for root. The process still bypasses file permissions, because the
/// binary and the test's directories may be private to root.
pub fn unprivileged_command(binary: &Path) -> Command {
    let mut command = tinykv_command(Path::new("setpriv"));
    command.args(["--reuid=65534", "--regid=65534", "--clear-groups"]);
    command.args(["--inh-caps=+dac_override", "--ambient-caps=+dac_override"]).arg(binary);
    command
}

/// Returns the tail of a log file, formatted for an error message.
pub fn log_tail(log: &Path) -> String {
    let bytes = fs::read(log).unwrap_or_default();
    let tail = &bytes[bytes.len().saturating_sub(LOG_TAIL_BYTES)..];
    format!("tail of {}:\n{}", log.display(), String::from_utf8_lossy(tail))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(120);

    /// Spawns a shell script that stands in for tinykv.
    fn spawn(dir: &Path, script: &str) -> Process {
        let mut command = Command::new("sh");
        command.current_dir(dir).args(["-c", script]);
        Process::spawn(command, dir.join("ready"), dir.join("log")).unwrap()
    }

    #[tokio::test]
    async fn process_becomes_ready_and_handles_signals() {
        let dir = tempfile::tempdir().unwrap();
        let mut process = spawn(dir.path(), ": > ready; exec sleep 600");
        process.ready(TIMEOUT).await.unwrap();

        assert!(!process.is_stopped().unwrap());
        process.pause().unwrap();
        process.wait_stopped(TIMEOUT).await.unwrap();
        process.resume().unwrap();
        assert!(!process.is_stopped().unwrap());
        assert_eq!(process.wait_exit(Duration::ZERO).await.unwrap(), None);

        process.terminate().unwrap();
        assert!(process.wait_exit(TIMEOUT).await.unwrap().is_some());

        let mut second = spawn(dir.path(), "exec sleep 600");
        let error = second.ready(Duration::ZERO).await.expect_err("the ready file is stale");
        assert_eq!(error.downcast::<io::Error>().unwrap().kind(), io::ErrorKind::TimedOut);
        second.kill().unwrap();
    }

    #[tokio::test]
    async fn early_exit_error_includes_status_and_log() {
        let dir = tempfile::tempdir().unwrap();
        let mut process = spawn(dir.path(), "echo no luck today >&2; exit 3");
        let error = process.ready(TIMEOUT).await.unwrap_err().to_string();
        assert!(error.contains("exit status: 3") && error.contains("no luck today"), "{error}");
    }
}

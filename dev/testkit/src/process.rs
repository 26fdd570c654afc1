//! Manages a tinykv process: spawning, waiting for readiness, and signalling.
//!
//! [`Launch`] starts the process on ephemeral ports, and the process reports the ports in its ready
//! file. Output is appended to a log file outside the data directory. The log survives restarts, so
//! that error messages can include the end of the log.
//!
//! Dropping a [`Process`] kills and reaps it.

use std::{
    fs::{self, File, OpenOptions},
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    time::Duration,
};

use anyhow::{Context, bail};
use rustix::process::{Pid, Signal, kill_process};
use serde::Deserialize;
use tokio::time::{Instant, sleep};

use crate::command::tinykv_command;

/// The configuration for starting a `tinykv dev` process.
#[derive(Clone, Debug)]
pub struct Launch {
    /// The tinykv binary.
    pub binary: PathBuf,
    /// The data directory.
    pub data: PathBuf,
    /// The directory for the ready file and the log. It must be outside the data directory.
    pub scratch: PathBuf,
    /// The value of `storage.engine`, or `None` for the default.
    pub engine: Option<String>,
    /// Additional settings, as `KEY=VALUE`.
    pub settings: Vec<String>,
}

/// The contents of the ready file.
#[derive(Clone, Debug, Deserialize)]
pub struct Ready {
    /// The format version of the ready file, currently 1.
    pub format: u32,
    /// The address of the first scheduler member.
    pub scheduler: String,
    /// The addresses of the stores.
    pub stores: Vec<String>,
    /// The addresses of the status servers.
    pub status: Vec<String>,
}

/// A running tinykv process.
#[derive(Debug)]
pub struct Process {
    child: Child,
    ready_file: PathBuf,
    log: PathBuf,
    started: Instant,
}

/// The polling interval for the ready file and the process state.
const POLL: Duration = Duration::from_millis(1);

/// The number of bytes from the end of the log to include in an error.
const LOG_TAIL_BYTES: usize = 4096;

impl Launch {
    /// Returns the path of the process's log file.
    pub fn log(&self) -> PathBuf {
        self.scratch.join("tinykv.log")
    }

    /// Spawns the process without waiting for it to become ready.
    ///
    /// # Errors
    /// Returns an error if the scratch directory cannot be created or the binary cannot be
    /// executed.
    pub fn spawn(&self) -> anyhow::Result<Process> {
        fs::create_dir_all(&self.scratch)
            .with_context(|| format!("cannot create {}", self.scratch.display()))?;
        let ready_file = self.scratch.join("ready.json");

        let mut command = tinykv_command(&self.binary);
        command.arg("dev").arg("--data").arg(&self.data).arg("--ready-file").arg(&ready_file);
        command.args(["--scheduler-addr", "127.0.0.1:0"]);
        command.args([
            "--config",
            "server.addr=127.0.0.1:0",
            "--config",
            "server.status-addr=127.0.0.1:0",
        ]);
        if let Some(engine) = &self.engine {
            command.arg("--config").arg(format!("storage.engine={engine}"));
        }
        for setting in &self.settings {
            command.arg("--config").arg(setting);
        }

        Process::spawn(command, ready_file, self.log())
    }
}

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
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error.into()),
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

    /// Waits until the process is ready. Returns the ready file's contents and the time since the
    /// process was spawned.
    ///
    /// # Errors
    /// Returns an error with the log tail if the process exits or is not ready in time.
    pub async fn ready(&mut self, limit: Duration) -> anyhow::Result<(Ready, Duration)> {
        loop {
            // tinykv renames the ready file into place, so the file should never be incomplete. If
            // parsing fails anyway, keep polling until the timeout.
            if let Ok(text) = fs::read(&self.ready_file)
                && let Ok(ready) = serde_json::from_slice::<Ready>(&text)
            {
                return Ok((ready, self.started.elapsed()));
            }
            if let Some(status) = self.child.try_wait()? {
                bail!("the process exited before it was ready: {status}\n{}", self.log_tail());
            }
            if self.started.elapsed() > limit {
                bail!("the process was not ready within {limit:?}\n{}", self.log_tail());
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
        for thread in fs::read_dir(format!("/proc/{}/task", self.child.id()))? {
            // Skip threads that exited after the directory was listed.
            let Ok(stat) = fs::read_to_string(thread?.path().join("stat")) else { continue };
            // Split at the last parenthesis, because the thread name may itself contain
            // parentheses.
            let state = stat.rsplit_once(") ").and_then(|(_, rest)| rest.chars().next());
            if state != Some('T') {
                return Ok(false);
            }
        }
        Ok(true)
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

/// Returns the tail of a log file, formatted for an error message.
pub fn log_tail(log: &Path) -> String {
    let bytes = fs::read(log).unwrap_or_default();
    let tail = &bytes[bytes.len().saturating_sub(LOG_TAIL_BYTES)..];
    format!("tail of {}:\n{}", log.display(), String::from_utf8_lossy(tail))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use crate::patient::TIMEOUT;

    /// Returns a launch configuration whose binary is a shell script that stands in for tinykv.
    fn launch(dir: &Path, script: &str) -> Launch {
        let binary = dir.join("product");
        fs::write(&binary, format!("#!/bin/sh\n{script}\n")).unwrap();
        fs::set_permissions(&binary, fs::Permissions::from_mode(0o755)).unwrap();
        Launch {
            binary,
            data: dir.join("data"),
            scratch: dir.join("scratch"),
            engine: Some("fjall".into()),
            settings: vec!["a.b=c".into()],
        }
    }

    /// Spawns the script, retrying on `ETXTBSY`. A child forked by a concurrent test may briefly
    /// hold the new script open for writing.
    fn spawn(launch: &Launch) -> Process {
        loop {
            match launch.spawn() {
                Ok(process) => return process,
                Err(error) => {
                    let kind = error.downcast_ref::<std::io::Error>().map(std::io::Error::kind);
                    assert_eq!(kind, Some(std::io::ErrorKind::ExecutableFileBusy), "{error:#}");
                }
            }
        }
    }

    const SERVE: &str = r#"
echo "$@"
printf '{"format":1,"scheduler":"127.0.0.1:1","schedulers":["127.0.0.1:1"],"stores":[],"status":[]}' > "$5.tmp"
mv "$5.tmp" "$5"
exec sleep 60"#;

    #[tokio::test]
    async fn process_becomes_ready_and_handles_signals() {
        let dir = tempfile::tempdir().unwrap();
        let launch = launch(dir.path(), SERVE);
        let mut process = spawn(&launch);
        let (ready, _) = process.ready(TIMEOUT).await.unwrap();
        assert_eq!((ready.format, ready.scheduler.as_str()), (1, "127.0.0.1:1"));
        process.pause().unwrap();
        process.wait_stopped(TIMEOUT).await.unwrap();
        process.resume().unwrap();
        assert_eq!(process.wait_exit(Duration::ZERO).await.unwrap(), None);
        let log = process.log_tail();
        assert!(log.contains("--scheduler-addr 127.0.0.1:0"), "{log}");
        assert!(log.contains("--config storage.engine=fjall --config a.b=c"), "{log}");
        process.terminate().unwrap();
        assert!(process.wait_exit(TIMEOUT).await.unwrap().is_some());
        spawn(&launch).kill().unwrap();
    }

    #[tokio::test]
    async fn early_exit_error_includes_status_and_log() {
        let dir = tempfile::tempdir().unwrap();
        let mut process = spawn(&launch(dir.path(), "echo no luck today >&2; exit 3"));
        let error = process.ready(TIMEOUT).await.unwrap_err().to_string();
        assert!(error.contains("exit status: 3") && error.contains("no luck today"), "{error}");
    }
}

//! A single-process `tinykv dev` cluster for client tests and workloads.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde::Deserialize;

use crate::run::now;

/// A running cluster. Dropping it kills the process and deletes its data.
#[derive(Debug)]
pub(crate) struct Cluster {
    child: Child,
    dir: PathBuf,
    /// The scheduler address that clients connect to.
    pub scheduler: String,
}

#[derive(Debug, Deserialize)]
struct Ready {
    scheduler: String,
}

/// The maximum time to wait for the cluster to become ready.
const START_TIMEOUT: Duration = Duration::from_secs(30);

const READY_FILE: &str = "ready.json";
const LOG_FILE: &str = "tinykv.log";

fn spawn(binary: &Path, dir: &Path, settings: &[&str]) -> anyhow::Result<Child> {
    let output = fs::File::options().create(true).append(true).open(dir.join(LOG_FILE))?;
    let mut command = Command::new(binary);
    command.arg("dev").arg("--data").arg(dir.join("data"));
    command.arg("--ready-file").arg(dir.join(READY_FILE));
    command.args(["--scheduler-addr", "127.0.0.1:0"]);
    let ports = ["server.addr=127.0.0.1:0", "server.status-addr=127.0.0.1:0"];
    for setting in ports.iter().chain(settings) {
        command.args(["--config", setting]);
    }
    command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
    command.spawn().with_context(|| format!("cannot run {}", binary.display()))
}

impl Cluster {
    /// Starts a cluster on ephemeral ports, with its data in `dir`. Any existing contents of `dir`
    /// are deleted first.
    pub(crate) fn start(binary: &Path, dir: &Path, settings: &[&str]) -> anyhow::Result<Cluster> {
        let _ = fs::remove_dir_all(dir);
        fs::create_dir_all(dir)?;
        let child = spawn(binary, dir, settings)?;
        let mut cluster = Cluster { child, dir: dir.into(), scheduler: String::new() };
        cluster.ready()?;
        Ok(cluster)
    }

    /// Kills the cluster and restarts it on the same data, with new settings and new ports.
    pub(crate) fn restart(&mut self, binary: &Path, settings: &[&str]) -> anyhow::Result<()> {
        self.child.kill()?;
        self.child.wait()?;
        fs::remove_file(self.dir.join(READY_FILE))?;
        self.child = spawn(binary, &self.dir, settings)?;
        self.ready()
    }

    /// Sends SIGTERM and waits for a graceful shutdown.
    pub(crate) fn stop(mut self) -> anyhow::Result<()> {
        kill_process(Pid::from_child(&self.child), Signal::TERM)?;
        let status = self.child.wait()?;
        ensure!(status.success(), "tinykv dev exited with {status}\n{}", self.log());
        Ok(())
    }

    fn ready(&mut self) -> anyhow::Result<()> {
        let begin = now();
        loop {
            if let Ok(text) = fs::read(self.dir.join(READY_FILE))
                && let Ok(ready) = serde_json::from_slice::<Ready>(&text)
            {
                self.scheduler = ready.scheduler;
                return Ok(());
            }
            if let Some(status) = self.child.try_wait()? {
                bail!("tinykv dev exited before it was ready: {status}\n{}", self.log());
            }
            if now() - begin > START_TIMEOUT {
                bail!("tinykv dev was not ready within {START_TIMEOUT:?}");
            }
            #[expect(clippy::disallowed_methods, reason = "the ready file has to be polled")]
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Returns the cluster's log output so far.
    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.dir.join(LOG_FILE)).unwrap_or_default()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // Ignore errors, because the process may already have exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
        let _ = fs::remove_dir_all(&self.dir);
    }
}

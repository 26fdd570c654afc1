//! An external command that outlives neither its time limit nor xtask, and nor do its children.

use std::{
    ffi::OsStr,
    fmt, io,
    os::unix::process::CommandExt as _,
    path::Path,
    process::{self, Child, Stdio},
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::Duration,
};

use anyhow::{Context, ensure};

/// Leads the command's process group, and stops the group when its own input closes. The input also
/// closes if xtask is killed, so a resumed release run meets no clusters of the killed one.
const WATCHDOG: &str = "trap '' TERM HUP; read -r _; kill -TERM 0; sleep 10; kill -KILL 0";

/// A [`process::Command`] with a time limit.
#[derive(Debug)]
pub(crate) struct Command {
    inner: process::Command,
    limit: Duration,
}

/// Creates a command that is killed, along with its children, if it runs longer than `limit`.
pub(crate) fn with_timeout(limit: Duration, program: impl AsRef<Path>) -> Command {
    Command { inner: process::Command::new(program.as_ref()), limit }
}

impl Command {
    pub(crate) fn arg(&mut self, arg: impl AsRef<OsStr>) -> &mut Command {
        self.args([arg])
    }

    pub(crate) fn args(&mut self, args: impl IntoIterator<Item: AsRef<OsStr>>) -> &mut Command {
        self.inner.args(args);
        self
    }

    pub(crate) fn env(&mut self, name: &str, value: impl AsRef<OsStr>) -> &mut Command {
        self.inner.env(name, value);
        self
    }

    pub(crate) fn env_remove(&mut self, name: impl AsRef<OsStr>) -> &mut Command {
        self.inner.env_remove(name);
        self
    }

    pub(crate) fn current_dir(&mut self, dir: impl AsRef<Path>) -> &mut Command {
        self.inner.current_dir(dir);
        self
    }

    /// Starts the command, and returns the result of `wait`, which must wait for the child to exit.
    pub(super) fn run<T>(
        &mut self,
        stdout: Stdio,
        stderr: Stdio,
        wait: impl FnOnce(Child) -> io::Result<T>,
    ) -> anyhow::Result<T> {
        let mut shell = process::Command::new("sh");
        shell.args(["-c", WATCHDOG]).process_group(0).stdin(Stdio::piped());
        let mut watchdog = shell.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;

        self.inner.process_group(watchdog.id().try_into()?).stdin(Stdio::null());
        let child = self.inner.stdout(stdout).stderr(stderr).spawn();
        // Close this process's write ends, or a pipe would never reach its end.
        self.inner.stdout(Stdio::null()).stderr(Stdio::null());

        let limit = self.limit;
        let input = &mut watchdog.stdin;
        let result = thread::scope(|scope| {
            let (_running, finished) = mpsc::channel::<()>();
            scope.spawn(move || {
                if finished.recv_timeout(limit) == Err(RecvTimeoutError::Timeout) {
                    *input = None;
                }
            });
            child.and_then(wait)
        });

        // After a timeout, the watchdog keeps running until it has sent SIGKILL.
        ensure!(watchdog.stdin.is_some(), "{self}: timed out after {limit:?}");
        watchdog.kill()?;
        watchdog.wait()?;
        result.with_context(|| format!("cannot run: {self}"))
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.inner.get_program().display())?;
        self.inner.get_args().try_for_each(|arg| write!(f, " {}", arg.display()))
    }
}

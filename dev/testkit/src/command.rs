//! Runs tinykv's binaries with piped output, isolated from the settings in the caller's environment.

use std::{
    io::{BufRead, BufReader, ErrorKind, Read, Write},
    path::Path,
    process::{Child, Command, Output, Stdio},
};

pub use crate::process::{tinykv_command, unprivileged_command};
use rustix::process::{Pid, Signal, kill_process};

use crate::patient;

/// A running process. The process is killed on drop, so that it cannot outlive a failed test.
///
/// The process blocks once its pipes are full. For a node that logs much, use
/// [`crate::process::Process`], which writes to a file.
#[derive(Debug)]
pub struct Running(pub Child);

impl Running {
    /// Starts a process and waits until it is ready. Returns the process and the contents of its
    /// ready file.
    pub fn start(program: &str, dir: &Path, args: &[&str]) -> (Running, serde_json::Value) {
        let ready_file = dir.join("ready.json");
        let child = command(program, dir).args(args).arg("--ready-file").arg(&ready_file).spawn();
        let mut process = Running(child.unwrap());

        // The process prints its "ready" line after it has written the ready file.
        if let Err(seen) = process.read_until(&["ready in ", ": ready "]) {
            panic!("{program} {args:?} exited before it was ready; stderr:\n{seen}");
        }
        let text = std::fs::read_to_string(&ready_file).unwrap();
        (process, serde_json::from_str(&text).unwrap())
    }

    /// Sends `signal` to the process.
    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0), signal).unwrap();
    }

    /// Reads stderr up to the first line that contains `text`.
    pub fn wait_for(&mut self, text: &str) {
        if let Err(seen) = self.read_until(&[text]) {
            panic!("stderr ended without a line containing {text:?}:\n{seen}");
        }
    }

    /// Waits for the process to exit, and returns its exit code.
    pub fn exit_code(self) -> i32 {
        self.wait_for_exit().0
    }

    /// Stops the process gracefully with SIGTERM, and asserts that it exits with code 0.
    pub fn stop(self) {
        self.signal(Signal::TERM);
        assert_eq!(self.exit_code(), 0);
    }

    /// Waits for the process to exit. Returns its exit code and the stderr output that has not been
    /// read yet.
    pub fn wait_for_exit(mut self) -> (i32, String) {
        let mut rest = String::new();
        self.0.stderr.take().unwrap().read_to_string(&mut rest).unwrap();
        let status = self.0.wait().unwrap();
        (
            status
                .code()
                .unwrap_or_else(|| panic!("process was killed by a signal; stderr:\n{rest}")),
            rest,
        )
    }

    /// Reads stderr up to a line with one of `texts`. Fails with the skipped lines if stderr ends.
    fn read_until(&mut self, texts: &[&str]) -> Result<(), String> {
        // A larger buffer would swallow the following lines, which the next call may wait for.
        let stderr = BufReader::with_capacity(1, self.0.stderr.as_mut().unwrap());
        let mut seen = String::new();
        for line in stderr.lines() {
            let line = line.unwrap();
            if texts.iter().any(|text| line.contains(text)) {
                return Ok(());
            }
            seen.push_str(&line);
            seen.push('\n');
        }
        Err(seen)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Like [`tinykv_command`], but runs in `dir`, with piped output and the default log level.
/// `tinykv` gets the timeout of [`patient`], which a `--timeout` after the subcommand overrides.
pub fn command(program: &str, dir: &Path) -> Command {
    let mut command = tinykv_command(Path::new(program));
    if Path::new(program).ends_with("tinykv") {
        command.arg(timeout_flag());
    }
    command.current_dir(dir).env_remove("LOG_LEVEL");
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// Builds an `sh` command, in whose scripts `tinykv` runs `binary` against `endpoints`, with
/// the same timeout as in [`command`].
pub fn shell(binary: &str, dir: &Path, endpoints: &str) -> Command {
    // Cargo runs tests in their package's directory.
    let wrapper_dir = std::fs::canonicalize("../../dev/testkit/bin").unwrap();
    let path = format!("{}:{}", wrapper_dir.display(), std::env::var("PATH").unwrap_or_default());
    // With a changed PATH, a relative name would make Rust fork the whole test process.
    let mut shell = command("/bin/sh", dir);
    shell.env("PATH", path).env("TINYKV_ENDPOINTS", endpoints);
    shell.env("TESTKIT_BINARY", binary).env("TESTKIT_TIMEOUT_FLAG", timeout_flag());
    shell
}

fn timeout_flag() -> String {
    format!("--timeout={}s", patient::TIMEOUT.as_secs())
}

/// Runs `program` in `dir`. Returns the same values as [`run`].
pub fn output(program: &str, dir: &Path, args: &[&str]) -> (i32, String, String) {
    run(command(program, dir).args(args))
}

/// Runs `command`, and returns its exit code, stdout and stderr. The code is -1 after a signal.
pub fn run(command: &mut Command) -> (i32, String, String) {
    let Output { status, stdout, stderr } = command.output().unwrap();
    let stdout = String::from_utf8(stdout).unwrap();
    let stderr = String::from_utf8(stderr).unwrap();
    (status.code().unwrap_or(-1), stdout, stderr)
}

/// Runs `command` with `input` on its stdin.
pub fn run_with_input(command: &mut Command, input: &[u8]) -> Output {
    let mut child = command.stdin(Stdio::piped()).spawn().unwrap();
    if let Err(error) = child.stdin.take().unwrap().write_all(input) {
        // A command that does not read stdin may have exited already.
        assert_eq!(error.kind(), ErrorKind::BrokenPipe, "{error}");
    }
    child.wait_with_output().unwrap()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_for_a_line_keeps_the_following_lines() {
        let args = ["-c", r"printf 'one\ntwo\nthree\n' >&2; exit 3"];
        let mut process = Running(command("sh", Path::new(".")).args(args).spawn().unwrap());

        process.wait_for("one");
        process.wait_for("two");
        assert_eq!(process.wait_for_exit(), (3, "three\n".to_owned()));
    }
}

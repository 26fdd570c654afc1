//! Helpers for running external commands with a timeout. A command's output can be printed as it
//! arrives, or captured.
//!
//! This module also defines [`Executed`], the result of a test step.

mod command;

use std::{
    cell::Cell,
    fmt, fs,
    io::{self, BufRead, BufReader, PipeReader},
    path::{Path, PathBuf},
    process::{Child, ExitStatus, Stdio},
    thread,
    time::Duration,
};

use anyhow::{Context, bail, ensure};

pub(crate) use self::command::{Command, with_timeout};

/// The result of a suite: a count and a description, such as "500 seeds".
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Executed {
    /// The number of tests, seeds, kills or similar units that the step ran.
    pub count: u64,
    /// The text that is printed after `count`. It starts with the name of the unit, such as
    /// "tests", and may add details.
    pub description: String,
    /// The reason why some or all of the step was skipped on this machine, or `None` if nothing was
    /// skipped.
    pub skipped: Option<String>,
}

impl Executed {
    /// Creates a result with nothing skipped.
    pub(crate) fn new(count: u64, description: impl Into<String>) -> Executed {
        Executed { count, description: description.into(), skipped: None }
    }

    /// Creates the result of a suite that could not run at all.
    pub(crate) fn skipped(reason: impl Into<String>) -> Executed {
        Executed::new(0, "checks").with_skips(&[reason.into()])
    }

    /// Records the reason for each part of the suite that could not run.
    pub(crate) fn with_skips(self, reasons: &[String]) -> Executed {
        Executed { skipped: (!reasons.is_empty()).then(|| reasons.join("; ")), ..self }
    }
}

impl fmt::Display for Executed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.count, self.description)?;
        match &self.skipped {
            Some(reason) => write!(f, " (SKIPPED: {reason})"),
            None => Ok(()),
        }
    }
}

/// Returns the wall-clock time since the Unix epoch.
pub(crate) fn now() -> Duration {
    #[expect(clippy::disallowed_methods, reason = "xtask does not run under simulated time")]
    let now = std::time::SystemTime::now();
    now.duration_since(std::time::UNIX_EPOCH).unwrap_or_default()
}

/// Creates and returns the directory `tinykv/{name}` in the user's cache directory.
pub(crate) fn cache(name: &str) -> anyhow::Result<PathBuf> {
    let base = match std::env::var_os("XDG_CACHE_HOME") {
        Some(base) => PathBuf::from(base),
        None => PathBuf::from(std::env::var_os("HOME").context("HOME is not set")?).join(".cache"),
    };
    let dir = base.join("tinykv").join(name);
    fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
    Ok(dir)
}

/// Creates a `cargo` command that runs in the directory `root`.
pub(crate) fn cargo(root: &Path, limit: Duration) -> Command {
    let mut command =
        with_timeout(limit, std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.current_dir(root);
    // Remove the variables that Cargo set when it started xtask. The build script of the `ring`
    // crate reruns whenever these variables change. If the child process inherited them, Cargo
    // would rebuild `ring` and every crate that depends on it.
    for (variable, _) in std::env::vars_os() {
        let name = variable.to_string_lossy();
        if name.starts_with("CARGO_MANIFEST_") || name.starts_with("CARGO_PKG_") {
            command.env_remove(&variable);
        }
    }
    command
}

thread_local! {
    /// The name of the [`in_parallel`] job that this thread is running.
    static JOB: Cell<Option<&'static str>> = const { Cell::new(None) };
}

/// Runs `jobs` in parallel, one thread per job, and returns the sum of their results. Each job is a
/// name and an argument for `run`. The name is used as a prefix for the job's output lines and
/// error message.
///
/// This saves time even with few CPU cores, because the tests mostly wait for the disk or for the
/// next injected fault.
///
/// # Errors
/// If any jobs fail, returns the first error in the order of `jobs`. Always waits for all jobs to
/// finish, so that no child process is left running.
pub(crate) fn in_parallel<T: Sync>(
    jobs: &[(&'static str, T)],
    run: impl Fn(&T) -> anyhow::Result<u64> + Sync,
) -> anyhow::Result<u64> {
    let run_named = |name, job| {
        JOB.set(Some(name));
        run(job).context(name)
    };
    thread::scope(|scope| {
        let threads: Vec<_> =
            jobs.iter().map(|(name, job)| scope.spawn(move || run_named(*name, job))).collect();
        threads.into_iter().map(|job| job.join().unwrap_or_else(|_| bail!("a job panicked"))).sum()
    })
}

/// Runs a command and prints its output as it arrives. Returns the command's standard output.
pub(crate) fn stream(command: &mut Command) -> anyhow::Result<String> {
    let (reader, writer) = io::pipe()?;
    let (text, status) = relay(command, reader, writer.into(), Stdio::inherit())?;
    ensure!(status.success(), "{command}: {status}");
    Ok(text)
}

/// Like [`stream`], but includes standard error, and leaves the exit status to the caller.
pub(crate) fn stream_all(command: &mut Command) -> anyhow::Result<(String, ExitStatus)> {
    let (reader, writer) = io::pipe()?;
    relay(command, reader, writer.try_clone()?.into(), writer.into())
}

/// Runs a command that writes to the pipe `output`, and prints each line.
fn relay(
    command: &mut Command,
    output: PipeReader,
    stdout: Stdio,
    stderr: Stdio,
) -> anyhow::Result<(String, ExitStatus)> {
    let job = JOB.get().map(|job| format!("[{job}] ")).unwrap_or_default();
    println!("{job}$ {command}");

    command.run(stdout, stderr, |mut child| {
        let mut text = String::new();
        for line in BufReader::new(output).split(b'\n') {
            let line = line?;
            let line = String::from_utf8_lossy(&line);
            println!("{job}{line}");
            text.push_str(&line);
            text.push('\n');
        }
        Ok((text, child.wait()?))
    })
}

/// Runs a command without printing its output, and returns its stdout.
pub(crate) fn capture(command: &mut Command) -> anyhow::Result<String> {
    let output = command.run(Stdio::piped(), Stdio::piped(), Child::wait_with_output)?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command}: {}: {}", output.status, stderr.trim());
    Ok(String::from_utf8(output.stdout)?)
}

/// Returns the total number of passed tests in the output of `cargo test`.
///
/// # Errors
/// Returns an error if a test failed or a result line cannot be parsed.
pub(crate) fn tests_passed(output: &str) -> anyhow::Result<u64> {
    let mut sum = 0;
    for line in output.lines().filter_map(|line| line.trim().strip_prefix("test result: ")) {
        let (verdict, counts) = line
            .split_once(". ")
            .with_context(|| format!("cannot parse the test status in \"{line}\""))?;
        if verdict != "ok" {
            bail!("test result: {line}");
        }
        let passed = counts
            .split_once(" passed")
            .with_context(|| format!("cannot parse the test count in \"{line}\""))?
            .0;
        sum += passed.parse::<u64>()?;
    }
    Ok(sum)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passed_tests_are_summed_across_binaries() {
        let output = "running 2 tests\ntest result: ok. 2 passed; 0 failed; 0 ignored\n\
                      test result: ok. 40 passed; 0 failed; 1 ignored\n";
        assert_eq!(tests_passed(output).unwrap(), 42);
        assert_eq!(tests_passed("").unwrap(), 0);
        assert!(tests_passed("test result: FAILED. 1 passed; 1 failed; 0 ignored\n").is_err());
    }

    #[test]
    fn jobs_run_concurrently_and_error_names_job() {
        let both = std::sync::Barrier::new(2);
        let parse = |text: &&str| {
            both.wait();
            Ok(text.parse()?)
        };
        assert_eq!(in_parallel(&[("a", "2"), ("b", "3")], parse).unwrap(), 5);
        assert_eq!(in_parallel(&[("a", "2"), ("b", "x")], parse).unwrap_err().to_string(), "b");
    }

    #[test]
    fn command_and_its_children_are_killed_after_timeout() {
        // The output stays open until the child of the shell has exited too.
        let script = ["-c", "sleep 3600 & wait"];
        let error = capture(with_timeout(Duration::from_secs(1), "sh").args(script)).unwrap_err();
        assert!(error.to_string().ends_with("timed out after 1s"), "{error:#}");
        assert_eq!(capture(with_timeout(Duration::from_secs(10), "echo").arg("a")).unwrap(), "a\n");
    }
}

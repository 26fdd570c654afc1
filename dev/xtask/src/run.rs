//! Running commands: what they print is passed on and kept, they end in bounded time, and they are counted.

use std::{
    cell::Cell,
    fmt, fs,
    io::{BufRead, BufReader},
    path::{Path, PathBuf},
    process::{Command, ExitStatus, Stdio},
    thread,
    time::Duration,
};

use anyhow::{Context, bail};

/// What a step has executed. A step that executed nothing has proved nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Executed {
    /// How many.
    pub count: u64,
    /// Of what.
    pub what: String,
    /// Why there was less than usual to execute on this machine.
    pub skipped: Option<String>,
}

impl Executed {
    /// `count` pieces of `what`.
    pub(crate) fn new(count: u64, what: impl Into<String>) -> Executed {
        Executed { count, what: what.into(), skipped: None }
    }
}

impl fmt::Display for Executed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.count, self.what)?;
        match &self.skipped {
            Some(why) => write!(f, " (SKIPPED: {why})"),
            None => Ok(()),
        }
    }
}

/// The time since some fixed moment.
pub(crate) fn now() -> Duration {
    #[expect(clippy::disallowed_methods, reason = "chores have no simulated time")]
    let now = std::time::SystemTime::now();
    now.duration_since(std::time::UNIX_EPOCH).unwrap_or_default()
}

/// A folder beside the other caches of this user.
pub(crate) fn cache(name: &str) -> anyhow::Result<PathBuf> {
    let base = match std::env::var_os("XDG_CACHE_HOME") {
        Some(base) => PathBuf::from(base),
        None => PathBuf::from(std::env::var_os("HOME").context("HOME is not set")?).join(".cache"),
    };
    let folder = base.join("tinykv").join(name);
    fs::create_dir_all(&folder).with_context(|| format!("cannot create {}", folder.display()))?;
    Ok(folder)
}

/// A command that is ended, with all its children, when it takes longer than `limit`.
pub(crate) fn limited(limit: Duration, program: impl AsRef<Path>) -> Command {
    let mut command = Command::new("timeout");
    command.arg("--kill-after=10").arg(limit.as_secs().to_string()).arg(program.as_ref());
    command.stdin(Stdio::null());
    command
}

/// `cargo`, in the folder `root`.
pub(crate) fn cargo(root: &Path, limit: Duration) -> Command {
    let mut command = limited(limit, std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.current_dir(root);
    // What cargo tells this process about itself is not meant for its children. The build script of ring watches these variables:
    // with one of them set, everything above ring would be compiled again.
    for (variable, _) in std::env::vars_os() {
        let name = variable.to_string_lossy();
        if name.starts_with("CARGO_MANIFEST_") || name.starts_with("CARGO_PKG_") {
            command.env_remove(&variable);
        }
    }
    command
}

thread_local! {
    /// The job of [`side_by_side`] that this thread runs.
    static JOB: Cell<Option<&'static str>> = const { Cell::new(None) };
}

/// Runs named jobs at the same time and adds up their counts. This pays for jobs that mostly wait, for a disk or for the next
/// fault. A job's name marks its output and its error.
///
/// # Errors
/// The error of the first job that failed, after all have ended, so that no process is left behind.
pub(crate) fn side_by_side<T: Sync>(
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

/// Runs the command. Passes on what it prints, and returns what it wrote to its standard output.
pub(crate) fn stream(command: &mut Command) -> anyhow::Result<String> {
    let name = describe(command);
    let job = JOB.get().map(|job| format!("[{job}] ")).unwrap_or_default();
    println!("{job}$ {name}");
    let mut child =
        command.stdout(Stdio::piped()).spawn().with_context(|| format!("cannot run: {name}"))?;
    let stdout = child.stdout.take().context("standard output is piped")?;
    let mut text = String::new();
    for line in BufReader::new(stdout).split(b'\n') {
        let line = line?;
        let line = String::from_utf8_lossy(&line);
        println!("{job}{line}");
        text.push_str(&line);
        text.push('\n');
    }
    check(&name, child.wait()?)?;
    Ok(text)
}

/// Runs the command quietly and returns what it wrote to its standard output.
pub(crate) fn capture(command: &mut Command) -> anyhow::Result<String> {
    let name = describe(command);
    let output = command.output().with_context(|| format!("cannot run: {name}"))?;
    check(&name, output.status)
        .with_context(|| String::from_utf8_lossy(&output.stderr).into_owned())?;
    Ok(String::from_utf8(output.stdout)?)
}

/// A command was ended because of its limit.
#[derive(Debug, thiserror::Error)]
#[error("{0}: took too long")]
pub(crate) struct TookTooLong(String);

fn check(name: &str, status: ExitStatus) -> anyhow::Result<()> {
    match status.code() {
        Some(0) => Ok(()),
        // What `timeout` says.
        Some(124 | 137) => Err(TookTooLong(name.to_owned()).into()),
        _ => bail!("{name}: {status}"),
    }
}

fn describe(command: &Command) -> String {
    let words: Vec<_> = command.get_args().map(|word| word.to_string_lossy()).collect();
    // The first two belong to `timeout`.
    let program = command.get_program().to_string_lossy();
    if program == "timeout" {
        words[2..].join(" ")
    } else {
        format!("{program} {}", words.join(" "))
    }
}

/// How many tests a `cargo test` has run, by what it printed.
///
/// # Errors
/// One of them failed.
pub(crate) fn tests_passed(output: &str) -> anyhow::Result<u64> {
    let mut sum = 0;
    for line in output.lines().filter_map(|line| line.trim().strip_prefix("test result: ")) {
        let (verdict, counts) =
            line.split_once(". ").with_context(|| format!("no verdict in \"{line}\""))?;
        if verdict != "ok" {
            bail!("test result: {line}");
        }
        let passed =
            counts.split_once(" passed").with_context(|| format!("no count in \"{line}\""))?.0;
        sum += passed.parse::<u64>()?;
    }
    Ok(sum)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tests_are_counted_over_all_binaries() {
        let output = "running 2 tests\ntest result: ok. 2 passed; 0 failed; 0 ignored\n\
                      test result: ok. 40 passed; 0 failed; 1 ignored\n";
        assert_eq!(tests_passed(output).unwrap(), 42);
        assert_eq!(tests_passed("").unwrap(), 0);
        assert!(tests_passed("test result: FAILED. 1 passed; 1 failed; 0 ignored\n").is_err());
    }

    #[test]
    fn jobs_run_at_the_same_time_and_a_failure_names_its_job() {
        let both = std::sync::Barrier::new(2);
        let parse = |text: &&str| {
            both.wait();
            Ok(text.parse()?)
        };
        assert_eq!(side_by_side(&[("a", "2"), ("b", "3")], parse).unwrap(), 5);
        assert_eq!(side_by_side(&[("a", "2"), ("b", "x")], parse).unwrap_err().to_string(), "b");
    }

    #[test]
    fn a_command_that_takes_too_long_is_ended() {
        let error = capture(limited(Duration::from_secs(1), "sleep").arg("60")).unwrap_err();
        assert!(error.is::<TookTooLong>(), "{error:#}");
        assert_eq!(capture(limited(Duration::from_secs(10), "echo").arg("a")).unwrap(), "a\n");
    }
}

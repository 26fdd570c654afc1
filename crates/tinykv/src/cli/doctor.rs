//! `tinykv doctor`: looks at this machine and at the cluster, and says what to do about what it finds.
//!
//! Measuring (`look_at_…`) and judging (`judge_…`) are apart, so that each verdict is tested with numbers. Nothing is
//! changed; the disk gets a file without a name, for a moment.

use std::{
    io::{self, Write as _},
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Args;
use runtime::{
    Clock,
    real::{RealClock, disk_space},
};
use rustix::process::{Resource, getrlimit};
use serde::Serialize;
use server::{
    Config, Roles,
    config::{Base, ByteSize, Flag, Machine},
};

use super::{
    CliError, Exit, Format, Global, config,
    data::{block_on, connect},
    output::{self, Align, Style, table},
    process::FILES_WARN,
    status::{Facts, Reports, Status, Warning},
};

/// How often each thing is measured that varies.
const ROUNDS: usize = 16;

/// Bytes of a write that is synced: a small entry of the Raft log.
const SYNCED_BYTES: usize = 4096;

/// Slower than this, syncs are what writers wait for most.
const SYNC_WARN: Duration = Duration::from_millis(10);

/// Further away than this, the scheduler is what transactions wait for most.
const ROUND_TRIP_WARN: Duration = Duration::from_millis(10);

/// Two clocks of one cluster should not differ by more.
const CLOCK_WARN_MS: u64 = 1000;

/// Less is soon used up.
const DISK_WARN_BYTES: u64 = 1 << 30;

/// Arguments of `tinykv doctor`.
#[derive(Debug, Args)]
#[command(
    after_long_help = "Looks at the limit of open files, the disk, the memory and the settings that `tinykv start` would have \
    here; at the certificates; at the way to the cluster and its clock; and at what `tinykv status` finds. Exit codes: 0 if all is well, 8 if not."
)]
pub(super) struct DoctorArgs {
    /// Folder of the data [default: ./tinykv-data].
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
}

/// What was found about one thing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct Finding {
    check: &'static str,
    good: bool,
    found: String,
    /// What to do about it, if something is to be done.
    #[serde(rename = "try")]
    remedy: Option<String>,
}

impl Finding {
    fn good(check: &'static str, found: impl Into<String>) -> Finding {
        Finding { check, good: true, found: found.into(), remedy: None }
    }

    fn bad(check: &'static str, found: impl Into<String>, remedy: impl Into<String>) -> Finding {
        Finding { check, good: false, found: found.into(), remedy: Some(remedy.into()) }
    }
}

/// Runs `tinykv doctor`.
pub(super) fn run(global: &Global, args: DoctorArgs) -> Result<(), CliError> {
    let flag = |data: PathBuf| Flag::new("--data", "node.data-dir", data.display().to_string());
    let mut findings = vec![judge_files(getrlimit(Resource::Nofile).maximum)];
    match config::load(global, Base::Server, Roles::ALL, args.data.map(flag).into_iter().collect())
    {
        Ok(loaded) => {
            findings.extend(
                loaded
                    .warnings
                    .iter()
                    .map(|warning| Finding::bad("settings", warning.to_string(), warning.remedy())),
            );
            findings.push(Finding::good("settings", "the configuration is valid"));
            findings.push(judge_memory(&loaded.config, &Machine::detect()));
            findings.extend(look_at_disk(&loaded.config.node.data_dir));
        }
        Err(error) => findings.push(Finding::bad(
            "settings",
            error.to_string(),
            "`tinykv config check FILE` shows every problem",
        )),
    }
    // The local certificates are checked even if the cluster is unreachable, because they may be the cause.
    let own = config::security(global).ok().and_then(|security| security.report());
    let mut tls = Reports { own, nodes: Vec::new() };
    match block_on(look_at_cluster(global, &mut tls)) {
        Ok(found) => findings.extend(found),
        // The settings say where the cluster is, and what is wrong with them was said above.
        Err(_) if config::client_settings(global).is_err() => {}
        // Somebody has pressed Ctrl-C.
        Err(error) if error.code().is_none() => return Err(error),
        Err(error) if error.code() == Some(types::Code::SchedulerUnreachable) => {
            let remedy = "check the addresses (-e HOST:PORT), and that a majority of the schedulers is running";
            findings.push(Finding::bad("cluster", error.to_string(), remedy));
        }
        Err(error) => findings.push(Finding::bad("cluster", error.to_string(), error.remedy())),
    }
    findings.extend(judge_certificates(&tls, RealClock::new().wall()));
    let text = match global.output {
        Format::Json => {
            let line = |finding| serde_json::to_string(finding).expect("it is valid JSON") + "\n";
            findings.iter().map(line).collect()
        }
        Format::Table => to_text(&findings, global.color.stdout()),
        Format::Plain => to_text(&findings, Style::Plain),
    };
    io::stdout().lock().write_all(text.as_bytes())?;
    match findings.iter().all(|finding| finding.good) {
        true => Ok(()),
        false => Err(CliError::silent(Exit::Unhealthy)),
    }
}

fn to_text(findings: &[Finding], style: Style) -> String {
    let row = |finding: &Finding| {
        let verdict = if finding.good { "ok" } else { "!" };
        vec![verdict.to_owned(), finding.check.to_owned(), finding.found.clone()]
    };
    let columns = [("", Align::Left); 3];
    let mut out = String::new();
    for (line, finding) in table(&columns, findings.iter().map(row)).lines().zip(findings) {
        out += &if finding.good { line.to_owned() } else { style.warning(line) };
        out.push('\n');
        if let Some(remedy) = &finding.remedy {
            out += &format!("    {}  {remedy}\n", style.label("try"));
        }
    }
    out
}

/// `None`: there is no limit.
fn judge_files(hard: Option<u64>) -> Finding {
    match hard {
        Some(limit) if limit < FILES_WARN => Finding::bad(
            "files",
            format!("a process may have {limit} files open"),
            format!(
                "raise the hard limit to {FILES_WARN} or more: LimitNOFILE in systemd, --ulimit nofile in Docker"
            ),
        ),
        Some(limit) => Finding::good("files", format!("a process may have {limit} files open")),
        None => Finding::good("files", "a process may have any number of files open"),
    }
}

fn judge_memory(config: &Config, machine: &Machine) -> Finding {
    let limit = config.memory.limit;
    // A system counts its memory in pages, and people don't.
    match machine.memory.map(|memory| ByteSize::mib(memory.0 >> 20)) {
        Some(memory) if memory.share(3, 4) < limit => Finding::bad(
            "memory",
            format!("memory.limit is {limit}, and there are {memory}"),
            "a lower memory.limit: the system and its page cache need the rest",
        ),
        Some(memory) => Finding::good("memory", format!("memory.limit is {limit} of {memory}")),
        None => Finding::good("memory", format!("memory.limit is {limit}")),
    }
}

fn look_at_disk(data: &Path) -> Vec<Finding> {
    let (capacity, available) = disk_space(data);
    let mut findings = vec![judge_space(data, capacity, available)];
    let folder = data.ancestors().find(|folder| folder.is_dir()).unwrap_or(Path::new("."));
    findings.push(match sync_times(folder) {
        Ok(times) => judge_syncs(median(times)),
        Err(error) => Finding::bad(
            "disk",
            format!("{} can't be written: {error}", folder.display()),
            "another folder (--data DIR), or the rights of this one",
        ),
    });
    findings
}

fn judge_space(data: &Path, capacity: u64, available: u64) -> Finding {
    let found = format!(
        "{} of {} are free for {}",
        output::bytes(available),
        output::bytes(capacity),
        data.display()
    );
    match 0 < capacity && (available < DISK_WARN_BYTES || available < capacity / 20) {
        true => Finding::bad("disk", found, "make room: a full disk takes no new data"),
        false => Finding::good("disk", found),
    }
}

fn judge_syncs(median: Duration) -> Finding {
    let found = format!("a small write is on the disk after {}", output::duration(median));
    match SYNC_WARN < median {
        true => Finding::bad(
            "disk",
            found,
            "a disk that syncs faster: every write waits for that; `tinykv bench disk` measures it",
        ),
        false => Finding::good("disk", found),
    }
}

/// How long each of some small writes takes until it is on the disk.
fn sync_times(folder: &Path) -> io::Result<Vec<Duration>> {
    let (clock, mut file) = (RealClock::new(), tempfile::tempfile_in(folder)?);
    let mut times = Vec::new();
    for _ in 0..ROUNDS {
        let began = clock.monotonic();
        file.write_all(&[0; SYNCED_BYTES])?;
        file.sync_data()?;
        times.push(clock.monotonic().saturating_sub(began));
    }
    Ok(times)
}

fn median(mut times: Vec<Duration>) -> Duration {
    times.sort_unstable();
    times.get(times.len() / 2).copied().unwrap_or_default()
}

/// Checks the cluster, and adds the reports of its nodes to `tls`.
async fn look_at_cluster(global: &Global, tls: &mut Reports) -> Result<Vec<Finding>, CliError> {
    let (client, clock) = (connect(global).await?, RealClock::new());
    let mut facts = Facts::ask(global, &client).await?;
    // Certificates get findings of their own, and are not repeated among the cluster's problems.
    *tls = std::mem::take(&mut facts.tls);
    let mut findings = Vec::new();
    if facts.gives_timestamps {
        let mut round_trips = Vec::new();
        let mut scheduler_ms = 0;
        for _ in 0..ROUNDS {
            let began = clock.monotonic();
            scheduler_ms = client.timestamp().await?.physical_ms();
            round_trips.push(clock.monotonic().saturating_sub(began));
        }
        findings.push(judge_round_trip(median(round_trips)));
        findings.push(judge_clock(clock.wall_ms(), scheduler_ms));
    }
    let status = Status::new(&facts);
    let remedy = "`tinykv status` shows the state of each store; check the processes, logs and disks of the affected nodes";
    findings
        .extend(status.problems().iter().map(|problem| Finding::bad("cluster", problem, remedy)));
    if status.problems().is_empty() {
        findings.push(Finding::good("cluster", "every key can be read and written"));
    }
    Ok(findings)
}

/// `now` is the time since the Unix epoch. There are no findings without TLS.
fn judge_certificates(tls: &Reports, now: Duration) -> Vec<Finding> {
    let finding = |warning: Warning| {
        let remedy = warning
            .remedy
            .unwrap_or("replace the certificate and key files; running nodes reload them");
        Finding::bad("tls", warning.found, remedy)
    };
    let mut findings: Vec<Finding> = tls.warnings(now).into_iter().map(finding).collect();
    if let (true, Some(first)) = (findings.is_empty(), tls.first_to_expire()) {
        findings.push(Finding::good("tls", first.describe(now)));
    }
    // Running without roles is a valid choice, and TiKV's behaviour.
    findings.extend(tls.roles_warning().map(|warning| Finding { good: true, ..finding(warning) }));
    findings
}

fn judge_round_trip(median: Duration) -> Finding {
    let found = format!("the scheduler answers after {}", output::duration(median));
    match ROUND_TRIP_WARN < median {
        true => Finding::bad(
            "network",
            found,
            "clients near the scheduler: a transaction asks it twice",
        ),
        false => Finding::good("network", found),
    }
}

/// Timestamps follow the scheduler's clock, and gently: they may also be behind it for a while.
fn judge_clock(here_ms: u64, scheduler_ms: u64) -> Finding {
    let apart = here_ms.abs_diff(scheduler_ms);
    let found = format!(
        "this machine's clock and timestamps are {} apart",
        output::duration(Duration::from_millis(apart))
    );
    match CLOCK_WARN_MS < apart {
        true => Finding::bad(
            "clock",
            found,
            "NTP on every machine: values with a time to live end by the clocks of their stores",
        ),
        false => Finding::good("clock", found),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_verdict_has_its_bound_and_a_remedy() {
        let machine = |gib| Machine { memory: Some(ByteSize::gib(gib)), ..Machine::default() };
        let mut config = Config::default();
        config.memory.limit = ByteSize::gib(4);
        let (disk, gib, ms) = (Path::new("d"), 1 << 30, Duration::from_millis);
        for (good, bad) in [
            (judge_files(Some(65_536)), judge_files(Some(1024))),
            (judge_memory(&config, &machine(8)), judge_memory(&config, &machine(5))),
            (judge_space(disk, 80 * gib, 10 * gib), judge_space(disk, 80 * gib, 3 * gib)),
            (judge_space(disk, 0, 0), judge_space(disk, 4 * gib, gib / 2)),
            (judge_syncs(ms(2)), judge_syncs(ms(20))),
            (judge_round_trip(ms(1)), judge_round_trip(ms(40))),
            (judge_clock(5_000, 4_900), judge_clock(5_000, 65_000)),
        ] {
            assert!(good.good && good.remedy.is_none(), "{good:?}");
            assert!(!bad.good && bad.remedy.is_some(), "{bad:?}");
        }
    }

    #[test]
    fn what_to_do_stands_below_what_was_found() {
        let findings = [judge_files(None), judge_syncs(Duration::from_millis(20))];
        insta::assert_snapshot!(to_text(&findings, Style::Plain), @"
        ok  files  a process may have any number of files open
        !   disk   a small write is on the disk after 20.0 ms
            try  a disk that syncs faster: every write waits for that; `tinykv bench disk` measures it
        ");
    }
}

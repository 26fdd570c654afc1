//! `tinykv doctor`: checks the local machine and the cluster, and suggests a remedy for each
//! problem.
//!
//! Measurement (`probe_*`) is separate from evaluation (`check_*`), so that the thresholds can be
//! tested with fixed inputs. The command modifies nothing, apart from briefly writing unnamed
//! temporary files to probe the disk.

use std::{
    io::{self, Write as _},
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Args;
use health::{
    Health,
    certificates::{Reports, Warning},
};
use runtime::{
    Clock, Fs as _,
    platform::Fallback,
    real::{RealClock, RealFs, disk_space},
};
use serde::Serialize;
use server::{
    Config, Roles,
    config::{Base, ByteSize, Flag, Machine},
};

use super::{
    CliError, Exit, Format, Global, config,
    connection::{block_on, connect},
    output::{self, Align, Style, table},
    process::OPEN_FILES_WARN,
    status,
};

/// The number of samples per latency measurement.
const SAMPLES: usize = 16;

/// The size of each write in the fsync test, comparable to a small Raft log entry.
const FSYNC_WRITE_BYTES: usize = 4096;

/// The warning threshold for fsync latency. Above this threshold, fsync dominates write latency.
const FSYNC_WARN: Duration = Duration::from_millis(10);

/// The warning threshold for the round-trip time to the scheduler. Above this threshold, fetching
/// timestamps dominates transaction latency.
const ROUND_TRIP_WARN: Duration = Duration::from_millis(10);

/// The warning threshold for skew between the local clock and the scheduler's timestamps.
const CLOCK_WARN_MS: u64 = 1000;

/// The warning threshold for free disk space.
const DISK_WARN_BYTES: u64 = 1 << 30;

/// Arguments for `tinykv doctor`.
#[derive(Debug, Args)]
#[command(
    after_long_help = "On this machine, doctor checks the open-file limit, free disk space, fsync latency, \
         memory, optional system calls, TLS certificates and the configuration that `tinykv start` \
         would use. For the cluster, it checks the latency to the scheduler and clock skew, and runs \
         the health and garbage collection checks of `tinykv status`.\n\n\
         Exits with code 0 if all checks pass, and 8 otherwise."
)]
pub(super) struct DoctorArgs {
    /// Data directory to check [default: ./tinykv-data].
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
}

/// The result of a single check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct Finding {
    check: &'static str,
    good: bool,
    found: String,
    /// The suggested remedy, if any.
    #[serde(rename = "try")]
    remedy: Option<String>,
}

impl Finding {
    fn passed(check: &'static str, found: impl Into<String>) -> Finding {
        Finding { check, good: true, found: found.into(), remedy: None }
    }

    fn failed(check: &'static str, found: impl Into<String>, remedy: impl Into<String>) -> Finding {
        Finding { check, good: false, found: found.into(), remedy: Some(remedy.into()) }
    }
}

/// Runs `tinykv doctor`.
pub(super) fn run(global: &Global, args: DoctorArgs) -> Result<(), CliError> {
    let mut findings = vec![check_open_files(runtime::platform::max_open_files())];
    findings.extend(probe_node(global, args.data));

    // Check the local certificates even if the cluster is unreachable, because a bad certificate
    // may have caused the connection failure.
    let local_report = config::security(global).ok().and_then(|security| security.report());
    let mut tls = Reports { local: local_report, nodes: Vec::new() };
    match block_on(probe_cluster(global, &mut tls)) {
        Ok(found) => findings.extend(found),
        // Invalid settings also prevent connecting to the cluster. The settings error is already in
        // `findings`, so do not report it twice.
        Err(_) if config::client_settings(global).is_err() => {}
        // The user pressed Ctrl-C.
        Err(error) if error.code().is_none() => return Err(error),
        Err(error) if error.code() == Some(types::Code::SchedulerUnreachable) => {
            let remedy = "check the addresses (-e HOST:PORT), and that a majority of the scheduler members \
                 is running";
            findings.push(Finding::failed("cluster", error.to_string(), remedy));
        }
        Err(error) => findings.push(Finding::failed("cluster", error.to_string(), error.remedy())),
    }
    findings.extend(check_certificates(&tls, RealClock::new().wall()));

    let text = match global.output {
        Format::Json => {
            let line = |finding| {
                serde_json::to_string(finding).expect("finding should serialize to JSON") + "\n"
            };
            findings.iter().map(line).collect()
        }
        Format::Table => to_text(&findings, global.color.stdout()),
        Format::Plain => to_text(&findings, Style::Plain),
    };
    io::stdout().lock().write_all(text.as_bytes())?;

    if findings.iter().all(|finding| finding.good) {
        Ok(())
    } else {
        Err(CliError::silent(Exit::Unhealthy))
    }
}

/// Checks the configuration that `tinykv start` would use, and the memory and disk that it selects.
fn probe_node(global: &Global, data: Option<PathBuf>) -> Vec<Finding> {
    let flag = data.map(|data| Flag::new("--data", "node.data-dir", data.display().to_string()));
    let loaded = match config::load(global, Base::Server, Roles::ALL, Vec::from_iter(flag)) {
        Ok(loaded) => loaded,
        Err(error) => {
            let remedy = "run `tinykv config check FILE` to list all problems";
            return vec![Finding::failed("settings", error.to_string(), remedy)];
        }
    };

    let mut findings = Vec::new();
    let exposure = loaded.config.check_exposure(Roles::ALL).err();
    for problem in exposure.iter().chain(&loaded.warnings) {
        findings.push(Finding::failed("settings", problem.to_string(), problem.remedy()));
    }
    if exposure.is_none() {
        findings.push(Finding::passed("settings", "the configuration is valid"));
    }
    findings.push(check_memory(&loaded.config, &Machine::detect()));
    findings.extend(probe_disk(&loaded.config.node.data_dir));
    findings.extend(check_encryption(&loaded.config));
    findings
}

/// Checks that the key files decrypt the data directory and are private. Reports nothing if the node
/// does not use encryption.
fn check_encryption(config: &Config) -> Option<Finding> {
    const CHECK: &str = "encryption";
    match server::check_master_keys(config, Roles::ALL).and_then(|()| config.master_keys()) {
        Ok(keys) if keys.is_empty() => return None,
        Ok(_) => {}
        Err(error) => {
            let remedy = "set security.encryption.key-file to the key file of this node; if the \
                          directory belongs to a removed node, move it out of the data directory";
            return Some(Finding::failed(CHECK, error.to_string(), remedy));
        }
    }

    // The group may read a key, because Kubernetes grants access to a Secret that way.
    let security = &config.security;
    for path in [&security.encryption_key_file, &security.encryption_previous_key_file] {
        let file = path.metadata().ok().filter(std::fs::Metadata::is_file);
        let mode = file.map_or(0, |file| file.mode() & 0o777);
        if mode & 0o026 != 0 {
            let path = path.display();
            let found = format!("other users can read or change {path} (mode {mode:04o})");
            let remedy =
                format!("run `chmod 600 {path}`, and rotate the key if it may have leaked");
            return Some(Finding::failed(CHECK, found, remedy));
        }
    }
    Some(Finding::passed(CHECK, "the key file is valid for the data directory"))
}

fn to_text(findings: &[Finding], style: Style) -> String {
    let row = |finding: &Finding| {
        let verdict = match (finding.good, &finding.remedy) {
            (true, None) => "ok",
            (true, Some(_)) => "note",
            (false, _) => "!",
        };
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

/// Checks the hard limit on open files. `None` means unlimited.
fn check_open_files(hard: Option<u64>) -> Finding {
    match hard {
        Some(limit) if limit < OPEN_FILES_WARN => Finding::failed(
            "files",
            format!("the open-file limit is {limit}"),
            format!(
                "raise the hard limit to {OPEN_FILES_WARN} or more: LimitNOFILE in systemd, \
                 --ulimit nofile in Docker"
            ),
        ),
        Some(limit) => Finding::passed("files", format!("the open-file limit is {limit}")),
        None => Finding::passed("files", "the open-file limit is unlimited"),
    }
}

fn check_memory(config: &Config, machine: &Machine) -> Finding {
    let limit = config.memory.limit;
    // Round the total down to whole MiB, so that it prints as a readable size.
    match machine.memory.map(|memory| ByteSize::mib(memory.0 >> 20)) {
        Some(memory) if limit > memory.share(3, 4) => Finding::failed(
            "memory",
            format!("memory.limit is {limit}, more than 75% of the {memory} available"),
            "lower memory.limit to leave memory for the operating system and the page cache",
        ),
        Some(memory) => Finding::passed("memory", format!("memory.limit is {limit} of {memory}")),
        None => Finding::passed("memory", format!("memory.limit is {limit}")),
    }
}

fn probe_disk(data: &Path) -> Vec<Finding> {
    let (capacity, available) = disk_space(data);
    let mut findings = vec![check_free_space(data, capacity, available)];
    let dir = data.ancestors().find(|dir| dir.is_dir()).unwrap_or(Path::new("."));
    findings.extend(check_root_share(RealFs.root_only_bytes(dir), available));
    findings.push(match measure_fsync_latencies(dir) {
        Ok(latencies) => check_fsync_latency(median(latencies)),
        Err(error) => Finding::failed(
            "disk",
            format!("cannot write to {}: {error}", dir.display()),
            "fix the directory's permissions, or choose another directory with --data DIR",
        ),
    });

    // The fsync check has already reported a directory that is not writable.
    if let Ok(file) = tempfile::tempfile_in(dir) {
        findings.extend(runtime::platform::fallbacks(&file).iter().map(describe_fallback));
    }
    findings
}

/// A node works without an optional system call, so the check still passes.
fn describe_fallback(Fallback { call, effect, .. }: &Fallback) -> Finding {
    let remedy = format!("use a kernel, a file system and a sandbox that support {call}");
    let found = format!("{call} is unavailable: {effect}");
    Finding { good: true, ..Finding::failed("system", found, remedy) }
}

fn check_free_space(data: &Path, capacity: u64, available: u64) -> Finding {
    let summary = format!(
        "{} of {} free for {}",
        output::bytes(available),
        output::bytes(capacity),
        data.display()
    );
    if capacity > 0 && (available < DISK_WARN_BYTES || available < capacity / 20) {
        Finding::failed(
            "disk",
            summary,
            "free up disk space; a store rejects writes when its disk is full",
        )
    } else {
        Finding::passed("disk", summary)
    }
}

/// Advises against ext4's reserved blocks. They are the default, so the check still passes.
fn check_root_share(root_only_bytes: u64, available: u64) -> Option<Finding> {
    // Even without a share for root, ext4 withholds up to 4,096 blocks for its own metadata.
    const METADATA_BYTES_MAX: u64 = 16 << 20;
    let summary = if root_only_bytes > METADATA_BYTES_MAX {
        format!("ext4 reserves {} for root", output::bytes(root_only_bytes))
    } else if root_only_bytes > 0 && available == 0 {
        "root may have used the blocks that ext4 reserves for it".to_owned()
    } else {
        return None;
    };
    let remedy = "on a data disk, run `tune2fs -m 0 DEVICE`, so that a store can free space after \
                  a file of root has filled the disk";
    Some(Finding { remedy: Some(remedy.to_owned()), ..Finding::passed("disk", summary) })
}

fn check_fsync_latency(median: Duration) -> Finding {
    let summary = format!("median fsync latency is {}", output::duration(median));
    if median > FSYNC_WARN {
        Finding::failed(
            "disk",
            summary,
            "use a disk with lower fsync latency, because every write waits for an fsync; measure \
             it with `tinykv bench disk`",
        )
    } else {
        Finding::passed("disk", summary)
    }
}

/// Measures the latency of `SAMPLES` small writes to a temporary file, each followed by an fsync.
fn measure_fsync_latencies(dir: &Path) -> io::Result<Vec<Duration>> {
    let clock = RealClock::new();
    let mut file = tempfile::tempfile_in(dir)?;
    let mut latencies = Vec::new();
    for _ in 0..SAMPLES {
        let start = clock.monotonic();
        file.write_all(&[0; FSYNC_WRITE_BYTES])?;
        file.sync_data()?;
        latencies.push(clock.monotonic().saturating_sub(start));
    }
    Ok(latencies)
}

fn median(mut latencies: Vec<Duration>) -> Duration {
    latencies.sort_unstable();
    latencies.get(latencies.len() / 2).copied().unwrap_or_default()
}

/// Runs the cluster checks. Overwrites `tls` with the certificate reports of this command and of
/// all reachable nodes.
async fn probe_cluster(global: &Global, tls: &mut Reports) -> Result<Vec<Finding>, CliError> {
    let client = connect(global).await?;
    let clock = RealClock::new();
    let mut snapshot = status::settled_snapshot(global, &client).await?;
    // Move the TLS reports out of `snapshot`. Certificate problems get their own findings, and
    // should not also be listed as cluster problems.
    *tls = std::mem::take(&mut snapshot.tls);

    let mut findings = Vec::new();
    if snapshot.tso_available {
        let mut round_trips = Vec::new();
        let mut scheduler_ms = 0;
        for _ in 0..SAMPLES {
            let start = clock.monotonic();
            scheduler_ms = client.timestamp().await?.physical_ms();
            round_trips.push(clock.monotonic().saturating_sub(start));
        }
        findings.push(check_round_trip(median(round_trips)));

        // An offset of the timestamps is not the fault of this machine's clock.
        let local_ms = clock.wall_ms();
        let offset_ms = client.timestamp_offset_ms().await?.unwrap_or(0);
        findings.push(check_clock_skew(local_ms.saturating_add_signed(offset_ms), scheduler_ms));
    }
    for found in snapshot.faults.clocks.take().unwrap_or_default().findings() {
        let remedy = found.separate_remedy().unwrap_or_default();
        findings.push(Finding::failed("clock", &found.line, remedy));
    }

    let problems = Health::of(&snapshot).problems;
    findings.extend(problems.iter().map(|problem| {
        let remedy = problem.separate_remedy().unwrap_or("run `tinykv status` to see each store");
        Finding::failed("cluster", &problem.line, remedy)
    }));
    if problems.is_empty() {
        findings.push(Finding::passed("cluster", "all keys are available for reads and writes"));
    }

    // Keeping old versions is valid and costs only space. The advice is therefore a note, which
    // does not change the exit code.
    findings.extend(snapshot.gc_advice().map(|advice| Finding {
        good: true,
        ..Finding::failed("gc", advice.finding, advice.remedy)
    }));
    findings.extend(snapshot.backups.age_note().map(|note| match &note.remedy {
        Some(remedy) => Finding { good: true, ..Finding::failed("backup", &note.message, remedy) },
        None => Finding::passed("backup", &note.message),
    }));
    Ok(findings)
}

/// Checks certificate expiry and role enforcement. `now` is the time since the Unix epoch. Returns
/// no findings if TLS is disabled.
fn check_certificates(tls: &Reports, now: Duration) -> Vec<Finding> {
    let finding = |warning: Warning| {
        let remedy = warning
            .remedy
            .unwrap_or("replace the certificate and key files; running nodes reload them");
        Finding::failed("tls", warning.message, remedy)
    };
    let mut findings: Vec<Finding> = tls.warnings(now).into_iter().map(finding).collect();
    if findings.is_empty()
        && let Some(first) = tls.first_to_expire()
    {
        findings.push(Finding::passed("tls", first.describe(now)));
    }

    // Running without roles is valid and matches TiKV. Print the warning, but mark the finding as
    // passed.
    findings.extend(tls.roles_warning().map(|warning| Finding { good: true, ..finding(warning) }));
    findings
}

fn check_round_trip(median: Duration) -> Finding {
    let summary =
        format!("median round-trip time to the scheduler is {}", output::duration(median));
    if median > ROUND_TRIP_WARN {
        Finding::failed(
            "network",
            summary,
            "run clients closer to the scheduler, because each transaction fetches two timestamps \
             from it",
        )
    } else {
        Finding::passed("network", summary)
    }
}

/// Checks the skew between the local clock and the clocks of the cluster's machines.
fn check_clock_skew(local_ms: u64, scheduler_ms: u64) -> Finding {
    let skew_ms = local_ms.abs_diff(scheduler_ms);
    let summary = format!(
        "the local clock and the cluster's clocks differ by {}",
        output::duration(Duration::from_millis(skew_ms))
    );
    if skew_ms > CLOCK_WARN_MS {
        Finding::failed(
            "clock",
            summary,
            "run NTP on every machine, because each store expires keys with a TTL by its own clock",
        )
    } else {
        Finding::passed("clock", summary)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_fail_with_remedy_beyond_threshold() {
        let machine = |gib| Machine { memory: Some(ByteSize::gib(gib)), ..Machine::default() };
        let mut config = Config::default();
        config.memory.limit = ByteSize::gib(4);
        let disk = Path::new("d");
        let gib = 1 << 30;
        let ms = Duration::from_millis;

        for (good, bad) in [
            (check_open_files(Some(65_536)), check_open_files(Some(1024))),
            (check_memory(&config, &machine(8)), check_memory(&config, &machine(5))),
            (check_free_space(disk, 80 * gib, 10 * gib), check_free_space(disk, 80 * gib, 3 * gib)),
            (check_free_space(disk, 0, 0), check_free_space(disk, 4 * gib, gib / 2)),
            (check_fsync_latency(ms(2)), check_fsync_latency(ms(20))),
            (check_round_trip(ms(1)), check_round_trip(ms(40))),
            (check_clock_skew(5_000, 4_900), check_clock_skew(5_000, 65_000)),
        ] {
            assert!(good.good && good.remedy.is_none(), "{good:?}");
            assert!(!bad.good && bad.remedy.is_some(), "{bad:?}");
        }
    }

    #[test]
    fn remedy_is_printed_below_finding() {
        let findings = [check_open_files(None), check_fsync_latency(Duration::from_millis(20))];
        insta::assert_snapshot!(to_text(&findings, Style::Plain), @r"
        ok  files  the open-file limit is unlimited
        !   disk   median fsync latency is 20.0 ms
            try  use a disk with lower fsync latency, because every write waits for an fsync; measure it with `tinykv bench disk`
        ");
    }
}

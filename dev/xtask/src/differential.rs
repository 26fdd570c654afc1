//! The `differential` suite, which replays the recorded responses of a real TiKV and PD.

use std::{fs, path::Path, time::Duration};

use anyhow::{Context, ensure};

use crate::{
    clients::venv,
    cluster::Cluster,
    programs,
    run::{Executed, cache, in_parallel, stream, with_timeout},
};

/// The tester's directory.
pub(crate) const DIR: &str = "tests/differential";

/// The tester's pip requirements.
const PACKAGES: &str = "grpcio==1.86.1 grpcio-tools==1.86.1 protobuf==7.37.1";

/// The type stubs that mypy needs for [`PACKAGES`].
pub(crate) const STUBS: &str = "types-grpcio==1.86.1.20261226 types-protobuf==7.37.0.20261227";

const TIMEOUT: Duration = Duration::from_secs(8 * 60);

/// One run of the tester, on a new cluster.
struct Job {
    mode: &'static str,
    /// The recording's name, which starts with its API mode.
    recording: &'static str,
    options: &'static [&'static str],
}

/// The largest recording has three jobs, so that both cores stay busy until the end.
const JOBS: [(&str, Job); 9] = [
    ("v1-txn 1", replay("v1-txn", &["--only", "optimistic", "shared", "pipelined", "waits"])),
    ("v1-txn 2", replay("v1-txn", &["--only", "pessimistic"])),
    ("v1-txn 3", replay("v1-txn", &["--only", "edges", "arbitrary"])),
    ("v2-txn", replay("v2-txn", &["--batch"])),
    ("v1-raw", replay("v1-raw", &[])),
    ("v1ttl-raw", replay("v1ttl-raw", &["--batch"])),
    ("v2-raw", replay("v2-raw", &[])),
    ("v1-pd", replay("v1-pd", &[])),
    ("mutant", Job { mode: "mutant", recording: "v1-txn", options: &["--only", "optimistic"] }),
];

const fn replay(recording: &'static str, options: &'static [&'static str]) -> Job {
    Job { mode: "replay", recording, options }
}

/// Replays every recording, and checks that a replay catches a planted fault.
pub(crate) fn run(root: &Path) -> anyhow::Result<Executed> {
    let binary = programs::build_tinykv(root)?;
    let python = venv(&cache("clients")?, PACKAGES)?;
    let recorded = root.join(DIR).join("recorded");
    for entry in fs::read_dir(&recorded)? {
        let file = entry?.file_name();
        if let Some(name) = file.to_string_lossy().strip_suffix(".jsonl.xz") {
            ensure!(JOBS.iter().any(|(_, job)| job.recording == name), "no job replays {name}");
        }
    }

    let compared = in_parallel(&JOBS, |Job { mode, recording, options }| {
        let (api, kind) = recording.split_once('-').context("the name has no API mode")?;
        let api = format!("storage.api={api}");
        // The recorded region bounds must stay, however fast the requests arrive. The requests run
        // one at a time, so fsyncs would dominate the suite's duration.
        let mut settings = vec![api.as_str(), "split.qps-threshold=0", "storage.sync=os"];
        if kind == "txn" {
            // The tester must repeat a sequence if background work raises `max_ts` during it.
            settings.push("resolved-ts.advance-ts-interval=0s");
        }
        let cluster = Cluster::start(&binary, &settings)?;

        let mut command = with_timeout(TIMEOUT, &python);
        command.env("PYTHONDONTWRITEBYTECODE", "1").arg(root.join(DIR)).arg(mode);
        command.arg(recorded.join(format!("{recording}.jsonl.xz"))).arg(cluster.scheduler());
        let output = stream(command.args(*options)).inspect_err(|_| cluster.print_log())?;
        if *mode == "mutant" {
            return Ok(0);
        }
        responses_compared(&output).context("the tester did not report a number of responses")
    })?;
    Ok(Executed::new(compared, "responses compared with TiKV's, and 1 mutant caught"))
}

/// Parses the last line of a replay's report.
fn responses_compared(output: &str) -> Option<u64> {
    let line = output.lines().last()?.strip_suffix(" responses were compared")?;
    line.rsplit(' ').next()?.parse().ok()
}

//! The evidence of release runs: an append-only file with one JSON object per line. Each run is a
//! [`Plan`], followed by a [`Record`] for each attempt at a suite.

use std::{
    fs::File,
    io::{Read as _, Write as _},
    path::{Path, PathBuf},
};

use anyhow::{Context, ensure};
use rustix::fs::{FlockOperation, fcntl_lock};
use serde::{Deserialize, Serialize};

use crate::suites::{self, Budget, Outcome, SUITES, Suite, Trigger};

/// An open log, which no other run can use at the same time.
pub(super) struct Log {
    file: File,
    /// The plan of the last run.
    plan: Option<Plan>,
    /// The records of the last run.
    records: Vec<Record>,
}

#[derive(Deserialize, Serialize)]
#[serde(tag = "entry", rename_all = "lowercase")]
pub(super) enum Entry {
    Plan(Plan),
    Result(Record),
}

/// The options with which a run started, and the scale and seeds of its [`Budget`]s.
#[derive(Clone, Deserialize, Serialize)]
pub(super) struct Plan {
    pub only: Vec<String>,
    pub allow_skip: Vec<String>,
    pub minutes: Option<u64>,
    pub scale: f64,
    pub from: u64,
    pub seed: u64,
}

/// One finished attempt at a suite.
#[derive(Deserialize, Serialize)]
pub(super) struct Record {
    #[serde(flatten)]
    pub outcome: Outcome,
    pub commit: String,
    #[serde(flatten)]
    pub budget: Budget,
    /// The programs that the environment supplied. They need not come from `commit`.
    pub prebuilt: Vec<PathBuf>,
    pub finished_at_s: u64,
}

impl Plan {
    pub(super) fn suites(&self) -> anyhow::Result<Vec<&'static Suite>> {
        if !self.only.is_empty() {
            return suites::named(&self.only);
        }
        Ok(SUITES.iter().filter(|suite| suite.trigger != Trigger::Separate).collect())
    }
}

impl Log {
    /// Opens or creates a log, and removes a last line that a crash has left incomplete.
    pub(super) fn open(path: &Path) -> anyhow::Result<Log> {
        let name = path.display();
        let file = File::options().create(true).read(true).append(true).open(path);
        let mut file = file.with_context(|| format!("cannot open {name}"))?;
        // Unlike `flock`, this lock does not pass to a child between its fork and its exec.
        fcntl_lock(&file, FlockOperation::NonBlockingLockExclusive)
            .with_context(|| format!("another release run is using {name}"))?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;

        let mut log = Log { file, plan: None, records: Vec::new() };
        for (number, line) in (1..).zip(bytes.split_inclusive(|byte| *byte == b'\n')) {
            if line.ends_with(b"\n") {
                let entry = serde_json::from_slice(line);
                log.apply(entry.with_context(|| format!("line {number} of {name} is invalid"))?);
            } else {
                ensure!(log.plan.is_some(), "{name} is not the log of a release run");
                println!("removing the incomplete line {number} of {name}");
                log.file.set_len((bytes.len() - line.len()) as u64)?;
            }
        }
        Ok(log)
    }

    /// Appends an entry durably.
    pub(super) fn append(&mut self, entry: Entry) -> anyhow::Result<()> {
        let line = serde_json::to_string(&entry)? + "\n";
        self.file.write_all(line.as_bytes()).context("cannot append to the log")?;
        self.file.sync_data()?;
        self.apply(entry);
        Ok(())
    }

    pub(super) fn plan(&self) -> Option<&Plan> {
        self.plan.as_ref()
    }

    /// Returns the last run's attempts at `suite`, oldest first.
    pub(super) fn records(&self, suite: &Suite) -> impl Iterator<Item = &Record> {
        self.records.iter().filter(|record| record.outcome.suite == suite.name)
    }

    /// Returns the names of the last run's suites that have no record.
    pub(super) fn missing_suites(&self) -> anyhow::Result<Vec<&'static str>> {
        let Some(plan) = &self.plan else { return Ok(Vec::new()) };
        let mut suites = plan.suites()?;
        suites.retain(|suite| self.records(suite).next().is_none());
        Ok(suites.iter().map(|suite| suite.name).collect())
    }

    fn apply(&mut self, entry: Entry) {
        match entry {
            Entry::Plan(plan) => {
                self.plan = Some(plan);
                self.records.clear();
            }
            Entry::Result(record) => self.records.push(record),
        }
    }
}

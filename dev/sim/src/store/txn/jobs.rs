//! The long-running jobs of a cluster that TiDB uses, and their checker.
//!
//! | job | property |
//! |---|---|
//! | A long transaction | It can commit with the safe point at its start, unless it was rolled back. |
//! | An ingest at an old timestamp | |
//! | A backup | It repeatably reads the ingests before its timestamp, and no later ones. |
//! | A flashback | The state at its commit equals the state at its version. |

use std::{cell::RefCell, collections::BTreeMap, rc::Rc, time::Duration};

use client::txn::{
    Command, CommitMode, ExpireLocks, Locking, Read,
    command::{KeyError, Mutation, Op, Prewrite},
    read,
};
use futures_util::future::join_all;
use txn::flashback::Flashback;
use types::{Bytes, TimeStamp};

use super::{
    Extension, GcOptions,
    client::Client,
    gc::Barriers,
    history::History,
    session::{Recorder, Session},
    workload::{Keys, number, random_keys, scan, value},
};
use crate::{
    checker::{Verdict, Violation},
    counts::count,
    rng::log_uniform,
    world::Time,
};

/// The delay before a job repeats a failed request.
const RETRY_DELAY: Time = 20_000;

/// The timeout of a job's request. It covers many regions, because a repeated request starts again
/// at the first one.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);

/// The jobs that a run includes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::store) enum JobMix {
    None,
    IngestAndBackup,
    Flashback,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum JobKind {
    LongTransaction,
    Ingest,
    Backup,
    Flashback,
}

/// The client that runs one kind of job.
pub(super) struct Job {
    pub(super) client: Rc<Client>,
    pub(super) keys: Rc<Keys>,
    pub(super) recorder: Rc<RefCell<Recorder>>,
    pub(super) barriers: Rc<Barriers>,
    pub(super) gc: Option<GcOptions>,
}

/// What the jobs have done.
#[derive(Debug, Default)]
pub(super) struct JobLog {
    /// Whether the run is ending, so that no job may start.
    pub(super) is_closed: bool,
    /// The ingests, by key and commit timestamp.
    ingests: BTreeMap<(Bytes, TimeStamp), IngestTimes>,
    /// The flashbacks, with their commit timestamps once they have finished.
    flashbacks: Vec<(Flashback, Option<TimeStamp>)>,
    violation: Option<Violation>,
}

/// Timestamps from before an ingest was first sent, and from after it was acknowledged.
#[derive(Clone, Copy, Debug)]
struct IngestTimes {
    sent: TimeStamp,
    acknowledged: Option<TimeStamp>,
}

impl JobMix {
    pub(super) fn kinds(self) -> &'static [JobKind] {
        match self {
            JobMix::None => &[],
            JobMix::IngestAndBackup => {
                &[JobKind::LongTransaction, JobKind::Ingest, JobKind::Backup]
            }
            JobMix::Flashback => &[JobKind::Flashback],
        }
    }
}

impl Job {
    /// Runs jobs of one kind until the run ends.
    pub(super) async fn repeat(self, kind: JobKind) {
        while !self.recorder.borrow().jobs.is_closed {
            let verdict = match kind {
                JobKind::LongTransaction => self.long_transaction().await,
                JobKind::Backup => self.back_up().await,
                JobKind::Ingest => {
                    self.ingest().await;
                    Ok(())
                }
                JobKind::Flashback => {
                    self.flash_back().await;
                    Ok(())
                }
            };

            if let Err(violation) = verdict {
                self.recorder.borrow_mut().jobs.violation.get_or_insert(violation);
            }
            self.client.think().await;
        }
    }

    async fn long_transaction(&self) -> Verdict {
        let mut txn =
            Session::begin(&self.client, &self.recorder, Locking::Optimistic, CommitMode::TwoPhase)
                .await;
        let start_ts = txn.start_ts();
        let Some(_barrier) = self.barriers.hold(start_ts) else { return Ok(()) };
        let key = self.keys.long_txn();
        txn.put(&key, value(0, start_ts)).await.expect("an optimistic put should only be buffered");

        // Another client may roll the transaction back before its prewrite arrives.
        let rolls_back = self.client.rng().chance(0.4);
        if rolls_back {
            self.run_until_success(
                Command::Rollback { keys: vec![key], start_ts },
                Extension::None,
            )
            .await;
        }
        self.wait_for_gc(start_ts).await;

        match txn.commit().await {
            Ok(_) if rolls_back => {
                let details = format!("transaction {start_ts} committed after its rollback");
                Err(Violation::new("GC keeps a rollback at the safe point", details))
            }
            // The wire has no field for this error. Clients recognise it by TiKV's wording.
            Err(error) if error.to_string().contains("GC life time") => {
                Err(Violation::new("a transaction at the safe point is valid", error.to_string()))
            }
            Ok(_) if self.gc.is_some() => {
                count("txn_commits_at_safe_point");
                Ok(())
            }
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Ingests a few keys, one at a time, at a timestamp from the start of the job.
    async fn ingest(&self) {
        let commit_ts = self.client.timestamp_with_retry().await;
        for key in random_keys(&self.client, &self.keys.index, 4) {
            self.pause(1e6).await;
            let sent = self.client.timestamp_with_retry().await;
            let record = |acknowledged| {
                let ingests = &mut self.recorder.borrow_mut().jobs.ingests;
                ingests.insert((key.clone(), commit_ts), IngestTimes { sent, acknowledged });
            };

            record(None);
            self.run_until_success(ingest_command(&key, commit_ts), Extension::Ingest).await;
            record(Some(self.client.timestamp_with_retry().await));
            count("txn_ingests");
        }
    }

    /// Reads the ingested keys twice at one timestamp.
    async fn back_up(&self) -> Verdict {
        let backup_ts = self.client.timestamp_with_retry().await;
        let Some(_barrier) = self.barriers.hold(backup_ts) else { return Ok(()) };
        let first = self.read_index(backup_ts).await;
        self.recorder.borrow().jobs.check_backup(backup_ts, &first)?;

        let is_slow = self.client.rng().chance(0.05);
        if is_slow {
            self.wait_for_gc(backup_ts).await;
        } else {
            self.pause(0.3e6).await;
        }

        let second = self.read_index(backup_ts).await;
        if first != second {
            let details =
                format!("backup {backup_ts} read the ingests {first:?}, and then {second:?}");
            return Err(Violation::new("backups are repeatable", details));
        }
        count("txn_backups");
        Ok(())
    }

    /// Returns the commit timestamp of each ingested key that a backup sees.
    async fn read_index(&self, backup_ts: TimeStamp) -> BTreeMap<Bytes, TimeStamp> {
        loop {
            let command =
                Command::BatchGet { keys: self.keys.index.clone(), at: read::at(backup_ts) };
            let read = Read::new(command, self.client.timeout(), self.client.seed());
            if let Ok(pairs) = self.client.drive_as(read, Extension::Backup).await {
                return pairs
                    .into_iter()
                    .map(|pair| (pair.key, TimeStamp(number(&pair.value))))
                    .collect();
            }
            self.client.sleep(RETRY_DELAY).await;
        }
    }

    /// Returns all transactional keys to their state of a moment ago.
    async fn flash_back(&self) {
        self.pause(3e6).await;
        let version = self.client.timestamp_with_retry().await;
        let Some(_barrier) = self.barriers.hold(version) else { return };
        self.pause(3e6).await;

        let flashback = Flashback { start_ts: self.client.timestamp_with_retry().await, version };
        if self.recorder.borrow().jobs.is_closed {
            return;
        }
        self.recorder.borrow_mut().jobs.flashbacks.push((flashback, None));
        self.run_in_all_ranges(flashback.start_ts, Extension::PrepareFlashback(flashback)).await;

        // The server discards one timestamp, which an async commit may have taken.
        self.client.timestamp_with_retry().await;
        let commit_ts = self.client.timestamp_with_retry().await;
        self.pause(3e6).await;
        self.run_in_all_ranges(commit_ts, Extension::FinishFlashback(flashback)).await;

        let flashbacks = &mut self.recorder.borrow_mut().jobs.flashbacks;
        flashbacks.pop();
        flashbacks.push((flashback, Some(commit_ts)));
        count("txn_flashbacks");
    }

    /// Runs a phase of a flashback in several key ranges at once, as TiDB's workers do.
    async fn run_in_all_ranges(&self, ts: TimeStamp, phase: Extension) {
        let ranges = self.keys.ranges().into_iter();
        join_all(ranges.map(|range| self.run_until_success(scan(range, ts), phase))).await;
    }

    /// Repeats a command until it succeeds, and ends the transactions whose locks it reports.
    async fn run_until_success(&self, command: Command, extension: Extension) {
        loop {
            if let Ok(response) = self.client.run(command.clone(), extension, REQUEST_TIMEOUT).await
            {
                if response.errors.is_empty() {
                    return;
                }
                let locks = response.errors.into_iter().filter_map(|error| match error {
                    KeyError::Locked(lock) => Some(*lock),
                    _ => None,
                });
                // If this fails, the next attempt reports the locks again.
                let _ = self
                    .client
                    .drive(ExpireLocks::new(locks.collect(), self.client.timeout()))
                    .await;
            }
            self.client.sleep(RETRY_DELAY).await;
        }
    }

    /// Waits until GC has stopped at `ts`, and gives the stores time for a pass.
    async fn wait_for_gc(&self, ts: TimeStamp) {
        let Some(gc) = self.gc else { return self.pause(5e6).await };
        while self.barriers.txn_safe_point() < ts {
            self.client.sleep(gc.interval).await;
        }
        self.client.sleep(2 * gc.interval).await;
    }

    /// Sleeps for a random time of up to `micros_max` microseconds.
    async fn pause(&self, micros_max: f64) {
        let micros = log_uniform(&mut self.client.rng(), micros_max / 100.0, micros_max);
        self.client.sleep(micros as Time).await;
    }
}

impl JobLog {
    pub(super) fn is_flashback(&self, start_ts: TimeStamp) -> bool {
        self.flashbacks.iter().any(|(flashback, _)| flashback.start_ts == start_ts)
    }

    pub(super) fn has_running_flashback(&self) -> bool {
        self.flashbacks.last().is_some_and(|(_, commit_ts)| commit_ts.is_none())
    }

    /// Returns the first violation that a job has seen, or that the history shows.
    pub(super) fn check(&self, history: &History) -> Verdict {
        if let Some(violation) = &self.violation {
            return Err(violation.clone());
        }

        for &(Flashback { version, .. }, commit_ts) in &self.flashbacks {
            let Some(commit_ts) = commit_ts else { continue };
            for key in history.versions.keys() {
                // A flashback keeps the deadline, which may have passed in the meantime.
                let expected =
                    history.change_at(key, version).and_then(|it| it.value_at(commit_ts));
                let found = history.value_at(key, commit_ts);
                if found != expected {
                    let details = format!(
                        "{key:?} was {expected:?} at {version}, but is {found:?} at {commit_ts}"
                    );
                    return Err(Violation::new("a flashback restores its version", details));
                }
            }
        }
        Ok(())
    }

    fn check_backup(&self, backup_ts: TimeStamp, seen: &BTreeMap<Bytes, TimeStamp>) -> Verdict {
        for ((key, commit_ts), times) in &self.ingests {
            let seen_ts = seen.get(key).copied().unwrap_or_default();
            let is_missing =
                seen_ts < *commit_ts && times.acknowledged.is_some_and(|ts| ts < backup_ts);
            let is_too_new = seen_ts == *commit_ts && times.sent > backup_ts;
            if is_missing || is_too_new {
                let details = format!(
                    "backup {backup_ts} saw {key:?} at {seen_ts}, but {commit_ts} has {times:?}"
                );
                return Err(Violation::new("a backup holds exactly the earlier ingests", details));
            }
        }
        Ok(())
    }
}

/// Returns the command that ingests a key. The value holds the commit timestamp.
fn ingest_command(key: &Bytes, commit_ts: TimeStamp) -> Command {
    let put = Mutation {
        op: Op::Put,
        key: key.clone(),
        value: value(commit_ts.0, commit_ts),
        is_locked: false,
        deadline: None,
    };
    Command::Prewrite(Prewrite {
        mutations: vec![put],
        size: 1,
        primary: key.clone(),
        start_ts: commit_ts,
        for_update_ts: TimeStamp::ZERO,
        ttl_ms: 0,
        min_commit_ts: TimeStamp::ZERO,
        max_commit_ts: TimeStamp::ZERO,
        mode: CommitMode::TwoPhase,
        secondaries: Vec::new(),
        is_retry: false,
    })
}

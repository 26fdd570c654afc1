//! Keeps a running log restorable, and tells the scheduler while it is not.
//!
//! A new base repairs the loss of any manifest, chunk or segment. The log continues meanwhile, so a
//! standby that has already read those files is not affected.

use std::{convert::Infallible, ops::Range, time::Duration};

use client::Client;
use runtime::Backoff;
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout},
};
use types::{
    TimeStamp,
    barrier::{BarrierName, UNRESTORABLE_SUFFIX},
    sync::Mutex,
};

use super::{Follower, Notice};
use crate::{
    BaseInfo, Error, Head, Progress, Result, back_up,
    shell::{
        audit::Auditor,
        barrier::{Barrier, Scope},
        retry::with_retries,
    },
};

/// The number of segment intervals between audits. That is one minute by default.
const AUDIT_INTERVALS: u32 = 6;

/// The pause after an audit is at least this multiple of its duration. Listing a month of segments
/// takes 260 requests.
const AUDIT_PAUSE_FACTOR: u32 = 20;

/// The longest pause between audits, and before a failed base backup is retried.
const PAUSE_MAX: Duration = Duration::from_secs(300);

/// The bases of one log.
pub(super) struct Bases<'a> {
    follower: &'a Follower<'a>,
    /// The time before the log was resumed. A base from that time is replaced, because it can hold
    /// keys that a range deletion removed before the log saw them.
    downtime: Range<TimeStamp>,
    /// The mutex orders the audits, so that an older result cannot replace a newer one.
    auditor: tokio::sync::Mutex<Auditor>,
    state: Mutex<State>,
    /// Signals that the log has become unrestorable.
    lost: Notify,
}

struct State {
    head: Head,
    coverage: Coverage,
    /// Continues the last audit, if that audit succeeded.
    incremental: Option<Auditor>,
    /// Whether the scheduler counts the log as restorable, if known.
    published: Option<bool>,
}

/// The restorable checkpoints of a log.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Coverage {
    /// The first audit of a resumed log has not finished, so the log counts as unrestorable.
    Unknown,
    Nothing,
    Since(TimeStamp),
}

impl<'a> Bases<'a> {
    pub(super) fn new(follower: &'a Follower<'a>, head: Head, now: TimeStamp) -> Bases<'a> {
        let downtime = head.written_ts..now;
        let coverage = if head.last.number == 0 { Coverage::Nothing } else { Coverage::Unknown };
        let state = Mutex::new(State { head, coverage, incremental: None, published: None });
        Bases { follower, downtime, auditor: Auditor::default().into(), state, lost: Notify::new() }
    }

    /// Returns the first restorable timestamp, according to the last audit.
    pub(super) fn first_ts(&self) -> Option<TimeStamp> {
        match self.state.lock().coverage {
            Coverage::Since(ts) => Some(ts),
            Coverage::Unknown | Coverage::Nothing => None,
        }
    }

    /// Records the log's durable head, and tells the scheduler whether it is restorable.
    pub(super) async fn publish(&self, head: &Head) -> Result<()> {
        let is_restorable = self.first_ts().is_some_and(|ts| ts <= head.checkpoint);
        {
            let mut state = self.state.lock();
            state.head = head.clone();
            if state.published == Some(is_restorable) {
                return Ok(());
            }
        }

        let marker = marker(self.follower.client, &head.header.name(), head.checkpoint);
        if is_restorable {
            with_retries(async || marker.remove().await).await?;
        } else if !with_retries(async || marker.update(Duration::from_secs(1)).await).await? {
            // GC has passed this checkpoint, so try again with the next one.
            return Ok(());
        }
        self.state.lock().published = Some(is_restorable);
        Ok(())
    }

    /// Audits the log. Returns its newest base, unless a restore from that base lacks a file.
    pub(super) async fn audit(&self) -> Result<Option<BaseInfo>> {
        let mut auditor = self.auditor.lock().await;
        let head = self.state.lock().head.clone();
        let audited = auditor.base(self.follower.backups, &head, TimeStamp::MAX).await;
        for error in auditor.skipped.drain(..) {
            (self.follower.report)(Notice::Retrying(error));
        }

        let base = audited.as_ref().ok().copied().flatten();
        self.state.lock().incremental = base.map(|base| auditor.incremental(base, &head));

        let coverage = match &audited {
            // The previous base applies until the checkpoint has passed a new one.
            Ok(Some(base)) => Coverage::Since(self.first_ts().unwrap_or(base.end_ts)),
            Ok(None) | Err(_) => Coverage::Nothing,
        };
        let previous = std::mem::replace(&mut self.state.lock().coverage, coverage);
        let is_new_loss = coverage == Coverage::Nothing && previous != Coverage::Nothing;
        if is_new_loss {
            self.lost.notify_one();
        }

        let cause = match audited {
            Ok(None) => Error::NotFound(format!("log {} has no base", head.header.name())),
            Err(error @ Error::Corrupt { .. }) => error,
            audited => return audited,
        };
        if is_new_loss {
            (self.follower.report)(Notice::Unrestorable(cause));
        }
        Ok(None)
    }

    /// Like [`Bases::audit`], but in a time that does not grow with the repository. If a full audit
    /// takes longer than `full_time`, checks only the files that are newer than the last audit.
    pub(super) async fn audit_before_stop(&self, full_time: Duration) -> Result<Option<BaseInfo>> {
        let fallback = async {
            sleep(full_time).await;
            loop {
                if let Some(auditor) = self.state.lock().incremental.take() {
                    return auditor;
                }
                sleep(self.follower.poll_interval()).await;
            }
        };
        let mut auditor = tokio::select! {
            audited = self.audit() => return audited,
            auditor = fallback => auditor,
        };

        let head = self.state.lock().head.clone();
        let cause = match auditor.base(self.follower.backups, &head, TimeStamp::MAX).await {
            Ok(None) => format!("log {} has no base", head.header.name()),
            Err(error @ Error::Corrupt { .. }) => error.to_string(),
            audited => return audited,
        };

        // Fail at once, because an older audit may still be running, and would report success.
        self.state.lock().coverage = Coverage::Nothing;
        self.publish(&head).await?;
        let reason = format!("stopped, but the last changes cannot be restored: {cause}");
        Err(Error::NotRestorable(reason))
    }

    /// Audits the log regularly, also during a base backup.
    pub(super) async fn keep_auditing(&self) -> Infallible {
        let interval = self.follower.options.interval * AUDIT_INTERVALS;
        let mut pause = interval;
        loop {
            sleep(pause.min(PAUSE_MAX)).await;
            let started = Instant::now();
            pause = match self.audit().await {
                Ok(_) => interval.max(started.elapsed() * AUDIT_PAUSE_FACTOR),
                Err(error) => {
                    (self.follower.report)(Notice::Retrying(error));
                    interval
                }
            };
        }
    }

    /// Takes a backup whenever the log has no recent and complete base.
    pub(super) async fn keep_taking(&self) -> Infallible {
        let mut backoff = Backoff::new(self.follower.poll_interval(), PAUSE_MAX);
        loop {
            match self.take_if_due().await {
                Ok(next_check) => {
                    backoff.reset();
                    // A loss ends the wait early.
                    let _ = timeout(next_check, self.lost.notified()).await;
                }
                Err(error) => {
                    (self.follower.report)(Notice::Retrying(error));
                    sleep(backoff.next_delay()).await;
                }
            }
        }
    }

    /// Returns the time until the next check.
    async fn take_if_due(&self) -> Result<Duration> {
        let Follower { client, backups, options, report, .. } = *self.follower;
        if let Some(base) = self.audit().await? {
            let now_ms = client.timestamp().await?.physical_ms();
            let age = Duration::from_millis(now_ms.saturating_sub(base.end_ts.physical_ms()));
            if age < options.base_interval && !self.downtime.contains(&base.header.backup_ts) {
                return Ok(options.base_interval - age);
            }
        }

        let summary = back_up(client, backups, &options.backup, &Progress::default()).await?;
        report(Notice::Base(summary));
        self.audit().await?;
        // Check again soon, because a resumed backup may be older than the log.
        Ok(self.follower.poll_interval())
    }
}

/// Returns the scheduler entry that marks `log` as unrestorable since `ts`.
pub(super) fn marker(client: &Client, log: &str, ts: TimeStamp) -> Barrier {
    let name = format!("{log}{UNRESTORABLE_SUFFIX}");
    Barrier::new(client, BarrierName::ContinuousBackup(name.as_bytes()), ts, vec![Scope::Cluster])
}

//! Runs a continuous backup: keeps a log growing, and takes the base backups that it needs.
//!
//! After a failure, the backup starts over from the repository, exactly like a restarted process.
//! If the log cannot be continued, the backup closes it and starts a new one, which leaves a gap.

mod bases;
mod key_files;

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use client::Client;
use futures_util::future::LocalBoxFuture;
use tokio::time::{Instant, sleep, timeout};
use types::{Bytes, Code, KeyMode, TimeStamp, sync::Mutex};

use self::{bases::Bases, key_files::KeyFiles};
use super::{
    BackupOptions, BackupSummary, Repository,
    backup::key_modes,
    log_writer::{self, LogWriter},
    repository::WriteLock,
    standby::snapshot::check_not_standby,
    whole_cluster,
};
use crate::{Error, Head, Header, Result};

/// The longest time between polls of the feeds. It is also the time resolution of raw data.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The time without a new checkpoint that is reported. A failover takes less.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a stopping backup tries to save the last changes. Kubernetes allows 30 s.
const STOP_TIMEOUT: Duration = Duration::from_secs(25);

/// How much of that time it waits for a running base backup.
const STOP_BASE_TIMEOUT: Duration = Duration::from_secs(5);

/// Options for [`follow`].
#[derive(Clone, Copy, Debug)]
pub struct FollowOptions {
    /// The time between segments.
    pub interval: Duration,
    /// The age of the newest backup at which a new base is taken.
    pub base_interval: Duration,
    /// How long a stopping backup waits for its last audit. A full audit gets a quarter of this
    /// time, unless there is no earlier audit to continue.
    pub audit_timeout: Duration,
    /// The options for base backups.
    pub backup: BackupOptions,
}

impl Default for FollowOptions {
    fn default() -> FollowOptions {
        FollowOptions {
            interval: Duration::from_secs(10),
            // More than a day, so that a nightly backup comes first.
            base_interval: Duration::from_secs(26 * 3600),
            audit_timeout: Duration::from_secs(20),
            backup: BackupOptions::default(),
        }
    }
}

/// A progress report of [`follow`].
#[derive(Clone, Debug)]
pub enum Notice {
    /// The backup has created or resumed this log.
    Started(Head),
    /// A segment with this number of changes is durable.
    Segment(Head, usize),
    /// A base backup is complete.
    Base(BackupSummary),
    /// The log ends at this checkpoint because of this error. A new log follows.
    Gap(TimeStamp, Error),
    /// The checkpoint is stuck at this timestamp, possibly because of this error.
    Stalled(TimeStamp, Option<client::Error>),
    /// The log cannot be restored because of this error. A new base follows.
    Unrestorable(Error),
    /// This key file was missing or corrupt, and has been written again.
    KeysRepaired(&'static str),
    /// The backup continues after this error.
    Retrying(Error),
}

/// Backs up the cluster's changes until `stop` completes. Then saves the changes up to that time.
///
/// # Errors
/// Returns an error if the backup cannot start, another continuous backup holds the lock, the
/// cluster rejects the backup, or the last changes cannot be saved and audited. Outages are retried.
/// Returns [`Error::NotRestorable`] if the last changes are saved, but have no complete base.
pub async fn follow(
    client: &Client,
    repository: &Repository,
    options: &FollowOptions,
    report: &(dyn Fn(Notice) + Sync),
    stop: impl Future<Output = ()>,
) -> Result<()> {
    follow_until(client, repository, options, report, Box::pin(stop)).await
}

fn follow_until<'a>(
    client: &'a Client,
    repository: &'a Repository,
    options: &'a FollowOptions,
    report: &'a (dyn Fn(Notice) + Sync),
    stop: LocalBoxFuture<'a, ()>,
) -> LocalBoxFuture<'a, Result<()>> {
    Box::pin(async move {
        let (state, client) = &whole_cluster(client).await?;
        if key_modes(state.api_mode, state.key_mode).contains(&KeyMode::Txn) {
            check_not_standby(client).await?;
        }

        let header = Header::new(client.cluster_id(), state.api_mode, TimeStamp::ZERO);
        let follower = Follower {
            client,
            backups: repository,
            logs: repository.for_log(),
            header,
            options,
            report,
            key_files: KeyFiles::default(),
            log: Mutex::new(None),
            is_stopping: AtomicBool::new(false),
        };

        let deadline = async {
            stop.await;
            follower.is_stopping.store(true, Ordering::Relaxed);
            sleep(STOP_TIMEOUT).await;
            let message = format!(
                "stopped without saving the last changes, after trying for {STOP_TIMEOUT:?}"
            );
            client::Error::refused(Code::Timeout, message)
        };
        tokio::select! {
            result = Box::pin(follower.run()) => result,
            error = deadline => Err(error.into()),
        }
    })
}

struct Follower<'a> {
    client: &'a Client,
    backups: &'a Repository,
    /// The same repository, with the lock for logs.
    logs: Repository,
    /// The cluster's header, without a timestamp.
    header: Header,
    options: &'a FollowOptions,
    report: &'a (dyn Fn(Notice) + Sync),
    key_files: KeyFiles,
    /// The log that this process has last started or resumed.
    log: Mutex<Option<String>>,
    is_stopping: AtomicBool,
}

impl Follower<'_> {
    async fn run(&self) -> Result<()> {
        loop {
            match self.logs.with_lock(self.write_logs()).await {
                Err(error) if self.can_retry(&error) => (self.report)(Notice::Retrying(error)),
                result => return result,
            }
            sleep(self.poll_interval() * 5).await;
        }
    }

    fn can_retry(&self, error: &Error) -> bool {
        match error {
            Error::Cluster(error) => !super::retry::is_final(error),
            // A storage that has never worked is probably misconfigured.
            Error::Storage { .. } | Error::NoSpace { .. } => self.log.lock().is_some(),
            _ => false,
        }
    }

    /// Writes to the newest log, and replaces it whenever it cannot be continued.
    async fn write_logs(&self) -> Result<()> {
        loop {
            let error = match Box::pin(self.write_log()).await {
                Err(error) if ends_log(&error) => error,
                result => return result,
            };
            let Some(head) = self.open_head().await? else { return Err(error) };
            (self.report)(Notice::Gap(head.checkpoint, error));
            self.logs.put_head(&Head { feeds: Bytes::new(), ..head }).await?;
            sleep(self.poll_interval()).await;
        }
    }

    async fn write_log(&self) -> Result<()> {
        self.repair_keys().await?;
        let mut writer = match self.open_head().await? {
            Some(head) => {
                LogWriter::resume(self.client, &self.logs, head, self.poll_interval()).await?
            }
            None => {
                let now = Header { backup_ts: self.client.timestamp().await?, ..self.header };
                LogWriter::create(self.client, &self.logs, now, self.poll_interval()).await?
            }
        };
        let bases = Bases::new(self, writer.head.clone(), self.client.timestamp().await?);
        bases.publish(&writer.head).await?;
        self.retire_other_logs(writer.head.header.name()).await?;
        (self.report)(Notice::Started(writer.head.clone()));

        tokio::select! {
            result = Box::pin(self.write_segments(&mut writer, &bases)) => result,
            never = Box::pin(bases.keep_auditing()) => match never {},
            never = Box::pin(bases.keep_taking()) => match never {},
        }
    }

    /// Removes the scheduler's entries for earlier logs, which it would report as stuck.
    async fn retire_other_logs(&self, current: String) -> Result<()> {
        let mut logs = self.logs.logs().await?;
        // The writer releases only the barriers of logs that still have a head.
        let previous = self.log.lock().replace(current.clone());
        if let Some(lost) = previous.filter(|log| *log != current && !logs.contains(log)) {
            log_writer::barrier(self.client, &lost, TimeStamp::ZERO).release().await;
            logs.push(lost);
        }

        for log in logs.iter().filter(|log| **log != current) {
            bases::marker(self.client, log, TimeStamp::ZERO).release().await;
        }
        Ok(())
    }

    /// Returns the head of the cluster's newest log, unless that log is closed.
    async fn open_head(&self) -> Result<Option<Head>> {
        let (heads, unreadable) = self.logs.heads().await?;
        for error in unreadable {
            (self.report)(Notice::Retrying(error));
        }
        let newest = heads.into_iter().rfind(|head| head.header.is_compatible(&self.header));
        Ok(newest.filter(|head| !head.feeds.is_empty()))
    }

    async fn write_segments(&self, writer: &mut LogWriter<'_>, bases: &Bases<'_>) -> Result<()> {
        let mut flushed_at = Instant::now();
        let mut advanced_at = Instant::now();

        while !self.is_stopping.load(Ordering::Relaxed) {
            let checkpoint = writer.feeds.checkpoint();
            let remaining = self.options.interval.saturating_sub(flushed_at.elapsed());
            writer.collect(Instant::now() + remaining.min(POLL_INTERVAL)).await?;

            if writer.feeds.checkpoint() > checkpoint {
                advanced_at = Instant::now();
            } else if advanced_at.elapsed() >= STALL_TIMEOUT {
                (self.report)(Notice::Stalled(checkpoint, writer.feeds.last_error()));
                advanced_at = Instant::now();
            }

            if writer.is_full() || flushed_at.elapsed() >= self.options.interval {
                self.flush(writer).await?;
                flushed_at = Instant::now();
            }
            bases.publish(&writer.head).await?;
        }
        self.finish(writer, bases).await
    }

    /// Saves the last changes, and fails unless they can be restored.
    async fn finish(&self, writer: &mut LogWriter<'_>, bases: &Bases<'_>) -> Result<()> {
        let save = async {
            let last_reset = writer.head.resets.last().cloned();
            self.catch_up(writer).await?;
            // Raw records and resets are exact only after their read, so they need a second round.
            let has_new_reset = writer.head.resets.last() != last_reset.as_ref();
            if has_new_reset || writer.feeds.has_mode(KeyMode::Raw) {
                self.catch_up(writer).await?;
            }
            Ok::<_, Error>(())
        };
        let limit = self.options.audit_timeout;
        let audit = bases.audit_before_stop(limit / 4);
        let (saved, audited) = tokio::join!(save, timeout(limit, audit));
        saved?;
        let Ok(audited) = audited else {
            let reason = format!(
                "saved the last changes, but could not confirm within {limit:?} that they are \
                 restorable; rerun the backup until `tinykv status` shows its checkpoint"
            );
            return Err(Error::NotRestorable(reason));
        };

        // Only the newest base was audited, so the last checkpoint must be restored from it.
        if audited?.is_some_and(|base| base.end_ts > writer.head.checkpoint) {
            self.catch_up(writer).await?;
        }

        let deadline = Instant::now() + STOP_BASE_TIMEOUT;
        loop {
            bases.publish(&writer.head).await?;
            match bases.first_ts() {
                Some(ts) if ts <= writer.head.checkpoint => {
                    return bases.publish(&writer.head).await;
                }
                Some(_) => self.catch_up(writer).await?,
                None if Instant::now() < deadline => sleep(self.poll_interval()).await,
                None => break,
            }
        }

        let log = writer.head.header.name();
        Err(Error::NotRestorable(format!(
            "stopped, but the last changes cannot be restored: log {log} has no complete base"
        )))
    }

    /// Writes segments until the checkpoint has passed the present.
    async fn catch_up(&self, writer: &mut LogWriter<'_>) -> Result<()> {
        let now = self.client.timestamp().await?;
        while writer.head.checkpoint < now {
            writer.collect(Instant::now() + self.poll_interval()).await?;
            self.flush(writer).await?;
        }
        Ok(())
    }

    async fn flush(&self, writer: &mut LogWriter<'_>) -> Result<()> {
        self.check_lock().await?;
        self.repair_keys().await?;
        // A cluster that was empty at the start may have become a standby.
        if writer.feeds.has_mode(KeyMode::Txn) {
            check_not_standby(self.client).await?;
        }

        if let Some(changes) = writer.flush().await? {
            (self.report)(Notice::Segment(writer.head.clone(), changes));
        }
        Ok(())
    }

    /// Fails if the lock file is gone, because the lock then excludes no other writer.
    async fn check_lock(&self) -> Result<()> {
        let lock = WriteLock::LOG.name;
        if self.logs.list("").await?.iter().any(|name| name == lock) {
            return Ok(());
        }
        let reason = format!("{lock} is missing, so the repository may have been deleted");
        Err(Error::Storage { name: self.logs.storage().name(), reason })
    }

    async fn repair_keys(&self) -> Result<()> {
        for name in self.key_files.repair(&self.logs).await? {
            (self.report)(Notice::KeysRepaired(name));
        }
        Ok(())
    }

    fn poll_interval(&self) -> Duration {
        self.options.interval.min(POLL_INTERVAL)
    }
}

/// Returns true if `error` means that the log cannot be continued.
fn ends_log(error: &Error) -> bool {
    match error {
        Error::Cluster(error) => {
            matches!(error.code(), Code::BelowSafePoint | Code::KeyModeConflict)
        }
        Error::SafePointExceeded | Error::Corrupt { .. } => true,
        _ => false,
    }
}

//! Runs a continuous backup: keeps a log growing, and takes the base backups that it needs.
//!
//! After a failure, the backup starts over from the repository, exactly like a restarted process.
//! If the log cannot be continued, the backup closes it and starts a new one, which leaves a gap.

use std::{
    convert::Infallible,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use client::{Client, Kind, changes::is_below_safe_point};
use futures_util::future::LocalBoxFuture;
use runtime::Backoff;
use tokio::time::{Instant, sleep};
use types::{Bytes, Code, KeyMode, TimeStamp};

use super::{
    BackupOptions, BackupSummary, Progress, Repository, back_up, log_writer::LogWriter,
    whole_cluster,
};
use crate::{Error, Head, Header, Result};

/// The longest time between polls of the feeds. It is also the time resolution of raw data.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The time without a new checkpoint that is reported. A failover takes less.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a stopping backup tries to save the last changes. Kubernetes allows 30 s.
const STOP_TIMEOUT: Duration = Duration::from_secs(25);

/// The longest delay before a failed base backup is retried.
const BASE_RETRY_DELAY_MAX: Duration = Duration::from_secs(300);

/// Options for [`follow`].
#[derive(Clone, Copy, Debug)]
pub struct FollowOptions {
    /// The time between segments.
    pub interval: Duration,
    /// The age of the newest backup at which a new base is taken.
    pub base_interval: Duration,
    /// The options for base backups.
    pub backup: BackupOptions,
}

impl Default for FollowOptions {
    fn default() -> FollowOptions {
        FollowOptions {
            interval: Duration::from_secs(10),
            // More than a day, so that a nightly backup comes first.
            base_interval: Duration::from_secs(26 * 3600),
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
    /// The backup continues after this error.
    Retrying(Error),
}

/// Backs up the cluster's changes until `stop` completes. Then saves the changes up to that time.
///
/// # Errors
/// Returns an error if the backup cannot start, another continuous backup holds the lock, the
/// cluster rejects the backup, or the last changes cannot be saved. Outages are retried.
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
        let header = Header::new(client.cluster_id(), state.api_mode, TimeStamp::ZERO);
        let follower = Follower {
            client,
            backups: repository,
            logs: repository.for_log(),
            header,
            options,
            report,
            has_started: AtomicBool::new(false),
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
    has_started: AtomicBool,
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
            Error::Cluster(error) => !matches!(error.kind(), Kind::Refused | Kind::Bug),
            // A storage that has never worked is probably misconfigured.
            Error::Storage { .. } => self.has_started.load(Ordering::Relaxed),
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
        let mut writer = match self.open_head().await? {
            Some(head) => {
                LogWriter::resume(self.client, &self.logs, head, self.poll_interval()).await?
            }
            None => {
                let now = Header { backup_ts: self.client.timestamp().await?, ..self.header };
                LogWriter::create(self.client, &self.logs, now, self.poll_interval()).await?
            }
        };
        self.has_started.store(true, Ordering::Relaxed);
        (self.report)(Notice::Started(writer.head.clone()));

        let log = Head::new(writer.head.header);
        tokio::select! {
            result = self.write_segments(&mut writer) => result,
            never = Box::pin(self.take_bases(&log)) => match never {},
        }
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

    async fn write_segments(&self, writer: &mut LogWriter<'_>) -> Result<()> {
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
        }

        // Raw records are dated after their read, so only a second checkpoint passes them.
        self.catch_up(writer).await?;
        if writer.feeds.has_mode(KeyMode::Raw) {
            self.catch_up(writer).await?;
        }
        Ok(())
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
        if let Some(changes) = writer.flush().await? {
            (self.report)(Notice::Segment(writer.head.clone(), changes));
        }
        Ok(())
    }

    /// Takes a backup whenever the log has no recent base.
    async fn take_bases(&self, log: &Head) -> Infallible {
        let mut backoff = Backoff::new(self.poll_interval(), BASE_RETRY_DELAY_MAX);
        loop {
            match self.take_base_if_due(log).await {
                Ok(next_check) => {
                    backoff.reset();
                    sleep(next_check).await;
                }
                Err(error) => {
                    (self.report)(Notice::Retrying(error));
                    sleep(backoff.next_delay()).await;
                }
            }
        }
    }

    /// Returns the time until the next check.
    async fn take_base_if_due(&self, log: &Head) -> Result<Duration> {
        let timeline = self.backups.timeline().await?;
        let now_ms = self.client.timestamp().await?.physical_ms();
        if let Some(base) = timeline.bases_at(log, TimeStamp::MAX).next_back() {
            let age = Duration::from_millis(now_ms.saturating_sub(base.end_ts.physical_ms()));
            if age < self.options.base_interval {
                return Ok(self.options.base_interval - age);
            }
        }

        let summary =
            back_up(self.client, self.backups, &self.options.backup, &Progress::default()).await?;
        (self.report)(Notice::Base(summary));
        // Check again soon, because a resumed backup may be older than the log.
        Ok(self.poll_interval())
    }

    fn poll_interval(&self) -> Duration {
        self.options.interval.min(POLL_INTERVAL)
    }
}

/// Returns true if `error` means that the log cannot be continued.
fn ends_log(error: &Error) -> bool {
    match error {
        Error::Cluster(error) => {
            is_below_safe_point(error) || error.code() == Code::KeyModeConflict
        }
        Error::SafePointExceeded | Error::Corrupt { .. } => true,
        _ => false,
    }
}

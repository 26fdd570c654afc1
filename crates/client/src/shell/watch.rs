//! Drives a watch: chooses the key mode, polls the change feed, and spills or rewinds large windows.

mod spill;

use std::{io, time::Duration};

use futures_util::future::BoxFuture;
use tokio::{
    task::{JoinHandle, spawn_blocking},
    time::{Instant, sleep_until, timeout},
};
use types::{ApiMode, Cf, Code, KeyMode, TimeStamp};

use self::spill::Spill;
use super::{Changes, Client};
use crate::{
    Error, Result,
    changes::{Change, Cursor, Event, FeedOptions, Start},
    watch::{
        WatchEvent, WatchOptions, WatchStart,
        sequencer::{Action, Sequencer},
    },
};

/// The interval between polls of the key mode, and of older stores, which cannot wait for changes.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A watch of up to this many regions reads at a new timestamp in each poll. A larger watch lets
/// idle regions hibernate.
const FRESH_REGIONS_MAX: usize = 16;

/// The smallest page that a watch requests from a store, however small its buffer is.
const PAGE_BYTES_MIN: usize = 64 << 10;

/// The size of the changes that are read from a spill at once.
const MERGE_BYTES: usize = 256 << 10;

/// A stream of the changes to a key range. Created by [`Client::watch`].
///
/// A watch polls the stores only during [`Watch::next`], so a slow consumer needs no extra memory.
/// It does not hold garbage collection back.
#[derive(Debug)]
pub struct Watch {
    client: Client,
    options: WatchOptions,
    sequencer: Sequencer,
    opened_ts: TimeStamp,
    /// `None` until the first write has pinned the cluster's key mode.
    key_mode: Option<KeyMode>,
    key_mode_check_at: Instant,
    /// `None` before the first poll and after a rewind.
    feed: Option<Changes>,
    /// The feed's cursors at its last checkpoint.
    cursors: Option<Vec<Cursor>>,
    overflow: Overflow,
    /// The checkpoint that follows the spilled changes.
    held_checkpoint: Option<Event>,
}

/// The part of the current window that is on disk. Tasks do the I/O, so that [`Watch::next`] neither
/// blocks nor loses their results.
#[derive(Debug, Default)]
enum Overflow {
    #[default]
    None,
    /// A run with this median timestamp is being written.
    Writing(JoinHandle<io::Result<Box<Spill>>>, TimeStamp),
    Written(Box<Spill>),
    Merging(JoinHandle<io::Result<(Vec<Change>, Box<Spill>)>>),
    /// The window was partly delivered, so it cannot be read again.
    Failed(Error),
}

impl Overflow {
    /// Starts to append a run, which must not be empty.
    fn write(&mut self, run: Vec<Change>) {
        let median_ts = run[run.len() / 2].ts;
        let previous = std::mem::take(self);
        let task = spawn_blocking(move || {
            let mut spill = match previous {
                Overflow::Written(spill) => spill,
                _ => Box::new(Spill::create()?),
            };
            spill.write(&run).map(|()| spill)
        });
        *self = Overflow::Writing(task, median_ts);
    }

    /// Starts to read the next changes.
    fn merge(&mut self) {
        let Overflow::Written(mut spill) = std::mem::take(self) else {
            unreachable!("a merge should follow the writes");
        };
        *self = Overflow::Merging(spawn_blocking(move || Ok((spill.read(MERGE_BYTES)?, spill))));
    }
}

impl Client {
    /// Opens a watch. The watch covers every write that begins after this call has returned.
    /// Opening it scans the range, and is not limited by the client's timeout unless a store fails.
    ///
    /// A watch does not pin the key mode of a new cluster. It waits for the first write instead.
    ///
    /// # Errors
    /// Returns an error if the range is empty, if the start is in the future, or for any of the
    /// reasons of [`Watch::next`].
    pub async fn watch(&self, options: WatchOptions) -> Result<Watch> {
        if options.range.is_empty() {
            return Err(Error::refused(Code::InvalidRequest, "cannot watch an empty key range"));
        }
        self.wait_for_scope(self.inner.call.timeout).await?;

        let now = self.timestamp().await?;
        if let WatchStart::After(token) = options.start
            && token.ts > now
        {
            let message = format!("cannot watch from {}: the timestamp is in the future", token.ts);
            return Err(Error::refused(Code::InvalidRequest, message));
        }

        let mut watch = Watch {
            client: self.clone(),
            sequencer: Sequencer::new(&options, now),
            opened_ts: now,
            key_mode: self.watched_key_mode(&options).await?,
            key_mode_check_at: Instant::now() + POLL_INTERVAL,
            feed: None,
            cursors: None,
            overflow: Overflow::None,
            held_checkpoint: None,
            options,
        };
        match watch.key_mode {
            Some(key_mode) => watch.establish(key_mode).await?,
            None => watch.sequencer.on_empty_cluster(now),
        }
        Ok(watch)
    }

    /// Returns the key mode to watch, or `None` if the cluster has none yet.
    fn watched_key_mode<'a>(
        &'a self,
        options: &'a WatchOptions,
    ) -> BoxFuture<'a, Result<Option<KeyMode>>> {
        Box::pin(async move {
            let state = self.reported_state().await?;
            let key_mode = match (state.api_mode, state.key_mode, options.key_mode) {
                (ApiMode::V1, Some(pinned), Some(named)) if named != pinned => {
                    let message = format!("cannot watch {named} keys: the key mode is {pinned}");
                    return Err(Error::refused(Code::KeyModeConflict, message));
                }
                (ApiMode::V1, pinned, _) => pinned,
                (_, _, named) => named.or(Some(KeyMode::Raw)),
            };

            if key_mode == Some(KeyMode::Txn) && options.cf != Cf::Default {
                let message = "cannot watch a column family of transactional keys";
                return Err(Error::refused(Code::InvalidRequest, message));
            }
            Ok(key_mode)
        })
    }
}

impl Watch {
    /// Waits for the next event. Returns `None` only at the end of a watch with
    /// [`WatchOptions::once`]. Dropping the future loses no event.
    ///
    /// # Errors
    /// Returns a [retryable](Error::is_retryable) error during an outage. The next call then
    /// continues without a gap. Any other error is final, for example if the caller may not read
    /// the range, or if the watch is [below the GC safe point](crate::changes::is_below_safe_point).
    pub async fn next(&mut self) -> Result<Option<WatchEvent>> {
        loop {
            let event = self.sequencer.pop();
            if event.is_some() || self.sequencer.has_ended() {
                return Ok(event);
            }
            self.poll().await?;
        }
    }

    /// Returns the next event if it has already been received.
    pub fn try_next(&mut self) -> Option<WatchEvent> {
        self.sequencer.pop()
    }

    /// Returns the watched key mode, or `None` while the cluster has no key mode.
    pub fn key_mode(&self) -> Option<KeyMode> {
        self.key_mode
    }

    /// Returns the number of pages that stores have scanned since the last call. Unlike the log, a
    /// scan does not reveal versions that were written and erased within its window.
    #[doc(hidden)]
    pub fn take_scanned_pages(&mut self) -> u64 {
        self.feed.as_mut().map_or(0, Changes::take_scanned_pages)
    }

    /// Polls until a store has accepted the watch, and the watch can miss no later write.
    async fn establish(&mut self, key_mode: KeyMode) -> Result<()> {
        self.poll_feed(key_mode).await?;

        // The feed emits the reset of a transactional snapshot before it contacts a store.
        if key_mode == KeyMode::Txn && self.sequencer.position() == WatchStart::Snapshot {
            self.poll_feed(key_mode).await?;
        }
        while self.sequencer.position() == WatchStart::Now {
            self.poll_feed(key_mode).await?;
        }
        Ok(())
    }

    async fn poll(&mut self) -> Result<()> {
        let Some(key_mode) = self.key_mode else { return self.poll_key_mode().await };
        match &mut self.overflow {
            Overflow::Written(_) if self.held_checkpoint.is_some() => self.overflow.merge(),
            Overflow::None | Overflow::Written(_) => self.poll_feed(key_mode).await?,
            Overflow::Writing(task, median_ts) => match join(task).await {
                Ok(spill) => self.overflow = Overflow::Written(spill),
                Err(error) => {
                    tracing::warn!(%error, "cannot sort a watch's backlog in TMPDIR, reading it in parts");
                    self.sequencer.shorten(*median_ts);
                    self.rewind();
                }
            },
            Overflow::Merging(task) => {
                let merged = join(task).await;
                self.overflow = self.on_merged(merged);
            }
            Overflow::Failed(error) => return Err(error.clone()),
        }
        Ok(())
    }

    fn on_merged(&mut self, merged: io::Result<(Vec<Change>, Box<Spill>)>) -> Overflow {
        match merged {
            Ok((changes, _)) if changes.is_empty() => {
                let checkpoint =
                    self.held_checkpoint.take().expect("the window should be complete");
                self.on_event(KeyMode::Txn, checkpoint);
                Overflow::None
            }
            Ok((changes, spill)) => {
                for change in changes {
                    self.sequencer.deliver_change(change);
                }
                Overflow::Written(spill)
            }
            Err(error) => {
                let message = format!("cannot read the watch's temporary file: {error}");
                Overflow::Failed(Error::refused(Code::DiskIo, message))
            }
        }
    }

    fn on_event(&mut self, key_mode: KeyMode, event: Event) {
        match self.sequencer.on_event(key_mode, event) {
            Action::Continue => {}
            Action::Save => self.cursors = self.feed.as_ref().map(Changes::cursors),
            Action::Rewind => self.rewind(),
        }
    }

    fn rewind(&mut self) {
        self.feed = None;
        self.overflow = Overflow::None;
        self.held_checkpoint = None;
    }

    /// Checks whether the key mode has been pinned. Reports a failure only after the client's
    /// timeout, so that the consumer does not notice a scheduler failover.
    fn poll_key_mode(&mut self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let started = Instant::now();
            loop {
                sleep_until(self.key_mode_check_at).await;
                self.key_mode_check_at = Instant::now() + POLL_INTERVAL;

                let result = self.client.watched_key_mode(&self.options).await;
                let has_time = started.elapsed() < self.client.inner.call.timeout;
                if !(has_time && result.as_ref().is_err_and(Error::is_retryable)) {
                    self.key_mode = result?;
                    return Ok(());
                }
            }
        })
    }

    /// Passes one batch of the feed to the sequencer.
    fn poll_feed(&mut self, key_mode: KeyMode) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            if self.feed.is_none() {
                let options = self.feed_options(key_mode);
                self.feed = Some(self.client.changes(options, self.start(key_mode)).await?);
            }
            let feed = self.feed.as_mut().expect("the feed should be open");
            if key_mode == KeyMode::Txn {
                feed.set_until_max(self.sequencer.until_max());
            }

            // A timeout without an error means that the feed is scanning a large range.
            let after = self.client.inner.call.timeout;
            let events = loop {
                if let Ok(events) = timeout(after, feed.next()).await {
                    break events?;
                }
                if let Some(error) = feed.last_error() {
                    let cause = Some(Box::new(error.clone()));
                    return Err(Error::Timeout { operation: "watch".to_owned(), after, cause });
                }
            };

            for event in events {
                match (&event, &self.overflow) {
                    _ if self.feed.is_none() => break,
                    (Event::Checkpoint { .. }, Overflow::Written(_)) => {
                        self.held_checkpoint = Some(event)
                    }
                    _ => self.on_event(key_mode, event),
                }
            }

            if self.sequencer.is_full() || self.held_checkpoint.is_some() {
                let run = self.sequencer.take_run();
                if !run.is_empty() {
                    self.overflow.write(run);
                }
            }
            Ok(())
        })
    }

    fn feed_options(&self, key_mode: KeyMode) -> FeedOptions {
        let mut options = FeedOptions::new(key_mode, vec![self.options.range.clone()]);
        options.interval = POLL_INTERVAL;
        options.aligned = true;
        options.low_latency = true;
        options.fresh_regions_max = FRESH_REGIONS_MAX;
        options.timeout = self.client.inner.call.attempt;
        options.limits.page_bytes =
            self.options.buffer_bytes.clamp(PAGE_BYTES_MIN, options.limits.page_bytes);
        options
    }

    fn start(&self, key_mode: KeyMode) -> Start {
        match (&self.cursors, self.sequencer.position()) {
            (Some(cursors), _) => Start::Resume(cursors.clone()),
            (None, WatchStart::Now) if key_mode == KeyMode::Raw => Start::Now,
            (None, WatchStart::Now) => Start::After { ts: self.opened_ts, digest: None },
            (None, WatchStart::Snapshot) => Start::Snapshot,
            (None, WatchStart::After(token)) => Start::After { ts: token.ts, digest: token.digest },
        }
    }
}

async fn join<T>(task: &mut JoinHandle<io::Result<T>>) -> io::Result<T> {
    task.await?
}

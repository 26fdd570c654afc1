//! Drives a watch: chooses the key mode, polls the change feed, and spills or rewinds large windows.

mod query;
mod spill;
mod stream;

use std::{io, time::Duration};

use futures_util::future::BoxFuture;
use proto::internal::ListDeletionsRequest;
use tokio::{
    task::{JoinHandle, spawn_blocking},
    time::{Instant, sleep_until, timeout_at},
};
use types::{ApiMode, Cf, Code, KeyMode, KeyRange, TimeStamp};

pub use self::stream::Watch;
use self::{query::Query, spill::Spill};
use super::{Changes, Client};
use crate::{
    Error, Result,
    changes::{Change, Cursor, Event, FeedOptions, Start},
    watch::{
        ResumeToken, WatchOptions, WatchStart,
        erasures::{Erasures, Records},
        sequencer::{Action, Sequencer},
    },
};

/// The interval between polls of the key mode, and of stores that decline to wait for changes.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A watch of up to this many regions reads at a new timestamp in each poll. A larger watch lets
/// idle regions hibernate.
const FRESH_REGIONS_MAX: usize = 16;

/// The smallest page that a watch requests from a store, however small its buffer is.
const PAGE_BYTES_MIN: usize = 64 << 10;

/// The size of the changes that are read from a spill at once.
const MERGE_BYTES: usize = 256 << 10;

/// The least memory for deadlines. It holds about 20,000 short keys, so that a region of a million
/// expiring keys is scanned at most once per 2% of them.
const DEADLINE_BYTES_MIN: usize = 4 << 20;

/// The state of a [`Watch`].
#[derive(Debug)]
struct Driver {
    client: Client,
    options: WatchOptions,
    sequencer: Sequencer,
    opened_ts: TimeStamp,
    /// `None` until the first write has pinned the cluster's key mode.
    key_mode: Option<KeyMode>,
    key_mode_check_at: Instant,
    key_mode_query: Query<Option<KeyMode>>,
    /// `None` before the first poll and after a rewind.
    feed: Option<Changes>,
    /// The feed's cursors at its last checkpoint.
    cursors: Option<Vec<Cursor>>,
    overflow: Overflow,
    /// The checkpoint that follows the spilled changes.
    held_checkpoint: Option<Event>,
    /// The checkpoint that waits for the records of range deletions.
    unchecked: Option<ResumeToken>,
    records_query: Query<Records>,
    erasures: Erasures,
    scanned_pages: u64,
    /// The start of the wait for the feed. It outlives a cancelled call, so that a consumer with
    /// short timeouts also learns of an outage.
    waiting_since: Option<Instant>,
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
                _ => Box::new(Spill::new()),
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
    pub async fn watch(&self, mut options: WatchOptions) -> Result<Watch> {
        if options.range.is_empty() {
            return Err(Error::refused(Code::InvalidRequest, "cannot watch an empty key range"));
        }
        if options.start == WatchStart::After(ResumeToken::SNAPSHOT) {
            options.start = WatchStart::Snapshot;
        }
        self.wait_for_scope(self.inner.call.timeout).await?;

        let now = self.timestamp().await?;
        if let WatchStart::After(token) = options.start
            && token.ts > now
        {
            let message = format!("cannot watch from {}: the timestamp is in the future", token.ts);
            return Err(Error::refused(Code::InvalidRequest, message));
        }

        // Without a key mode there is no scan to check. Dropping the digest causes the reset.
        let key_mode = self.watched_key_mode(&options).await?;
        if let (None, WatchStart::After(token)) = (key_mode, options.start) {
            let records = Box::pin(self.clone().deletion_records(options.range.clone(), token.ts));
            if records.await?.invalidate(token) {
                options.start = WatchStart::After(token.ts.into());
            }
        }

        let mut driver = Driver {
            client: self.clone(),
            sequencer: Sequencer::new(&options, now),
            opened_ts: now,
            key_mode,
            key_mode_check_at: Instant::now() + POLL_INTERVAL,
            key_mode_query: Query::default(),
            feed: None,
            cursors: None,
            overflow: Overflow::None,
            held_checkpoint: None,
            unchecked: None,
            records_query: Query::default(),
            erasures: Erasures::default(),
            scanned_pages: 0,
            waiting_since: None,
            options,
        };
        match driver.key_mode {
            Some(key_mode) => driver.establish(key_mode).await?,
            None => driver.sequencer.on_empty_cluster(now),
        }
        Ok(Watch::new(driver))
    }

    /// Returns the key mode to watch, or `None` if the cluster has none yet.
    fn watched_key_mode<'a>(
        &'a self,
        options: &'a WatchOptions,
    ) -> BoxFuture<'a, Result<Option<KeyMode>>> {
        Box::pin(async move {
            let state = self.cluster_state().await?;
            let key_mode = match (state.api_mode, state.key_mode, options.key_mode) {
                (ApiMode::V1, Some(pinned), Some(named)) if named != pinned => {
                    let message = format!("cannot watch {named} keys: the key mode is {pinned}");
                    return Err(Error::refused(Code::KeyModeConflict, message));
                }
                (ApiMode::V1, pinned, _) => pinned,
                (_, _, Some(named)) => Some(named),
                (_, _, None) => Some(self.default_key_mode().await?),
            };

            if key_mode == Some(KeyMode::Txn) && options.cf != Cf::Default {
                let message = "cannot watch a column family of transactional keys";
                return Err(Error::refused(Code::InvalidRequest, message));
            }
            Ok(key_mode)
        })
    }

    /// Reads the records of the deletions in the transactional keys `range` after `since`.
    async fn deletion_records(self, range: KeyRange, since: TimeStamp) -> Result<Records> {
        let layout = self.txn_layout();
        let watched = layout.request_range(range.clone());
        let KeyRange { start: start_key, end: end_key } = watched.clone();
        let request = ListDeletionsRequest { cluster_id: 0, since: since.0, start_key, end_key };
        let response = self.inner.scheduler.list_deletions(request).await?;
        if response.is_unrecorded {
            let message = "cannot watch: the cluster's feature level is too low to record range \
                           deletions; run `tinykv level raise`";
            return Err(Error::refused(Code::Unsupported, message));
        }

        let mut deletions = Vec::new();
        for deletion in response.deletions {
            let deleted = KeyRange::new(deletion.start_key, deletion.end_key);
            if deleted.overlaps(&watched) {
                // A bound outside the keyspace has no user key, and becomes unbounded.
                let bound = |key| layout.user_key(key).unwrap_or_default();
                let keys = KeyRange::new(bound(&deleted.start), bound(&deleted.end));
                deletions.push((keys.intersect(&range), TimeStamp(deletion.end_ts)));
            }
        }
        Ok(Records { deletions, intact_since: TimeStamp(response.intact_since) })
    }
}

impl Driver {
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

    /// Makes one step towards the next event. The sequencer gets events only at the end of a step,
    /// so dropping the future loses none.
    async fn poll(&mut self) -> Result<()> {
        let Some(key_mode) = self.key_mode else { return self.poll_key_mode().await };
        if let Some(checkpoint) = self.unchecked {
            return self.check_erasures(checkpoint).await;
        }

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
        // A reset in a sorted window is not delivered, but rewinds the feed.
        if let Event::Reset { range, .. } = &event
            && self.follows_checkpoint(key_mode)
            && self.sequencer.sorted_since(key_mode).is_none()
        {
            self.erasures.on_reset(range.clone());
        }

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

    /// Returns whether the consumer is owed every version in the current window.
    fn follows_checkpoint(&self, key_mode: KeyMode) -> bool {
        key_mode == KeyMode::Txn && matches!(self.sequencer.position(), WatchStart::After(_))
    }

    /// Returns whether the current window must pass [`Driver::check_erasures`].
    fn needs_check(&self, key_mode: KeyMode) -> bool {
        self.erasures.needs_check()
            && match self.cursors {
                None => !self.erasures.has_reset(&self.options.range),
                // An unsorted window is already delivered, so the next window gets its check.
                Some(_) => self.sequencer.sorted_since(key_mode).is_some(),
            }
    }

    /// Completes the window up to `checkpoint`, or replaces it with resets.
    async fn check_erasures(&mut self, checkpoint: ResumeToken) -> Result<()> {
        let WatchStart::After(since) = self.sequencer.position() else {
            unreachable!("a checked window should follow a checkpoint");
        };
        let range = self.options.range.clone();
        let list = move |client: Client| client.deletion_records(range.clone(), since.ts);
        let records = self.records_query.run(&self.client, list).await?;
        self.unchecked = None;

        let ResumeToken { ts, digest } = checkpoint;
        let resets = if self.cursors.is_none() && records.invalidate(since) {
            self.cursors = Some(vec![Cursor::after_reset(self.options.range.clone(), since.ts)]);
            vec![self.options.range.clone()]
        } else {
            self.erasures.check(records, self.cursors.as_deref_mut().unwrap_or_default(), ts)
        };
        if resets.is_empty() {
            self.on_checkpoint(KeyMode::Txn, Event::Checkpoint { ts, digest });
            return Ok(());
        }

        self.rewind();
        for range in resets {
            self.erasures.on_reset(range.clone());
            self.sequencer.reset(range, TimeStamp(since.ts.0 + 1));
        }
        Ok(())
    }

    /// Passes a checkpoint to the sequencer, or holds it until the spilled changes are merged.
    fn on_checkpoint(&mut self, key_mode: KeyMode, checkpoint: Event) {
        if matches!(self.overflow, Overflow::Written(_)) {
            self.held_checkpoint = Some(checkpoint);
            self.spill();
        } else {
            self.on_event(key_mode, checkpoint);
        }
    }

    fn spill(&mut self) {
        let run = self.sequencer.take_run();
        if !run.is_empty() {
            self.overflow.write(run);
        }
    }

    /// Checks whether the key mode has been pinned.
    async fn poll_key_mode(&mut self) -> Result<()> {
        sleep_until(self.key_mode_check_at).await;

        let options = self.options.clone();
        let read = move |client: Client| {
            let options = options.clone();
            async move { client.watched_key_mode(&options).await }
        };
        let result = self.key_mode_query.run(&self.client, read).await;
        self.key_mode_check_at = Instant::now() + POLL_INTERVAL;
        self.key_mode = result?;
        Ok(())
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
                let started = *self.waiting_since.get_or_insert_with(Instant::now);
                let result = match started.checked_add(after) {
                    Some(deadline) => timeout_at(deadline, feed.next()).await,
                    None => Ok(feed.next().await),
                };
                self.waiting_since = None;
                if let Ok(events) = result {
                    break events?;
                }
                if let Some(error) = feed.last_error() {
                    let cause = Some(Box::new(error.clone()));
                    return Err(Error::Timeout { operation: "watch".to_owned(), after, cause });
                }
            };

            let scanned_pages = feed.take_scanned_pages();
            self.scanned_pages += scanned_pages;
            if scanned_pages > 0 && self.follows_checkpoint(key_mode) {
                self.erasures.on_scan();
            }

            for event in events {
                match event {
                    _ if self.feed.is_none() => break,
                    Event::Checkpoint { ts, digest } if self.needs_check(key_mode) => {
                        self.unchecked = Some(ResumeToken { ts, digest });
                    }
                    Event::Checkpoint { .. } => self.on_checkpoint(key_mode, event),
                    _ => self.on_event(key_mode, event),
                }
            }
            if self.sequencer.is_full() && self.unchecked.is_none() {
                self.spill();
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

        // A watch that ends once it has caught up needs no future deadlines.
        let deadline_bytes = DEADLINE_BYTES_MIN.max(self.options.buffer_bytes / 4);
        options.deadline_bytes = if self.options.once { 0 } else { deadline_bytes };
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

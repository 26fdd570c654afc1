//! Merges the change feeds of a whole cluster, one per key mode, into a stream of log records.

use std::time::Duration;

use client::{
    Changes, Client, ClusterState, ExpiringPair,
    changes::{self, Digest, Event, FeedOptions, Start},
};
use futures_util::future::select_all;
use tokio::time::sleep;
use types::{ApiMode, KeyMode, TimeStamp};

use super::{backup::key_modes, cursors::SavedFeed, retry::with_retries};
use crate::{
    Head, Header, KeySet, Result,
    log::{Change, Record},
};

/// The feeds of a cluster. A cluster whose key mode is undecided has no keys, and needs no feed.
pub(super) struct Feeds {
    client: Client,
    header: Header,
    poll_interval: Duration,
    feeds: Vec<Feed>,
    /// The last timestamp at which the key mode was undecided.
    empty_ts: TimeStamp,
}

struct Feed {
    key_mode: KeyMode,
    changes: Changes,
    checkpoint: TimeStamp,
}

/// Events of one feed.
pub(super) struct Batch {
    key_mode: KeyMode,
    events: Vec<Event>,
}

impl Feeds {
    /// Starts the feeds, and waits until they are certain to report every later change.
    pub(super) async fn start(
        client: &Client,
        header: Header,
        poll_interval: Duration,
    ) -> Result<Feeds> {
        let mut feeds = Feeds::new(client, &Head::new(header), poll_interval);
        for &key_mode in modes_in_use(client.cluster_state().await?) {
            feeds.add(key_mode, Start::Now, TimeStamp::ZERO).await?;
        }
        while feeds.checkpoint() == TimeStamp::ZERO {
            feeds.next().await?;
        }
        Ok(feeds)
    }

    /// Resumes the feeds that are saved in `head`.
    pub(super) async fn resume(
        client: &Client,
        head: &Head,
        saved: Vec<SavedFeed>,
        poll_interval: Duration,
    ) -> Result<Feeds> {
        let mut feeds = Feeds::new(client, head, poll_interval);
        for SavedFeed { key_mode, checkpoint, cursors } in saved {
            feeds.add(key_mode, Start::Resume(cursors), checkpoint).await?;
        }
        Ok(feeds)
    }

    fn new(client: &Client, head: &Head, poll_interval: Duration) -> Feeds {
        Feeds {
            client: client.clone(),
            header: head.header,
            poll_interval,
            feeds: Vec::new(),
            empty_ts: head.checkpoint,
        }
    }

    /// Returns the next batch, or `None` after a poll of an empty cluster. May be cancelled.
    pub(super) async fn next(&mut self) -> Result<Option<Batch>> {
        if self.feeds.is_empty() {
            self.poll_key_mode().await?;
            return Ok(None);
        }

        // The first ready feed wins, so let the feeds take turns.
        self.feeds.rotate_left(1);
        let (events, index, _) =
            select_all(self.feeds.iter_mut().map(|feed| Box::pin(feed.changes.next()))).await;
        let events = events?;

        let feed = &mut self.feeds[index];
        if let Some(Event::Checkpoint { ts, .. }) = events.last() {
            feed.checkpoint = feed.checkpoint.max(*ts);
        }
        Ok(Some(Batch { key_mode: feed.key_mode, events }))
    }

    /// Returns the timestamp up to which the returned batches have every change.
    pub(super) fn checkpoint(&self) -> TimeStamp {
        self.feeds.iter().map(|feed| feed.checkpoint).min().unwrap_or(self.empty_ts)
    }

    /// Returns true if a feed reads `key_mode`.
    pub(super) fn has_mode(&self, key_mode: KeyMode) -> bool {
        self.feeds.iter().any(|feed| feed.key_mode == key_mode)
    }

    /// Returns false if the cluster has released the key mode of a feed.
    pub(super) fn match_cluster(&self, state: ClusterState) -> bool {
        self.feeds.iter().all(|feed| modes_in_use(state).contains(&feed.key_mode))
    }

    /// Returns an error that a feed has retried since its last checkpoint.
    pub(super) fn last_error(&self) -> Option<client::Error> {
        self.feeds.iter().find_map(|feed| feed.changes.last_error().cloned())
    }

    /// Returns the state after the returned batches.
    pub(super) fn save(&self) -> Vec<SavedFeed> {
        let save = |feed: &Feed| SavedFeed {
            key_mode: feed.key_mode,
            checkpoint: feed.checkpoint,
            cursors: feed.changes.cursors(),
        };
        self.feeds.iter().map(save).collect()
    }

    async fn add(&mut self, key_mode: KeyMode, start: Start, checkpoint: TimeStamp) -> Result<()> {
        let mut options = FeedOptions::new(key_mode, self.header.ranges(key_mode));
        options.interval = self.poll_interval;
        options.lag_max = options.lag_max.min(10 * self.poll_interval);
        let changes = self.client.changes(options, start).await?;
        self.feeds.push(Feed { key_mode, changes, checkpoint });
        Ok(())
    }

    /// Starts the feed once the cluster's first write has decided the key mode.
    async fn poll_key_mode(&mut self) -> Result<()> {
        let now = self.client.timestamp().await?;
        let Some(key_mode) = self.client.cluster_state().await?.key_mode else {
            self.empty_ts = now;
            sleep(self.poll_interval).await;
            return Ok(());
        };

        // The first transaction may have chosen its commit timestamp before `empty_ts`. The digest
        // of an empty range then causes a reset.
        let start = Start::After { ts: self.empty_ts, digest: Some(Digest::default()) };
        self.add(key_mode, start, self.empty_ts).await
    }
}

impl Batch {
    /// Converts the events to records. Raw records get a timestamp from after their read, so that a
    /// restore never includes a later write.
    pub(super) async fn into_records(self, client: &Client) -> Result<Vec<Record>> {
        let is_raw = self.key_mode == KeyMode::Raw;
        let key_sets: &[KeySet] = if is_raw { &KeySet::RAW } else { &[KeySet::Txn] };

        let mut records = Vec::new();
        for event in self.events {
            match event {
                Event::Change(changes::Change { cf, key, value, ts, expire_at_ms, .. }) => {
                    let key_set = if is_raw { KeySet::Raw(cf) } else { KeySet::Txn };
                    let change = match value {
                        Some(value) => Change::Put(ExpiringPair { key, value, expire_at_ms }),
                        None => Change::Delete(key),
                    };
                    records.push(Record { key_set, ts, change });
                }
                Event::Reset { range, ts, .. } => {
                    for &key_set in key_sets {
                        records.push(Record { key_set, ts, change: Change::Reset(range.clone()) });
                    }
                }
                _ => {}
            }
        }

        if is_raw && !records.is_empty() {
            let read_ts = with_retries(async || client.timestamp().await).await?;
            for record in &mut records {
                record.ts = read_ts;
            }
        }
        Ok(records)
    }
}

/// Returns the kinds of keys that a cluster can hold now.
pub(super) fn modes_in_use(state: ClusterState) -> &'static [KeyMode] {
    match (state.api_mode, state.key_mode) {
        (ApiMode::V1, None) => &[],
        (api_mode, key_mode) => key_modes(api_mode, key_mode),
    }
}

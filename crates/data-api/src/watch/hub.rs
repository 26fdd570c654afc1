//! Assigns watchers to shared feeds, and tracks what each watcher has read from its feed.
//!
//! A watcher without a suitable feed starts one for the prefix that it has in common with the
//! nearest feed. A family of prefixes such as `users/N/` therefore needs only a few feeds. A feed
//! scans its range and receives all changes to it, so distant ranges keep separate feeds.

use std::{
    collections::HashSet,
    sync::{Arc, atomic::Ordering::SeqCst},
    time::Duration,
};

use client::{Client, KeyLayout, WatchOptions};
use tokio::{
    sync::{Mutex, Notify, watch},
    time::{Instant, timeout_at},
};
use types::{Bytes, Code, KeyMode, KeyRange, TimeStamp};

use super::feed::{Batch, Cache, Effect, Feed, Status, Topic, common_len, enclosing_prefix};
use crate::encoding::Encoding;

/// The maximum number of feeds. When idle, they poll about as many times per second.
const FEEDS_MAX: usize = 1024;

/// The regions that a widened feed may have for each prefix that is watched within it.
const REGIONS_PER_PREFIX: usize = 4;

/// The sort buffer of a feed, which is a store's largest page.
const BUFFER_BYTES: usize = 4 << 20;

/// How long watchers wait for a new feed, before they start without it.
const OPENING_WAIT: Duration = Duration::from_millis(250);

/// The shared feeds of a scheduler.
#[derive(Debug, Default)]
pub(super) struct Hub {
    cache: Arc<Cache>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    feeds: Vec<Registration>,
    last_id: u64,
}

/// The keyspace of a feed, and the key mode that its watchers have named.
type Scope = (Option<u32>, Option<KeyMode>);

#[derive(Debug)]
struct Registration {
    scope: Scope,
    range: KeyRange,
    prefix: Bytes,
    /// Whether the feed serves parts of its range. One watcher of a whole cluster must not make all
    /// other watchers depend on every region.
    is_widened: bool,
    started_at: Instant,
    feed: Arc<Feed>,
}

/// A watcher's position in a feed.
pub(super) struct Subscription {
    id: u64,
    feed: Arc<Feed>,
    topic: Arc<Topic>,
    status: watch::Receiver<Status>,
    pub(super) wake: Arc<Notify>,
    /// The number of the next batch.
    next: u64,
    /// A timestamp from after the subscription. A watch that has reached it has read the stores
    /// later than any earlier batch did, so it has also seen their resets and raw writes.
    start_ts: TimeStamp,
    /// A timestamp from after the watcher's own last read of raw keys, until the feed reaches it.
    raw_read_ts: Option<TimeStamp>,
    /// The watcher's own last checkpoint of transactional keys, until the feed reaches it.
    ahead_ts: Option<TimeStamp>,
    /// The feed's number of scanned pages at the time of the subscription.
    scanned_pages: u64,
}

/// The result of reading a subscription.
pub(super) enum Read {
    Batch(Arc<Batch>),
    /// The watcher has all events up to this timestamp.
    Idle(TimeStamp),
    Retrying(Code),
    Gap,
}

impl Hub {
    /// Subscribes to the range of `options`. `layout` is only used to count regions.
    pub(super) async fn subscribe(
        &self,
        client: &Client,
        layout: KeyLayout,
        options: &WatchOptions,
        encoding: Encoding,
    ) -> client::Result<Subscription> {
        let scope = (client.txn_layout().keyspace(), options.key_mode);
        let mut state = self.state.lock().await;
        state.feeds.retain(|it| !matches!(*it.feed.status.borrow(), Status::Ended));
        let range = state.choose_range(client, layout, scope, &options.range).await?;

        let found = state.feeds.iter().position(|it| it.scope == scope && it.range == range);
        let index = found.unwrap_or(state.feeds.len());
        if index >= FEEDS_MAX {
            let message = format!("this scheduler already watches {FEEDS_MAX} unrelated ranges");
            return Err(client::Error::refused(Code::ServerIsBusy, message));
        }
        if found.is_none() {
            state.feeds.push(Registration {
                scope,
                range: range.clone(),
                prefix: enclosing_prefix(&range),
                is_widened: false,
                started_at: Instant::now(),
                feed: Arc::new(Feed::new(Arc::clone(&self.cache))),
            });
        }
        state.feeds[index].is_widened |= range != options.range;
        state.last_id += 1;

        let feed = Arc::clone(&state.feeds[index].feed);
        let deadline = state.feeds[index].started_at + OPENING_WAIT;
        let mut subscription = Subscription::new(state.last_id, &feed, &options.range, encoding);
        drop(state);
        if found.is_none() {
            let mut shared = WatchOptions::range(range);
            shared.key_mode = options.key_mode;
            shared.buffer_bytes = BUFFER_BYTES;
            tokio::spawn(feed.run(client.clone(), shared));
        }

        // After a timeout, the subscription starts with a gap.
        let opened = subscription.status.wait_for(|status| !matches!(status, Status::Opening));
        let _ = timeout_at(deadline, opened).await;
        subscription.next = subscription.topic.published.load(SeqCst);
        subscription.scanned_pages = subscription.feed.scanned_pages.load(SeqCst);
        subscription.start_ts = client.timestamp().await?;
        Ok(subscription)
    }
}

impl State {
    /// Returns the range of the existing or new feed that should serve `range`.
    async fn choose_range(
        &self,
        client: &Client,
        layout: KeyLayout,
        scope: Scope,
        range: &KeyRange,
    ) -> client::Result<KeyRange> {
        let feeds = Vec::from_iter(self.feeds.iter().filter(|it| it.scope == scope));
        let narrowest = feeds
            .iter()
            .filter(|it| it.range == *range || (it.is_widened && it.range.covers(range)))
            .max_by_key(|it| it.prefix.len());
        if let Some(feed) = narrowest {
            return Ok(feed.range.clone());
        }

        let prefix = enclosing_prefix(range);
        let Some(len) = feeds.iter().map(|it| common_len(&it.prefix, &prefix)).max() else {
            return Ok(range.clone());
        };
        let wide = KeyRange::prefix(&prefix[..len]);
        let prefixes: usize =
            feeds.iter().filter(|it| wide.covers(&it.range)).map(|it| it.feed.prefixes()).sum();
        let regions_max = REGIONS_PER_PREFIX * (prefixes + 1);

        let KeyRange { start, end } = layout.request_range(wide.clone());
        let end = if end.is_empty() { end } else { layout.region_key(&end) };
        let keys = KeyRange::new(layout.region_key(&start), end);
        let regions = client.regions(keys, regions_max + 1).await?;
        Ok(if regions.len() > regions_max { range.clone() } else { wide })
    }
}

impl Subscription {
    fn new(id: u64, feed: &Arc<Feed>, range: &KeyRange, encoding: Encoding) -> Subscription {
        let wake = Arc::new(Notify::new());
        Subscription {
            id,
            feed: Arc::clone(feed),
            topic: feed.join(id, range, encoding, Arc::clone(&wake)),
            status: feed.status.subscribe(),
            wake,
            next: 0,
            start_ts: TimeStamp::MAX,
            raw_read_ts: None,
            ahead_ts: None,
            scanned_pages: 0,
        }
    }

    pub(super) fn has_gap(&self) -> bool {
        matches!(self.status(), Status::Ended) || self.unread().is_none()
    }

    /// Returns whether the feed can take over from a watch that has a checkpoint at `ts`.
    pub(super) fn can_continue_from(&self, ts: TimeStamp) -> bool {
        ts >= self.start_ts && matches!(self.status(), Status::At(..))
    }

    pub(super) fn key_mode(&self) -> Option<KeyMode> {
        self.feed.key_mode.get().copied()
    }

    /// Notes that the watcher may hold raw values from as late as `ts`. The unread batches can have
    /// older values, so the watcher gets only the last value of each key once the feed is at `ts`.
    pub(super) fn skip_raw_values_before(&mut self, ts: TimeStamp) {
        self.raw_read_ts = Some(ts);
    }

    /// Notes that the watcher holds the versions up to `ts`. If a range deletion erases one of them
    /// before the feed scans it, the feed sees no reason for a reset. Such a scan is therefore a gap.
    pub(super) fn hold_versions_until(&mut self, ts: TimeStamp) {
        self.ahead_ts = Some(ts);
    }

    pub(super) fn read(&mut self) -> Read {
        // The feed publishes its batches before its status, so the status must be read first.
        let status = self.status();
        if self.ahead_ts.is_some() && self.feed.scanned_pages.load(SeqCst) != self.scanned_pages {
            return Read::Gap;
        }
        self.ahead_ts.take_if(|ahead_ts| matches!(status, Status::At(ts) if ts >= *ahead_ts));

        if self.raw_read_ts.is_none() && self.next < self.topic.published.load(SeqCst) {
            let Some(batch) = self.feed.cache.get(&self.topic, self.next) else { return Read::Gap };
            self.next += 1;
            return Read::Batch(batch);
        }

        match (status, self.raw_read_ts) {
            (Status::At(ts), None) => Read::Idle(ts),
            (Status::At(ts), Some(read_ts)) if ts >= read_ts => {
                self.last_values(ts).map_or(Read::Gap, |batch| Read::Batch(Arc::new(batch)))
            }
            (Status::At(..) | Status::Opening, _) => Read::Idle(TimeStamp::ZERO),
            (Status::Retrying(code), _) => Read::Retrying(code),
            (Status::Ended, _) => Read::Gap,
        }
    }

    /// Merges the unread batches, without the raw values that a later event replaces.
    fn last_values(&mut self, checkpoint: TimeStamp) -> Option<Batch> {
        let unread = self.unread()?;
        let mut merged = Batch::default();
        let mut written = HashSet::<&[u8]>::new();
        let mut resets = Vec::<&KeyRange>::new();
        for entry in unread.iter().flat_map(|batch| &batch.entries).rev() {
            match &entry.effect {
                Effect::RawWrite(key) => {
                    if !written.insert(key) || resets.iter().any(|range| range.contains(key)) {
                        continue;
                    }
                }
                Effect::RawReset(range) => resets.push(range),
                // The feed is from before a change of the key mode.
                Effect::Version(..) => return None,
            }
            merged = merged.with(entry.clone(), &self.feed.cache)?;
        }

        merged.entries.reverse();
        merged.checkpoint = Some(checkpoint);
        self.next += unread.len() as u64;
        self.raw_read_ts = None;
        Some(merged)
    }

    fn unread(&self) -> Option<Vec<Arc<Batch>>> {
        let numbers = self.next..self.topic.published.load(SeqCst);
        numbers.map(|number| self.feed.cache.get(&self.topic, number)).collect()
    }

    fn status(&self) -> Status {
        *self.status.borrow()
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.feed.leave(self.id, &self.topic);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::watch::feed::Entry;

    fn subscribe() -> [Subscription; 2] {
        let feed = Arc::new(Feed::new(Arc::default()));
        [1, 2].map(|id| Subscription::new(id, &feed, &KeyRange::all(), Encoding::Utf8))
    }

    fn publish(Subscription { feed, topic, .. }: &Subscription, ts: u64, value: &str) {
        let entry = Entry { text: value.into(), effect: Effect::RawWrite("key".into()) };
        feed.cache.insert(topic, Batch::default().with(entry, &feed.cache).unwrap());
        topic.published.fetch_add(1, SeqCst);
        feed.status.send_replace(Status::At(TimeStamp(ts)));
    }

    #[test]
    fn stalled_watcher_gets_a_gap_and_delays_no_other() {
        let [mut reading, mut stalled] = subscribe();
        for ts in 1..100 {
            publish(&reading, ts, &"v".repeat(1 << 20));
            assert!(matches!(reading.read(), Read::Batch(_)));
        }
        assert!(matches!(stalled.read(), Read::Gap));
    }

    #[test]
    fn scan_is_a_gap_only_for_a_watcher_that_is_ahead_of_the_feed() {
        let [mut level, mut ahead] = subscribe();
        publish(&level, 5, "value");
        for (watcher, ts) in [(&mut level, 5), (&mut ahead, 6)] {
            watcher.hold_versions_until(TimeStamp(ts));
            assert!(matches!(watcher.read(), Read::Batch(_)));
        }

        level.feed.scanned_pages.fetch_add(1, SeqCst);
        publish(&level, 7, "value");
        assert!(matches!((level.read(), ahead.read()), (Read::Batch(_), Read::Gap)));
    }

    #[test]
    fn raw_value_does_not_go_back_when_the_feed_takes_over() {
        let [mut watcher, _] = subscribe();
        watcher.skip_raw_values_before(TimeStamp(2));
        publish(&watcher, 1, "old");
        assert!(matches!(watcher.read(), Read::Idle(TimeStamp::ZERO)));

        publish(&watcher, 2, "new");
        let Read::Batch(batch) = watcher.read() else { panic!("expected a batch") };
        assert!(matches!(&batch.entries[..], [entry] if &*entry.text == "new"));
    }
}

//! A consumer that drives [`Feed`] in virtual time, and passes its events to the checker.
//!
//! Until the faults end, the consumer pauses at random, so that log truncation and GC overtake it. It
//! also crashes, and then returns to the position and the data that it saved last.

use std::{future::Future, pin::Pin, rc::Rc, time::Duration};

use check::feed::{Base, Put, Replay};
use client::{
    Error, KeyLayout, RegionCache,
    changes::{Cursor, Event, Feed, FeedOptions, Input, Output, Start},
    request::{Route, RouteQuery},
};
use types::{Bytes, Code, KeyMode, KeyRange, Region, StoreId, TimeStamp};

use super::{FeedRecorder, Progress, transport};
use crate::{
    checker::Violation,
    counts::count,
    rng::{log_uniform, pick},
    store::txn::{
        client::{Client, micros},
        gc::{Barrier, Barriers},
        port,
    },
    world::Time,
};

/// The inputs that a feed waits for.
type InFlight = Vec<Pin<Box<dyn Future<Output = Input>>>>;

/// A client that consumes one feed after another.
pub(super) struct Consumer {
    pub(super) client: Rc<Client>,
    pub(super) key_mode: KeyMode,
    pub(super) has_deadlines: bool,
    /// All keys that the workloads write, in order.
    pub(super) keys: Vec<Bytes>,
    pub(super) recorder: FeedRecorder,
    pub(super) barriers: Rc<Barriers>,
    pub(super) progress: Rc<Progress>,
}

/// A feed across the crashes of its consumer.
struct Subscription<'a> {
    consumer: &'a Consumer,
    options: FeedOptions,
    /// The probabilities of a pause and of a crash after each step.
    pause_probability: f64,
    crash_probability: f64,
    /// Whether the consumer holds GC at its checkpoint, as a backup does.
    holds_gc: bool,
    barrier: Option<Barrier<'a>>,
    /// The consumer's data. It is `None` until the feed has its first timestamp.
    replay: Option<Replay>,
    /// The state that survives a crash.
    saved_start: Start,
    saved_replay: Option<Replay>,
}

impl Consumer {
    /// Consumes feeds forever. A feed only ends if GC overtakes it.
    pub(super) async fn run(self) {
        loop {
            let mut subscription = self.subscribe().await;
            while subscription.run().await {
                count("feed_restarts");
            }
        }
    }

    async fn subscribe(&self) -> Subscription<'_> {
        let ts = self.client.timestamp_with_retry().await;
        if self.has_fault(0.3) {
            self.pause().await;
        }

        let options = self.sample_options();
        let rng = &mut *self.client.rng();
        let starts = [Start::Now, Start::Snapshot, Start::After { ts, digest: None }];
        Subscription {
            consumer: self,
            options,
            pause_probability: *pick(rng, &[0.0, 0.005, 0.03]),
            crash_probability: *pick(rng, &[0.0, 0.005, 0.03]),
            holds_gc: rng.chance(0.3),
            barrier: None,
            replay: None,
            saved_start: pick(rng, &starts).clone(),
            saved_replay: None,
        }
    }

    fn sample_options(&self) -> FeedOptions {
        let rng = &mut *self.client.rng();
        let (left, right) = self.keys.split_at(self.keys.len() / 2);
        let low = pick(rng, left).clone();
        let high = pick(rng, right).clone();
        let ranges = match rng.range(0..5) {
            0 => vec![KeyRange::new(low, high)],
            1 => vec![KeyRange::new("", low), KeyRange::new(high, "")],
            _ => vec![KeyRange::all()],
        };

        let mut options = FeedOptions::new(self.key_mode, ranges);
        options.interval = Duration::from_secs_f64(log_uniform(rng, 0.1, 1.0));
        options.aligned = rng.chance(0.5);
        options.low_latency = rng.chance(0.7);
        options.fresh_regions_max = *pick(rng, &[0, 0, 2, 16]);
        options.lag_max = Duration::from_secs(*pick(rng, &[2, 10]));
        options.timeout = self.client.timeout();
        options.limits.page_bytes = *pick(rng, &[100, 1_000, 1 << 20]);
        options.limits.scan_records = *pick(rng, &[8, 50, 10_000]);
        options.limits.log_bytes = *pick(rng, &[500, 5_000, 1 << 20]);
        options.limits.polls = *pick(rng, &[1, 3, 64]);
        if self.has_deadlines {
            options.deadline_bytes = *pick(rng, &[0, 1, 500, 1 << 20, 1 << 20]);
        }
        options
    }

    /// Returns true with this probability, until the faults have ended.
    fn has_fault(&self, probability: f64) -> bool {
        self.progress.goal.get().is_none() && self.client.chance(probability)
    }

    async fn pause(&self) {
        count("feed_pauses");
        let time = log_uniform(&mut self.client.rng(), 0.3e6, 15e6);
        self.client.sleep(time as Time).await;
    }

    /// Waits for a response or for the feed's timer.
    async fn next_input(&self, feed: &Feed, in_flight: &mut InFlight) -> Input {
        let Some(wake_at) = feed.wake_at() else { return port::next(in_flight).await };
        let timer = self.client.sleep(micros(wake_at.saturating_sub(self.client.now())) + 1);
        port::either(port::next(in_flight), timer).await.unwrap_or(Input::Tick)
    }

    /// Checks that GC explains a final error. A cursor at the safe point itself is still valid.
    fn on_failure(&self, feed: &Feed, error: &Error) {
        let safe_point = self.barriers.txn_safe_point();
        let since = lowest_since(feed).unwrap_or_default();
        if error.code() == Code::BelowSafePoint && since < safe_point {
            return count("feed_overtaken_by_gc");
        }
        let details = format!("feed at {since} failed with safe point {safe_point}: {error}");
        self.recorder.check(|_| Err(Violation::new("only GC ends a feed", details)));
    }
}

impl Subscription<'_> {
    /// Runs the feed from the saved state. Returns true after a crash, and false if the feed failed.
    async fn run(&mut self) -> bool {
        let consumer = self.consumer;
        let mut feed = self.open();
        let mut cache = RegionCache::default();
        let mut in_flight = InFlight::new();
        let mut input = Input::Tick;

        loop {
            let mut outputs = Vec::new();
            feed.step(consumer.client.now(), input, &mut cache, &mut outputs);
            if self.replay.is_none() {
                self.replay = lowest_since(&feed).map(|since| self.start_replay(since));
            }
            for output in outputs {
                if let Err(error) = self.on_output(output, &mut in_flight) {
                    consumer.on_failure(&feed, &error);
                    return false;
                }
            }

            if self.replay.is_some() && consumer.has_fault(5.0 * self.crash_probability) {
                self.save_cursors(&feed);
            }
            if consumer.has_fault(self.pause_probability) {
                consumer.pause().await;
            }
            if consumer.has_fault(self.crash_probability) {
                return true;
            }
            input = consumer.next_input(&feed, &mut in_flight).await;
        }
    }

    fn open(&mut self) -> Feed {
        let client = &self.consumer.client;
        client.trace((self.options.clone(), self.saved_start.clone()));
        self.replay.clone_from(&self.saved_replay);

        let layout = match self.consumer.key_mode {
            KeyMode::Raw => KeyLayout::RawV1,
            KeyMode::Txn => KeyLayout::TxnV1,
        };
        Feed::new(self.options.clone(), self.saved_start.clone(), layout, client.seed())
            .expect("feed options and saved cursors should be valid")
    }

    fn start_replay(&mut self, since: TimeStamp) -> Replay {
        self.hold_gc(since);
        let base = match (&self.saved_start, self.consumer.key_mode) {
            (Start::Snapshot, _) | (Start::After { .. }, KeyMode::Raw) => Base::Sent,
            _ => Base::Known,
        };
        let is_watched = |key: &&Bytes| self.options.ranges.iter().any(|range| range.contains(key));
        let keys = self.consumer.keys.iter().filter(is_watched).map(|key| key.to_vec());
        Replay::new(keys, since.0, base)
    }

    fn on_output(&mut self, output: Output, in_flight: &mut InFlight) -> client::Result<()> {
        let client = Rc::clone(&self.consumer.client);
        let timeout = self.options.timeout;
        match output {
            Output::Send { id, target, request } => in_flight.push(Box::pin(async move {
                let reply = transport::send(&client, target.store, request, timeout).await;
                client.trace((target.store, reply.clone()));
                Input::Reply(id, reply)
            })),
            Output::Check { id, target, check } => in_flight.push(Box::pin(async move {
                let reply = transport::check(&client, target.store, check, timeout).await;
                client.trace((target.store, reply.clone()));
                Input::Checked(target.store, id, reply)
            })),
            Output::ScanRoutes(range) => in_flight
                .push(Box::pin(async move { Input::Routes(scan_routes(&client, range).await) })),
            Output::Ask(query) => in_flight.push(Box::pin(async move {
                let down = Error::SchedulerUnreachable { failures: Vec::new() };
                Input::Route(client.route(query).await.unwrap_or(Err(down)))
            })),
            Output::Timestamp => {
                in_flight.push(Box::pin(async move { Input::Timestamp(client.timestamp().await) }));
            }
            Output::Resolve { id, machine } => in_flight.push(Box::pin(async move {
                count("feed_lock_resolutions");
                Input::Resolved(id, client.drive(*machine).await)
            })),
            Output::Event(event) => {
                self.check(&event);
                self.on_event(&event);
                client.trace(event);
            }
            Output::Failed(error) => return Err(error),
        }
        Ok(())
    }

    fn check(&mut self, event: &Event) {
        let replay = self.replay.as_mut().expect("a feed with events should have cursors");
        self.consumer.recorder.check(|history| match event {
            Event::Change(change) => {
                let value = change.value.as_ref().map(|value| Put {
                    bytes: value.to_vec(),
                    deadline: change.expire_at_ms.map(|ms| TimeStamp::compose(ms, 0).0),
                });
                replay.change(history, &change.key, change.ts.0, change.commit_ts.0, value)
            }
            Event::Reset { range, ts } => replay.reset(history, ts.0, |key| range.contains(key)),
            Event::Checkpoint { ts, .. } => replay.checkpoint(history, ts.0),
            other => panic!("unexpected feed event: {other:?}"),
        });
    }

    fn on_event(&mut self, event: &Event) {
        count(match (event, self.consumer.key_mode) {
            (Event::Change(_), KeyMode::Raw) => "feed_raw_changes",
            (Event::Change(_), KeyMode::Txn) => "feed_txn_changes",
            (Event::Reset { .. }, KeyMode::Raw) => "feed_raw_resets",
            (Event::Reset { .. }, KeyMode::Txn) => "feed_txn_resets",
            _ => "feed_checkpoints",
        });

        let Event::Checkpoint { ts, digest } = *event else { return };
        self.consumer.progress.checkpoint.set(ts);
        self.hold_gc(ts);

        // A watcher resumes from a checkpoint alone.
        if digest.is_some() && self.options.ranges.len() == 1 && self.consumer.client.chance(0.5) {
            self.save(Start::After { ts, digest });
        }
    }

    /// Moves the GC barrier. After the faults, every consumer holds one, so that it can catch up.
    fn hold_gc(&mut self, ts: TimeStamp) {
        if self.holds_gc || self.consumer.progress.goal.get().is_some() {
            self.barrier = self.consumer.barriers.hold(ts);
        }
    }

    fn save_cursors(&mut self, feed: &Feed) {
        let reload =
            |cursor: &Cursor| Cursor::decode(&cursor.encode()).expect("cursor should decode");
        self.save(Start::Resume(feed.cursors().iter().map(reload).collect()));
    }

    fn save(&mut self, start: Start) {
        self.saved_start = start;
        self.saved_replay.clone_from(&self.replay);
    }
}

/// Returns a page of up to three routes.
async fn scan_routes(
    client: &Client,
    mut range: KeyRange,
) -> client::Result<Vec<(Region, Option<StoreId>)>> {
    let mut page = Vec::new();
    loop {
        let down = Error::SchedulerUnreachable { failures: Vec::new() };
        let route = client.route(RouteQuery::RegionOf(range.start)).await.ok_or(down)??;
        let Route::Region { region, leader } = route else { return Ok(page) };
        range.start = region.range.end.clone();
        page.push((region, leader));
        if page.len() == 3 || range.start.is_empty() || range.is_empty() {
            return Ok(page);
        }
    }
}

fn lowest_since(feed: &Feed) -> Option<TimeStamp> {
    feed.cursors().iter().map(Cursor::since).min()
}

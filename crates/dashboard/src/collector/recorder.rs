//! Records the history, the heatmap and the events, whether or not a page is open.
//!
//! Every member probes the stores itself, so its history continues without a quorum. Only the
//! leader sees region traffic and events. Each member copies these from all other members, so they
//! survive both a leader change and a rolling restart.
//!
//! The work does not grow with the number of idle regions.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use health::format::count;
use proto::internal::{
    ConsoleEvent, ProbeRequest, SyncCursor, SyncRequest, SyncResponse,
    console_event::{Severity, Topic},
};
use rpc::monitoring::usage::UsageMeter;
use runtime::{Clock, Rng};
use scheduler::{Event, Events, StoreFilter};
use scheduler_server::web::{Pauses, StoreWatcher};
use tokio::time::sleep;
use types::{
    RegionId,
    sync::{Mutex, MutexGuard},
};

use crate::collector::{
    describe,
    heatmap::{self, Columns},
    history::History,
    nodes::{Nodes, call},
    service::BATCH_REGIONS,
    timeline::Timeline,
};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// The delays before the first samples, which are short so that a new cluster soon has a chart.
const FIRST_SAMPLE_DELAYS_S: [u64; 4] = [1, 1, 1, 2];

/// Busy regions report their traffic at this interval.
const COLUMN_INTERVAL: Duration = Duration::from_secs(10);
const FIRST_COLUMN_DELAY: Duration = Duration::from_secs(2);

/// How often the leader collects events, and how often a member copies from the others.
const EVENT_INTERVAL: Duration = Duration::from_secs(1);

/// A missing leader or member becomes an event after this many intervals. An ordinary election
/// takes less.
const MISSED_INTERVALS_MIN: u32 = 3;

/// The limits of one `Sync` response, which keep the response near 1 MiB.
const SYNC_EVENTS_MAX: usize = 500;
const SYNC_COLUMNS_MAX: usize = 32;

/// What this member has recorded. Clones share the records.
#[derive(Clone, Debug)]
pub(crate) struct Recorder {
    records: Arc<Mutex<Records>>,
    clock: Arc<dyn Clock>,
    /// Identifies this process. It is never 0.
    start_nonce: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Records {
    pub(crate) history: History,
    pub(crate) columns: Columns,
    pub(crate) timeline: Timeline,
    /// The number of events that this member created.
    created: u64,
    /// The time of the last event that this member created.
    last_created_ms: u64,
}

impl Recorder {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Recorder {
        let start_nonce = Rng::from_entropy().range(1..=u64::MAX / 2);
        Recorder { records: Arc::default(), clock, start_nonce }
    }

    pub(crate) fn records(&self) -> MutexGuard<'_, Records> {
        self.records.lock()
    }

    /// Returns the records after `cursor`, for another member.
    pub(crate) fn sync(&self, mut cursor: SyncCursor) -> SyncResponse {
        let records = self.records();
        let start_nonce = self.start_nonce;
        let mut response = SyncResponse::default();
        if cursor.start_nonce != start_nonce {
            cursor = SyncCursor { start_nonce, ..SyncCursor::default() };
            response.samples = records.history.samples().cloned().collect();
            response.rollups = records.history.rollups.samples().cloned().collect();
        }

        let events = records.timeline.after(&mut cursor.event_sequence, SYNC_EVENTS_MAX);
        let columns = records.columns.after(&mut cursor.column_sequence, SYNC_COLUMNS_MAX);
        SyncResponse { cursor: Some(cursor), events, columns, ..response }
    }

    /// Records until the future is dropped or the scheduler fails.
    pub(crate) async fn run(&self, nodes: &Nodes) {
        tokio::join!(
            self.sample_nodes(nodes),
            self.sample_regions(nodes),
            self.collect_events(nodes),
            self.copy_from_members(nodes),
        );
    }

    async fn sample_nodes(&self, nodes: &Nodes) {
        let mut delays = FIRST_SAMPLE_DELAYS_S.into_iter().map(Duration::from_secs);
        let own_usage = UsageMeter::new(Arc::clone(&self.clock));
        let mut probe_time = Duration::ZERO;
        loop {
            sleep(delays.next().unwrap_or(SAMPLE_INTERVAL).saturating_sub(probe_time)).await;
            let Some(topology) = nodes.topology() else { return };
            nodes.close_unused(&topology);

            let at_ms = self.clock.wall_ms();
            let start = self.clock.monotonic();
            let (probes, mut members) = tokio::join!(
                nodes.probe_stores(&topology, ProbeRequest::default()),
                nodes.member_usage(&topology),
            );
            members.insert(nodes.pd.member().id, own_usage.read());

            let stores = probes.into_iter().map(|(store, probe)| (store, probe.ok())).collect();
            self.records().history.record(at_ms, stores, members, topology.regions);
            probe_time = self.clock.monotonic().saturating_sub(start);
        }
    }

    async fn sample_regions(&self, nodes: &Nodes) {
        sleep(FIRST_COLUMN_DELAY).await;
        loop {
            if nodes.pd.scheduler().check_leader().is_ok() {
                self.record_column(nodes).await;
            }
            sleep(COLUMN_INTERVAL).await;
        }
    }

    /// Adds a column with the current traffic to the heatmap.
    async fn record_column(&self, nodes: &Nodes) {
        // Read in batches, so that other requests can use the scheduler in between.
        let scheduler = nodes.pd.scheduler();
        let mut active = Vec::new();
        let mut first = RegionId(0);
        while let Ok(batch) =
            scheduler.inspect(|member| member.state().active_regions(first, BATCH_REGIONS))
            && let Some((last, ..)) = batch.last()
        {
            let next = last.0.checked_add(1);
            active.extend(batch.into_iter().map(|(_, range, rate)| (range, rate)));
            let Some(next) = next else { break };
            first = RegionId(next);
            tokio::task::yield_now().await;
        }

        let at_ms = self.clock.wall_ms();
        let column = if active.len() <= BATCH_REGIONS {
            Ok(heatmap::column(at_ms, &active))
        } else {
            tokio::task::spawn_blocking(move || heatmap::column(at_ms, &active)).await
        };
        // The task fails only at shutdown or by a panic, which the panic hook reports.
        if let Ok(column) = column {
            self.records().columns.insert(column, at_ms);
        }
    }

    /// Collects the core's events, and watches the leadership and the stores' liveness.
    async fn collect_events(&self, nodes: &Nodes) {
        let scheduler = nodes.pd.scheduler();
        let id = scheduler.member_id();
        let mut leadership = scheduler.leadership();
        // The watcher exists while this member is the leader.
        let mut watcher: Option<StoreWatcher> = None;
        let mut previous = self.clock.monotonic();
        let mut leaderless = 0;
        let mut was_disk_slow = false;
        let mut pauses = Pauses::default();

        loop {
            let now = self.clock.monotonic();
            if let Some(length) = pauses.poll(now) {
                self.add(now, describe::pause(nodes.pd.member().id, length));
            }

            let current = *leadership.borrow_and_update();
            if current.is_serving && watcher.is_none() {
                let message = format!("scheduler {id} became the leader");
                self.add_now(describe::new(Topic::Scheduler, Severity::Neutral, message));
                // A new leader's events carry no valid time until its first tick.
                previous = self.clock.monotonic();
            }
            watcher = current.is_serving.then(|| watcher.unwrap_or_default());

            leaderless = if current.leader.is_some() { 0 } else { leaderless + 1 };
            if leaderless == MISSED_INTERVALS_MIN + 1 {
                let message = format!("scheduler {id} has no leader");
                self.add_now(describe::new(Topic::Scheduler, Severity::Critical, message));
            }

            was_disk_slow = self.watch_disk(nodes, was_disk_slow);
            self.add_core_events(nodes, scheduler.take_events(), previous);
            previous = self.clock.monotonic();
            if let Some(watcher) = &mut watcher {
                self.watch_stores(nodes, watcher, pauses, now);
            }

            // Wake up early if the leadership changes.
            let _ = tokio::time::timeout(EVENT_INTERVAL, leadership.changed()).await;
        }
    }

    /// Adds events that happened after the monotonic time `since`.
    fn add_core_events(&self, nodes: &Nodes, Events { events, dropped }: Events, since: Duration) {
        if events.is_empty() {
            return;
        }
        let Some(keys) = nodes.key_format() else { return };

        for (at, event) in events {
            // The first member lists itself only when the second member joins.
            if matches!(&event, Event::MemberAdded(member) if member.id == nodes.pd.member().id) {
                continue;
            }
            self.add(at.max(since), describe::event(&event, &keys));
        }

        if dropped > 0 {
            let omitted = count(usize::try_from(dropped).unwrap_or(usize::MAX), "more event");
            let message = format!("{omitted} in the same second not recorded");
            self.add_now(describe::new(Topic::Region, Severity::Neutral, message));
        }
    }

    /// Records a change in the state of this member's disk. Returns whether the disk is slow.
    fn watch_disk(&self, nodes: &Nodes, was_slow: bool) -> bool {
        let is_slow = nodes.pd.scheduler().disk_delay().is_some();
        if is_slow != was_slow {
            let (severity, verb) = if is_slow {
                (Severity::Warning, "has")
            } else {
                (Severity::Good, "no longer has")
            };
            let message = format!("scheduler {} {verb} a slow or hung disk", nodes.pd.member().id);
            self.add_now(describe::new(Topic::Scheduler, severity, message));
        }
        is_slow
    }

    fn watch_stores(
        &self,
        nodes: &Nodes,
        watcher: &mut StoreWatcher,
        pauses: Pauses,
        now: Duration,
    ) {
        let read = nodes.pd.scheduler().inspect(|member| {
            let stores = member.state().all_stores(StoreFilter::All).map(|stores| stores.value);
            let config = member.state().schedule_config().clone();
            let corrupt = member.state().regions_without_intact_replica();
            member.is_serving().then(|| (stores.unwrap_or_default(), corrupt, config))
        });
        let Ok(Some((stores, corrupt, config))) = read else { return };

        for region in watcher.poll_corrupt_regions(corrupt) {
            self.add_now(describe::corrupt_region(region));
        }
        let changes = watcher.poll(&stores, &config, pauses, now);
        let events =
            changes.into_iter().filter_map(|(id, change)| describe::store_change(id, change));
        for event in events {
            self.add_now(event);
        }
    }

    /// Copies the other members' records. The leader also records which members do not respond.
    async fn copy_from_members(&self, nodes: &Nodes) {
        // The cursor of each member, and the number of consecutive failed calls.
        let mut peers = BTreeMap::<u64, (SyncCursor, u32)>::new();
        let mut reported_missing = BTreeSet::new();

        loop {
            sleep(EVENT_INTERVAL).await;
            let Ok((members, _)) = nodes.pd.members() else { return };
            peers.retain(|id, _| members.iter().any(|member| member.id == *id));

            let mut calls = Vec::new();
            for member in members.iter().filter(|member| !nodes.is_local(member)) {
                let cursor = peers.get(&member.id).map(|(cursor, _)| *cursor);
                let request = SyncRequest { cluster_id: nodes.cluster_id(), cursor };
                let response = call(async move { nodes.member(member)?.sync(request).await });
                calls.push(async move { (member, response.await) });
            }

            for (member, response) in join_all(calls).await {
                let id = member.id;
                let (cursor, failures) = peers.entry(id).or_default();
                *failures = if response.is_err() { failures.saturating_add(1) } else { 0 };
                if let Ok(response) = response {
                    *cursor = self.merge(response);
                }

                // Record each change of reachability once. Only the leader reports an outage.
                let is_leader = nodes.pd.scheduler().check_leader().is_ok();
                let (severity, change) = match *failures {
                    0 if reported_missing.remove(&id) => (Severity::Good, "is reachable again"),
                    MISSED_INTERVALS_MIN.. if is_leader && reported_missing.insert(id) => {
                        (Severity::Warning, "is unreachable")
                    }
                    _ => continue,
                };
                let message = format!("scheduler {id} {change} at {}", member.client_address);
                self.add_now(describe::new(Topic::Scheduler, severity, message));
            }
        }
    }

    /// Adds another member's records, and returns the cursor for the next request.
    fn merge(&self, response: SyncResponse) -> SyncCursor {
        let SyncResponse { cursor, events, columns, samples, rollups } = response;
        let mut records = self.records();
        let now_ms = self.clock.wall_ms();
        for event in events {
            records.timeline.insert(event);
        }
        for column in columns {
            records.columns.insert(column, now_ms);
        }
        records.history.backfill(samples);
        records.history.rollups.backfill(rollups);
        cursor.unwrap_or_default()
    }

    fn add_now(&self, event: ConsoleEvent) {
        self.add(self.clock.monotonic(), event);
    }

    /// Adds an event that happened at the monotonic time `at`.
    fn add(&self, at: Duration, event: ConsoleEvent) {
        let wall = self.clock.wall().saturating_sub(self.clock.monotonic().saturating_sub(at));
        let mut records = self.records();
        records.created += 1;
        let at_ms = u64::try_from(wall.as_millis()).unwrap_or(u64::MAX);
        let id = self.start_nonce + records.created;
        // Two conversions of the same time can differ by a millisecond, which must not reorder
        // events.
        let is_rounding = |last_ms: &u64| (at_ms..=at_ms + 1).contains(last_ms);
        let at_ms = Some(records.last_created_ms).filter(is_rounding).unwrap_or(at_ms);
        records.last_created_ms = at_ms;
        records.timeline.insert(ConsoleEvent { at_ms, id, ..event });
    }
}

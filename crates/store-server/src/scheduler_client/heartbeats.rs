//! Sends store and region heartbeats to the scheduler, and receives operator steps in return.
//!
//! One task maintains a single stream to the scheduler. Sending is lossy and never blocks the
//! caller. Only the newest report of each region is queued, and the store keeps serving while the
//! scheduler is unavailable.
//!
//! ```text
//!  raftstore ──send──▶ newest report of each region ──stream──▶ scheduler
//!      ▲                                                           │
//!      └──────────── on_step ◀── operator steps ◀──────────────────┘
//! ```
//!
//! Invariant: for each region that this store leads, the latest state has reached the scheduler, is
//! queued here, or will be reported again through `resend`. `resend` is called whenever reports may
//! have been lost: after a reconnect, and after the queue has overflowed.

use std::{collections::BTreeMap, convert::Infallible, fmt, ops::Bound, sync::Arc, time::Duration};

use client::scheduler::check;
use config::StopCause;
use futures_util::{Stream, StreamExt, stream};
use proto::{metapb, pdpb};
use raftstore::{
    RegionReport,
    traffic::{Query, Traffic, TrafficReport},
};
use rpc::{convert, net::listen, process::Process, timer};
use runtime::{Backoff, LogLimiter};
use scheduler::DispatchedStep;
use tokio::{sync::Notify, task::JoinSet, time::Instant};
use tonic::codegen::BoxStream;
use types::{
    Code, RegionId, Seen, StoreId, TimeStamp, health::Eviction, limits::REGION_REPORTS_WAITING_MAX,
    sync::Mutex,
};

use super::{Result, SchedulerClient, SchedulerError, StoreMeta, StoreReport};
use crate::task::boxed;

/// The initial and maximum backoff before reconnecting to the scheduler.
const RECONNECT_BACKOFF: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(2));

/// The delay before retrying a failed store heartbeat.
const STORE_RETRY: Duration = Duration::from_secs(1);

/// The data sources and callbacks that the heartbeat task needs from its store.
pub(crate) struct Reporting {
    /// Notified when the scheduler has no record of this store. The registrar then registers the
    /// store again.
    pub(crate) reregister: Arc<Notify>,
    /// The store's metadata.
    pub(crate) store: StoreMeta,
    /// Returns the highest IDs and timestamps that the store has seen. May read from disk.
    pub(crate) seen: Box<dyn Fn() -> storage::Result<Seen> + Send + Sync>,
    /// The Raft tick interval. Region reports give the downtime of peers in ticks.
    pub(crate) tick: Duration,
    /// The interval between store heartbeats.
    pub(crate) store_interval: Duration,
    /// Returns the store's current statistics. Must not wait for an fsync or the Raft thread.
    pub(crate) store_report: Box<dyn Fn() -> StoreReport + Send + Sync>,
    /// Returns the store's resolved timestamp, or zero if it is unknown.
    pub(crate) resolved_ts: Box<dyn Fn() -> TimeStamp + Send + Sync>,
    /// The interval at which the resolved timestamp advances. If zero, the resolved timestamp is
    /// not reported.
    pub(crate) resolve_interval: Duration,
    /// Requests a new report from every region that this store leads. Must not block.
    pub(crate) resend: Box<dyn Fn() + Send + Sync>,
    /// Receives whether the scheduler keeps leaders off this store. Must not block.
    pub(crate) set_eviction: Box<dyn Fn(Eviction) + Send + Sync>,
    /// Handles an operator step. Must not block. The callback may drop a step, because the
    /// scheduler resends unfinished steps.
    pub(crate) on_step: Box<dyn Fn(DispatchedStep) + Send + Sync>,
}

/// A handle for sending a store's reports to the scheduler. Clones share the queue.
#[derive(Clone, Debug, Default)]
pub(crate) struct Heartbeats {
    queue: Arc<ReportQueue>,
}

/// The queue of region reports to send.
#[derive(Debug, Default)]
struct ReportQueue {
    reports: Mutex<Reports>,
    /// Notified when a report is queued or a new stream takes over.
    changed: Notify,
    /// Notified to trigger an immediate store heartbeat.
    store_changed: Notify,
}

#[derive(Debug, Default)]
struct Reports {
    newest: BTreeMap<RegionId, RegionReport>,
    /// The region whose report was dequeued last. Dequeuing continues round-robin from this region,
    /// so that no region starves.
    last_taken: RegionId,
    /// Whether reports were dropped because the queue was full.
    has_dropped: bool,
    /// The ID of the newest stream. Only that stream may dequeue reports.
    stream: u64,
}

/// The result of dequeuing a report.
enum Dequeued {
    Report(Box<RegionReport>),
    /// The queue is empty, but reports were dropped and must be requested again.
    Dropped,
    /// The queue is empty.
    Empty,
    /// A newer stream has replaced this one.
    Superseded,
}

impl Heartbeats {
    /// Starts the heartbeat task, which runs until the process drains. The task stops the process
    /// if the scheduler reports that the store has been removed.
    pub(crate) fn start(
        scheduler: SchedulerClient,
        reporting: Reporting,
        process: &Process,
        tasks: &mut JoinSet<()>,
    ) -> Heartbeats {
        let heartbeats = Heartbeats::default();
        let reporter = Reporter {
            scheduler,
            reporting: Arc::new(reporting),
            queue: Arc::clone(&heartbeats.queue),
        };

        let process = process.clone();
        tasks.spawn(boxed(async move {
            tokio::select! {
                removed = reporter.run() => {
                    process.stop(StopCause { code: removed.code, message: removed.message });
                }
                () = listen::until_draining(process.phase()) => {}
            }
        }));
        heartbeats
    }

    /// Queues a region report, replacing any queued report for the same region. The traffic of
    /// a replaced report from the same term is carried over.
    pub(crate) fn send(&self, mut report: RegionReport) {
        let mut reports = self.queue.reports.lock();
        let id = report.region.id;
        if let Some(replaced) = reports.newest.get(&id).filter(|queued| queued.term == report.term)
        {
            report.traffic.prepend(&replaced.traffic);
        }

        if reports.newest.len() < REGION_REPORTS_WAITING_MAX || reports.newest.contains_key(&id) {
            reports.newest.insert(id, report);
        } else {
            reports.has_dropped = true;
        }
        drop(reports);
        self.queue.changed.notify_one();
    }

    /// Triggers a store heartbeat immediately instead of at the next interval.
    pub(crate) fn report_store(&self) {
        self.queue.store_changed.notify_one();
    }
}

impl ReportQueue {
    /// Hands the queue over to a new stream and returns that stream's ID.
    fn start_stream(&self) -> u64 {
        let mut reports = self.reports.lock();
        reports.stream += 1;
        // Wake the previous stream, so that it notices the replacement and ends.
        self.changed.notify_one();
        reports.stream
    }

    fn take(&self, stream: u64) -> Dequeued {
        let mut reports = self.reports.lock();
        if reports.stream != stream {
            // Pass the wakeup on, because it may have been meant for the newer stream.
            self.changed.notify_one();
            return Dequeued::Superseded;
        }

        // Continue after the last region that was taken, and wrap around.
        let after = (Bound::Excluded(reports.last_taken), Bound::Unbounded);
        let mut ids = reports.newest.range(after).chain(&reports.newest).map(|(id, _)| *id);
        let next = ids.next();
        let Some(id) = next else {
            return if std::mem::take(&mut reports.has_dropped) {
                Dequeued::Dropped
            } else {
                Dequeued::Empty
            };
        };

        reports.last_taken = id;
        let report = reports.newest.remove(&id).expect("the ID was just found in the queue");
        Dequeued::Report(Box::new(report))
    }
}

/// The heartbeat task of a store.
struct Reporter {
    scheduler: SchedulerClient,
    reporting: Arc<Reporting>,
    queue: Arc<ReportQueue>,
}

impl Reporter {
    /// Sends heartbeats, reconnecting whenever the stream fails. Returns only when the store has
    /// been removed from the cluster.
    async fn run(self) -> SchedulerError {
        let (shortest, longest) = RECONNECT_BACKOFF;
        let mut backoff = Backoff::new(shortest, longest);
        let mut is_first = true;
        let started_at = Instant::now();
        let mut mismatches = LogLimiter::new(1, Duration::from_secs(60));

        loop {
            let cause = match self.open().await {
                Ok(responses) => {
                    if !is_first {
                        tracing::info!("reconnected to scheduler");
                        (self.reporting.resend)();
                    }
                    is_first = false;
                    backoff.reset();
                    self.run_stream(responses).await
                }
                Err(error) => {
                    tracing::debug!(%error, code = %error.code, "failed to open scheduler heartbeat stream");
                    error
                }
            };

            if cause.code == Code::StoreRemoved {
                return cause;
            }
            if cause.code == Code::ClusterMismatch
                && mismatches.admit(started_at.elapsed()).is_some()
            {
                tracing::error!(
                    store = self.reporting.store.id.0, code = %cause.code,
                    remedy = "keep this store running; if the scheduler lost its data, stop the \
                              scheduler and run `tinykv recover scheduler`",
                    "scheduler belongs to another cluster: {cause}"
                );
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// Serves an open heartbeat stream, and returns the error that ends it.
    async fn run_stream(
        &self,
        responses: BoxStream<pdpb::RegionHeartbeatResponse>,
    ) -> SchedulerError {
        let cause = tokio::select! {
            cause = self.handle_responses(responses) => cause,
            cause = self.until_leader_changes() => cause,
            removed = self.report_store() => removed,
            never = self.report_resolved() => match never {},
        };

        let code = cause.code;
        let remedy = code.entry().remedy;
        tracing::warn!(error = %cause, %code, remedy, "scheduler heartbeat stream disconnected");
        cause
    }

    async fn open(&self) -> Result<BoxStream<pdpb::RegionHeartbeatResponse>> {
        self.handshake().await?;
        let queue = Arc::clone(&self.queue);
        let reporting = Arc::clone(&self.reporting);
        let reports = move || {
            let stream = queue.start_stream();
            let hello = stream::iter([stream_hello(reporting.store.id)]);
            hello.chain(reports(Arc::clone(&queue), Arc::clone(&reporting), stream)).boxed()
        };
        self.scheduler.open_heartbeats(Arc::new(reports)).await
    }

    /// Reports the highest IDs and timestamps that this store has seen, and checks that the store
    /// is still registered. Runs before any heartbeat is sent, because a scheduler that was
    /// restored from an old backup may have lost the high-water marks or the registration.
    async fn handshake(&self) -> Result<()> {
        // Check that the scheduler is reachable before doing the expensive scan of all regions.
        self.scheduler.is_bootstrapped().await?;

        let reporting = Arc::clone(&self.reporting);
        let id = reporting.store.id;
        let seen = tokio::task::spawn_blocking(move || (reporting.seen)())
            .await
            .map_err(|error| SchedulerError::new(Code::Bug, error.to_string()))?
            .map_err(|error| SchedulerError::new(error.code(), error.to_string()))?;
        self.scheduler.report_seen(id, &seen).await?;

        match self.scheduler.store_address(id).await {
            Err(error) if error.code != Code::InvalidRequest => Err(error),
            Ok(address) if !address.is_empty() => Ok(()),
            // The scheduler has no record of the store. A rebuilt scheduler may instead have a
            // record without an address.
            _ => {
                self.reporting.reregister.notify_one();
                let message = format!("store {id} is unknown to the scheduler, registering again");
                Err(SchedulerError::new(Code::SchedulerUnreachable, message))
            }
        }
    }

    /// Handles the scheduler's responses until the stream ends. Returns the error that ended the
    /// stream.
    async fn handle_responses(
        &self,
        mut responses: BoxStream<pdpb::RegionHeartbeatResponse>,
    ) -> SchedulerError {
        loop {
            let response = match responses.next().await {
                Some(Ok(response)) => response,
                Some(Err(status)) => return status.into(),
                None => {
                    let message = "scheduler closed the heartbeat stream";
                    return SchedulerError::new(Code::SchedulerUnreachable, message);
                }
            };

            let region = response.region_id;
            match check(response.header.as_ref()) {
                Err(error) if error.code() == Code::StoreRemoved => return error.into(),
                // Keep the stream open. The error concerns only one report, and the region's next
                // report replaces it.
                Err(error) => {
                    tracing::debug!(region, %error, "scheduler rejected region heartbeat")
                }
                Ok(()) => match convert::operator_step(response) {
                    Some(step) => (self.reporting.on_step)(step),
                    None => tracing::info!(region, "ignoring unsupported operator step"),
                },
            }
        }
    }

    /// Returns once the scheduler has a new leader, even if the old leader keeps the stream open.
    /// The new leader may allocate no timestamps until it has this store's handshake.
    async fn until_leader_changes(&self) -> SchedulerError {
        match self.scheduler.leader_client() {
            Ok(SchedulerClient::Remote(scheduler)) => scheduler.until_failover().await,
            // A scheduler in this process ends the stream when it loses leadership.
            Ok(SchedulerClient::Local(_)) => std::future::pending().await,
            Err(error) => return error,
        }
        SchedulerError::new(Code::SchedulerUnreachable, "scheduler leader changed")
    }

    /// Sends a store heartbeat immediately and then periodically. Returns only when the scheduler
    /// reports that the store has been removed.
    async fn report_store(&self) -> SchedulerError {
        let interval = self.reporting.store_interval.max(Duration::from_millis(1));
        let mut ticks = tokio::time::interval(interval);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

        loop {
            tokio::select! {
                _ = ticks.tick() => {}
                () = self.queue.store_changed.notified() => {}
            }

            let reporting = Arc::clone(&self.reporting);
            let report = tokio::task::spawn_blocking(move || (reporting.store_report)()).await;
            let reported = match report {
                Ok(report) => self.scheduler.report_store(&report).await,
                Err(error) => Err(SchedulerError::new(Code::Bug, error.to_string())),
            };

            match reported {
                Ok(eviction) => (self.reporting.set_eviction)(eviction),
                Err(error) if error.code == Code::StoreRemoved => return error,
                Err(error) => {
                    tracing::warn!(%error, code = %error.code, "store heartbeat failed");
                    ticks.reset_after(STORE_RETRY.min(interval));
                }
            }
        }
    }

    /// Reports the store's resolved timestamp whenever it changes.
    async fn report_resolved(&self) -> Infallible {
        let reporting = &self.reporting;
        if reporting.resolve_interval.is_zero() {
            std::future::pending::<()>().await;
        }

        // Reset `last_reported` for each stream, because a new scheduler leader starts without
        // resolved timestamps.
        let mut last_reported = TimeStamp::ZERO;
        let mut ticks = timer::ticks(reporting.resolve_interval);
        loop {
            ticks.tick().await;
            let ts = (reporting.resolved_ts)();
            if ts == last_reported {
                continue;
            }

            match self.scheduler.report_resolved(reporting.store.id, ts).await {
                Ok(()) => last_reported = ts,
                // No retry is needed, because the next tick sends the latest timestamp.
                Err(error) => {
                    tracing::debug!(%error, "failed to report resolved timestamp")
                }
            }
        }
    }
}

/// Builds the first message of a heartbeat stream. The message identifies the store and contains no
/// region. If the stream later breaks, the scheduler knows which store may be down.
fn stream_hello(store: StoreId) -> pdpb::RegionHeartbeatRequest {
    let leader = Some(metapb::Peer { store_id: store.0, ..metapb::Peer::default() });
    pdpb::RegionHeartbeatRequest { leader, ..pdpb::RegionHeartbeatRequest::default() }
}

impl Drop for Reporter {
    /// Ends the current heartbeat stream. Without this call, the connection would keep the stream
    /// alive, and the stream holds a reference to the store's data.
    fn drop(&mut self) {
        self.queue.start_stream();
    }
}

/// Returns a stream of queued reports. The stream ends when a newer stream replaces it.
fn reports(
    queue: Arc<ReportQueue>,
    reporting: Arc<Reporting>,
    stream: u64,
) -> impl Stream<Item = pdpb::RegionHeartbeatRequest> + Send + 'static {
    stream::unfold((queue, reporting), move |(queue, reporting)| async move {
        loop {
            match queue.take(stream) {
                Dequeued::Report(report) => {
                    let request = report_to_proto(&report, reporting.tick);
                    return Some((request, (queue, reporting)));
                }
                Dequeued::Dropped => (reporting.resend)(),
                Dequeued::Empty => queue.changed.notified().await,
                Dequeued::Superseded => return None,
            }
        }
    })
}

/// Converts a region report to a heartbeat request without a header.
fn report_to_proto(report: &RegionReport, tick: Duration) -> pdpb::RegionHeartbeatRequest {
    let RegionReport {
        region,
        leader,
        term,
        down_peers,
        pending_peers,
        approximate_size,
        approximate_keys,
        traffic,
    } = report;
    let downtime = |ticks: u64| tick.saturating_mul(u32::try_from(ticks).unwrap_or(u32::MAX));
    let down = |(peer, ticks): &(types::Peer, u64)| pdpb::PeerStats {
        peer: Some(convert::peer_to_proto(peer)),
        down_seconds: downtime(*ticks).as_secs(),
    };

    pdpb::RegionHeartbeatRequest {
        region: Some(convert::region_to_proto(region)),
        leader: Some(convert::peer_to_proto(leader)),
        term: *term,
        down_peers: down_peers.iter().map(down).collect(),
        pending_peers: pending_peers.iter().map(convert::peer_to_proto).collect(),
        approximate_size: *approximate_size,
        approximate_keys: *approximate_keys,
        bytes_read: traffic.totals.bytes_read,
        keys_read: traffic.totals.keys_read,
        disk_reads: traffic.totals.disk_reads,
        bytes_written: traffic.totals.bytes_written,
        keys_written: traffic.totals.keys_written,
        query_stats: Some(queries_to_proto(&traffic.totals)),
        interval: Some(interval_to_proto(traffic)),
        ..pdpb::RegionHeartbeatRequest::default()
    }
}

pub(super) fn interval_to_proto(traffic: &TrafficReport) -> pdpb::TimeInterval {
    let start_timestamp = traffic.end_s.saturating_sub(traffic.duration_s);
    pdpb::TimeInterval { start_timestamp, end_timestamp: traffic.end_s }
}

pub(super) fn queries_to_proto(traffic: &Traffic) -> pdpb::QueryStats {
    pdpb::QueryStats {
        gc: traffic.count(Query::Gc),
        get: traffic.count(Query::Get),
        scan: traffic.count(Query::Scan),
        coprocessor: traffic.count(Query::Coprocessor),
        delete: traffic.count(Query::Delete),
        delete_range: traffic.count(Query::DeleteRange),
        put: traffic.count(Query::Put),
        prewrite: traffic.count(Query::Prewrite),
        acquire_pessimistic_lock: traffic.count(Query::PessimisticLock),
        commit: traffic.count(Query::Commit),
        rollback: traffic.count(Query::Rollback),
    }
}

impl fmt::Debug for Reporting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Reporting(store {})", self.store.id)
    }
}

#[cfg(test)]
mod tests {
    use types::{Peer, PeerId, PeerRole, Region};

    use super::*;

    fn report(region: u64, term: u64) -> RegionReport {
        let region = Region { id: RegionId(region), ..Region::default() };
        RegionReport { region, term, ..RegionReport::default() }
    }

    /// Dequeues the next report and returns its region ID and term.
    fn take(queue: &ReportQueue, stream: u64) -> Option<(u64, u64)> {
        match queue.take(stream) {
            Dequeued::Report(report) => Some((report.region.id.0, report.term)),
            Dequeued::Dropped | Dequeued::Empty | Dequeued::Superseded => None,
        }
    }

    #[test]
    fn sends_newest_report_per_region_round_robin() {
        let heartbeats = Heartbeats::default();
        let queue = &heartbeats.queue;
        let stream = queue.start_stream();
        for (region, term) in [(1, 5), (2, 5), (3, 5), (1, 6)] {
            heartbeats.send(report(region, term));
        }
        assert_eq!(take(queue, stream), Some((1, 6)));
        heartbeats.send(report(1, 7));
        assert_eq!(take(queue, stream), Some((2, 5)), "regions should be served round-robin");
        assert_eq!(take(queue, stream), Some((3, 5)));
        assert_eq!(take(queue, stream), Some((1, 7)));
        assert!(matches!(queue.take(stream), Dequeued::Empty));
    }

    #[test]
    fn replaced_report_keeps_its_traffic() {
        let heartbeats = Heartbeats::default();
        let stream = heartbeats.queue.start_stream();
        for (term, end_s) in [(4, 1010), (5, 1020), (5, 1030)] {
            let mut totals = Traffic { bytes_read: 7, ..Traffic::default() };
            totals.queries[Query::Scan as usize] = 2;
            let traffic = TrafficReport { totals, duration_s: 10, end_s };
            heartbeats.send(RegionReport { traffic, ..report(1, term) });
        }
        let Dequeued::Report(report) = heartbeats.queue.take(stream) else { panic!("no report") };
        let request = report_to_proto(&report, Duration::from_millis(100));
        let interval = pdpb::TimeInterval { start_timestamp: 1010, end_timestamp: 1030 };
        assert_eq!((request.bytes_read, request.interval), (14, Some(interval)));
        assert_eq!(request.query_stats.map(|queries| queries.scan), Some(4));
    }

    #[test]
    fn signals_dropped_reports_once_queue_drains() {
        let heartbeats = Heartbeats::default();
        let queue = &heartbeats.queue;
        let stream = queue.start_stream();
        let max = REGION_REPORTS_WAITING_MAX as u64;
        for region in 1..=max + 1 {
            heartbeats.send(report(region, 5));
        }
        heartbeats.send(report(1, 6));

        assert_eq!(
            take(queue, stream),
            Some((1, 6)),
            "a full queue should still accept updates for a queued region"
        );
        for region in 2..=max {
            assert_eq!(take(queue, stream), Some((region, 5)));
        }
        assert!(matches!(queue.take(stream), Dequeued::Dropped));
        assert!(matches!(queue.take(stream), Dequeued::Empty));
    }

    #[test]
    fn superseded_stream_takes_no_reports() {
        let heartbeats = Heartbeats::default();
        let queue = &heartbeats.queue;
        let older = queue.start_stream();
        let newer = queue.start_stream();
        heartbeats.send(report(1, 5));
        assert!(matches!(queue.take(older), Dequeued::Superseded));
        assert_eq!(take(queue, newer), Some((1, 5)));
    }

    #[test]
    fn converts_peer_downtime_from_ticks_to_seconds() {
        let peer = Peer { id: PeerId(2), store_id: StoreId(3), role: PeerRole::Learner };
        let report = RegionReport {
            down_peers: vec![(peer, 1_234)],
            pending_peers: vec![peer],
            approximate_size: 7,
            ..report(1, 5)
        };
        let request = report_to_proto(&report, Duration::from_millis(100));
        assert_eq!(request.down_peers[0].down_seconds, 123);
        assert_eq!(request.down_peers[0].peer.as_ref(), Some(&request.pending_peers[0]));
        assert_eq!((request.approximate_size, request.term), (7, 5));
    }
}

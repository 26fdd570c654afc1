//! The inputs that a driver feeds to a [`Store`](crate::Store), and the outputs that the driver
//! must perform.

use raft_log::Ticket;
use types::{
    Bytes, KeyRange, PeerId, Region, RegionEpoch, RegionError, RegionId, StoreId, TimeStamp,
};

use crate::{
    apply::{Applied, Task},
    config::SplitConfig,
    message::StoreMessage,
    peer::view::{Lease, PeerView},
    report::RegionReport,
    request::{DiskSpace, Request, Response, Token},
    snapshot::Descriptor,
    split_check::{SplitCheck, SplitJob},
    state::ApplyState,
    store::{EntryFetch, FetchedEntries},
};

/// An input to [`Store::step`](crate::Store::step).
#[derive(Debug)]
pub enum Input<A> {
    /// One tick of the driver's clock has elapsed.
    Tick,
    /// The driver was paused and skipped ticks, so more time has elapsed than the store has
    /// counted.
    TicksMissed,
    /// A message from another store. A snapshot message is delivered only after its data has
    /// arrived.
    Message(Box<StoreMessage>),
    /// A request from a client or the scheduler.
    Request(Request),
    /// The Raft log is durable up to this ticket.
    LogSynced(Ticket),
    /// The results of the applier's completed tasks.
    Applied(Vec<Applied<A>>),
    /// All engine writes that preceded the last [`Output::SyncEngine`] are durable.
    EngineSynced,
    /// The result of [`Output::FetchEntries`].
    EntriesFetched(FetchedEntries),
    /// The result of [`Output::GenerateSnapshot`].
    SnapshotGenerated {
        /// The snapshot's region.
        region_id: RegionId,
        /// The generated snapshot, or `None` if generation failed.
        descriptor: Option<Descriptor>,
    },
    /// More bytes of a snapshot of this region have arrived.
    SnapshotProgress(RegionId),
    /// A snapshot transfer has finished or failed.
    SnapshotSent {
        /// The snapshot's region.
        region_id: RegionId,
        /// The receiving peer.
        to: PeerId,
        /// Whether the snapshot reached the receiver.
        arrived: bool,
    },
    /// The result of [`Output::CheckSplit`].
    SplitChecked {
        /// The checked region.
        region_id: RegionId,
        /// The region's epoch when the check started.
        epoch: RegionEpoch,
        /// The region's approximate size and split keys.
        found: SplitCheck,
    },
    /// The data in this range was deleted from the engine without a Raft entry, so the regions that
    /// overlap the range must be measured again.
    RangeDestroyed(KeyRange),
    /// A change feed has polled the store, so the store should keep its newest Raft entries.
    HoldLog,
    /// Advance the resolved timestamps of these regions now, even if they are hibernated. The driver
    /// must wait for [`Output::ResolveFinished`] before it repeats this input.
    Resolve(std::collections::BTreeSet<RegionId>),
    /// The free disk space level has changed. The level restricts writes to this store's leaders and
    /// followers. Reads and admin commands continue at any level.
    DiskSpace(DiskSpace),
    /// Sets whether the store leaves leadership to other stores, for example because it is slow.
    /// No leader moves if the other stores avoid leaders too.
    AvoidLeaders(bool),
    /// Sets [`Eviction::is_off`](types::health::Eviction::is_off).
    EvictionOff(bool),
    /// The recent median latency of the disk's fsyncs.
    FsyncLatency(std::time::Duration),
    /// Sets [`StoreStatus::has_light_clients`](crate::message::StoreStatus::has_light_clients).
    LightClients(bool),
    /// The engine's current write rate.
    WriteRate(engine::WriteRate),
    /// The backlog of MVCC GC, as a percentage of the backlog from which it limits writes.
    GcDebt(u64),
    /// Sets whether the exact measurements of regions slow down, because clients need the CPU or
    /// the disk.
    ThrottleScans(bool),
    /// Whether no client uses the cluster, so that probes should not write.
    Idle(bool),
    /// Replaces the settings of automatic splits.
    ConfigureSplits(SplitConfig),
    /// Requests a heartbeat from every leader on this store, because the scheduler may have lost
    /// its region state.
    ReportAll,
    /// Requests a heartbeat from each of these regions that this store leads. A hibernated region
    /// stays hibernated.
    Report(Vec<RegionId>),
    /// Starts transferring all leaders away before the store shuts down. The store keeps serving
    /// requests, and emits [`Output::LeadersDrained`] when the drain is complete.
    DrainLeaders {
        /// Other stores that are shutting down too. They are not used as transfer targets.
        stopping: Vec<StoreId>,
    },
    /// The result of [`Output::FetchRegion`]: the region as one of its leaders last reported it to
    /// the scheduler.
    RegionFetched(Region),
    /// The result of [`Output::AllocateId`].
    IdAllocated(u64),
    /// The result of [`Output::ScanLocks`].
    LocksScanned {
        /// The `since` value of the corresponding [`Output::ScanLocks`].
        since: u64,
        /// A timestamp fetched after [`Output::ScanLocks`] was emitted. Every scan must use a
        /// different timestamp.
        ts: TimeStamp,
        /// Key ranges in which a transaction may still commit at or below `ts`, each with its own
        /// resolved timestamp.
        locked: Vec<(KeyRange, TimeStamp)>,
    },
    /// The response to the [`Output::CheckReadTs`] with this number. The follower read may proceed,
    /// because no transaction can still choose a commit timestamp at or below the read timestamp.
    ReadCleared(u64),
    /// The transport failed to send a message to a peer.
    Unreachable {
        /// The unreachable peer's region.
        region_id: RegionId,
        /// The unreachable peer.
        peer: PeerId,
    },
}

/// An action that the driver must perform for the store.
#[derive(Debug)]
pub enum Output<A> {
    /// Send this message. For a snapshot message, call
    /// [`Snapshots::send`](crate::snapshot::Snapshots::send) before performing any later output.
    Send(StoreMessage),
    /// Fsync the Raft log, then deliver [`Input::LogSynced`].
    SyncLog,
    /// Run Raft log maintenance soon, because the log may have space to free. The driver must also
    /// run maintenance periodically while the log is growing.
    MaintainLog,
    /// Fsync the engine, then deliver [`Input::EngineSynced`].
    SyncEngine,
    /// Read entries on another thread ([`EntryFetch::run`]), then deliver [`Input::EntriesFetched`].
    FetchEntries(EntryFetch),
    /// Pass this task to the applier.
    Apply(Task),
    /// Open a received snapshot and pass it to the applier as [`Task::Install`].
    Install {
        /// The peer that installs the snapshot.
        peer_id: PeerId,
        /// The snapshot's metadata.
        descriptor: Descriptor,
    },
    /// Generate a snapshot of a region, then deliver [`Input::SnapshotGenerated`].
    GenerateSnapshot {
        /// The region to snapshot.
        region_id: RegionId,
    },
    /// Delete a received snapshot.
    DeleteReceivedSnapshot {
        /// The snapshot's region.
        region_id: RegionId,
        /// The snapshot's log position.
        applied: ApplyState,
    },
    /// Abort a transfer whose recipient would drop the snapshot. The driver must still report
    /// [`Input::SnapshotSent`].
    CancelSnapshot {
        /// The snapshot's region.
        region_id: RegionId,
        /// The receiving peer.
        to: PeerId,
    },
    /// Release a snapshot that this store generated.
    DeleteGeneratedSnapshot {
        /// The snapshot's region.
        region_id: RegionId,
        /// The snapshot's log position.
        applied: ApplyState,
    },
    /// Respond to a request.
    Reply {
        /// The request's token.
        token: Token,
        /// The response or region error.
        result: Result<Response<A>, RegionError>,
    },
    /// Serve a read. The driver must take an engine snapshot, validate it with
    /// [`check_read`](crate::store::check_read), and then read from that snapshot.
    Read {
        /// The request's token.
        token: Token,
        /// The region to read from.
        region_id: RegionId,
        /// The region epoch version in the request.
        version: u64,
        /// The term in which the read index was confirmed. The read must not observe entries of a
        /// later term.
        term: u64,
    },
    /// Publish a peer's new view. The driver must do so before it sends any message from the same
    /// loop iteration.
    View(Box<PeerView>),
    /// Publish a peer's new lease. The store emits this instead of [`Output::View`] when only the
    /// lease has changed.
    Lease {
        /// The peer's region.
        region_id: RegionId,
        /// The new lease.
        lease: Lease,
    },
    /// Use this duration for the leases and pledges in all later outputs.
    LeaseDuration {
        /// The duration, without a margin for clock drift.
        ticks: u32,
    },
    /// Extend all [`Lease::Pledged`] leases that rest on these stores.
    PledgesRenewed {
        /// The local tick from which each store's pledges now run.
        ticks: Vec<(StoreId, u64)>,
    },
    /// The store no longer runs a peer of this region, so the driver must remove its view.
    PeerStopped {
        /// The stopped peer's region.
        region_id: RegionId,
    },
    /// Send a region heartbeat to the scheduler.
    Report(Box<RegionReport>),
    /// Fetch a region from the scheduler, and deliver [`Input::RegionFetched`]. The store emits this
    /// periodically for a peer without a leader and for a slow merge.
    FetchRegion {
        /// The region to fetch.
        region_id: RegionId,
        /// The region's start key. If the scheduler does not know `region_id`, fetch the region
        /// that contains this key instead.
        start_key: Bytes,
    },
    /// Allocate an ID from the scheduler, and deliver [`Input::IdAllocated`]. A store that has lost
    /// its Raft log emits this periodically until it gets one.
    AllocateId,
    /// Tell the scheduler that the Raft log is durable up to this mark (`store/rollback.rs`).
    ReportLogMark(u64),
    /// Scan for locks that hold back the resolved timestamps of regions led by this store, then
    /// deliver [`Input::LocksScanned`]. The driver must do the following in order:
    ///
    /// 1. Fetch a timestamp.
    /// 2. Raise `max_ts`, so that commit timestamps chosen from now on are higher.
    /// 3. Scan the in-flight locks.
    /// 4. Scan the applied locks.
    ScanLocks {
        /// The tick at which the scan was requested.
        since: u64,
    },
    /// Publish new resolved timestamps. Each region has applied every write that will ever commit
    /// at or below its resolved timestamp.
    Resolved {
        /// The regions and their resolved timestamps.
        regions: Vec<(RegionId, TimeStamp)>,
    },
    /// The round for [`Input::Resolve`] has ended, with or without success.
    ResolveFinished,
    /// Check the timestamp of a follower read. The driver must raise `max_ts`, so that commit
    /// timestamps chosen from now on are above `ts`. The driver then delivers
    /// [`Input::ReadCleared`], unless a commit at or below `ts` is in flight. The store repeats
    /// this output until it receives `ReadCleared`.
    CheckReadTs {
        /// Identifies the read.
        number: u64,
        /// The key range to read, encoded as in the engine.
        range: KeyRange,
        /// The read timestamp.
        ts: TimeStamp,
    },
    /// Run a split check ([`SplitJob::run`]), then deliver [`Input::SplitChecked`].
    CheckSplit(SplitJob),
    /// Ask the scheduler to allocate region and peer IDs for each split key, then submit a
    /// [`RequestKind::Split`](crate::store::RequestKind::Split) with those IDs.
    AskSplit {
        /// The current state of the region to split.
        region: Region,
        /// The split keys.
        keys: Vec<Bytes>,
    },
    /// The store has no transferable leaders left. This is emitted once after
    /// [`Input::DrainLeaders`].
    LeadersDrained {
        /// The number of regions whose leadership moved to another store.
        transferred: usize,
        /// The number of regions whose leader transfer failed.
        remaining: usize,
    },
    /// Report to the scheduler that a region led by this store has split.
    ReportSplit {
        /// The resulting regions in key order. The first one keeps the parent's ID.
        regions: Vec<Region>,
    },
}

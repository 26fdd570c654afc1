//! The health that a store reports to the scheduler in each store heartbeat, and the thresholds at
//! which a disk or a store counts as faulty.
//!
//! *Hung*, *full*, *corrupt* and *backlogged* are absolute. *Slow* is relative to the other replicas.
//! docs/internals/sick-stores.md has the table of thresholds and reactions. The thresholds differ
//! because their reactions differ in cost: moving leaders is cheap, but an alarm or a silent replica
//! needs stronger evidence.

pub mod network;

use std::time::Duration;

use crate::{RegionId, StoreId};

/// A saturated disk is slow if it flushes and compacts below this percentage of its peers' speed.
/// The Raft log takes a fixed part of each disk, so such a disk sustains about 70% of their write
/// rate. Leaders pace their writes to a follower down to that rate, so only a slow disk falls behind.
pub const SLOW_THROUGHPUT_PERCENT: u64 = 60;

/// Any other disk is slow from this median fsync latency, if that is also [`SLOW_FSYNC_FACTOR`] times
/// its peers' latency. A loaded hard disk takes about 30 ms.
pub const SLOW_FSYNC: Duration = Duration::from_millis(100);

/// Fsyncs on equal disks can differ by a smaller factor, because they queue behind other writes.
pub const SLOW_FSYNC_FACTOR: u32 = 5;

/// A disk's fsync latency and its throughput are measured over this period.
pub const DISK_WINDOW: Duration = Duration::from_secs(10);

/// A disk must look slow for this long before it counts as slow, and healthy for as long afterwards.
pub const SLOW_DISK_DELAY: Duration = Duration::from_secs(12);

/// A store whose applier is this far behind gets no further leaders.
pub const APPLIER_BEHIND: Duration = Duration::from_secs(1);

/// A store whose applier is this far behind is backlogged, and sheds its leaders.
pub const APPLIER_BACKLOG: Duration = Duration::from_secs(2);

/// A scheduler's disk is slow if all its writes take this long. It has no other disks to compare
/// with, so it leaves a wider margin than a store.
pub const SLOW_SCHEDULER_WRITE: Duration = Duration::from_millis(200);

/// From this fsync latency, a store persists a wider bound on the timestamps that it has seen. An
/// engine sync takes about ten fsyncs, so requests would otherwise wait for the next bound.
pub const WIDE_BOUND_FSYNC: Duration = Duration::from_millis(300);

/// This fsync latency is a problem even if no other store is faster. A leader transfer pauses its
/// region for several fsyncs, so balancing also stops. Clients are told that the store is slow.
pub const HARMFUL_FSYNC: Duration = Duration::from_millis(500);

/// A leader whose write takes this long may step down for faster followers, because an election
/// takes about as long. After 30 times as long (24 s), a follower stops responding to heartbeats.
pub const SLOW_RAFT_WRITE: Duration = Duration::from_millis(800);

/// A disk is reported as hung once an fsync has been in flight for this long. The engine and the applier
/// count as stalled after the same time, and the store's leaders then reject new data. A busy cloud
/// disk can take a second or two.
pub const STALL_THRESHOLD: Duration = Duration::from_secs(5);

/// A node stops counting on a write that has been in flight for this long. The cluster must keep
/// working if all fsyncs take 6 s, so this exceeds [`STALL_THRESHOLD`].
pub const HUNG_WRITE: Duration = Duration::from_secs(10);

/// A store is disconnected after this time without a heartbeat. As in PD, that is two heartbeats.
pub const DISCONNECT_TIME: Duration = Duration::from_secs(20);

/// An election, a proposal or a probe is a [`Problem`] once it has taken this long. That covers
/// several election timeouts.
pub const PROGRESS_TIMEOUT: Duration = Duration::from_secs(10);

/// The interval between two probes of the same kind on one store.
pub const PROBE_INTERVAL: Duration = Duration::from_secs(10);

/// Asserts at compile time that the thresholds are in ascending order.
const fn assert_ascending(thresholds: &[Duration]) {
    if let [first, rest @ ..] = thresholds
        && let [second, ..] = rest
    {
        assert!(first.as_nanos() < second.as_nanos(), "thresholds must be in ascending order");
        assert_ascending(rest);
    }
}

const _: () = {
    // A costlier reaction needs a longer fsync.
    assert_ascending(&[
        SLOW_FSYNC,
        SLOW_SCHEDULER_WRITE,
        WIDE_BOUND_FSYNC,
        HARMFUL_FSYNC,
        SLOW_RAFT_WRITE,
        STALL_THRESHOLD,
        HUNG_WRITE,
    ]);
    // A store stops taking leaders before it sheds them, and sheds them before it rejects writes.
    assert_ascending(&[APPLIER_BEHIND, APPLIER_BACKLOG, STALL_THRESHOLD]);
    // Stores notice a common slowdown up to a window apart. The first must not count as slow.
    assert_ascending(&[DISK_WINDOW, SLOW_DISK_DELAY]);
    // An equal disk is never slow, and leaders never outrun a quorum.
    assert!(SLOW_THROUGHPUT_PERCENT < 100 && SLOW_FSYNC_FACTOR > 1);
};

/// What a heartbeat response tells a store about its leaders.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Eviction {
    /// Whether the store should give its leaders away.
    pub is_evicted: bool,
    /// Whether the operator has turned automatic eviction off. A slow store then keeps its leaders.
    pub is_off: bool,
}

/// Which writes a store's free disk space allows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum DiskLevel {
    /// The store accepts all writes.
    #[default]
    Sufficient,
    /// The store accepts only deletions, locks, commits and rollbacks.
    Low,
    /// The store accepts no writes.
    Full,
}

/// A way in which the evidence of health is negative or missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum ProblemKind {
    /// Replicas have not caught up with a leader since the store started.
    Starting,
    /// Replicas know no leader.
    Leaderless,
    /// Replicas have entries that are not committed and applied in time.
    StalledProposals,
    /// The store's leaders do not advance their resolved timestamps.
    StalledResolvedTs,
    /// The store's Raft thread does not tick.
    StalledRaftThread,
    /// A leader does not complete the prober's ReadIndex or empty entry.
    RaftProbe,
    /// The prober cannot read from the engine.
    ReadProbe,
    /// The prober gets no timestamp.
    TimestampProbe,
    /// The store's disk is slow, and so are those of the other stores.
    SlowDisk,
    /// Clients have reached the connection limit of the store's process.
    ConnectionLimit,
    /// The scheduler leader has no recent heartbeat from the store.
    NoReport,
    /// Regions have sent no heartbeat to the current scheduler leader.
    UnreportedRegions,
    /// An old transaction holds locks. It holds back the resolved timestamps of the listed regions.
    OldLocks,
    /// A problem that only a newer release knows.
    Unknown,
    /// For several seconds, the store has had a standing queue or has rejected requests.
    Overloaded,
    /// A file that the store needs to start again is missing.
    MissingFiles,
    /// Replicas have lost their Raft log, and have not been repaired yet.
    ResetReplicas,
}

impl ProblemKind {
    /// All kinds in declaration order, each with its name on the wire, in JSON and in metrics.
    pub const ALL: &[(ProblemKind, &str)] = &[
        (ProblemKind::Starting, "starting"),
        (ProblemKind::Leaderless, "leaderless"),
        (ProblemKind::StalledProposals, "stalled_proposals"),
        (ProblemKind::StalledResolvedTs, "stalled_resolved_ts"),
        (ProblemKind::StalledRaftThread, "stalled_raft_thread"),
        (ProblemKind::RaftProbe, "raft_probe"),
        (ProblemKind::ReadProbe, "read_probe"),
        (ProblemKind::TimestampProbe, "timestamp_probe"),
        (ProblemKind::SlowDisk, "slow_disk"),
        (ProblemKind::ConnectionLimit, "connection_limit"),
        (ProblemKind::NoReport, "no_report"),
        (ProblemKind::UnreportedRegions, "unreported_regions"),
        (ProblemKind::OldLocks, "old_locks"),
        (ProblemKind::Unknown, "unknown"),
        (ProblemKind::Overloaded, "overloaded"),
        (ProblemKind::MissingFiles, "missing_files"),
        (ProblemKind::ResetReplicas, "reset_replicas"),
    ];

    /// Returns the kind with this name, or [`ProblemKind::Unknown`].
    pub fn from_name(name: &str) -> ProblemKind {
        let known = ProblemKind::ALL.iter().find(|(_, known)| *known == name);
        known.map_or(ProblemKind::Unknown, |(kind, _)| *kind)
    }

    /// Returns the stable name.
    pub fn name(self) -> &'static str {
        ProblemKind::ALL[self as usize].1
    }

    /// Returns true if the cluster still counts as healthy, because any client can hold a lock.
    pub fn is_note(self) -> bool {
        self == ProblemKind::OldLocks
    }
}

/// A problem, and the regions that it affects.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Problem {
    /// What is wrong.
    pub kind: ProblemKind,
    /// The number of affected regions, or 0 if the problem affects a whole store.
    pub count: u64,
    /// Up to 256 of those regions.
    pub regions: Vec<RegionId>,
    /// Descriptions of the clients that cause the problem, heaviest first.
    pub clients: Vec<String>,
    /// The resource that limits an overloaded store: `cpu`, `disk_reads` or `disk_writes`.
    pub bottleneck: Option<String>,
}

impl Problem {
    /// Creates a problem without regions.
    pub fn new(kind: ProblemKind) -> Problem {
        Problem { kind, count: 0, regions: Vec::new(), clients: Vec::new(), bottleneck: None }
    }

    /// Creates a problem of `regions`, unless there are none.
    pub fn of(kind: ProblemKind, mut regions: impl Iterator<Item = RegionId>) -> Option<Problem> {
        let listed: Vec<RegionId> = regions.by_ref().take(256).collect();
        let count = (listed.len() + regions.count()) as u64;
        (count > 0).then_some(Problem { count, regions: listed, ..Problem::new(kind) })
    }
}

/// A store's view of its own health. The default value describes a healthy store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct HealthReport {
    /// The findings of the watchdog and the prober, or `None` if the store has not reported any yet.
    pub problems: Option<Vec<Problem>>,
    /// Which writes the free disk space allows.
    pub disk: DiskLevel,
    /// The median fsync latency of the last ten seconds, or the age of a hung fsync. Zero if the
    /// store has no disk.
    pub disk_latency: Duration,
    /// The age of the oldest fsync in flight.
    pub fsync_age: Duration,
    /// How long the engine has been delaying or blocking writes.
    pub engine_stall: Duration,
    /// How long the applier has made no progress on pending entries.
    pub apply_stall: Duration,
    /// Up to 256 of the regions whose replica on this store is corrupt.
    pub corrupt_regions: Vec<RegionId>,
    /// The number of corrupt replicas.
    pub corrupt_count: u64,
    /// The number of corrupt replicas that were rebuilt since the store started.
    pub rebuilt_replicas: u64,
    /// The stores that share a region with this store and do not respond to it.
    pub unreachable_stores: Vec<StoreId>,
    /// The round-trip time to the stores that share a region with this store, if it is known.
    pub network: Option<network::Latency>,
    /// The size of the Raft log.
    pub log_bytes: u64,
    /// The size of the committed entries that are not applied yet.
    pub apply_backlog_bytes: u64,
    /// Whether the store rejects new entries until it has worked off its backlog.
    pub is_backlogged: bool,
    /// Whether the store's disk is slow, relative to the stores that replicate the same writes.
    pub is_disk_slow: bool,
    /// The throughput of the disk as a percentage of those stores' throughput, if both are known.
    pub disk_speed_percent: Option<u64>,
    /// Whether the store's engine asks its writers to slow down.
    pub limits_writes: bool,
    /// Whether the store reaches the scheduler leader only through another scheduler member.
    pub is_forwarded: bool,
    /// The size of the files that do not have the newest encryption key yet, or `None` if the store
    /// is not encrypted.
    pub stale_key_bytes: Option<u64>,
    /// The fingerprint of the master key that the data directory needs. Empty if the store is not
    /// encrypted, or runs a release that does not report it.
    pub master_key: String,
    /// The fingerprints in the store's key files, newest first. Empty if a file is unreadable.
    pub listed_keys: Vec<String>,
    /// The number of stores of this store's process that share its disk, or 0 if it is unknown.
    pub stores_on_disk: u32,
}

impl HealthReport {
    /// Returns true if an fsync has been in flight for [`STALL_THRESHOLD`].
    pub fn is_disk_hung(&self) -> bool {
        self.fsync_age >= STALL_THRESHOLD
    }

    /// Returns true if the engine or the applier has been stalled for [`STALL_THRESHOLD`].
    pub fn is_stalled(&self) -> bool {
        self.engine_stall.max(self.apply_stall) >= STALL_THRESHOLD
    }
}

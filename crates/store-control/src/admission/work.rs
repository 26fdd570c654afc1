//! Describes a request to the controller, and derives its place, its time limit and its rejection.

use std::{
    fmt,
    hash::{DefaultHasher, Hash, Hasher},
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use types::{RegionError, TimeStamp, limits, marks::mutant};

use super::{
    Now,
    fair_queue::{NORMAL_WEIGHT, Share},
};

/// A write costs 1, and 1 more for each this many bytes. A waiting request takes about as much memory.
pub const COST_BYTES: u64 = 2 << 10;

/// A read costs 1 for each this much time in the read pool.
pub(super) const COST_TIME: Duration = Duration::from_micros(100);

/// The most that one request takes of a window or a queue. The memory quotas bound larger ones.
const SLOTS_MAX: u64 = 32;

/// Raw requests have no timestamp, so those that arrive in the same epoch count as one operation.
const EPOCH_MS: u64 = 50;

/// How long a first attempt may wait. A stream cannot cancel a request, so only a rejection shows
/// whether the caller is still there. A caller that fails fast gets its error within a second.
const FIRST_WAIT: Duration = Duration::from_millis(400);

/// The limit for a caller that fails fast once the lane is shedding. A longer queue would only make
/// its survivors late.
const SHEDDING_WAIT: Duration = Duration::from_millis(150);

/// The limit for patient requests and long reads.
const PATIENT_WAIT: Duration = Duration::from_secs(5);

/// The extra wait for each further slot. A large request costs more to resend, and is often bulk work.
const SLOT_WAIT: Duration = Duration::from_secs(2);

/// How long any request without a timeout may wait. client-go ends an attempt after 30 s.
const WAIT_MAX: Duration = Duration::from_secs(20);

/// A resource for which requests queue. No request waits for the requests of another lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// The Raft and apply threads. A grant lasts until the response.
    Write,
    /// The read pool. A grant lasts until a thread starts the read.
    Read,
    /// The read pool, for reads that have used up their first time slice.
    LongRead,
    /// The disk, for short reads that have missed the caches. A grant lasts until the read ends.
    Disk,
    /// The write limit of the slowest follower. Only the writes that reach that follower wait here,
    /// before they enter [`Lane::Write`]. The driver releases a grant at once.
    Follower,
}

impl Lane {
    /// All lanes, in the order of their discriminants.
    pub const ALL: [Lane; 5] =
        [Lane::Write, Lane::Read, Lane::LongRead, Lane::Disk, Lane::Follower];

    /// Returns whether the lane is for writes.
    pub fn is_write(self) -> bool {
        matches!(self, Lane::Write | Lane::Follower)
    }
}

/// What a request does for its client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The first attempt of new work.
    New,
    /// New work that has returned after a rejection, or that belongs to a long operation.
    Patient,
    /// Work for a transaction that holds locks, such as a commit, a heartbeat or lock resolution.
    Finishing,
    /// A rollback. It is finishing work, unless the store has rejected its prewrite.
    Rollback,
    /// A backup, an import or GC.
    Background,
}

/// What a request says about its caller. The store never infers this from behaviour.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Caller {
    /// tinykv's own client, or a worker of the store.
    Native,
    /// One of TiKV's clients. They sleep for a second or more after `ServerIsBusy`.
    Tikv,
    /// An application on such a client that has asked for an error instead of a long wait.
    FailFast,
}

/// What the client of a rejected request should do. The request has had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// Send the request again without a pause, if its caller is still waiting.
    Resend,
    /// Send the request again after a pause.
    BackOff,
    /// Return an error to the application.
    Fail,
}

impl From<Rejection> for storage::Error {
    fn from(rejection: Rejection) -> storage::Error {
        let error = storage::Error::Overloaded { is_final: rejection == Rejection::Fail };
        if rejection != Rejection::BackOff {
            return error;
        }

        let reason = error.to_string();
        RegionError::ServerIsBusy { reason, retry_after: limits::RETRY_READS_AFTER }.into()
    }
}

/// The priority of a request or a resource group. Each level gets four times the share of the last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Priority {
    /// `LOW_PRIORITY`, or `PRIORITY = LOW`.
    Low = 1,
    /// The default.
    Normal = 4,
    /// `HIGH_PRIORITY`, or `PRIORITY = HIGH`.
    High = 16,
}

/// The sender of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Client {
    pub(super) addr: SocketAddr,
    keyspace: Option<u32>,
    /// The name of the resource group, padded with zeros.
    group: [u8; 32],
}

impl Client {
    /// Identifies the requests of one connection to a keyspace and a resource group.
    pub fn new(addr: SocketAddr, keyspace: Option<u32>, group_name: &str) -> Client {
        // TiDB names its default group only in some requests.
        let group_name = if group_name == "default" { "" } else { group_name };

        let mut group = [0; 32];
        for (byte, given) in group.iter_mut().zip(group_name.bytes()) {
            // The name reaches terminals and logs.
            *byte = if given.is_ascii_graphic() { given } else { b'?' };
        }
        Client { addr, keyspace, group }
    }

    /// Returns the keyspace of the requests.
    pub fn keyspace(&self) -> Option<u32> {
        self.keyspace
    }
}

impl fmt::Display for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", SocketAddr::new(self.addr.ip().to_canonical(), self.addr.port()))?;
        if let Some(keyspace) = self.keyspace {
            write!(f, " in keyspace {keyspace}")?;
        }
        match String::from_utf8_lossy(&self.group).trim_end_matches('\0') {
            "" => Ok(()),
            group => write!(f, " in resource group {group}"),
        }
    }
}

/// [`Work::operation`] and its host. The next request of an operation may use another connection.
pub(super) type OperationId = (u64, IpAddr);

/// A request, as the controller sees it.
#[derive(Clone, Copy, Debug)]
pub struct Work {
    /// The sender.
    pub client: Client,
    /// The type of the sender.
    pub caller: Caller,
    /// What the request does.
    pub kind: Kind,
    /// The request's own priority.
    pub priority: Priority,
    /// The priority of the request's resource group.
    pub group_priority: Priority,
    /// The request's region, or zero if there is none.
    pub region: u64,
    /// The start timestamp of the request's transaction, or zero if there is none.
    pub start_ts: TimeStamp,
    /// A number that the request shares with its retries and its rollback.
    pub operation: u64,
    /// Whether the client has sent the request before, to any store.
    pub is_retry: bool,
    /// Whether a prewrite has all of its transaction's keys in the region, and none is the primary.
    pub is_secondary: bool,
    /// The cost. See [`COST_BYTES`].
    pub cost: u64,
    /// The size of a write, which counts towards the store's write limit.
    pub bytes: u64,
    /// The monotonic time at which the store received the request.
    pub arrival: Duration,
    /// How long the client waits for this attempt, if it has said so.
    pub timeout: Option<Duration>,
}

impl Work {
    /// Describes a small request of normal priority, without a transaction or a known deadline.
    pub fn new(client: Client, kind: Kind, arrival: Duration) -> Work {
        Work {
            client,
            caller: Caller::Native,
            kind,
            priority: Priority::Normal,
            group_priority: Priority::Normal,
            start_ts: TimeStamp::ZERO,
            region: 0,
            operation: 0,
            is_retry: false,
            is_secondary: false,
            cost: 1,
            bytes: 0,
            arrival,
            timeout: None,
        }
    }

    pub(super) fn operation_id(&self) -> OperationId {
        (self.operation, self.client.addr.ip())
    }

    pub(super) fn slots(&self) -> u64 {
        self.cost.clamp(1, SLOTS_MAX)
    }

    fn is_transactional(&self) -> bool {
        self.start_ts != TimeStamp::ZERO && self.start_ts != TimeStamp::MAX
    }

    pub(super) fn is_finishing(&self) -> bool {
        matches!(self.kind, Kind::Finishing | Kind::Rollback)
    }

    /// Returns the shares that the request uses: its keyspace's, its resource group's within that,
    /// then its host's, and then its connection's. All background work counts as one keyspace.
    pub(super) fn shares(&self) -> [Share; 4] {
        let Client { addr, keyspace, group } = &self.client;
        let tenant = match self.kind {
            Kind::Background => Share { key: u64::MAX, weight: NORMAL_WEIGHT / 16 },
            _ => Share { key: keyspace.map_or(0, |id| u64::from(id) + 1), weight: NORMAL_WEIGHT },
        };

        let weight = self.priority as u64 * self.group_priority as u64;
        let group = Share { key: hash((group, weight)), weight };
        let host = Share { key: hash(addr.ip()), weight: NORMAL_WEIGHT };

        // Retries have their own share. They wait longer, so they would displace first attempts.
        // Finishing work has a large share instead of all, so that it cannot starve other clients.
        let weight = match self.kind {
            Kind::Finishing | Kind::Rollback => 16 * NORMAL_WEIGHT,
            Kind::Patient => NORMAL_WEIGHT / 2,
            Kind::New | Kind::Background => NORMAL_WEIGHT,
        };
        let connection = Share { key: u64::from(addr.port()) << 8 | self.kind as u64, weight };
        [tenant, group, host, connection]
    }

    /// Returns the request's place among its equals, lowest first. That is usually its age.
    ///
    /// A shedding lane orders first attempts by a hash instead, behind all other work. Stores then
    /// favour the same operations however their timing differs, and the favoured ones hardly wait.
    pub(super) fn order(&self, now: Now, is_shedding: bool) -> u64 {
        let origin = self.origin(now);
        if !is_shedding || self.kind != Kind::New || mutant!("admission_has_no_favourites") {
            return origin.0;
        }

        // The hash function is fixed, because stores of different releases must agree. The origin
        // of a raw request has no logical part.
        let id = if origin.logical() > 0 { origin.0 } else { origin.physical_ms() / EPOCH_MS };
        let fibonacci_hash = id.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        (1 << 63) | (fibonacci_hash >> 1)
    }

    /// Returns the time at which the client's operation started. All stores get the same result for
    /// a transaction, and nearly the same for the parts of a raw batch.
    pub(super) fn origin(&self, now: Now) -> TimeStamp {
        if self.is_transactional() {
            return self.start_ts;
        }

        let waited = now.monotonic.saturating_sub(self.arrival);
        TimeStamp::compose(now.wall_ms.saturating_sub(waited.as_millis() as u64), 0)
    }

    /// Returns the time at which the request stops waiting. A slow disk or a distant replica may
    /// free no slot before the window's `turnover`, which is not overload.
    pub(super) fn reject_at(&self, lane: Lane, is_shedding: bool, turnover: Duration) -> Duration {
        let extra = SLOT_WAIT * (self.slots() - 1) as u32;
        let fails_fast = self.rejection(lane) == Rejection::Fail;
        let wait = match self.kind {
            _ if fails_fast && is_shedding => SHEDDING_WAIT,
            _ if fails_fast => FIRST_WAIT,
            _ if self.timeout.is_some() => Duration::MAX,
            Kind::New if lane != Lane::LongRead => FIRST_WAIT + extra,
            Kind::New | Kind::Patient => PATIENT_WAIT + extra,
            Kind::Finishing | Kind::Rollback | Kind::Background => WAIT_MAX,
        };

        // The response must arrive before the timeout, or the client suspects the store.
        let wait_max = self.timeout.map_or(WAIT_MAX, |timeout| timeout - timeout / 4);
        self.arrival + wait.max(turnover).min(wait_max)
    }

    /// Returns the cheapest rejection that the caller accepts.
    pub(super) fn rejection(&self, lane: Lane) -> Rejection {
        // Clients ignore the error field of some raw reads, and would return no data instead.
        let can_fail = self.kind == Kind::New && (lane.is_write() || self.is_transactional());
        match self.caller {
            Caller::FailFast if can_fail => Rejection::Fail,
            Caller::Tikv if can_fail && mutant!("admission_fails_patient_callers") => {
                Rejection::Fail
            }
            Caller::FailFast | Caller::Tikv => Rejection::Resend,
            Caller::Native => Rejection::BackOff,
        }
    }
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

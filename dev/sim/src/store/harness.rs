//! The shared state outside the machines: the checker, pending client responses and cluster-wide
//! bookkeeping.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use check::health::HealthChecker;
use raftstore::store::Token;
use runtime::Rng;
use scheduler::{Error, JoinRequest};
use types::{Bytes, KeyRange, Region, RegionError, StoreId, TimeStamp};

use super::{
    clients::Target,
    invariants::Checker,
    lsm::Violations,
    machine::Disks,
    members::Members,
    options::Options,
    registration::Registrant,
    schedulers::TsoFaults,
    txn::{FeedRecorder, IdleMode, SharedHistory, TxnPort},
};
use crate::{
    rng::{Seed, index},
    world::{MachineId, Time},
};

/// The outcome of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// A write was applied. Holds the previous value, or 0 if the key did not exist.
    Written(u64),
    /// An admin request was applied or started.
    Done(Vec<Region>),
    /// A read returned these key-value pairs.
    Read(Vec<(Bytes, Bytes)>),
    /// The request was rejected, or its outcome is unknown.
    Error(RegionError),
    /// The request never reached a store.
    Undelivered,
}

/// The state that the scenario shares with all processes.
pub(super) struct Harness {
    pub(super) options: Options,
    /// The ID of the store on each machine. The scheduler machines are numbered after the store
    /// machines.
    pub(super) stores: Vec<StoreId>,
    /// The machine of the most recent scheduler leader.
    scheduler_leader: MachineId,
    /// The scheduler members and the machines that host them.
    pub(super) members: Members,
    /// The random stream that decides which scheduler member a client contacts.
    client_rng: Rng,
    /// `pending_joins` holds each machine's pending registration request. `join_responses` holds
    /// the scheduler's responses to those requests.
    pub(super) pending_joins: BTreeMap<MachineId, JoinRequest>,
    pub(super) join_responses: Vec<(Registrant, Result<(), Error>)>,
    /// The log mark in the scheduler's last response to each store's registration.
    pub(super) witnessed_marks: BTreeMap<StoreId, u64>,
    /// Stores that have reported their highest seen IDs and timestamps to the current scheduler
    /// leader.
    pub(super) reported_seen: BTreeSet<StoreId>,
    /// Whether the scheduler's disk was rolled back and some store has yet to report its highest
    /// seen IDs and timestamps. The workload requests no timestamps in this state. The scheduler
    /// would issue duplicate timestamps if its clock had also been set back and no store reported
    /// for ten seconds.
    pub(super) is_rolled_back: bool,
    /// The time at which the scheduler last recovered from a rollback.
    pub(super) recovered_at: Time,
    /// The timestamp that each store persisted last, as (time of the request, timestamp).
    pub(super) persisted_timestamps: BTreeMap<StoreId, (Time, TimeStamp)>,
    /// A saved copy of the scheduler's disk, as (time of the copy, disk).
    pub(super) saved_scheduler_disk: Option<(Time, Disks)>,
    pub(super) checker: Checker,
    pub(super) health: HealthChecker<Target>,
    /// The start of the latest `World::probe_timestamp` that has succeeded.
    pub(super) timestamp_served_at: Time,
    pub(super) tso_faults: TsoFaults,
    pub(super) idle_mode: IdleMode,
    pub(super) engine_violations: Violations,
    /// Decides when a store handles several messages in one batch. `None` disables batching.
    pub(super) batching: Option<Rng>,
    /// Responses that the clients have not processed yet.
    responses: Vec<(Token, Outcome)>,
    /// The key range of each pending read.
    pub(super) read_ranges: BTreeMap<Token, KeyRange>,
    /// The queue of requests from async tasks.
    pub(super) port: TxnPort,
    /// The history of committed transactions.
    pub(super) history: SharedHistory,
    /// The history against which change feeds are checked.
    pub(super) feed_recorder: FeedRecorder,
    /// The highest GC safe point that any caller has observed.
    pub(super) safe_point: TimeStamp,
    last_token: u64,
    /// Whether the scheduler's operator steps are delivered.
    pub(super) executes_operators: bool,
    /// Whether fault injection has ended.
    pub(super) faults_ended: bool,
    /// Whether the next snapshot outlasts every timeout (`process/long_transfer.rs`).
    pub(super) is_next_transfer_long: bool,
    /// The time at which the last admin request was sent.
    pub(super) last_admin_request: u64,
}

impl Harness {
    pub(super) fn new(root: Seed, options: &Options, stores: usize) -> Harness {
        Harness {
            options: options.clone(),
            stores: (1..=stores as u64).map(StoreId).collect(),
            scheduler_leader: stores,
            members: Members::initial(stores..stores + options.schedulers),
            client_rng: root.stream("whom clients ask"),
            pending_joins: BTreeMap::new(),
            join_responses: Vec::new(),
            witnessed_marks: BTreeMap::new(),
            reported_seen: BTreeSet::new(),
            is_rolled_back: false,
            recovered_at: 0,
            persisted_timestamps: BTreeMap::new(),
            saved_scheduler_disk: None,
            checker: Checker::default(),
            health: HealthChecker::default(),
            timestamp_served_at: 0,
            tso_faults: TsoFaults::default(),
            idle_mode: IdleMode::default(),
            engine_violations: Violations::default(),
            batching: Some(root.stream("mail")).filter(|rng| rng.clone().chance(0.3)),
            responses: Vec::new(),
            read_ranges: BTreeMap::new(),
            port: TxnPort::new(),
            history: SharedHistory::default(),
            feed_recorder: FeedRecorder::default(),
            safe_point: TimeStamp::ZERO,
            last_token: 0,
            executes_operators: options.executes_operators,
            faults_ended: false,
            is_next_transfer_long: false,
            last_admin_request: 0,
        }
    }

    /// Returns the machine that hosts `store`, or `None` if the store's disk was wiped.
    pub(super) fn machine_of(&self, store: StoreId) -> Option<MachineId> {
        self.stores.iter().position(|known| *known == store)
    }

    pub(super) fn witnessed_mark(&self, store: StoreId) -> u64 {
        self.witnessed_marks.get(&store).copied().unwrap_or(0)
    }

    /// Records that `store` has reported its highest seen IDs and timestamps to `scheduler`.
    pub(super) fn on_seen_reported(&mut self, store: StoreId, scheduler: MachineId, now: Time) {
        if scheduler != self.scheduler_leader {
            return;
        }
        self.reported_seen.insert(store);
        if self.is_rolled_back && self.stores.iter().all(|store| self.reported_seen.contains(store))
        {
            self.is_rolled_back = false;
            self.recovered_at = now;
        }
    }

    /// Returns the scheduler machines.
    pub(super) fn schedulers(&self) -> Range<MachineId> {
        self.stores.len()..self.stores.len() + self.options.schedulers
    }

    /// Returns true if the scheduler has more than one member.
    pub(super) fn has_scheduler_group(&self) -> bool {
        self.options.schedulers > 1
    }

    /// Returns the machine of the current or most recent scheduler leader.
    pub(super) fn scheduler(&self) -> MachineId {
        self.scheduler_leader
    }

    /// Picks the scheduler machine that a client contacts, which is usually the leader.
    pub(super) fn pick_scheduler(&mut self) -> MachineId {
        if self.has_scheduler_group() && self.client_rng.chance(0.3) {
            self.stores.len() + index(&mut self.client_rng, self.options.schedulers)
        } else {
            self.scheduler_leader
        }
    }

    /// Records that the scheduler member on `machine` has become the leader.
    pub(super) fn set_scheduler_leader(&mut self, machine: MachineId) {
        self.scheduler_leader = machine;
        self.reported_seen.clear();
        self.checker.on_scheduler_elected();
    }

    /// Checks a safe point returned by the scheduler. `known` is the highest safe point that had
    /// been observed when the request was sent.
    pub(super) fn on_safe_point(&mut self, safe_point: TimeStamp, known: TimeStamp) {
        if safe_point < known && self.has_scheduler_group() {
            let details = format!("safe point regressed from {known} to {safe_point}");
            self.checker.fail("safe point is monotonic", details);
        }
        self.safe_point = self.safe_point.max(safe_point);
    }

    /// Allocates a unique request token.
    pub(super) fn token(&mut self) -> Token {
        self.last_token += 1;
        Token(self.last_token)
    }

    pub(super) fn respond(&mut self, token: Token, outcome: Outcome) {
        self.read_ranges.remove(&token);
        self.responses.push((token, outcome));
    }

    pub(super) fn take_responses(&mut self) -> Vec<(Token, Outcome)> {
        std::mem::take(&mut self.responses)
    }
}

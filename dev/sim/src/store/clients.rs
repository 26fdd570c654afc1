//! Non-transactional clients. Each client issues one operation at a time and routes it using a
//! region cache that may be stale.
//!
//! A client never inspects the true cluster state. It relies on the scheduler's view and on the
//! stores' responses. Sometimes a client deliberately uses an outdated route, so that its request
//! has a stale epoch or reaches a follower. A response that arrives after the timeout is still
//! recorded in the history. An operation that never gets a response stays indeterminate.

use std::collections::{BTreeMap, VecDeque};

use check::history::{Action as HistoryAction, History, Operation, Seen};
use raftstore::store::{Request, RequestKind, Token};
use runtime::Rng;
use types::{Bytes, KeyRange, Peer, PeerRole, Region, RegionError, StoreId};

use super::{
    Action,
    command::{Command, value_of},
    harness::Outcome,
    options::Options,
    world::World,
};
use crate::{
    checker::Verdict,
    counts::{count, count_all},
    rng::{index, pick},
    world::network::exponential,
};

/// The number of outdated routes that a client keeps for deliberate reuse.
const OLD_ROUTES: usize = 16;

/// A cached region and its presumed leader.
#[derive(Clone, Debug)]
struct Route {
    region: Region,
    leader: Option<Peer>,
}

/// An in-flight request.
#[derive(Clone, Debug)]
struct Pending {
    thread: usize,
    region: Region,
    op: PendingOp,
}

#[derive(Clone, Debug)]
enum PendingOp {
    Write {
        key: usize,
        operation: Operation,
    },
    /// A range read, with one history operation per key in the range.
    Read {
        keys: Vec<(usize, Operation)>,
        end: Bytes,
        by_follower: bool,
    },
}

/// The state of one client.
#[derive(Debug, Default)]
struct Thread {
    /// Cached routes by start key. Their ranges may overlap.
    routes: BTreeMap<Bytes, Route>,
    old: VecDeque<Route>,
    waits_for: Option<Token>,
    /// The remaining range of a scan in progress.
    scan: Option<KeyRange>,
}

/// All clients and the histories that they recorded.
#[derive(Debug)]
pub(super) struct Clients {
    rng: Rng,
    options: Options,
    names: Vec<Bytes>,
    histories: Vec<History>,
    /// The likely current value of each key, used as the expected value for compare-and-swap.
    last: Vec<u64>,
    threads: Vec<Thread>,
    pending: BTreeMap<Token, Pending>,
    last_value: u64,
    logical_clock: u64,
    /// Keys that the liveness check has yet to complete, each with its `(written, read)` flags.
    todo: BTreeMap<usize, (bool, bool)>,
    stops: bool,
}

/// Returns the key with the given index. The key is encoded like a transactional key, so that it is
/// a valid split key.
fn name(key: usize) -> Bytes {
    types::key::encode(format!("k{key:04}").as_bytes())
}

impl Clients {
    pub(super) fn new(options: &Options, rng: Rng) -> Clients {
        Clients {
            rng,
            options: options.clone(),
            names: (0..options.keys).map(name).collect(),
            histories: vec![History::default(); options.keys],
            last: vec![0; options.keys],
            threads: (0..options.threads).map(|_| Thread::default()).collect(),
            pending: BTreeMap::new(),
            last_value: 0,
            logical_clock: 0,
            todo: BTreeMap::new(),
            stops: false,
        }
    }

    pub(super) fn names(&self) -> &[Bytes] {
        &self.names
    }

    /// Returns a unique, increasing logical time for the history.
    fn next_time(&mut self) -> u64 {
        self.logical_clock += 1;
        self.logical_clock
    }

    /// Starts all clients.
    pub(super) fn begin(&mut self, world: &mut World) {
        for thread in 0..self.threads.len() {
            self.schedule_next(world, thread);
        }
    }

    /// Stops the clients from issuing new operations.
    pub(super) fn stop(&mut self) {
        self.stops = true;
    }

    /// Requires each of `keys` to be written and read at least once from now on.
    pub(super) fn require_keys(&mut self, keys: impl Iterator<Item = usize>) {
        self.todo = keys.map(|key| (key, (false, false))).collect();
    }

    /// Returns the number of required keys that have not been both written and read yet.
    pub(super) fn unserved(&self) -> usize {
        self.todo.len()
    }

    /// Returns the first outstanding required key with its `(written, read)` flags.
    pub(super) fn first_unserved(&self) -> Option<(Bytes, (bool, bool))> {
        self.todo.iter().next().map(|(key, done)| (self.names[*key].clone(), *done))
    }

    fn schedule_next(&mut self, world: &mut World, thread: usize) {
        let mean = if self.todo.is_empty() { self.options.think } else { 2_000 };
        let delay = exponential(&mut self.rng, mean) + 1;
        world.schedule(delay, Action::Client(thread));
    }

    /// Issues a client's next operation.
    pub(super) fn act(&mut self, world: &mut World, thread: usize) {
        if self.stops {
            return;
        }
        if self.threads[thread].waits_for.is_some() {
            return;
        }
        let (key, wants_read) = match (&self.threads[thread].scan, self.todo.is_empty()) {
            (Some(range), true) => {
                let start = range.start.clone();
                (self.names.partition_point(|name| *name < start), true)
            }
            (_, true) => (index(&mut self.rng, self.names.len()), self.rng.chance(0.45)),
            (_, false) => {
                self.threads[thread].scan = None;
                let at = index(&mut self.rng, self.todo.len());
                let (key, (written, _)) =
                    self.todo.iter().nth(at).expect("index should be within the required keys");
                (*key, *written)
            }
        };
        let Some(name) = self.names.get(key).cloned() else {
            self.threads[thread].scan = None;
            return self.schedule_next(world, thread);
        };
        let Some(route) = self.route(world, thread, &name) else {
            return self.schedule_next(world, thread);
        };
        if wants_read {
            self.read(world, thread, key, route);
        } else {
            self.write(world, thread, key, route);
        }
    }

    /// Returns a route for `key` from the client's cache, or from the scheduler on a cache miss.
    fn route(&mut self, world: &World, thread: usize, key: &Bytes) -> Option<Route> {
        let stale = self.rng.chance(self.options.stale_routes);
        let client = &mut self.threads[thread];
        if stale {
            let old: Vec<&Route> =
                client.old.iter().filter(|route| route.region.range.contains(key)).collect();
            if !old.is_empty() {
                return Some((*pick(&mut self.rng, &old)).clone());
            }
        }
        let cached = client
            .routes
            .values()
            .filter(|route| route.region.range.contains(key))
            .max_by_key(|route| route.region.epoch.version);
        if let Some(route) = cached {
            return Some(route.clone());
        }
        let (region, leader) = world.route(key)?;
        let route = Route { region, leader: Some(leader) };
        self.learn(thread, route.clone());
        Some(route)
    }

    fn learn(&mut self, thread: usize, route: Route) {
        let client = &mut self.threads[thread];
        let start = route.region.range.start.clone();
        let replaced = match client.routes.get(&start) {
            Some(known) if route.region.epoch.version < known.region.epoch.version => return,
            Some(_) => client.routes.insert(start, route),
            None => {
                client.routes.insert(start, route);
                None
            }
        };
        client.retire(replaced);
    }

    fn write(&mut self, world: &mut World, thread: usize, key: usize, route: Route) {
        self.last_value += 1;
        let value = self.last_value;
        let last = Some(self.last[key]).filter(|value| *value > 0);
        let (action, command) = match self.rng.range(0..10) {
            0 | 1 => (HistoryAction::Delete, Command::Delete),
            2..5 => {
                let expected = if self.rng.chance(0.8) { last } else { None };
                let new = value;
                (HistoryAction::Swap { expected, new }, Command::Swap { expected, new })
            }
            _ => (HistoryAction::Put(value), Command::Put(value)),
        };
        let begin = self.next_time();
        let operation = self.histories[key].begin(action, begin);
        let name = self.names[key].clone();
        let command = command.encode(&name);
        let kind = RequestKind::Write {
            first: name.clone(),
            last: name,
            command,
            term: None,
            is_urgent: false,
        };
        let region = route.region.clone();
        let pending = Pending { thread, region, op: PendingOp::Write { key, operation } };
        self.send(world, route, kind, None, pending);
    }

    fn read(&mut self, world: &mut World, thread: usize, key: usize, route: Route) {
        let first = self.names[key].clone();
        if self.threads[thread].scan.is_none() && self.todo.is_empty() && self.rng.chance(0.15) {
            let width = 1 + index(&mut self.rng, 20);
            let end = self.names.get(key + width).cloned().unwrap_or_default();
            self.threads[thread].scan = Some(KeyRange::new(first.clone(), end));
        }
        let range = match &self.threads[thread].scan {
            Some(range) => KeyRange::new(first, range.end.clone()).intersect(&route.region.range),
            // A point read uses the smallest range that contains the key.
            None => {
                let mut end = first.to_vec();
                end.push(0);
                KeyRange::new(first, end)
            }
        };
        let begin = self.next_time();
        let last = self.names.partition_point(|name| range.end.is_empty() || *name < range.end);
        let keys: Vec<(usize, Operation)> =
            (key..last).map(|key| (key, self.histories[key].begin(HistoryAction::Read, begin))).collect();
        let replica_read = self.rng.chance(self.options.follower_reads);
        let region = route.region.clone();
        let end = range.end.clone();
        let op = PendingOp::Read { keys, end, by_follower: replica_read };
        let pending = Pending { thread, region, op };
        let kind = RequestKind::Read { replica_read };
        self.send(world, route, kind, Some(range), pending);
    }

    fn send(
        &mut self,
        world: &mut World,
        route: Route,
        kind: RequestKind,
        wanted: Option<KeyRange>,
        pending: Pending,
    ) {
        let thread = pending.thread;
        let token = world.harness.token();
        let asks_follower = matches!(kind, RequestKind::Read { replica_read: true });
        let any_peer = self.rng.chance(0.04) || asks_follower;
        let members: Vec<StoreId> = route.region.peers.iter().map(|peer| peer.store_id).collect();
        let store = match route.leader {
            Some(leader) if !any_peer => leader.store_id,
            _ => *pick(&mut self.rng, &members),
        };
        let region = &route.region;
        let store_id = if self.rng.chance(0.5) { store } else { StoreId(0) };
        let request = Request { token, region_id: region.id, epoch: region.epoch, store_id, kind };
        self.pending.insert(token, pending);
        self.threads[thread].waits_for = Some(token);
        let mut delay = exponential(&mut self.rng, self.options.request_delay) + 1;
        if self.rng.chance(0.01) {
            delay *= 100;
        }
        world.schedule(self.options.client_timeout, Action::Timeout(thread, token));
        world.request(delay, store, request, wanted);
    }

    /// Handles a request timeout. The client drops the cached route and moves on.
    pub(super) fn on_timeout(&mut self, world: &mut World, thread: usize, token: Token) {
        let client = &mut self.threads[thread];
        if client.waits_for == Some(token) {
            client.waits_for = None;
            client.scan = None;
            if let Some(pending) = self.pending.get(&token) {
                let old = client.routes.remove(&pending.region.range.start);
                client.retire(old);
            }
            self.schedule_next(world, thread);
        }
    }

    /// Handles a response.
    pub(super) fn on_response(&mut self, world: &mut World, token: Token, outcome: &Outcome) {
        let Some(pending) = self.pending.remove(&token) else { return };
        let end = self.next_time();
        let thread = pending.thread;
        self.record(world, &pending, outcome, end);
        if let Outcome::Error(error) = outcome {
            self.on_region_error(thread, &pending.region, error);
        }
        let client = &mut self.threads[thread];
        if matches!(outcome, Outcome::Undelivered) {
            // The store was unreachable, so fetch the route from the scheduler again.
            let old = client.routes.remove(&pending.region.range.start);
            client.retire(old);
        }
        if client.waits_for == Some(token) {
            client.waits_for = None;
            if let PendingOp::Read { end, .. } = pending.op
                && let Some(scan) = &mut client.scan
            {
                match outcome {
                    Outcome::Read(_) if end != scan.end && !end.is_empty() => scan.start = end,
                    Outcome::Read(_) | Outcome::Undelivered => client.scan = None,
                    _ => {}
                }
            }
            self.schedule_next(world, thread);
        }
    }

    /// Records a response in the histories of its keys.
    fn record(&mut self, world: &mut World, pending: &Pending, outcome: &Outcome, end: u64) {
        match (&pending.op, outcome) {
            (PendingOp::Write { key, operation }, Outcome::Written(before)) => {
                let before = Some(*before).filter(|value| *value > 0);
                self.histories[*key].completed(*operation, end, Seen::Was(before));
                count("writes_acknowledged");
                self.serve(*key, |done| done.0 = true);
                if let Some(value) = before {
                    self.last[*key] = value;
                }
                // Sometimes assume that the key holds the latest value that any client wrote. This
                // gives the next compare-and-swap a good chance to succeed.
                if self.rng.chance(0.5) {
                    self.last[*key] = self.last_value;
                }
            }
            (PendingOp::Write { .. }, Outcome::Error(RegionError::Undetermined { .. })) => {
                count("writes_undetermined");
            }
            (PendingOp::Write { key, operation }, Outcome::Error(_) | Outcome::Undelivered) => {
                self.histories[*key].rejected(*operation);
                count("requests_refused");
            }
            (PendingOp::Read { keys, by_follower, .. }, Outcome::Read(pairs)) => {
                let mut found = pairs.iter().peekable();
                for (key, operation) in keys {
                    let name = &self.names[*key];
                    let value =
                        found.next_if(|(at, _)| at == name).map(|(_, value)| value_of(value));
                    self.histories[*key].completed(*operation, end, Seen::Was(value));
                    self.last[*key] = value.unwrap_or(0);
                    self.serve(*key, |done| done.1 = true);
                }
                if let Some((key, _)) = found.next() {
                    world.harness.checker.fail("scans return only client keys", format!("scan returned unexpected key {key:?}"));
                }
                count("reads_answered");
                count_all("scans", u64::from(keys.len() > 1));
                count_all("reads_by_followers", u64::from(*by_follower));
            }
            (PendingOp::Read { keys, .. }, Outcome::Error(_) | Outcome::Undelivered) => {
                for (key, operation) in keys {
                    self.histories[*key].rejected(*operation);
                }
                count("requests_refused");
            }
            (PendingOp::Read { .. }, Outcome::Written(_) | Outcome::Done(_))
            | (PendingOp::Write { .. }, Outcome::Read(_) | Outcome::Done(_)) => {
                world
                    .harness
                    .checker
                    .fail("response matches request", format!("{pending:?}: {outcome:?}"));
            }
        }
    }

    fn serve(&mut self, key: usize, note: impl FnOnce(&mut (bool, bool))) {
        if let Some(done) = self.todo.get_mut(&key) {
            note(done);
            if *done == (true, true) {
                self.todo.remove(&key);
            }
        }
    }

    /// Updates the client's region cache based on a region error.
    fn on_region_error(&mut self, thread: usize, region: &Region, error: &RegionError) {
        let start = &region.range.start;
        match error {
            RegionError::NotLeader { leader, .. } => {
                count("not_leader");
                let asks_placement = leader.is_none() && self.rng.chance(0.3);
                let client = &mut self.threads[thread];
                if asks_placement {
                    let old = client.routes.remove(start);
                    client.retire(old);
                } else if let Some(route) = client.routes.get_mut(start) {
                    route.leader = *leader;
                }
            }
            RegionError::EpochNotMatch { regions } => {
                count("epoch_not_match");
                let client = &mut self.threads[thread];
                let old = client.routes.remove(start);
                let leader = old.as_ref().and_then(|route| route.leader);
                client.retire(old);
                for region in regions {
                    let on = leader.and_then(|leader| region.peer_on(leader.store_id));
                    let route = Route { region: region.clone(), leader: on.copied() };
                    self.learn(thread, route);
                }
            }
            RegionError::RegionNotFound { .. } | RegionError::StoreNotMatch { .. } => {
                count("region_not_found");
                let client = &mut self.threads[thread];
                let old = client.routes.remove(start);
                client.retire(old);
            }
            RegionError::KeyNotInRegion { region, .. } => {
                count("key_not_in_region");
                let route = Route { region: (**region).clone(), leader: None };
                self.learn(thread, route);
            }
            _ => {}
        }
    }

    /// Appends a final read of each key's stored value to its history, then checks all histories.
    pub(super) fn finish(&mut self, stored: &BTreeMap<Bytes, Bytes>) -> Verdict {
        for key in 0..self.names.len() {
            let (begin, end) = (self.next_time(), self.next_time());
            let value = stored.get(&self.names[key]).map(|bytes| value_of(bytes));
            let last = self.histories[key].begin(HistoryAction::Read, begin);
            self.histories[key].completed(last, end, Seen::Was(value));
        }
        self.check_histories()
    }

    /// Checks that the history of every key is linearizable.
    pub(super) fn check_histories(&self) -> Verdict {
        for (key, history) in self.histories.iter().enumerate() {
            history.check().map_err(|violation| {
                let details = format!("{}: {}", self.names[key].escape_ascii(), violation.details);
                check::Violation { details, ..violation }
            })?;
        }
        Ok(())
    }

    /// Returns the total number of recorded operations and the number of indeterminate operations.
    pub(super) fn operations(&self) -> (u64, u64) {
        let count = |count: fn(&History) -> usize| self.histories.iter().map(count).sum::<usize>();
        (count(History::len) as u64, count(History::open) as u64)
    }
}

impl Thread {
    fn retire(&mut self, route: Option<Route>) {
        if let Some(route) = route {
            self.old.push_back(route);
            if OLD_ROUTES < self.old.len() {
                self.old.pop_front();
            }
        }
    }
}

/// Returns true if `peer` is a voter. In a joint configuration, both incoming and outgoing voters
/// count.
pub(super) fn votes(peer: &Peer) -> bool {
    peer.role != PeerRole::Learner
}

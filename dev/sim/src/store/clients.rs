//! Non-transactional clients. Each client issues one operation at a time and routes it using a
//! region cache that may be stale.
//!
//! A client never inspects the true cluster state. It relies on the scheduler's view and on the
//! stores' responses. Sometimes a client deliberately uses an outdated route, so that its request
//! has a stale epoch or reaches a follower. A response that arrives after the timeout is still
//! recorded in the history. An operation that never gets a response stays indeterminate.
//!
//! These clients move on after a failure, so their failures do not show an outage. One more client,
//! the *canary*, repeats a failed operation until it succeeds.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use check::history::{Action as HistoryAction, History, Observation, Operation};
use raftstore::store::{Request, RequestKind, Token};
use runtime::Rng;
use types::{Bytes, KeyRange, Peer, PeerRole, Region, RegionError, StoreId};

use super::{
    Action,
    command::{Command, decode_value},
    harness::Outcome,
    options::Options,
    world::World,
};
use crate::{
    checker::Verdict,
    counts::{count, count_by},
    rng::{index, pick},
    world::{Time, network::exponential},
};

/// The number of outdated routes that a client keeps for deliberate reuse.
const STALE_ROUTES_MAX: usize = 16;

/// The index of the canary, and its think time in microseconds.
const CANARY: usize = 0;
const CANARY_THINK_TIME: Time = 500_000;

/// What a request asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Target {
    pub(super) key: usize,
    pub(super) access: Access,
}

/// The kinds of request that can fail independently. A nearly full store still accepts deletes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Access {
    Read,
    Put,
    Delete,
}

/// A cached region and its presumed leader.
#[derive(Clone, Debug)]
struct Route {
    region: Region,
    leader: Option<Peer>,
}

/// An in-flight request.
#[derive(Clone, Debug)]
struct Pending {
    client_index: usize,
    target: Target,
    sent_at: Time,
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
        is_follower_read: bool,
    },
}

/// The state of one client.
#[derive(Debug, Default)]
struct Client {
    /// Cached routes by start key. Their ranges may overlap.
    routes: BTreeMap<Bytes, Route>,
    stale_routes: VecDeque<Route>,
    in_flight: Option<Token>,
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
    likely_values: Vec<u64>,
    clients: Vec<Client>,
    pending: BTreeMap<Token, Pending>,
    last_value: u64,
    logical_clock: u64,
    acknowledged_writes: u64,
    /// Keys that the liveness check has yet to complete, each with its next access.
    required_keys: BTreeMap<usize, Access>,
    /// Requests from before this time do not complete a required key.
    required_since: Time,
    /// The operation that the canary repeats.
    pub(super) suspect: Option<Target>,
    /// Whether the canary has been told of a leader, and has not tried that leader yet.
    is_canary_redirected: bool,
    /// Whether the clients send only required operations, and those only to the presumed leader. A
    /// request to a follower would wake a hibernated region, and so hide the loss of its leader.
    pub(super) is_quiet: bool,
    is_stopped: bool,
}

/// Returns the key with the given index. The key is encoded like a transactional key, so that it is
/// a valid split key.
pub(super) fn name(key: usize) -> Bytes {
    types::key::encode(format!("k{key:04}").as_bytes())
}

impl Clients {
    pub(super) fn new(options: &Options, rng: Rng) -> Clients {
        Clients {
            rng,
            options: options.clone(),
            names: (0..options.keys).map(name).collect(),
            histories: vec![History::default(); options.keys],
            likely_values: vec![0; options.keys],
            clients: (0..=options.clients).map(|_| Client::default()).collect(),
            pending: BTreeMap::new(),
            last_value: 0,
            logical_clock: 0,
            acknowledged_writes: 0,
            required_keys: BTreeMap::new(),
            required_since: 0,
            suspect: None,
            is_canary_redirected: false,
            is_quiet: options.saturation.is_some(),
            is_stopped: false,
        }
    }

    pub(super) fn names(&self) -> &[Bytes] {
        &self.names
    }

    pub(super) fn acknowledged_writes(&self) -> u64 {
        self.acknowledged_writes
    }

    /// Returns a unique, increasing logical time for the history.
    fn next_time(&mut self) -> u64 {
        self.logical_clock += 1;
        self.logical_clock
    }

    /// Starts all clients.
    pub(super) fn start(&mut self, world: &mut World) {
        for client_index in 0..self.clients.len() {
            self.schedule_next(world, client_index);
        }
    }

    /// Stops the clients from issuing new operations.
    pub(super) fn stop(&mut self) {
        self.is_stopped = true;
    }

    /// Requires the access `first` to each of `keys`. A write must be followed by a read.
    pub(super) fn require_keys(
        &mut self,
        keys: impl Iterator<Item = usize>,
        first: Access,
        now: Time,
    ) {
        self.required_since = now;
        self.required_keys = keys.map(|key| (key, first)).collect();
    }

    /// Returns the number of required keys that have not been both written and read yet.
    pub(super) fn outstanding_keys(&self) -> usize {
        self.required_keys.len()
    }

    /// Returns the first outstanding required operation.
    pub(super) fn first_outstanding_key(&self) -> Option<Target> {
        self.required_keys.iter().next().map(|(&key, &access)| Target { key, access })
    }

    fn schedule_next(&mut self, world: &mut World, client_index: usize) {
        if client_index == CANARY {
            return world.schedule(CANARY_THINK_TIME, Action::Client(CANARY));
        }
        let mean = if self.required_keys.is_empty() {
            self.options.think_time
        } else {
            self.options.retry_time
        };
        let delay = exponential(&mut self.rng, mean) + 1;
        world.schedule(delay, Action::Client(client_index));
    }

    /// Issues a client's next operation.
    pub(super) fn act(&mut self, world: &mut World, client_index: usize) {
        if self.is_stopped {
            return;
        }
        if self.clients[client_index].in_flight.is_some() {
            return;
        }
        if client_index == CANARY {
            self.is_canary_redirected = false;
        }

        let Some(target) = self.pick_target(client_index).filter(|it| it.key < self.names.len())
        else {
            self.clients[client_index].scan = None;
            return self.schedule_next(world, client_index);
        };
        let Some(route) = self.route(world, client_index, &self.names[target.key].clone()) else {
            let now = world.now();
            self.on_failure(world, client_index, target, now);
            return self.schedule_next(world, client_index);
        };

        if target.access == Access::Read {
            self.read(world, client_index, target, route);
        } else {
            self.write(world, client_index, target, route);
        }
    }

    /// Returns a client's next operation, if it has one.
    fn pick_target(&mut self, client_index: usize) -> Option<Target> {
        if client_index == CANARY {
            return self.suspect;
        }

        // Required keys take precedence over a scan.
        if !self.required_keys.is_empty() {
            self.clients[client_index].scan = None;
            let at = index(&mut self.rng, self.required_keys.len());
            return self.required_keys.iter().nth(at).map(|(&key, &access)| Target { key, access });
        }
        if self.is_quiet {
            return None;
        }
        if let Some(range) = &self.clients[client_index].scan {
            let key = self.names.partition_point(|name| *name < range.start);
            return Some(Target { key, access: Access::Read });
        }

        let access = match self.rng.range(0..9) {
            0..4 => Access::Read,
            4..8 => Access::Put,
            _ => Access::Delete,
        };
        Some(Target { key: index(&mut self.rng, self.names.len()), access })
    }

    /// Returns true with the given probability, unless the client must send plain requests.
    fn varies(&mut self, client_index: usize, probability: f64) -> bool {
        client_index != CANARY && !self.is_quiet && self.rng.chance(probability)
    }

    /// Returns a route for `key` from the client's cache, or from the scheduler on a cache miss.
    fn route(&mut self, world: &World, client_index: usize, key: &Bytes) -> Option<Route> {
        let stale = self.varies(client_index, self.options.stale_routes);
        let client = &mut self.clients[client_index];
        if stale {
            let old: Vec<&Route> = client
                .stale_routes
                .iter()
                .filter(|route| route.region.range.contains(key))
                .collect();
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
        self.cache_route(client_index, route.clone());
        Some(route)
    }

    fn cache_route(&mut self, client_index: usize, route: Route) {
        let client = &mut self.clients[client_index];
        let start = route.region.range.start.clone();
        let replaced = match client.routes.get(&start) {
            Some(known) if route.region.epoch.version < known.region.epoch.version => return,
            Some(_) => client.routes.insert(start, route),
            None => {
                client.routes.insert(start, route);
                None
            }
        };
        client.keep_stale_route(replaced);
    }

    fn write(&mut self, world: &mut World, client_index: usize, target: Target, route: Route) {
        let key = target.key;
        self.last_value += 1;
        let value = self.last_value;
        let last = Some(self.likely_values[key]).filter(|value| *value > 0);
        let (action, command) = match target.access {
            Access::Delete => (HistoryAction::Delete, Command::Delete),
            _ if self.rng.chance(0.35) => {
                let expected = if self.rng.chance(0.8) { last } else { None };
                let new = value;
                (HistoryAction::Swap { expected, new }, Command::Swap { expected, new })
            }
            _ => (HistoryAction::Put(value), Command::Put(value)),
        };

        let begin = self.next_time();
        let operation = self.histories[key].begin(action, begin);

        let name = self.names[key].clone();
        let is_urgent = command == Command::Delete;
        let padding = if is_urgent { 0 } else { self.options.command_padding };
        let command = match self.options.feed {
            Some(_) => command.encode_entry(&name, self.options.padding, padding),
            None => command.encode(&name, padding),
        };
        let kind = RequestKind::Write {
            first: name.clone(),
            last: name,
            command,
            term: None,
            unlogged_locks: Vec::new(),
            is_urgent,
        };
        let region = route.region.clone();
        let op = PendingOp::Write { key, operation };
        let pending = Pending { client_index, target, sent_at: world.now(), region, op };
        self.send(world, route, kind, None, pending);
    }

    fn read(&mut self, world: &mut World, client_index: usize, target: Target, route: Route) {
        let key = target.key;
        let first = self.names[key].clone();
        if self.clients[client_index].scan.is_none()
            && self.required_keys.is_empty()
            && self.varies(client_index, 0.15)
        {
            let width = 1 + index(&mut self.rng, 20);
            let end = self.names.get(key + width).cloned().unwrap_or_default();
            self.clients[client_index].scan = Some(KeyRange::new(first.clone(), end));
        }

        let range = match &self.clients[client_index].scan {
            Some(range) => KeyRange::new(first, range.end.clone()).intersect(&route.region.range),
            None => KeyRange::point(&first),
        };

        let begin = self.next_time();
        let last = self.names.partition_point(|name| range.end.is_empty() || *name < range.end);
        let keys: Vec<(usize, Operation)> = (key..last)
            .map(|key| (key, self.histories[key].begin(HistoryAction::Read, begin)))
            .collect();

        let replica_read = self.varies(client_index, self.options.follower_reads);
        let region = route.region.clone();
        let end = range.end.clone();
        let op = PendingOp::Read { keys, end, is_follower_read: replica_read };
        let pending = Pending { client_index, target, sent_at: world.now(), region, op };
        let kind = RequestKind::Read { replica_read };
        self.send(world, route, kind, Some(range), pending);
    }

    fn send(
        &mut self,
        world: &mut World,
        route: Route,
        kind: RequestKind,
        read_range: Option<KeyRange>,
        pending: Pending,
    ) {
        let client_index = pending.client_index;
        let token = world.harness.token();
        let is_replica_read = matches!(kind, RequestKind::Read { replica_read: true });
        let any_peer = self.varies(client_index, 0.04) || is_replica_read;
        let members: Vec<StoreId> = route.region.peers.iter().map(|peer| peer.store_id).collect();
        let store = match route.leader {
            Some(leader) if !any_peer => leader.store_id,
            _ => *pick(&mut self.rng, &members),
        };

        let region = &route.region;
        let store_id = if self.rng.chance(0.5) { store } else { StoreId(0) };
        let request = Request { token, region_id: region.id, epoch: region.epoch, store_id, kind };
        self.pending.insert(token, pending);
        self.clients[client_index].in_flight = Some(token);

        let mut delay = exponential(&mut self.rng, self.options.request_delay) + 1;
        if self.rng.chance(0.01) {
            delay *= 100;
        }
        world.schedule(self.options.client_timeout, Action::Timeout(client_index, token));
        world.request(delay, store, request, read_range);
    }

    /// Handles a request timeout. The client drops the cached route and moves on.
    pub(super) fn on_timeout(&mut self, world: &mut World, client_index: usize, token: Token) {
        let client = &mut self.clients[client_index];
        if client.in_flight == Some(token) {
            client.in_flight = None;
            client.scan = None;
            if let Some(pending) = self.pending.get(&token) {
                let old = client.routes.remove(&pending.region.range.start);
                client.keep_stale_route(old);
                self.on_failure(world, client_index, pending.target, pending.sent_at);
            }
            self.schedule_next(world, client_index);
        }
    }

    /// Gives a failed operation to the canary if it is free, and records the canary's failures.
    /// Another client's failure proves nothing, because that client may have chosen a stale route.
    fn on_failure(&mut self, world: &mut World, client: usize, target: Target, sent_at: Time) {
        let is_evidence = self.suspect.is_none() || client == CANARY;
        if *self.suspect.get_or_insert(target) == target && is_evidence {
            let [sent_at, now] = [sent_at, world.now()].map(Duration::from_micros);
            if let Err(violation) = world.harness.health.on_failure(target, sent_at, now) {
                world.harness.checker.fail(violation.property, violation.details);
            }
        }
    }

    /// Records a success. A late response counts too, because the timeouts are unrealistically short.
    fn on_success(&mut self, world: &mut World, pending: &Pending) {
        let Pending { target, sent_at, .. } = *pending;
        world.harness.health.on_success(&target);

        // Writes fail for a whole region, which may recover briefly between two canary requests.
        // Reads can fail for a single corrupt block.
        if let Some(suspect) = self.suspect
            && suspect.access == target.access
            && suspect.access != Access::Read
            && pending.region.range.contains(&self.names[suspect.key])
        {
            world.harness.health.on_success(&suspect);
        }

        self.suspect.take_if(|suspect| *suspect == target);
        if sent_at >= self.required_since
            && self.required_keys.get(&target.key) == Some(&target.access)
        {
            match target.access {
                Access::Read => self.required_keys.remove(&target.key),
                Access::Put | Access::Delete => self.required_keys.insert(target.key, Access::Read),
            };
        }
    }

    /// Ends the canary's outage if the leader that it has yet to try has changed its region. Such a
    /// leader would also have applied a delete, and a real client follows a redirect at once.
    fn on_regions_changed(&self, world: &mut World, regions: &[Region]) {
        if let Some(suspect) = self.suspect
            && suspect.access == Access::Delete
            && self.is_canary_redirected
            && regions.iter().any(|region| region.range.contains(&self.names[suspect.key]))
        {
            world.harness.health.on_success(&suspect);
        }
    }

    /// Returns whether `error` gives a newer region for the request's key.
    fn is_rerouted(&self, pending: &Pending, error: &RegionError) -> bool {
        let RegionError::EpochNotMatch { regions } = error else { return false };
        regions.iter().any(|region| {
            region.epoch.version > pending.region.epoch.version
                && region.range.contains(&self.names[pending.target.key])
        })
    }

    /// Handles a response.
    pub(super) fn on_response(&mut self, world: &mut World, token: Token, outcome: &Outcome) {
        if let Outcome::Done(regions) = outcome {
            self.on_regions_changed(world, regions);
        }
        let Some(pending) = self.pending.remove(&token) else { return };
        let end = self.next_time();
        let client_index = pending.client_index;
        self.record(world, &pending, outcome, end);
        match outcome {
            // A split outdated the canary's route while it slept. Its next request decides.
            Outcome::Error(error)
                if client_index == CANARY && self.is_rerouted(&pending, error) => {}
            Outcome::Error(_) | Outcome::Undelivered => {
                self.on_failure(world, client_index, pending.target, pending.sent_at);
            }
            _ => self.on_success(world, &pending),
        }

        if let Outcome::Error(error) = outcome {
            self.on_region_error(client_index, &pending.region, error);
        }
        let client = &mut self.clients[client_index];
        if matches!(outcome, Outcome::Undelivered) {
            // The store was unreachable, so fetch the route from the scheduler again.
            let old = client.routes.remove(&pending.region.range.start);
            client.keep_stale_route(old);
        }

        if client.in_flight == Some(token) {
            client.in_flight = None;
            if client_index == CANARY {
                self.is_canary_redirected = matches!(
                    outcome,
                    Outcome::Error(RegionError::NotLeader { leader: Some(_), .. })
                );
            }
            if let PendingOp::Read { end, .. } = pending.op
                && let Some(scan) = &mut client.scan
            {
                match outcome {
                    Outcome::Read(_) if end != scan.end && !end.is_empty() => scan.start = end,
                    Outcome::Read(_) | Outcome::Undelivered => client.scan = None,
                    _ => {}
                }
            }
            self.schedule_next(world, client_index);
        }
    }

    /// Records a response in the histories of its keys.
    fn record(&mut self, world: &mut World, pending: &Pending, outcome: &Outcome, end: u64) {
        match (&pending.op, outcome) {
            (PendingOp::Write { key, operation }, Outcome::Written(before)) => {
                let before = Some(*before).filter(|value| *value > 0);
                self.histories[*key].completed(*operation, end, Observation::Equals(before));
                count("writes_acknowledged");
                self.acknowledged_writes += 1;
                if let Some(value) = before {
                    self.likely_values[*key] = value;
                }
                // Sometimes assume that the key holds the latest value that any client wrote. This
                // gives the next compare-and-swap a good chance to succeed.
                if self.rng.chance(0.5) {
                    self.likely_values[*key] = self.last_value;
                }
            }
            (PendingOp::Write { .. }, Outcome::Error(RegionError::Undetermined { .. })) => {
                count("writes_undetermined");
            }
            (PendingOp::Write { key, operation }, Outcome::Error(_) | Outcome::Undelivered) => {
                self.histories[*key].rejected(*operation);
                count("requests_rejected");
            }
            (PendingOp::Read { keys, is_follower_read, .. }, Outcome::Read(pairs)) => {
                let mut found = pairs.iter().peekable();
                for (key, operation) in keys {
                    let name = &self.names[*key];
                    let value =
                        found.next_if(|(at, _)| at == name).map(|(_, value)| decode_value(value));
                    self.histories[*key].completed(*operation, end, Observation::Equals(value));
                    self.likely_values[*key] = value.unwrap_or(0);
                }

                if let Some((key, _)) = found.next() {
                    world.harness.checker.fail(
                        "scans return only client keys",
                        format!("scan returned unexpected key {key:?}"),
                    );
                }

                count("reads_completed");
                count_by("scans", u64::from(keys.len() > 1));
                count_by("follower_reads", u64::from(*is_follower_read));
            }
            (PendingOp::Read { keys, .. }, Outcome::Error(_) | Outcome::Undelivered) => {
                for (key, operation) in keys {
                    self.histories[*key].rejected(*operation);
                }
                count("requests_rejected");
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

    /// Updates the client's region cache based on a region error.
    fn on_region_error(&mut self, client_index: usize, region: &Region, error: &RegionError) {
        let start = &region.range.start;
        match error {
            RegionError::NotLeader { leader, .. } => {
                count("not_leader");
                let should_reload_route = leader.is_none() && self.rng.chance(0.3);
                let client = &mut self.clients[client_index];
                if should_reload_route {
                    let old = client.routes.remove(start);
                    client.keep_stale_route(old);
                } else if let Some(route) = client.routes.get_mut(start) {
                    route.leader = *leader;
                }
            }
            RegionError::EpochNotMatch { regions } => {
                count("epoch_not_match");
                let client = &mut self.clients[client_index];
                let old = client.routes.remove(start);
                let leader = old.as_ref().and_then(|route| route.leader);
                client.keep_stale_route(old);
                for region in regions {
                    let leader_peer = leader.and_then(|leader| region.peer_on(leader.store_id));
                    let route = Route { region: region.clone(), leader: leader_peer.copied() };
                    self.cache_route(client_index, route);
                }
            }
            RegionError::RegionNotFound { .. } | RegionError::StoreNotMatch { .. } => {
                count("region_not_found");
                let client = &mut self.clients[client_index];
                let old = client.routes.remove(start);
                client.keep_stale_route(old);
            }
            RegionError::KeyNotInRegion { region, .. } => {
                count("key_not_in_region");
                let route = Route { region: (**region).clone(), leader: None };
                self.cache_route(client_index, route);
            }
            _ => {}
        }
    }

    /// Appends a final read of each key's stored value to its history, then checks all histories.
    pub(super) fn finish(&mut self, stored: &BTreeMap<Bytes, Bytes>) -> Verdict {
        for key in 0..self.names.len() {
            let begin = self.next_time();
            let end = self.next_time();
            let value = stored.get(&self.names[key]).map(|bytes| decode_value(bytes));
            let last = self.histories[key].begin(HistoryAction::Read, begin);
            self.histories[key].completed(last, end, Observation::Equals(value));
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
        (count(History::len) as u64, count(History::indeterminate_count) as u64)
    }
}

impl Client {
    fn keep_stale_route(&mut self, route: Option<Route>) {
        if let Some(route) = route {
            self.stale_routes.push_back(route);
            if self.stale_routes.len() > STALE_ROUTES_MAX {
                self.stale_routes.pop_front();
            }
        }
    }
}

/// Returns true if `peer` is a voter. In a joint configuration, both incoming and outgoing voters
/// count.
pub(super) fn is_voter(peer: &Peer) -> bool {
    peer.role != PeerRole::Learner
}

//! The state machine that the search explores: three clients, their lock resolvers, and the
//! possible next steps.
//!
//! In the fault-free case, a client sends its prewrites concurrently, receives the responses in any
//! order, and commits. Everything else is a *fault*:
//!
//! - A response is lost, or a request is duplicated or delayed.
//! - A client aborts its transaction.
//! - A resolver encounters a lock, considers it expired and resolves the transaction.
//!
//! A crashed client is modelled as one that takes no further steps.

use std::fmt;

use super::{
    plan::{KEYS, Mode, Plan},
    store::{Request, Response, Stores, Ts},
};

/// The fault budget that allows any number of faults.
pub(crate) const UNBOUNDED: u8 = u8::MAX;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) enum Phase {
    #[default]
    Idle,
    Reading,
    /// A pessimistic transaction is acquiring its lock.
    Locking,
    Prewriting,
    /// All keys are prewritten, and the client is fetching a commit timestamp.
    FetchingCommitTs,
    Committing,
    Finished,
}

/// The state of one client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Client {
    pub(crate) start: Ts,
    /// The `for_update_ts` of a pessimistic transaction. Zero for an optimistic one.
    pub(crate) for_update: Ts,
    phase: Phase,
    /// A bitmask of the keys that have been acknowledged in the current phase.
    acked: u8,
    min_commit: Ts,
    fell_back: bool,
    commit: Ts,
    /// True if the client is rolling back its locks.
    is_aborting: bool,
    /// A bitmask of the transactions whose locks this client has pushed and may bypass.
    bypassed: u8,
    /// The results of the client's reads, indexed by key. `None` means that the key has not been
    /// read. Otherwise the entry holds the transaction that wrote the value, or `None` if the key
    /// did not exist.
    pub(crate) seen: [Option<Option<u8>>; 3],
    /// The outcome reported to the application: the commit timestamp, or zero for an abort.
    pub(crate) reported: Option<Ts>,
}

/// The progress that lock resolvers have made on a transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct ResolverState {
    /// True if the primary has an async-commit lock, so the secondaries must be checked.
    checks_secondaries: bool,
    /// A bitmask of the keys that were found locked.
    locked: u8,
    min_commit: Ts,
    /// True if a key has a lock without async commit, so the transaction fell back to 2PC.
    force_sync: bool,
    /// The outcome, once known: the commit timestamp, or zero for a rollback.
    pub(crate) outcome: Option<Ts>,
}

impl ResolverState {
    /// Creates the resolver state for a transaction whose outcome is known.
    fn with_outcome(outcome: Ts) -> ResolverState {
        ResolverState { outcome: Some(outcome), ..ResolverState::default() }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct State {
    /// The state ID of each key.
    pub(crate) keys: [u32; 3],
    /// The `max_ts` of each store.
    max_ts: [Ts; 3],
    now: Ts,
    pub(crate) clients: [Client; 3],
    pub(crate) resolvers: [ResolverState; 3],
    /// The number of faults that may still occur.
    fault_budget: u8,
}

impl State {
    pub(crate) fn new(fault_budget: u8) -> State {
        State {
            keys: [0; 3],
            max_ts: [0; 3],
            now: 0,
            clients: Default::default(),
            resolvers: Default::default(),
            fault_budget,
        }
    }

    fn spend_faults(&self, cost: u8) -> State {
        let is_unbounded = self.fault_budget == UNBOUNDED;
        let fault_budget =
            if is_unbounded { UNBOUNDED } else { self.fault_budget.saturating_sub(cost) };
        State { fault_budget, ..*self }
    }

    /// Returns true if the states differ in anything other than the fault budget.
    fn differs_from(&self, other: &State) -> bool {
        State { fault_budget: self.fault_budget, ..*other } != *self
    }
}

/// One step of an execution, for printing counterexamples.
#[derive(Clone, Copy)]
pub(crate) enum Step {
    Begins(usize),
    /// A client sends a request and receives the response.
    Call(usize, Request, Response),
    /// A client's request is delivered, but the response is lost.
    LostResponse(Request, Response),
    FetchesCommitTs(usize),
    Aborts(usize),
    /// A lock resolver sends a request and receives the response.
    Resolver(Request, Response),
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Step::Begins(txn) => write!(f, "client {txn} begins"),
            Step::Call(txn, request, response) => {
                write!(f, "client {txn}: {request:?} → {response:?}")
            }
            Step::LostResponse(request, response) => {
                write!(f, "response lost: {request:?} → {response:?}")
            }
            Step::FetchesCommitTs(txn) => write!(f, "client {txn} fetches a commit timestamp"),
            Step::Aborts(txn) => write!(f, "client {txn} aborts"),
            Step::Resolver(request, response) => {
                write!(f, "resolver: {request:?} → {response:?}")
            }
        }
    }
}

pub(crate) struct World {
    pub(crate) plans: [Plan; 3],
    pub(crate) stores: Stores,
    /// The store that holds each key. Scenarios with 1PC put all keys on one store.
    store_of: [usize; 3],
    /// True if any transaction derives its commit timestamp from `max_ts`.
    needs_max_ts: bool,
}

impl World {
    pub(crate) fn new(plans: [Plan; 3]) -> World {
        let is_one_pc = plans.iter().any(|plan| plan.mode == Mode::OnePhase);
        let store_of = if is_one_pc { [0; 3] } else { [0, 1, 2] };
        let needs_max_ts = plans.iter().any(|plan| plan.mode != Mode::TwoPhase);
        World { plans, stores: Stores::new(plans), store_of, needs_max_ts }
    }

    /// Returns the number of distinct commands that were executed.
    pub(crate) fn commands(&self) -> usize {
        self.stores.commands()
    }

    /// Delivers `request` to the store that holds `key`. Returns the response and the resulting
    /// state.
    fn send(&mut self, state: &State, key: usize, request: Request) -> (Response, State) {
        let mut after = *state;
        let max_ts = &mut after.max_ts[self.store_of[key]];
        let (response, keys, new_max_ts) = self.stores.run(request, state.keys, *max_ts);
        if self.needs_max_ts {
            *max_ts = new_max_ts;
        }
        after.keys = keys;
        (response, after)
    }

    /// Returns all possible next steps that change the state.
    ///
    /// # Errors
    /// Returns an error if a resolver cannot make progress on a lock. Such a lock would remain
    /// forever if its client crashed.
    pub(crate) fn steps(&mut self, state: &State) -> Result<Vec<(Step, State)>, String> {
        let mut steps = Vec::with_capacity(32);
        for client_idx in 0..self.plans.len() {
            self.client(state, client_idx, &mut steps);
        }
        steps.retain(|(_, after)| after != state);
        let is_quiescent = steps.is_empty();

        for client_idx in 0..self.plans.len() {
            let start = state.clients[client_idx].start;
            if start == 0 {
                continue;
            }

            let before = steps.len();
            let has_started = state.resolvers[client_idx] != ResolverState::default();
            let costs_no_fault = has_started || is_quiescent;
            self.resolver(&state.spend_faults(u8::from(!costs_no_fault)), client_idx, &mut steps);
            if !steps[before..].iter().any(|(_, after)| state.differs_from(after))
                && let Some(key) = state.keys.iter().position(|key| self.has_lock(*key, start))
            {
                return Err(format!(
                    "key {} stays locked forever if client {client_idx} crashes",
                    KEYS[key]
                ));
            }

            if !costs_no_fault && state.fault_budget == 0 {
                steps.truncate(before);
            }
            if state.fault_budget > 0 {
                self.fault_steps(&state.spend_faults(1), client_idx, &mut steps);
            }
        }

        steps.retain(|(_, after)| state.differs_from(after));
        Ok(steps)
    }

    fn has_lock(&self, key: u32, start: Ts) -> bool {
        self.stores.state(key).lock_of(start).is_some()
    }

    /// Adds the fault-free steps that a client can take next.
    fn client(&mut self, state: &State, client_idx: usize, steps: &mut Vec<(Step, State)>) {
        let plan = self.plans[client_idx];
        let client = state.clients[client_idx];
        let start = client.start;
        match client.phase {
            Phase::Idle => {
                let mut after = *state;
                after.now += 1;
                let start = after.now;
                let for_update = if plan.is_pessimistic { start } else { 0 };
                let phase =
                    if plan.reads.is_empty() { first_write_phase(&plan) } else { Phase::Reading };
                after.clients[client_idx] = Client { start, for_update, phase, ..client };
                steps.push((Step::Begins(client_idx), after));
            }
            Phase::Reading => self.read(state, client_idx, steps),
            Phase::Locking => {
                let primary = plan.writes[0];
                let request = Request::Lock { start, for_update: client.for_update, primary };
                let (response, mut after) = self.send(state, primary, request);
                let locker = &mut after.clients[client_idx];
                match response {
                    Response::Done => locker.phase = Phase::Prewriting,
                    Response::Expired => {
                        after.now += 1;
                        locker.for_update = after.now;
                    }
                    Response::Aborted => {
                        locker.phase = Phase::Finished;
                        locker.reported = Some(0);
                    }
                    _ => {}
                }
                steps.push((Step::Call(client_idx, request, response), after));
            }
            Phase::Prewriting => {
                for keys in batches(&plan) {
                    if client.acked & keys != 0 {
                        continue;
                    }
                    let for_update = client.for_update;
                    let request = Request::Prewrite { txn: client_idx, start, for_update, keys };
                    let (response, mut after) = self.send(state, first_key(keys), request);
                    handle_prewrite_response(&plan, &mut after.clients[client_idx], keys, response);
                    steps.push((Step::Call(client_idx, request, response), after));
                }
            }
            Phase::FetchingCommitTs => {
                let mut after = *state;
                after.now += 1;
                after.clients[client_idx] =
                    Client { commit: after.now, phase: Phase::Committing, acked: 0, ..client };
                steps.push((Step::FetchesCommitTs(client_idx), after));
            }
            Phase::Committing => {
                for &key in plan.writes {
                    // Commit the primary first, because committing the primary commits the whole
                    // transaction.
                    let is_due = client.reported.is_some() || key == plan.writes[0];
                    if !is_due || client.acked & 1 << key != 0 {
                        continue;
                    }
                    let request = Request::Commit { start, commit: client.commit, key };
                    let (response, mut after) = self.send(state, key, request);
                    handle_commit_response(&plan, &mut after.clients[client_idx], key, response);
                    steps.push((Step::Call(client_idx, request, response), after));
                }
            }
            Phase::Finished if client.is_aborting => {
                for &key in plan.writes {
                    let request = Request::Rollback { start, key };
                    let (response, after) = self.send(state, key, request);
                    steps.push((Step::Call(client_idx, request, response), after));
                }
            }
            Phase::Finished => {}
        }
    }

    /// Adds the step in which a client reads its next key. If the key is locked, also adds a step
    /// that pushes the lock.
    fn read(&mut self, state: &State, client_idx: usize, steps: &mut Vec<(Step, State)>) {
        let plan = self.plans[client_idx];
        let client = state.clients[client_idx];
        let at = client.start;
        let Some(&key) = plan.reads.iter().find(|&&key| client.seen[key].is_none()) else { return };

        let bypassed = |txn: usize| client.bypassed & 1 << txn != 0;
        let resolved =
            std::array::from_fn(|txn| if bypassed(txn) { state.clients[txn].start } else { 0 });
        let request = Request::Get { key, at, resolved };
        let (response, mut after) = self.send(state, key, request);
        if let Response::Value(value) = response {
            let reader = &mut after.clients[client_idx];
            reader.seen[key] = Some(value.map(|txn| txn as u8));
            if plan.reads.iter().all(|&key| reader.seen[key].is_some()) {
                reader.phase = first_write_phase(&plan);
                reader.bypassed = 0;
            }
        }
        steps.push((Step::Call(client_idx, request, response), after));

        // A blocked reader can try to push the lock's transaction.
        let owner = (0..3).find(|&txn| self.has_lock(state.keys[key], state.clients[txn].start));
        if let (Response::Locked, Some(owner)) = (response, owner) {
            let start = state.clients[owner].start;
            let primary = self.plans[owner].writes[0];
            let request = Request::Push { start, primary, caller: at };
            let (response, mut after) = self.send(state, primary, request);
            if response == Response::Pushed {
                after.clients[client_idx].bypassed |= 1 << owner;
            }
            steps.push((Step::Call(client_idx, request, response), after));
        }
    }

    /// Adds the faults that can affect a client: delayed or duplicate requests, and an abort.
    fn fault_steps(&mut self, state: &State, client_idx: usize, steps: &mut Vec<(Step, State)>) {
        let plan = self.plans[client_idx];
        let client = state.clients[client_idx];
        let start = client.start;

        let mut late = Vec::new();
        let for_update = client.for_update;
        if !matches!(client.phase, Phase::Idle | Phase::Reading | Phase::Locking) {
            let prewrite = |keys| Request::Prewrite { txn: client_idx, start, for_update, keys };
            late.extend(batches(&plan).map(|keys| (first_key(keys), prewrite(keys))));
        }
        if plan.is_pessimistic && !matches!(client.phase, Phase::Idle | Phase::Reading) {
            let primary = plan.writes[0];
            late.push((primary, Request::Lock { start, for_update, primary }));
        }
        if client.commit != 0 {
            let is_committed = client.reported.is_some_and(|at| at != 0);
            let keys = if is_committed { plan.writes } else { &plan.writes[..1] };
            let commit = |&key| (key, Request::Commit { start, commit: client.commit, key });
            late.extend(keys.iter().map(commit));
        }

        for (key, request) in late {
            let (response, after) = self.send(state, key, request);
            steps.push((Step::LostResponse(request, response), after));
        }

        // Only a 2PC client may abort during the prewrite phase. With async commit or 1PC, the
        // transaction may already be committed.
        if client.phase == Phase::Prewriting && plan.mode == Mode::TwoPhase {
            let mut after = *state;
            let reported = Some(0);
            after.clients[client_idx] =
                Client { phase: Phase::Finished, is_aborting: true, reported, ..client };
            steps.push((Step::Aborts(client_idx), after));
        }
    }

    /// Adds the steps of a resolver that has encountered a lock of `txn` and considers that lock
    /// expired.
    fn resolver(&mut self, state: &State, txn: usize, steps: &mut Vec<(Step, State)>) {
        let plan = self.plans[txn];
        let resolver = state.resolvers[txn];
        let start = state.clients[txn].start;
        let primary = plan.writes[0];
        let lock = |key: &usize| self.stores.state(state.keys[*key]).lock_of(start);
        let is_locked = |key: &&usize| lock(key).is_some();
        let is_pessimistic = |key| lock(key).map(txn::Lock::is_pessimistic);

        let mut requests = Vec::new();
        if let Some(commit) = resolver.outcome {
            let locked = plan.writes.iter().filter(is_locked);
            requests.extend(locked.map(|&key| (key, Request::Resolve { start, commit, key })));
        } else if resolver.checks_secondaries {
            let others = plan.writes[1..].iter().filter(|&&key| resolver.locked & 1 << key == 0);
            requests.extend(others.map(|&key| (key, Request::CheckSecondary { start, key })));
        } else {
            let force_sync = resolver.force_sync;
            for was_pessimistic in [false, true] {
                let is_encountered = |key| is_pessimistic(key) == Some(was_pessimistic);
                if plan.writes.iter().any(is_encountered) || (force_sync && !was_pessimistic) {
                    let request =
                        Request::CheckExpired { start, primary, force_sync, was_pessimistic };
                    requests.push((primary, request));
                }
            }

            // Cleanup can roll back a committed async-commit transaction that has secondaries, as
            // it does in TiKV. This is a known anomaly, so do not send Cleanup for such
            // transactions.
            let is_decided_by_primary = plan.mode == Mode::TwoPhase || plan.writes.len() == 1;
            if is_decided_by_primary && plan.writes.iter().any(|key| lock(key).is_some()) {
                requests.push((primary, Request::Cleanup { start, primary }));
            }
        }

        for (key, request) in requests {
            let (response, mut after) = self.send(state, key, request);
            let resolver_state = &mut after.resolvers[txn];
            match response {
                Response::Committed(at) => *resolver_state = ResolverState::with_outcome(at),
                Response::Aborted => *resolver_state = ResolverState::with_outcome(0),
                Response::InFlight { is_async: true, min_commit } => {
                    resolver_state.checks_secondaries = true;
                    resolver_state.locked |= 1 << key;
                    resolver_state.min_commit = resolver_state.min_commit.max(min_commit);
                    if resolver_state.locked == plan.mask() {
                        *resolver_state = ResolverState::with_outcome(resolver_state.min_commit);
                    }
                }
                Response::InFlight { is_async: false, .. } => {
                    *resolver_state =
                        ResolverState { force_sync: true, ..ResolverState::default() };
                }
                _ => {}
            }
            steps.push((Step::Resolver(request, response), after));
        }
    }
}

/// Returns the key bitmask of each prewrite request. 1PC sends all keys in one request, and the
/// other protocols send one key per request.
fn batches(plan: &Plan) -> impl Iterator<Item = u8> {
    let all = plan.mask();
    let is_one_pc = plan.mode == Mode::OnePhase;
    let single = plan.writes.iter().map(|key| 1 << key).filter(move |_| !is_one_pc);
    single.chain(is_one_pc.then_some(all))
}

/// Returns the first phase after the reads.
fn first_write_phase(plan: &Plan) -> Phase {
    if plan.is_pessimistic { Phase::Locking } else { Phase::Prewriting }
}

fn first_key(keys: u8) -> usize {
    keys.trailing_zeros() as usize
}

/// Updates a client's state with a prewrite response.
fn handle_prewrite_response(plan: &Plan, client: &mut Client, keys: u8, response: Response) {
    match response {
        Response::Prewritten(min_commit) => {
            client.acked |= keys;
            client.fell_back |= min_commit == 0;
            client.min_commit = client.min_commit.max(min_commit);
            if client.acked != plan.mask() {
                return;
            }

            let min_commit = client.min_commit;
            let fell_back = client.fell_back;
            client.acked = 0;
            client.min_commit = 0;
            client.fell_back = false;
            client.phase = Phase::FetchingCommitTs;
            if plan.mode == Mode::Async && !fell_back {
                client.phase = Phase::Committing;
                client.commit = min_commit;
                client.reported = Some(min_commit);
            }
        }
        Response::Committed(at) => {
            client.phase = Phase::Finished;
            client.reported = Some(at);
        }
        Response::Aborted => {
            client.phase = Phase::Finished;
            client.reported = Some(0);
            client.is_aborting = true;
        }
        Response::PessimisticLockNotFound if plan.mode == Mode::TwoPhase => {
            client.phase = Phase::Finished;
            client.reported = Some(0);
            client.is_aborting = true;
        }
        // With async commit or 1PC, this error does not prove that the transaction aborted. The
        // store also returns the error while another transaction has locked the key. After that
        // lock is released, a delayed duplicate of the prewrite can still succeed and commit the
        // transaction. The client therefore reports no outcome.
        Response::PessimisticLockNotFound => client.phase = Phase::Finished,
        _ => {}
    }
}

/// Updates a client's state with a commit response.
fn handle_commit_response(plan: &Plan, client: &mut Client, key: usize, response: Response) {
    match response {
        Response::Committed(at) => {
            client.acked |= 1 << key;
            client.reported = Some(at);
            if client.acked == plan.mask() {
                client.phase = Phase::Finished;
                client.acked = 0;
            }
        }
        Response::Expired => client.phase = Phase::FetchingCommitTs,
        Response::Aborted => {
            client.phase = Phase::Finished;
            client.reported.get_or_insert(0);
        }
        _ => {}
    }
}

//! A transactional client that drives the state machines of `client::txn` in virtual time, as the
//! gRPC driver does in production.
//!
//! Each command from a state machine becomes a [`Call`], which handles routing and retries. Each
//! RPC of a call becomes a simulated event. The client may crash between any two steps, leaving its
//! locks for other clients to resolve.

use std::{
    cell::{Cell, RefCell},
    future::{Future, pending},
    pin::Pin,
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use client::{
    Call, CallOptions, Error, KeyLayout, RegionCache, Request, Response, Result, VersionedPair,
    call::{Input, Output, SubRequestId},
    request::{Failure, Reply, Route, RouteQuery, RouteReply, StoreError, Target},
    txn::{self, Command, Machine, Retrying, TxnResponse, command::ReadAt},
};
use runtime::Rng;
use scheduler::{RegionInfo, Response as SchedulerResponse, Scheduler};
use store_control::admission::{Caller, Kind, Work};
use types::{Bytes, Code, PeerRole, RegionError, RequestContext, TimeStamp};

use super::{
    CallError, Effect, Extension, TxnCall, TxnPort, admission, port,
    tasks::{Body, Owner},
};
use crate::{
    counts::count,
    rng::{log_uniform, pick},
    store::options::Options,
    world::{Time, network::exponential},
};

/// Newly spawned futures that have not been handed to the executor yet.
pub(super) type SpawnQueue = Rc<RefCell<Vec<(Owner, Body)>>>;

/// The result of a stale read or follower read of one key.
#[derive(Debug)]
pub(super) enum ReplicaRead {
    /// The key's value.
    Value(Option<Bytes>),
    /// The replica can only serve stale reads up to this safe timestamp.
    NotReady(TimeStamp),
    /// The read failed for another reason.
    Failed,
}

/// A client's timing and failure parameters.
#[derive(Clone, Copy, Debug)]
struct ClientOptions {
    /// The mean one-way network delay.
    delay: Time,
    think_time: Time,
    /// The probability of crashing at each step.
    crash_probability: f64,
    /// The timeout for a single RPC. The `timeout` field below applies to a whole operation.
    rpc_timeout: Duration,
    timeout: Duration,
    /// The TTL of the client's locks.
    ttl: Duration,
    /// Whether replicas track a resolved timestamp. Stale reads are impossible without one.
    supports_stale_reads: bool,
    caller: Caller,
}

/// One transactional client. It lives until it crashes, and is then replaced by a new client.
pub(super) struct Client {
    number: usize,
    port: TxnPort,
    spawn_queue: SpawnQueue,
    routes: RefCell<RegionCache>,
    rng: RefCell<Rng>,
    config: ClientOptions,
    /// Whether the client has crashed.
    is_dead: Cell<bool>,
}

impl Client {
    pub(super) fn new(
        number: usize,
        port: TxnPort,
        spawn_queue: SpawnQueue,
        mut rng: Rng,
        options: &Options,
    ) -> Client {
        let config = ClientOptions {
            delay: options.request_delay,
            think_time: options.think_time,
            crash_probability: 0.001,
            rpc_timeout: Duration::from_micros(options.txn_rpc_timeout),
            timeout: Duration::from_micros(options.txn_timeout),
            ttl: Duration::from_secs_f64(log_uniform(&mut rng, 0.5, 5.0)) + options.extra_lock_ttl,
            supports_stale_reads: options.store.resolve_ticks != 0,
            caller: Caller::Native,
        };
        let routes = RefCell::default();
        let is_dead = Cell::new(false);
        Client { number, port, spawn_queue, routes, rng: RefCell::new(rng), config, is_dead }
    }

    /// Disables crashes for this client.
    pub(super) fn without_crashes(mut self) -> Client {
        self.config.crash_probability = 0.0;
        self
    }

    /// Makes the client present itself to the stores as `caller`.
    pub(super) fn with_caller(mut self, caller: Caller) -> Client {
        self.config.caller = caller;
        self
    }

    /// Describes the sender of a request. client-go does not state its timeout.
    fn work(&self, command: &Command, timeout: Duration) -> Work {
        let caller = self.config.caller;
        Work {
            caller,
            timeout: (caller == Caller::Native).then_some(timeout),
            is_retry: matches!(command, Command::Prewrite(prewrite) if prewrite.is_retry),
            ..Work::new(admission::client(self.number), Kind::New, self.now())
        }
    }

    pub(super) fn rng(&self) -> std::cell::RefMut<'_, Rng> {
        self.rng.borrow_mut()
    }

    /// Returns true with this probability.
    pub(super) fn chance(&self, probability: f64) -> bool {
        self.rng().chance(probability)
    }

    pub(super) fn emit(&self, effect: Effect) {
        self.port.emit(effect);
    }

    /// Writes `what` to the trace.
    pub(super) fn trace(&self, what: impl std::fmt::Debug + Send + 'static) {
        self.emit(Effect::Trace(self.number, Box::new(what)));
    }

    /// Returns the TTL of this client's locks.
    pub(super) fn ttl(&self) -> Duration {
        self.config.ttl
    }

    /// Returns the timeout for an operation.
    pub(super) fn timeout(&self) -> Duration {
        self.config.timeout
    }

    pub(super) fn seed(&self) -> u64 {
        self.rng().u64()
    }

    pub(super) fn now(&self) -> Duration {
        self.port.monotonic()
    }

    /// Returns true if stale reads are enabled in this run.
    pub(super) fn supports_stale_reads(&self) -> bool {
        self.config.supports_stale_reads
    }

    /// Sleeps for a random think time.
    pub(super) async fn think(&self) {
        let time = exponential(&mut self.rng(), self.config.think_time) + 1;
        self.port.sleep(time).await;
    }

    pub(super) async fn sleep(&self, time: Time) {
        self.port.sleep(time).await;
    }

    /// Asks the scheduler to advance the safe point to `target`. The request may be lost.
    pub(super) async fn advance_safe_point(&self, target: TimeStamp) {
        self.network_delay().await;
        let (reply, response) = port::oneshot();
        self.port.emit(Effect::SafePoint(target, reply));
        response.await;
    }

    /// Spawns a background task. The task is dropped if this client crashes.
    pub(super) fn spawn(&self, body: impl Future<Output = ()> + 'static) {
        self.spawn_queue.borrow_mut().push((self.number, Box::pin(body)));
    }

    /// Sleeps for one network hop.
    pub(super) async fn network_delay(&self) {
        let time = exponential(&mut self.rng(), self.config.delay) + 1;
        self.port.sleep(time).await;
    }

    /// Crashes the client at random. The future never completes if the client has crashed.
    async fn maybe_crash(&self) {
        if self.is_dead.get() || self.rng().chance(self.config.crash_probability) {
            if !self.is_dead.replace(true) {
                self.port.emit(Effect::CrashClient(self.number));
            }
            pending::<()>().await;
        }
    }

    /// Fetches a timestamp that is greater than all previously issued timestamps.
    pub(super) async fn timestamp(&self) -> Result<TimeStamp> {
        self.network_delay().await;
        let (reply, response) = port::oneshot();
        self.port.emit(Effect::Timestamp(reply));
        let found = response.await;
        self.network_delay().await;
        found.ok_or_else(|| Error::SchedulerUnreachable { failures: Vec::new() })
    }

    /// Fetches a timestamp, retrying until the scheduler responds.
    pub(super) async fn timestamp_with_retry(&self) -> TimeStamp {
        loop {
            match self.timestamp().await {
                Ok(ts) => return ts,
                Err(_) => self.port.sleep(50_000).await,
            }
        }
    }

    /// Runs a state machine to completion.
    pub(super) async fn drive<M: Machine>(self: &Rc<Client>, machine: M) -> M::Result {
        self.drive_as(machine, Extension::None).await
    }

    /// Like [`drive`](Client::drive), but attaches `extension` to the machine's commands.
    pub(super) async fn drive_as<M: Machine>(
        self: &Rc<Client>,
        machine: M,
        extension: Extension,
    ) -> M::Result {
        let mut machine = Retrying::new(machine, self.config.timeout, self.seed());
        let mut input = txn::Input::Start;
        loop {
            let output = machine.step(self.now(), input);
            self.maybe_crash().await;
            input = match output {
                txn::Output::Done(result) => return result,
                txn::Output::Run { command, timeout } => {
                    txn::Input::Ran(self.run(command, extension, timeout).await)
                }
                txn::Output::Timestamp => txn::Input::Timestamp(self.timestamp().await),
                txn::Output::Wait(duration) => {
                    self.port.sleep(micros(duration)).await;
                    txn::Input::Timer
                }
            };
        }
    }

    /// Runs a snapshot read.
    pub(super) async fn read(self: &Rc<Client>, command: Command) -> Result<Vec<VersionedPair>> {
        self.drive(txn::Read::new(command, self.config.timeout, self.seed())).await
    }

    /// Reads `key` at `version` from a random replica. A stale read uses the replica's local data,
    /// and a follower read first gets a read index from the leader.
    pub(super) async fn read_replica(
        &self,
        key: &Bytes,
        version: TimeStamp,
        is_stale: bool,
    ) -> ReplicaRead {
        let query = RouteQuery::RegionOf(types::key::encode(key));
        let Some(Ok(Route::Region { region, .. })) = self.route(query).await else {
            return ReplicaRead::Failed;
        };

        let peer = *pick(&mut self.rng(), &region.peers);
        let context = RequestContext {
            region_id: region.id,
            epoch: Some(region.epoch),
            peer_id: peer.id,
            store_id: peer.store_id,
            replica_read: !is_stale,
            stale_read: is_stale,
            ..RequestContext::default()
        };

        let (reply, response) = port::oneshot();
        let at = ReadAt { version, resolved: Vec::new() };
        let command = Command::Get { key: key.clone(), at };
        let extension = Extension::None;
        let work = self.work(&command, self.config.rpc_timeout);
        let call = TxnCall { context, command, extension, work, reply, is_cancellable: false };
        let delay = exponential(&mut self.rng(), self.config.delay) + 1;
        self.port.emit(Effect::Send(delay, peer.store_id, Box::new(call)));

        let deadline = self.port.sleep(micros(self.config.rpc_timeout));
        let Ok(Some(result)) = port::either(response, deadline).await else {
            return ReplicaRead::Failed;
        };
        match result {
            Ok(TxnResponse { reply: txn::command::Reply::Pairs(mut pairs), .. }) => {
                if is_stale && peer.role == PeerRole::Learner {
                    count("stale_reads_on_learners");
                }
                ReplicaRead::Value(pairs.pop().map(|pair| pair.value))
            }
            Err(CallError::Store(storage::Error::Region(RegionError::DataIsNotReady {
                safe_ts,
                ..
            }))) if safe_ts != TimeStamp::ZERO => ReplicaRead::NotReady(safe_ts),
            _ => ReplicaRead::Failed,
        }
    }

    /// Runs a follow-up command in the background, if there is one.
    pub(super) fn run_in_background(
        self: &Rc<Client>,
        follow_up: Option<Command>,
        extension: Extension,
    ) {
        if let Some(command) = follow_up {
            let client = Rc::clone(self);
            self.spawn(async move {
                // If the command fails, other transactions resolve the remaining locks when they
                // encounter those locks.
                let _ = client.run_once(command, extension).await;
            });
        }
    }

    /// Runs a command outside of a state machine, without resolving the locks that it encounters.
    pub(super) async fn run_once(
        self: &Rc<Client>,
        command: Command,
        extension: Extension,
    ) -> Result<TxnResponse> {
        self.maybe_crash().await;
        self.run(command, extension, self.config.timeout).await
    }

    /// Runs a command on all regions that contain the command's keys.
    pub(super) async fn run(
        self: &Rc<Client>,
        command: Command,
        extension: Extension,
        timeout: Duration,
    ) -> Result<TxnResponse> {
        let options =
            CallOptions { timeout, attempt: self.config.rpc_timeout, ..CallOptions::default() };
        let mut call = Call::new(Request::Txn(command), KeyLayout::TxnV1, options, self.seed());
        let mut in_flight: Vec<Pin<Box<dyn Future<Output = Input>>>> = Vec::new();
        let mut input = Input::Start;
        let mut outputs = Vec::new();

        loop {
            call.step(self.now(), input, &mut self.routes.borrow_mut(), &mut outputs);
            for output in outputs.drain(..) {
                let client = Rc::clone(self);
                in_flight.push(match output {
                    Output::Done(Ok(Response::Txn(result))) => return Ok(*result),
                    Output::Done(Ok(other)) => {
                        panic!("unexpected response to a transactional command: {other:?}")
                    }
                    Output::Done(Err(error)) => return Err(error),
                    Output::Send {
                        piece: sub_request,
                        target,
                        request: Request::Txn(command),
                        timeout,
                    } => Box::pin(async move {
                        client.send(sub_request, target, command, extension, timeout).await
                    }),
                    Output::Send { request, .. } => {
                        panic!("unexpected request for a transactional command: {request:?}")
                    }
                    Output::Ask { piece: sub_request, question: query, .. } => {
                        Box::pin(async move { client.lookup(sub_request, query).await })
                    }
                    Output::Wait { piece: sub_request, duration } => Box::pin(async move {
                        client.port.sleep(micros(duration)).await;
                        Input::Timer(sub_request)
                    }),
                });
            }

            input = port::next(&mut in_flight).await;
        }
    }

    /// Sends a routing query to the scheduler. Returns `None` if there is no response.
    pub(super) async fn route(&self, query: RouteQuery) -> Option<RouteReply> {
        self.network_delay().await;
        let (reply, response) = port::oneshot();
        self.port.emit(Effect::Lookup(query, reply));
        let found = response.await;
        self.network_delay().await;
        found
    }

    async fn lookup(&self, sub_request: SubRequestId, query: RouteQuery) -> Input {
        let found = self.route(query).await;
        let down = || Err(Error::SchedulerUnreachable { failures: Vec::new() });
        Input::Route(sub_request, found.unwrap_or_else(down))
    }

    async fn send(
        &self,
        sub_request: SubRequestId,
        target: Target,
        command: Command,
        extension: Extension,
        timeout: Duration,
    ) -> Input {
        let (reply, response) = port::oneshot();
        let Target { store, context, .. } = target;
        let work = self.work(&command, timeout);
        let mut delay = exponential(&mut self.rng(), self.config.delay) + 1;
        if self.rng().chance(0.01) {
            // Delay the request so much that it may arrive after the client has timed out.
            delay += exponential(&mut self.rng(), 2 * micros(self.config.rpc_timeout));
        }

        // A final error cannot hold for a copy of the request that its client does not know of.
        if self.rng().chance(0.02) && work.caller != Caller::FailFast {
            // Send a delayed duplicate whose response is discarded.
            let (reply, _) = port::oneshot();
            let command = command.clone();
            let extra_delay = exponential(&mut self.rng(), 200_000);
            let call = TxnCall { context, command, extension, work, reply, is_cancellable: false };
            self.port.emit(Effect::Send(delay + extra_delay, store, Box::new(call)));
        }

        let is_cancellable = self.rng().chance(0.7);
        let call = Box::new(TxnCall { context, command, extension, work, reply, is_cancellable });
        self.port.emit(Effect::Send(delay, store, call));

        let result = async {
            let response = response.await;
            self.network_delay().await;
            response
        };
        let response = port::either(result, self.port.sleep(micros(timeout))).await;
        // Drop some responses.
        let response = if self.rng().chance(0.01) { Err(()) } else { response };

        let no_response = |reason: &str| Failure::NoAnswer(reason.to_owned());
        let result = match response {
            Ok(Some(result)) => result,
            Ok(None) => return Input::Failed(sub_request, no_response("connection closed")),
            Err(()) => return Input::Failed(sub_request, no_response("request timed out")),
        };
        match result {
            Ok(result) => Input::Reply(sub_request, Reply::Ok(Response::Txn(Box::new(result)))),
            Err(CallError::Undelivered) => {
                Input::Failed(sub_request, Failure::NotSent("connection refused".to_owned()))
            }
            Err(CallError::Store(error)) => match store_error(error) {
                Ok(StoreError::Refused { code: Code::ServerIsBusy, message })
                    if work.caller != Caller::FailFast =>
                {
                    panic!("a patient client got a final error: {message}")
                }
                Ok(error) => Input::Reply(sub_request, Err(error)),
                Err(reason) => Input::Failed(sub_request, Failure::NoAnswer(reason)),
            },
        }
    }
}

/// Converts a storage error to the error that a client sees. An undetermined result is returned as
/// `Err` and treated like a broken connection.
pub(super) fn store_error(error: storage::Error) -> Result<StoreError, String> {
    match error {
        storage::Error::Region(RegionError::Undetermined { reason }) => Err(reason),
        storage::Error::Region(error) => Ok(StoreError::Region(error)),
        storage::Error::Engine(error) => Ok(StoreError::NotNow(error.to_string())),
        storage::Error::FlashbackInProgress { .. }
        | storage::Error::Overloaded { is_final: false } => {
            Ok(StoreError::NotNow(error.to_string()))
        }
        other => Ok(StoreError::Refused { code: other.code(), message: other.to_string() }),
    }
}

/// Serves a routing query from the scheduler's state.
pub(super) fn route(core: &Scheduler, query: RouteQuery) -> Option<SchedulerResponse<Route>> {
    let region = |known: SchedulerResponse<Option<Arc<RegionInfo>>>| SchedulerResponse {
        value: known.value.map_or(Route::NoRegion, |info| Route::Region {
            region: info.region.clone(),
            leader: info.leader.map(|leader| leader.store_id),
        }),
        after: known.after,
    };

    match query {
        RouteQuery::RegionOf(key) => core.get_region(&key).ok().map(region),
        RouteQuery::RegionBefore(key) => core.get_prev_region(&key).ok().map(region),
        RouteQuery::Store(store) => {
            let SchedulerResponse { value, after } = core.get_store(store).ok()?;
            Some(SchedulerResponse {
                value: Route::Store { store, address: value.store.address },
                after,
            })
        }
    }
}

pub(super) fn micros(duration: Duration) -> Time {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX / 4)
}

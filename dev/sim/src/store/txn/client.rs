//! A transactional client that drives the state machines of `client::txn` in virtual time, as the
//! gRPC driver does in production.
//!
//! Each command from a state machine becomes a [`Call`], which handles routing and retries, and
//! each RPC of a call becomes a simulated event. The client may crash between any two steps,
//! leaving its locks for other clients to resolve.

use std::{
    cell::{Cell, RefCell},
    future::{Future, pending},
    pin::Pin,
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use client::{
    Answer, Call, CallOptions, Error, KeyLayout, Pair, RegionCache, Request, Result,
    call::{Input, Output, PieceId},
    request::{Failure, Question, Reply, Route, RouteReply, StoreError, Target},
    txn::{self, Answered, Command, Insistent, Machine, command::ReadAt},
};
use runtime::Rng;
use scheduler::{Answer as Known, RegionInfo, Scheduler};
use types::{Bytes, RegionError, RequestContext, TimeStamp};

use super::{
    Refusal, TxnCall, TxnPort, Wish, port,
    tasks::{Body, Owner},
};
use crate::{
    rng::{log_uniform, pick},
    store::options::Options,
    world::{Time, network::exponential},
};

/// Newly spawned futures that have not been handed to the executor yet.
pub(super) type Nursery = Rc<RefCell<Vec<(Owner, Body)>>>;

/// The result of a stale read or follower read of one key.
#[derive(Debug)]
pub(super) enum Look {
    /// The key's value.
    Saw(Option<Bytes>),
    /// The replica can only serve stale reads up to this safe timestamp.
    Ends(TimeStamp),
    /// The read failed for another reason.
    Fails,
}

/// A client's timing and failure parameters.
#[derive(Clone, Copy, Debug)]
struct Manners {
    /// The mean one-way network delay.
    delay: Time,
    think: Time,
    /// The probability of crashing at each step.
    dies: f64,
    /// The timeout for a single RPC. `timeout` applies to a whole operation.
    attempt: Duration,
    timeout: Duration,
    /// The TTL of the client's locks.
    ttl: Duration,
    /// Whether replicas track a resolved timestamp, which stale reads need.
    follows_the_past: bool,
}

/// One transactional client, from its start until it crashes.
pub(super) struct Client {
    number: usize,
    port: TxnPort,
    nursery: Nursery,
    routes: RefCell<RegionCache>,
    rng: RefCell<Rng>,
    manners: Manners,
    /// Whether the client has crashed.
    is_dead: Cell<bool>,
}

impl Client {
    pub(super) fn new(
        number: usize,
        port: TxnPort,
        nursery: Nursery,
        mut rng: Rng,
        options: &Options,
    ) -> Client {
        let manners = Manners {
            delay: options.request_delay,
            think: options.think,
            dies: 0.001,
            attempt: Duration::from_micros(options.txn_attempt),
            timeout: Duration::from_micros(options.txn_timeout),
            ttl: Duration::from_secs_f64(log_uniform(&mut rng, 0.5, 5.0)),
            follows_the_past: options.store.resolve_ticks != 0,
        };
        let (routes, is_dead) = (RefCell::default(), Cell::new(false));
        Client { number, port, nursery, routes, rng: RefCell::new(rng), manners, is_dead }
    }

    /// Disables crashes for this client.
    pub(super) fn immortal(mut self) -> Client {
        self.manners.dies = 0.0;
        self
    }

    pub(super) fn rng(&self) -> std::cell::RefMut<'_, Rng> {
        self.rng.borrow_mut()
    }

    /// Returns the TTL of this client's locks.
    pub(super) fn ttl(&self) -> Duration {
        self.manners.ttl
    }

    /// Returns the timeout for an operation.
    pub(super) fn timeout(&self) -> Duration {
        self.manners.timeout
    }

    pub(super) fn seed(&self) -> u64 {
        self.rng().u64()
    }

    pub(super) fn now(&self) -> Duration {
        self.port.monotonic()
    }

    /// Returns true if stale reads are enabled in this run.
    pub(super) fn follows_the_past(&self) -> bool {
        self.manners.follows_the_past
    }

    /// Sleeps for a random think time.
    pub(super) async fn think(&self) {
        let time = exponential(&mut self.rng(), self.manners.think) + 1;
        self.port.sleep(time).await;
    }

    pub(super) async fn sleep(&self, time: Time) {
        self.port.sleep(time).await;
    }

    /// Asks the scheduler to advance the safe point to `wanted`. The request may be lost.
    pub(super) async fn safe_point(&self, wanted: TimeStamp) {
        self.travel().await;
        let (reply, answer) = port::answer();
        self.port.wish(Wish::SafePoint(wanted, reply));
        answer.await;
    }

    /// Spawns a background task, which is dropped if this client crashes.
    pub(super) fn spawn(&self, body: impl Future<Output = ()> + 'static) {
        self.nursery.borrow_mut().push((self.number, Box::pin(body)));
    }

    /// Sleeps for one network hop.
    async fn travel(&self) {
        let time = exponential(&mut self.rng(), self.manners.delay) + 1;
        self.port.sleep(time).await;
    }

    /// Crashes the client at random. If it has crashed, this never returns.
    async fn live(&self) {
        if self.is_dead.get() || self.rng().chance(self.manners.dies) {
            if !self.is_dead.replace(true) {
                self.port.wish(Wish::Die(self.number));
            }
            pending::<()>().await;
        }
    }

    /// Fetches a timestamp that is greater than all previously issued ones.
    pub(super) async fn timestamp(&self) -> Result<TimeStamp> {
        self.travel().await;
        let (reply, answer) = port::answer();
        self.port.wish(Wish::Timestamp(reply));
        let found = answer.await;
        self.travel().await;
        found.ok_or_else(|| Error::SchedulerUnreachable { failures: Vec::new() })
    }

    /// Fetches a timestamp, retrying until the scheduler responds.
    pub(super) async fn some_timestamp(&self) -> TimeStamp {
        loop {
            match self.timestamp().await {
                Ok(ts) => return ts,
                Err(_) => self.port.sleep(50_000).await,
            }
        }
    }

    /// Runs a state machine to completion.
    pub(super) async fn drive<M: Machine>(self: &Rc<Client>, machine: M) -> M::Result {
        let mut machine = Insistent::new(machine, self.manners.timeout, self.seed());
        let mut input = txn::Input::Start;
        loop {
            let output = machine.step(self.now(), input);
            self.live().await;
            input = match output {
                txn::Output::Done(result) => return result,
                txn::Output::Run { command, timeout } => {
                    txn::Input::Ran(self.run(command, timeout).await)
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
    pub(super) async fn read(self: &Rc<Client>, command: Command) -> Result<Vec<Pair>> {
        self.drive(txn::Read::new(command, self.manners.timeout, self.seed())).await
    }

    /// Reads `key` at `version` from a random replica. A stale read uses the replica's local data,
    /// and a follower read first gets a read index from the leader.
    pub(super) async fn look(&self, key: &Bytes, version: TimeStamp, is_back: bool) -> Look {
        let question = Question::RegionOf(types::key::encode(key));
        let Some(Ok(Route::Region { region, .. })) = self.route(question).await else {
            return Look::Fails;
        };
        let peer = *pick(&mut self.rng(), &region.peers);
        let context = RequestContext {
            region_id: region.id,
            epoch: Some(region.epoch),
            peer_id: peer.id,
            store_id: peer.store_id,
            replica_read: !is_back,
            stale_read: is_back,
            ..RequestContext::default()
        };
        let (reply, answer) = port::answer();
        let at = ReadAt { version, resolved: Vec::new() };
        let command = Command::Get { key: key.clone(), at };
        let call = TxnCall { context, command, reply, is_cancelled: false };
        let delay = exponential(&mut self.rng(), self.manners.delay) + 1;
        self.port.wish(Wish::Send(delay, peer.store_id, Box::new(call)));
        let patience = self.port.sleep(micros(self.manners.attempt));
        match port::either(answer, patience).await {
            Ok(Some(Ok(Answered { reply: txn::command::Reply::Pairs(mut pairs), .. }))) => {
                Look::Saw(pairs.pop().map(|pair| pair.value))
            }
            Ok(Some(Err(Refusal::Store(storage::Error::Region(
                RegionError::DataIsNotReady { safe_ts, .. },
            )))))
                if safe_ts != TimeStamp::ZERO =>
            {
                Look::Ends(safe_ts)
            }
            _ => Look::Fails,
        }
    }

    /// Runs a follow-up command in the background, if there is one.
    pub(super) fn leave(self: &Rc<Client>, then: Option<Command>) {
        if let Some(command) = then {
            let client = Rc::clone(self);
            self.spawn(async move {
                client.live().await;
                // If this fails, other transactions resolve the locks when they encounter them.
                let _ = client.run(command, client.manners.timeout).await;
            });
        }
    }

    /// Runs a command across all regions that hold its keys.
    async fn run(self: &Rc<Client>, command: Command, timeout: Duration) -> Result<Answered> {
        let options =
            CallOptions { timeout, attempt: self.manners.attempt, ..CallOptions::default() };
        let mut call = Call::new(Request::Txn(command), KeyLayout::TxnV1, options, self.seed());
        let mut pieces: Vec<Pin<Box<dyn Future<Output = Input>>>> = Vec::new();
        let (mut input, mut outputs) = (Input::Start, Vec::new());
        loop {
            call.step(self.now(), input, &mut self.routes.borrow_mut(), &mut outputs);
            for output in outputs.drain(..) {
                let client = Rc::clone(self);
                pieces.push(match output {
                    Output::Done(Ok(Answer::Txn(answered))) => return Ok(*answered),
                    Output::Done(Ok(other)) => panic!("unexpected response to a transactional command: {other:?}"),
                    Output::Done(Err(error)) => return Err(error),
                    Output::Send { piece, target, request: Request::Txn(command), timeout } => {
                        Box::pin(async move { client.send(piece, target, command, timeout).await })
                    }
                    Output::Send { request, .. } => panic!("unexpected request for a transactional command: {request:?}"),
                    Output::Ask { piece, question, .. } => {
                        Box::pin(async move { client.ask(piece, question).await })
                    }
                    Output::Wait { piece, duration } => Box::pin(async move {
                        client.port.sleep(micros(duration)).await;
                        Input::Timer(piece)
                    }),
                });
            }
            input = port::next(&mut pieces).await;
        }
    }

    /// Sends a routing query to the scheduler. Returns `None` if there is no response.
    async fn route(&self, question: Question) -> Option<RouteReply> {
        self.travel().await;
        let (reply, answer) = port::answer();
        self.port.wish(Wish::Ask(question, reply));
        let found = answer.await;
        self.travel().await;
        found
    }

    async fn ask(&self, piece: PieceId, question: Question) -> Input {
        let found = self.route(question).await;
        let down = || Err(Error::SchedulerUnreachable { failures: Vec::new() });
        Input::Route(piece, found.unwrap_or_else(down))
    }

    async fn send(
        &self,
        piece: PieceId,
        target: Target,
        command: Command,
        timeout: Duration,
    ) -> Input {
        let (reply, answer) = port::answer();
        let Target { store, context, .. } = target;
        let mut delay = exponential(&mut self.rng(), self.manners.delay) + 1;
        if self.rng().chance(0.01) {
            // Delay the request so much that it may arrive after the client has timed out.
            delay += exponential(&mut self.rng(), 2 * micros(self.manners.attempt));
        }
        if self.rng().chance(0.02) {
            // Send a delayed duplicate whose response is discarded.
            let (reply, _) = port::answer();
            let (command, later) = (command.clone(), exponential(&mut self.rng(), 200_000));
            let call = TxnCall { context, command, reply, is_cancelled: false };
            self.port.wish(Wish::Send(delay + later, store, Box::new(call)));
        }
        let is_cancelled = self.rng().chance(0.7);
        let call = Box::new(TxnCall { context, command, reply, is_cancelled });
        self.port.wish(Wish::Send(delay, store, call));
        let answered = async {
            let answer = answer.await;
            self.travel().await;
            answer
        };
        let answer = port::either(answered, self.port.sleep(micros(timeout))).await;
        // Drop some responses.
        let answer = if self.rng().chance(0.01) { Err(()) } else { answer };
        let lost = |reason: &str| Failure::NoAnswer(reason.to_owned());
        match answer {
            Ok(Some(Ok(answered))) => {
                Input::Reply(piece, Reply::Ok(Answer::Txn(Box::new(answered))))
            }
            Ok(Some(Err(Refusal::Unheard))) => {
                Input::Failed(piece, Failure::NotSent("connection refused".to_owned()))
            }
            Ok(Some(Err(Refusal::Store(error)))) => match store_error(error) {
                Ok(error) => Input::Reply(piece, Err(error)),
                Err(reason) => Input::Failed(piece, Failure::NoAnswer(reason)),
            },
            Ok(None) => Input::Failed(piece, lost("connection closed")),
            Err(()) => Input::Failed(piece, lost("request timed out")),
        }
    }
}

/// Converts a storage error to the error that a client sees. An undetermined result is returned as
/// `Err` and treated like a broken connection.
fn store_error(error: storage::Error) -> Result<StoreError, String> {
    match error {
        storage::Error::Region(RegionError::Undetermined { reason }) => Err(reason),
        storage::Error::Region(error) => Ok(StoreError::Region(error)),
        storage::Error::Engine(error) => Ok(StoreError::NotNow(error.to_string())),
        other => Ok(StoreError::Refused { code: other.code(), message: other.to_string() }),
    }
}

/// Serves a routing query from the scheduler's state.
pub(super) fn route(core: &Scheduler, question: Question) -> Option<Known<Route>> {
    let region = |known: Known<Option<Arc<RegionInfo>>>| Known {
        value: known.value.map_or(Route::NoRegion, |info| Route::Region {
            region: info.region.clone(),
            leader: info.leader.map(|leader| leader.store_id),
        }),
        after: known.after,
    };
    match question {
        Question::RegionOf(key) => core.get_region(&key).ok().map(region),
        Question::RegionBefore(key) => core.get_prev_region(&key).ok().map(region),
        Question::Store(store) => {
            let Known { value, after } = core.get_store(store).ok()?;
            Some(Known { value: Route::Store { store, address: value.store.address }, after })
        }
    }
}

fn micros(duration: Duration) -> Time {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX / 4)
}

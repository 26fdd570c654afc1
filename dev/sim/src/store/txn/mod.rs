//! Transactions in the cluster simulation, from the client's state machines to the request path of
//! `storage`.
//!
//! Both ends are production code, connected by the simulated network. The simulator polls all
//! `async` code (`tasks.rs`), and futures only wait for simulated events (`port.rs`).
//!
//! | file | purpose |
//! |---|---|
//! | `port.rs`, `tasks.rs` | Run futures in virtual time. |
//! | `server.rs` | Translates client commands into [`storage::Storage`] calls on a store. |
//! | `client.rs` | Drives the state machines of `client::txn`, and may crash between any two steps. |
//! | `session.rs` | Provides the API of one transaction and records its reads and writes. |
//! | `workload/` | Defines the workloads. |
//! | `gc.rs` | Advances the safe point and collects MVCC garbage. |
//! | `history.rs` | Records every committed version. |
//! | `isolation.rs` | Checks atomicity and snapshot isolation. |

mod client;
mod garbage;
mod history;
mod judge;
pub(super) mod port;
mod server;
mod session;
pub(super) mod tasks;
mod workload;

use std::{cell::RefCell, collections::BTreeSet, fmt, rc::Rc};

use ::client::{
    request::{Question, RouteReply},
    txn::{Answered, Command},
};
use runtime::Rng;
use scheduler::Answer;
use txn::{KeyError, WaitFor, deadlock::Deadlocks};
use types::{Bytes, RequestContext, StoreId, TimeStamp};

use self::{
    client::{Client, Nursery},
    port::{Later, Port, Sender},
    session::{Book, End},
    tasks::Tasks,
};
pub(super) use self::{
    garbage::{GcOptions, collect, record_seen},
    history::SharedHistory,
    server::{LatchesTxn, StoreTimestamps, resolve, serve},
};
use super::{judge::Pairs, machine::Hands, options::Options, process::Event, world::World};
use crate::{
    checker::Verdict,
    counts::count,
    rng::Seed,
    switches,
    world::{MachineId, Time, network::exponential},
};

/// The channel through which futures request effects from the simulation.
pub(super) type TxnPort = Port<Wish>;

/// An effect that a future requests from the simulation.
#[derive(Debug)]
pub(super) enum Wish {
    /// Runs a callback at a later time.
    Later(Later),
    /// Fetches a timestamp from the scheduler.
    Timestamp(Sender<TimeStamp>),
    /// Advances the scheduler's safe point to at least the given timestamp, and returns the result.
    SafePoint(TimeStamp, Sender<TimeStamp>),
    /// Looks up a region or store in the scheduler.
    Ask(Question, Sender<RouteReply>),
    /// Delivers a request to a store after the given delay.
    Send(Time, StoreId, Box<TxnCall>),
    /// Adds an edge to the wait-for graph, and responds only if it creates a deadlock.
    Detect(WaitFor, Sender<KeyError>),
    /// Removes an edge from the wait-for graph.
    Forget(WaitFor),
    /// Records the timestamp that a store has just persisted, and when the store requested it.
    Recorded(StoreId, (Time, TimeStamp)),
    /// Crashes a client immediately.
    Die(usize),
}

impl From<Later> for Wish {
    fn from(later: Later) -> Wish {
        Wish::Later(later)
    }
}

/// An in-flight transactional request.
pub(super) struct TxnCall {
    pub(super) context: RequestContext,
    pub(super) command: Command,
    pub(super) reply: Sender<Result<Answered, Refusal>>,
    /// Whether the store cancels the request when the client abandons it.
    pub(super) is_cancelled: bool,
}

impl fmt::Debug for TxnCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let RequestContext { region_id, epoch, .. } = &self.context;
        write!(f, "region {region_id} {:?} {:?}", epoch.unwrap_or_default(), self.command)
    }
}

/// The reason why a store did not execute a command.
#[derive(Debug)]
pub(super) enum Refusal {
    /// The request never reached the store.
    Unheard,
    /// The store returned an error.
    Store(storage::Error),
}

/// The transactional clients and their recorded results.
pub(super) struct Txns {
    options: Options,
    rng: Rng,
    keys: Rc<workload::Keys>,
    nursery: Nursery,
    book: Rc<RefCell<Book>>,
    /// The number of clients created so far.
    clients: usize,
    /// The client that advances the safe point.
    collector: usize,
    unserved: Rc<RefCell<BTreeSet<Bytes>>>,
    futures: Tasks,
    /// The machine that leads the first region, and its wait-for graph.
    waits: (Option<MachineId>, Deadlocks),
    stops: bool,
}

impl Txns {
    pub(super) fn new(root: Seed, options: &Options) -> Txns {
        let mut rng = root.stream("transactions");
        let keys = workload::Keys::draw(&mut rng, options);
        Txns {
            options: options.clone(),
            book: Rc::new(RefCell::new(Book::new(keys.registers.len()))),
            keys: Rc::new(keys),
            rng,
            nursery: Nursery::default(),
            clients: 0,
            collector: 0,
            unserved: Rc::default(),
            futures: Tasks::default(),
            waits: (None, Deadlocks::new()),
            stops: false,
        }
    }

    /// Starts all clients.
    pub(super) fn begin(&mut self, world: &mut World) {
        for _ in 0..self.options.txn_threads {
            self.bear(world);
        }
        self.employ_collector(world);
    }

    /// Starts the client that advances the safe point, if GC is enabled.
    fn employ_collector(&mut self, world: &mut World) {
        let Some(options) = self.options.gc else { return };
        let client = Rc::new(self.client(world));
        self.collector = self.clients;
        let body = Box::pin(garbage::keep_moving(client, options));
        self.futures.spawn(self.clients, body);
    }

    /// Starts the liveness check after faults have ended. Every key must be locked, read and
    /// released again.
    pub(super) fn demand(&mut self, world: &mut World) {
        // Tasks from an earlier check may keep running, but they update the old set.
        self.unserved = Rc::new(RefCell::new(self.keys.all().into_iter().collect()));
        for key in self.keys.all() {
            let client = Rc::new(self.client(world).immortal());
            let (book, unserved) = (Rc::clone(&self.book), Rc::clone(&self.unserved));
            let body = Box::pin(async move {
                workload::serve(&client, &key, &book).await;
                unserved.borrow_mut().remove(&key);
            });
            self.futures.spawn(self.clients, body);
        }
    }

    /// Returns the keys for which the liveness check has not completed yet.
    pub(super) fn unserved(&self) -> Vec<Bytes> {
        self.unserved.borrow().iter().cloned().collect()
    }

    fn client(&mut self, world: &World) -> Client {
        self.clients += 1;
        let (port, nursery) = (world.outside.port.clone(), Rc::clone(&self.nursery));
        Client::new(self.clients, port, nursery, self.rng.fork(), &self.options)
    }

    /// Starts a new workload client with an empty region cache.
    fn bear(&mut self, world: &mut World) {
        let client = Rc::new(self.client(world));
        let (keys, book) = (Rc::clone(&self.keys), Rc::clone(&self.book));
        let body = Box::pin(workload::run(client, keys, book));
        self.futures.spawn(self.clients, body);
    }

    /// Stops all clients, abandoning their in-flight transactions.
    pub(super) fn stop(&mut self) {
        self.stops = true;
        for client in 1..=self.clients {
            self.futures.end(client);
        }
    }

    /// Polls futures and performs their effects until all of them are waiting for an event.
    pub(super) fn turn(&mut self, world: &mut World) {
        world.outside.port.set_now(world.now());
        loop {
            let mut ran = self.futures.is_woken();
            self.futures.run();
            for machine in 0..world.outside.stores.len() {
                ran |= world.poll(machine);
            }
            for waker in switches::take_paused() {
                let delay = exponential(&mut self.rng, self.options.read_delay) + 1;
                world.later(delay, Box::new(|| waker.wake()));
            }
            for (owner, body) in self.nursery.take() {
                self.futures.spawn(owner, body);
            }
            let wishes = world.outside.port.take();
            if !ran && wishes.is_empty() {
                return;
            }
            for wish in wishes {
                self.grant(world, wish);
            }
        }
    }

    fn grant(&mut self, world: &mut World, wish: Wish) {
        match wish {
            Wish::Later(Later { at, then }) => world.later(at.saturating_sub(world.now()), then),
            Wish::Timestamp(_) if world.outside.is_old => {}
            Wish::Timestamp(reply) => {
                let known = world.outside.judge.latest_timestamp();
                world.ask_any(Box::new(move |core, now| {
                    let Answer { value, after } = core.tso(now, 1).ok()?;
                    let then = move |hands: &mut Hands<'_>| {
                        hands.line(|| format!("issues timestamp {value}"));
                        let moment = (hands.life(), now.monotonic);
                        hands.outside.judge.hears_timestamp(value, known, moment);
                        reply.send(value);
                    };
                    Some((after, Box::new(then)))
                }));
            }
            Wish::SafePoint(wanted, reply) => {
                let known = world.outside.safe_point;
                world.ask_any(Box::new(move |core, now| {
                    let Answer { value, after } = core.update_gc_safe_point(now, wanted).ok()?;
                    let then = move |hands: &mut Hands<'_>| {
                        hands.outside.hears_safe_point(value, known);
                        reply.send(value);
                    };
                    Some((after, Box::new(then)))
                }));
            }
            Wish::Ask(question, reply) => world.ask_any(Box::new(move |core, _| {
                let Answer { value, after } = client::route(core, question)?;
                Some((after, Box::new(move |_: &mut Hands<'_>| reply.send(Ok(value)))))
            })),
            Wish::Send(delay, store, call) => {
                if matches!(call.command, Command::Resolve { .. }) {
                    count("txn_locks_resolved");
                }
                match world.outside.machine_of(store) {
                    Some(machine) => world.reach(delay, machine, Event::Txn(call).into()),
                    None => call.reply.send(Err(Refusal::Unheard)),
                }
            }
            Wish::Detect(edge, reply) => {
                // As in the server, the store that leads the first region holds the graph, and each
                // new leader starts with an empty one.
                let leader = world.leader_of(&[]).map(|(machine, _)| machine);
                if leader != self.waits.0 {
                    self.waits = (leader, Deadlocks::new());
                }
                let circle =
                    leader.and_then(|_| self.waits.1.wait(edge.clone(), world.now() / 1_000));
                if let Some(circle) = circle {
                    count("txn_deadlocks");
                    reply.send(circle.into_error(&edge));
                }
            }
            Wish::Forget(edge) => self.waits.1.forget(&edge),
            Wish::Recorded(store, recorded) => {
                world.outside.recorded.insert(store, recorded);
            }
            Wish::Die(client) => {
                self.futures.end(client);
                match self.stops {
                    true => {}
                    false if client == self.collector => self.employ_collector(world),
                    false => self.bear(world),
                }
            }
        }
    }

    /// Returns the number of committed, aborted and indeterminate transactions.
    pub(super) fn counts(&self) -> [(&'static str, u64); 3] {
        let book = self.book.borrow();
        let count = |is: fn(&End) -> bool| {
            book.records.iter().filter(|record| is(&record.end)).count() as u64
        };
        [
            ("txns_committed", count(|end| matches!(end, End::Committed(_)))),
            ("txns_aborted", count(|end| *end == End::Aborted)),
            ("txns_unknown", count(|end| *end == End::Unknown)),
        ]
    }

    /// Checks all transactions against the final contents of the stores.
    pub(super) fn judge(&mut self, world: &World, stored: &Pairs) -> Verdict {
        let safe_point = world.outside.safe_point;
        let book = &mut *self.book.borrow_mut();
        judge::judge(&world.outside.history, (stored, safe_point), book, &self.keys)
    }
}

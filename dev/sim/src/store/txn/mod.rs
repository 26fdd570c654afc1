//! Transactions in the simulator of stores: the client's own machines at one end, `storage`'s request path at the other.
//!
//! Both are what users run. Between them is the simulated network, and around them is virtual time: whatever is `async`
//! is polled by the simulator (`tasks.rs`) and waits for events (`port.rs`).
//!
//! | file | what |
//! |---|---|
//! | `port.rs`, `tasks.rs` | futures in virtual time |
//! | `server.rs` | a store's side: a command of a client becomes calls of [`storage::Storage`] |
//! | `client.rs` | a client: drives the machines of `client::txn`, and may die between any two steps of theirs |
//! | `session.rs` | one transaction, as an application writes it, and what it has seen |
//! | `workload.rs` | what the applications do |
//! | `garbage.rs` | the safe point moves, and old versions go |
//! | `history.rs` | everything that was ever committed |
//! | `judge.rs` | whether transactions were what they say |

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

/// The way from futures to this world.
pub(super) type TxnPort = Port<Wish>;

/// What futures ask for.
#[derive(Debug)]
pub(super) enum Wish {
    /// That something is done later.
    Later(Later),
    /// A timestamp of the scheduler.
    Timestamp(Sender<TimeStamp>),
    /// The safe point of the scheduler, moved up to this one if it is lower.
    SafePoint(TimeStamp, Sender<TimeStamp>),
    /// What the scheduler knows of regions and stores.
    Ask(Question, Sender<RouteReply>),
    /// That a request reaches a store, after so long.
    Send(Time, StoreId, Box<TxnCall>),
    /// That who waits for whom is known, and said if that is a circle.
    Detect(WaitFor, Sender<KeyError>),
    /// That it is forgotten.
    Forget(WaitFor),
    /// That it is known when a store has asked for the timestamp that it has written down last.
    Recorded(StoreId, (Time, TimeStamp)),
    /// That a client ends where it stands.
    Die(usize),
}

impl From<Later> for Wish {
    fn from(later: Later) -> Wish {
        Wish::Later(later)
    }
}

/// A request on its way.
pub(super) struct TxnCall {
    pub(super) context: RequestContext,
    pub(super) command: Command,
    pub(super) reply: Sender<Result<Answered, Refusal>>,
    /// Whether the store hears of it when the client gives up.
    pub(super) is_cancelled: bool,
}

impl fmt::Debug for TxnCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let RequestContext { region_id, epoch, .. } = &self.context;
        write!(f, "region {region_id} {:?} {:?}", epoch.unwrap_or_default(), self.command)
    }
}

/// Why a store has not carried out a command.
#[derive(Debug)]
pub(super) enum Refusal {
    /// Nobody is there.
    Unheard,
    /// The store says why.
    Store(storage::Error),
}

/// Clients with transactions, and what came of them.
pub(super) struct Txns {
    options: Options,
    rng: Rng,
    keys: Rc<workload::Keys>,
    nursery: Nursery,
    book: Rc<RefCell<Book>>,
    /// Clients that were born.
    clients: usize,
    /// The one that moves the safe point.
    collector: usize,
    unserved: Rc<RefCell<BTreeSet<Bytes>>>,
    futures: Tasks,
    /// Who waits for whom, as the leader of the first region knows it, and who that is.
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

    /// Every client begins.
    pub(super) fn begin(&mut self, world: &mut World) {
        for _ in 0..self.options.txn_threads {
            self.bear(world);
        }
        self.employ_collector(world);
    }

    /// A client moves the safe point, if somebody is to.
    fn employ_collector(&mut self, world: &mut World) {
        let Some(options) = self.options.gc else { return };
        let client = Rc::new(self.client(world));
        self.collector = self.clients;
        let body = Box::pin(garbage::keep_moving(client, options));
        self.futures.spawn(self.clients, body);
    }

    /// From now on faults have an end, and every key has to be served: locked, read and let go again.
    pub(super) fn demand(&mut self, world: &mut World) {
        // Who was asked before may go on, and counts no more.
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

    /// Keys that were demanded and not yet served.
    pub(super) fn unserved(&self) -> Vec<Bytes> {
        self.unserved.borrow().iter().cloned().collect()
    }

    fn client(&mut self, world: &World) -> Client {
        self.clients += 1;
        let (port, nursery) = (world.outside.port.clone(), Rc::clone(&self.nursery));
        Client::new(self.clients, port, nursery, self.rng.fork(), &self.options)
    }

    /// A new client, which knows nothing of earlier ones.
    fn bear(&mut self, world: &mut World) {
        let client = Rc::new(self.client(world));
        let (keys, book) = (Rc::clone(&self.keys), Rc::clone(&self.book));
        let body = Box::pin(workload::run(client, keys, book));
        self.futures.spawn(self.clients, body);
    }

    /// Nothing new is begun, and what is under way stays as it is.
    pub(super) fn stop(&mut self) {
        self.stops = true;
        for client in 1..=self.clients {
            self.futures.end(client);
        }
    }

    /// Lets futures go on until all of them wait for an event.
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
                        hands.line(|| format!("gives {value}"));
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
                // As with the server: the store that leads the first region keeps the graph, each a new one.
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

    /// What came of transactions, in numbers.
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

    /// Judges everything by what lies in the stores in the end.
    pub(super) fn judge(&mut self, world: &World, stored: &Pairs) -> Verdict {
        let safe_point = world.outside.safe_point;
        let book = &mut *self.book.borrow_mut();
        judge::judge(&world.outside.history, (stored, safe_point), book, &self.keys)
    }
}

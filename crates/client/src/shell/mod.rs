//! The driver: performs what calls ask for, over gRPC, on tokio.
//!
//! | file | what |
//! |---|---|
//! | `mod.rs` | [`Client`]: connects, and drives calls |
//! | `raw.rs` | [`RawClient`]: the raw operations as functions |
//! | `txn.rs` | [`TxnClient`]: transactions as functions |
//! | `export.rs` | raw data of whole regions, for backups |
//! | `keyspace.rs` | the keys that a client addresses; listing and creating keyspaces |
//! | `cluster.rs` | what the scheduler knows: members, stores, regions |
//! | `scheduler.rs` | the scheduler's services: members, fail-over, errors |
//! | `routing.rs` | routes for those who send requests themselves |
//! | `tso.rs` | timestamps, many callers to a request |
//! | `commands.rs` | a connection: calls, or commands in the messages of a stream |
//! | `send.rs` | one request to one store: protobuf there and back |
//! | `send_txn.rs` | the same for commands of transactions |
//! | `wire.rs` | protobuf to the inside's types and back |
//! | `connections.rs` | the connections to stores |
//! | `dial.rs` | addresses, and what went wrong with a connection |
//! | `search.rs` | which of the scheduler's members is asked next |
//! | `silence.rs` | stores that are gone without a word |
//! | `doors.rs` | which ports take plain text |
//!
//! Servers and tools of ours use the last parts too: [`Scheduler`], [`wire`] and [`dial`].
//!
//! Nothing here decides anything about routes or retries of requests to stores; that is `call.rs`. Dropping a future
//! of the client at any point is safe; a write that was under way then has an unknown outcome.

mod cluster;
mod commands;
mod connections;
pub mod dial;
mod doors;
mod export;
pub mod http;
mod keyspace;
mod raw;
mod routing;
pub mod scheduler;
mod search;
mod send;
mod send_txn;
mod silence;
mod tso;
mod txn;
pub mod wire;

use std::{
    collections::hash_map::RandomState,
    hash::{BuildHasher as _, Hasher as _},
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use tls::Security;
use tokio::time::Instant;
use types::{ApiMode, ClusterId, KeyMode, TimeStamp};

use crate::{
    Answer, Call, CallOptions, Error, Input, KeyLayout, Output, RegionCache, Request, Result,
    raw::{Anchor, anchor},
    request::Failure,
};

pub use cluster::{
    FeatureLevels, MemberInfo, RegionInfo, StoreInfo, StoreLevel, StoreState, StoreStats,
};
pub use export::{RawExport, Written};
pub use raw::RawClient;
pub use txn::{Snapshot, Transaction, TxnClient};

use connections::Connections;
use keyspace::Scope;
use scheduler::Scheduler;
use tso::TimestampOracle;

/// How a client behaves.
// Programs may name every field, so a new one would break them.
#[derive(Clone, Debug)]
pub struct Options {
    /// How patient an operation is.
    pub call: CallOptions,
    /// Connections to each store. One is enough for little traffic; several use several cores of the store.
    pub connections_per_store: usize,
    /// How many requests one message to a store may carry (`BatchCommands`). It makes many requests at once much cheaper
    /// for the store, and does nothing for one at a time. `None`: each is a call of its own, unless nobody waits for it.
    pub batch: Option<usize>,
    /// How long a connection may take to come about, and a scheduler to answer one question.
    pub connect_timeout: Duration,
    /// The cluster's API mode. `None` asks the scheduler; one that cannot say (a PD) counts as v1.
    pub api_mode: Option<ApiMode>,
    /// Spreads the waits of retries. `None` draws it, so that no two clients wait alike.
    pub seed: Option<u64>,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            call: CallOptions::default(),
            connections_per_store: 4,
            batch: None,
            connect_timeout: Duration::from_secs(3),
            api_mode: None,
            seed: None,
        }
    }
}

/// What is fixed or latched for the whole cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterState {
    /// Which commands it takes.
    pub api_mode: ApiMode,
    /// What kind of data it holds in API mode v1; `None` is undecided, or not known.
    pub key_mode: Option<KeyMode>,
}

/// A client of one cluster. Cheap to clone; clones share connections and routes.
#[derive(Clone, Debug)]
pub struct Client {
    inner: Arc<Inner>,
    /// `None`: the default scope of the cluster's API mode, which was not decided yet when the client connected.
    scope: Option<Scope>,
}

#[derive(Debug)]
struct Inner {
    scheduler: Arc<Scheduler>,
    timestamps: TimestampOracle,
    connections: Connections,
    /// Held for one step of a call, never over I/O.
    routes: Mutex<RegionCache>,
    call: CallOptions,
    seed: u64,
    calls: AtomicU64,
    /// Calls count time from here.
    epoch: Instant,
}

impl Client {
    /// Connects to the cluster behind `endpoints` (`host:port` of schedulers, or their URLs). One answer is enough; stores
    /// are dialled when they are needed. Must be called on a tokio runtime.
    ///
    /// # Errors
    /// [`Error::SchedulerUnreachable`] with the reason of each address, after one try each. An address that is none.
    pub async fn connect<E: AsRef<str>>(
        endpoints: impl IntoIterator<Item = E>,
        options: Options,
    ) -> Result<Client> {
        Client::with_security(endpoints, options, Security::default()).await
    }

    /// Like [`connect`](Client::connect), but by TLS if `security` has certificates.
    ///
    /// # Errors
    /// Those of [`connect`](Client::connect); a refused certificate is among the reasons.
    pub async fn with_security<E: AsRef<str>>(
        endpoints: impl IntoIterator<Item = E>,
        options: Options,
        security: Security,
    ) -> Result<Client> {
        let scheduler =
            Scheduler::with_security(endpoints, options.connect_timeout, security.clone())?;
        let scheduler = Arc::new(scheduler);
        scheduler.meet().await?;
        let api_mode = match options.api_mode {
            Some(mode) => Some(mode),
            None => scheduler.cluster_state().await.map(|_| scheduler.api_mode())?,
        };
        let inner = Inner {
            timestamps: TimestampOracle::new(Arc::clone(&scheduler)),
            scheduler,
            connections: Connections::new(
                options.connections_per_store,
                options.batch,
                options.connect_timeout,
                security,
            ),
            routes: Mutex::new(RegionCache::new()),
            call: options.call,
            seed: options.seed.unwrap_or_else(draw_seed),
            calls: AtomicU64::new(0),
            epoch: Instant::now(),
        };
        Ok(Client { inner: Arc::new(inner), scope: api_mode.map(Scope::of) })
    }

    /// Which cluster this is.
    pub fn cluster_id(&self) -> ClusterId {
        self.inner.scheduler.cluster_id()
    }

    /// How it speaks with the cluster.
    pub fn security(&self) -> &Security {
        self.inner.scheduler.security()
    }

    /// The layout of raw keys. A client that connected before the first store chose the API mode returns the layout of v1
    /// until its first operation or [`cluster_state`](Client::cluster_state) has learned the mode.
    pub fn layout(&self) -> KeyLayout {
        self.scope().layout(KeyMode::Raw)
    }

    /// Raw operations on column family `default`, with the client's patience.
    pub fn raw(&self) -> RawClient {
        RawClient::new(self.clone(), self.inner.call)
    }

    /// The layout of transactional keys.
    pub fn txn_layout(&self) -> KeyLayout {
        self.scope().layout(KeyMode::Txn)
    }

    /// Transactions, with the client's patience.
    pub fn txn(&self) -> TxnClient {
        TxnClient::new(self.clone(), self.inner.call)
    }

    /// A timestamp that is greater than every one given out before this call, to anybody.
    ///
    /// # Errors
    /// The scheduler is unreachable.
    pub async fn timestamp(&self) -> Result<TimeStamp> {
        self.inner.timestamps.get().await
    }

    /// What is fixed or latched for the whole cluster, as of now. A PD, which has no such call, counts as v1.
    ///
    /// # Errors
    /// The scheduler is unreachable.
    pub async fn cluster_state(&self) -> Result<ClusterState> {
        self.inner.scheduler.cluster_state().await
    }

    /// Runs one operation to its end.
    pub(crate) async fn run(&self, request: Request, options: CallOptions) -> Result<Answer> {
        self.run_with_ttls(request, options, None).await
    }

    /// Runs one operation. For a batch put, `ttls` overrides the TTL of the request.
    async fn run_with_ttls(
        &self,
        request: Request,
        mut options: CallOptions,
        ttls: Option<&send::Ttls>,
    ) -> Result<Answer> {
        options.timeout = self.wait_for_scope(options.timeout).await?;
        let inner = &*self.inner;
        let layout = self.layout_of(&request);
        let mut call = Call::new(request, layout, options, self.next_seed());
        let mut outputs = Vec::with_capacity(1);
        let mut under_way = FuturesUnordered::new();
        let mut input = Input::Start;
        loop {
            {
                let mut routes = inner.routes();
                call.step(inner.epoch.elapsed(), input, &mut routes, &mut outputs);
            }
            // Most operations are one request at a time; they need no set of futures.
            input = match outputs.pop() {
                Some(Output::Done(result)) => return result,
                Some(output) if outputs.is_empty() && under_way.is_empty() => {
                    self.perform(output, ttls).await
                }
                output => {
                    under_way.extend(
                        output
                            .into_iter()
                            .chain(outputs.drain(..))
                            .map(|output| self.perform(output, ttls)),
                    );
                    under_way.next().await.expect("a call that is not done has something under way")
                }
            };
        }
    }

    fn layout_of(&self, request: &Request) -> KeyLayout {
        match request {
            Request::Txn(_) => self.txn_layout(),
            _ => self.layout(),
        }
    }

    /// A number that no other operation of this client has.
    fn next_seed(&self) -> u64 {
        self.inner.seed.wrapping_add(self.inner.calls.fetch_add(1, Ordering::Relaxed))
    }

    /// Performs an output; gives the input that answers it. The future is boxed, so that it is compiled here and not once more
    /// in every crate that calls the client.
    fn perform<'a>(&'a self, output: Output, ttls: Option<&'a send::Ttls>) -> BoxFuture<'a, Input> {
        Box::pin(async move {
            let inner = &*self.inner;
            match output {
                Output::Send { piece, mut target, request, timeout } => {
                    target.context.cluster_id = inner.scheduler.cluster_id();
                    let connection = match &request {
                        Request::Txn(command) if command.is_left_behind() => {
                            inner.connections.background(&target.address)
                        }
                        _ => inner.connections.get(&target.address),
                    };
                    let connection = match connection {
                        Ok(connection) => connection,
                        Err(reason) => return Input::Failed(piece, Failure::NotSent(reason)),
                    };
                    let layout = self.layout_of(&request);
                    if self.scope() == Scope::FullKeys {
                        let (Anchor::At(key) | Anchor::Before(key)) = anchor(&request);
                        target.context.api_version = self.scope().api_version(layout, &key);
                    }
                    let answered = send::to_store(connection, &target, request, layout, ttls);
                    match tokio::time::timeout(timeout, answered).await {
                        Ok(Ok(reply)) => Input::Reply(piece, reply),
                        Ok(Err(failure)) => Input::Failed(piece, failure),
                        Err(_) => Input::Failed(
                            piece,
                            Failure::NoAnswer(format!("timed out after {timeout:?}")),
                        ),
                    }
                }
                Output::Ask { piece, question, timeout } => {
                    let route = match tokio::time::timeout(timeout, inner.scheduler.route(question))
                        .await
                    {
                        Ok(route) => route,
                        Err(_) => Err(Error::Timeout {
                            operation: "a question to the scheduler".to_owned(),
                            after: timeout,
                            cause: None,
                        }),
                    };
                    Input::Route(piece, route)
                }
                Output::Wait { piece, duration } => {
                    tokio::time::sleep(duration).await;
                    Input::Timer(piece)
                }
                Output::Done(_) => unreachable!("the loop returns with it"),
            }
        })
    }
}

impl Inner {
    fn routes(&self) -> MutexGuard<'_, RegionCache> {
        self.routes.lock().expect("no step of a call panics")
    }
}

/// A number that no other client has, from the standard library's per-process entropy.
fn draw_seed() -> u64 {
    RandomState::new().build_hasher().finish()
}

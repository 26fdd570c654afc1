//! The gRPC driver, which executes the outputs of calls on tokio.
//!
//! | file | contents |
//! |---|---|
//! | `shell.rs` | [`Client`], which connects to a cluster and drives calls |
//! | `raw.rs` | [`RawClient`], the raw key-value API |
//! | `txn.rs` | [`TxnClient`], the transactional API |
//! | `scanner.rs` | [`Scanner`], a scan in pages |
//! | `changes.rs` | [`Changes`], the driver of a change feed |
//! | `watch.rs` | [`Watch`], an ordered stream of changes |
//! | `export.rs` | region exports for backups |
//! | `gc.rs` | one round of MVCC garbage collection |
//! | `gc_barrier.rs` | protecting open transactions from garbage collection |
//! | `verify.rs` | comparing the replicas of regions |
//! | `keyspace.rs` | selecting, listing and creating keyspaces |
//! | `policy.rs` | copying resource groups, placement rules and label rules |
//! | `standby.rs` | the state and the fencing token of a standby cluster |
//! | `cluster.rs` | cluster metadata: scheduler members, stores and regions |
//! | `scheduler.rs` | the scheduler's RPCs, member discovery and error conversion |
//! | `admin.rs` | the scheduler's HTTP API, with failover and error decoding |
//! | `http.rs` | sending one HTTP request |
//! | `routing.rs` | route lookups, also for callers that send their own requests |
//! | `tso.rs` | batched timestamp requests |
//! | `commands.rs` | a store connection, with unary calls or a `BatchCommands` stream |
//! | `send.rs` | sending one raw request to a store |
//! | `send_polls.rs` | sending one request of a change feed to a store |
//! | `send_txn.rs` | sending one transactional command to a store |
//! | `foreign_locks.rs` | resolving locks that name keys outside the client's keyspace |
//! | `wire.rs` | conversions between protobuf messages and internal types |
//! | `connections.rs` | the store connection pools |
//! | `dial.rs` | address parsing, dialling and transport errors |
//! | `failover.rs` | choosing the next scheduler member to try |
//! | `liveness.rs` | detecting unresponsive stores |
//! | `tikv.rs` | rejecting the requests that are unsafe on TiKV |
//! | `tls_probe.rs` | probing servers for plaintext ports and certificates |
//!
//! The tinykv servers and tools also use [`Scheduler`], `wire` and `dial`.
//!
//! Routing and retry decisions for store requests are made in `call.rs`, not here. The client's
//! futures can be dropped at any point, but the outcome of an in-flight write is then unknown.
//!
//! The body of an `async fn` is compiled again in every crate that awaits it. Large bodies
//! therefore return a boxed future, and the public functions above them stay thin.

#[doc(hidden)]
pub mod admin;
mod changes;
mod cluster;
mod commands;
mod connections;
#[doc(hidden)]
pub mod dial;
mod export;
mod failover;
mod foreign_locks;
pub mod gc;
mod gc_barrier;
pub mod http;
mod key_mode;
mod keyspace;
mod liveness;
pub mod policy;
mod raw;
mod routing;
mod scanner;
pub mod scheduler;
mod send;
mod send_polls;
mod send_txn;
mod standby;
mod tikv;
mod tls_probe;
mod tso;
mod txn;
#[doc(hidden)]
pub mod verify;
mod watch;
#[doc(hidden)]
pub mod wire;

use std::{
    collections::hash_map::RandomState,
    hash::BuildHasher as _,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use proto::kvrpcpb;
use tls::Security;
use tokio::time::Instant;
use types::{ApiMode, Cf, ClusterId, Code, FeatureLevel, KeyMode, TimeStamp, sync::Mutex};

use crate::{
    AmbiguousWrites, Call, CallOptions, Error, Input, KeyLayout, Output, RegionCache, Request,
    Response, Result,
    raw::{RoutingKey, routing_key},
    request::{Failure, Target},
    txn::Command,
};

pub use changes::Changes;
pub use cluster::{
    FeatureLevels, MemberInfo, RegionInfo, StoreInfo, StoreLevel, StoreState, StoreStats,
};
pub use export::{RawExport, WrittenKeys};
pub use gc::GcRound;
pub use raw::RawClient;
pub use scanner::Scanner;
pub use txn::{BulkChange, BulkWrite, Existing, Snapshot, Sum, Transaction, TxnClient};
pub use watch::Watch;

use connections::Connections;
use gc_barrier::BarrierKeeper;
use keyspace::Scope;
use scheduler::Scheduler;
use tikv::Server;
use tso::TimestampOracle;

/// Client configuration. A release may add fields, so end a literal with `..Options::default()`.
#[derive(Clone, Debug)]
pub struct Options {
    /// The default timeouts and retry policy of operations.
    pub call: CallOptions,
    /// The number of connections to each store. One is enough for light traffic. More connections
    /// spread the load over more of the store's CPU cores.
    pub connections_per_store: usize,
    /// The maximum number of requests per `BatchCommands` message. Batching makes concurrent
    /// requests much cheaper for the store, but does not help sequential requests. With `None`,
    /// each request is sent as a unary RPC. Background requests, such as commits of secondary keys,
    /// are batched even with `None`.
    pub batch: Option<usize>,
    /// The timeout for establishing a connection, and for one request to a scheduler member.
    pub connect_timeout: Duration,
    /// The cluster's API mode. With `None`, the client queries the scheduler. TiKV does not report
    /// its mode, so the client then uses v1.
    pub api_mode: Option<ApiMode>,
    /// The seed for backoff jitter. With `None`, a random seed is used, so that clients do not
    /// retry in lockstep.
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

/// Cluster-wide settings that cannot change once they are set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClusterState {
    /// The API mode, which determines the requests that the cluster accepts.
    pub api_mode: ApiMode,
    /// Whether a cluster in API mode v1 holds raw or transactional data. `None` if no write has
    /// pinned the key mode yet.
    pub key_mode: Option<KeyMode>,
}

impl ClusterState {
    /// Describes a cluster with these modes.
    pub fn new(api_mode: ApiMode, key_mode: Option<KeyMode>) -> ClusterState {
        ClusterState { api_mode, key_mode }
    }
}

/// A client for one cluster. Clones are cheap, and share connections and the region cache.
#[derive(Clone, Debug)]
pub struct Client {
    inner: Arc<Inner>,
    /// The keys that this client addresses. `None` if the cluster's API mode was not set yet when
    /// the client connected. The default scope of the API mode then applies.
    scope: Option<Scope>,
    /// The API mode that the caller has stated, if any.
    stated_api_mode: Option<ApiMode>,
    /// The `request_source` in this client's requests to stores. Only bulk tools have one.
    request_source: &'static str,
    /// The fencing token of a standby's follower, or 0.
    standby_token: u64,
    /// The quota of a client that reads one page of a [`Scanner`].
    scan_quota: Option<scanner::ScanQuota>,
}

#[derive(Debug)]
struct Inner {
    server: Server,
    scheduler: Arc<Scheduler>,
    timestamps: TimestampOracle,
    gc_barrier: Arc<BarrierKeeper>,
    connections: Connections,
    /// The region cache. Locked for one step of a call, never across I/O.
    routes: Mutex<RegionCache>,
    counters: Mutex<txn::Counters>,
    /// Whether the cluster is known to store deadlines. A feature level never falls.
    has_deadlines: AtomicBool,
    call: CallOptions,
    seed: u64,
    calls: AtomicU64,
    /// The origin of the monotonic time that is passed to calls.
    epoch: Instant,
    /// The runtime on which the client has connected.
    runtime: tokio::runtime::Handle,
}

impl Client {
    /// Connects to a cluster. `endpoints` are scheduler addresses, as `host:port` or URLs, and at
    /// least one must respond. Store connections are opened on demand. This function must be called
    /// on a tokio runtime.
    ///
    /// # Errors
    /// Returns [`Error::SchedulerUnreachable`] if no endpoint responds. Each endpoint is tried
    /// once, and the error lists every failure. Returns [`Error::Refused`] if an address is
    /// invalid, or if the endpoints belong to different clusters.
    pub async fn connect<E: AsRef<str>>(
        endpoints: impl IntoIterator<Item = E>,
        options: Options,
    ) -> Result<Client> {
        Client::with_security(endpoints, options, Security::default()).await
    }

    /// Connects like [`connect`](Client::connect), but uses TLS if `security` has certificates.
    ///
    /// # Errors
    /// Returns the same errors as [`connect`](Client::connect). A rejected certificate is reported
    /// as a failure of that endpoint.
    pub async fn with_security<E: AsRef<str>>(
        endpoints: impl IntoIterator<Item = E>,
        options: Options,
        security: Security,
    ) -> Result<Client> {
        let scheduler = Scheduler::with_security(endpoints, options.connect_timeout, security)?;
        Client::open(scheduler, options).await
    }

    fn open(scheduler: Scheduler, options: Options) -> BoxFuture<'static, Result<Client>> {
        Box::pin(async move {
            let security = scheduler.security().clone();
            let scheduler = Arc::new(scheduler.with_call_timeout(options.call.timeout));
            scheduler.ensure_cluster_id().await?;

            let server = scheduler.cluster_state().await?.map_or(Server::Tikv, |_| Server::Tinykv);
            let api_mode = options.api_mode.or(scheduler.api_mode());

            let inner = Inner {
                server,
                timestamps: TimestampOracle::new(Arc::clone(&scheduler)),
                gc_barrier: BarrierKeeper::new(Arc::clone(&scheduler)),
                scheduler,
                connections: Connections::new(
                    server,
                    options.connections_per_store,
                    options.batch,
                    options.connect_timeout,
                    security,
                ),
                routes: Mutex::new(RegionCache::new()),
                counters: Mutex::default(),
                has_deadlines: AtomicBool::new(false),
                call: options.call,
                seed: options.seed.unwrap_or_else(random_seed),
                calls: AtomicU64::new(0),
                epoch: Instant::now(),
                runtime: tokio::runtime::Handle::current(),
            };
            Ok(Client {
                inner: Arc::new(inner),
                scope: api_mode.map(Scope::of),
                stated_api_mode: options.api_mode,
                request_source: "",
                standby_token: 0,
                scan_quota: None,
            })
        })
    }

    /// Returns the cluster ID.
    pub fn cluster_id(&self) -> ClusterId {
        self.inner.scheduler.cluster_id()
    }

    /// Returns the client's TLS configuration.
    pub fn security(&self) -> &Security {
        self.inner.scheduler.security()
    }

    /// Returns the API mode that the client uses: the one in its [`Options`], or else the cluster's.
    /// Returns v1 on TiKV, and as long as the cluster has no mode.
    pub fn api_mode(&self) -> ApiMode {
        self.stated_api_mode.or_else(|| self.inner.scheduler.api_mode()).unwrap_or(ApiMode::V1)
    }

    /// Returns the layout of raw keys.
    ///
    /// The first store that joins a cluster sets the API mode. A client that connected before then
    /// returns the v1 layout until an operation or [`cluster_state`](Client::cluster_state) has
    /// fetched the mode.
    pub fn layout(&self) -> KeyLayout {
        self.scope().layout(KeyMode::Raw)
    }

    /// Returns a raw client for column family `default`, with this client's timeouts.
    pub fn raw(&self) -> RawClient {
        let raw = RawClient::new(self.clone(), self.inner.call);
        // A bulk tool is the only writer of its keys, so a resent write undoes nothing.
        if self.is_bulk_tool() { raw.with_ambiguous_writes(AmbiguousWrites::Retry) } else { raw }
    }

    fn is_bulk_tool(&self) -> bool {
        !self.request_source.is_empty() || self.standby_token != 0
    }

    /// Rejects an oversized transactional value. A bulk tool must be able to write those that earlier
    /// releases have stored.
    fn check_txn_values(&self, request: &Request) -> Result<()> {
        match request {
            Request::Txn(Command::Prewrite(prewrite)) if !self.is_bulk_tool() => {
                prewrite.mutations.iter().try_for_each(|it| crate::raw::check_value(&it.value))
            }
            _ => Ok(()),
        }
    }

    /// Returns the layout of transactional keys.
    pub fn txn_layout(&self) -> KeyLayout {
        self.scope().layout(KeyMode::Txn)
    }

    /// Returns a transactional client with this client's timeouts.
    pub fn txn(&self) -> TxnClient {
        TxnClient::new(self.clone(), self.inner.call)
    }

    /// Fetches a timestamp from the timestamp oracle (TSO). The result is greater than every
    /// timestamp issued to any client before this call.
    ///
    /// # Errors
    /// Returns an error if the scheduler stays unavailable for the client's timeout.
    pub async fn timestamp(&self) -> Result<TimeStamp> {
        self.timestamp_within(self.inner.call.timeout).await
    }

    fn timestamp_within(&self, timeout: Duration) -> BoxFuture<'_, Result<TimeStamp>> {
        Box::pin(self.inner.scheduler.retry(timeout, || self.inner.timestamps.get()))
    }

    /// Fetches the cluster's current API mode and key mode.
    ///
    /// # Errors
    /// Returns an error if the scheduler is unreachable. Returns [`Code::Unsupported`]
    /// on [TiKV](Client::is_tikv), whose modes are unknown.
    pub async fn cluster_state(&self) -> Result<ClusterState> {
        let state = self.inner.scheduler.cluster_state().await?;
        state.ok_or_else(|| tikv::not_tinykv(self.cluster_id()))
    }

    /// Checks that transactional keys can have deadlines. TiKV and older stores would ignore a
    /// deadline, and keep the key for ever.
    ///
    /// # Errors
    /// Returns [`Code::UpgradeUnfinished`] below feature level 9, and [`Code::Unsupported`] on TiKV.
    #[doc(hidden)]
    pub async fn require_deadlines(&self) -> Result<()> {
        self.require_deadlines_within(self.inner.call.timeout).await
    }

    fn require_deadlines_within(&self, timeout: Duration) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            if self.inner.has_deadlines.load(Ordering::Relaxed) {
                return Ok(());
            }
            if self.is_tikv() {
                let message = "cannot set a TTL: TiKV cannot expire transactional keys";
                return Err(Error::refused(Code::Unsupported, message));
            }

            // A cluster has no level before its first store has started.
            let timeout = self.wait_for_scope(timeout).await?;
            let scheduler = &self.inner.scheduler;
            let state = scheduler.retry(timeout, || scheduler.get_cluster_state()).await?;
            let level = FeatureLevel::from_wire(state.feature_level);
            if level < FeatureLevel::DEADLINES {
                let message = format!(
                    "cannot set a TTL on a transactional key: the cluster is at feature level {}, \
                     and TTLs need level {}",
                    level.0,
                    FeatureLevel::DEADLINES.0
                );
                return Err(Error::refused(Code::UpgradeUnfinished, message));
            }

            self.inner.has_deadlines.store(true, Ordering::Relaxed);
            Ok(())
        })
    }

    /// Returns how many milliseconds new timestamps are ahead of the clocks of the cluster's
    /// machines. Returns `None` if no majority agrees on the time, and on TiKV.
    ///
    /// # Errors
    /// Returns an error if the scheduler is unreachable.
    #[doc(hidden)]
    pub async fn timestamp_offset_ms(&self) -> Result<Option<i64>> {
        if self.is_tikv() {
            return Ok(None);
        }
        Ok(self.inner.scheduler.get_cluster_state().await?.timestamp_offset_ms)
    }

    /// Runs one operation to completion.
    pub(crate) fn run(
        &self,
        request: Request,
        options: CallOptions,
    ) -> BoxFuture<'_, Result<Response>> {
        self.run_with_ttls(request, options, None)
    }

    /// Runs one operation. For a batch put, `ttls` overrides the TTL of the request.
    fn run_with_ttls<'a>(
        &'a self,
        request: Request,
        mut options: CallOptions,
        ttls: Option<&'a send::Ttls>,
    ) -> BoxFuture<'a, Result<Response>> {
        Box::pin(async move {
            options.timeout = self.wait_for_scope(options.timeout).await?;
            self.check_for_tikv(&request)?;
            self.check_txn_values(&request)?;
            let inner = &*self.inner;
            let layout = self.layout_of(&request);
            let mut call = Call::new(request, layout, options, self.next_seed());

            let mut outputs = Vec::with_capacity(1);
            let mut in_flight = FuturesUnordered::new();
            let mut input = Input::Start;
            loop {
                {
                    let mut routes = inner.routes.lock();
                    call.step(inner.epoch.elapsed(), input, &mut routes, &mut outputs);
                }

                // Most operations have one request in flight at a time. Await that request
                // directly, to avoid the overhead of `FuturesUnordered`.
                input = match outputs.pop() {
                    Some(Output::Done(result)) => return result,
                    Some(output) if outputs.is_empty() && in_flight.is_empty() => {
                        self.perform(output, ttls).await
                    }
                    output => {
                        for output in output.into_iter().chain(outputs.drain(..)) {
                            in_flight.push(self.perform(output, ttls));
                        }
                        in_flight
                            .next()
                            .await
                            .expect("an unfinished call must have a pending output")
                    }
                };
            }
        })
    }

    fn layout_of(&self, request: &Request) -> KeyLayout {
        match request {
            Request::Txn(_) => self.txn_layout(),
            _ => self.layout(),
        }
    }

    /// Returns a backoff seed that is unique among this client's operations.
    fn next_seed(&self) -> u64 {
        self.inner.seed.wrapping_add(self.inner.calls.fetch_add(1, Ordering::Relaxed))
    }

    /// Executes an output and returns the resulting input.
    async fn perform(&self, output: Output, ttls: Option<&send::Ttls>) -> Input {
        let inner = &*self.inner;
        match output {
            Output::Send { piece, mut target, request, timeout } => {
                target.context.cluster_id = inner.scheduler.cluster_id();
                let connection = match &request {
                    Request::Txn(command) if command.is_cleanup() => {
                        inner.connections.background(&target.address)
                    }
                    _ => inner.connections.get(&target.address),
                };
                let connection = match connection {
                    Ok(connection) => connection,
                    Err(reason) => return Input::Failed(piece, Failure::NotSent(reason)),
                };

                let context = wire::with_timeout(self.wire_context(&mut target, &request), timeout);
                let quota = self.scan_quota.as_ref();
                let sending = send::to_store(connection, &target, request, context, ttls, quota);
                match tokio::time::timeout(timeout, sending).await {
                    Ok(Ok(mut reply)) => {
                        if let Err(error) = &reply {
                            inner.connections.on_store_error(&target.address, error);
                        } else if let Ok(Response::Txn(response)) = &reply
                            && let Some(resolving) = self.resolve_foreign_in(response, timeout)
                        {
                            reply = Err(resolving.await);
                        }
                        Input::Reply(piece, reply)
                    }
                    Ok(Err(failure)) => Input::Failed(piece, failure),
                    Err(_) => Input::Failed(
                        piece,
                        Failure::NoAnswer(format!("timed out after {timeout:?}")),
                    ),
                }
            }
            Output::Ask { piece, question, timeout } => {
                let query = self.look_up(question);
                Input::Route(piece, inner.scheduler.within(timeout, query).await)
            }
            Output::Wait { piece, duration } => {
                tokio::time::sleep(duration).await;
                Input::Timer(piece)
            }
            Output::Done(_) => unreachable!("Output::Done is handled by the caller"),
        }
    }

    /// Builds the protobuf context of `request`. With full keys, the key decides the API version.
    fn wire_context(&self, target: &mut Target, request: &Request) -> kvrpcpb::Context {
        let layout = self.layout_of(request);
        if self.scope() == Scope::FullKeys {
            let (RoutingKey::At(key) | RoutingKey::Before(key)) = routing_key(request);
            target.context.api_version = match request {
                // The first key may be an invalid secondary. V1 can resolve the keys of any prefix.
                Request::Txn(Command::Resolve { .. }) if !key.starts_with(b"x") => {
                    types::ApiVersion::V1
                }
                _ => self.scope().api_version(layout, &key),
            };
        }

        // Bulk tools and readers of the other column families may want the MVCC records.
        let mut context = self.context_for(target, layout);
        context.tinykv_checks_key_mode = self.request_source.is_empty()
            && matches!(
                request,
                Request::Get { cf: Cf::Default, .. }
                    | Request::BatchGet { cf: Cf::Default, .. }
                    | Request::Scan { cf: Cf::Default, .. }
                    | Request::Checksum { .. }
            );
        context
    }

    /// Builds a protobuf context with this client's source and priority.
    fn context_for(&self, target: &Target, layout: KeyLayout) -> kvrpcpb::Context {
        let mut context = wire::context(&target.context, layout);
        context.request_source = match self.standby_token {
            0 => self.request_source.to_owned(),
            token => format!("{}{token}", types::standby::SOURCE_PREFIX),
        };
        if !self.request_source.is_empty() {
            context.set_priority(kvrpcpb::CommandPri::Low);
        }
        context
    }
}

/// Returns a random seed, using the standard library's per-process entropy.
fn random_seed() -> u64 {
    // Forked processes share that entropy.
    RandomState::new().hash_one(std::process::id())
}

//! Connects to the cluster, chooses the keys that a request addresses, and retries.
//!
//! A request without `mode` addresses the keys that `tinykv get` shows: the cluster's key mode in
//! API mode v1, and raw keys in the other modes. A new v1 cluster has no key mode yet. The API then
//! uses transactional keys, because they support every operation. The first write pins that mode,
//! and the command line follows it. In API mode v2, such a request fails rather than miss a
//! transactional key.

use std::{
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use client::{Client, ClusterState, Direction, KeyLayout, Kind, RawClient, TxnClient};
use config::Config;
use http::StatusCode;
use rpc::{net::web_guard::Problem, process::Process};
use runtime::{Backoff, Rng};
use tls::Security;
use tokio::{
    sync::{OnceCell, Semaphore},
    time::{Instant, sleep, timeout, timeout_at},
};
use types::{
    ApiMode, Bytes, Code, KeyMode, KeyRange, TimeStamp, key, limits, parse::Address, sync::Mutex,
};

use crate::{
    Host,
    error::{self, Failure, Result},
    latches::{Latched, Latches},
    request::Context,
};

/// The pause before another attempt while the cluster is unavailable. An election takes about
/// twenty times as long.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The initial bound of the pause after a conflict. It doubles up to [`RETRY_PAUSE`].
const CONFLICT_PAUSE_MIN: Duration = Duration::from_millis(4);

/// The time that a write gets even if its request has almost timed out. With less time, an overload
/// would turn many writes into writes with an unknown outcome.
const WRITE_TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// A read that takes longer is waiting for a lock or a leader, and is not receiving values. It then
/// stops counting as in flight, so that one unavailable region does not block all reads.
const BLOCKED_AFTER: Duration = Duration::from_secs(1);

/// The API's connection to the cluster. It is opened by the first request.
#[derive(Debug)]
pub(crate) struct Cluster {
    host: Box<dyn Host>,
    listen_addr: String,
    security: Security,
    client: OnceCell<Client>,
    /// The cluster's modes, once they are decided.
    state: Mutex<Option<ClusterState>>,
    queues: Arc<Queues>,
}

/// The queues in which attempts wait for each other.
#[derive(Debug)]
struct Queues {
    latches: Latches,
    /// One permit for each value that is being read from the stores.
    values: Semaphore,
}

/// The keys that one attempt at a request operates on.
#[derive(Debug)]
pub(crate) struct Target {
    pub(crate) client: Client,
    pub(crate) api_mode: ApiMode,
    pub(crate) key_mode: KeyMode,
    /// Whether a write would pin the key mode.
    is_unpinned: bool,
    queues: Arc<Queues>,
    deadline: Instant,
    /// The shortest timeout of an operation.
    timeout_min: Duration,
}

impl Cluster {
    pub(crate) fn new(config: &Config, host: Box<dyn Host>, process: &Process) -> Cluster {
        Cluster {
            host,
            listen_addr: config.scheduler.addr.clone(),
            security: process.access.security.clone(),
            client: OnceCell::new(),
            state: Mutex::default(),
            queues: Arc::new(Queues {
                latches: Latches::default(),
                values: Semaphore::new(limits::HTTP_VALUES_IN_FLIGHT_MAX),
            }),
        }
    }

    /// Runs `attempt` until it succeeds, fails for good, or `deadline` passes. An attempt is
    /// repeated only after an error that proves that it had no effect.
    pub(crate) async fn run<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        context: &Context,
        deadline: Instant,
        attempt: impl Fn(Target) -> F,
    ) -> Result<T> {
        let mut backoff = Backoff::new(CONFLICT_PAUSE_MIN, RETRY_PAUSE);
        let mut first_error = None;
        loop {
            let result = match until(deadline, self.target(context, deadline)).await {
                Ok(target) => attempt(target).await,
                Err(failure) => Err(failure),
            };
            let error = match result {
                Ok(value) => return Ok(value),
                Err(Failure::Rejected(problem)) => return Err(problem),
                Err(Failure::Cluster(error)) => error,
            };

            let pause = match error.kind() {
                Kind::Conflict => {
                    // The jitter keeps the losers from colliding again.
                    backoff.next_delay().mul_f64(Rng::from_entropy().f64())
                }
                Kind::Unavailable => RETRY_PAUSE,
                // Another client has just pinned the other key mode.
                Kind::Refused
                    if context.mode.is_none() && error.code() == Code::KeyModeConflict =>
                {
                    *self.state.lock() = None;
                    RETRY_PAUSE
                }
                _ => return Err(context.problem(&error)),
            };

            let first_error = first_error.get_or_insert(error);
            if Instant::now() + pause >= deadline {
                return Err(context.problem(first_error));
            }
            tracing::debug!(code = %first_error.code(), ?pause, "retrying a JSON API request");
            sleep(pause).await;
        }
    }

    async fn target(&self, context: &Context, deadline: Instant) -> Result<Target, Failure> {
        let client = self.client.get_or_try_init(|| self.connect()).await?;
        let ClusterState { api_mode, key_mode: pinned, .. } = self.state(client).await?;
        let key_mode = match (context.mode, api_mode) {
            (Some(named), _) => named,
            (None, ApiMode::V1) => pinned.unwrap_or(KeyMode::Txn),
            (None, ApiMode::V1Ttl | ApiMode::V2) => KeyMode::Raw,
        };

        // A store that does not know the key mode yet serves raw reads, but they would find nothing.
        if api_mode == ApiMode::V1 && pinned == Some(KeyMode::Txn) && key_mode == KeyMode::Raw {
            let message = "cannot use raw keys: this cluster holds transactional data";
            return Err(client::Error::refused(Code::KeyModeConflict, message.to_owned()).into());
        }

        let client = match &context.keyspace {
            None => client.clone(),
            Some(name) => client.with_keyspace(name).await.map_err(keyspace_failure)?,
        };
        let queues = Arc::clone(&self.queues);
        let timeout_min = context.timeout.min(WRITE_TIMEOUT_MIN);
        let is_unpinned = api_mode == ApiMode::V1 && pinned.is_none();
        Ok(Target { client, api_mode, key_mode, is_unpinned, queues, deadline, timeout_min })
    }

    async fn state(&self, client: &Client) -> client::Result<ClusterState> {
        // The cached key mode is stale once this member has applied a release.
        let cached = *self.state.lock();
        if let Some(state) = cached
            && (state.api_mode != ApiMode::V1 || state.key_mode == self.host.key_mode())
        {
            return Ok(state);
        }

        let state = client.cluster_state().await?;
        if state.api_mode != ApiMode::V1 || state.key_mode.is_some() {
            *self.state.lock() = Some(state);
        }
        Ok(state)
    }

    async fn connect(&self) -> client::Result<Client> {
        let own = self.host.address();
        // The advertised address may be unreachable from this host, and the certificate may not
        // cover the listen address. The client uses the first address that works.
        let endpoints = [own.to_owned()]
            .into_iter()
            .chain(self.host.member_addresses())
            .chain(local_address(&self.listen_addr, own));

        let options = client::Options { connections_per_store: 2, ..client::Options::default() };
        let client = Client::with_security(endpoints, options, self.security.clone()).await?;
        if client.cluster_id() != self.host.cluster_id() {
            let message = format!("a member's address belongs to cluster {}", client.cluster_id());
            return Err(client::Error::refused(Code::ClusterMismatch, message));
        }

        // The scheduler reports API mode v1 until the first store has chosen the mode. This empty
        // read waits for that choice, and sends nothing to a store.
        client.raw().batch_get(Vec::<Bytes>::new()).await?;
        Ok(client)
    }
}

impl Target {
    /// Returns the key mode if it has been pinned since this attempt began.
    pub(crate) async fn newly_pinned(&self) -> Option<KeyMode> {
        if !self.is_unpinned {
            return None;
        }
        let state = self.client.cluster_state().await;
        state
            .inspect_err(|error| tracing::debug!(%error, "cannot fetch the key mode"))
            .ok()?
            .key_mode
    }

    /// Fails if the request uses raw keys only by default, and `range` has a transactional key.
    pub(crate) async fn check_range(
        &self,
        context: &Context,
        range: KeyRange,
    ) -> Result<(), Failure> {
        if context.mode.is_some() || self.api_mode != ApiMode::V2 {
            return Ok(());
        }

        let snapshot = self.txn().snapshot(self.read(self.client.timestamp()).await?);
        let found = self.read(snapshot.scan_with(range, 1, Direction::Forward, true)).await?;
        let Some(pair) = found.first() else { return Ok(()) };
        let detail =
            format!("the request would miss the transactional key {}", key::display(&pair.key));
        Err(Problem::new(StatusCode::CONFLICT, Code::KeyModeConflict, detail)
            .with_cause(
                "In API mode v2, raw and transactional keys are separate, and a request works on \
                 one kind.",
            )
            .with_remedy("add mode=txn or mode=raw to the query")
            .into())
    }

    /// Returns a raw client whose operations end at the request's deadline.
    pub(crate) fn raw(&self) -> RawClient {
        self.client.raw().with_timeout(self.remaining())
    }

    /// Returns a transactional client whose operations each take at most the remaining time.
    pub(crate) fn txn(&self) -> TxnClient {
        self.client.txn().with_timeout(self.remaining())
    }

    /// Fetches a timestamp for reading transactional keys. Returns `None` for raw keys.
    pub(crate) async fn read_ts(&self) -> Result<Option<TimeStamp>, Failure> {
        match self.key_mode {
            KeyMode::Raw => Ok(None),
            KeyMode::Txn => self.read(self.client.timestamp()).await.map(Some),
        }
    }

    pub(crate) fn layout(&self) -> KeyLayout {
        match self.key_mode {
            KeyMode::Raw => self.client.layout(),
            KeyMode::Txn => self.client.txn_layout(),
        }
    }

    /// Awaits `step`, which must not write, but no longer than the request's deadline allows.
    pub(crate) async fn read<T>(
        &self,
        step: impl Future<Output = client::Result<T>>,
    ) -> Result<T, Failure> {
        // The grace period lets a step report its own timeout, which names the cause.
        until(self.deadline + RETRY_PAUSE, async { Ok(step.await?) }).await
    }

    /// Like [`Target::read`], for a `step` that returns up to `count` values of unknown size.
    pub(crate) async fn read_values<T>(
        &self,
        count: usize,
        step: impl Future<Output = client::Result<T>>,
    ) -> Result<T, Failure> {
        let count = u32::try_from(count).expect("a batch should be small");
        let permits = timeout_at(self.deadline, self.queues.values.acquire_many(count)).await;
        let permits =
            permits.map_err(|_| error::busy("timed out while waiting for other reads"))?;
        let mut read = pin!(self.read(step));
        if let Ok(result) = timeout(BLOCKED_AFTER, &mut read).await {
            return result;
        }
        drop(permits);
        read.await
    }

    /// Waits for this scheduler's earlier transactions that use one of `keys`.
    pub(crate) async fn latch(&self, keys: Vec<&Bytes>) -> Result<Latched<'_>> {
        let latched = self.queues.latches.acquire(self.client.txn_layout().keyspace(), keys);
        let latched = timeout_at(self.deadline, latched).await;
        latched.map_err(|_| error::busy("timed out while waiting for earlier writes of these keys"))
    }

    fn remaining(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now()).max(self.timeout_min)
    }
}

async fn until<T>(
    deadline: Instant,
    step: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    timeout_at(deadline, step).await.unwrap_or_else(|_| {
        let message = "the cluster did not respond before the timeout";
        Err(client::Error::refused(Code::Timeout, message).into())
    })
}

fn keyspace_failure(error: client::Error) -> Failure {
    let problem = |status| Problem::new(status, error.code(), error.to_string());
    match error.code() {
        Code::ApiVersionMismatch => problem(StatusCode::CONFLICT)
            .with_cause("A cluster in API mode v1 or v1ttl has no keyspaces.")
            .with_remedy("omit keyspace, or create a cluster with storage.api = \"v2\"")
            .into(),
        Code::InvalidRequest => problem(StatusCode::NOT_FOUND)
            .with_cause("The API works only on an enabled keyspace. Names are case-sensitive.")
            .with_remedy("list keyspaces with GET /pd/api/v2/keyspaces, or create one with POST")
            .into(),
        _ => error.into(),
    }
}

/// Returns an address that reaches the listen address `listen` from this host. For port 0, the
/// bound port is that of `advertised`.
fn local_address(listen: &str, advertised: &str) -> Option<String> {
    let mut local: SocketAddr = listen.parse().ok()?;
    match local {
        _ if !local.ip().is_unspecified() => {}
        SocketAddr::V4(_) => local.set_ip(Ipv4Addr::LOCALHOST.into()),
        SocketAddr::V6(_) => local.set_ip(Ipv6Addr::LOCALHOST.into()),
    }
    if local.port() == 0 {
        local.set_port(advertised.parse::<Address>().ok()?.port);
    }
    Some(local.to_string())
}

//! Connects to the cluster, chooses the keys that a request addresses, and retries.
//!
//! A request without `mode` addresses the keys that `tinykv get` shows: see
//! [`Client::default_key_mode`]. In API mode v2, such a request fails rather than miss a key of the
//! other kind.
//!
//! The modes come from the scheduler leader. A cached mode is used while this member's own state
//! agrees with it, so requests follow a change without polling for it.

use std::{
    collections::HashMap,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use client::{Client, ClusterState, KeyLayout, Kind, RawClient, Transaction, TxnClient};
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
    ApiMode, Bytes, Code, FeatureLevel, KeyMode, KeyRange, TimeStamp, key, limits, parse::Address,
    sync::Mutex,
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

/// The number of values of the maximum size that fit into a scan's page or a batch of gets. The
/// client rejects a larger response before it has received it.
pub(crate) const VALUES_PER_BATCH: usize = limits::MESSAGE_BYTES_MAX / limits::VALUE_BYTES_MAX;

/// The API's connection to the cluster. It is opened by the first request.
#[derive(Debug)]
pub(crate) struct Cluster {
    host: Arc<dyn Host>,
    listen_addr: String,
    security: Security,
    client: OnceCell<Client>,
    /// The cluster's modes, once they are decided.
    state: Mutex<Option<ClusterState>>,
    /// The default key modes of up to [`limits::KEYSPACES_MAX`] keyspaces, by ID.
    defaults: Mutex<HashMap<u32, KeyMode>>,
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
    /// The number of earlier attempts that have lost a conflict.
    pub(crate) conflicts: u32,
    /// Whether a write would pin the key mode.
    is_unpinned: bool,
    host: Arc<dyn Host>,
    queues: Arc<Queues>,
    deadline: Instant,
    /// The shortest timeout of an operation.
    timeout_min: Duration,
}

impl Cluster {
    pub(crate) fn new(config: &Config, host: Box<dyn Host>, process: &Process) -> Cluster {
        Cluster {
            host: host.into(),
            listen_addr: config.scheduler.addr.clone(),
            security: process.access.security.clone(),
            client: OnceCell::new(),
            state: Mutex::default(),
            defaults: Mutex::default(),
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
        let mut conflicts = 0;
        loop {
            let result = match until(deadline, self.target(context, deadline)).await {
                Ok(target) => attempt(Target { conflicts, ..target }).await,
                Err(failure) => Err(failure),
            };
            let error = match result {
                Ok(value) => return Ok(value),
                Err(Failure::Rejected(problem)) => return Err(problem),
                Err(Failure::Cluster(error)) => error,
            };

            let pause = match error.kind() {
                Kind::Conflict => {
                    conflicts += 1;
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
        let client = match &context.keyspace {
            None => client.clone(),
            Some(name) => client.with_keyspace(name).await.map_err(keyspace_failure)?,
        };
        let key_mode = match (context.mode, api_mode) {
            (Some(named), _) => named,
            (None, ApiMode::V1) => pinned.unwrap_or(KeyMode::Txn),
            (None, ApiMode::V1Ttl) => KeyMode::Raw,
            (None, ApiMode::V2) => self.default_key_mode(&client).await?,
        };

        // A store that does not know the key mode yet serves raw reads, but they would find nothing.
        if api_mode == ApiMode::V1 && pinned == Some(KeyMode::Txn) && key_mode == KeyMode::Raw {
            let message = "cannot use raw keys: this cluster holds transactional data";
            return Err(client::Error::refused(Code::KeyModeConflict, message.to_owned()).into());
        }

        Ok(Target {
            client,
            api_mode,
            key_mode,
            conflicts: 0,
            is_unpinned: api_mode == ApiMode::V1 && pinned.is_none(),
            host: Arc::clone(&self.host),
            queues: Arc::clone(&self.queues),
            deadline,
            timeout_min: context.timeout.min(WRITE_TIMEOUT_MIN),
        })
    }

    async fn default_key_mode(&self, client: &Client) -> client::Result<KeyMode> {
        let Some(keyspace) = client.layout().keyspace() else {
            return client.default_key_mode().await;
        };
        let cached = self.defaults.lock().get(&keyspace).copied();
        if let Some(mode) = cached
            && cached == self.host.default_key_mode(keyspace)
        {
            return Ok(mode);
        }

        let mode = client.default_key_mode().await?;
        self.defaults.lock().insert(keyspace, mode);
        Ok(mode)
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

    /// Returns whether the cluster's feature level is at least `level`, as far as this member knows.
    pub(crate) fn has_level(&self, level: FeatureLevel) -> bool {
        self.host.feature_level() >= Some(level)
    }

    /// Fails if the request names no kind of key, and `range` has a key of the other kind.
    pub(crate) async fn check_range(
        &self,
        context: &Context,
        range: KeyRange,
    ) -> Result<(), Failure> {
        if context.mode.is_some() || self.api_mode != ApiMode::V2 {
            return Ok(());
        }

        let missed = self.read(self.client.first_missed_key(self.key_mode, range)).await?;
        let Some(key) = missed else { return Ok(()) };
        let kind = self.key_mode.other().name();
        let detail = format!("the request would miss the {kind} key {}", key::display(&key));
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

    /// Returns the timestamp for reading transactional keys, which is `at` or the current one.
    /// Returns `None` for raw keys.
    pub(crate) async fn read_ts(
        &self,
        at: Option<TimeStamp>,
    ) -> Result<Option<TimeStamp>, Failure> {
        match (self.key_mode, at) {
            (KeyMode::Raw, _) => Ok(None),
            (KeyMode::Txn, None) => self.read(self.client.timestamp()).await.map(Some),
            (KeyMode::Txn, Some(ts)) => {
                self.read(self.txn().check_not_future(ts)).await.map(|()| Some(ts))
            }
        }
    }

    /// Rejects a version that no write can have had when `txn` compares it.
    pub(crate) async fn check_version(
        &self,
        txn: &Transaction,
        version: TimeStamp,
    ) -> Result<(), Failure> {
        if version <= txn.start_ts() {
            return Ok(());
        }
        self.read(self.txn().check_not_future(version)).await
    }

    pub(crate) fn layout(&self) -> KeyLayout {
        match self.key_mode {
            KeyMode::Raw => self.client.layout(),
            KeyMode::Txn => self.client.txn_layout(),
        }
    }

    /// Awaits `step`, which must not commit, but no longer than the request's deadline allows.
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

    /// Waits for this scheduler's earlier transactions that write one of `keys`.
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

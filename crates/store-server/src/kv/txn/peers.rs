//! Transactional requests that a store sends on its own behalf, to itself or to other stores.
//!
//! These requests use the standard TiKV RPCs, so stores running older versions can serve them too.
//! They are authorized with the store's own certificate.

use std::{collections::BTreeMap, time::Duration};

use futures_util::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use proto::{
    kvrpcpb::{
        self, CheckSecondaryLocksRequest, CheckSecondaryLocksResponse, CheckTxnStatusRequest,
        CheckTxnStatusResponse, Context, LockInfo, PessimisticRollbackRequest,
        PessimisticRollbackResponse, PhysicalScanLockRequest, ResolveLockRequest,
        ResolveLockResponse,
    },
    metapb,
    tikvpb::tikv_client::TikvClient,
};
use rpc::convert;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;
use txn::commands::{ResolveLocks, TtlRule};
use types::{ApiMode, Bytes, KeyRange, RegionError, StoreId, TimeStamp, key, limits, sync::Mutex};

use crate::{
    kv::{
        KvService,
        errors::{ErrorResponse, KeyErrorResponse},
    },
    scheduler_client::SchedulerError,
};

/// The timeout for a request to another store.
const RPC_TIMEOUT: Duration = Duration::from_secs(1);

/// The number of attempts to reach a region's leader, and the delay between attempts. After the
/// last attempt, the client gets `ServerIsBusy`.
const ATTEMPTS: u32 = 3;
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// The number of locks requested per page when searching a store.
const LOCKS_PER_PAGE: u32 = 1024;

/// An error that occurred while verifying or executing a client's request.
#[derive(Debug)]
pub(crate) enum Failure {
    /// A region error or a local storage error.
    Storage(Box<storage::Error>),
    /// An error about a key or a transaction.
    Key(Box<kvrpcpb::KeyError>),
}

impl Failure {
    /// Creates a retryable `ServerIsBusy` error. Clients back off and retry.
    pub(crate) fn busy(cause: impl std::fmt::Display) -> Failure {
        let reason = format!("cannot verify the state of a transaction: {cause}");
        let busy = RegionError::ServerIsBusy { reason, retry_after: limits::RETRY_READS_AFTER };
        storage::Error::from(busy).into()
    }

    /// Creates a non-retryable abort error.
    pub(crate) fn abort(abort: String) -> Failure {
        Failure::Key(Box::new(kvrpcpb::KeyError { abort, ..Default::default() }))
    }

    /// Describes the failure without user data, which a key error contains.
    pub(crate) fn redacted(&self) -> String {
        match self {
            Failure::Storage(error) => error.to_string(),
            Failure::Key(_) => "the transaction's leader returned a key error".to_owned(),
        }
    }

    pub(crate) fn into_response<A: KeyErrorResponse>(self) -> A {
        match self {
            Failure::Storage(error) => A::failed(&error),
            Failure::Key(error) => {
                let mut response = A::default();
                response.set_key_error(*error);
                response
            }
        }
    }
}

impl From<storage::Error> for Failure {
    fn from(error: storage::Error) -> Failure {
        Failure::Storage(Box::new(error))
    }
}

impl From<txn::KeyError> for Failure {
    fn from(error: txn::KeyError) -> Failure {
        Failure::Key(Box::new(crate::kv::txn::convert_txn::key_error(error)))
    }
}

/// A cache of gRPC channels to other stores.
#[derive(Debug, Default)]
pub(crate) struct Channels(Mutex<BTreeMap<StoreId, Channel>>);

type Remote<'a, T> = BoxFuture<'a, Result<tonic::Response<T>, tonic::Status>>;

/// A request that must be executed by a region's leader, which may be local or remote.
pub(crate) trait LeaderRequest: Sized + Send {
    type Response: ErrorResponse + Send;

    fn run_local(self, kv: &KvService) -> BoxFuture<'_, Self::Response>;

    fn send(self, store: &mut TikvClient<Channel>) -> Remote<'_, Self::Response>;
}

impl LeaderRequest for CheckTxnStatusRequest {
    type Response = CheckTxnStatusResponse;

    fn run_local(self, kv: &KvService) -> BoxFuture<'_, Self::Response> {
        Box::pin(kv.check_txn_status_unguarded(self, TtlRule::Tikv))
    }

    fn send(self, store: &mut TikvClient<Channel>) -> Remote<'_, Self::Response> {
        Box::pin(store.kv_check_txn_status(self))
    }
}

impl LeaderRequest for CheckSecondaryLocksRequest {
    type Response = CheckSecondaryLocksResponse;

    fn run_local(self, kv: &KvService) -> BoxFuture<'_, Self::Response> {
        Box::pin(kv.check_secondary_locks_unguarded(self))
    }

    fn send(self, store: &mut TikvClient<Channel>) -> Remote<'_, Self::Response> {
        Box::pin(store.kv_check_secondary_locks(self))
    }
}

/// `run_local` supports only ResolveLock requests that list their keys and resolve a single
/// transaction.
impl LeaderRequest for ResolveLockRequest {
    type Response = ResolveLockResponse;

    fn run_local(self, kv: &KvService) -> BoxFuture<'_, Self::Response> {
        let context = convert::context(self.context.as_ref());
        let txns = [(TimeStamp(self.start_version), TimeStamp(self.commit_version))].into();
        let command = ResolveLocks { keys: self.keys, txns };
        Box::pin(async move { kv.run(&context, command, |_, _| {}).await })
    }

    fn send(self, store: &mut TikvClient<Channel>) -> Remote<'_, Self::Response> {
        Box::pin(store.kv_resolve_lock(self))
    }
}

impl LeaderRequest for PessimisticRollbackRequest {
    type Response = PessimisticRollbackResponse;

    fn run_local(self, kv: &KvService) -> BoxFuture<'_, Self::Response> {
        Box::pin(kv.kv_pessimistic_rollback(self))
    }

    fn send(self, store: &mut TikvClient<Channel>) -> Remote<'_, Self::Response> {
        Box::pin(store.kv_pessimistic_rollback(self))
    }
}

impl KvService {
    /// Sends a request to the leader of the region that contains `keys[0]`. `keys` must be sorted
    /// and non-empty. `build` creates the request from the leading keys that fall in that region.
    /// Returns the response and the number of keys that were passed to `build`.
    pub(crate) async fn call_leader<Q: LeaderRequest>(
        &self,
        keys: &[Bytes],
        build: impl Fn(Context, &[Bytes]) -> Q,
    ) -> Result<(Q::Response, usize), Failure> {
        let mut cause = String::new();
        for attempt in 0..ATTEMPTS {
            if attempt > 0 {
                sleep(RETRY_PAUSE).await;
            }

            // Send the leading keys that are in the same region as the first key.
            let (context, range, store) = self.locate(&keys[0]).await.map_err(Failure::busy)?;
            let count = keys.iter().take_while(|key| range.contains(&key::encode(key))).count();
            let request = build(context, &keys[..count.max(1)]);
            let response = if store == self.storage().ident().store_id {
                Ok(request.run_local(self).await)
            } else {
                self.call_store(store, |client| request.send(client)).await
            };

            match response {
                Ok(response) => match response.region_error() {
                    None => return Ok((response, count.max(1))),
                    Some(error) if error.store_not_match.is_some() => {
                        self.channels().0.lock().remove(&store);
                        cause = format!("another store has taken the address of store {store}");
                    }
                    // Omit the region error's message, because it may contain a key outside the
                    // caller's prefix.
                    Some(_) => cause = format!("store {store} returned a region error"),
                },
                Err(error) => cause = error,
            }
        }
        Err(Failure::busy(cause))
    }

    /// Searches all stores for a lock of the transaction `start_ts` that matches `filter`.
    ///
    /// Unreachable stores are skipped, because their regions have replicas on other stores. A
    /// lagging replica may report a lock that has already been resolved.
    pub(crate) async fn find_lock(
        &self,
        start_ts: TimeStamp,
        filter: impl Fn(&LockInfo) -> bool + Sync,
    ) -> Result<Option<LockInfo>, Failure> {
        let stores = self.scheduler().stores().await.map_err(Failure::busy)?;
        let mut searches = FuturesUnordered::new();
        for (store, _) in stores {
            searches.push(self.find_lock_on(store, start_ts, &filter));
        }
        while let Some(found) = searches.next().await {
            match found {
                Ok(None) => {}
                Ok(found) => return Ok(found),
                Err(error) => tracing::debug!(error, "skipped store in lock search"),
            }
        }
        Ok(None)
    }

    async fn find_lock_on(
        &self,
        store: StoreId,
        start_ts: TimeStamp,
        filter: &(impl Fn(&LockInfo) -> bool + Sync),
    ) -> Result<Option<LockInfo>, String> {
        let mut start_key = Bytes::new();
        loop {
            // PhysicalScanLock lists all of the store's locks, regardless of the API version in the
            // context.
            let context = Some(self.context_for(b"x"));
            let request = PhysicalScanLockRequest {
                context,
                max_ts: start_ts.0,
                start_key,
                limit: LOCKS_PER_PAGE,
            };

            let page = if store == self.storage().ident().store_id {
                self.physical_scan_lock(request).await
            } else {
                self.call_store(store, |client| Box::pin(client.physical_scan_lock(request)))
                    .await?
            };
            if !page.error.is_empty() {
                return Err(page.error);
            }

            // Continue only if the page is full and has no match.
            let found =
                page.locks.iter().find(|lock| lock.lock_version == start_ts.0 && filter(lock));
            match (found, page.locks.get(LOCKS_PER_PAGE as usize - 1)) {
                (None, Some(last)) => start_key = key::successor(&last.key),
                _ => return Ok(found.cloned()),
            }
        }
    }

    /// Finds the region that contains a user key. Returns the request context, the region's range
    /// and the leader's store ID.
    async fn locate(&self, user_key: &[u8]) -> Result<(Context, KeyRange, StoreId), String> {
        let stored = key::encode(user_key);

        // Ask the scheduler only if this store does not lead the region.
        let local = self.storage().raft().views().at(&stored).filter(|view| view.is_leader());
        let (region, leader) = match local {
            Some(view) => {
                let id = view.peer_id.0;
                let store_id = self.storage().ident().store_id.0;
                let peer = metapb::Peer { id, store_id, ..Default::default() };
                (convert::region_to_proto(&view.region), peer)
            }
            None => {
                let found =
                    self.scheduler().region_of(stored).await.map_err(|error| error.message)?;
                let leader = found.leader.filter(|leader| leader.store_id != 0);
                found.region.zip(leader).ok_or("the key's region has no leader")?
            }
        };

        let store = StoreId(leader.store_id);
        let context = Context {
            region_id: region.id,
            region_epoch: region.region_epoch,
            peer: Some(leader),
            ..self.context_for(user_key)
        };
        Ok((context, KeyRange { start: region.start_key, end: region.end_key }, store))
    }

    /// Returns a request context with the cluster ID and the API version that `user_key` requires.
    fn context_for(&self, user_key: &[u8]) -> Context {
        let ident = self.storage().ident();
        let version = if ident.api == ApiMode::V2 && user_key.starts_with(b"x") {
            kvrpcpb::ApiVersion::V2
        } else {
            kvrpcpb::ApiVersion::V1
        };
        Context {
            cluster_id: ident.cluster_id.0,
            api_version: version.into(),
            ..Context::default()
        }
    }

    async fn call_store<T>(
        &self,
        store: StoreId,
        call: impl for<'a> FnOnce(&'a mut TikvClient<Channel>) -> Remote<'a, T>,
    ) -> Result<T, String> {
        let channel = self.channel_to(store).await.map_err(|error| error.message)?;
        let mut client = TikvClient::new(channel).max_decoding_message_size(usize::MAX);
        let cause = match timeout(RPC_TIMEOUT, call(&mut client)).await {
            Ok(Ok(response)) => return Ok(response.into_inner()),
            Ok(Err(status)) => status.message().to_owned(),
            Err(_) => format!("no response within {RPC_TIMEOUT:?}"),
        };
        // Drop the cached channel, because the store's address may have changed.
        self.channels().0.lock().remove(&store);
        Err(format!("store {store} is unreachable: {cause}"))
    }

    async fn channel_to(&self, store: StoreId) -> Result<Channel, SchedulerError> {
        if let Some(channel) = self.channels().0.lock().get(&store) {
            return Ok(channel.clone());
        }
        let address = self.scheduler().store_address(store).await?;
        let endpoint =
            client::dial::Dialer::to(&address, RPC_TIMEOUT, self.scheduler().security())?;
        Ok(self.channels().0.lock().entry(store).or_insert_with(|| endpoint.connect_lazy()).clone())
    }
}

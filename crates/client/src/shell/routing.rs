//! Fills the region cache from the scheduler. Callers that send their own requests, such as the load
//! generator, also look up routes here, and report failures so that the cache stays up to date.

use std::collections::BTreeSet;

use futures_util::future::{BoxFuture, join_all};
use proto::{coprocessor, errorpb};
use tokio::time::{Instant, sleep};
use tonic::Status;
use types::{Bytes, KeyRange, Peer, StoreId};

use super::{Client, wire};
use crate::{
    Error, KeyLayout, RegionInfo, Result,
    backoff::{Backoff, BackoffReason},
    region_cache::{Located, Location},
    request::{Route, RouteQuery, RouteReply, StoreError, Target},
};

/// The number of routes per request. A page has about 200 KiB if the boundaries are short.
const ROUTES_PER_PAGE: usize = 1024;

impl Client {
    /// Returns the location of `key`, which is a request key in `layout`. Queries the scheduler on
    /// a cache miss.
    ///
    /// # Errors
    /// Returns an error if no route is found within the operation timeout, or if the scheduler
    /// returns a non-retryable error.
    pub async fn locate(&self, layout: KeyLayout, key: &Bytes) -> Result<Location> {
        let inner = &*self.inner;
        let api_version = self.scope().api_version(layout, key);
        let key = layout.region_key(key);
        let started = Instant::now();
        let mut backoff = Backoff::new(self.next_seed());

        loop {
            let query = match inner.routes.lock().locate(&key) {
                Located::At(mut location) => {
                    location.target.context.api_version = api_version;
                    location.target.context.cluster_id = inner.scheduler.cluster_id();
                    return Ok(location);
                }
                Located::Ask(query) => query,
            };

            let reply = self.look_up(query.clone()).await;
            let updated = inner.routes.lock().on_route(Some(&query), reply);

            // Check the deadline even on success, in case the scheduler keeps returning routes that
            // do not resolve the key.
            let is_expired = started.elapsed() >= inner.call.timeout;
            match updated {
                Ok(()) if !is_expired => {}
                Err(error) if !is_expired && error.is_retryable() => {
                    sleep(backoff.next(BackoffReason::Scheduler)).await;
                }
                Err(error) => return Err(error),
                Ok(()) => {
                    let operation = "region lookup".to_owned();
                    let cause = None;
                    return Err(Error::Timeout { operation, after: started.elapsed(), cause });
                }
            }
        }
    }

    /// Sends a route query to the scheduler. For a region, also loads its stores' addresses.
    pub(super) fn look_up(&self, query: RouteQuery) -> BoxFuture<'_, RouteReply> {
        Box::pin(async move {
            let route = self.inner.scheduler.route(query).await?;
            if let Route::Region { region, .. } = &route {
                self.load_addresses(self.unknown_stores(&region.peers)).await;
            }
            Ok(route)
        })
    }

    /// Returns those stores of `peers` that have no cached address.
    fn unknown_stores<'a>(&self, peers: impl IntoIterator<Item = &'a Peer>) -> BTreeSet<StoreId> {
        let routes = self.inner.routes.lock();
        let stores = peers.into_iter().map(|peer| peer.store_id);
        stores.filter(|store| !routes.has_address(*store)).collect()
    }

    /// Caches the addresses of `stores`, so that the client can follow a leader change while the
    /// scheduler is down. A failure is harmless, because a request repeats the lookup that it needs.
    async fn load_addresses(&self, stores: BTreeSet<StoreId>) {
        let look_up = |store| self.inner.scheduler.route(RouteQuery::Store(store));
        for reply in join_all(stores.into_iter().map(look_up)).await {
            match reply {
                Ok(route @ Route::Store { .. }) => {
                    self.inner.routes.lock().update(route);
                }
                Ok(_) => {}
                Err(error) => tracing::debug!(%error, "cannot load a store's address"),
            }
        }
    }

    /// Caches and returns the first page of regions that overlap `range`, which is in region keys.
    /// The page has gaps where the scheduler knows no region.
    pub(super) async fn load_routes(&self, range: KeyRange) -> Result<Vec<RegionInfo>> {
        let page = self.regions(range, ROUTES_PER_PAGE).await?;
        for info in &page {
            self.inner.routes.lock().insert(info.region.clone(), info.leader);
        }

        let stores = self.unknown_stores(page.iter().flat_map(|info| &info.region.peers));
        self.load_addresses(stores).await;
        Ok(page)
    }

    /// Like [`Client::locate`] for the start of `range`, but a cache miss loads a page of routes.
    pub(super) async fn locate_first(
        &self,
        layout: KeyLayout,
        range: &KeyRange,
    ) -> Result<Location> {
        let regions = region_range(layout, range);
        let cached = self.inner.routes.lock().locate(&regions.start);
        if matches!(cached, Located::Ask(RouteQuery::RegionOf(_)))
            && let Err(error) = self.load_routes(regions).await
        {
            tracing::debug!(%error, "cannot load a page of routes");
        }
        self.locate(layout, &range.start).await
    }

    /// Updates the region cache after a request to `target` failed with a region error. Returns the
    /// backoff reason. The caller should back off, call [`Client::locate`] again, and retry.
    ///
    /// # Errors
    /// Returns `error`, converted to an [`Error`], if a retry cannot succeed or could execute the
    /// request twice.
    pub fn on_region_error(&self, target: &Target, error: errorpb::Error) -> Result<BackoffReason> {
        match wire::region_error(error, &target.context) {
            StoreError::Region(error) => {
                match self.inner.routes.lock().on_region_error(target, &error) {
                    Some((reason, _)) => Ok(reason),
                    None => Err(error.into()),
                }
            }
            StoreError::Refused { code, message } => Err(Error::Refused { code, message }),
            StoreError::NotNow(_) | StoreError::Nonsense(_) => Ok(BackoffReason::NoLeader),
        }
    }

    /// Sends a coprocessor request to `target` once, on this client's connections. The caller sets
    /// the request's context.
    #[doc(hidden)]
    pub async fn send_coprocessor(
        &self,
        target: &Target,
        request: coprocessor::Request,
    ) -> Result<coprocessor::Response, Status> {
        let connection = self.inner.connections.get(&target.address);
        connection.map_err(Status::invalid_argument)?.send(request).await
    }

    /// Updates the region cache after a request to `target` received no response.
    pub fn on_store_failure(&self, target: &Target) {
        self.inner.routes.lock().on_store_failure(target.context.region_id, target.store);
    }
}

/// Converts a range of request keys to region keys.
pub(super) fn region_range(layout: KeyLayout, range: &KeyRange) -> KeyRange {
    let encode = |key: &Bytes| if key.is_empty() { Bytes::new() } else { layout.region_key(key) };
    KeyRange { start: encode(&range.start), end: encode(&range.end) }
}

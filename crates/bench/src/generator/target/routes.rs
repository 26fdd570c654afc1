//! A cache that maps keys to the stores that serve them.
//!
//! The tinykv client locates regions and updates its own cache from region errors. A [`Route`]
//! caches everything needed to send a request to a region, so each request needs only one lookup. A
//! route holds the connections to the leader's store and the pre-encoded request context. A route
//! is kept until a store rejects it. The echo server has one fixed route for all keys and no
//! client.
//!
//! Invariant: the routes in the table never overlap. A key that falls into a gap must be looked up
//! through the client.

use std::{cell::RefCell, collections::HashMap, rc::Rc, time::Duration};

use bytes::Bytes;
use client::{Client, KeyLayout, Security, backoff::BackoffReason, dial::Dialer, request::Target};
use proto::{errorpb, kvrpcpb};
use tokio::sync::Mutex;
use tonic::{client::Grpc, transport::Channel};
use types::{KeyRange, PeerId, RegionEpoch, RegionId, RequestContext, StoreId, key, limits};

use super::wire::{UnaryClient, context_field};
use crate::error::{Error, OpError};

/// The timeout for establishing a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Creates a channel that connects on first use. All targets use the same channel settings.
pub(super) fn channel(address: &str, security: &Security) -> Result<Channel, Error> {
    // etcd closes connections that send keepalive pings while idle.
    let dialer = Dialer::to(address, CONNECT_TIMEOUT, security)?;
    Ok(dialer.with(|endpoint| endpoint.keep_alive_while_idle(false)).connect_lazy())
}

/// A store and the connections to it.
#[derive(Debug)]
pub(crate) struct Store {
    /// The store ID.
    pub(super) id: StoreId,
    /// One channel per connection.
    channels: Vec<Channel>,
}

impl Store {
    fn open(target: &Target, connections: usize, security: &Security) -> Result<Rc<Store>, Error> {
        let dialer = Dialer::to_store(&target.address, CONNECT_TIMEOUT, security)?;
        let channels = (0..connections).map(|_| dialer.connect_lazy()).collect();
        Ok(Rc::new(Store { id: target.store, channels }))
    }

    /// Returns a streaming client for the connection with index `connection`.
    pub(super) fn stream_client(&self, connection: usize) -> Grpc<Channel> {
        Grpc::new(self.channels[connection].clone())
            .max_decoding_message_size(limits::MESSAGE_BYTES_MAX)
    }

    /// Returns a unary client for the connection with index `connection`.
    pub(super) fn unary_client(&self, connection: usize) -> UnaryClient {
        UnaryClient::new(self.channels[connection].clone())
            .max_decoding_message_size(limits::MESSAGE_BYTES_MAX)
    }

    /// Like [`Store::unary_client`], but without a limit on the response size.
    pub(super) fn client_of_any_size(&self, connection: usize) -> UnaryClient {
        UnaryClient::new(self.channels[connection].clone()).max_decoding_message_size(usize::MAX)
    }
}

/// The route to a region: its key range, its leader's store and its request context.
#[derive(Debug)]
pub(crate) struct Route {
    /// The region's key range, in request key encoding.
    range: KeyRange,
    /// The tinykv client's identifier for this route, used to report errors to the client.
    target: Target,
    /// The context to send with every request.
    pub(crate) context: kvrpcpb::Context,
    /// `context`, pre-encoded as a protobuf field.
    pub(crate) context_field: Bytes,
    /// The leader's store.
    pub(crate) store: Rc<Store>,
}

impl Route {
    fn new(range: KeyRange, target: Target, layout: KeyLayout, store: Rc<Store>) -> Rc<Route> {
        let context = client::wire::context(&target.context, layout);
        let context_field = context_field(&context);
        Rc::new(Route { range, target, context, context_field, store })
    }

    /// Returns true if the region contains `key`.
    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.range.contains(key)
    }

    /// Returns the smaller of `end` and the region's end key.
    pub(crate) fn end_before<'a>(&'a self, end: &'a Bytes) -> &'a Bytes {
        let region_end = &self.range.end;
        if region_end.is_empty() || end < region_end { end } else { region_end }
    }
}

/// Non-overlapping routes, sorted by start key.
#[derive(Debug, Default)]
struct RouteTable(Vec<Rc<Route>>);

impl RouteTable {
    fn find(&self, key: &[u8]) -> Option<&Rc<Route>> {
        let after = self.0.partition_point(|route| &route.range.start[..] <= key);
        self.0[..after].last().filter(|route| route.contains(key))
    }

    /// Inserts a route and removes all routes that overlap it.
    fn insert(&mut self, route: Rc<Route>) {
        let KeyRange { start, end } = &route.range;
        let is_before = |old: &Rc<Route>| !old.range.end.is_empty() && old.range.end <= *start;
        let begins_inside = |old: &Rc<Route>| end.is_empty() || old.range.start < *end;
        let first = self.0.partition_point(is_before);
        let after = self.0.partition_point(begins_inside).max(first);
        self.0.splice(first..after, [route]);
    }
}

/// The route cache for a cluster, shared by all connections to it.
#[derive(Debug)]
pub(crate) struct Routes {
    layout: KeyLayout,
    connections: usize,
    table: RefCell<RouteTable>,
    stores: RefCell<HashMap<StoreId, Rc<Store>>>,
    /// The client that locates regions, or `None` for the echo server.
    client: Option<Client>,
    /// Serializes lookups, so that concurrent requests for the same region share one lookup.
    lookup_lock: Mutex<()>,
}

impl Routes {
    /// Creates a fixed route that sends all keys to `address`, without a scheduler.
    pub(crate) fn fixed(address: String, connections: usize) -> Result<Routes, Error> {
        let store_id = StoreId(1);
        let context = RequestContext {
            region_id: RegionId(1),
            epoch: Some(RegionEpoch::FIRST),
            peer_id: PeerId(1),
            store_id,
            ..RequestContext::default()
        };
        let target = Target { store: store_id, address: address.into(), context };
        let store = Store::open(&target, connections, &Security::default())?;
        let routes = Routes::new(None, KeyLayout::RawV1, connections);
        let route = Route::new(KeyRange::all(), target, routes.layout, store);
        routes.table.borrow_mut().insert(route);
        Ok(routes)
    }

    /// Creates an empty cache that uses `client` to locate request keys in `layout`.
    pub(crate) fn of(client: Client, layout: KeyLayout, connections: usize) -> Routes {
        Routes::new(Some(client), layout, connections)
    }

    fn new(client: Option<Client>, layout: KeyLayout, connections: usize) -> Routes {
        let table = RefCell::default();
        let stores = RefCell::default();
        let lookup_lock = Mutex::default();
        Routes { layout, connections, table, stores, client, lookup_lock }
    }

    /// Looks up and caches the routes for all keys from `first` to `last`, inclusive.
    pub(crate) async fn prefetch(&self, first: &Bytes, last: &Bytes) -> Result<(), Error> {
        let Some(client) = &self.client else { return Ok(()) };
        let mut key = first.clone();
        loop {
            let end = self.look_up(client, &key).await?.range.end.clone();
            if end.is_empty() || *last < end {
                return Ok(());
            }
            key = end;
        }
    }

    /// Returns the number of cached routes.
    pub(crate) fn count(&self) -> usize {
        self.table.borrow().0.len()
    }

    /// Returns the cached route for `key`, if any.
    pub(crate) fn find(&self, key: &[u8]) -> Option<Rc<Route>> {
        self.table.borrow().find(key).cloned()
    }

    /// Returns the route for `key`, looking it up on a cache miss.
    pub(crate) async fn of_key(&self, key: &[u8]) -> Result<Rc<Route>, OpError> {
        match self.find(key) {
            Some(route) => Ok(route),
            None => self.refresh(key, None).await,
        }
    }

    /// Evicts all routes to an unreachable store, so that the next request looks up the leader
    /// again. Does nothing for fixed routes.
    pub(crate) fn evict_store(&self, store: StoreId) {
        let Some(client) = &self.client else { return };
        self.table.borrow_mut().0.retain(|route| {
            let is_on_store = route.store.id == store;
            if is_on_store {
                client.on_store_failure(&route.target);
            }
            !is_on_store
        });
    }

    /// Reports a region error for `route` to the client, and returns the backoff reason.
    pub(crate) fn on_region_error(
        &self,
        route: &Route,
        error: errorpb::Error,
    ) -> Result<BackoffReason, OpError> {
        let Some(client) = &self.client else { return Err(OpError::Region(error.message)) };
        client
            .on_region_error(&route.target, error)
            .map_err(|error| OpError::Region(error.to_string()))
    }

    /// Returns a route for `key` other than `rejected`. Uses the cache if possible, and falls back
    /// to a lookup through the client.
    pub(crate) async fn refresh(
        &self,
        key: &[u8],
        rejected: Option<&Rc<Route>>,
    ) -> Result<Rc<Route>, OpError> {
        let _guard = self.lookup_lock.lock().await;
        // Another task may have refreshed the route while this task waited for the lock.
        let cached = self.find(key);
        if let Some(route) =
            cached.filter(|route| rejected.is_none_or(|old| !Rc::ptr_eq(route, old)))
        {
            return Ok(route);
        }
        let client =
            self.client.as_ref().ok_or_else(|| OpError::Region("no route for key".to_owned()))?;
        let found = self.look_up(client, &Bytes::copy_from_slice(key)).await;
        found.map_err(|error| OpError::Region(error.to_string()))
    }

    /// Locates `key` through the client and caches the route.
    async fn look_up(&self, client: &Client, key: &Bytes) -> Result<Rc<Route>, Error> {
        let found = client.locate(self.layout, key).await?;
        let bound = |bound: &Bytes| {
            self.layout.request_bound(bound).ok_or_else(|| {
                Error::Usage(format!(
                    "boundary key {} of region {} is invalid in this API mode; check that --api \
                     matches the cluster's storage.api",
                    key::display(bound),
                    found.target.context.region_id
                ))
            })
        };
        let range = KeyRange { start: bound(&found.range.start)?, end: bound(&found.range.end)? };

        let cached = self.stores.borrow().get(&found.target.store).cloned();
        let store = match cached {
            Some(store) => store,
            None => {
                let store = Store::open(&found.target, self.connections, client.security())?;
                self.stores.borrow_mut().insert(store.id, store.clone());
                store
            }
        };

        let route = Route::new(range, found.target, self.layout, store);
        self.table.borrow_mut().insert(route.clone());
        Ok(route)
    }
}

/// The maximum number of attempts per request.
pub(super) const ATTEMPTS: u32 = 12;

/// Returns the backoff before retry number `attempt`: 10 ms × 2^`attempt`, capped at 500 ms.
pub(super) fn backoff(attempt: u32) -> Duration {
    Duration::from_millis(10 << attempt.min(6)).min(Duration::from_millis(500))
}

/// Handles a region error, backing off if needed, and returns the route for the next attempt.
pub(super) async fn recover(
    routes: &Routes,
    key: &[u8],
    route: Rc<Route>,
    error: errorpb::Error,
    attempt: u32,
) -> Result<Rc<Route>, OpError> {
    if attempt >= ATTEMPTS {
        return Err(OpError::Region(error.message));
    }
    let reason = routes.on_region_error(&route, error)?;
    // On the first attempt, retry a stale route immediately. On later attempts, back off to let the
    // scheduler catch up.
    if reason != BackoffReason::Route || attempt > 1 {
        tokio::time::sleep(backoff(attempt)).await;
    }
    routes.refresh(key, Some(&route)).await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route(start: &str, end: &str) -> Rc<Route> {
        let store = StoreId(1);
        let address = "127.0.0.1:1".into();
        let context = RequestContext::default();
        let target = Target { store, address, context };
        let store = Store::open(&target, 0, &Security::default()).unwrap();
        let range = KeyRange::new(start.to_owned(), end.to_owned());
        Route::new(range, target, KeyLayout::RawV1, store)
    }

    fn ranges(table: &RouteTable) -> Vec<(&str, &str)> {
        table
            .0
            .iter()
            .map(|route| {
                let (start, end) = (&route.range.start, &route.range.end);
                (std::str::from_utf8(start).unwrap(), std::str::from_utf8(end).unwrap())
            })
            .collect()
    }

    #[test]
    fn insert_replaces_overlapping_routes() {
        let mut table = RouteTable::default();
        table.insert(route("", ""));
        table.insert(route("m", ""));
        assert_eq!(ranges(&table), [("m", "")], "the overlapping route should be removed");
        table.insert(route("", "g"));
        table.insert(route("g", "m"));
        assert_eq!(ranges(&table), [("", "g"), ("g", "m"), ("m", "")]);
        table.insert(route("f", "n"));
        assert_eq!(ranges(&table), [("f", "n")]);
    }

    #[test]
    fn keys_in_gaps_have_no_route() {
        let mut table = RouteTable::default();
        table.insert(route("b", "d"));
        table.insert(route("f", ""));
        let found = |key: &str| table.find(key.as_bytes()).is_some();
        assert_eq!(
            ["a", "b", "c", "d", "e", "f", "z"].map(found),
            [false, true, true, false, false, true, true]
        );
    }

    #[test]
    fn backoff_doubles_up_to_cap() {
        assert_eq!(
            [1, 2, 6, 7, 100].map(|attempt| backoff(attempt).as_millis()),
            [20, 40, 500, 500, 500]
        );
    }
}

//! A tinykv or TiKV cluster as a target, accessed with unary gRPC calls.
//!
//! Region errors are handled as in a real client: refresh the route or back off, then retry. The
//! retry time is included in the request's latency. A region error only fails a request after
//! `ATTEMPTS` attempts.

use std::rc::Rc;

use bytes::Bytes;
use client::{Client, KeyLayout, Security, Snapshot};
use proto::kvrpcpb;
use tokio::task::JoinHandle;
use types::{ApiMode, StoreId};

use super::{
    Connection, LocalFuture, Servers, Target,
    request::{request_of, unsupported_op},
    response::{Outcome, check_raw_get, check_raw_put, check_raw_scan, check_write},
    routes::{Route, Routes, Store, recover},
    snapshot::{SnapshotReads, check_kv_get, check_query, read_locked},
    split::{split, split_keys},
    tikv_batch::BatchStream,
    wire::{self, Request, UnaryClient},
};
use crate::{
    error::{Error, OpError},
    generator::{
        args::LoadArgs,
        keys::Dataset,
        load, loops,
        window::{Plan, WindowState},
        workload::{Op, ReadMethod},
    },
};

/// A target that speaks the TiKV protocol: a cluster or the echo server.
pub(crate) struct TikvTarget {
    name: &'static str,
    dataset: Rc<Dataset>,
    servers: Servers,
    connections: Vec<TikvConnection>,
    batch: Option<Batch>,
    /// A resource, such as a child process, that is dropped with the target.
    _owned: Option<Box<dyn std::any::Any>>,
}

struct Batch {
    size: usize,
    streams: Vec<BatchStream>,
}

/// Options for connecting to a cluster.
#[derive(Clone, Debug)]
pub(crate) struct TikvOptions {
    /// The scheduler addresses.
    pub(crate) endpoints: Vec<String>,
    /// The TLS configuration for connections to the cluster.
    pub(crate) security: Security,
    /// The cluster's API mode.
    pub(crate) api: ApiMode,
    /// The number of connections to each store.
    pub(crate) connections: usize,
    /// The number of requests per message, or `None` for unary requests.
    pub(crate) batch: Option<usize>,
    /// Server process IDs given by the user. If the list is empty, the processes are detected
    /// automatically.
    pub(crate) server_pids: Vec<u32>,
    /// Status addresses given by the user. If the list is empty, the addresses come from the
    /// scheduler.
    pub(crate) status: Vec<String>,
}

impl TikvOptions {
    /// Returns the options that `load` selects for the cluster at `endpoints`.
    pub(crate) fn new(endpoints: &[String], load: &LoadArgs) -> TikvOptions {
        TikvOptions {
            endpoints: endpoints.to_vec(),
            security: load.security.clone(),
            api: load.api,
            connections: load.connections(),
            batch: load.batch,
            server_pids: load.server_pid.clone(),
            status: load.status.clone(),
        }
    }
}

impl TikvTarget {
    /// Connects to the cluster for raw requests.
    pub(crate) async fn open(
        options: TikvOptions,
        dataset: Rc<Dataset>,
    ) -> Result<TikvTarget, Error> {
        let layout = KeyLayout::raw(options.api);
        TikvTarget::open_with(options, layout, dataset, None).await
    }

    /// Connects to the cluster for reads of transactional data at `snapshot`.
    pub(crate) async fn open_snapshot(
        options: TikvOptions,
        dataset: Rc<Dataset>,
        snapshot: Snapshot,
        read_method: ReadMethod,
    ) -> Result<TikvTarget, Error> {
        let layout = KeyLayout::txn(options.api);
        let reads = SnapshotReads::new(snapshot, layout, read_method);
        TikvTarget::open_with(options, layout, dataset, Some(reads)).await
    }

    async fn open_with(
        options: TikvOptions,
        layout: KeyLayout,
        dataset: Rc<Dataset>,
        reads: Option<SnapshotReads>,
    ) -> Result<TikvTarget, Error> {
        let client_options =
            client::Options { api_mode: Some(options.api), ..client::Options::default() };
        let client =
            Client::with_security(&options.endpoints, client_options, options.security).await?;
        // Measure all stores, because followers also do work for every write.
        let stores = client.stores().await?;
        let stores = stores.into_iter().map(|store| (store.address, store.status_address));
        let servers = Servers::find(&client, stores.collect(), options.server_pids, options.status);
        let routes = Routes::of(client, layout, options.connections);
        routes.prefetch(&dataset.key(0), &dataset.key(dataset.count() - 1)).await?;
        let connections = options.connections;
        let batch = options.batch;
        Ok(TikvTarget::new("tinykv", routes, servers, dataset, connections, batch, reads))
    }

    /// Creates a target that uses `routes`. Gets are snapshot reads if `reads` is given, and raw
    /// reads otherwise.
    pub(super) fn new(
        name: &'static str,
        routes: Routes,
        servers: Servers,
        dataset: Rc<Dataset>,
        connections: usize,
        batch: Option<usize>,
        reads: Option<SnapshotReads>,
    ) -> TikvTarget {
        let routes = Rc::new(routes);
        let connections: Vec<TikvConnection> = (0..connections)
            .map(|index| TikvConnection {
                routes: routes.clone(),
                dataset: dataset.clone(),
                reads: reads.clone(),
                index,
                client: None,
            })
            .collect();
        let batch = batch.map(|size| Batch {
            size,
            streams: (0..connections.len())
                .map(|i| BatchStream::new(routes.clone(), dataset.clone(), reads.clone(), i))
                .collect(),
        });
        TikvTarget { name, dataset, servers, connections, batch, _owned: None }
    }

    /// Sets the name shown in reports.
    pub(crate) fn with_name(self, name: &'static str) -> TikvTarget {
        TikvTarget { name, ..self }
    }

    /// Attaches `owned` to the target, so that it is dropped with the target.
    pub(super) fn owning(self, owned: Box<dyn std::any::Any>) -> TikvTarget {
        TikvTarget { _owned: Some(owned), ..self }
    }

    /// Splits the dataset's key range into `regions` regions with about equal numbers of keys. The
    /// splits are permanent.
    pub(crate) async fn split(&self, regions: u64) -> Result<(), Error> {
        let routes = self.routes();
        split(routes, &split_keys(&self.dataset, regions))
            .await
            .map_err(|error| Error::Split(error.to_string()))?;
        routes.prefetch(&self.dataset.key(0), &self.dataset.key(self.dataset.count() - 1)).await
    }

    /// Returns a connection for individual requests outside the measured load.
    pub(crate) fn connection(&self) -> TikvConnection {
        self.connections[0].clone()
    }

    /// Returns the route cache.
    pub(crate) fn routes(&self) -> &Routes {
        &self.connections[0].routes
    }

    /// Returns the snapshot timestamp for transactional reads, or 0 for a raw target.
    pub(crate) fn version(&self) -> u64 {
        self.connections[0].reads.as_ref().map_or(0, |reads| reads.version)
    }

    /// Replaces the dataset that values are verified against. Only affects unary requests.
    #[cfg(test)]
    pub(crate) fn with_dataset(mut self, dataset: Rc<Dataset>) -> TikvTarget {
        for connection in &mut self.connections {
            connection.dataset = dataset.clone();
        }
        TikvTarget { dataset, ..self }
    }
}

impl Target for TikvTarget {
    fn name(&self) -> &'static str {
        self.name
    }

    fn dataset(&self) -> Rc<Dataset> {
        self.dataset.clone()
    }

    fn servers(&self) -> &Servers {
        &self.servers
    }

    fn batch(&self) -> Option<usize> {
        self.batch.as_ref().map(|batch| batch.size)
    }

    fn load(&self, seed: u64) -> LocalFuture<'_, Result<(), Error>> {
        Box::pin(load::ensure_loaded(&self.connections, &self.dataset, seed))
    }

    fn spawn(&self, plan: &Plan, shared: &Rc<WindowState>) -> Vec<JoinHandle<()>> {
        match &self.batch {
            None => loops::spawn_unary(&self.connections, plan, shared),
            Some(batch) => loops::spawn_batched(&batch.streams, batch.size, plan, shared),
        }
    }
}

/// Sends unary requests, using the same connection index on every store.
#[derive(Clone)]
pub(crate) struct TikvConnection {
    routes: Rc<Routes>,
    dataset: Rc<Dataset>,
    reads: Option<SnapshotReads>,
    index: usize,
    /// The gRPC client for the most recently used store, cached because cloning a client allocates.
    client: Option<(StoreId, UnaryClient)>,
}

impl TikvConnection {
    fn client(&mut self, store: &Store) -> &mut UnaryClient {
        let other_store = self.client.as_ref().is_none_or(|(id, _)| *id != store.id);
        if other_store {
            self.client = None;
        }
        &mut self.client.get_or_insert_with(|| (store.id, store.unary_client(self.index))).1
    }

    /// Sends the operation's request once. For a read-modify-write, sends only the read.
    async fn send(&mut self, route: &Route, op: &Op) -> Result<Outcome, OpError> {
        let dataset = self.dataset.clone();
        let request = request_of(op, route, &dataset, self.reads.as_ref())?;
        let message = wire::frame(&route.context_field, request);
        let client = self.client(&route.store);

        Ok(match request {
            Request::RawGet { key } => check_raw_get(
                &dataset,
                key,
                wire::unary(client, "/tikvpb.Tikv/RawGet", message).await?,
            ),
            Request::RawPut { .. } => {
                check_raw_put(wire::unary(client, "/tikvpb.Tikv/RawPut", message).await?)
            }
            Request::RawScan { .. } => check_raw_scan(
                &dataset,
                wire::unary(client, "/tikvpb.Tikv/RawScan", message).await?,
            ),
            Request::Get { key, .. } => check_kv_get(
                &dataset,
                key,
                wire::unary(client, "/tikvpb.Tikv/KvGet", message).await?,
            ),
            Request::Query { key, .. } => check_query(
                &dataset,
                key,
                wire::unary(client, "/tikvpb.Tikv/Coprocessor", message).await?,
            ),
        })
    }
}

impl Connection for TikvConnection {
    async fn call(&mut self, mut op: Op) -> Result<(), OpError> {
        let key = op.key().cloned().ok_or_else(unsupported_op)?;
        let mut route = self.routes.of_key(&key).await?;
        let mut attempt = 0;
        loop {
            let outcome = self.send(&route, &op).await;
            if matches!(outcome, Err(OpError::Rpc(_))) {
                self.routes.evict_store(route.store.id);
            }

            match outcome? {
                Outcome::Done(Ok(())) => match op.after_read() {
                    Some(write) => op = write,
                    None => return Ok(()),
                },
                Outcome::Done(Err(OpError::Locked)) => {
                    return read_locked(self.reads.as_ref(), &self.dataset, &key).await;
                }
                Outcome::Done(result) => return result,
                Outcome::RegionError(error) => {
                    attempt += 1;
                    route = recover(&self.routes, &key, route, *error, attempt).await?;
                }
            }
        }
    }

    async fn put_many(&mut self, pairs: Vec<(Bytes, Bytes)>) -> Result<(), OpError> {
        let mut rest = &pairs[..];
        let mut attempt = 0;
        let mut next = None;
        while let Some((first, _)) = rest.first() {
            let route = match next.take() {
                Some(route) => route,
                None => self.routes.of_key(first).await?,
            };

            let keys_in_region = rest.partition_point(|(key, _)| route.contains(key)).max(1);
            let request = kvrpcpb::RawBatchPutRequest {
                context: Some(route.context.clone()),
                pairs: rest[..keys_in_region]
                    .iter()
                    .map(|(key, value)| kvrpcpb::KvPair {
                        key: key.clone(),
                        value: value.clone(),
                        ..Default::default()
                    })
                    .collect(),
                ..Default::default()
            };

            let client = self.client(&route.store);
            let response: kvrpcpb::RawBatchPutResponse =
                wire::unary(client, "/tikvpb.Tikv/RawBatchPut", proto::frame(&request)).await?;
            match check_write(response.region_error, response.error) {
                Outcome::Done(result) => result?,
                Outcome::RegionError(error) => {
                    attempt += 1;
                    next = Some(recover(&self.routes, first, route, *error, attempt).await?);
                    continue;
                }
            }

            attempt = 0;
            rest = &rest[keys_in_region..];
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::generator::keys::Values;

    fn dataset() -> (Dataset, Bytes) {
        let dataset = Dataset::new(b"", 2, 64);
        let mut rng = fastrand::Rng::with_seed(1);
        let value = Values::new(64, &mut rng).build(&dataset.key(1), &mut rng);
        (dataset, value)
    }

    fn done(outcome: Outcome) -> Result<(), OpError> {
        match outcome {
            Outcome::Done(result) => result,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn raw_get_succeeds_only_with_matching_value() {
        let (dataset, value) = dataset();
        let found = kvrpcpb::RawGetResponse { value, ..Default::default() };
        assert_eq!(done(check_raw_get(&dataset, &dataset.key(1), found.clone())), Ok(()));
        assert_eq!(done(check_raw_get(&dataset, &dataset.key(0), found)), Err(OpError::Mismatch));
        let missing = kvrpcpb::RawGetResponse { not_found: true, ..Default::default() };
        assert_eq!(done(check_raw_get(&dataset, &dataset.key(1), missing)), Err(OpError::Missing));
        let rejected = kvrpcpb::RawGetResponse { error: "no".into(), ..Default::default() };
        assert_eq!(
            done(check_raw_get(&dataset, &dataset.key(1), rejected)),
            Err(OpError::Rejected("no".into()))
        );
        // An empty response fails verification, because an empty value has no checksum.
        let empty = kvrpcpb::RawGetResponse::default();
        assert_eq!(done(check_raw_get(&dataset, &dataset.key(1), empty)), Err(OpError::Mismatch));
    }

    #[test]
    fn scan_verifies_all_pairs_and_rejects_empty_result() {
        let (dataset, value) = dataset();
        let pair = |index| kvrpcpb::KvPair {
            key: dataset.key(index),
            value: value.clone(),
            ..Default::default()
        };
        let scan =
            |kvs| check_raw_scan(&dataset, kvrpcpb::RawScanResponse { region_error: None, kvs });
        assert_eq!(done(scan(vec![pair(1), pair(1)])), Ok(()));
        assert_eq!(done(scan(vec![pair(1), pair(0)])), Err(OpError::Mismatch));
        assert_eq!(done(scan(vec![])), Err(OpError::Missing));
    }

    #[test]
    fn put_succeeds_only_without_errors() {
        assert_eq!(done(check_raw_put(kvrpcpb::RawPutResponse::default())), Ok(()));
        let rejected = kvrpcpb::RawPutResponse { error: "full".into(), ..Default::default() };
        assert_eq!(done(check_raw_put(rejected)), Err(OpError::Rejected("full".into())));
        let moved =
            kvrpcpb::RawPutResponse { region_error: Some(Box::default()), ..Default::default() };
        assert!(matches!(check_raw_put(moved), Outcome::RegionError(_)));
    }
}

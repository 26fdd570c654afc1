//! Connects to a cluster with the tinykv client, for workloads that may run transactions. The
//! client also reports the cluster's API mode and which kind of data it holds.

use std::time::Duration;

use bytes::Bytes;
use client::{AmbiguousWrites, CallOptions, Client};
use types::{ApiMode, Code, KeyMode, parse::address};

use super::{Servers, split::split_keys};
use crate::{
    error::Error,
    generator::{args::LoadArgs, clock, keys::Dataset, txn_args::Api, workload::Workload},
};

/// How long to wait for region splits to finish.
const SPLIT_SECONDS: u64 = 30;

/// A connected client and the key mode that it reported.
#[derive(Debug)]
pub(crate) struct ClusterHandle {
    client: Client,
    /// `None` if the key mode is not pinned, or if the cluster runs TiKV.
    key_mode: Option<KeyMode>,
}

impl ClusterHandle {
    /// Connects to the cluster with client options suited to `workload` and `load`.
    pub(crate) async fn connect(
        endpoints: &[String],
        workload: Workload,
        load: &LoadArgs,
    ) -> Result<ClusterHandle, Error> {
        let api_mode = match workload.table_part() {
            // SQL layers do not use keyspaces, so they send API V1 requests. An API V2 cluster
            // accepts these requests too.
            Some(_) => Some(ApiMode::V1),
            // PD does not report the API mode, so trust the --api option if it is not the default.
            None => (load.api != ApiMode::V1).then_some(load.api),
        };
        let options = client::Options {
            call: CallOptions {
                ambiguous_writes: AmbiguousWrites::Retry,
                ..CallOptions::default()
            },
            connections_per_store: load.connections(),
            batch: load.batch,
            api_mode,
            ..client::Options::default()
        };
        let client = Client::with_security(endpoints, options, load.security.clone()).await?;
        let key_mode = if client.is_tikv() { None } else { client.cluster_state().await?.key_mode };
        Ok(ClusterHandle { client, key_mode })
    }

    /// Returns the API that `workload` will use, or an error if the cluster does not accept that
    /// API.
    pub(crate) fn api_of(&self, workload: Workload, load: &LoadArgs) -> Result<Api, Error> {
        let api = match workload.api().or(load.txns.over) {
            Some(api) => api,
            None if self.client.is_tikv() => {
                let message =
                    "TiKV does not report its kind of keys: pass --over raw or --over txn";
                return Err(client::Error::refused(Code::InvalidRequest, message).into());
            }
            None => self.default_api(),
        };
        self.check(api)?;
        Ok(api)
    }

    /// Returns the connected client.
    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    /// Returns the cluster's API mode.
    pub(crate) fn api_mode(&self) -> ApiMode {
        self.client.api_mode()
    }

    /// Returns the default API for the cluster: `Txn` if the cluster accepts only transactional
    /// data, and `Raw` otherwise.
    fn default_api(&self) -> Api {
        match (self.api_mode(), self.key_mode) {
            (ApiMode::V1, Some(KeyMode::Txn)) => Api::Txn,
            _ => Api::Raw,
        }
    }

    /// Rejects an API that the cluster does not accept, so that the run fails before measuring.
    fn check(&self, api: Api) -> Result<(), Error> {
        let reject = |code, message: &str| Err(client::Error::refused(code, message).into());
        match (self.api_mode(), self.key_mode, api) {
            (ApiMode::V1, Some(KeyMode::Raw), Api::Txn) => {
                reject(Code::KeyModeConflict, "cannot run transactions: the cluster holds raw data")
            }
            (ApiMode::V1, Some(KeyMode::Txn), Api::Raw) => reject(
                Code::KeyModeConflict,
                "cannot run raw requests: the cluster holds transactional data",
            ),
            (ApiMode::V1Ttl, _, Api::Txn) => reject(
                Code::ApiVersionMismatch,
                "cannot run transactions: the cluster's storage.api is v1ttl",
            ),
            _ => Ok(()),
        }
    }

    /// Builds the dataset for `workload`, with keys in this cluster's transactional key layout.
    pub(super) fn dataset(&self, workload: Workload, load: &LoadArgs) -> Dataset {
        if let Some(part) = workload.table_part() {
            return Dataset::of_table(part, load.keys, load.value_size);
        }
        let prefix = self.client.txn_layout().request_key(Bytes::new());
        Dataset::new(&prefix, load.keys, load.value_size)
    }

    /// Splits the dataset's key range into `regions` regions with equal numbers of keys.
    pub(super) async fn split(&self, dataset: &Dataset, regions: u64) -> Result<(), Error> {
        let layout = self.client.txn_layout();
        let keys: Vec<Bytes> =
            split_keys(dataset, regions).iter().map(|key| layout.region_key(key)).collect();
        let deadline = clock::now() + Duration::from_secs(SPLIT_SECONDS);
        while self.client.split_regions(&keys).await? < 100 {
            if clock::now() > deadline {
                let reason = format!("the split into {regions} regions did not finish");
                let program = "the cluster";
                return Err(Error::NotReady { program, seconds: SPLIT_SECONDS, reason });
            }
        }
        Ok(())
    }

    /// Returns the store and scheduler processes. The scheduler is included because it takes part
    /// in every transaction.
    pub(super) async fn servers(&self, load: &LoadArgs) -> Result<Servers, Error> {
        let stores = self.client.stores().await?;
        let stores = stores.into_iter().map(|store| (store.address, store.status_address));
        let schedulers =
            self.client.members().await?.into_iter().flat_map(|member| member.client_urls);
        let address = |url: String| address::host_port_with_tls(&url).ok().map(str::to_owned);
        let schedulers = schedulers.filter_map(|url| Some((address(url)?, String::new())));
        let all = stores.chain(schedulers).collect();
        Ok(Servers::find(&self.client, all, load.server_pid.clone(), load.status.clone()))
    }
}

//! Connects to a cluster, checks that it accepts a workload's API, and finds its processes.

use std::time::Duration;

use bytes::Bytes;
use client::{AmbiguousWrites, CallOptions, Client};
use types::{ApiMode, Code, KeyMode, parse::address};

use super::Servers;
use crate::{
    args::LoadArgs, clock, error::Error, keys::Dataset, process, txn_args::Api, workload::Workload,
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
    fn api_mode(&self) -> ApiMode {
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

    /// Splits the dataset's key range into `regions` regions with equal numbers of keys.
    pub(super) async fn split(&self, dataset: &Dataset, regions: u64) -> Result<(), Error> {
        let layout = self.client.txn_layout();
        let region_key = |key| layout.region_key(&layout.request_key(key));
        let keys: Vec<Bytes> = split_keys(dataset, regions).into_iter().map(region_key).collect();

        let deadline = clock::now() + Duration::from_secs(SPLIT_SECONDS);
        while self.client.split_regions(&keys).await? < 100 {
            if clock::now() > deadline {
                return Err(Error::Split { regions, seconds: SPLIT_SECONDS });
            }
        }
        Ok(())
    }

    /// Returns the processes of all stores, because followers also do work for every write.
    pub(crate) async fn stores(&self, load: &LoadArgs) -> Result<Servers, Error> {
        self.stores_and(Vec::new(), load).await
    }

    /// Returns the store and scheduler processes. The scheduler takes part in every transaction.
    pub(super) async fn stores_and_schedulers(&self, load: &LoadArgs) -> Result<Servers, Error> {
        let urls = self.client.members().await?.into_iter().flat_map(|member| member.client_urls);
        let address = |url: String| address::host_port_with_tls(&url).ok().map(str::to_owned);
        self.stores_and(urls.filter_map(address).collect(), load).await
    }

    /// Finds the stores, and the processes that listen on `addresses`. The options `--server-pid`
    /// and `--status` override the result.
    async fn stores_and(
        &self,
        mut addresses: Vec<String>,
        load: &LoadArgs,
    ) -> Result<Servers, Error> {
        let stores = self.client.stores().await?;
        addresses.extend(stores.iter().map(|store| store.address.clone()));

        let mut pids = load.server_pid.clone();
        if pids.is_empty() {
            pids = process::listener_pids(&addresses).unwrap_or_default();
        }
        let mut status = load.status.clone();
        if status.is_empty() {
            status = stores.into_iter().map(|store| store.status_address).collect();
            status.retain(|address| !address.is_empty());
        }

        // Several stores, or a store and the scheduler, may run in the same process.
        pids.sort_unstable();
        pids.dedup();
        status.sort_unstable();
        status.dedup();
        Ok(Servers { pids, status, security: self.client.security().clone() })
    }
}

/// Returns the split keys that divide the dataset into `regions` regions of equal size.
fn split_keys(dataset: &Dataset, regions: u64) -> Vec<Bytes> {
    let mut keys: Vec<Bytes> = (1..regions)
        .map(|region| {
            let index = u128::from(region) * u128::from(dataset.count()) / u128::from(regions);
            dataset.key(index as u64)
        })
        .collect();
    // Keys repeat if there are more regions than keys.
    keys.dedup();
    keys
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn split_keys_divide_dataset_evenly() {
        let dataset = Dataset::new(100, 16);
        assert_eq!(split_keys(&dataset, 1), [] as [Bytes; 0]);
        assert_eq!(split_keys(&dataset, 4), [25, 50, 75].map(|index| dataset.key(index)));
        assert_eq!(split_keys(&dataset, 100).len(), 99);
        let all = split_keys(&dataset, 1000);
        assert_eq!((all.len(), &all[99]), (100, &dataset.key(99)), "split keys should be distinct");
    }
}

//! How a cluster is reached by workloads that may run transactions: through our client, which asks it what it holds.

use std::time::Duration;

use bytes::Bytes;
use client::{Client, ClusterState};
use types::{ApiMode, Code, KeyMode, typed::address};

use super::{Servers, split::split_keys};
use crate::{
    error::Error,
    generator::{args::LoadArgs, clock, keys::Dataset, txn_args::Api, workload::Workload},
};

/// How long regions may take to be cut.
const SPLIT_SECONDS: u64 = 30;

/// A cluster as our client sees it.
#[derive(Debug)]
pub(crate) struct Reached {
    client: Client,
    state: ClusterState,
}

impl Reached {
    /// Finds the cluster, for `load` of `workload`.
    pub(crate) async fn connect(
        endpoints: &[String],
        workload: Workload,
        load: &LoadArgs,
    ) -> Result<Reached, Error> {
        let api_mode = match workload.stored() {
            // SQL layers know no keyspaces, and a cluster that has them takes their requests too.
            Some(_) => Some(ApiMode::V1),
            // A PD can't say; then it is believed what a person says.
            None => (load.api != ApiMode::V1).then_some(load.api),
        };
        let options = client::Options {
            connections_per_store: load.connections(),
            batch: load.batch,
            api_mode,
            ..client::Options::default()
        };
        let client = Client::with_security(endpoints, options, load.security.clone()).await?;
        let state = client.cluster_state().await?;
        let state = ClusterState { api_mode: api_mode.unwrap_or(state.api_mode), ..state };
        Ok(Reached { client, state })
    }

    /// The API that `workload` runs over here, if the cluster takes it.
    pub(crate) fn api_of(&self, workload: Workload, load: &LoadArgs) -> Result<Api, Error> {
        let api = workload.api().or(load.txns.over).unwrap_or_else(|| self.api());
        self.check(api)?;
        Ok(api)
    }

    /// The client.
    pub(super) fn client(&self) -> &Client {
        &self.client
    }

    /// Its API mode.
    pub(crate) fn api_mode(&self) -> ApiMode {
        self.state.api_mode
    }

    /// The API whose data it holds; raw if that is nothing yet, or both.
    fn api(&self) -> Api {
        match (self.api_mode(), self.state.key_mode) {
            (ApiMode::V1, Some(KeyMode::Txn)) => Api::Txn,
            _ => Api::Raw,
        }
    }

    /// Refuses an API that the cluster does not take, before anything is measured.
    fn check(&self, api: Api) -> Result<(), Error> {
        let refused = |code, message: &str| Err(client::Error::refused(code, message).into());
        match (self.api_mode(), self.state.key_mode, api) {
            (ApiMode::V1, Some(KeyMode::Raw), Api::Txn) => {
                refused(Code::KeyModeConflict, "this cluster holds raw data, and no transactions")
            }
            (ApiMode::V1, Some(KeyMode::Txn), Api::Raw) => {
                refused(Code::KeyModeConflict, "this cluster holds data of transactions")
            }
            (ApiMode::V1Ttl, _, Api::Txn) => {
                refused(Code::ApiVersionMismatch, "a cluster of mode v1ttl has no transactions")
            }
            _ => Ok(()),
        }
    }

    /// The data set of a workload with the keys that requests of transactions have here.
    pub(super) fn dataset(&self, workload: Workload, load: &LoadArgs) -> Dataset {
        if let Some(stored) = workload.stored() {
            return Dataset::of_table(stored, load.keys, load.value_size);
        }
        let prefix = self.client.txn_layout().request_key(Bytes::new());
        Dataset::new(&prefix, load.keys, load.value_size)
    }

    /// Has `regions` regions hold as many keys of the data set each.
    pub(super) async fn split(&self, dataset: &Dataset, regions: u64) -> Result<(), Error> {
        let layout = self.client.txn_layout();
        let keys: Vec<Bytes> =
            split_keys(dataset, regions).iter().map(|key| layout.region_key(key)).collect();
        let deadline = clock::now() + Duration::from_secs(SPLIT_SECONDS);
        while self.client.split_regions(&keys).await? < 100 {
            if deadline < clock::now() {
                let reason = format!("not all of {regions} regions were cut");
                let program = "the cluster";
                return Err(Error::NotReady { program, seconds: SPLIT_SECONDS, reason });
            }
        }
        Ok(())
    }

    /// Its stores and its scheduler, which has a part in every transaction.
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

//! A cluster as a target for raw requests.

use std::rc::Rc;

use bytes::Bytes;
use client::{Pair, RawClient};
use futures_util::future::LocalBoxFuture;

use super::{Servers, Target, cluster::ClusterHandle};
use crate::{
    args::LoadArgs,
    error::{Error, OpError},
    keys::Dataset,
    load::Loadable,
    workload::Op,
};

/// A cluster that executes each operation with the raw API.
pub(crate) struct RawTarget {
    raw: RawClient,
    dataset: Rc<Dataset>,
    servers: Servers,
}

impl RawTarget {
    pub(crate) async fn open(cluster: &ClusterHandle, load: &LoadArgs) -> Result<RawTarget, Error> {
        Ok(RawTarget {
            raw: cluster.client().raw(),
            dataset: Rc::new(Dataset::new(load.keys, load.value_size)),
            servers: cluster.stores(load).await?,
        })
    }

    async fn read(&self, key: &Bytes) -> Result<(), OpError> {
        self.dataset.verify_get(key, self.get(key.clone()).await?.as_deref())
    }

    async fn execute(&self, op: Op) -> Result<(), OpError> {
        match op {
            Op::Get { key } => self.read(&key).await,
            Op::Put { key, value } => Ok(self.raw.put(key, value).await?),
            Op::Modify { key, value } => {
                self.read(&key).await?;
                Ok(self.raw.put(key, value).await?)
            }
            Op::Scan { start, limit } => {
                let pairs = self.raw.scan(self.dataset.range_from(start), limit as usize).await?;
                self.dataset.verify_scan(&pairs)
            }
            Op::Txn(_) | Op::Transfer(_) => unreachable!("raw workloads have no transactions"),
        }
    }
}

impl Target for RawTarget {
    fn dataset(&self) -> &Rc<Dataset> {
        &self.dataset
    }

    fn servers(&self) -> &Servers {
        &self.servers
    }

    fn call(&self, op: Op) -> LocalBoxFuture<'_, Result<(), OpError>> {
        Box::pin(self.execute(op))
    }
}

impl Loadable for RawTarget {
    async fn get(&self, key: Bytes) -> Result<Option<Bytes>, OpError> {
        Ok(self.raw.get(key).await?)
    }

    async fn put_many(&self, pairs: Vec<(Bytes, Bytes)>) -> Result<(), OpError> {
        let pairs = pairs.into_iter().map(|(key, value)| Pair { key, value });
        Ok(self.raw.batch_put(pairs, None).await?)
    }
}

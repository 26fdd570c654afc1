//! The same operations on raw and on transactional keys.

use std::time::Duration;

use anyhow::ensure;
use bytes::Bytes;
use client::{Client, Pair, RawClient, TxnClient};
use proto::kvrpcpb::BatchRollbackRequest;
use types::{KeyMode, KeyRange};

use crate::passthrough::{Expected, Passthrough, RpcSpec};

pub(super) const VALUE_BYTES: usize = 100;

const ROLLBACK: RpcSpec =
    RpcSpec { path: "/tikvpb.Tikv/KvBatchRollback", expected: Expected::NoError };

/// The keys of a cluster with one store.
#[derive(Clone, Debug)]
pub(super) enum Keys {
    Raw(Box<RawClient>),
    Txn(Box<TxnClient>, Box<Passthrough>),
}

impl Keys {
    pub(super) async fn open(client: Client, mode: KeyMode) -> anyhow::Result<Keys> {
        if mode == KeyMode::Raw {
            return Ok(Keys::Raw(Box::new(client.raw())));
        }
        let layout = client.txn_layout();
        let address = client.locate(layout, &Bytes::new()).await?.target.address;
        let channel = testkit::wire::dial_lazy(&address);
        Ok(Keys::Txn(Box::new(client.txn()), Box::new(Passthrough { client, layout, channel })))
    }

    /// Reads a key, which must exist.
    pub(super) async fn get(&self, key: &str) -> anyhow::Result<()> {
        let value = match self {
            Keys::Raw(raw) => raw.get(key).await?,
            Keys::Txn(txns, _) => txns.get(key).await?,
        };
        ensure!(value.is_some(), "{key} does not exist");
        Ok(())
    }

    pub(super) async fn scan(&self, range: KeyRange, limit: usize) -> anyhow::Result<Vec<Pair>> {
        Ok(match self {
            Keys::Raw(raw) => raw.scan(range, limit).await?,
            Keys::Txn(txns, _) => txns.snapshot(txns.timestamp().await?).scan(range, limit).await?,
        })
    }

    pub(super) async fn count(&self, range: KeyRange) -> anyhow::Result<u64> {
        Ok(match self {
            Keys::Raw(raw) => raw.count(range).await?,
            Keys::Txn(txns, _) => txns.count(range).await?,
        })
    }

    /// Atomically sets `keys` to values of `bytes` bytes.
    pub(super) async fn put(
        &self,
        keys: impl IntoIterator<Item = String>,
        bytes: usize,
        ttl: Option<Duration>,
    ) -> anyhow::Result<()> {
        let pairs = keys.into_iter().map(|key| Pair { key: key.into(), value: value(bytes) });
        match self {
            Keys::Raw(raw) => raw.batch_put(pairs, ttl).await?,
            Keys::Txn(txns, _) => {
                let mut txn = txns.begin_optimistic().await?;
                for Pair { key, value } in pairs {
                    match ttl {
                        Some(ttl) => txn.put_with_ttl(key, value, ttl).await?,
                        None => txn.put(key, value).await?,
                    }
                }
                txn.commit().await?;
            }
        }
        Ok(())
    }

    /// Atomically deletes `keys`.
    pub(super) async fn delete(&self, keys: &[String]) -> anyhow::Result<()> {
        match self {
            Keys::Raw(raw) => raw.batch_delete(keys).await?,
            Keys::Txn(txns, _) => {
                let mut txn = txns.begin_optimistic().await?;
                for key in keys {
                    txn.delete(key).await?;
                }
                txn.commit().await?;
            }
        }
        Ok(())
    }

    /// Reads `keys`, which must exist, and then overwrites them. Raw keys have no transactions, so
    /// they get one batch of each.
    pub(super) async fn update(&self, keys: Vec<String>) -> anyhow::Result<()> {
        let count = keys.len();
        let found = match self {
            Keys::Raw(raw) => {
                let found = raw.batch_get(&keys).await?.len();
                self.put(keys, VALUE_BYTES, None).await?;
                found
            }
            Keys::Txn(txns, _) => {
                let mut txn = txns.begin_optimistic().await?;
                let found = txn.batch_get(&keys).await?.len();
                for key in keys {
                    txn.put(key, value(VALUE_BYTES)).await?;
                }
                txn.commit().await?;
                found
            }
        };
        ensure!(found == count, "found only {found} of {count} keys");
        Ok(())
    }

    /// Creates `key` unless it exists. Returns whether it was created.
    pub(super) async fn insert(&self, key: &str) -> anyhow::Result<bool> {
        let value = value(VALUE_BYTES);
        match self {
            Keys::Raw(raw) => Ok(raw.compare_and_swap(key, None, Some(value), None).await?.0),
            Keys::Txn(txns, _) => {
                let mut txn = txns.begin_optimistic().await?;
                txn.insert(key, value).await?;
                match txn.commit().await {
                    Err(client::Error::KeyExists { .. }) => Ok(false),
                    committed => Ok(committed.map(|_| true)?),
                }
            }
        }
    }

    /// Leaves a rollback record on each key, as TiKV's clients do after a failed commit. Does
    /// nothing for raw keys.
    pub(super) async fn roll_back(&self, keys: Vec<String>) -> anyhow::Result<()> {
        let Keys::Txn(txns, store) = self else { return Ok(()) };
        let keys = Vec::from_iter(keys.into_iter().map(Bytes::from));
        let start_version = txns.timestamp().await?.0;
        let request = |context| BatchRollbackRequest {
            context,
            start_version,
            keys: keys.clone(),
            ..Default::default()
        };
        Ok(store.call(ROLLBACK, &keys[0], request).await?)
    }
}

fn value(bytes: usize) -> Bytes {
    std::iter::repeat_with(|| fastrand::u8(..)).take(bytes).collect()
}

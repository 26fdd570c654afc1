//! The data that a cluster must hold: raw and transactional keys in two keyspaces.

use std::{collections::BTreeMap, fmt};

use anyhow::ensure;
use bytes::Bytes;
use client::{Client, Pair};
use types::KeyRange;

use super::TIMEOUT;
use crate::connect::retry;

pub(super) const KEYSPACES: [&str; 2] = ["DEFAULT", "orders"];

/// The number of distinct keys of each kind in each keyspace.
pub(super) const KEYS: usize = 200;

/// Values fall on both sides of 255 bytes, above which MVCC stores them separately.
const VALUE_BYTES_MAX: usize = 600;

pub(super) fn key(number: usize) -> Bytes {
    format!("key-{number:03}").into()
}

/// A difference between a cluster and the model.
#[derive(Debug)]
pub(super) struct Mismatch(pub String);

impl fmt::Display for Mismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the data differs from the model: {}", self.0)
    }
}

/// The values by keyspace, kind and key.
#[derive(Clone, Debug, Default)]
pub(super) struct Model(BTreeMap<(&'static str, Kind, Bytes), Bytes>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Raw,
    Txn,
}

impl Model {
    /// Reads all data of a cluster.
    pub(super) async fn read(client: &Client) -> anyhow::Result<Model> {
        let mut model = Model::default();
        for keyspace in KEYSPACES {
            let client = client.with_keyspace(keyspace).await?;
            for pair in client.raw().scan(KeyRange::all(), KEYS + 1).await? {
                model.0.insert((keyspace, Kind::Raw, pair.key), pair.value);
            }
            for pair in client.txn().begin().await?.scan(KeyRange::all(), KEYS + 1).await? {
                model.0.insert((keyspace, Kind::Txn, pair.key), pair.value);
            }
        }
        Ok(model)
    }

    /// Puts and deletes random keys, in the cluster and in the model.
    pub(super) async fn write(
        &mut self,
        client: &Client,
        rng: &mut fastrand::Rng,
    ) -> anyhow::Result<()> {
        for keyspace in KEYSPACES {
            for kind in [Kind::Raw, Kind::Txn] {
                let mut puts = Vec::new();
                let mut deletes = Vec::new();
                for key in rng.choose_multiple(0..KEYS, KEYS / 3).into_iter().map(key) {
                    if rng.u8(..4) == 0 {
                        self.0.remove(&(keyspace, kind, key.clone()));
                        deletes.push(key);
                    } else {
                        let length = rng.usize(1..VALUE_BYTES_MAX);
                        let value: Bytes = (0..length).map(|_| rng.u8(..)).collect();
                        self.0.insert((keyspace, kind, key.clone()), value.clone());
                        puts.push(Pair::new(key, value));
                    }
                }

                // The batch is idempotent, so a retry also settles an undetermined outcome.
                let write = async || {
                    write_batch(&client.with_keyspace(keyspace).await?, kind, &puts, &deletes).await
                };
                retry(TIMEOUT, write).await?;
            }
        }
        Ok(())
    }

    /// Fails with [`Mismatch`] unless `found` equals this model.
    pub(super) fn compare(&self, found: &Model) -> anyhow::Result<()> {
        let wrong = self.0.keys().filter(|key| found.0.get(key) != self.0.get(key));
        let surplus = found.0.keys().filter(|key| !self.0.contains_key(key));
        let keys = Vec::from_iter(wrong.chain(surplus));
        ensure!(keys.is_empty(), Mismatch(format!("{} keys, such as {:?}", keys.len(), keys[0])));
        Ok(())
    }
}

async fn write_batch(
    client: &Client,
    kind: Kind,
    puts: &[Pair],
    deletes: &[Bytes],
) -> anyhow::Result<()> {
    if kind == Kind::Raw {
        client.raw().batch_put(puts.to_vec(), None).await?;
        client.raw().batch_delete(deletes.to_vec()).await?;
        return Ok(());
    }

    let mut txn = client.txn().begin().await?;
    for pair in puts {
        txn.put(pair.key.clone(), pair.value.clone()).await?;
    }
    for key in deletes {
        txn.delete(key.clone()).await?;
    }
    txn.commit().await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn model(values: &[&'static str]) -> Model {
        let keys = (0..).map(|number| ("DEFAULT", Kind::Raw, key(number)));
        Model(keys.zip(values.iter().copied().map(Bytes::from)).collect())
    }

    #[test]
    fn missing_changed_and_surplus_keys_are_mismatches() {
        let expected = model(&["a", "b"]);
        expected.compare(&expected).unwrap();
        for found in [model(&["a"]), model(&["a", "x"]), model(&["a", "b", "c"])] {
            assert!(expected.compare(&found).unwrap_err().is::<Mismatch>(), "{found:?}");
        }
    }
}

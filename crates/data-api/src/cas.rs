//! Compare-and-swap of one key, by its value or by its version.

use std::time::Duration;

use client::Previous;
use serde_json::{Map, Value};
use types::{Bytes, KeyMode, TimeStamp};

use crate::{
    admission::Reservation,
    cluster::Target,
    encoding::Encoding,
    error::Failure,
    txn::{Operand, Relation},
};

/// A compare-and-swap.
#[derive(Debug)]
pub(crate) struct Cas {
    pub(crate) key: Bytes,
    pub(crate) expected: Operand,
    /// The new value, or `None` to delete the key.
    pub(crate) value: Option<Bytes>,
    pub(crate) ttl: Option<Duration>,
    pub(crate) encoding: Encoding,
}

impl Cas {
    /// Makes one attempt. Returns the response, and its timestamp unless the key is raw.
    pub(crate) async fn run(
        &self,
        target: &Target,
        memory: &mut Reservation,
    ) -> Result<(Map<String, Value>, Option<TimeStamp>), Failure> {
        match (&self.expected, target.key_mode) {
            (Operand::Value(expected), KeyMode::Raw) => {
                Ok((self.swap_raw(expected, target, memory).await?, None))
            }
            _ => self.swap(target, memory).await.map(|(response, ts)| (response, Some(ts))),
        }
    }

    async fn swap(
        &self,
        target: &Target,
        memory: &mut Reservation,
    ) -> Result<(Map<String, Value>, TimeStamp), Failure> {
        let Cas { key, expected, value, ttl, .. } = self;
        let _latched = target.latch(vec![key]).await?;
        let mut txn = target.read(target.txn().begin()).await?;
        if let Operand::Version(version) = expected {
            target.check_version(&txn, *version).await?;
        }

        // The request must not fail after it has written, so reserve the response's memory first.
        let stored = target.read_values(1, txn.get_versioned(key)).await?;
        let previous = stored.as_ref().map(|pair| &pair.value[..]);
        memory.grow(self.encoding.memory(previous.unwrap_or_default()))?;

        let has_swapped = expected.holds(Relation::Equal, stored.as_ref());
        let (ts, version) = if has_swapped {
            match (value, ttl) {
                (Some(value), Some(ttl)) => txn.put_with_ttl(key, value, *ttl).await?,
                (Some(value), None) => txn.put(key, value).await?,
                (None, _) => txn.delete(key).await?,
            }
            let ts = txn.commit().await?.expect("a write should have a commit timestamp");
            (ts, value.as_ref().map(|_| ts))
        } else {
            txn.report_conflict(key.clone());
            (txn.start_ts(), stored.as_ref().map(|pair| pair.version))
        };

        let mut response = self.response(has_swapped, previous);
        if let Operand::Version(_) = expected {
            response.insert("version".to_owned(), version.map(|ts| ts.to_string()).into());
        }
        Ok((response, ts))
    }

    async fn swap_raw(
        &self,
        expected: &Option<Bytes>,
        target: &Target,
        memory: &mut Reservation,
    ) -> Result<Map<String, Value>, Failure> {
        // A successful swap returns the expected value, and must not fail after it has written.
        memory.grow(self.encoding.memory(expected.as_deref().unwrap_or_default()))?;

        let raw = target.raw();
        let swap = raw.compare_and_swap(&self.key, expected.clone(), self.value.clone(), self.ttl);
        let (has_swapped, Previous(previous)) = swap.await?;
        if !has_swapped {
            memory.grow(self.encoding.memory(previous.as_deref().unwrap_or_default()))?;
        }
        Ok(self.response(has_swapped, previous.as_deref()))
    }

    fn response(&self, has_swapped: bool, previous: Option<&[u8]>) -> Map<String, Value> {
        let mut response = Map::new();
        response.insert("swapped".to_owned(), has_swapped.into());
        self.encoding.set(&mut response, "previous", previous);
        response
    }
}

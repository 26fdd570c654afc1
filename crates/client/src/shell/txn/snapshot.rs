//! Reads at one timestamp.

use std::sync::Arc;

use types::{Bytes, KeyRange, TimeStamp};

use super::TxnClient;
use crate::{
    Direction, Pair, Result, ScanOptions, TimeToLive, VersionedPair,
    request::copy,
    scan::Cursor,
    shell::{
        Scanner,
        gc_barrier::Protection,
        scanner::{Source, plain},
    },
    txn::{Command, read},
};

/// A read-only view of the data at one timestamp.
#[derive(Clone, Debug)]
pub struct Snapshot {
    txns: TxnClient,
    version: TimeStamp,
    _protection: Arc<Protection>,
}

impl Snapshot {
    pub(super) fn open(txns: &TxnClient, version: TimeStamp) -> Snapshot {
        let _protection = Arc::new(txns.client.inner.gc_barrier.protect(version));
        Snapshot { txns: txns.clone(), version, _protection }
    }

    /// Returns the snapshot's timestamp.
    pub fn version(&self) -> TimeStamp {
        self.version
    }

    /// Returns the value of `key`, or `None` if the key does not exist in the snapshot.
    ///
    /// # Errors
    /// Returns an error if the read fails or times out.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>> {
        Ok(self.get_versioned(key).await?.map(|pair| pair.value))
    }

    /// Like [`Snapshot::get`], with the key's version and deadline.
    pub async fn get_versioned(&self, key: impl AsRef<[u8]>) -> Result<Option<VersionedPair>> {
        let command = Command::Get { key: copy(key), at: read::at(self.version) };
        Ok(self.txns.read(command).await?.pop())
    }

    /// Returns the TTL that `key` had left at the snapshot's timestamp.
    ///
    /// # Errors
    /// Returns an error if the read fails or times out.
    pub async fn ttl(&self, key: impl AsRef<[u8]>) -> Result<TimeToLive> {
        Ok(TimeToLive::of(self.get_versioned(key).await?.as_ref(), self.version))
    }

    /// Reads `keys` and returns their pairs, in the order of `keys`. Keys that do not exist in the
    /// snapshot are omitted.
    ///
    /// # Errors
    /// Returns an error if the read fails or times out.
    pub async fn batch_get<K: AsRef<[u8]>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<Vec<Pair>> {
        self.batch_get_versioned(keys).await.map(plain)
    }

    /// Like [`Snapshot::batch_get`], with the keys' versions and deadlines.
    pub async fn batch_get_versioned<K: AsRef<[u8]>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<Vec<VersionedPair>> {
        let keys: Vec<Bytes> = keys.into_iter().map(copy).collect();
        let at = read::at(self.version);
        let found = self.txns.read(Command::BatchGet { keys: sorted_set(&keys), at }).await?;
        Ok(in_order(&keys, found))
    }

    /// Returns the first `limit` pairs in `range`, in ascending key order.
    ///
    /// # Errors
    /// Returns an error if the read fails or times out.
    pub async fn scan(&self, range: impl Into<KeyRange>, limit: usize) -> Result<Vec<Pair>> {
        self.scan_with(range, limit, Direction::Forward, false).await
    }

    /// Scans like [`Snapshot::scan`], but in the given `direction`. Omits the values if `keys_only`
    /// is set.
    ///
    /// # Errors
    /// Returns an error if the read fails or times out.
    pub async fn scan_with(
        &self,
        range: impl Into<KeyRange>,
        limit: usize,
        direction: Direction,
        keys_only: bool,
    ) -> Result<Vec<Pair>> {
        self.scan_versioned(range, limit, direction, keys_only).await.map(plain)
    }

    /// Like [`Snapshot::scan_with`], with the keys' versions and deadlines.
    pub async fn scan_versioned(
        &self,
        range: impl Into<KeyRange>,
        limit: usize,
        direction: Direction,
        keys_only: bool,
    ) -> Result<Vec<VersionedPair>> {
        let range = range.into();
        let at = read::at(self.version);
        self.txns.read(Command::Scan { range, limit, keys_only, direction, at }).await
    }

    /// Returns the number of keys in `range`. The stores count them, and send no keys.
    ///
    /// # Errors
    /// Returns an error if the read fails or times out.
    pub async fn count(&self, range: impl Into<KeyRange>) -> Result<u64> {
        let command = Command::Count { range: range.into(), at: read::at(self.version) };
        Ok(self.txns.read_count(command).await?.keys)
    }

    /// Starts a scan in pages. It keeps the snapshot alive until it ends.
    pub fn scanner(&self, options: ScanOptions) -> Scanner {
        let _protection = Arc::clone(&self._protection);
        let source = Source::Snapshot { version: self.version, _protection };
        let cursor = Cursor::new(options, Default::default());
        Scanner::new(&self.txns.client, self.txns.options, source, cursor)
    }
}

fn sorted_set(keys: &[Bytes]) -> Vec<Bytes> {
    let mut sorted = keys.to_vec();
    sorted.sort_unstable();
    sorted.dedup();
    sorted
}

/// Arranges the `found` pairs in the order of `keys`.
pub(super) fn in_order(keys: &[Bytes], mut found: Vec<VersionedPair>) -> Vec<VersionedPair> {
    found.sort_unstable_by(|a, b| a.key.cmp(&b.key));
    let pair = |key: &Bytes| {
        let at = found.binary_search_by(|pair| pair.key.cmp(key)).ok()?;
        found.get(at).cloned()
    };
    keys.iter().filter_map(pair).collect()
}

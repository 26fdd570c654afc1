//! Counts requests in the traffic statistics of their regions ([`raftstore::traffic`]).
//!
//! A read is counted when it has succeeded. A write is counted when it has passed the routing
//! checks. Backup exports and internal scans are not counted, because the scheduler should not move
//! or split regions for them.

use raftstore::traffic::{Query, Served};
use types::{Bytes, Modify, RegionId, key};

use crate::{
    KvPair,
    command::Command,
    raw::{Checks, Routed},
};

/// Up to these sizes, most of a batch's cost is per request.
const SMALL_BATCH_KEYS: usize = 32;
const SMALL_BATCH_BYTES: usize = 64 << 10;

impl Checks {
    /// Counts a raw read. `sample` returns the first and last user key that the read accessed.
    pub(crate) fn count_raw_read<'a>(
        &self,
        region_id: RegionId,
        served: Served,
        sample: impl FnOnce(usize) -> Option<(&'a [u8], &'a [u8])>,
    ) {
        let stored = |key| Some(Bytes::from(self.layout.stored(key).ok()?.into_owned()));
        self.regions.views().count_request(region_id, served, |random| {
            let (first, last) = sample(random)?;
            stored(first).zip(stored(last))
        });
    }

    /// Counts a raw scan that returned `pairs`, in either order.
    pub(crate) fn count_raw_scan(&self, region_id: RegionId, pairs: &[KvPair]) {
        let served = Served { query: Query::Scan, keys: pairs.len(), bytes: pair_bytes(pairs) };
        self.count_raw_read(region_id, served, |_| {
            let keys = pairs.iter().map(|pair| &pair.key[..]);
            keys.clone().min().zip(keys.max())
        });
    }

    /// Counts a raw write.
    pub(crate) fn count_raw_write(&self, Routed { region, command, .. }: &Routed) {
        let (changes, swapped_key) = match command {
            Command::Change(change) => (std::slice::from_ref(change), None),
            Command::Changes(changes) => (&changes[..], None),
            Command::CompareAndSwap(cas) => (&[][..], Some(&cas.key)),
            Command::Gc { .. }
            | Command::RemoveExpired { .. }
            | Command::Check { .. }
            | Command::Destroyed(_) => return,
        };
        let query = match changes.first() {
            Some(Modify::Delete { .. }) => Query::Delete,
            Some(Modify::DeleteRange { .. }) => Query::DeleteRange,
            Some(Modify::Put { .. }) | None => Query::Put,
        };

        let served = Served { query, keys: changes.len().max(1), bytes: command.size() };
        self.regions.views().count_request(region.id, served, |random| {
            let keys = changes.iter().filter_map(|change| match change {
                Modify::Put { key, .. } | Modify::Delete { key, .. } => Some(key),
                Modify::DeleteRange { .. } => None,
            });
            let (first, last) = sample_batch(keys.chain(swapped_key), served, random)?;
            Some((first.clone(), last.clone()))
        });
    }

    /// Counts a transactional request. `sample` returns the first and last user key that the
    /// request accessed.
    pub(crate) fn count_txn<'a>(
        &self,
        region_id: RegionId,
        served: Served,
        sample: impl FnOnce(usize) -> Option<(&'a Bytes, &'a Bytes)>,
    ) {
        self.regions.views().count_request(region_id, served, |random| {
            sample(random).map(|(first, last)| (key::encode(first), key::encode(last)))
        });
    }
}

/// Returns the first and last key of a batch's sample. A split between the keys of a small batch
/// doubles its cost. It divides the cost of a large batch, which one random key therefore represents.
pub fn sample_batch<'a>(
    mut keys: impl Iterator<Item = &'a Bytes> + Clone,
    served: Served,
    random: usize,
) -> Option<(&'a Bytes, &'a Bytes)> {
    if served.keys > SMALL_BATCH_KEYS || served.bytes > SMALL_BATCH_BYTES {
        return keys.nth(random.checked_rem(served.keys)?).map(|key| (key, key));
    }
    keys.clone().min().zip(keys.max())
}

/// Picks the item that represents a batch in a sample. Returns `None` for an empty batch.
pub fn pick<T>(items: &[T], random: usize) -> Option<&T> {
    items.get(random.checked_rem(items.len())?)
}

/// Returns the size of the keys and values of `pairs`.
pub(crate) fn pair_bytes(pairs: &[KvPair]) -> usize {
    pairs.iter().map(|pair| pair.key.len() + pair.value.len()).sum()
}

//! Raw access without routing, for a store that holds the only replica of every region.
//!
//! A write may span regions. It is atomic in a crash (`raftstore/store/write/atomic_writes.rs`),
//! but its regions apply it one after another. A caller that needs isolation must not take a view
//! while such a write is in flight. A write waits for splits and merges, and never returns a
//! routing error.

use std::collections::BTreeMap;

use raftstore::store::{RegionWrite, RequestKind};
use types::{ApiMode, Bytes, Cf, KeyMode, KeyRange, Modify, RegionError};

use super::{
    Proposal, Storage,
    proposal::{FromCommandResult, Slot},
};
use crate::{Error, KvPair, RawChange, Result, Swapped, entry, raw::Routed};

impl Storage {
    /// Waits until every region has applied the entries that were in its log at startup. From then
    /// on, [`View::local_get`](super::View::local_get) sees all acknowledged writes.
    ///
    /// # Errors
    ///
    /// Returns [`RegionError::Invalid`] if this store does not hold the only replica of every key,
    /// and [`Error::KeyModeConflict`] if a v1 cluster holds transactional data.
    pub async fn local_barrier(&self) -> Result<()> {
        if let Err(error) = self.request_store::<()>(RequestKind::Barrier).await {
            // If replaying the log has stopped the store, report the cause.
            return Err(self.stopped().map_or(error, Error::from));
        }

        // A crash can lose the store's copy of the key mode. A cluster with data has already pinned
        // its mode, so the request to pin it only fetches it.
        if self.ident().api == ApiMode::V1 && (self.key_mode().is_some() || self.has_data()?) {
            self.inner().pin_key_mode(KeyMode::Raw).await?;
        }
        Ok(())
    }

    /// Atomically deletes `ranges` of user keys, and then applies `changes`, in any regions.
    ///
    /// # Errors
    ///
    /// Returns the same errors as a raw write, except for routing errors. An empty range is
    /// an error too.
    pub async fn local_write(
        &self,
        ranges: &[KeyRange],
        changes: BTreeMap<Bytes, RawChange>,
    ) -> Result<()> {
        let inner = self.inner();
        let stored_range =
            |range: &KeyRange| inner.checks().deleted_range(&range.start, &range.end);
        let ranges = ranges.iter().map(stored_range).collect::<Result<Vec<_>>>()?;

        let now_ms = self.inner().now_ms();
        let mut stored = Vec::with_capacity(changes.len());
        for (key, change) in changes {
            if let RawChange::Put { ttl_s, .. } = change {
                inner.note_ttls(&[ttl_s], now_ms);
            }
            stored.push(inner.checks().stored_change(key, change, now_ms)?);
        }

        self.write_atomically(|| inner.checks().route_write(&ranges, &stored)).await
    }

    /// Writes the pairs that [`View::local_export`](super::View::local_export) has returned for
    /// `cf`, on a store with the same API mode.
    ///
    /// # Errors
    ///
    /// Returns an error if the disk is full or the store has stopped.
    pub async fn local_import(&self, cf: Cf, pairs: Vec<KvPair>) -> Result<()> {
        let put = |KvPair { key, value }| Modify::Put { cf, key, value };
        let puts: Vec<Modify> = pairs.into_iter().map(put).collect();
        self.write_atomically(|| self.inner().checks().route_write(&[], &puts)).await
    }

    /// Like [`Storage::raw_compare_and_swap`], without a TTL.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`Storage::local_write`].
    pub async fn local_compare_and_swap(
        &self,
        key: Bytes,
        expected: Option<Bytes>,
        new: Option<Bytes>,
    ) -> Result<Swapped> {
        let checks = self.inner().checks();
        let now_ms = self.inner().now_ms();
        let swap = checks.stored_swap(Cf::Default, key, (expected, new), 0, now_ms)?;
        self.inner().check_readable(&swap)?;
        self.write_atomically(|| {
            let region = checks.regions.at(&swap.key)?;
            Some(vec![Routed::new(region, swap.clone().into(), false)])
        })
        .await
    }

    /// Proposes the commands that `route` returns, and routes them again if a region has changed.
    /// Each retry follows a response from the store, which publishes its regions in the same loop
    /// iteration.
    async fn write_atomically<T: FromCommandResult>(
        &self,
        route: impl Fn() -> Option<Vec<Routed>>,
    ) -> Result<T> {
        let _key_mode = self.inner().pin_key_mode(KeyMode::Raw).await?;

        loop {
            let Some(commands) = route() else {
                self.local_barrier().await?;
                continue;
            };

            match self.request_store(self.atomic_write(commands)).await {
                // A split or merge has changed the regions, so route the commands again.
                Err(Error::Region(
                    RegionError::EpochNotMatch { .. } | RegionError::RegionNotFound { .. },
                )) => {}
                result => return result,
            }
        }
    }

    /// Encodes commands, which must be ordered by region, as one request.
    fn atomic_write(&self, commands: Vec<Routed>) -> RequestKind {
        let is_urgent = commands.iter().all(|routed| routed.is_urgent);
        let mut parts: Vec<RegionWrite> = Vec::new();
        for routed in commands {
            self.inner().checks().count_raw_write(&routed);
            self.inner().replicated().count_command();

            let region_id = routed.region.id;
            let version = routed.region.epoch.version;
            let command = entry::encode(&routed.command);
            match parts.last_mut() {
                Some(last) if (last.region_id, last.version) == (region_id, version) => {
                    last.commands.push(command);
                }
                _ => parts.push(RegionWrite { region_id, version, commands: vec![command] }),
            }
        }
        RequestKind::AtomicWrite { parts, is_urgent }
    }

    pub(super) fn has_data(&self) -> Result<bool> {
        let snapshot = self.view()?.into_snapshot();
        for cf in Cf::ALL {
            let iter = snapshot.iter(cf.into(), &KeyRange::all());
            match iter.and_then(|mut iter| iter.seek_to_first()) {
                Ok(false) => {}
                Err(error) if !error.is_corrupt_data() => return Err(error.into()),
                Ok(true) | Err(_) => return Ok(true),
            }
        }
        Ok(false)
    }

    /// Submits a request that addresses the whole store.
    fn request_store<T>(&self, kind: RequestKind) -> Proposal<T> {
        let replicated = self.inner().replicated();
        if let Some(stopped) = replicated.stopped() {
            return Proposal::rejected(stopped.into());
        }
        let (slot, ticket) = Slot::new();
        replicated.handle.0.request(Default::default(), Default::default(), kind, ticket);
        Proposal::proposed(slot)
    }
}

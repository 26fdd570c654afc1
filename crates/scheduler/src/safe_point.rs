//! The GC safe point and service safe points.
//!
//! Stores act on the *GC safe point*: they may delete MVCC versions that are not visible at or
//! after it. The GC safe point never decreases.
//!
//! A *service safe point* keeps GC from advancing past a timestamp. A service such as a backup or
//! changefeed registers a service safe point and renews it before its TTL expires. The GC worker
//! fetches the minimum service safe point before advancing the GC safe point. The GC worker's own
//! entry, `gc_worker`, always exists, starts at 0 and never expires.
//!
//! A request to set a service safe point below the current minimum is ignored, because the versions
//! that it would protect may already have been deleted.

use std::{collections::BTreeMap, time::Duration};

use types::{Bytes, TimeStamp};

use crate::{BarrierScope, KeyspaceGc, last_backup::LAST_BACKUP};

/// The service ID of the GC worker, the client that advances the GC safe point.
pub(crate) const GC_WORKER: &[u8] = b"gc_worker";

/// The expiry time of entries that never expire. This is the largest value that the wire format can
/// represent.
pub(crate) const NEVER: u64 = i64::MAX.cast_unsigned();

/// A service safe point, as returned to clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceSafePoint {
    /// The service ID.
    pub service: Bytes,
    /// The timestamp that GC must not advance past.
    pub safe_point: TimeStamp,
    /// The remaining TTL in seconds.
    pub ttl_seconds: i64,
}

/// The GC safe point and all service safe points.
#[derive(Clone, Debug)]
pub(crate) struct SafePoints {
    pub(crate) gc: TimeStamp,
    pub(crate) services: BTreeMap<Bytes, ServiceEntry>,
    /// The safe points of the keyspaces that have their own, by keyspace ID.
    pub(crate) keyspaces: BTreeMap<u32, KeyspaceGc>,
    /// The reference point for TTL expiry: a monotonic time and the corresponding Unix time in
    /// milliseconds. Set on first use after startup.
    pub(crate) ttl_origin: Option<(Duration, u64)>,
    /// How often each txn safe point has advanced since its GC safe point last did. `None` stands
    /// for the cluster. Every member counts this from the log, and a checkpoint omits it.
    pub(crate) unfinished_rounds: BTreeMap<Option<u32>, u64>,
}

/// A stored service safe point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ServiceEntry {
    pub(crate) safe_point: TimeStamp,
    /// The last Unix second in which the entry is valid.
    pub(crate) expires_at: u64,
}

impl Default for SafePoints {
    fn default() -> SafePoints {
        let gc_worker = ServiceEntry { safe_point: TimeStamp::ZERO, expires_at: NEVER };
        SafePoints {
            gc: TimeStamp::ZERO,
            services: BTreeMap::from([(Bytes::from_static(GC_WORKER), gc_worker)]),
            keyspaces: BTreeMap::new(),
            ttl_origin: None,
            unfinished_rounds: BTreeMap::new(),
        }
    }
}

impl SafePoints {
    /// Sets the cluster's GC safe point, which finishes a GC round.
    pub(crate) fn set_gc(&mut self, safe_point: TimeStamp) {
        self.gc = safe_point;
        self.unfinished_rounds.remove(&None);
    }

    /// Sets a service safe point. Raising that of the GC worker starts a GC round.
    pub(crate) fn set_service(&mut self, service: &Bytes, entry: ServiceEntry) {
        let old = self.services.insert(service.clone(), entry);
        let has_advanced = old.is_some_and(|old| entry.safe_point > old.safe_point.max(self.gc));
        if service == GC_WORKER && has_advanced {
            *self.unfinished_rounds.entry(None).or_default() += 1;
        }
    }

    /// Sets the safe points of a keyspace, and returns the previous ones.
    pub(crate) fn set_keyspace(&mut self, id: u32, state: KeyspaceGc) -> KeyspaceGc {
        let old = self.keyspaces.insert(id, state).unwrap_or_default();
        if state.gc > old.gc {
            self.unfinished_rounds.remove(&Some(id));
        } else if state.txn > old.txn {
            *self.unfinished_rounds.entry(Some(id)).or_default() += 1;
        }
        old
    }

    /// Returns the lowest safe point that `service` can still protect, with the entry that sets
    /// this limit.
    pub(crate) fn lowest_for(&self, service: &[u8], now_seconds: u64) -> ServiceSafePoint {
        let service_id = Bytes::from_static(GC_WORKER);
        let ttl_seconds = i64::MAX;
        let txn_entry =
            |safe_point| ServiceSafePoint { service: service_id, safe_point, ttl_seconds };
        let lowest = self.lowest(now_seconds);
        match self.scope_of(service) {
            BarrierScope::Keyspace(id) => txn_entry(self.keyspaces[&id].txn),
            // A client's barrier is useful even if another client's keyspace is already past it.
            BarrierScope::Global if !ServiceSafePoint::is_internal(service) => {
                let highest = self.keyspaces.values().map(|own| own.txn).max();
                highest.filter(|txn| lowest.safe_point < *txn).map_or(lowest, txn_entry)
            }
            BarrierScope::Global | BarrierScope::Cluster => lowest,
        }
    }

    /// Returns the cluster's minimum unexpired service safe point. Ties are broken by service ID.
    fn lowest(&self, now_seconds: u64) -> ServiceSafePoint {
        self.unexpired(now_seconds)
            .filter(|entry| self.scope_of(&entry.service).includes(None))
            .min_by_key(|entry| entry.safe_point)
            .expect("the gc_worker service safe point should always exist")
    }

    /// Returns the txn safe point. It is never below the GC safe point, because versions older than
    /// the GC safe point may have been deleted.
    pub(crate) fn txn(&self, now_seconds: u64) -> TimeStamp {
        self.lowest(now_seconds).safe_point.max(self.gc)
    }

    /// Returns the barriers of all scopes, i.e. the unexpired entries except `gc_worker`.
    pub(crate) fn barriers(&self, now_seconds: u64) -> impl Iterator<Item = ServiceSafePoint> {
        self.unexpired(now_seconds).filter(|entry| entry.service != GC_WORKER)
    }

    /// Returns the unexpired service safe points, ordered by service ID. `gc_worker` is never
    /// reported below the GC safe point, because older clients advance the GC safe point without
    /// updating `gc_worker`.
    fn unexpired(&self, now_seconds: u64) -> impl Iterator<Item = ServiceSafePoint> {
        let unexpired = self.entries().filter(move |(_, entry)| now_seconds <= entry.expires_at);
        unexpired.map(move |(service, entry)| ServiceSafePoint {
            service: service.clone(),
            safe_point: if service == GC_WORKER {
                entry.safe_point.max(self.gc)
            } else {
                entry.safe_point
            },
            ttl_seconds: i64::try_from(entry.expires_at - now_seconds).unwrap_or(i64::MAX),
        })
    }

    /// Returns all entries except `LAST_BACKUP`, which holds the time of the last backup.
    fn entries(&self) -> impl Iterator<Item = (&Bytes, &ServiceEntry)> {
        self.services.iter().filter(|(service, _)| *service != LAST_BACKUP)
    }

    /// Returns the IDs of the services whose safe points have expired.
    pub(crate) fn expired(&self, now_seconds: u64) -> Vec<Bytes> {
        let expired = self.entries().filter(|(_, entry)| entry.expires_at < now_seconds);
        expired.map(|(service, _)| service.clone()).collect()
    }
}

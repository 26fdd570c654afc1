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

use types::{Bytes, TimeStamp, barrier::BarrierName, limits::SERVICE_SAFE_POINTS_MAX};

use crate::{BarrierScope, KeyspaceGc, Record};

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

/// The GC safe point and all service safe points. Only log records change them. A setter returns
/// an error for a record that a correct scheduler would not have written.
#[derive(Clone, Debug)]
pub(crate) struct SafePoints {
    gc: TimeStamp,
    services: BTreeMap<Bytes, ServiceEntry>,
    /// The safe points of the keyspaces that have their own, by keyspace ID.
    keyspaces: BTreeMap<u32, KeyspaceGc>,
    /// The reference point for TTL expiry: a monotonic time and the corresponding Unix time in
    /// milliseconds. Set on first use after startup.
    ttl_origin: Option<(Duration, u64)>,
    /// How often each txn safe point has advanced since its GC safe point last did. `None` stands
    /// for the cluster. Every member counts this from the log, and a checkpoint omits it.
    unfinished_rounds: BTreeMap<Option<u32>, u64>,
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
            services: BTreeMap::from([(BarrierName::GcWorker.to_bytes(), gc_worker)]),
            keyspaces: BTreeMap::new(),
            ttl_origin: None,
            unfinished_rounds: BTreeMap::new(),
        }
    }
}

impl ServiceSafePoint {
    /// Returns the parsed service ID.
    pub fn name(&self) -> BarrierName<'_> {
        BarrierName::parse(&self.service)
    }

    /// Returns true if this barrier protects the open transactions of a tinykv client.
    pub fn is_client_barrier(&self) -> bool {
        matches!(self.name(), BarrierName::Client(_))
    }
}

impl SafePoints {
    /// Sets the cluster's GC safe point, which finishes a GC round.
    pub(super) fn set_gc(&mut self, safe_point: TimeStamp) -> Result<(), String> {
        if safe_point <= self.gc {
            return Err("GC safe point did not advance".into());
        }
        self.gc = safe_point;
        self.unfinished_rounds.remove(&None);
        Ok(())
    }

    /// Sets a service safe point. Raising that of the GC worker starts a GC round.
    pub(super) fn set_service(&mut self, service: &Bytes, entry: ServiceEntry) {
        let old = self.services.insert(service.clone(), entry);
        let has_advanced = old.is_some_and(|old| entry.safe_point > old.safe_point.max(self.gc));
        if BarrierName::parse(service) == BarrierName::GcWorker && has_advanced {
            *self.unfinished_rounds.entry(None).or_default() += 1;
        }
    }

    /// Removes a service safe point other than that of the GC worker.
    pub(super) fn remove_service(&mut self, service: &[u8]) -> Result<(), String> {
        if BarrierName::parse(service) == BarrierName::GcWorker {
            return Err("the service safe point of gc_worker was removed".into());
        }
        self.services.remove(service);
        Ok(())
    }

    /// Sets the safe points of a keyspace. Neither may decrease.
    pub(super) fn set_keyspace(&mut self, id: u32, state: KeyspaceGc) -> Result<(), String> {
        let old = self.keyspaces.get(&id).copied().unwrap_or_default();
        if state.txn < old.txn.max(state.gc) || state.gc < old.gc {
            return Err(format!("the safe points of keyspace {id} are out of order"));
        }

        self.keyspaces.insert(id, state);
        if state.gc > old.gc {
            self.unfinished_rounds.remove(&Some(id));
        } else if state.txn > old.txn {
            *self.unfinished_rounds.entry(Some(id)).or_default() += 1;
        }
        Ok(())
    }

    /// Returns the records that reproduce the safe points.
    pub(crate) fn snapshot(&self) -> Vec<Record> {
        let mut records = Vec::new();
        for (&id, &state) in &self.keyspaces {
            records.push(Record::KeyspaceGc { id, state });
        }
        if self.gc > TimeStamp::ZERO {
            records.push(Record::GcSafePoint(self.gc));
        }
        for (service, &ServiceEntry { safe_point, expires_at }) in &self.services {
            let service = service.clone();
            records.push(Record::ServiceSafePointPut { service, safe_point, expires_at });
        }
        records
    }

    /// Returns the cluster's GC safe point.
    pub(crate) fn gc(&self) -> TimeStamp {
        self.gc
    }

    /// Returns the stored entry of a service, even if it has expired.
    pub(crate) fn service(&self, service: &[u8]) -> Option<ServiceEntry> {
        self.services.get(service).copied()
    }

    /// Returns whether the limit of service safe points is reached.
    pub(crate) fn is_full(&self) -> bool {
        self.services.len() >= SERVICE_SAFE_POINTS_MAX
    }

    /// Returns the number of client barriers.
    pub(crate) fn client_barrier_count(&self) -> usize {
        let names = self.services.keys().map(|service| BarrierName::parse(service));
        names.filter(|name| matches!(name, BarrierName::Client(_))).count()
    }

    /// Returns the barrier ID and the last checkpoint of each continuous backup, running or not.
    pub(crate) fn backup_checkpoints(&self) -> impl Iterator<Item = (&Bytes, TimeStamp)> {
        let entries = self.services.iter().map(|(id, entry)| (id, entry.safe_point));
        entries.filter(|(id, _)| matches!(BarrierName::parse(id), BarrierName::ContinuousBackup(_)))
    }

    /// Returns the safe points of the keyspaces that have their own, by keyspace ID.
    pub(crate) fn keyspaces(&self) -> &BTreeMap<u32, KeyspaceGc> {
        &self.keyspaces
    }

    /// Returns `keyspace` if it has its own safe points.
    pub(crate) fn own(&self, keyspace: Option<u32>) -> Option<u32> {
        keyspace.filter(|id| self.keyspaces.contains_key(id))
    }

    /// Returns the scope of the barrier with the ID `service`.
    pub(crate) fn scope_of(&self, service: &[u8]) -> BarrierScope {
        match BarrierName::parse(service) {
            BarrierName::Keyspace { id, .. } if self.keyspaces.contains_key(&id) => {
                BarrierScope::Keyspace(id)
            }
            name if name.is_global() => BarrierScope::Global,
            _ => BarrierScope::Cluster,
        }
    }

    /// Returns how often a txn safe point has advanced since its GC safe point last did.
    pub(crate) fn unfinished_rounds(&self, keyspace: Option<u32>) -> u64 {
        self.unfinished_rounds.get(&keyspace).copied().unwrap_or(0)
    }

    /// Returns the time of the TTL clock in Unix seconds. The first call starts the clock at
    /// `start_ms`, and it then follows the monotonic time `now`.
    pub(super) fn clock_seconds(&mut self, now: Duration, start_ms: u64) -> u64 {
        let (since, origin_ms) = *self.ttl_origin.get_or_insert((now, start_ms));
        let elapsed_ms = now.saturating_sub(since).as_millis();
        origin_ms.saturating_add(u64::try_from(elapsed_ms).unwrap_or(u64::MAX)) / 1000
    }

    /// Makes the next call of `clock_seconds` start the TTL clock again.
    pub(super) fn reset_clock(&mut self) {
        self.ttl_origin = None;
    }

    /// Returns the lowest safe point that `service` can still protect, with the entry that sets
    /// this limit.
    pub(crate) fn lowest_for(&self, service: &[u8], now_seconds: u64) -> ServiceSafePoint {
        let service_id = BarrierName::GcWorker.to_bytes();
        let ttl_seconds = i64::MAX;
        let txn_entry =
            |safe_point| ServiceSafePoint { service: service_id, safe_point, ttl_seconds };
        let lowest = self.lowest(now_seconds);
        match self.scope_of(service) {
            BarrierScope::Keyspace(id) => txn_entry(self.keyspaces[&id].txn),
            // A client's barrier is useful even if another client's keyspace is already past it.
            BarrierScope::Global if !BarrierName::parse(service).is_internal() => {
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
        self.unexpired(now_seconds).filter(|entry| entry.name() != BarrierName::GcWorker)
    }

    /// Returns the unexpired service safe points, ordered by service ID. `gc_worker` is never
    /// reported below the GC safe point, because older clients advance the GC safe point without
    /// updating `gc_worker`.
    fn unexpired(&self, now_seconds: u64) -> impl Iterator<Item = ServiceSafePoint> {
        let unexpired = self.entries().filter(move |(_, entry)| now_seconds <= entry.expires_at);
        unexpired.map(move |(service, entry)| ServiceSafePoint {
            service: service.clone(),
            safe_point: if BarrierName::parse(service) == BarrierName::GcWorker {
                entry.safe_point.max(self.gc)
            } else {
                entry.safe_point
            },
            ttl_seconds: i64::try_from(entry.expires_at - now_seconds).unwrap_or(i64::MAX),
        })
    }

    /// Returns all entries except the one that holds the time of the last backup.
    fn entries(&self) -> impl Iterator<Item = (&Bytes, &ServiceEntry)> {
        self.services
            .iter()
            .filter(|(service, _)| BarrierName::parse(service) != BarrierName::LastBackup)
    }

    /// Returns the records that retire the expired service safe points.
    pub(crate) fn expiry_records(&self, now_seconds: u64) -> Vec<Record> {
        let mut records = Vec::new();
        for (service, entry) in self.entries().filter(|(_, entry)| entry.expires_at < now_seconds) {
            let service = service.clone();
            if !matches!(BarrierName::parse(&service), BarrierName::ContinuousBackup(_)) {
                records.push(Record::ServiceSafePointRemoved { service });
            } else if entry.expires_at > 0 {
                // Keep the backup's last checkpoint for the alert.
                let safe_point = entry.safe_point;
                records.push(Record::ServiceSafePointPut { service, safe_point, expires_at: 0 });
            }
        }
        records
    }
}

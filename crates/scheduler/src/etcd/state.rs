//! The replicated keys, leases and history. Only [`Etcd::apply`] changes them.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque, vec_deque},
    ops::Bound,
    sync::Arc,
};

use types::Bytes;

use super::{
    Change, LeaseId, Mutation, Rejection, Revision, Tenant,
    lease::Deadlines,
    limits::{
        HISTORY_BYTES_MAX, HISTORY_EVENTS_MAX, OVERHEAD_BYTES, REVISION_MAX, TTL_SECONDS_MAX,
    },
};

/// A key with its value and metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyValue {
    /// The key.
    pub key: Bytes,
    /// The value.
    pub value: Bytes,
    /// The revision that created the key.
    pub create_revision: Revision,
    /// The revision that last changed the key.
    pub mod_revision: Revision,
    /// The number of puts since the key was created, or 0 in the event of a deletion.
    pub version: i64,
    /// The lease that the key is attached to.
    pub lease: LeaseId,
}

/// A put or deletion of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// The new pair. For a deletion, only the key and the modification revision are set.
    pub kv: Arc<KeyValue>,
    /// The pair before the event, if the key existed.
    pub prev_kv: Option<Arc<KeyValue>>,
}

#[derive(Debug)]
pub(super) struct Lease {
    pub(super) ttl_seconds: i64,
    owner: Option<String>,
    pub(super) keys: BTreeSet<Bytes>,
}

/// The keys and leases.
#[derive(Debug)]
pub struct Etcd {
    pub(super) revision: Revision,
    /// The oldest revision that can be read or watched. It is -1 before the first compaction.
    pub(super) compacted: Revision,
    pub(super) keys: BTreeMap<Bytes, Arc<KeyValue>>,
    pub(super) data_bytes: usize,
    pub(super) leases: BTreeMap<LeaseId, Lease>,
    /// All events from revision `compacted` on, oldest first.
    history: VecDeque<Event>,
    history_bytes: usize,
    /// The leader's lease deadlines. They are not replicated.
    pub(super) deadlines: Deadlines,
    /// Whether the leader has found that clients may have seen revisions beyond its log.
    is_stale: bool,
}

impl KeyValue {
    /// Returns the size that the pair counts for in the limits.
    pub fn bytes(&self) -> usize {
        self.key.len() + self.value.len() + OVERHEAD_BYTES
    }

    /// Returns the pair that a put at `revision` leaves in place of `prev`.
    pub(super) fn after_put(
        prev: Option<&Arc<KeyValue>>,
        revision: Revision,
        key: &Bytes,
        value: &Bytes,
        lease: LeaseId,
    ) -> KeyValue {
        KeyValue {
            key: key.clone(),
            value: value.clone(),
            create_revision: prev.map_or(revision, |prev| prev.create_revision),
            mod_revision: revision,
            version: prev.map_or(1, |prev| prev.version.saturating_add(1)),
            lease,
        }
    }
}

impl Event {
    /// Returns whether the event is a deletion.
    pub fn is_delete(&self) -> bool {
        self.kv.version == 0
    }

    /// Returns the revision of the event.
    pub fn revision(&self) -> Revision {
        self.kv.mod_revision
    }

    /// Returns the size that the event counts for in the limits.
    pub fn bytes(&self) -> usize {
        self.kv.bytes() + self.prev_kv.as_ref().map_or(0, |kv| kv.bytes())
    }
}

impl Lease {
    pub(super) fn is_visible_to(&self, tenant: Tenant<'_>) -> bool {
        tenant.is_none() || tenant == self.owner.as_deref()
    }
}

impl Default for Etcd {
    fn default() -> Etcd {
        Etcd {
            revision: 1,
            compacted: -1,
            keys: BTreeMap::new(),
            data_bytes: 0,
            leases: BTreeMap::new(),
            history: VecDeque::new(),
            history_bytes: 0,
            deadlines: Deadlines::default(),
            is_stale: false,
        }
    }
}

impl Etcd {
    /// Returns the current revision.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the size that the keys and values count for in the limits.
    pub fn data_bytes(&self) -> usize {
        self.data_bytes
    }

    /// Checks that the history can be compacted to `revision`.
    ///
    /// # Errors
    /// Returns `Compacted` or `FutureRevision` if the revision is outside the history.
    pub fn check_compact(&self, revision: Revision) -> Result<(), Rejection> {
        if revision <= self.compacted {
            return Err(Rejection::Compacted);
        }
        if revision > self.revision {
            return Err(Rejection::FutureRevision);
        }
        Ok(())
    }

    /// Applies a record.
    ///
    /// # Errors
    /// Returns a description of the problem if a correct leader would not have written the record.
    pub fn apply(&mut self, change: &Change) -> Result<(), String> {
        let current = self.revision;
        match *change {
            Change::Write { revision, ref mutations } if revision == current + 1 => {
                self.revision = revision;
                for mutation in mutations {
                    self.mutate(mutation)?;
                }
            }
            Change::Grant { id, ttl_seconds, ref owner } => {
                let is_valid = id != 0 && (1..=TTL_SECONDS_MAX).contains(&ttl_seconds);
                let lease = Lease { ttl_seconds, owner: owner.clone(), keys: BTreeSet::new() };
                if !is_valid || self.leases.insert(id, lease).is_some() {
                    return Err(format!("etcd lease {id} is invalid or was granted twice"));
                }
            }
            Change::Revoke { id } => {
                let lease = self.leases.remove(&id).ok_or_else(|| unknown_lease(id))?;
                self.deadlines.remove(id);
                self.revision += Revision::from(!lease.keys.is_empty());
                for key in &lease.keys {
                    self.delete(key);
                }
            }

            Change::Compact { revision } if self.compacted < revision && revision <= current => {
                self.compact(revision);
            }
            Change::Skip { revision } if (current..=REVISION_MAX).contains(&revision) => {
                self.revision = revision;
                self.compact(revision);
            }

            Change::RestoreCompacted { revision } if revision <= current => {
                self.compacted = revision;
            }
            Change::RestoreKey(ref kv) if kv.mod_revision <= current => {
                if self.insert(kv)?.is_some() {
                    return Err("an etcd key was restored twice".into());
                }
            }
            Change::RestoreEvent(ref event)
                if (self.history.back().map_or(self.compacted, Event::revision)..=current)
                    .contains(&event.revision()) =>
            {
                self.push(event.clone());
            }

            _ => return Err(format!("an etcd record is out of order at revision {current}")),
        }
        Ok(())
    }

    /// Returns the records that reproduce this state. There are none if the API was never used.
    pub fn snapshot(&self) -> Vec<Change> {
        let mut changes = Vec::new();
        if (self.revision, self.compacted) != (1, -1) {
            changes.push(Change::Skip { revision: self.revision });
            changes.push(Change::RestoreCompacted { revision: self.compacted });
        }

        changes.extend(self.leases.iter().map(|(&id, lease)| Change::Grant {
            id,
            ttl_seconds: lease.ttl_seconds,
            owner: lease.owner.clone(),
        }));
        changes.extend(self.keys.values().cloned().map(Change::RestoreKey));
        changes.extend(self.history.iter().cloned().map(Change::RestoreEvent));
        changes
    }

    /// Gives every lease its full TTL again, because renewals are not replicated.
    pub fn become_leader(&mut self) {
        self.deadlines = Deadlines::default();
    }

    /// Notes that the log was restored from an old copy or rebuilt. The leader then skips the
    /// revisions that may have been lost.
    pub fn mark_stale(&mut self) {
        self.is_stale = true;
    }

    /// Returns the change that skips the lost revisions, once after each
    /// [`mark_stale`](Etcd::mark_stale). The caller must commit it.
    pub fn take_skip(&mut self, wall_ms: u64) -> Option<Change> {
        if !std::mem::take(&mut self.is_stale) {
            return None;
        }

        // The lost revisions are unknown. The time in microseconds is above all of them, even
        // if the same copy was restored before, because writes are slower than the clock.
        // TSO time would not do, because each recovery moves it ahead by a different margin.
        let micros = wall_ms.saturating_mul(1000);
        let micros = Revision::try_from(micros).unwrap_or(Revision::MAX);
        let revision = micros.min(REVISION_MAX / 2).max(self.revision + 1);
        Some(Change::Skip { revision })
    }

    /// Returns the keys that start with `prefix`, with their values.
    pub fn with_prefix<'a>(
        &'a self,
        prefix: &'a [u8],
    ) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
        let from = self.keys.range::<[u8], _>((Bound::Included(prefix), Bound::Unbounded));
        let pairs = from.map(|(key, kv)| (&key[..], &kv.value[..]));
        pairs.take_while(move |(key, _)| key.starts_with(prefix))
    }

    pub(super) fn lease(&self, id: LeaseId, tenant: Tenant<'_>) -> Result<&Lease, Rejection> {
        let lease = self.leases.get(&id).filter(|lease| lease.is_visible_to(tenant));
        lease.ok_or(Rejection::LeaseNotFound)
    }

    /// Returns the retained events from revision `first` on.
    pub(super) fn events_from(&self, first: Revision) -> vec_deque::Iter<'_, Event> {
        self.history.range(self.history.partition_point(|event| event.revision() < first)..)
    }

    /// Returns the revision to compact to, if the history exceeds a limit. The compaction frees an
    /// eighth more than necessary, so that few writes need a second record.
    pub fn compaction_due(&self) -> Option<Revision> {
        let mut events = self.history.len();
        let mut bytes = self.history_bytes;
        if events <= HISTORY_EVENTS_MAX && bytes <= HISTORY_BYTES_MAX {
            return None;
        }

        let dropped = self.history.iter().take_while(|event| {
            let is_over = events > HISTORY_EVENTS_MAX / 8 * 7 || bytes > HISTORY_BYTES_MAX / 8 * 7;
            events -= 1;
            bytes -= event.bytes();
            is_over
        });
        let revision = (dropped.last()?.revision() + 1).min(self.revision);
        (self.compacted < revision).then_some(revision)
    }

    fn mutate(&mut self, mutation: &Mutation) -> Result<(), String> {
        match mutation {
            Mutation::Put { key, value, lease } => {
                let prev = self.keys.get(key);
                let value = value.as_ref().or(prev.map(|prev| &prev.value));
                let value = value.ok_or("a put keeps the value of a missing etcd key")?;
                let kv = Arc::new(KeyValue::after_put(prev, self.revision, key, value, *lease));
                let prev_kv = self.insert(&kv)?;
                self.push(Event { kv, prev_kv });
            }
            Mutation::Delete(keys) => {
                let found = self.keys.range::<[u8], _>(keys.bounds()).map(|(key, _)| key.clone());
                for key in &found.collect::<Vec<_>>() {
                    self.delete(key);
                }
            }
        }
        Ok(())
    }

    /// Stores a pair and attaches it to its lease. Returns the pair that it replaces.
    fn insert(&mut self, kv: &Arc<KeyValue>) -> Result<Option<Arc<KeyValue>>, String> {
        let prev = self.remove(&kv.key);
        if kv.lease != 0 {
            let lease = self.leases.get_mut(&kv.lease).ok_or_else(|| unknown_lease(kv.lease))?;
            lease.keys.insert(kv.key.clone());
        }
        self.data_bytes += kv.bytes();
        self.keys.insert(kv.key.clone(), Arc::clone(kv));
        Ok(prev)
    }

    fn remove(&mut self, key: &Bytes) -> Option<Arc<KeyValue>> {
        let kv = self.keys.remove(key)?;
        self.data_bytes -= kv.bytes();
        if let Some(lease) = self.leases.get_mut(&kv.lease) {
            lease.keys.remove(key);
        }
        Some(kv)
    }

    fn delete(&mut self, key: &Bytes) {
        let prev_kv = self.remove(key);
        let kv = KeyValue { key: key.clone(), mod_revision: self.revision, ..KeyValue::default() };
        self.push(Event { kv: Arc::new(kv), prev_kv });
    }

    fn push(&mut self, event: Event) {
        self.history_bytes += event.bytes();
        self.history.push_back(event);
    }

    fn compact(&mut self, revision: Revision) {
        self.compacted = revision;
        while let Some(event) = self.history.pop_front_if(|event| event.revision() < revision) {
            self.history_bytes -= event.bytes();
        }
    }
}

fn unknown_lease(id: LeaseId) -> String {
    format!("etcd lease {id} does not exist")
}

//! Keyspace-level GC. A keyspace with `gc_management_type = keyspace_level` has its own txn safe
//! point and GC safe point, which only its own collector advances.
//!
//! All barriers are stored in one table, and a barrier's ID determines what it holds back
//! ([`BarrierScope`]). Keyspace barriers therefore share the expiry, the limit and the ownership
//! rules of the cluster's barriers.
//!
//! A keyspace never loses its safe points. They can even exist without the keyspace's metadata,
//! if the scheduler was rebuilt and has recovered them from the stores.

use types::{
    TimeStamp,
    barrier::BarrierName,
    safe_points::{KEYSPACES_MAX, KeyspaceSafePoints, SafePoints},
};

use super::{
    Blockers, Gc, GcState, SafePointAdvance, check_barrier_id, check_gc_target, check_txn_target,
};
use crate::{Error, Keyspace, Record, Result};

/// The safe points of one keyspace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyspaceGc {
    /// The cluster's GC safe point when the keyspace was created. Stores may have collected keys
    /// with the keyspace's prefix up to this timestamp. Clients do not see it.
    pub inherited: TimeStamp,
    /// The txn safe point.
    pub txn: TimeStamp,
    /// The GC safe point, which is at most `txn`.
    pub gc: TimeStamp,
}

/// The safe points that a barrier holds back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BarrierScope {
    /// The cluster's safe points.
    Cluster,
    /// The safe points of one keyspace that has its own.
    Keyspace(u32),
    /// All safe points. Backups and tinykv's clients may read from any keyspace, so their barriers
    /// have this scope.
    Global,
}

impl BarrierScope {
    /// Returns whether the scope includes `keyspace`, where `None` stands for the cluster.
    pub fn includes(self, keyspace: Option<u32>) -> bool {
        match self {
            BarrierScope::Cluster => keyspace.is_none(),
            BarrierScope::Keyspace(id) => keyspace == Some(id),
            BarrierScope::Global => true,
        }
    }
}

impl Gc {
    /// Returns the ID under which the barrier `name` of `keyspace` is stored.
    pub(crate) fn barrier_id(&self, keyspace: Option<u32>, name: &str) -> Result<String> {
        check_barrier_id(name.as_bytes())?;
        let value = match self.safe_points.own(keyspace) {
            Some(_) if name.is_empty() => return Err(Error::invalid("GC barrier id is empty")),
            Some(id) => BarrierName::Keyspace { id, name: name.as_bytes() }.to_string(),
            None => name.to_owned(),
        };
        Ok(value)
    }

    /// Returns the GC state that applies to `keyspace`: its own, or else the cluster's.
    pub(crate) fn state_of(&self, now_seconds: u64, keyspace: Option<u32>) -> GcState {
        let mut state = self.state(now_seconds);
        state.keyspace = self.safe_points.own(keyspace);
        if let Some(id) = state.keyspace {
            let own = self.safe_points.keyspaces()[&id];
            state.txn_safe_point = own.txn;
            state.gc_safe_point = own.gc;
        }
        let keyspace = state.keyspace;
        state
            .barriers
            .retain(|barrier| self.safe_points.scope_of(&barrier.service).includes(keyspace));
        state
    }

    /// Returns the cluster's GC state, followed by those of the keyspaces that have their own.
    pub(crate) fn all_states(&self, now_seconds: u64) -> Vec<GcState> {
        let mut cluster = self.state(now_seconds);
        let barriers = std::mem::take(&mut cluster.barriers);
        let keyspaces = self.safe_points.keyspaces().iter().map(|(&id, own)| GcState {
            keyspace: Some(id),
            txn_safe_point: own.txn,
            gc_safe_point: own.gc,
            barriers: Vec::new(),
        });
        let mut states: Vec<GcState> = [cluster].into_iter().chain(keyspaces).collect();

        for barrier in barriers {
            let at = match self.safe_points.scope_of(&barrier.service) {
                BarrierScope::Keyspace(id) => states.partition_point(|s| s.keyspace < Some(id)),
                BarrierScope::Cluster | BarrierScope::Global => 0,
            };
            states[at].barriers.push(barrier);
        }
        states
    }

    /// Checks that a keyspace has a txn safe point which may advance to `target`.
    pub(crate) fn check_keyspace_txn_target(&self, id: u32, target: TimeStamp) -> Result<()> {
        check_txn_target(self.own_gc(id)?.txn, target)
    }

    /// Evaluates a call of [`crate::Scheduler::advance_keyspace_txn_safe_point`].
    pub(crate) fn advance_keyspace_txn_safe_point(
        &self,
        blockers: Blockers<'_>,
        id: u32,
        target: TimeStamp,
    ) -> Result<(SafePointAdvance, Option<Record>)> {
        let old = self.own_gc(id)?;
        assert!(target >= old.txn, "the caller must check the target");
        let blocker = self.find_blocker(blockers, Some(id), target);
        let txn = blocker.as_ref().map_or(target, |blocker| blocker.safe_point).max(old.txn);
        let record = self.put_keyspace_gc(id, KeyspaceGc { txn, ..old });
        Ok((SafePointAdvance { old: old.txn, new: txn, blocker }, record))
    }

    /// Evaluates a call of [`crate::Scheduler::advance_keyspace_gc_safe_point`].
    pub(crate) fn advance_keyspace_gc_safe_point(
        &self,
        id: u32,
        target: TimeStamp,
    ) -> Result<(SafePointAdvance, Option<Record>)> {
        let old = self.own_gc(id)?;
        check_gc_target(old.gc, old.txn, target)?;
        let record = self.put_keyspace_gc(id, KeyspaceGc { gc: target, ..old });
        Ok((SafePointAdvance { old: old.gc, new: target, blocker: None }, record))
    }

    /// Returns the records that raise the safe points of keyspaces to those that a store knows.
    pub(crate) fn recover_keyspaces(&self, known: &KeyspaceSafePoints) -> Vec<Record> {
        let mut records = Vec::new();
        for (id, gc) in known.iter().take(KEYSPACES_MAX) {
            let old = self.safe_points.keyspaces().get(&id).copied();
            if old.is_none_or(|old| old.applied() < gc) {
                let old = old.unwrap_or_default();
                let state = KeyspaceGc { txn: old.txn.max(gc), gc, ..old };
                records.push(Record::KeyspaceGc { id, state });
            }
        }
        records
    }

    /// Returns the GC safe points that stores apply.
    pub(crate) fn applied_safe_points(&self) -> SafePoints {
        let keyspaces = self.safe_points.keyspaces().iter().map(|(id, own)| (*id, own.applied()));
        SafePoints { cluster: self.safe_points.gc(), keyspaces: keyspaces.collect() }
    }

    /// Returns the record that gives a new keyspace its own safe points, if it asks for them.
    pub(crate) fn start_keyspace_gc(&self, keyspace: &Keyspace) -> Result<Option<Record>> {
        let id = keyspace.id;
        let is_own = keyspace.has_own_gc();
        let keyspaces = self.safe_points.keyspaces();
        let has_safe_points = keyspaces.contains_key(&id);
        if is_own == has_safe_points {
            return Ok(None);
        }
        if has_safe_points {
            return Err(Error::invalid(format!(
                "cannot create keyspace {id}: its data has its own GC safe point; add \
                 gc_management_type = keyspace_level to the config"
            )));
        }

        if keyspaces.len() >= KEYSPACES_MAX {
            return Err(Error::invalid(format!(
                "cannot enable keyspace-level GC: the limit is {KEYSPACES_MAX} keyspaces"
            )));
        }

        let inherited = self.safe_points.gc();
        Ok(self.put_keyspace_gc(id, KeyspaceGc { inherited, ..KeyspaceGc::default() }))
    }

    fn own_gc(&self, id: u32) -> Result<KeyspaceGc> {
        self.safe_points.keyspaces().get(&id).copied().ok_or_else(|| {
            Error::invalid(format!(
                "keyspace {id} does not support keyspace-level GC: it was not created with \
                 gc_management_type = keyspace_level; advance the cluster's safe point instead"
            ))
        })
    }

    fn put_keyspace_gc(&self, id: u32, state: KeyspaceGc) -> Option<Record> {
        let has_changed = self.safe_points.keyspaces().get(&id) != Some(&state);
        has_changed.then_some(Record::KeyspaceGc { id, state })
    }
}

impl KeyspaceGc {
    /// Returns the GC safe point that stores apply to the keyspace.
    fn applied(self) -> TimeStamp {
        self.gc.max(self.inherited)
    }
}

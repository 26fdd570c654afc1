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
    FeatureLevel, TimeStamp,
    barrier::BarrierName,
    safe_points::{KEYSPACES_MAX, KeyspaceSafePoints, SafePoints},
};

use super::{GcState, SafePointAdvance, check_barrier_id, check_gc_target, check_txn_target};
use crate::{Error, Now, Record, Response, Result, Scheduler};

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

impl Scheduler {
    /// Returns the scope of the barrier with the ID `service`.
    pub fn barrier_scope(&self, service: &[u8]) -> BarrierScope {
        self.safe_points.scope_of(service)
    }

    /// Returns the ID under which the barrier `name` of `keyspace` is stored. A keyspace without
    /// its own safe points shares the cluster's barriers.
    ///
    /// # Errors
    /// Returns `Invalid` if the name is empty or reserved.
    pub fn barrier_id(&self, keyspace: Option<u32>, name: &str) -> Result<Response<String>> {
        check_barrier_id(name.as_bytes())?;
        let value = match self.safe_points.own(keyspace) {
            Some(_) if name.is_empty() => return Err(Error::invalid("GC barrier id is empty")),
            Some(id) => BarrierName::Keyspace { id, name: name.as_bytes() }.to_string(),
            None => name.to_owned(),
        };
        Ok(self.gc_response(value))
    }

    /// Returns the GC state that applies to `keyspace`: its own, or else the cluster's. Unlike
    /// [`gc_state`](Scheduler::gc_state), lists only the barriers that hold this state back.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` if the cluster is not bootstrapped.
    pub fn gc_state_of(&mut self, now: Now, keyspace: Option<u32>) -> Result<Response<GcState>> {
        let mut state = self.gc_state(now)?.value;
        state.keyspace = self.safe_points.own(keyspace);
        if let Some(id) = state.keyspace {
            let own = self.safe_points.keyspaces()[&id];
            state.txn_safe_point = own.txn;
            state.gc_safe_point = own.gc;
        }
        let keyspace = state.keyspace;
        state.barriers.retain(|barrier| self.barrier_scope(&barrier.service).includes(keyspace));
        Ok(self.gc_response(state))
    }

    /// Returns the cluster's GC state, followed by those of the keyspaces that have their own. The
    /// state of a keyspace lists only the keyspace's own barriers.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` if the cluster is not bootstrapped.
    pub fn all_gc_states(&mut self, now: Now) -> Result<Response<Vec<GcState>>> {
        let mut cluster = self.gc_state(now)?.value;
        let barriers = std::mem::take(&mut cluster.barriers);
        let keyspaces = self.safe_points.keyspaces().iter().map(|(&id, own)| GcState {
            keyspace: Some(id),
            txn_safe_point: own.txn,
            gc_safe_point: own.gc,
            barriers: Vec::new(),
        });
        let mut states: Vec<GcState> = [cluster].into_iter().chain(keyspaces).collect();

        for barrier in barriers {
            let at = match self.barrier_scope(&barrier.service) {
                BarrierScope::Keyspace(id) => states.partition_point(|s| s.keyspace < Some(id)),
                BarrierScope::Cluster | BarrierScope::Global => 0,
            };
            states[at].barriers.push(barrier);
        }
        Ok(self.gc_response(states))
    }

    /// Returns a keyspace's own safe points, or `None` if the cluster's apply to it. Followers may
    /// call this too.
    pub fn keyspace_gc(&self, id: u32) -> Response<Option<KeyspaceGc>> {
        self.gc_response(self.safe_points.keyspaces().get(&id).copied())
    }

    /// Like [`advance_txn_safe_point`](Scheduler::advance_txn_safe_point), for one keyspace.
    ///
    /// # Errors
    /// Also returns `Invalid` if the keyspace does not have its own safe points.
    pub fn advance_keyspace_txn_safe_point(
        &mut self,
        now: Now,
        id: u32,
        target: TimeStamp,
    ) -> Result<Response<SafePointAdvance>> {
        let old = self.own_gc(id)?;
        check_txn_target(old.txn, target)?;
        let now_seconds = self.expire_service_safe_points(now);
        let blocker = self.find_blocker(now_seconds, Some(id), target);
        let txn = blocker.as_ref().map_or(target, |blocker| blocker.safe_point).max(old.txn);
        self.put_keyspace_gc(id, KeyspaceGc { txn, ..old });
        Ok(self.gc_response(SafePointAdvance { old: old.txn, new: txn, blocker }))
    }

    /// Like [`advance_gc_safe_point`](Scheduler::advance_gc_safe_point), for one keyspace.
    ///
    /// # Errors
    /// Also returns `Invalid` if the keyspace does not have its own safe points.
    pub fn advance_keyspace_gc_safe_point(
        &mut self,
        id: u32,
        target: TimeStamp,
    ) -> Result<Response<SafePointAdvance>> {
        let old = self.own_gc(id)?;
        check_gc_target(old.gc, old.txn, target)?;
        self.put_keyspace_gc(id, KeyspaceGc { gc: target, ..old });
        Ok(self.gc_response(SafePointAdvance { old: old.gc, new: target, blocker: None }))
    }

    /// Returns all GC safe points for a store. First recovers the safe points in `known` that this
    /// scheduler has lost, because the store may already have collected up to them.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` if the cluster is not bootstrapped.
    pub fn sync_safe_points(&mut self, known: &KeyspaceSafePoints) -> Result<Response<SafePoints>> {
        self.cluster.check_bootstrapped()?;
        // A restored scheduler may still be at a lower level. The store reports again later.
        if self.level() >= FeatureLevel::SCHEDULER_METADATA {
            for (id, gc) in known.iter().take(KEYSPACES_MAX) {
                let old = self.safe_points.keyspaces().get(&id).copied();
                if old.is_none_or(|old| old.applied() < gc) {
                    let old = old.unwrap_or_default();
                    self.put_keyspace_gc(id, KeyspaceGc { txn: old.txn.max(gc), gc, ..old });
                }
            }
        }

        let keyspaces = self.safe_points.keyspaces().iter().map(|(id, own)| (*id, own.applied()));
        let value = SafePoints { cluster: self.safe_points.gc(), keyspaces: keyspaces.collect() };
        Ok(self.gc_response(value))
    }

    /// Gives the new keyspace `id` its own safe points if `is_own` is set. Changes nothing if it
    /// returns an error.
    pub(crate) fn start_keyspace_gc(&mut self, id: u32, is_own: bool) -> Result<()> {
        let keyspaces = self.safe_points.keyspaces();
        let has_safe_points = keyspaces.contains_key(&id);
        if is_own == has_safe_points {
            return Ok(());
        }
        if has_safe_points {
            return Err(Error::invalid(format!(
                "cannot create keyspace {id}: its data has its own GC safe point; add \
                 gc_management_type = keyspace_level to the config"
            )));
        }

        self.check_metadata_level("enable keyspace-level GC")?;
        if keyspaces.len() >= KEYSPACES_MAX {
            return Err(Error::invalid(format!(
                "cannot enable keyspace-level GC: the limit is {KEYSPACES_MAX} keyspaces"
            )));
        }

        let inherited = self.safe_points.gc();
        self.put_keyspace_gc(id, KeyspaceGc { inherited, ..KeyspaceGc::default() });
        Ok(())
    }

    fn own_gc(&self, id: u32) -> Result<KeyspaceGc> {
        self.cluster.check_bootstrapped()?;
        self.safe_points.keyspaces().get(&id).copied().ok_or_else(|| {
            Error::invalid(format!(
                "keyspace {id} does not support keyspace-level GC: it was not created with \
                 gc_management_type = keyspace_level; advance the cluster's safe point instead"
            ))
        })
    }

    fn put_keyspace_gc(&mut self, id: u32, state: KeyspaceGc) {
        if self.safe_points.keyspaces().get(&id) != Some(&state) {
            self.commit(Record::KeyspaceGc { id, state });
        }
    }

    fn gc_response<T>(&self, value: T) -> Response<T> {
        Response { value, after: self.depends_on.safe_points }
    }
}

impl KeyspaceGc {
    /// Returns the GC safe point that stores apply to the keyspace.
    fn applied(self) -> TimeStamp {
        self.gc.max(self.inherited)
    }
}

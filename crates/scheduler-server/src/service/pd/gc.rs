//! PD's GC RPCs, which manage the txn safe point, the GC safe point and GC barriers. These terms
//! are defined in `scheduler/gc.rs`.
//!
//! A request that names a keyspace applies to that keyspace if it has its own safe points. For any
//! other keyspace, a request that reads the state or sets a barrier applies to the cluster, and a
//! request to advance a safe point is rejected, as in PD. The older RPCs apply to the cluster.
//!
//! A safe point can never move backwards, so advancing it too far could not be undone. Callers
//! therefore cannot advance a safe point past the current timestamp.
//!
//! The scheduler records when another collector, such as TiDB, tries to advance a safe point.
//! Automatic GC pauses while such a collector is active.

use std::collections::BTreeMap;

use proto::pdpb::{self, keyspace_scope::Keyspace};
use rpc::net::acceptor::Caller;
use scheduler::{
    BarrierScope, Error, GcState, Now, Response, SafePointAdvance, Scheduler, ServiceSafePoint,
};
use tonic::{Request, Status};
use types::{TimeStamp, barrier::BarrierName, safe_points::KEYSPACE_ID_MAX};

use super::{
    PdService,
    barriers::{BarrierChange, caller_of, is_hidden_barrier},
    status,
};

/// A special keyspace ID that stands for the whole cluster. It cannot collide with a real keyspace
/// ID, because real IDs fit in three bytes.
const NO_KEYSPACE: u32 = u32::MAX;

impl PdService {
    pub(super) async fn on_get_gc_state(
        &self,
        request: pdpb::GetGcStateRequest,
    ) -> Result<pdpb::GetGcStateResponse, Status> {
        self.check_header(&request.header)?;
        let found = self.scheduler.run(|scheduler, now| {
            let state = scheduler.gc_state_of(now, keyspace(&request.keyspace_scope))?;
            let global = global_barriers(&state.value);
            let value =
                (state_to_proto(scheduler, state.value, request.exclude_gc_barriers), global);
            Ok(Response { value, after: state.after })
        });
        let (header, (state, barriers)) = self.split_result(found.await)?;
        let global_gc_barriers =
            request.include_global_gc_barriers.then_some(pdpb::GlobalGcBarriersInfo { barriers });
        Ok(pdpb::GetGcStateResponse { header, gc_state: Some(state), global_gc_barriers })
    }

    pub(super) async fn on_get_all_gc_states(
        &self,
        request: pdpb::GetAllKeyspacesGcStatesRequest,
    ) -> Result<pdpb::GetAllKeyspacesGcStatesResponse, Status> {
        self.check_header(&request.header)?;

        let found = self.scheduler.run(|scheduler, now| {
            let states = scheduler.all_gc_states(now)?;
            let keyspaces = scheduler.all_keyspaces(0, 0);
            let global = states.value.first().map(global_barriers).unwrap_or_default();

            // As in PD, a keyspace without its own safe points has an empty state.
            let mut by_keyspace = BTreeMap::new();
            for keyspace in &keyspaces.value {
                let empty =
                    pdpb::GcState { keyspace_scope: scope(keyspace.id), ..Default::default() };
                by_keyspace.insert(Some(keyspace.id), empty);
            }
            for state in states.value {
                by_keyspace.insert(
                    state.keyspace,
                    state_to_proto(scheduler, state, request.exclude_gc_barriers),
                );
            }

            let value = (by_keyspace.into_values().collect(), global);
            Ok(Response { value, after: states.after.max(keyspaces.after) })
        });

        let (header, (gc_states, global)) = self.split_result(found.await)?;
        let global_gc_barriers =
            if request.exclude_global_gc_barriers { Vec::new() } else { global };
        Ok(pdpb::GetAllKeyspacesGcStatesResponse { header, gc_states, global_gc_barriers })
    }

    pub(super) async fn on_advance_txn_safe_point(
        &self,
        request: pdpb::AdvanceTxnSafePointRequest,
    ) -> Result<pdpb::AdvanceTxnSafePointResponse, Status> {
        self.check_header(&request.header)?;

        let target = TimeStamp(request.target);
        let (header, SafePointAdvance { old, new, blocker }) = self
            .advance_safe_point(target, move |scheduler, now| {
                match keyspace(&request.keyspace_scope) {
                    Some(id) => scheduler.advance_keyspace_txn_safe_point(now, id, target),
                    None => {
                        record_collector(scheduler, now, &request.header);
                        scheduler.advance_txn_safe_point(now, target)
                    }
                }
            })
            .await?;

        let blocker_description = blocker.map(|blocker| {
            let (kind, name) = match blocker.name() {
                BarrierName::TidbServer(server) => ("open transaction of TiDB server", server),
                _ => ("barrier", &blocker.service[..]),
            };
            format!("{kind} {:?} at {}", String::from_utf8_lossy(name), blocker.safe_point)
        });
        Ok(pdpb::AdvanceTxnSafePointResponse {
            header,
            old_txn_safe_point: old.0,
            new_txn_safe_point: new.0,
            blocker_description: blocker_description.unwrap_or_default(),
        })
    }

    pub(super) async fn on_advance_gc_safe_point(
        &self,
        request: pdpb::AdvanceGcSafePointRequest,
    ) -> Result<pdpb::AdvanceGcSafePointResponse, Status> {
        self.check_header(&request.header)?;
        let target = TimeStamp(request.target);
        let (header, SafePointAdvance { old, new, .. }) = self
            .advance_safe_point(target, move |scheduler, now| {
                match keyspace(&request.keyspace_scope) {
                    Some(id) => scheduler.advance_keyspace_gc_safe_point(id, target),
                    None => scheduler.advance_gc_safe_point(now, target),
                }
            })
            .await?;
        let old_gc_safe_point = old.0;
        let new_gc_safe_point = new.0;
        Ok(pdpb::AdvanceGcSafePointResponse { header, old_gc_safe_point, new_gc_safe_point })
    }

    pub(super) async fn on_set_gc_barrier(
        &self,
        request: Request<pdpb::SetGcBarrierRequest>,
    ) -> Result<pdpb::SetGcBarrierResponse, Status> {
        let caller = caller_of(&request);
        let request = request.into_inner();
        self.check_header(&request.header)?;
        let pdpb::SetGcBarrierRequest { barrier_id, barrier_ts, ttl_seconds, .. } = request;
        let put = match self.barrier_id(&request.keyspace_scope, &barrier_id).await {
            Ok(id) => self.put_barrier(caller, &id, ttl_seconds, barrier_ts).await?,
            Err(error) => Err(error),
        };
        let (header, barrier) = self.split_invalid_in_header(put)?;
        let new_barrier_info = barrier.map(|barrier| barrier_to_proto(barrier_id, &barrier));
        Ok(pdpb::SetGcBarrierResponse { header, new_barrier_info })
    }

    pub(super) async fn on_delete_gc_barrier(
        &self,
        request: Request<pdpb::DeleteGcBarrierRequest>,
    ) -> Result<pdpb::DeleteGcBarrierResponse, Status> {
        let caller = caller_of(&request);
        let request = request.into_inner();
        self.check_header(&request.header)?;
        let removed = match self.barrier_id(&request.keyspace_scope, &request.barrier_id).await {
            Ok(id) => self.remove_barrier(caller, &id).await?,
            Err(error) => Err(error),
        };
        let (header, removed) = self.split_invalid_in_header(removed)?;
        let deleted_barrier_info =
            removed.map(|barrier| barrier_to_proto(request.barrier_id, &barrier));
        Ok(pdpb::DeleteGcBarrierResponse { header, deleted_barrier_info })
    }

    pub(super) async fn on_set_global_gc_barrier(
        &self,
        request: Request<pdpb::SetGlobalGcBarrierRequest>,
    ) -> Result<pdpb::SetGlobalGcBarrierResponse, Status> {
        let caller = caller_of(&request);
        let request = request.into_inner();
        self.check_header(&request.header)?;
        let put = match global_barrier_id(&request.barrier_id) {
            Ok(id) => {
                self.put_barrier(caller, &id, request.ttl_seconds, request.barrier_ts).await?
            }
            Err(error) => Err(error),
        };
        let (header, barrier) = self.split_invalid_in_header(put)?;
        let new_barrier_info = barrier.as_ref().and_then(global_barrier_to_proto);
        Ok(pdpb::SetGlobalGcBarrierResponse { header, new_barrier_info })
    }

    pub(super) async fn on_delete_global_gc_barrier(
        &self,
        request: Request<pdpb::DeleteGlobalGcBarrierRequest>,
    ) -> Result<pdpb::DeleteGlobalGcBarrierResponse, Status> {
        let caller = caller_of(&request);
        let request = request.into_inner();
        self.check_header(&request.header)?;
        let removed = match global_barrier_id(&request.barrier_id) {
            Ok(id) => self.remove_barrier(caller, &id).await?,
            Err(error) => Err(error),
        };
        let (header, removed) = self.split_invalid_in_header(removed)?;
        let deleted_barrier_info = removed.as_ref().and_then(global_barrier_to_proto);
        Ok(pdpb::DeleteGlobalGcBarrierResponse { header, deleted_barrier_info })
    }

    pub(super) async fn on_update_gc_safe_point(
        &self,
        request: pdpb::UpdateGcSafePointRequest,
    ) -> Result<pdpb::UpdateGcSafePointResponse, Status> {
        self.check_header(&request.header)?;
        let target = TimeStamp(request.safe_point);
        let updated = async {
            self.check_not_future(target).await?;
            let update = self.scheduler.run(|scheduler, now| {
                record_collector(scheduler, now, &request.header);
                scheduler.update_gc_safe_point(now, target)
            });
            update.await
        };
        let (header, safe_point) = self.split_result(updated.await)?;
        Ok(pdpb::UpdateGcSafePointResponse { header, new_safe_point: safe_point.0 })
    }

    pub(super) async fn on_update_service_gc_safe_point(
        &self,
        request: Request<pdpb::UpdateServiceGcSafePointRequest>,
    ) -> Result<pdpb::UpdateServiceGcSafePointResponse, Status> {
        let caller = caller_of(&request);
        let request = request.into_inner();
        self.check_header(&request.header)?;
        super::reject_br_barrier(&request)?;

        let id = &request.service_id[..];
        let at = TimeStamp(request.safe_point);
        let change = BarrierChange { caller, id, ttl_seconds: request.ttl, at };
        let is_gc_worker = BarrierName::parse(id) == BarrierName::GcWorker;
        // Reject a future timestamp only from the GC worker, whose request advances the txn safe
        // point irreversibly. Any other service merely sets a barrier, and a barrier in the future
        // has no effect on GC.
        let checked = if is_gc_worker { self.check_not_future(at).await } else { Ok(()) };
        let smallest = self.change_barrier(change, |scheduler, now, ttl| {
            checked?;
            if is_gc_worker {
                record_collector(scheduler, now, &request.header);
            }
            scheduler.update_service_safe_point(now, id, ttl, at)
        });

        let (header, smallest) = self.split_result(smallest.await?.map(Some))?;
        let response = smallest.map(|smallest| pdpb::UpdateServiceGcSafePointResponse {
            header: None,
            service_id: smallest.service,
            ttl: smallest.ttl_seconds,
            min_safe_point: smallest.safe_point.0,
        });
        Ok(pdpb::UpdateServiceGcSafePointResponse { header, ..response.unwrap_or_default() })
    }

    /// Advances a keyspace's txn safe point towards `target`. Ignores a target that is too low.
    pub(crate) async fn raise_keyspace_txn_safe_point(
        &self,
        id: u32,
        target: TimeStamp,
    ) -> Result<(), Status> {
        self.check_not_future(target).await.map_err(status)?;
        let advanced = self.run(move |scheduler, now| {
            let target = scheduler.keyspace_gc(id).value.map_or(target, |own| own.txn.max(target));
            scheduler.advance_keyspace_txn_safe_point(now, id, target)
        });
        advanced.await.map(drop)
    }

    /// Rejects a safe point that is later than every timestamp issued so far.
    async fn check_not_future(&self, target: TimeStamp) -> Result<(), Error> {
        // client-go's tests add a few logical ticks to a timestamp. Issuing those makes it safe.
        const SKIPPED_MAX: u64 = 64;

        let mut now = self.scheduler.tso(1).await?;
        if let ahead @ 1..=SKIPPED_MAX = target.0.saturating_sub(now.0) {
            now = self.scheduler.tso(ahead as u32).await?;
        }
        if now >= target {
            return Ok(());
        }

        let detail = format!(
            "cannot move a safe point to {target}: the target is in the future (the current \
             timestamp is {now})"
        );
        Err(Error::Invalid { detail })
    }

    /// Returns the ID under which the barrier `name` of `scope` is stored.
    async fn barrier_id(
        &self,
        scope: &Option<pdpb::KeyspaceScope>,
        name: &str,
    ) -> Result<String, Error> {
        self.scheduler.run(|scheduler, _| scheduler.barrier_id(keyspace(scope), name)).await
    }

    async fn put_barrier(
        &self,
        caller: Option<Caller>,
        id: &str,
        ttl_seconds: i64,
        barrier_ts: u64,
    ) -> Result<Result<Option<ServiceSafePoint>, Error>, Status> {
        let id = id.as_bytes();
        let at = TimeStamp(barrier_ts);
        let change = BarrierChange { caller, id, ttl_seconds, at };
        let put =
            self.change_barrier(change, |core, now, ttl| core.put_gc_barrier(now, id, ttl, at));
        Ok(put.await?.map(Some))
    }

    async fn remove_barrier(
        &self,
        caller: Option<Caller>,
        id: &str,
    ) -> Result<Result<Option<ServiceSafePoint>, Error>, Status> {
        let id = id.as_bytes();
        let change = BarrierChange { caller, id, ttl_seconds: 0, at: TimeStamp::ZERO };
        self.change_barrier(change, |scheduler, now, _| scheduler.remove_gc_barrier(now, id)).await
    }

    /// Calls `advance`, unless `target` is in the future.
    async fn advance_safe_point(
        &self,
        target: TimeStamp,
        advance: impl FnOnce(&mut Scheduler, Now) -> Result<Response<SafePointAdvance>, Error>
        + Send
        + 'static,
    ) -> Result<(Option<pdpb::ResponseHeader>, SafePointAdvance), Status> {
        let advanced = async {
            self.check_not_future(target).await?;
            self.scheduler.run(advance).await
        };
        self.split_invalid_in_header(advanced.await)
    }

    /// Like `split_result`, but reports `Error::Invalid` in the response header instead of as a
    /// gRPC status. PD does the same in its newer GC RPCs, such as `AdvanceTxnSafePoint` and
    /// `SetGCBarrier`.
    fn split_invalid_in_header<T: Default>(
        &self,
        result: Result<T, Error>,
    ) -> Result<(Option<pdpb::ResponseHeader>, T), Status> {
        match result {
            Err(error @ Error::Invalid { .. }) => {
                let header = self.error_header(pdpb::ErrorType::Unknown, error.to_string());
                Ok((header, T::default()))
            }
            result => self.split_result(result),
        }
    }
}

/// Records the sender of a request that advances a safe point, unless it is tinykv's own GC.
fn record_collector(scheduler: &mut Scheduler, now: Now, header: &Option<pdpb::RequestHeader>) {
    if header.as_ref().is_none_or(|header| header.caller_component != client::shell::gc::COMPONENT)
    {
        scheduler.record_other_collector(now);
    }
}

/// Returns the keyspace that a request is scoped to, or `None` for the whole cluster.
fn keyspace(scope: &Option<pdpb::KeyspaceScope>) -> Option<u32> {
    match scope.as_ref()?.keyspace.as_ref()? {
        Keyspace::KeyspaceId(id) => Some(*id).filter(|id| *id <= KEYSPACE_ID_MAX),
        Keyspace::KeyspaceIdentity(_) => Some(0),
    }
}

fn scope(id: u32) -> Option<pdpb::KeyspaceScope> {
    Some(pdpb::KeyspaceScope { keyspace: Some(Keyspace::KeyspaceId(id)) })
}

fn state_to_proto(scheduler: &Scheduler, state: GcState, omit_barriers: bool) -> pdpb::GcState {
    let listed = state
        .barriers
        .iter()
        .filter(|barrier| !omit_barriers && !is_hidden_barrier(barrier.name()));
    let barriers = listed.filter_map(|barrier| {
        let name = match (scheduler.barrier_scope(&barrier.service), barrier.name()) {
            (BarrierScope::Keyspace(_), BarrierName::Keyspace { name, .. }) => name,
            // The response lists global barriers separately.
            (_, BarrierName::Global(_)) => return None,
            _ if state.keyspace.is_some() => return None,
            _ => &barrier.service[..],
        };
        Some(barrier_to_proto(String::from_utf8_lossy(name).into_owned(), barrier))
    });

    pdpb::GcState {
        keyspace_scope: scope(state.keyspace.unwrap_or(NO_KEYSPACE)),
        is_keyspace_level_gc: state.keyspace.is_some(),
        txn_safe_point: state.txn_safe_point.0,
        gc_safe_point: state.gc_safe_point.0,
        gc_barriers: barriers.collect(),
    }
}

fn barrier_to_proto(barrier_id: String, barrier: &ServiceSafePoint) -> pdpb::GcBarrierInfo {
    let barrier_ts = barrier.safe_point.0;
    let ttl_seconds = barrier.ttl_seconds;
    pdpb::GcBarrierInfo { barrier_id, barrier_ts, ttl_seconds }
}

/// Returns the ID under which the global barrier `name` is stored.
fn global_barrier_id(name: &str) -> Result<String, Error> {
    match name {
        "" => Err(Error::Invalid { detail: "GC barrier id is empty".to_owned() }),
        _ => Ok(BarrierName::Global(name.as_bytes()).to_string()),
    }
}

fn global_barriers(state: &GcState) -> Vec<pdpb::GlobalGcBarrierInfo> {
    state.barriers.iter().filter_map(global_barrier_to_proto).collect()
}

/// Returns `None` unless `barrier` was set with `SetGlobalGCBarrier`.
fn global_barrier_to_proto(barrier: &ServiceSafePoint) -> Option<pdpb::GlobalGcBarrierInfo> {
    let BarrierName::Global(name) = barrier.name() else { return None };
    Some(pdpb::GlobalGcBarrierInfo {
        barrier_id: String::from_utf8_lossy(name).into_owned(),
        barrier_ts: barrier.safe_point.0,
        ttl_seconds: barrier.ttl_seconds,
    })
}

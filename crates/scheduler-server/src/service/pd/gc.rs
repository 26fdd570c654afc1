//! PD's GC RPCs, which manage the txn safe point, the GC safe point and GC barriers. These terms
//! are defined in `scheduler/gc_state.rs`.
//!
//! GC state is cluster-wide, and is not kept per keyspace. A request that reads the state or sets a
//! barrier applies to the whole cluster, even if the request names a keyspace. A request to advance
//! the safe point of a single keyspace is rejected, as in PD.
//!
//! A safe point can never move backwards, so advancing it too far could not be undone. Callers
//! therefore cannot advance a safe point past the current timestamp.
//!
//! The scheduler records when another collector, such as TiDB, tries to advance a safe point.
//! Automatic GC pauses while such a collector is active.

use proto::pdpb::{self, keyspace_scope::Keyspace};
use scheduler::{Error, GcState, Now, SafePointAdvance, Scheduler, ServiceSafePoint};
use tonic::{Request, Status};
use types::TimeStamp;

use super::{
    PdService,
    barriers::{BarrierChange, GC_WORKER, caller_of, is_owner_record},
};

/// A special keyspace ID that stands for the whole cluster. It cannot collide with a real keyspace
/// ID, because real IDs fit in three bytes.
const NO_KEYSPACE: u32 = u32::MAX;
const KEYSPACE_MAX: u32 = (1 << 24) - 1;

impl PdService {
    pub(super) async fn on_get_gc_state(
        &self,
        request: pdpb::GetGcStateRequest,
    ) -> Result<pdpb::GetGcStateResponse, Status> {
        self.check_header(&request.header)?;
        let found = self.scheduler.run(Scheduler::gc_state).await;
        let (header, state) = self.split_result(found)?;
        let global_gc_barriers = request.include_global_gc_barriers.then(Default::default);
        let gc_state = state_to_proto(state, !request.exclude_gc_barriers);
        Ok(pdpb::GetGcStateResponse { header, gc_state: Some(gc_state), global_gc_barriers })
    }

    pub(super) async fn on_get_all_gc_states(
        &self,
        request: pdpb::GetAllKeyspacesGcStatesRequest,
    ) -> Result<pdpb::GetAllKeyspacesGcStatesResponse, Status> {
        self.check_header(&request.header)?;
        let found = self.scheduler.run(|scheduler, now| {
            let (state, keyspaces) = (scheduler.gc_state(now)?, scheduler.all_keyspaces(0, 0));
            let after = state.after.max(keyspaces.after);
            Ok(scheduler::Response { value: (state.value, keyspaces.value), after })
        });
        let (header, (state, keyspaces)) = self.split_result(found.await)?;
        // GC state is cluster-wide, so report an empty state for each keyspace.
        let empty = keyspaces.iter().map(|keyspace| pdpb::GcState {
            keyspace_scope: scope(keyspace.id),
            ..pdpb::GcState::default()
        });
        let state = state_to_proto(state, !request.exclude_gc_barriers);
        Ok(pdpb::GetAllKeyspacesGcStatesResponse {
            header,
            gc_states: [state].into_iter().chain(empty).collect(),
            global_gc_barriers: Vec::new(),
        })
    }

    pub(super) async fn on_advance_txn_safe_point(
        &self,
        request: pdpb::AdvanceTxnSafePointRequest,
    ) -> Result<pdpb::AdvanceTxnSafePointResponse, Status> {
        self.check_header(&request.header)?;
        let target = TimeStamp(request.target);
        let (header, SafePointAdvance { old, new, blocker }) = self
            .advance_safe_point(&request.keyspace_scope, target, move |scheduler, now| {
                record_collector(scheduler, now, &request.header);
                scheduler.advance_txn_safe_point(now, target)
            })
            .await?;
        let blocker_description = blocker.map(|blocker| {
            let name = String::from_utf8_lossy(&blocker.service).into_owned();
            match name.strip_prefix(ServiceSafePoint::TIDB_PREFIX) {
                Some(server) => {
                    format!("open transaction of TiDB server {server:?} at {}", blocker.safe_point)
                }
                None => format!("barrier {name:?} at {}", blocker.safe_point),
            }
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
            .advance_safe_point(&request.keyspace_scope, target, move |scheduler, now| {
                scheduler.advance_gc_safe_point(now, target)
            })
            .await?;
        let (old_gc_safe_point, new_gc_safe_point) = (old.0, new.0);
        Ok(pdpb::AdvanceGcSafePointResponse { header, old_gc_safe_point, new_gc_safe_point })
    }

    pub(super) async fn on_set_gc_barrier(
        &self,
        request: Request<pdpb::SetGcBarrierRequest>,
    ) -> Result<pdpb::SetGcBarrierResponse, Status> {
        let (caller, request) = (caller_of(&request), request.into_inner());
        self.check_header(&request.header)?;
        let (id, at) = (request.barrier_id.as_bytes(), TimeStamp(request.barrier_ts));
        let change = BarrierChange { caller, id, ttl_seconds: request.ttl_seconds, at };
        let put = self.change_barrier(change, |scheduler, now, ttl| {
            let barrier = scheduler.put_gc_barrier(now, id, ttl, at)?;
            Ok(scheduler::Response { value: Some(barrier.value), after: barrier.after })
        });
        let (header, barrier) = self.split_invalid_in_header(put.await?)?;
        let new_barrier_info = barrier.map(barrier_to_proto);
        Ok(pdpb::SetGcBarrierResponse { header, new_barrier_info })
    }

    pub(super) async fn on_delete_gc_barrier(
        &self,
        request: Request<pdpb::DeleteGcBarrierRequest>,
    ) -> Result<pdpb::DeleteGcBarrierResponse, Status> {
        let (caller, request) = (caller_of(&request), request.into_inner());
        self.check_header(&request.header)?;
        let id = request.barrier_id.as_bytes();
        let change = BarrierChange { caller, id, ttl_seconds: 0, at: TimeStamp::ZERO };
        let removed = self
            .change_barrier(change, |scheduler, now, _| scheduler.remove_gc_barrier(now, id))
            .await?;
        let (header, removed) = self.split_invalid_in_header(removed)?;
        let deleted_barrier_info = removed.map(barrier_to_proto);
        Ok(pdpb::DeleteGcBarrierResponse { header, deleted_barrier_info })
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
        let (caller, request) = (caller_of(&request), request.into_inner());
        self.check_header(&request.header)?;
        let (id, at) = (&request.service_id[..], TimeStamp(request.safe_point));
        let change = BarrierChange { caller, id, ttl_seconds: request.ttl, at };
        // Reject a future timestamp only from the GC worker, whose request advances the txn safe
        // point irreversibly. Any other service merely sets a barrier, and a barrier in the future
        // has no effect on GC.
        let checked = if id == GC_WORKER { self.check_not_future(at).await } else { Ok(()) };
        let smallest = self.change_barrier(change, |scheduler, now, ttl| {
            checked?;
            if id == GC_WORKER {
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

    /// Rejects a safe point that is later than every timestamp issued so far.
    async fn check_not_future(&self, target: TimeStamp) -> Result<(), Error> {
        let now = self.scheduler.tso(1).await?;
        if target <= now {
            return Ok(());
        }
        let detail = format!(
            "cannot move a safe point to {target}: the target is in the future (the current \
             timestamp is {now})"
        );
        Err(Error::Invalid { detail })
    }

    /// Advances a cluster-wide safe point. Rejects keyspace-scoped requests.
    async fn advance_safe_point(
        &self,
        scope: &Option<pdpb::KeyspaceScope>,
        target: TimeStamp,
        advance: impl FnOnce(
            &mut Scheduler,
            Now,
        ) -> Result<scheduler::Response<SafePointAdvance>, Error>
        + Send
        + 'static,
    ) -> Result<(Option<pdpb::ResponseHeader>, SafePointAdvance), Status> {
        if let Some(id) = keyspace(scope) {
            let reason = format!("keyspace {id} does not support keyspace-level GC");
            return Ok((
                self.error_header(pdpb::ErrorType::Unknown, reason),
                SafePointAdvance::default(),
            ));
        }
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
        Keyspace::KeyspaceId(id) => Some(*id).filter(|id| *id <= KEYSPACE_MAX),
        Keyspace::KeyspaceIdentity(_) => Some(0),
    }
}

fn scope(id: u32) -> Option<pdpb::KeyspaceScope> {
    Some(pdpb::KeyspaceScope { keyspace: Some(Keyspace::KeyspaceId(id)) })
}

fn state_to_proto(state: GcState, with_barriers: bool) -> pdpb::GcState {
    let barriers = if with_barriers { state.barriers } else { Vec::new() };
    pdpb::GcState {
        keyspace_scope: scope(NO_KEYSPACE),
        is_keyspace_level_gc: false,
        txn_safe_point: state.txn_safe_point.0,
        gc_safe_point: state.gc_safe_point.0,
        gc_barriers: barriers
            .into_iter()
            .filter(|barrier| !is_owner_record(barrier))
            .filter(|barrier| !ServiceSafePoint::is_internal(&barrier.service))
            .map(barrier_to_proto)
            .collect(),
    }
}

fn barrier_to_proto(barrier: ServiceSafePoint) -> pdpb::GcBarrierInfo {
    pdpb::GcBarrierInfo {
        barrier_id: String::from_utf8_lossy(&barrier.service).into_owned(),
        barrier_ts: barrier.safe_point.0,
        ttl_seconds: barrier.ttl_seconds,
    }
}

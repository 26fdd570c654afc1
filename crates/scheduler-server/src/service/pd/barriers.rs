//! Decides which clients may change a GC barrier. A GC barrier, also called a service safe point,
//! is a named timestamp that GC must not advance past.
//!
//! When role-based authorization is enabled, each barrier has an owner. The owner is the client
//! that created the barrier, identified by the name in its TLS certificate. Only the owner and
//! admins may change the barrier's timestamp or remove the barrier.
//!
//! Barriers have no owner field, so the owner's name is stored in the ID of a second barrier,
//! called the *owner record*. An owner record has the maximum timestamp and therefore never blocks
//! GC. It is replicated and expires like any other barrier.

use std::time::Duration;

use proto::internal::{HoldVersionsRequest, HoldVersionsResponse};
use rpc::{auth::Role, net::acceptor::Caller};
use scheduler::{Error, Now, Response, Scheduler, ServiceSafePoint};
use tonic::{Request, Status};
use types::{Code, TimeStamp, barrier::BarrierName, limits::SERVICE_ID_BYTES_MAX};

use super::{PdService, status};

/// The longest time for which a client's open transactions hold GC back, as in TiDB. A transaction
/// that was forgotten would otherwise fill the disks.
const HOLD_TIME_MAX: Duration = Duration::from_secs(24 * 3600);

/// Returns true if the scheduler keeps the barrier `name` for its own bookkeeping. Such a barrier
/// is hidden from the barrier lists that clients see, and only an admin may change it.
pub(crate) fn is_hidden_barrier(name: BarrierName<'_>) -> bool {
    name.is_internal() || matches!(name, BarrierName::Owner(_))
}

fn is_owner_record(barrier: &ServiceSafePoint) -> bool {
    matches!(barrier.name(), BarrierName::Owner(_))
}

/// Returns the authenticated client that sent `request`, or `None` if role-based authorization does
/// not apply to the request.
pub(super) fn caller_of<Q>(request: &Request<Q>) -> Option<Caller> {
    request.extensions().get::<Caller>().filter(|caller| caller.has_limits()).cloned()
}

/// Returns the ID of the owner record for the barrier `id`, up to but not including the owner's
/// name.
fn record_prefix(id: &[u8]) -> Vec<u8> {
    let hash = format!("{:016x}/", txn::deadlock::key_hash(id));
    BarrierName::Owner(hash.as_bytes()).to_bytes().into()
}

/// A request to set the GC barrier `id` to the timestamp `at`. A zero or negative TTL removes the
/// barrier instead.
pub(super) struct BarrierChange<'a> {
    pub(super) caller: Option<Caller>,
    pub(super) id: &'a [u8],
    pub(super) ttl_seconds: i64,
    pub(super) at: TimeStamp,
}

impl PdService {
    /// Sets or removes the barrier that protects a client's open transactions.
    pub(crate) async fn on_hold_versions(
        &self,
        request: Request<HoldVersionsRequest>,
        life_time: Duration,
    ) -> Result<HoldVersionsResponse, Status> {
        let caller = request.extensions().get::<Caller>();
        let request = request.get_ref();
        self.check_cluster(request.cluster_id)?;

        // The hold begins when the life time ends, so a snapshot of any kept version is protected.
        let age_max = life_time.saturating_add(HOLD_TIME_MAX);
        let client = (caller.and_then(Caller::name).unwrap_or_default(), request.client_id);

        let set = self.scheduler.run(|scheduler, now| {
            scheduler.set_client_barrier(now, client, request.oldest_ts.map(TimeStamp), age_max)
        });
        Ok(HoldVersionsResponse {
            protectable_min_ts: set.await.map_err(status)?.0,
            ttl_seconds: Scheduler::CLIENT_BARRIER_TTL_SECONDS,
        })
    }

    /// Checks that the caller may make `change` to a GC barrier. If so, calls `apply` to make the
    /// change, and then records the barrier's owner. `apply` is passed the TTL to use, which may be
    /// longer than the requested TTL.
    ///
    /// # Errors
    /// The outer error means that permission was denied. The inner error comes from the scheduler.
    pub(super) async fn change_barrier<T>(
        &self,
        change: BarrierChange<'_>,
        apply: impl FnOnce(&mut Scheduler, Now, i64) -> Result<Response<T>, Error>,
    ) -> Result<Result<T, Error>, Status> {
        change.authorize()?;

        let changed = self.scheduler.run(|scheduler, now| {
            let before = scheduler.gc_state(now)?;
            let ttl_seconds = match change.allowed_ttl(&before.value.barriers) {
                Ok(ttl_seconds) => ttl_seconds,
                Err(reason) => return Ok(Response { value: Err(reason), after: before.after }),
            };
            let applied = apply(scheduler, now, ttl_seconds)?;
            change.update_owner_records(scheduler, now, &before.value.barriers)?;
            Ok(Response { value: Ok(applied.value), after: scheduler.gc_state(now)?.after })
        });

        match changed.await {
            Ok(Ok(value)) => Ok(Ok(value)),
            Ok(Err(reason)) => Err(match &change.caller {
                Some(caller) => caller.reject(reason),
                None => Status::permission_denied(reason),
            }),
            Err(error) => Ok(Err(error)),
        }
    }
}

impl BarrierChange<'_> {
    /// Returns the ID of an owner record that names the caller as this barrier's owner. Returns
    /// `None` if the caller has no certificate name.
    fn caller_record(&self) -> Option<Vec<u8>> {
        let mut record = record_prefix(self.id);
        record.extend(self.caller.as_ref()?.name()?.as_bytes());
        record.truncate(SERVICE_ID_BYTES_MAX);
        Some(record)
    }

    /// Searches `barriers` for the barrier that is being changed. Returns that barrier, along with
    /// the record of its owner if there is one.
    fn find<'a>(
        &self,
        barriers: &'a [ServiceSafePoint],
    ) -> Option<(&'a ServiceSafePoint, Option<&'a ServiceSafePoint>)> {
        let barrier = barriers.iter().find(|barrier| barrier.service == self.id)?;
        let prefix = record_prefix(self.id);
        Some((barrier, barriers.iter().find(|record| record.service.starts_with(&prefix))))
    }

    /// Checks whether the caller may make this change, given the existing `barriers`. Returns the
    /// TTL that the barrier should get, or the reason why the change is denied.
    fn allowed_ttl(&self, barriers: &[ServiceSafePoint]) -> Result<i64, String> {
        let writer = self.caller.as_ref().filter(|caller| !caller.has_role(Role::Admin));
        let Some(caller) = writer else { return Ok(self.ttl_seconds) };
        let Some((barrier, record)) = self.find(barriers) else { return Ok(self.ttl_seconds) };

        let owner = match record {
            Some(record)
                if self.caller_record().is_some_and(|expected| record.service == expected) =>
            {
                None
            }
            Some(record) => {
                Some(String::from_utf8_lossy(&record.service[record_prefix(self.id).len()..]))
            }
            // The barrier was created before authorization was enabled, so its owner is unknown.
            // Allow the change, because the caller may be the service that created the barrier. The
            // exception is a backup's barrier, which stays protected.
            None => BarrierName::parse(self.id).is_backup().then(|| "a backup".into()),
        };

        match owner {
            None => Ok(self.ttl_seconds),
            // A caller that is not the owner may extend the barrier's TTL, as long as the timestamp
            // stays the same. This allows a backup to be resumed with a different certificate.
            Some(_) if self.ttl_seconds > 0 && self.at == barrier.safe_point => {
                Ok(self.ttl_seconds.max(barrier.ttl_seconds))
            }
            Some(owner) => Err(format!(
                "{} cannot move or remove the GC barrier {}: it belongs to {owner}, so the admin \
                 role is required [{}]",
                caller.name().unwrap_or_default(),
                types::key::display(self.id),
                Code::RoleMissing,
            )),
        }
    }

    /// Rejects a prefix-limited caller, and requires the admin role for a reserved barrier ID.
    fn authorize(&self) -> Result<(), Status> {
        let Some(caller) = &self.caller else { return Ok(()) };
        if let Some(scope) = caller.scope() {
            let name = caller.name().unwrap_or_default();
            let code = Code::RoleMissing;
            return Err(caller.reject(format!(
                "cannot change a GC barrier: it applies to all keys, but {name} may access only \
                 {scope} [{code}]"
            )));
        }

        let name = BarrierName::parse(self.id);
        if name == BarrierName::GcWorker || is_hidden_barrier(name) {
            caller.check(Role::Admin)?;
        }
        Ok(())
    }

    /// Updates the records that store barrier owners, after the change has been applied. Writes the
    /// changed barrier's owner record with the same TTL as the barrier, and removes the owner
    /// records of barriers that no longer exist. The RPC must not respond until these updates are
    /// durable.
    fn update_owner_records(
        &self,
        scheduler: &mut Scheduler,
        now: Now,
        before: &[ServiceSafePoint],
    ) -> Result<(), Error> {
        let after = scheduler.gc_state(now)?.value.barriers;
        let record = match self.find(before) {
            Some((_, Some(record))) => Some(record.service.to_vec()),
            Some((_, None)) if BarrierName::parse(self.id).is_backup() => None,
            _ => self.caller_record(),
        };

        // Keep an owner record only if its barrier existed both before and after the change. A
        // newly created barrier must not inherit the owner of an earlier barrier with the same ID.
        let existed_before =
            |barrier: &&ServiceSafePoint| before.iter().any(|old| old.service == barrier.service);
        let in_use: Vec<_> = after
            .iter()
            .filter(existed_before)
            .map(|barrier| record_prefix(&barrier.service))
            .collect();
        for stale in after.iter().filter(|barrier| is_owner_record(barrier)) {
            if !in_use.iter().any(|prefix| stale.service.starts_with(prefix)) {
                let _ =
                    scheduler.update_service_safe_point(now, &stale.service, 0, TimeStamp::ZERO)?;
            }
        }

        let barrier = self.find(&after).filter(|(barrier, _)| !is_owner_record(barrier));
        if let Some((barrier, _)) = barrier
            && let Some(record) = record
        {
            // A barrier that expires within a second reports a TTL of zero. Use a TTL of at least
            // one second for the owner record, because a zero TTL would remove the record.
            let ttl_seconds = barrier.ttl_seconds.max(1);
            let _ =
                scheduler.update_service_safe_point(now, &record, ttl_seconds, TimeStamp::MAX)?;
        }
        Ok(())
    }
}

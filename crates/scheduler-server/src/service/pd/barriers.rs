//! Authorization for GC barriers (service safe points).
//!
//! In a cluster with roles, a barrier belongs to the certificate name that set it. Only admins and
//! callers with that name may move or remove the barrier.
//!
//! The owner is stored as a second barrier, the *owner record*, which has the maximum timestamp and
//! therefore never blocks GC. Owner records need no new log format, and older schedulers replicate
//! and expire them like any other barrier.

use rpc::{auth::Role, net::acceptor::Caller};
use scheduler::{Error, Now, Response, Scheduler, ServiceSafePoint};
use tonic::{Request, Status};
use types::{Code, TimeStamp, limits::SERVICE_ID_BYTES_MAX};

use super::PdService;

/// The service ID under which older clients advance the txn safe point.
pub(super) const GC_WORKER: &[u8] = b"gc_worker";

/// The name prefix of owner records. The rest of a record's name is a hash of the barrier ID,
/// followed by the owner's name.
const OWNER_RECORD: &str = "tinykv-owner/";

/// The name prefix of the barriers that backups set.
const BACKUP: &[u8] = b"tinykv-backup-";

/// Returns true if `barrier` is an owner record. Listings omit owner records.
pub(crate) fn is_owner_record(barrier: &ServiceSafePoint) -> bool {
    barrier.service.starts_with(OWNER_RECORD.as_bytes())
}

/// Returns the caller of `request`, or `None` if the cluster has no roles.
pub(super) fn caller_of<Q>(request: &Request<Q>) -> Option<Caller> {
    request.extensions().get::<Caller>().filter(|caller| caller.has_limits()).cloned()
}

/// Returns the name prefix of the owner record that belongs to the barrier `id`.
fn record_prefix(id: &[u8]) -> Vec<u8> {
    format!("{OWNER_RECORD}{:016x}/", txn::deadlock::key_hash(id)).into_bytes()
}

/// A request to set a barrier, or to remove it if the TTL is not positive.
pub(super) struct BarrierChange<'a> {
    pub(super) caller: Option<Caller>,
    pub(super) id: &'a [u8],
    pub(super) ttl_seconds: i64,
    pub(super) at: TimeStamp,
}

impl PdService {
    /// Runs `apply` if the caller is authorized to make `change`, and updates the owner record.
    /// `apply` receives the TTL to use.
    ///
    /// # Errors
    /// The outer error means that permission was denied. The inner error comes from the scheduler.
    pub(super) async fn change_barrier<T>(
        &self,
        change: BarrierChange<'_>,
        apply: impl FnOnce(&mut Scheduler, Now, i64) -> Result<Response<T>, Error>,
    ) -> Result<Result<T, Error>, Status> {
        if let Some(caller) = &change.caller {
            if let Some(scope) = caller.scope() {
                let (name, code) = (caller.name().unwrap_or_default(), Code::RoleMissing);
                return Err(caller.reject(format!(
                    "cannot change a GC barrier: it applies to all keys, but {name} may access \
                     only {scope} [{code}]"
                )));
            }
            if change.id == GC_WORKER || change.id.starts_with(OWNER_RECORD.as_bytes()) {
                caller.check(Role::Admin)?;
            }
        }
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
    /// Returns the name of the owner record that would make the caller the barrier's owner.
    fn caller_record(&self) -> Option<Vec<u8>> {
        let mut record = record_prefix(self.id);
        record.extend(self.caller.as_ref()?.name()?.as_bytes());
        record.truncate(SERVICE_ID_BYTES_MAX);
        Some(record)
    }

    /// Finds the barrier and its owner record in `barriers`.
    fn find<'a>(
        &self,
        barriers: &'a [ServiceSafePoint],
    ) -> Option<(&'a ServiceSafePoint, Option<&'a ServiceSafePoint>)> {
        let barrier = barriers.iter().find(|barrier| barrier.service == self.id)?;
        let prefix = record_prefix(self.id);
        Some((barrier, barriers.iter().find(|record| record.service.starts_with(&prefix))))
    }

    /// Returns the TTL to apply the change with, or the reason the change is denied.
    fn allowed_ttl(&self, barriers: &[ServiceSafePoint]) -> Result<i64, String> {
        let writer = self.caller.as_ref().filter(|caller| !caller.has_role(Role::Admin));
        let Some((caller, (barrier, record))) = writer.zip(self.find(barriers)) else {
            return Ok(self.ttl_seconds);
        };
        let owner = match record {
            Some(record)
                if self.caller_record().is_some_and(|expected| record.service == expected) =>
            {
                None
            }
            Some(record) => {
                Some(String::from_utf8_lossy(&record.service[record_prefix(self.id).len()..]))
            }
            // A barrier created before roles were enabled has no owner record. The service that set
            // it must still be able to advance it, so only backup barriers are protected.
            None => self.id.starts_with(BACKUP).then(|| "a backup".into()),
        };
        match owner {
            None => Ok(self.ttl_seconds),
            // Any writer may extend a barrier's TTL, so that a backup can be resumed with another
            // certificate.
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

    /// Writes an owner record with the same TTL as the barrier, and removes the records of barriers
    /// that no longer exist. The RPC must not respond until these changes are durable.
    fn update_owner_records(
        &self,
        scheduler: &mut Scheduler,
        now: Now,
        before: &[ServiceSafePoint],
    ) -> Result<(), Error> {
        let after = scheduler.gc_state(now)?.value.barriers;
        let record = match self.find(before) {
            Some((_, Some(record))) => Some(record.service.to_vec()),
            Some((_, None)) if self.id.starts_with(BACKUP) => None,
            _ => self.caller_record(),
        };
        // A record is stale unless its barrier existed both before and after the change.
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
        if let Some(((barrier, _), record)) = barrier.zip(record) {
            // A barrier that expires within a second reports a TTL of zero. Writing the record with
            // a TTL of zero would remove it.
            let ttl_seconds = barrier.ttl_seconds.max(1);
            let _ =
                scheduler.update_service_safe_point(now, &record, ttl_seconds, TimeStamp::MAX)?;
        }
        Ok(())
    }
}

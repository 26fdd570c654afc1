//! Handles the locks that name a key which no request can lock, because it is empty, too long or
//! has no keyspace prefix.
//!
//! A store rejects a new lock with such a primary or async-commit secondary. Earlier releases have
//! stored them, so a request that resolves a transaction must not fail on such a key. The key has
//! never been prewritten and never will be. It therefore counts as rolled back, without a record.

use proto::kvrpcpb::{Action, CheckTxnStatusRequest, CheckTxnStatusResponse, Context};
use rpc::convert;
use txn::KeyError;
use types::{Bytes, TimeStamp};

use crate::kv::{KvService, errors::KeyErrorResponse};

impl KvService {
    /// Rejects locks on the keys `locked` that could never be resolved, because `primary` or one of
    /// `secondaries` cannot be locked.
    pub(super) fn check_resolvable<'a>(
        &self,
        locked: impl Iterator<Item = &'a Bytes>,
        primary: &Bytes,
        secondaries: &[Bytes],
    ) -> Result<(), KeyError> {
        let problem = |role: &str, key: &Bytes| {
            let error = self.storage().check_lockable(key).err()?;
            Some(KeyError::InvalidRequest(format!("invalid {role} key: {error}")))
        };
        let in_secondaries = || secondaries.iter().find_map(|key| problem("secondary", key));
        let Some(error) = problem("primary", primary).or_else(in_secondaries) else {
            return Ok(());
        };

        // A request that locks nothing needs no primary. The executor reports an invalid locked key
        // with a more specific code.
        let mut locked = locked.peekable();
        let would_lock = locked.peek().is_some() && locked.all(|key| self.is_lockable(key));
        if would_lock { Err(error) } else { Ok(()) }
    }

    pub(super) fn is_lockable(&self, key: &Bytes) -> bool {
        self.storage().check_lockable(key).is_ok()
    }

    /// Responds to a status check whose primary cannot be locked. The caller still waits for the
    /// TTL of the lock that it has encountered, as for any missing primary.
    pub(super) fn unlockable_status(
        &self,
        request: CheckTxnStatusRequest,
    ) -> CheckTxnStatusResponse {
        let mut response = CheckTxnStatusResponse::default();
        if !request.rollback_if_not_exist {
            let start_ts = TimeStamp(request.lock_ts);
            let error = KeyError::TxnNotFound { start_ts, primary: request.primary_key };
            response = CheckTxnStatusResponse::from_key_error(error);
        } else if request.resolving_pessimistic_lock {
            response.set_action(Action::LockNotExistDoNothing);
        } else {
            response.set_action(Action::LockNotExistRollback);
        }
        self.if_routed_here(request.context.as_ref(), response)
    }

    /// Returns `response`, unless the request is misrouted. The key may be valid in the cluster that
    /// the client has meant.
    pub(super) fn if_routed_here<A: KeyErrorResponse>(
        &self,
        context: Option<&Context>,
        response: A,
    ) -> A {
        match self.storage().check_route(&convert::context(context)) {
            Ok(()) => response,
            Err(error) => A::failed(&error),
        }
    }
}

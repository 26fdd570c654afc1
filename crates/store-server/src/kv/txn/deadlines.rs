//! Keeps deadlines away from the stores and tools of release 0.5.0, which do not know them.

use std::sync::atomic::Ordering;

use proto::kvrpcpb::Context;
use storage::Error;
use types::{FeatureLevel, RegionError, limits};

use crate::kv::KvService;

/// The request sources of 0.5.0's backups and copies.
const COPYING_SOURCES: [&str; 2] = [client::wire::BACKUP_SOURCE, "tinykv_copy"];

impl KvService {
    /// Checks that the cluster's feature level includes deadlines. Until it does, each call asks the
    /// scheduler, so that a write succeeds right after `tinykv level raise`.
    pub(super) async fn check_deadlines_enabled(&self) -> Result<(), Error> {
        if self.may_write_deadlines.load(Ordering::Relaxed) {
            return Ok(());
        }

        let state = Box::pin(self.scheduler().cluster_state()).await.map_err(|error| {
            let reason = format!("cannot fetch the cluster's feature level: {error}");
            RegionError::ServerIsBusy { reason, retry_after: limits::RETRY_STOPPED_AFTER }
        })?;
        if state.level < FeatureLevel::DEADLINES {
            return Err(Error::DeadlinesNotEnabled(state.level));
        }

        // A feature level never decreases.
        self.may_write_deadlines.store(true, Ordering::Relaxed);
        Ok(())
    }
}

/// Returns true if a request comes from a tool that would copy a key without its deadline. The copy
/// would then never expire.
pub(super) fn would_drop_deadlines(context: Option<&Context>) -> bool {
    context.is_some_and(|context| {
        !context.tinykv_knows_deadlines && COPYING_SOURCES.contains(&&*context.request_source)
    })
}

/// Returns the error for such a tool, once its response would have a deadline.
pub(super) fn deadline_dropped() -> Error {
    let message = "cannot back up or copy a transactional key with a TTL: this version of tinykv \
                   would drop its expiry time; run the command with the binary of the cluster's nodes";
    Error::InvalidRequest(message.to_owned())
}

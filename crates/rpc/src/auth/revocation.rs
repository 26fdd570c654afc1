//! Notices when the client of an open connection loses access.
//!
//! A stream is authorized when it opens, and may stay open forever. Closing the connection ends
//! every kind of stream, including idle and forwarded ones, without a check in each service. The
//! client then reconnects with whatever access it has left.

use std::{future::pending, sync::Arc, time::Duration};

use tls::{Grant, Identity};
use tokio::time::sleep;

use super::Authorizer;

/// How often an open connection or stream compares its access with the roles file.
pub const RECHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Watches the access of one connection. The default is for a connection whose access is fixed.
#[derive(Default)]
pub(crate) struct Revocation {
    client: Option<(Arc<Authorizer>, Identity)>,
    grant: Option<Grant>,
}

impl Revocation {
    /// Records the access of `identity`. Call this before authorizing anything.
    pub(crate) fn new(authorizer: &Arc<Authorizer>, identity: &Identity) -> Revocation {
        if authorizer.file_for(identity).is_none() {
            return Revocation::default();
        }
        let grant = authorizer.grant(identity);
        Revocation { client: Some((Arc::clone(authorizer), identity.clone())), grant }
    }

    /// Waits until the client has lost a role or some of its keys.
    pub(crate) async fn wait(mut self) {
        let Some((authorizer, identity)) = self.client else { return pending().await };
        loop {
            sleep(RECHECK_INTERVAL).await;
            let new = authorizer.grant(&identity);
            if let Some(old) = &self.grant
                && new
                    .as_ref()
                    .is_none_or(|new| new.role < old.role || !old.prefix.starts_with(&new.prefix))
            {
                let name = identity.name;
                tracing::info!(name, "closing connection: the client's access was reduced");
                return;
            }
            self.grant = new;
        }
    }

    /// Gives the requests of a revoked client time to finish, or to report the reason.
    pub(crate) async fn grace_period() {
        // A pause of the process can use up only one of two sleeps.
        sleep(RECHECK_INTERVAL).await;
        sleep(RECHECK_INTERVAL).await;
    }
}

//! Lets the first store of an empty cluster choose the API mode, as in TiKV, unless a scheduler
//! member has a configured API mode.
//!
//! A scheduler without `storage.api` starts with v1 as a placeholder. A new store requests its own
//! mode before it creates its data directory. If another store has already chosen a different mode,
//! the new store is therefore rejected before it has written anything to disk.

use std::{
    collections::BTreeSet,
    sync::{MutexGuard, PoisonError},
};

use config::ApiModeSource;
use proto::internal::MemberHello;
use rpc::{net::listen, process::Process};
use scheduler::Error;
use types::ApiMode;

use super::LocalMember;

impl LocalMember {
    /// Returns true if every member lets the first store choose the API mode. A member forbids the
    /// choice if it has a configured mode or runs an older binary. Each member states its position
    /// in the hello message that opens its stream. Every running member has a stream to the leader,
    /// so the leader has this information for all of them.
    fn may_choose_api_mode(&self) -> bool {
        let mut requiring = self.requiring_api_mode().clone();
        let _ = self.scheduler.inspect(|core| requiring.retain(|id| !core.is_removed(*id)));
        self.api_source == ApiModeSource::Cluster && requiring.is_empty()
    }

    /// Records whether the sender of `hello` lets the first store choose the API mode.
    pub(super) fn record_api_source(&self, hello: &MemberHello) {
        if hello.adopts_api_mode {
            self.requiring_api_mode().remove(&hello.from)
        } else {
            self.requiring_api_mode().insert(hello.from)
        };
    }

    fn requiring_api_mode(&self) -> MutexGuard<'_, BTreeSet<u64>> {
        self.requiring_api_mode.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the cluster's API mode to `requested` if no mode has been chosen yet. Returns the mode
    /// in effect.
    ///
    /// # Errors
    /// Fails if this member is not the leader or has stopped.
    pub(crate) async fn choose_api_mode(&self, requested: ApiMode) -> Result<ApiMode, Error> {
        let may_choose = self.may_choose_api_mode();
        let chosen = self.scheduler.run(move |scheduler, _| {
            if may_choose {
                Ok(scheduler.choose_api_mode(requested))
            } else {
                Ok(scheduler.api_mode_response())
            }
        });
        chosen.await
    }
}

/// Passes the cluster's API mode to the authorizer, which needs it to interpret the key prefixes of
/// roles. Sets the current mode immediately, and returns a future that applies later changes.
pub(crate) fn sync_to_authorizer(
    local_member: &LocalMember,
    process: &Process,
) -> impl Future<Output = ()> + use<> {
    let (mut modes, source) =
        (local_member.scheduler.subscribe_api_mode(), local_member.api_source);
    let authorizer = process.access.authorizer.clone();
    let apply = move |mode| authorizer.iter().for_each(|authorizer| authorizer.set_api(mode));
    apply(*modes.borrow_and_update());
    let draining = listen::until_draining(process.phase());
    let apply_changes = async move {
        while modes.changed().await.is_ok() {
            let api = *modes.borrow_and_update();
            apply(api);
            if source == ApiModeSource::Cluster {
                tracing::info!(%api, "cluster API mode changed");
            } else {
                tracing::warn!(
                    %api,
                    "the first store chose the API mode while this scheduler was offline; change \
                     or remove this scheduler's storage.api"
                );
            }
        }
    };
    async move {
        tokio::select! {
            () = apply_changes => {}
            () = draining => {}
        }
    }
}

//! Decides the API mode of a new cluster. As in TiKV, the first store to join chooses the mode,
//! unless a scheduler member has `storage.api` set.
//!
//! A scheduler without `storage.api` starts with v1 as a placeholder. A new store asks the
//! scheduler for the mode it wants before it creates its data directory. If the cluster already has
//! a different mode, the store is therefore rejected before it has written anything to disk.

use config::ApiModeSource;
use proto::internal::MemberHello;
use rpc::{net::listen, process::Process};
use scheduler::Error;
use types::ApiMode;

use super::LocalMember;

impl LocalMember {
    /// Returns true if no scheduler member requires a fixed API mode, so that the first store to
    /// join may choose the cluster's mode. A member requires a fixed mode if it has `storage.api`
    /// set.
    ///
    /// Each member reports this requirement in the hello message that opens its Raft stream. Every
    /// running member has a stream to the leader, so on the leader the result covers all running
    /// members.
    fn may_choose_api_mode(&self) -> bool {
        let mut requiring = self.requiring_api_mode.lock().clone();
        let _ = self.scheduler.inspect(|core| requiring.retain(|id| !core.is_removed(*id)));
        self.api_source == ApiModeSource::Cluster && requiring.is_empty()
    }

    /// Records whether the member that sent `hello` requires a fixed API mode, or will adopt the
    /// mode that the first store chooses.
    pub(super) fn record_api_source(&self, hello: &MemberHello) {
        if hello.adopts_api_mode {
            self.requiring_api_mode.lock().remove(&hello.from)
        } else {
            self.requiring_api_mode.lock().insert(hello.from)
        };
    }

    /// Sets the cluster's API mode to `requested`, unless a mode has already been chosen or a
    /// scheduler member requires a fixed mode. Returns the cluster's resulting mode.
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

/// Keeps the authorizer informed of the cluster's API mode. A role can be limited to a key prefix,
/// and the authorizer needs the API mode to know how that prefix is encoded.
///
/// Passes on the current mode immediately, and returns a future that passes on later changes.
pub(crate) fn sync_to_authorizer(
    local_member: &LocalMember,
    process: &Process,
) -> impl Future<Output = ()> + use<> {
    let mut modes = local_member.scheduler.subscribe_api_mode();
    let source = local_member.api_source;
    let authorizer = process.access.authorizer.clone();
    let apply = move |mode| {
        if let Some(authorizer) = &authorizer {
            authorizer.set_api(mode);
        }
    };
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

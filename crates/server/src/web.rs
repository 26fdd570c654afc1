//! Mounts the dashboard and the JSON API on a scheduler's port.

use std::sync::Arc;

use axum::Router;
use config::Config;
use rpc::process::Process;
use scheduler_server::web::PdService;
use tokio::task::JoinSet;
use types::{ClusterId, FeatureLevel, KeyMode, keyspace::DEFAULT_KEY_MODE};

/// Builds the routes that a scheduler serves in addition to PD's API.
pub(crate) fn mount(
    config: &Arc<Config>,
    pd: &PdService,
    process: &Process,
    tasks: &mut JoinSet<()>,
) -> Router {
    let dashboard = dashboard::start(config, pd, process, tasks);
    dashboard.merge(data_api::router(config, Box::new(ApiHost(pd.clone())), process))
}

/// Gives the JSON API access to the local scheduler member.
#[derive(Debug)]
struct ApiHost(PdService);

impl data_api::Host for ApiHost {
    fn cluster_id(&self) -> ClusterId {
        self.0.cluster_id()
    }

    fn address(&self) -> &str {
        &self.0.member().client_address
    }

    fn member_addresses(&self) -> Vec<String> {
        match self.0.members() {
            Ok((members, _)) => members.into_iter().map(|member| member.client_address).collect(),
            Err(error) => {
                tracing::debug!(%error, "cannot list the scheduler members");
                Vec::new()
            }
        }
    }

    fn key_mode(&self) -> Option<KeyMode> {
        let mode = self.0.scheduler().inspect(|member| member.state().key_mode().ok()?.value);
        mode.ok()?
    }

    fn default_key_mode(&self, keyspace: u32) -> Option<KeyMode> {
        let found = self.0.scheduler().inspect(|member| member.state().keyspace_by_id(keyspace));
        match found.ok()?.ok()?.value.config.get(DEFAULT_KEY_MODE) {
            Some(name) => KeyMode::from_short_name(name),
            None => Some(KeyMode::Raw),
        }
    }

    fn feature_level(&self) -> Option<FeatureLevel> {
        self.0.scheduler().inspect(|member| member.state().level()).ok()
    }
}

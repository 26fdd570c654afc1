//! Keeps a store's live settings in sync with the scheduler.
//!
//! A store does not persist the overrides. It cannot start without the scheduler, and it fetches them
//! before it opens its regions. While the scheduler is unreachable, the store keeps its last values.

use std::sync::Arc;

use config::{Changes, Config, Overrides};
use proto::internal::{
    ChangeSettingsRequest, ChangeSettingsResponse, SettingsReport, SyncSettingsRequest,
    SyncSettingsResponse,
};
use rpc::{
    live_config::{LiveConfig, POLL_INTERVAL},
    net::listen,
    process::Process,
    timer,
};
use tokio::sync::Mutex;
use types::{Code, StoreId};

use super::{Result, SchedulerClient};

/// Passes a new configuration to the components that do not read the [`LiveConfig`] themselves.
pub(crate) type Reconfigure = Box<dyn Fn(&Config) + Send + Sync>;

/// A store's link to the cluster's live settings.
pub(crate) struct SettingsSync {
    store: StoreId,
    scheduler: SchedulerClient,
    config: LiveConfig,
    reconfigure: Reconfigure,
    /// Whether the next request carries a report. The lock is held during a sync, so that older
    /// overrides never replace newer ones.
    should_report: Mutex<bool>,
}

impl SettingsSync {
    pub(crate) fn new(
        store: StoreId,
        scheduler: SchedulerClient,
        config: LiveConfig,
        reconfigure: Reconfigure,
    ) -> SettingsSync {
        SettingsSync { store, scheduler, config, reconfigure, should_report: Mutex::new(true) }
    }

    /// Returns the store's current configuration.
    pub(crate) fn config(&self) -> Arc<Config> {
        self.config.current()
    }

    /// Polls the scheduler until the process drains.
    pub(crate) async fn run(self: Arc<Self>, process: Process) {
        let poll = async {
            let mut ticks = timer::ticks(POLL_INTERVAL);
            loop {
                self.sync().await;
                ticks.tick().await;
            }
        };
        tokio::select! {
            () = poll => {}
            () = listen::until_draining(process.phase()) => {}
        }
    }

    /// Changes settings on all nodes, and applies them to this store at once. The inner error is
    /// the reason why the scheduler rejected the changes.
    pub(crate) async fn change(&self, changes: Changes) -> Result<Result<(), String>> {
        let mut request = ChangeSettingsRequest::default();
        for (name, value) in changes.0 {
            match value {
                Some(value) => drop(request.set.insert(name, value)),
                None => request.reset.push(name),
            }
        }

        let rejection = self.scheduler.change_settings(request).await?.rejection;
        if !rejection.is_empty() {
            return Ok(Err(rejection));
        }
        self.sync().await;
        Ok(Ok(()))
    }

    /// Fetches and applies the overrides. If the scheduler asks for a report, a second request
    /// confirms the new values.
    async fn sync(&self) {
        let mut should_report = self.should_report.lock().await;
        for _ in 0..2 {
            let report = should_report.then(|| self.report());
            let response = match self.scheduler.sync_settings(self.store, report).await {
                Ok(response) => response,
                // The heartbeat task warns about an unreachable scheduler.
                Err(error) => return tracing::debug!(%error, "cannot fetch live settings"),
            };

            if self.config.apply(Overrides(response.overrides)) {
                (self.reconfigure)(&self.config());
            }
            *should_report = response.needs_report;
            if !response.needs_report {
                return;
            }
        }
    }

    fn report(&self) -> SettingsReport {
        let settings = self.config().describe().into_iter();
        let values = settings.map(|setting| (setting.name, setting.value)).collect();
        SettingsReport { overrides: self.config.overrides().0, values }
    }
}

/// The RPCs for live settings. They fill in the request's cluster ID.
impl SchedulerClient {
    /// Returns the configuration of a starting store: `base` with the cluster's overrides.
    pub(crate) async fn live_config(&self, store: StoreId, base: Config) -> Result<LiveConfig> {
        let overrides = match self.sync_settings(store, None).await {
            // An older scheduler has no live settings for stores.
            Err(error) if error.code == Code::Unsupported => Overrides::default(),
            response => Overrides(response?.overrides),
        };

        let config = LiveConfig::new(&format!("store {store}"), Arc::new(base));
        config.apply(overrides);
        Ok(config)
    }

    async fn sync_settings(
        &self,
        store: StoreId,
        report: Option<SettingsReport>,
    ) -> Result<SyncSettingsResponse> {
        let mut request = SyncSettingsRequest { cluster_id: 0, store_id: store.0, report };
        Ok(match &self.leader_client()? {
            SchedulerClient::Local(local) => {
                request.cluster_id = local.cluster_id.0;
                local.internal.sync_settings(request).await?
            }
            SchedulerClient::Remote(scheduler) => scheduler.sync_settings(request).await?,
        })
    }

    async fn change_settings(
        &self,
        mut request: ChangeSettingsRequest,
    ) -> Result<ChangeSettingsResponse> {
        Ok(match &self.leader_client()? {
            SchedulerClient::Local(local) => {
                request.cluster_id = local.cluster_id.0;
                local.internal.change_settings(request).await?
            }
            SchedulerClient::Remote(scheduler) => scheduler.change_settings(request).await?,
        })
    }
}

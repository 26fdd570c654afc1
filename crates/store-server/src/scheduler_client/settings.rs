//! Keeps a store's live settings in sync with the scheduler.
//!
//! A store does not persist the overrides. It cannot start without the scheduler, and it fetches them
//! before it opens its regions. While the scheduler is unreachable, the store keeps its last values.
//! The fencing token of a standby travels with the settings, so the same holds for it. So does the
//! time by which keys expire.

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
use runtime::{Clock as _, real::RealClock};
use storage::{ClusterClock, Storage};
use tokio::{sync::Mutex, time::Instant};
use types::{StoreId, timestamp::ClusterTime};

use super::{Result, SchedulerClient};
use crate::kv::standby::WriteFence;

/// Passes a new configuration to the components that do not read the [`LiveConfig`] themselves.
pub(crate) type Reconfigure = Box<dyn Fn(&Config) + Send + Sync>;

/// A store's link to the cluster's live settings.
pub(crate) struct SettingsSync {
    store: StoreId,
    scheduler: SchedulerClient,
    config: LiveConfig,
    fence: Arc<WriteFence>,
    clock: Option<Arc<ClusterClock>>,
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
        fence: Arc<WriteFence>,
        clock: Option<Arc<ClusterClock>>,
        reconfigure: Reconfigure,
    ) -> SettingsSync {
        SettingsSync {
            store,
            scheduler,
            config,
            fence,
            clock,
            reconfigure,
            should_report: Mutex::new(true),
        }
    }

    /// Returns the store's current configuration.
    pub(crate) fn config(&self) -> Arc<Config> {
        self.config.current()
    }

    /// Polls the scheduler until the process drains.
    pub(crate) async fn run(self: Arc<Self>, storage: Storage, process: Process) {
        let poll = async {
            let mut ticks = timer::ticks(POLL_INTERVAL);
            loop {
                self.sync().await;
                ticks.tick().await;
            }
        };
        let confirm = async {
            loop {
                self.fence.confirm_next(&storage).await;
                self.sync().await;
            }
        };

        tokio::select! {
            () = confirm => {}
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
            let polled_at = Instant::now();
            let token = self.fence.confirmed();
            let clock = self.clock.as_deref();
            let poll = self.scheduler.sync_settings(self.store, report, token, clock);
            let response = match poll.await {
                Ok(response) => response,
                // The heartbeat task warns about an unreachable scheduler.
                Err(error) => return tracing::debug!(%error, "cannot fetch live settings"),
            };

            self.fence.set_start_ts(response.standby_start_ts);
            self.fence.set_token(response.standby_token, polled_at);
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
    /// Returns the configuration of a starting store, which is `base` with the cluster's overrides,
    /// and its write fence. Also sets `clock`.
    pub(crate) async fn live_config(
        &self,
        store: StoreId,
        base: Config,
        clock: Option<&ClusterClock>,
    ) -> Result<(LiveConfig, Arc<WriteFence>)> {
        let polled_at = Instant::now();
        let response = self.sync_settings(store, None, 0, clock).await?;

        let fence = Arc::new(WriteFence::default());
        fence.set_start_ts(response.standby_start_ts);
        fence.set_token(response.standby_token, polled_at);
        let config = LiveConfig::new(&format!("store {store}"), Arc::new(base));
        config.apply(Overrides(response.overrides));
        Ok((config, fence))
    }

    async fn sync_settings(
        &self,
        store: StoreId,
        report: Option<SettingsReport>,
        standby_token: u64,
        clock: Option<&ClusterClock>,
    ) -> Result<SyncSettingsResponse> {
        // The poll also carries the clock, because heartbeats are too rare for the TSO.
        let clock_ms = Some(RealClock::new().wall_ms());
        let mut request = SyncSettingsRequest {
            cluster_id: 0,
            store_id: store.0,
            report,
            standby_token,
            clock_ms,
        };
        let poll = clock.map(|clock| (clock, clock.start_poll()));
        let response = match &self.leader_client()? {
            SchedulerClient::Local(local) => {
                request.cluster_id = local.cluster_id.0;
                local.internal.sync_settings(request).await?
            }
            SchedulerClient::Remote(scheduler) => scheduler.sync_settings(request).await?,
        };

        if let (Some((clock, sent_at)), Some(unix_ms)) = (poll, response.time_ms) {
            let is_confirmed = response.is_time_confirmed;
            clock.observe(ClusterTime { unix_ms, is_confirmed }, sent_at);
        }
        Ok(response)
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

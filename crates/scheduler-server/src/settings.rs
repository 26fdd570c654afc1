//! The cluster's live settings. Every route that changes a setting uses [`Settings`].
//!
//! The overrides are part of the replicated state, from which each member applies them. Stores poll
//! the leader for the overrides, and report the values with which they run.

pub(crate) mod mixes;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use config::{ChangeError, Changes, Config, MAX_REPLICAS, Overrides};
use health::Finding;
use proto::internal::{SettingsReport, SyncSettingsResponse};
use rpc::{
    live_config::{LiveConfig, POLL_INTERVAL},
    net::listen,
    process::Process,
    timer,
};
use scheduler::{ClusterConfig, Error, GC_LIFE_TIME, Response, Result, Scheduler, StoreFilter};
use scheduler_group::SchedulerHandle;
use tokio::time::Instant;
use types::{StoreId, sync::Mutex};

/// A report expires if its store has not polled for this long. The store may have restarted with
/// another configuration, and reported that to another leader.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// A member's handle to the live settings. Clones share the state.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    scheduler: SchedulerHandle,
    config: LiveConfig,
    reports: Arc<Mutex<BTreeMap<StoreId, Report>>>,
}

#[derive(Debug)]
struct Report {
    polled_at: Instant,
    settings: SettingsReport,
}

impl Report {
    /// Returns whether the store is running, and has applied `overrides`.
    fn is_current(&self, overrides: &BTreeMap<String, String>) -> bool {
        self.polled_at.elapsed() < REPORT_TIMEOUT && self.settings.overrides == *overrides
    }
}

/// The settings of the whole cluster.
#[derive(Debug)]
pub(crate) struct Overview {
    pub(crate) overrides: Overrides,
    /// The configuration of the scheduler leader.
    pub(crate) config: Config,
    /// The values of each store, or `None` if the store has not confirmed the current overrides.
    pub(crate) stores: BTreeMap<StoreId, Option<BTreeMap<String, String>>>,
}

impl Settings {
    /// Creates the settings of a member that was started with `base`.
    pub(crate) fn new(scheduler: SchedulerHandle, base: Arc<Config>) -> Settings {
        let config = LiveConfig::new(&format!("scheduler {}", scheduler.member_id()), base);
        let settings = Settings { scheduler, config, reports: Arc::default() };
        settings.refresh();
        settings
    }

    /// Returns this member's configuration. It may lag behind the committed overrides, or include
    /// a change that is not committed yet.
    pub(crate) fn config(&self) -> &LiveConfig {
        &self.config
    }

    /// Applies replicated changes to this member, until the process starts shutting down.
    pub(crate) async fn follow(self, process: Process) {
        let mut ticks = timer::ticks(POLL_INTERVAL);
        loop {
            tokio::select! {
                _ = ticks.tick() => self.refresh(),
                () = listen::until_draining(process.phase()) => return,
            }
        }
    }

    /// Returns the leader's configuration with the committed overrides.
    pub(crate) async fn committed(&self) -> Result<Config> {
        Ok(self.config.base().with_overrides(&self.overrides().await?))
    }

    /// Returns this member's configuration with the overrides in `scheduler`, which do not lag.
    pub(crate) fn in_state(&self, scheduler: &Scheduler) -> Config {
        self.config.base().with_overrides(&self.read(scheduler))
    }

    /// Validates, persists and applies `changes`. Changes nothing if one of them is rejected.
    pub(crate) async fn change(
        &self,
        changes: &Changes,
    ) -> Result<std::result::Result<(), ChangeError>> {
        let changed = self.scheduler.run(|scheduler, _| {
            let old = self.read(scheduler);
            let new = old.changed(self.config.base(), changes);
            if let Ok(new) = &new {
                self.write(scheduler, &old, new)?;
            }
            Ok(committed(scheduler, (old, new)))
        });

        let (old, new) = changed.await?;
        Ok(new.map(|new| {
            log_changes(&old, &new);
            self.refresh();
        }))
    }

    /// Validates `changes` under the scheduler's lock, and returns the resulting overrides.
    pub(crate) fn check(&self, scheduler: &Scheduler, changes: &Changes) -> Result<Overrides> {
        let changed = self.read(scheduler).changed(self.config.base(), changes);
        changed.map_err(|error| Error::invalid(error.message))
    }

    /// Like [`Settings::change`], but as part of a larger change. The caller waits for the commit.
    pub(crate) fn apply(&self, scheduler: &mut Scheduler, changes: &Changes) -> Result<()> {
        let old = self.read(scheduler);
        let new = self.check(scheduler, changes)?;
        self.write(scheduler, &old, &new)?;
        log_changes(&old, &new);
        Ok(())
    }

    /// Stores the `gc.life-time` of a cluster that was created without a default for it.
    pub(crate) async fn store_upgraded_life_time(&self) -> Result<()> {
        let stored = self.scheduler.run(|scheduler, _| {
            if scheduler.predates_default_gc() {
                self.apply(scheduler, &Changes::default())?;
            }
            Ok(committed(scheduler, ()))
        });
        stored.await
    }

    /// Records a store's poll and its report, and returns the overrides.
    pub(crate) async fn sync(
        &self,
        store: StoreId,
        report: Option<SettingsReport>,
    ) -> Result<SyncSettingsResponse> {
        let Overrides(overrides) = self.overrides().await?;

        let polled_at = Instant::now();
        let mut reports = self.reports.lock();
        reports.retain(|_, report| polled_at < report.polled_at + REPORT_TIMEOUT);
        let previous = reports.remove(&store).map(|report| report.settings);
        let current = report.or(previous).filter(|settings| settings.overrides == overrides);
        let needs_report = current.is_none();
        reports.extend(current.map(|settings| (store, Report { polled_at, settings })));

        Ok(SyncSettingsResponse { overrides, needs_report, ..Default::default() })
    }

    /// Returns the settings of the leader and of all stores.
    pub(crate) async fn overview(&self) -> Result<Overview> {
        let overrides = self.overrides().await?;
        let stores =
            self.scheduler.run(|scheduler, _| scheduler.all_stores(StoreFilter::ExceptTombstone));
        let stores = match stores.await {
            Err(Error::NotBootstrapped) => Vec::new(),
            stores => stores?,
        };

        let reports = self.reports.lock();
        let values = |id| {
            let report = reports.get(&id).filter(|report| report.is_current(&overrides.0))?;
            Some(report.settings.values.clone())
        };
        let mut by_store = BTreeMap::new();
        for info in &stores {
            by_store.insert(info.store.id, values(info.store.id));
        }
        Ok(Overview {
            config: self.config.base().with_overrides(&overrides),
            overrides,
            stores: by_store,
        })
    }

    /// Returns a note for each setting that differs between the running stores, or between `members`.
    pub(crate) fn mixes<'a>(
        &self,
        members: impl Iterator<Item = (u64, &'a mixes::Values)>,
    ) -> Vec<Finding> {
        let Overrides(overrides) = self.config.overrides();
        let reports = self.reports.lock();
        let current = reports.iter().filter(|(_, report)| report.is_current(&overrides));

        let mut notes = mixes::of_stores(current.map(|(id, it)| (id.0, &it.settings.values)));
        notes.extend(mixes::of_members(members, &overrides));
        notes
    }

    async fn overrides(&self) -> Result<Overrides> {
        self.scheduler.run(|scheduler, _| Ok(committed(scheduler, self.read(scheduler)))).await
    }

    fn refresh(&self) {
        // Apply under the scheduler's lock, so that older overrides never replace newer ones.
        let applied = self.scheduler.inspect(|member| self.config.apply(self.read(member.state())));
        if let Err(error) = applied {
            tracing::debug!(%error, "cannot read live settings");
        }
    }

    fn read(&self, scheduler: &Scheduler) -> Overrides {
        let mut overrides = Overrides::from_persisted(scheduler.settings());
        if let Ok(Response { value: ClusterConfig { max_peer_count }, .. }) =
            scheduler.cluster_config()
            && max_peer_count as usize != self.config.base().replication.max_replicas
        {
            overrides.0.insert(MAX_REPLICAS.to_owned(), max_peer_count.to_string());
        }

        // An upgrade must not erase history. The next write stores this override.
        if scheduler.predates_default_gc() && self.config.base().is_default(GC_LIFE_TIME) {
            overrides.0.entry(GC_LIFE_TIME.to_owned()).or_insert_with(|| "0s".to_owned());
        }
        overrides
    }

    /// Replaces the overrides. The caller must wait until the change is committed.
    fn write(&self, scheduler: &mut Scheduler, old: &Overrides, new: &Overrides) -> Result<()> {
        let config = self.config.base().with_overrides(new);

        // Only this step can fail, so it comes first.
        if new.0.contains_key(MAX_REPLICAS) {
            let max_peer_count = u32::try_from(config.replication.max_replicas).unwrap_or(u32::MAX);
            let _ = scheduler.put_cluster_config(ClusterConfig { max_peer_count })?;
        }
        let _ = scheduler.put_settings(new.to_persisted(old));
        if old.0.contains_key(GC_LIFE_TIME) || new.0.contains_key(GC_LIFE_TIME) {
            scheduler.adopt_default_gc();
        }

        let mut schedule = scheduler.schedule_config().clone();
        config.apply_sections(&mut schedule);
        scheduler.set_schedule_config(schedule);
        Ok(())
    }
}

/// Returns a response that waits until all cluster-wide state is committed.
fn committed<T>(scheduler: &Scheduler, value: T) -> Response<T> {
    Response { value, after: scheduler.api_mode_response().after }
}

/// Logs changes as warnings, so that a cluster with quiet logs also has a record of them.
fn log_changes(old: &Overrides, new: &Overrides) {
    for (name, value) in new.0.iter().filter(|(name, value)| old.0.get(*name) != Some(value)) {
        tracing::warn!(name, value, previous = old.0.get(name), "cluster setting changed");
    }
    for (name, previous) in old.0.iter().filter(|(name, _)| !new.0.contains_key(*name)) {
        tracing::warn!(name, previous, "cluster setting reset");
    }
}

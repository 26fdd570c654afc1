//! Registers a store with the scheduler on each start, and periodically renews the registration.
//!
//! The store sends its ID, address, supported feature level and data incarnation
//! ([`Registration`]). The scheduler verifies the address by calling the store back. Renewal
//! responses tell the store when the cluster's feature level has been raised. The store stops if a
//! renewal shows that another process has taken over its store ID. If the scheduler has lost the
//! store's record, the store registers again.
//!
//! A renewal also follows each new log mark, so that the scheduler can prove a later rollback of the
//! store's disk (`raftstore/store/rollback.rs`).

use std::{net::SocketAddr, panic::resume_unwind, sync::Arc, thread, time::Duration};

use client::scheduler::Scheduler;
use config::{StartError, StopCause};
use engine::Engine;
use proto::internal;
use raft_log::RaftLog;
use rpc::{
    convert,
    live_config::LiveConfig,
    net::listen,
    process::{Process, blocking},
    timer,
};
use runtime::Rng;
use scheduler::SplitThresholds;
use storage::{LockDurability, identity};
use store_control::Registration;
use tokio::sync::{Notify, watch};
use types::{ApiMode, ClusterId, Code, FeatureLevel, Region, RegionEpoch, StoreId};

use super::{ClusterState, Result, SchedulerClient, StoreMeta, TIMEOUT, store_to_proto};
use crate::{node::data::StoreData, start_error};

/// The maximum number of registration attempts while the scheduler cannot reach the store's host
/// name, and the delay between attempts. The attempts are limited because the host name may be
/// mistyped.
const RESOLVE_ATTEMPTS: u32 = 30;
const RESOLVE_PAUSE: Duration = Duration::from_secs(1);

/// Drives a store's [`Registration`] over RPC.
#[derive(Debug)]
pub(crate) struct Registrar {
    scheduler: SchedulerClient,
    engine: Arc<dyn Engine>,
    store: StoreMeta,
    api: ApiMode,
    /// A random nonce that identifies this run of the store. The store returns the nonce when the
    /// scheduler calls back.
    start_nonce: u64,
    state: Registration,
    default_locks: LockDurability,
    rng: Rng,
    log: RaftLog,
    /// The number of log writes before the current incarnation began.
    log_writes: Option<u64>,
    /// The highest log mark of this store that the scheduler knew at the last registration.
    witnessed_log_mark: u64,
}

impl Registrar {
    /// Registers the store, so that clients can find the store as soon as it starts serving.
    /// `start_nonce` is the random number that the store returns when the scheduler calls back.
    ///
    /// # Errors
    /// Returns an error if the scheduler rejects the store or does not respond, or if the store's
    /// data cannot be read or written.
    pub(crate) async fn register(
        scheduler: &SchedulerClient,
        store: &StoreMeta,
        data: &StoreData,
        cluster: &ClusterState,
        start_nonce: u64,
    ) -> Result<Registrar, StartError> {
        let StoreData { engine, log, disk, .. } = data;
        let mut registrar = Registrar {
            scheduler: scheduler.clone(),
            engine: Arc::clone(engine),
            log: log.clone(),
            log_writes: None,
            witnessed_log_mark: 0,
            store: store.clone(),
            api: cluster.api,
            start_nonce,
            state: Registration::load(&**engine, cluster.level)
                .map_err(start_error::from_storage)?,
            default_locks: LockDurability::Durable,
            rng: Rng::from_entropy(),
        };

        let was_registered =
            registrar.state.state().is_some_and(|registration| registration.confirmed.is_some());
        let first_regions =
            if was_registered { Vec::new() } else { initial_regions(&**engine, log)? };

        // A new incarnation needs disk blocks. Without them, continue the last one, as a store that
        // kept running would. The scheduler still rejects older copies and a second process.
        if disk.as_ref().is_some_and(|disk| !disk.can_allocate()) {
            tracing::warn!("disk full, starting without a new incarnation");
        } else {
            let number = registrar.rng.u64();
            registrar.persist(move |state, engine| state.begin_incarnation(engine, number)).await?;
        }

        // Retry DNS failures, because a new machine's DNS record may appear only after the store
        // has started.
        let mut attempt = 1;
        loop {
            match registrar.join(first_regions.clone()).await {
                Err(error)
                    if may_need_dns_update(error.code(), &store.address)
                        && attempt < RESOLVE_ATTEMPTS =>
                {
                    if attempt == 1 {
                        tracing::warn!(code = %error.code(), "waiting for this store's host name to become reachable: {error}");
                    }
                    attempt += 1;
                    tokio::time::sleep(RESOLVE_PAUSE).await;
                }
                joined => break joined?,
            }
        }

        registrar.reset_if_rolled_back(data).await?;
        Ok(registrar)
    }

    /// Resets the store's replicas if the scheduler has proved that its disk has gone back in time.
    async fn reset_if_rolled_back(&self, data: &StoreData) -> Result<(), StartError> {
        let engine = Arc::clone(&data.engine);
        let log = data.log.clone();
        let snapshots = data.snapshots.clone();
        let witnessed = self.witnessed_log_mark;
        let is_reset = blocking(move || {
            raftstore::store::reset_if_rolled_back(&*engine, &log, &snapshots, witnessed)
                .map_err(start_error::from_raftstore)
        });

        if is_reset.await? {
            tracing::error!(
                store = self.store.id.0,
                "this store has lost writes that it had acknowledged, so its replicas are reset \
                 and do not vote until they are rebuilt; a region without another replica \
                 continues without those writes"
            );
        }
        Ok(())
    }

    /// Returns the cluster's default for pessimistic locks, which the store's own settings override.
    pub(crate) fn default_locks(&self) -> LockDurability {
        self.default_locks
    }

    /// Returns the incarnation of the store's data, or 0 if a full disk has prevented the first one.
    pub(crate) fn incarnation(&self) -> u64 {
        self.state.incarnation().map_or(0, |newest| newest.counter)
    }

    /// Renews the registration every `interval` and for each `log_mark`, until the process drains.
    /// Registers again when `reregister` is notified. Stops the process if another process has
    /// replaced this store.
    pub(crate) async fn keep_renewing(
        mut self,
        interval: Duration,
        config: LiveConfig,
        reregister: Arc<Notify>,
        mut log_mark: watch::Receiver<u64>,
        activity: store_control::Activity,
        process: Process,
    ) {
        let mut ticks = timer::ticks(interval);
        loop {
            let must_join = tokio::select! {
                _ = ticks.tick() => false,
                Ok(()) = log_mark.changed() => false,
                () = reregister.notified() => true,
                () = listen::until_draining(process.phase()) => return,
            };
            let result = if must_join {
                self.join(Vec::new()).await
            } else {
                let thresholds = config.current().split_thresholds();
                let mark = *log_mark.borrow_and_update();
                self.renew(thresholds, mark, process.clock.monotonic(), activity.is_idle()).await
            };

            match result {
                Ok(()) => {}
                Err(error) if error.code() == Code::OutdatedData => {
                    process.stop(StopCause { code: error.code(), message: error.to_string() });
                    return;
                }
                // Other errors are not fatal. If the store has been removed, the heartbeat task
                // stops the process.
                Err(error) => {
                    tracing::debug!(%error, code = %error.code(), "failed to renew store registration");
                }
            }
        }
    }

    /// Sends the registration request.
    ///
    /// Two stores that start at the same time may both have created initial regions. The scheduler
    /// accepts the regions of the first store to register, and tells the second store to delete its
    /// regions. If the second store crashes before deleting them, it is still unregistered and gets
    /// the same response after its restart.
    async fn join(&mut self, mut first_regions: Vec<Region>) -> Result<(), StartError> {
        loop {
            let request = internal::JoinRequest {
                cluster_id: 0,
                store: Some(store_to_proto(&self.store)),
                first_regions: first_regions.iter().map(convert::region_to_proto).collect(),
                knows_level: FeatureLevel::NEWEST.0,
                start: self.start_nonce,
                standing: self.state.state().map(convert::registration_state_to_proto),
                api_mode: Some(convert::api_mode_to_proto(self.api).into()),
            };

            match self.scheduler.join(request).await {
                Ok(response) if response.must_forget_regions && !first_regions.is_empty() => {
                    identity::delete_regions(&*self.engine, &first_regions)
                        .map_err(start_error::from_storage)?;
                    first_regions.clear();
                }
                Ok(response) => {
                    let level = FeatureLevel::from_wire(response.feature_level);
                    // A new cluster gets its level from its first store, so the check before
                    // startup may not have seen it.
                    reject_old_level(level)?;

                    self.default_locks = match response.initial_level {
                        0 => LockDurability::Durable,
                        _ => LockDurability::InMemory,
                    };
                    self.witnessed_log_mark = response.witnessed_log_mark;
                    if self.state.on_registered(level) {
                        self.on_level_raised(level).await?;
                    }
                    self.enable_formats();
                    return Ok(());
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    async fn renew(
        &mut self,
        thresholds: SplitThresholds,
        log_mark: u64,
        now: Duration,
        is_idle: bool,
    ) -> Result<(), StartError> {
        let SplitThresholds { size, keys, queries_per_second, bytes_per_second } = thresholds;

        // A copy of the data directory is not stale before the store has logged a vote or an entry.
        let log_writes = self.log.statistics().groups;
        let is_unchanged = is_idle && self.log_writes == Some(log_writes);
        if self.state.is_due(now) && !is_unchanged {
            self.log_writes = self.state.incarnation().map(|_| log_writes);
            // The sync flushes the write buffer, which must not take the CPU from clients.
            let number = self.rng.u64();
            self.persist(move |state, engine| {
                at_low_priority(|| state.begin_incarnation(engine, number))
            })
            .await?;
        }

        let request = internal::StayRequest {
            cluster_id: 0,
            store_id: self.store.id.0,
            knows_level: FeatureLevel::NEWEST.0,
            standing: self.state.state().map(convert::registration_state_to_proto),
            split_thresholds: Some(internal::SplitThresholds {
                size,
                keys,
                queries_per_second,
                bytes_per_second,
            }),
            log_mark,
        };

        let response = self.scheduler.renew(request).await?;
        let level = FeatureLevel::from_wire(response.feature_level);
        if self.state.on_renewed(level, now) {
            self.on_level_raised(level).await?;
        }
        self.enable_formats();
        Ok(())
    }

    /// Lets the Raft log use the formats of the store's feature level.
    fn enable_formats(&self) {
        if self.state.level() >= FeatureLevel::COMPRESSED_LOG {
            self.log.enable_compression();
        }
    }

    async fn on_level_raised(&mut self, level: FeatureLevel) -> Result<(), StartError> {
        tracing::info!(%level, "cluster feature level raised");
        self.persist(Registration::save_level).await
    }

    /// Runs `change` on the blocking pool, because it needs an fsync.
    async fn persist(
        &mut self,
        change: impl FnOnce(&mut Registration, &dyn Engine) -> storage::Result<()> + Send + 'static,
    ) -> Result<(), StartError> {
        let mut state = self.state.clone();
        let engine = Arc::clone(&self.engine);
        self.state = blocking(move || {
            change(&mut state, &*engine).map(|()| state).map_err(start_error::from_storage)
        })
        .await?;
        Ok(())
    }
}

/// Rejects a cluster whose nodes may be too old to read what this store sends and writes.
fn reject_old_level(level: FeatureLevel) -> Result<(), StartError> {
    if level >= FeatureLevel::OLDEST {
        return Ok(());
    }

    let oldest = FeatureLevel::OLDEST;
    let message = format!(
        "cannot join a running cluster at feature level {level}: this binary needs level {oldest}"
    );
    Err(StartError::new(Code::PeerTooOld, message))
}

/// Runs `work` on a new thread of low priority. A pooled thread could not raise its priority again.
fn at_low_priority<T: Send>(mut work: impl FnMut() -> T + Send) -> T {
    let result = thread::scope(|scope| {
        let builder = thread::Builder::new().name("registration".to_owned());
        let spawned = builder.spawn_scoped(scope, || {
            runtime::task::lower_priority();
            work()
        });
        spawned.map(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic)))
    });

    result.unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot start a low-priority thread");
        work()
    })
}

/// Returns true if a DNS update may fix a registration that failed with `code`, because the
/// scheduler could not call the store back at a host name.
///
/// The code does not tell a missing or stale record from other failures. A lookup on this machine
/// cannot tell either: a Kubernetes pod finds its own name in `/etc/hosts` before DNS has the name.
fn may_need_dns_update(code: Code, address: &str) -> bool {
    let uses_dns = address.parse::<SocketAddr>().is_err() && !address.starts_with("localhost:");
    code == Code::StoreNotReached && uses_dns
}

/// Returns the initial regions that this store created to bootstrap a cluster.
///
/// A region that has a Raft log is excluded, because it has already served requests. Such a region
/// must never be deleted, even if the scheduler has lost its record of the region.
fn initial_regions(engine: &dyn Engine, log: &RaftLog) -> Result<Vec<Region>, StartError> {
    let mut regions = identity::load(engine)
        .map_err(start_error::from_storage)?
        .map_or(Vec::new(), |identity| identity.serving());
    regions
        .retain(|region| region.epoch == RegionEpoch::FIRST && log.bounds(region.id.0).is_none());
    Ok(regions)
}

/// The registration RPCs. They fill in the request's cluster ID.
impl SchedulerClient {
    /// Sends a renewal with the store's own cluster ID to the schedulers of another cluster. They
    /// reject it, but learn that they may have replaced a lost scheduler.
    pub(crate) async fn announce_mismatch(
        &self,
        endpoints: &[String],
        store: StoreId,
        cluster: ClusterId,
    ) -> Result<()> {
        // A scheduler in this process exits together with the store.
        let SchedulerClient::Remote(remote) = self else { return Ok(()) };
        let scheduler = Scheduler::with_security(endpoints, TIMEOUT, remote.security().clone())?;
        let request = internal::StayRequest { store_id: store.0, ..Default::default() };
        if let Err(error) = scheduler.of_cluster(cluster).stay(request).await {
            tracing::debug!(%error, "announced this store to another cluster's scheduler");
        }
        Ok(())
    }

    async fn join(&self, mut request: internal::JoinRequest) -> Result<internal::JoinResponse> {
        Ok(match &self.leader_client()? {
            SchedulerClient::Local(local) => {
                request.cluster_id = local.cluster_id.0;
                local.internal.join(request).await?
            }
            SchedulerClient::Remote(scheduler) => scheduler.join(request).await?,
        })
    }

    async fn renew(&self, mut request: internal::StayRequest) -> Result<internal::StayResponse> {
        Ok(match &self.leader_client()? {
            SchedulerClient::Local(local) => {
                request.cluster_id = local.cluster_id.0;
                local.internal.stay(request).await?
            }
            SchedulerClient::Remote(scheduler) => scheduler.stay(request).await?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_below_the_oldest_level_is_rejected_for_good() {
        reject_old_level(FeatureLevel::OLDEST).unwrap();

        let error = reject_old_level(FeatureLevel(7)).unwrap_err();
        assert!(error.to_string().contains("feature level 7"), "{error}");
        assert_eq!(error.code(), Code::PeerTooOld);
        assert!(!crate::scheduler_client::waiting::is_transient(&error, true));
    }

    #[test]
    fn only_an_unreachable_host_name_is_retried() {
        assert!(may_need_dns_update(Code::StoreNotReached, "store-0.tinykv:20160"));
        assert!(!may_need_dns_update(Code::AddressTaken, "store-0.tinykv:20160"));
        for address in ["192.0.2.1:20160", "[::1]:20160", "localhost:20160"] {
            assert!(!may_need_dns_update(Code::StoreNotReached, address), "{address}");
        }
    }
}

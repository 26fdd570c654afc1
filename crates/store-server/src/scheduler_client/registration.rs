//! The place of a store in its cluster: how it is taken at each start, and kept.
//!
//! Before it serves, a store says who and where it is, which feature level its program knows and which incarnation its data
//! are ([`types::standing`]); the scheduler calls it back at its address meanwhile. Now and then it says so again. That is
//! how it learns that the cluster's level was raised, and that another process has taken its place while it was cut off:
//! then it stops. A scheduler that does not know the store any more, since its own data are older, gets to know it again.
//!
//! A scheduler that is older than these calls is asked in PD's way.

use std::{sync::Arc, time::Duration};

use config::{StartError, StopCause};
use engine::Engine;
use proto::internal;
use raft_log::RaftLog;
use rpc::{
    convert,
    net::listen,
    process::{Process, blocking},
    timer,
};
use runtime::Rng;
use storage::identity;
use tokio::sync::Notify;
use types::{ApiMode, ClusterLevel, Code, FeatureLevel, Region, RegionEpoch, Standing, limits};

use super::{ClusterState, Result, SchedulerClient, StoreMeta, store_to_proto};

/// How often a store registers while the scheduler cannot resolve its host name, and the time between two attempts. The wait is
/// bounded because the name may be mistyped.
const RESOLVE_ATTEMPTS: u32 = 30;
const RESOLVE_PAUSE: Duration = Duration::from_secs(1);

/// A store's place.
#[derive(Debug)]
pub(crate) struct Registrar {
    placement: SchedulerClient,
    engine: Arc<dyn Engine>,
    store: StoreMeta,
    api: ApiMode,
    /// What the store answers when it is called back.
    start: u64,
    level: ClusterLevel,
    /// `None`: the cluster's level has no incarnations.
    standing: Option<Standing>,
    /// When the newest incarnation was confirmed.
    confirmed: Duration,
    rng: Rng,
}

impl Registrar {
    /// Takes the store's place in the cluster: clients must find it before it serves. `start` is what it answers when it is
    /// called back.
    ///
    /// # Errors
    /// The scheduler refuses the store, or does not answer; the store's data can't be read or written.
    pub(crate) async fn take(
        placement: &SchedulerClient,
        store: &StoreMeta,
        engine: &Arc<dyn Engine>,
        log: &RaftLog,
        cluster: &ClusterState,
        start: u64,
    ) -> Result<Registrar, StartError> {
        let mut place = Registrar {
            placement: placement.clone(),
            engine: Arc::clone(engine),
            store: store.clone(),
            api: cluster.api,
            start,
            level: ClusterLevel::new(cluster.level),
            standing: identity::load_standing(&**engine)?,
            confirmed: Duration::ZERO,
            rng: Rng::from_entropy(),
        };
        let mut had_place = false;
        if let Some(standing) = &place.standing {
            place.level.raise(standing.level);
            had_place = standing.confirmed.is_some();
        }
        let first_regions = if had_place { Vec::new() } else { first_regions(&**engine, log)? };
        place.begin_incarnation().await?;
        // The DNS record of a new machine may appear after its processes have started.
        let mut attempt = 1;
        loop {
            match place.join(first_regions.clone()).await {
                Err(error) if is_unresolved(&error) && attempt < RESOLVE_ATTEMPTS => {
                    if attempt == 1 {
                        tracing::warn!(code = %error.code(), "waiting for this store's host name to resolve: {error}");
                    }
                    attempt += 1;
                    tokio::time::sleep(RESOLVE_PAUSE).await;
                }
                joined => return joined.map(|()| place),
            }
        }
    }

    /// The cluster's level, as it is heard of.
    pub(crate) fn level(&self) -> ClusterLevel {
        self.level.clone()
    }

    /// That of the store's data; 0 if the cluster's level has no such thing.
    pub(crate) fn incarnation(&self) -> u64 {
        let newest = self.standing.as_ref().and_then(Standing::newest);
        newest.map_or(0, |newest| newest.counter)
    }

    /// Keeps the place: says every `interval` that the store is there, until the process drains, and asks for it again when
    /// somebody notices that the scheduler has forgotten it. If that says that another one has the place, the process is
    /// stopped.
    pub(crate) async fn keep(
        mut self,
        interval: Duration,
        forgotten: Arc<Notify>,
        process: Process,
    ) {
        let mut ticks = timer::ticks(interval);
        loop {
            let kept = tokio::select! {
                _ = ticks.tick() => self.stay(process.clock.monotonic()).await,
                () = forgotten.notified() => self.join(Vec::new()).await,
                () = listen::until_draining(process.phase()) => return,
            };
            match kept {
                Ok(()) => {}
                Err(error) if error.code() == Code::OutdatedData => {
                    process.stop(StopCause { code: error.code(), message: error.to_string() });
                    return;
                }
                // Who removed the store says so on the stream of heartbeats; an older scheduler has no such call.
                Err(error) => {
                    tracing::debug!(%error, code = %error.code(), "the scheduler did not hear that the store is there");
                }
            }
        }
    }

    /// Asks for the place.
    ///
    /// Two stores that begin at once may both hold first regions. The scheduler takes those of one; the other forgets its
    /// own, also after a crash in between: the scheduler does not know it then.
    async fn join(&mut self, mut first_regions: Vec<Region>) -> Result<(), StartError> {
        loop {
            let request = internal::JoinRequest {
                cluster_id: 0,
                store: Some(store_to_proto(&self.store)),
                first_regions: first_regions.iter().map(convert::region_to_proto).collect(),
                knows_level: FeatureLevel::NEWEST.0,
                start: self.start,
                standing: self.standing.as_ref().map(convert::standing_to_proto),
                api_mode: Some(convert::api_mode_to_proto(self.api).into()),
            };
            match self.placement.join(request).await {
                Ok(answer) if answer.must_forget_regions && !first_regions.is_empty() => {
                    identity::forget_regions(&*self.engine, &first_regions)?;
                    first_regions.clear();
                }
                Ok(answer) => {
                    self.was_confirmed(answer.feature_level);
                    return Ok(());
                }
                Err(error) if error.code == Code::Unsupported => {
                    return self.join_by_pd(&first_regions).await;
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Asks for the place in PD's way.
    async fn join_by_pd(&self, first_regions: &[Region]) -> Result<(), StartError> {
        let (placement, store) = (&self.placement, &self.store);
        let is_first = !placement.is_bootstrapped().await?
            && placement.bootstrap(store, first_regions).await?;
        if !is_first && !first_regions.is_empty() {
            match placement.store_address(store.id).await {
                Ok(_) => {}
                // Only if the scheduler says so: one that does not answer may know the store well.
                Err(error) if error.code == Code::InvalidRequest => {
                    identity::forget_regions(&*self.engine, first_regions)?;
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(placement.put_store(store).await?)
    }

    async fn stay(&mut self, now: Duration) -> Result<(), StartError> {
        let was_proposed = |standing: &Standing| !standing.proposed.is_empty();
        let is_due = match &self.standing {
            None => true,
            // An answer that was lost: the same one is told again.
            Some(standing) if was_proposed(standing) => false,
            Some(_) => self.confirmed + limits::INCARNATION_INTERVAL <= now,
        };
        if is_due {
            self.begin_incarnation().await?;
        }
        let request = internal::StayRequest {
            cluster_id: 0,
            store_id: self.store.id.0,
            knows_level: FeatureLevel::NEWEST.0,
            standing: self.standing.as_ref().map(convert::standing_to_proto),
        };
        let answer = self.placement.stay(request).await?;
        if self.standing.as_ref().is_some_and(was_proposed) {
            self.confirmed = now;
        }
        self.was_confirmed(answer.feature_level);
        Ok(())
    }

    fn was_confirmed(&mut self, level: u32) {
        if let Some(standing) = &mut self.standing {
            standing.confirm();
        }
        let level = FeatureLevel::from_wire(level);
        if self.level.raise(level) {
            tracing::info!(%level, "the cluster has a new feature level");
        }
    }

    /// Begins a new incarnation of the data, durably, if the cluster's level has such a thing.
    async fn begin_incarnation(&mut self) -> Result<(), StartError> {
        let level = self.level.get();
        if level < Standing::SINCE {
            return Ok(());
        }
        let mut standing = self.standing.clone().unwrap_or_default();
        standing.level = level;
        standing.propose(self.rng.u64());
        let (engine, written) = (Arc::clone(&self.engine), standing.clone());
        blocking(move || identity::save_standing(&*engine, &written)).await?;
        self.standing = Some(standing);
        Ok(())
    }
}

/// Whether the scheduler could not dial the store because its host name does not resolve. The standard library reports every
/// resolver failure with this text and has no error kind for it.
fn is_unresolved(error: &StartError) -> bool {
    error.code() == Code::StoreNotReached && error.to_string().contains("failed to lookup address")
}

/// The regions that a store has made for a new cluster. One with a log has been served: a scheduler that has lost its data may
/// not know it, and nobody may forget it.
fn first_regions(engine: &dyn Engine, log: &RaftLog) -> Result<Vec<Region>, StartError> {
    let mut regions = identity::load(engine)?.map_or(Vec::new(), |identity| identity.serving());
    regions
        .retain(|region| region.epoch == RegionEpoch::FIRST && log.bounds(region.id.0).is_none());
    Ok(regions)
}

/// The scheduler's calls. The cluster that a request names is filled in.
impl SchedulerClient {
    async fn join(&self, mut request: internal::JoinRequest) -> Result<internal::JoinResponse> {
        Ok(match &self.way()? {
            SchedulerClient::Local(local) => {
                request.cluster_id = local.cluster_id.0;
                local.internal.join(request).await?
            }
            SchedulerClient::Remote(scheduler) => scheduler.join(request).await?,
        })
    }

    async fn stay(&self, mut request: internal::StayRequest) -> Result<internal::StayResponse> {
        Ok(match &self.way()? {
            SchedulerClient::Local(local) => {
                request.cluster_id = local.cluster_id.0;
                local.internal.stay(request).await?
            }
            SchedulerClient::Remote(scheduler) => scheduler.stay(request).await?,
        })
    }
}

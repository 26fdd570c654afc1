//! Unsafe recovery of regions that have permanently lost quorum. Recovery runs after an
//! administrator has confirmed the plan.
//!
//! The scheduler persists only the request, and the stores that the administrator declared failed.
//! Recovery runs in rounds for as long as any region lacks a quorum because of lost stores or logs.
//! In each round, the leader asks the surviving stores which replicas they hold, builds a plan, and
//! executes it. No round depends on persisted progress, so recovery resumes after a scheduler
//! restart, and an interrupted step is retried.

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use config::StartError;
use futures_util::{FutureExt, StreamExt, future::BoxFuture, stream};
use rpc::{net::listen, process::Process};
use runtime::Clock;
use scheduler::{
    Error, LogPosition, Response, StoreFilter,
    recovery::{EmptyRegion, ForceLeader, RegionsPlan, plan_regions},
};
use scheduler_group::SchedulerHandle;
use tls::Security;
use tokio::sync::Notify;
use types::{
    Code, KeyRange, Peer, PeerId, PeerRole, Region, RegionEpoch, RegionId, StoreId, sync::Mutex,
};

use super::{
    fetch_inventory,
    store_commands::{self, Command},
};

/// Timeout for an RPC to a store.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The delay after a recovery round that made progress.
const DELAY_AFTER_PROGRESS: Duration = Duration::from_millis(200);

/// The delay after a recovery round that could only wait for stores.
const DELAY_WHILE_WAITING: Duration = Duration::from_secs(2);

/// Maximum number of stores that are asked for their replica inventories at the same time.
const INVENTORY_CONCURRENCY: usize = 16;

/// Maximum number of concurrent force-leader commands.
const COMMAND_CONCURRENCY: usize = 64;

/// The concurrency and the timeout of commands that read a whole replica. A disk that reads
/// 20 MiB/s finishes eight regions of 1 GiB in seven minutes.
const VERIFY_CONCURRENCY: usize = 8;
const VERIFY_TIMEOUT: Duration = Duration::from_secs(600);

/// Maximum number of [`Stage`] records to keep. The oldest records are dropped first.
const STAGES_MAX: usize = 1000;

/// A store's response to a recovery command.
type CommandResult = Result<(), StartError>;

/// A human-readable entry in the progress log of an unsafe recovery.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stage {
    /// The Unix time at which the stage was recorded, in milliseconds.
    pub time_ms: u64,
    /// A one-line summary of the stage.
    pub info: String,
    /// Descriptions of the recovery commands that were accepted in this stage, grouped by store.
    pub actions: Vec<(StoreId, Vec<String>)>,
    /// Additional information, such as failed commands and stores that recovery is waiting for.
    pub details: Vec<String>,
}

/// The progress of a recovery.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// True if no recovery is running.
    pub is_finished: bool,
    /// The stages recorded since the scheduler started, oldest first.
    pub stages: Vec<Stage>,
}

/// A recovery plan, together with the stores that were not in the expected state when the plan was
/// built.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Assessment {
    /// The plan for the regions that have lost quorum.
    pub plan: RegionsPlan,
    /// Stores that were not declared failed but did not respond. Each is listed with the error from
    /// the attempt to reach it.
    pub unreachable: Vec<(StoreId, String)>,
    /// Stores that were declared failed but still respond.
    pub alive: Vec<StoreId>,
}

/// Runs unsafe recovery of regions that have lost quorum. Clones share state.
#[derive(Clone, Debug)]
pub(crate) struct QuorumRecovery {
    scheduler: SchedulerHandle,
    clock: Arc<dyn Clock>,
    /// TLS settings for connecting to stores.
    security: Security,
    inner: Arc<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    stages: Mutex<VecDeque<Stage>>,
    /// Wakes the recovery task when a recovery is requested.
    wakeup: Notify,
    /// Number of times that a recovery has been requested. `completed` counts the requests that
    /// have finished, so no recovery is running when the two counters are equal.
    requested: AtomicU64,
    completed: AtomicU64,
}

impl QuorumRecovery {
    pub(crate) fn new(scheduler: SchedulerHandle, process: &Process) -> QuorumRecovery {
        let clock = process.clock.clone();
        let security = process.access.security.clone();
        QuorumRecovery { scheduler, clock, security, inner: Arc::default() }
    }

    /// Returns the plan that would be executed if the stores in `failed_stores` were declared
    /// failed. Changes nothing. The list may be empty, because lost Raft logs also cost quorums.
    ///
    /// # Errors
    /// Returns the errors of [`scheduler::Scheduler::check_declare_lost`], and fails if the
    /// scheduler has stopped.
    pub(crate) async fn plan(&self, failed_stores: &[StoreId]) -> Result<Assessment, Error> {
        if !failed_stores.is_empty() {
            let lost = failed_stores.to_vec();
            self.scheduler.run(move |scheduler, _| scheduler.check_declare_lost(&lost)).await?;
        }
        self.assess(failed_stores).await
    }

    /// Permanently declares the stores failed, and starts recovering the regions that lost quorum
    /// as a result.
    ///
    /// # Errors
    /// Returns `StoreAlive` if one of the stores still responds. Also returns the errors of
    /// [`plan`](QuorumRecovery::plan). Nothing is changed in either case.
    pub(crate) async fn start(&self, failed_stores: &[StoreId]) -> Result<(), Error> {
        let assessment = self.plan(failed_stores).await?;
        if let Some(&id) = assessment.alive.first() {
            return Err(Error::StoreAlive { id });
        }

        let mut info = "Unsafe recovery started".to_owned();
        if !failed_stores.is_empty() {
            let lost = failed_stores.to_vec();
            self.scheduler.run(move |scheduler, _| scheduler.declare_stores_lost(&lost)).await?;
            let names: Vec<String> = failed_stores.iter().map(ToString::to_string).collect();
            info += &format!(": failed stores {}", names.join(", "));
        }
        self.set_pending(true).await?;
        self.record_stage(Stage { info, ..Stage::default() });
        self.wake();
        Ok(())
    }

    /// Returns the recovery progress.
    pub(crate) fn progress(&self) -> Progress {
        let Inner { requested, completed, .. } = &*self.inner;
        let is_idle = completed.load(Ordering::Acquire) == requested.load(Ordering::Acquire);
        // A new leader may not have resumed the recovery yet.
        let is_pending = self.scheduler.inspect(|member| member.state().is_recovering_regions());
        let is_finished = is_idle && matches!(is_pending, Ok(false));
        Progress { is_finished, stages: self.inner.stages.lock().iter().cloned().collect() }
    }

    /// Runs each recovery that is requested, until the process starts shutting down.
    pub(crate) async fn run(self, process: Process) {
        tokio::select! {
            () = self.serve() => {}
            () = listen::until_draining(process.phase()) => {}
        }
    }

    /// Runs requested recoveries during every period in which this member is the leader. Returns
    /// when the scheduler stops.
    async fn serve(&self) {
        let mut leadership = self.scheduler.leadership();
        while leadership.wait_for(|leadership| leadership.is_serving).await.is_ok() {
            tokio::select! {
                has_stopped = self.run_as_leader() => if has_stopped { return },
                _ = self.scheduler.deposed() => {}
            }
        }
    }

    /// Runs recoveries until this member loses leadership. Returns true if the scheduler has
    /// stopped.
    async fn run_as_leader(&self) -> bool {
        // Resume a recovery that was interrupted by a leader change or a restart.
        let found = self.scheduler.run(|scheduler, _| {
            let value = (scheduler.is_recovering_regions(), scheduler.has_lost_regions());
            Ok(Response { value, after: LogPosition::default() })
        });
        let (mut is_resumed, has_lost_regions) = found.await.unwrap_or_default();
        if is_resumed || has_lost_regions {
            self.record_stage(Stage {
                info: "Unsafe recovery resumed".to_owned(),
                ..Stage::default()
            });
            self.wake();
        }

        loop {
            self.inner.wakeup.notified().await;
            let requested = self.inner.requested.load(Ordering::Acquire);
            let recovery = async {
                // The end of the previous recovery may have cleared this request's record.
                self.set_pending(true).await?;
                if std::mem::take(&mut is_resumed) {
                    self.recover_until_stores_return().await?;
                }
                self.recover_regions().await?;
                self.set_pending(false).await
            };
            match recovery.await {
                Ok(()) => {}
                Err(Error::NotLeader { .. }) => return false,
                // The scheduler has stopped. The `stop_on_failure` task reports the error.
                Err(_) => return true,
            }

            self.record_stage(Stage {
                info: "Unsafe recovery finished".to_owned(),
                ..Stage::default()
            });
            self.inner.completed.store(requested, Ordering::Release);
        }
    }

    async fn set_pending(&self, is_pending: bool) -> Result<(), Error> {
        self.scheduler
            .run(move |scheduler, _| Ok(scheduler.set_recovering_regions(is_pending)))
            .await
    }

    /// Keeps recovering while the quorum of any region depends on an unreachable store. That store
    /// may have restarted together with the scheduler, and its replicas may be reset.
    async fn recover_until_stores_return(&self) -> Result<(), Error> {
        loop {
            let Assessment { plan, unreachable, .. } = self.assess(&[]).await?;
            let absent: Vec<StoreId> = unreachable.iter().map(|(store, _)| *store).collect();
            if !plan.is_complete() {
                self.recover_regions().await?;
            } else if absent.is_empty() || self.assess(&absent).await?.plan.is_complete() {
                return Ok(());
            } else {
                let details = describe_waits(&plan, &unreachable);
                self.record_round(Stage { details, ..Stage::default() });
                tokio::time::sleep(DELAY_WHILE_WAITING).await;
            }
        }
    }

    fn wake(&self) {
        self.inner.requested.fetch_add(1, Ordering::AcqRel);
        self.inner.wakeup.notify_one();
    }

    /// Repeatedly builds and executes a plan until all regions are recovered.
    async fn recover_regions(&self) -> Result<(), Error> {
        // The stores report their replicas at slightly different times, so a region that is moving
        // between stores can be missing from every report. Its key range then looks like a gap.
        // Fill a gap with an empty region only if the same gap is seen in two consecutive rounds.
        let mut previous_gaps = Vec::new();
        let mut is_recorded = false;
        loop {
            let Assessment { plan, unreachable, .. } = self.assess(&[]).await?;
            if plan.is_complete() {
                return Ok(());
            }

            // A resumed watch must find the record before it can read a region that has lost writes.
            if !is_recorded {
                self.scheduler.run(|scheduler, _| Ok(scheduler.record_history_gap())).await?;
                is_recorded = true;
            }

            let mut stage =
                Stage { details: describe_waits(&plan, &unreachable), ..Stage::default() };
            let mut has_acted = !plan.force_leaders.is_empty();
            self.force_leaders(&plan, &mut stage).await?;

            if plan.force_leaders.is_empty() && unreachable.is_empty() {
                for empty in plan.empty.iter().filter(|empty| previous_gaps.contains(*empty)) {
                    has_acted = true;
                    self.create_empty_region(empty, &mut stage).await?;
                }
            }
            has_acted |= plan.empty != previous_gaps;
            previous_gaps = plan.empty;

            self.record_round(stage);
            tokio::time::sleep(if has_acted { DELAY_AFTER_PROGRESS } else { DELAY_WHILE_WAITING })
                .await;
        }
    }

    /// Sends the plan's force-leader commands concurrently, and adds their results to `stage`.
    async fn force_leaders(&self, plan: &RegionsPlan, stage: &mut Stage) -> Result<(), Error> {
        let commands: Vec<_> = plan
            .force_leaders
            .iter()
            .map(|force_leader| self.clone().force_leader(force_leader.clone()))
            .collect();

        let verifies = plan.force_leaders.iter().any(ForceLeader::needs_verification);
        let concurrency = if verifies { VERIFY_CONCURRENCY } else { COMMAND_CONCURRENCY };
        let mut results = stream::iter(commands).buffered(concurrency);
        for force_leader in &plan.force_leaders {
            let Some(result) = results.next().await else { break };
            let region = force_leader.region.id;
            // A failed verification changes the plan that the administrator has seen.
            if let Some(loss) = force_leader.loss() {
                stage.details.push(format!("warning: region {region}: {loss}"));
            }
            let action = format!("force leader for region {region}");
            record_result(stage, force_leader.store, result?, action);
        }
        Ok(())
    }

    /// Records the stage of a round, unless it has neither actions nor new details.
    fn record_round(&self, mut stage: Stage) {
        if stage.actions.is_empty() {
            let is_repeated =
                self.inner.stages.lock().back().is_some_and(|last| last.details == stage.details);
            if is_repeated || stage.details.is_empty() {
                return;
            }
        }

        stage.info = if stage.actions.is_empty() {
            "Unsafe recovery is waiting".to_owned()
        } else {
            "Unsafe recovery is recovering regions".to_owned()
        };
        self.record_stage(stage);
    }

    /// Asks all stores which replicas they hold, and builds a recovery plan from the responses. The
    /// plan treats the stores in `failed_stores` as failed, in addition to the stores that were
    /// already removed.
    async fn assess(&self, failed_stores: &[StoreId]) -> Result<Assessment, Error> {
        let lost = failed_stores.to_vec();
        let (lost_stores, stores, known) = self
            .scheduler
            .run(move |scheduler, _| {
                let mut lost_stores = scheduler.removed_stores();
                lost_stores.extend(lost);
                let stores = scheduler.all_stores(StoreFilter::ExceptTombstone)?;
                let known = scheduler.scan_regions(&KeyRange::all(), 0)?;
                let after = stores.after.max(known.after);
                Ok(Response { value: (lost_stores, stores.value, known.value), after })
            })
            .await?;

        let cluster = self.scheduler.cluster_id();
        let requests = stores.into_iter().map(|info| async move {
            let id = info.store.id;
            let address = info.store.address;
            let response = fetch_inventory(&address, Some(cluster), TIMEOUT, &self.security).await;
            // Check the store ID in the response, because a different store may now be listening at
            // this address.
            let response = response.and_then(|survivor| match survivor.inventory.store_id {
                found if found == id => Ok(survivor.inventory),
                found => {
                    let message = format!("{address}: expected store {id}, found store {found}");
                    Err(StartError::new(Code::StoreNotMatch, message))
                }
            });
            (id, response)
        });

        let mut responses = stream::iter(requests).buffer_unordered(INVENTORY_CONCURRENCY);
        let mut inventories = Vec::new();
        let mut assessment = Assessment::default();
        while let Some((id, response)) = responses.next().await {
            match response {
                Ok(_) if lost_stores.contains(&id) => assessment.alive.push(id),
                Err(_) if lost_stores.contains(&id) => {}
                Ok(inventory) => inventories.push(inventory),
                Err(error) => assessment.unreachable.push((id, error.to_string())),
            }
        }

        inventories.sort_unstable_by_key(|inventory| inventory.store_id);
        assessment.unreachable.sort_unstable();
        let known: Vec<Region> = known.iter().map(|info| info.region.clone()).collect();
        assessment.plan = plan_regions(&lost_stores, &inventories, &known);
        Ok(assessment)
    }

    /// Tells a store to force its surviving replica to become the region's leader. Takes `self` and
    /// the command by value, so that the returned future borrows nothing and many such futures can
    /// run concurrently.
    fn force_leader(
        self,
        force_leader: ForceLeader,
    ) -> BoxFuture<'static, Result<CommandResult, Error>> {
        async move {
            let command = if force_leader.needs_verification() {
                Command::VerifyAndForceLeader
            } else {
                Command::ForceLeader
            };
            let ForceLeader { store, epoch, region, .. } = force_leader;
            self.send_command(store, epoch, &region, command).await
        }
        .boxed()
    }

    async fn create_empty_region(
        &self,
        empty: &EmptyRegion,
        stage: &mut Stage,
    ) -> Result<(), Error> {
        let ids = self.scheduler.run_after_recovery(|scheduler, _| scheduler.alloc_id(2)).await?;
        let EmptyRegion { store, range, version } = empty;
        let peer = Peer { id: PeerId(ids.last), store_id: *store, role: PeerRole::Voter };
        let region = Region {
            id: RegionId(ids.first),
            range: range.clone(),
            epoch: RegionEpoch { conf_ver: 1, version: *version },
            peers: vec![peer],
        };

        let result = self.send_command(*store, region.epoch, &region, Command::CreateEmpty).await?;
        record_result(stage, *store, result, format!("create empty region {}", region.id));
        Ok(())
    }

    /// Sends a recovery command to a store. The outer error means that the scheduler could not look
    /// up the store's address. The inner error means that the store was unreachable or rejected the
    /// command, in which case the next recovery round retries the command.
    async fn send_command(
        &self,
        store: StoreId,
        epoch: RegionEpoch,
        region: &Region,
        command: Command,
    ) -> Result<CommandResult, Error> {
        let info = self.scheduler.run(move |scheduler, _| scheduler.get_store(store)).await?;
        let cluster = self.scheduler.cluster_id();
        let address = &info.store.address;
        let timeout =
            if command == Command::VerifyAndForceLeader { VERIFY_TIMEOUT } else { TIMEOUT };
        let result =
            store_commands::send(address, cluster, epoch, region, command, timeout, &self.security);
        Ok(result.await)
    }

    fn record_stage(&self, stage: Stage) {
        let stage = Stage { time_ms: self.clock.wall_ms(), ..stage };
        tracing::warn!(actions = ?stage.actions, details = ?stage.details, "{}", stage.info);
        let mut stages = self.inner.stages.lock();
        if stages.len() >= STAGES_MAX {
            stages.pop_front();
        }
        stages.push_back(stage);
    }
}

/// Records a command's outcome in `stage`. `action` describes the command. A successful command is
/// added to the store's actions, and a failed command is added to the details.
fn record_result(stage: &mut Stage, store: StoreId, result: CommandResult, action: String) {
    let line = match result {
        Ok(()) => action,
        Err(error) => {
            stage.details.push(format!("{action}: failed, will retry: {error}"));
            return;
        }
    };
    match stage.actions.iter_mut().find(|(known, _)| *known == store) {
        Some((_, lines)) => lines.push(line),
        None => stage.actions.push((store, vec![line])),
    }
}

/// Describes the stores and regions that recovery is waiting for.
fn describe_waits(plan: &RegionsPlan, unreachable: &[(StoreId, String)]) -> Vec<String> {
    let unreachable =
        unreachable.iter().map(|(store, reason)| format!("store {store} is unreachable: {reason}"));
    let regions = plan.waiting.iter().map(|waiting| {
        let stores: Vec<String> = waiting.stores.iter().map(ToString::to_string).collect();
        format!("region {} is waiting for store {}", waiting.region, stores.join(", "))
    });
    unreachable.chain(regions).collect()
}

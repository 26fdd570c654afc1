//! Unsafe recovery of regions that have permanently lost quorum. It runs after an operator has
//! confirmed the plan.
//!
//! The scheduler persists only the set of stores that the operator declared failed. Everything else
//! is derived from that set. While any region lacks a quorum because of failed stores, the leader
//! builds a plan from the inventories of the surviving stores, executes it, and checks again.
//! Recovery therefore resumes after a scheduler restart, and an interrupted step is retried.

use std::{
    collections::VecDeque,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use config::StartError;
use futures_util::{FutureExt, StreamExt, future::BoxFuture, stream};
use rpc::{net::listen, process::Process};
use runtime::Clock;
use scheduler::{
    Answer, Error, LogPosition, SchedulerHandle, StoreFilter,
    recovery::{Alone, Empty, RegionsPlan, plan_regions},
};
use tls::Security;
use tokio::sync::Notify;
use types::{Code, KeyRange, Peer, PeerId, PeerRole, Region, RegionEpoch, RegionId, StoreId};

use super::{ask_store, store_commands};

/// Timeout for an RPC to a store.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Delay before the next round: the first value applies after making progress, and the second while
/// waiting.
const PAUSE: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(2));

/// Maximum number of concurrent inventory requests.
const ASKED_AT_ONCE: usize = 16;

/// Maximum number of concurrent force-leader commands.
const TOLD_AT_ONCE: usize = 64;

/// Maximum number of stages kept in the history.
const STAGES_MAX: usize = 1000;

/// A store's response to a recovery command.
type Told = Result<(), StartError>;

/// A human-readable record of one recovery stage.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stage {
    /// Unix time of the stage, in milliseconds.
    pub time_ms: u64,
    /// A one-line summary.
    pub info: String,
    /// The commands that each store accepted.
    pub actions: Vec<(StoreId, Vec<String>)>,
    /// Additional information, such as failed commands and stores that recovery is waiting for.
    pub details: Vec<String>,
}

/// The progress of a recovery.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// True if no recovery is running.
    pub is_over: bool,
    /// The stages recorded since the scheduler started, oldest first.
    pub stages: Vec<Stage>,
}

/// A recovery plan, along with the stores whose reachability was unexpected.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outlook {
    /// The plan for the regions that have lost quorum.
    pub plan: RegionsPlan,
    /// Stores in service that did not respond, each with its error.
    pub silent: Vec<(StoreId, String)>,
    /// Stores that were declared failed but still respond.
    pub alive: Vec<StoreId>,
}

/// Runs unsafe recovery. Clones share state.
#[derive(Clone, Debug)]
pub(crate) struct QuorumRecovery {
    scheduler: SchedulerHandle,
    clock: Arc<dyn Clock>,
    /// TLS settings for connecting to stores.
    security: Security,
    inside: Arc<Inside>,
}

#[derive(Debug, Default)]
struct Inside {
    stages: Mutex<VecDeque<Stage>>,
    /// Wakes the recovery task when a recovery is requested.
    begun: Notify,
    /// Number of recovery requests so far. `done` counts the completed ones, so recovery is idle
    /// when the two are equal.
    asked: AtomicU64,
    done: AtomicU64,
}

impl QuorumRecovery {
    pub(crate) fn new(scheduler: SchedulerHandle, process: &Process) -> QuorumRecovery {
        let (clock, security) = (process.clock.clone(), process.access.security.clone());
        QuorumRecovery { scheduler, clock, security, inside: Arc::default() }
    }

    /// Returns the plan that would be executed if the stores in `failed_stores` were declared
    /// failed. Changes nothing.
    ///
    /// # Errors
    /// Returns the errors of [`scheduler::Scheduler::check_give_up`], and fails if the scheduler
    /// has stopped.
    pub(crate) async fn plan(&self, without: &[StoreId]) -> Result<Outlook, Error> {
        let lost = without.to_vec();
        self.scheduler.run(move |scheduler, _| scheduler.check_give_up(&lost)).await?;
        self.look(without).await
    }

    /// Permanently declares the stores failed, and starts recovering the regions that lost quorum
    /// as a result.
    ///
    /// # Errors
    /// Returns `StoreAlive` if one of the stores still responds, and otherwise fails like
    /// [`plan`](QuorumRecovery::plan). Nothing is changed in either case.
    pub(crate) async fn begin(&self, without: &[StoreId]) -> Result<(), Error> {
        let look = self.plan(without).await?;
        if let Some(&id) = look.alive.first() {
            return Err(Error::StoreAlive { id });
        }
        let lost = without.to_vec();
        self.scheduler.run(move |scheduler, _| scheduler.give_up_stores(&lost)).await?;
        let names: Vec<String> = without.iter().map(ToString::to_string).collect();
        self.tell(Stage {
            info: format!("Unsafe recovery started: failed stores {}", names.join(", ")),
            ..Stage::default()
        });
        self.wake();
        Ok(())
    }

    /// Returns the recovery progress.
    pub(crate) fn progress(&self) -> Progress {
        let Inside { asked, done, .. } = &*self.inside;
        let is_over = done.load(Ordering::Acquire) == asked.load(Ordering::Acquire);
        Progress { is_over, stages: self.lock().iter().cloned().collect() }
    }

    /// Runs recoveries as they are requested, until the process drains.
    pub(crate) async fn run(self, process: Process) {
        tokio::select! {
            () = self.serve() => {}
            () = listen::until_draining(process.phase()) => {}
        }
    }

    /// Runs recoveries whenever this member is the leader.
    async fn serve(&self) {
        let mut leadership = self.scheduler.leadership();
        while leadership.wait_for(|leadership| leadership.serves).await.is_ok() {
            tokio::select! {
                is_over = self.lead() => if is_over { return },
                _ = self.scheduler.deposed() => {}
            }
        }
    }

    /// Runs recoveries until this member loses leadership. Returns true if the scheduler has
    /// stopped.
    async fn lead(&self) -> bool {
        // Resume a recovery that was interrupted by a leader change or a restart.
        let is_lost = self.scheduler.run(|scheduler, _| {
            let value = scheduler.has_lost_regions();
            Ok(Answer { value, after: LogPosition::default() })
        });
        if matches!(is_lost.await, Ok(true)) {
            self.tell(Stage { info: "Unsafe recovery resumed".to_owned(), ..Stage::default() });
            self.wake();
        }
        loop {
            self.inside.begun.notified().await;
            let asked = self.inside.asked.load(Ordering::Acquire);
            match self.bring_back().await {
                Ok(()) => {}
                Err(Error::NotLeader { .. }) => return false,
                // The scheduler has stopped. `stop_on_failure` reports the cause.
                Err(_) => return true,
            }
            self.tell(Stage { info: "Unsafe recovery finished".to_owned(), ..Stage::default() });
            self.inside.done.store(asked, Ordering::Release);
        }
    }

    fn wake(&self) {
        self.inside.asked.fetch_add(1, Ordering::AcqRel);
        self.inside.begun.notify_one();
    }

    /// Repeatedly builds and executes a plan until all regions are recovered.
    async fn bring_back(&self) -> Result<(), Error> {
        let (short, long) = PAUSE;
        // A key range can briefly appear to have no region while it moves between stores. Create an
        // empty region only for a gap seen in two consecutive rounds.
        let mut seen = Vec::new();
        loop {
            let Outlook { plan, silent, .. } = self.look(&[]).await?;
            if plan.is_over() {
                return Ok(());
            }
            let mut stage = Stage { details: waits(&plan, &silent), ..Stage::default() };
            let mut has_acted = !plan.alone.is_empty();
            let orders: Vec<_> =
                plan.alone.iter().map(|alone| self.clone().go_on_alone(alone.clone())).collect();
            let mut told = stream::iter(orders).buffered(TOLD_AT_ONCE);
            for alone in &plan.alone {
                let Some(told) = told.next().await else { break };
                let action = format!("force leader for region {}", alone.region.id);
                note(&mut stage, alone.store, told?, action);
            }
            drop(told);
            if plan.alone.is_empty() && silent.is_empty() {
                for empty in plan.empty.iter().filter(|empty| seen.contains(*empty)) {
                    has_acted = true;
                    self.begin_empty(empty, &mut stage).await?;
                }
            }
            has_acted |= plan.empty != seen;
            seen = plan.empty;
            stage.info = if stage.actions.is_empty() {
                "Unsafe recovery is waiting".to_owned()
            } else {
                "Unsafe recovery is recovering regions".to_owned()
            };
            let is_news = self
                .lock()
                .back()
                .is_none_or(|last| !stage.actions.is_empty() || last.details != stage.details);
            if is_news && !(stage.actions.is_empty() && stage.details.is_empty()) {
                self.tell(stage);
            }
            tokio::time::sleep(if has_acted { short } else { long }).await;
        }
    }

    /// Fetches the inventories of all stores and builds a plan. Treats the stores in
    /// `failed_stores` as failed.
    async fn look(&self, without: &[StoreId]) -> Result<Outlook, Error> {
        let lost = without.to_vec();
        let (gone, stores, known) = self
            .scheduler
            .run(move |scheduler, _| {
                let mut gone = scheduler.gone_stores();
                gone.extend(lost);
                let stores = scheduler.all_stores(StoreFilter::ExceptTombstone)?;
                let known = scheduler.scan_regions(&KeyRange::all(), 0)?;
                let after = stores.after.max(known.after);
                Ok(Answer { value: (gone, stores.value, known.value), after })
            })
            .await?;
        let cluster = self.scheduler.cluster_id();
        let asked = stores.into_iter().map(|info| async move {
            let (id, address) = (info.store.id, info.store.address);
            let answer = ask_store(&address, Some(cluster), TIMEOUT, &self.security).await;
            // Another store may have taken over the address.
            let answer = answer.and_then(|survivor| match survivor.inventory.store_id {
                found if found == id => Ok(survivor),
                found => {
                    let message = format!("{address}: expected store {id}, found store {found}");
                    Err(StartError::new(Code::StoreNotMatch, message))
                }
            });
            (id, answer)
        });
        let mut answers = stream::iter(asked).buffer_unordered(ASKED_AT_ONCE);
        let (mut left, mut look) = (Vec::new(), Outlook::default());
        while let Some((id, answer)) = answers.next().await {
            match answer {
                Ok(_) if gone.contains(&id) => look.alive.push(id),
                Err(_) if gone.contains(&id) => {}
                Ok(survivor) => left.push(survivor.inventory),
                Err(error) => look.silent.push((id, error.to_string())),
            }
        }
        left.sort_by_key(|inventory| inventory.store_id);
        look.silent.sort();
        let known: Vec<Region> = known.iter().map(|info| info.region.clone()).collect();
        look.plan = plan_regions(&gone, &left, &known);
        Ok(look)
    }

    /// Sends a force-leader command. Takes its arguments by value so that many of these futures can
    /// run concurrently.
    fn go_on_alone(self, alone: Alone) -> BoxFuture<'static, Result<Told, Error>> {
        async move {
            let Alone { store, epoch, region, .. } = alone;
            self.order(store, epoch, &region, store_commands::Order::GoOnAlone).await
        }
        .boxed()
    }

    async fn begin_empty(&self, empty: &Empty, stage: &mut Stage) -> Result<(), Error> {
        let ids = self.scheduler.run_learned(|scheduler, _| scheduler.alloc_id(2)).await?;
        let Empty { store, range, version } = empty;
        let peer = Peer { id: PeerId(ids.last), store_id: *store, role: PeerRole::Voter };
        let region = Region {
            id: RegionId(ids.first),
            range: range.clone(),
            epoch: RegionEpoch { conf_ver: 1, version: *version },
            peers: vec![peer],
        };
        let told =
            self.order(*store, region.epoch, &region, store_commands::Order::BeginEmpty).await?;
        note(stage, *store, told, format!("create empty region {}", region.id));
        Ok(())
    }

    /// Sends a recovery command to a store. A failure on the store's side is returned in the inner
    /// result, and the next round retries the command.
    async fn order(
        &self,
        store: StoreId,
        epoch: RegionEpoch,
        region: &Region,
        what: store_commands::Order,
    ) -> Result<Told, Error> {
        let info = self.scheduler.run(move |scheduler, _| scheduler.get_store(store)).await?;
        let cluster = self.scheduler.cluster_id();
        let address = &info.store.address;
        let told =
            store_commands::tell(address, cluster, epoch, region, what, TIMEOUT, &self.security);
        Ok(told.await)
    }

    fn tell(&self, stage: Stage) {
        let stage = Stage { time_ms: self.clock.wall_ms(), ..stage };
        tracing::warn!(actions = ?stage.actions, details = ?stage.details, "{}", stage.info);
        let mut stages = self.lock();
        if STAGES_MAX <= stages.len() {
            stages.pop_front();
        }
        stages.push_back(stage);
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<Stage>> {
        self.inside.stages.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Adds a command and its result to `stage`.
fn note(stage: &mut Stage, store: StoreId, told: Told, action: String) {
    let line = match told {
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
fn waits(plan: &RegionsPlan, silent: &[(StoreId, String)]) -> Vec<String> {
    let silent = silent.iter().map(|(store, why)| format!("store {store} is unreachable: {why}"));
    let regions = plan.waiting.iter().map(|waiting| {
        let stores: Vec<String> = waiting.stores.iter().map(ToString::to_string).collect();
        format!("region {} is waiting for store {}", waiting.region, stores.join(", "))
    });
    silent.chain(regions).collect()
}

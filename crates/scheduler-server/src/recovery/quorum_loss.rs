//! Brings regions back whose majority is gone for good, after somebody has agreed to the plan.
//!
//! What was agreed to is that stores are given up, and the scheduler records just that. All else follows from it: as long as a
//! region has most of its voters on stores that are gone, a plan is made of what the others have, its steps are carried out,
//! and it is looked again. So it goes on after a restart of the scheduler, and a step that was cut short is made again.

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

/// How long a store may take to say what it has.
const TIMEOUT: Duration = Duration::from_secs(30);

/// How soon it is looked again: after steps, and while nothing can be done but wait.
const PAUSE: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(2));

/// Stores that are asked what they have at once.
const ASKED_AT_ONCE: usize = 16;

/// Regions of which stores are told at once.
const TOLD_AT_ONCE: usize = 64;

/// Stages that are remembered.
const STAGES_MAX: usize = 1000;

/// What a store says to what it was told.
type Told = Result<(), StartError>;

/// What was done, for people.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stage {
    /// Milliseconds since 1970.
    pub time_ms: u64,
    /// In a sentence.
    pub info: String,
    /// Stores, and what each was told.
    pub actions: Vec<(StoreId, Vec<String>)>,
    /// What else is to be known.
    pub details: Vec<String>,
}

/// How far a recovery is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Whether nothing is being done.
    pub is_over: bool,
    /// What was done since the scheduler was started.
    pub stages: Vec<Stage>,
}

/// What is to be done with what is left.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outlook {
    /// The regions that have lost their majority.
    pub plan: RegionsPlan,
    /// Stores in service that did not answer, and why.
    pub silent: Vec<(StoreId, String)>,
    /// Stores that are called gone, and answer.
    pub alive: Vec<StoreId>,
}

/// Brings regions back. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct QuorumRecovery {
    scheduler: SchedulerHandle,
    clock: Arc<dyn Clock>,
    /// How stores are dialled.
    security: Security,
    inside: Arc<Inside>,
}

#[derive(Debug, Default)]
struct Inside {
    stages: Mutex<VecDeque<Stage>>,
    /// There is something to do.
    begun: Notify,
    /// How often somebody wanted something brought back, and how many of these times are over.
    asked: AtomicU64,
    done: AtomicU64,
}

impl QuorumRecovery {
    pub(crate) fn new(scheduler: SchedulerHandle, process: &Process) -> QuorumRecovery {
        let (clock, security) = (process.clock.clone(), process.access.security.clone());
        QuorumRecovery { scheduler, clock, security, inside: Arc::default() }
    }

    /// What would be done if the stores of `without` were given up. Changes nothing.
    ///
    /// # Errors
    /// Those of [`scheduler::Scheduler::check_give_up`]; the scheduler has stopped.
    pub(crate) async fn plan(&self, without: &[StoreId]) -> Result<Outlook, Error> {
        let lost = without.to_vec();
        self.scheduler.run(move |scheduler, _| scheduler.check_give_up(&lost)).await?;
        self.look(without).await
    }

    /// Gives stores up for good, and has the regions brought back that have lost their majority with them.
    ///
    /// # Errors
    /// As [`plan`](QuorumRecovery::plan); nothing has changed then.
    pub(crate) async fn begin(&self, without: &[StoreId]) -> Result<(), Error> {
        let look = self.plan(without).await?;
        if let Some(&id) = look.alive.first() {
            return Err(Error::StoreAlive { id });
        }
        let lost = without.to_vec();
        self.scheduler.run(move |scheduler, _| scheduler.give_up_stores(&lost)).await?;
        let names: Vec<String> = without.iter().map(ToString::to_string).collect();
        self.tell(Stage {
            info: format!("Unsafe recovery begins: failed stores {}", names.join(", ")),
            ..Stage::default()
        });
        self.wake();
        Ok(())
    }

    /// How far it is.
    pub(crate) fn progress(&self) -> Progress {
        let Inside { asked, done, .. } = &*self.inside;
        let is_over = done.load(Ordering::Acquire) == asked.load(Ordering::Acquire);
        Progress { is_over, stages: self.lock().iter().cloned().collect() }
    }

    /// Brings back what is lost, whenever there is something, until the process drains.
    pub(crate) async fn run(self, process: Process) {
        tokio::select! {
            () = self.serve() => {}
            () = listen::until_draining(process.phase()) => {}
        }
    }

    /// The leader does it, whoever that is at the moment.
    async fn serve(&self) {
        let mut leadership = self.scheduler.leadership();
        while leadership.wait_for(|leadership| leadership.serves).await.is_ok() {
            tokio::select! {
                is_over = self.lead() => if is_over { return },
                _ = self.scheduler.deposed() => {}
            }
        }
    }

    /// Brings back what is lost as long as this scheduler leads; says whether it has stopped for good.
    async fn lead(&self) -> bool {
        // Another scheduler, or this one before a restart, may have been in the middle of it.
        let is_lost = self.scheduler.run(|scheduler, _| {
            let value = scheduler.has_lost_regions();
            Ok(Answer { value, after: LogPosition::default() })
        });
        if matches!(is_lost.await, Ok(true)) {
            self.tell(Stage { info: "Unsafe recovery goes on".to_owned(), ..Stage::default() });
            self.wake();
        }
        loop {
            self.inside.begun.notified().await;
            let asked = self.inside.asked.load(Ordering::Acquire);
            match self.bring_back().await {
                Ok(()) => {}
                Err(Error::NotLeader { .. }) => return false,
                // Whoever watches the scheduler says why it has stopped.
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

    /// Looks and acts until nothing is left to be done.
    async fn bring_back(&self) -> Result<(), Error> {
        let (short, long) = PAUSE;
        // Keys without a region may be on their way from store to store: only what is seen twice counts.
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
                let action = format!("region {} goes on alone", alone.region.id);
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
                "Unsafe recovery waits".to_owned()
            } else {
                "Unsafe recovery brings regions back".to_owned()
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

    /// Asks all stores what they have, and makes a plan. Those of `without` count as gone.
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
            // Somebody else may live at its address by now.
            let answer = answer.and_then(|survivor| match survivor.inventory.store_id {
                found if found == id => Ok(survivor),
                found => {
                    let message = format!("{address}: this is store {found}");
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

    /// Owns what it needs: many of these are under way at once.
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
        note(stage, *store, told, format!("region {} begins without data", region.id));
        Ok(())
    }

    /// Tells a store what to do with a region. That it can't now is no error: it is told again.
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

/// Notes what a store was told, and what it said to that.
fn note(stage: &mut Stage, store: StoreId, told: Told, action: String) {
    let line = match told {
        Ok(()) => action,
        Err(error) => {
            stage.details.push(format!("{action}: not yet: {error}"));
            return;
        }
    };
    match stage.actions.iter_mut().find(|(known, _)| *known == store) {
        Some((_, lines)) => lines.push(line),
        None => stage.actions.push((store, vec![line])),
    }
}

/// Whom the recovery waits for.
fn waits(plan: &RegionsPlan, silent: &[(StoreId, String)]) -> Vec<String> {
    let silent = silent.iter().map(|(store, why)| format!("store {store} does not answer: {why}"));
    let regions = plan.waiting.iter().map(|waiting| {
        let stores: Vec<String> = waiting.stores.iter().map(ToString::to_string).collect();
        format!("region {} waits for store {}", waiting.region, stores.join(", "))
    });
    silent.chain(regions).collect()
}

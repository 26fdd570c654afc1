//! Lasting faults, which leave a minority of each region's replicas sick.
//!
//! A fault stays in place until `tinykv status` has named the store, and every region has served
//! requests since. The cluster thus cannot pass by waiting for the fault to end, so the timeouts
//! can be long enough for any machine. Before the next fault, the cluster must recover and pass
//! `tinykv verify`.

mod bulk;
mod checks;
pub(crate) mod corruption;
mod moves;

use std::{convert::Infallible, time::Duration};

use anyhow::{Context, ensure};
use testkit::{cluster::NodeId, network::Flow};
use tokio::{task::JoinSet, time::sleep};
use types::StoreId;

use self::checks::{Checks, Expected};
pub(crate) use self::{
    checks::{REACTION_TIMEOUT, wait_until_healthy},
    moves::MoveCounter,
};
use crate::{
    admin::Admin,
    connect::wait_for,
    direct::{Direct, RAW, region_key},
    fsync_delay::{self, Files, HANG},
    load::{self, Profile},
    nemesis::isolate,
    stage::Stage,
};

/// The number of stores. Replicas can move only if there are more stores than replicas.
pub(crate) const STORES: usize = 4;

/// The cluster settings. A region of bulk keys is large enough for its snapshot to be ingested as
/// SSTs. The Raft log limit, the scrub and the replacement of a down store act within one fault.
pub(crate) const SETTINGS: [&str; 12] = [
    "storage.api=v2",
    "storage.scrub-interval=10s",
    "coprocessor.region-max-keys=72",
    "coprocessor.region-split-keys=48",
    "raftstore.split-region-check-tick-interval=1s",
    "raftstore.raft-log-purge-threshold=32MiB",
    "raftstore.pd-store-heartbeat-tick-interval=2s",
    "schedule.max-merge-region-keys=12",
    "schedule.max-store-down-time=60s",
    "schedule.split-merge-interval=1s",
    "gc.poll-safe-point-interval=2s",
    "memory.limit=128MiB",
];

/// The free space on a nearly full disk. A store then accepts deletions, but no new data.
pub(crate) const NEARLY_FULL_BYTES: u64 = 40 << 20;

/// How often the harness checks for exited nodes, and renews a fault.
const SUPERVISION_INTERVAL: Duration = Duration::from_secs(1);

/// A lasting fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Sickness {
    /// A store is down until the scheduler starts to replace its replicas.
    Down,
    /// A store's disk has too little space for new data.
    NearlyFull,
    /// A store's disk is full to the last byte.
    Full,
    /// A store's fsyncs take several hundred milliseconds.
    Slow(Files),
    /// A store's fsyncs do not return.
    Hung(Files),
    /// A random bit flips in one of a store's SSTs.
    Corrupt,
    /// A bit flips on a store that cannot reach the other stores, which delays the rebuild.
    CorruptIsolated,
    /// A bit flips on each of two stores, in different regions.
    CorruptTwo,
    /// The link between two stores is cut.
    StoreLink,
    /// The link between a store and the scheduler leader is cut.
    SchedulerLink,
}

/// What the harness must repeat so that a fault lasts.
#[derive(Clone, Copy, Debug)]
enum Renewal {
    None,
    /// Takes the space that the store has freed.
    Fill {
        store: NodeId,
        free_bytes: u64,
    },
    /// Cuts the store's link to the member that is now the scheduler leader.
    CutSchedulerLink(NodeId),
}

impl Sickness {
    /// All lasting faults.
    pub const ALL: [Sickness; 14] = [
        Sickness::Down,
        Sickness::NearlyFull,
        Sickness::Full,
        Sickness::Slow(Files::All),
        Sickness::Slow(Files::Log),
        Sickness::Slow(Files::Engine),
        Sickness::Hung(Files::All),
        Sickness::Hung(Files::Log),
        Sickness::Hung(Files::Engine),
        Sickness::Corrupt,
        Sickness::CorruptIsolated,
        Sickness::CorruptTwo,
        Sickness::StoreLink,
        Sickness::SchedulerLink,
    ];

    /// Returns the name used on the command line and in reports.
    pub fn name(self) -> &'static str {
        match self {
            Sickness::Down => "store-down",
            Sickness::NearlyFull => "store-nearly-full",
            Sickness::Full => "store-full",
            Sickness::Slow(Files::All) => "slow-disk",
            Sickness::Slow(Files::Log) => "slow-log",
            Sickness::Slow(Files::Engine) => "slow-engine",
            Sickness::Hung(Files::All) => "hung-disk",
            Sickness::Hung(Files::Log) => "hung-log",
            Sickness::Hung(Files::Engine) => "hung-engine",
            Sickness::Corrupt => "corrupt-sst",
            Sickness::CorruptIsolated => "corrupt-isolated",
            Sickness::CorruptTwo => "corrupt-two-stores",
            Sickness::StoreLink => "cut-store-link",
            Sickness::SchedulerLink => "cut-scheduler-link",
        }
    }
}

impl Stage {
    /// Writes the bulk data, and starts the tasks that overwrite it and move replicas.
    pub(crate) async fn prepare_sick_stores(
        &mut self,
        profile: Profile,
    ) -> anyhow::Result<JoinSet<Infallible>> {
        self.wait_for_voters().await?;
        bulk::fill(&self.client, &self.recorder).await?;

        let mut tasks = JoinSet::new();
        let client = self.client.clone();
        tasks.spawn(bulk::overwrite(client, self.recorder.clone(), profile.bulk_interval));
        let stores = self.direct.iter().map(|store| StoreId(store.id)).collect();
        let admin = Admin::of(&self.cluster);
        tasks.spawn(moves::request(admin, self.regions.clone(), stores, self.rng.fork()));
        Ok(tasks)
    }

    /// Injects a lasting fault, checks the cluster's reaction, heals the fault, and checks the
    /// recovery.
    pub(crate) async fn sicken(&mut self, sickness: Sickness) -> anyhow::Result<String> {
        let (store, follower) = self.leader_and_follower().await?;
        let details = match sickness {
            Sickness::Down => self.keep_down(&store).await,
            Sickness::NearlyFull => self.keep_full(&store, NEARLY_FULL_BYTES).await,
            Sickness::Full => self.keep_full(&store, 0).await,
            Sickness::Slow(files) => self.slow_fsyncs(&store, files).await,
            Sickness::Hung(files) => self.hang_fsyncs(&store, files).await,
            Sickness::Corrupt => self.corrupt(&store).await,
            Sickness::CorruptIsolated => self.corrupt_isolated(&store).await,
            Sickness::CorruptTwo => self.corrupt_two(&store, &follower).await,
            Sickness::StoreLink => self.cut_store_link(&store, &follower).await,
            Sickness::SchedulerLink => self.cut_scheduler_link(&store).await,
        };
        let name = format!("{} (ID {})", store.node_id, store.id);
        let details = details.with_context(|| format!("while {name} was sick"))?;

        let checks = Checks::new(self);
        let recovery = self.supervise(Renewal::None, checks.recovery()).await;
        recovery.with_context(|| format!("after {name} was sick"))?;

        // Each relapse of a store multiplies its probation, but a new leader forgets the relapses.
        let leader = self.scheduler_leader().await?;
        self.cluster.kill(&[leader])?;
        self.start_and_wait(leader).await?;
        wait_until_healthy(&checks.admin).await?;
        Ok(format!("{name}, {details}"))
    }

    async fn keep_down(&mut self, store: &Direct) -> anyhow::Result<String> {
        self.cluster.kill(&[store.node_id])?;
        let details = self.hold(store, Expected::NoLeaders(&["down"]), Renewal::None).await?;
        self.start_and_wait(store.node_id).await?;
        Ok(details)
    }

    /// Keeps the store's disk full, also across a kill and a restart.
    async fn keep_full(&mut self, store: &Direct, free_bytes: u64) -> anyhow::Result<String> {
        let fill = Renewal::Fill { store: store.node_id, free_bytes };
        let expected = Expected::NoLeaders(&["disk_full"]);

        // Kill the store early, before its replicas have moved away.
        let checks = Checks::new(self);
        self.supervise(fill, checks.reaction(store.id, expected)).await?;
        self.cluster.kill(&[store.node_id])?;
        self.renew(fill).await?;
        self.start_and_wait(store.node_id).await?;

        let details = self.hold(store, expected, fill).await?;
        self.disks()?.free(store.node_id)?;
        Ok(details)
    }

    async fn slow_fsyncs(&mut self, store: &Direct, files: Files) -> anyhow::Result<String> {
        let expected = match files {
            // Requests do not wait for these fsyncs, so the store is well if its flushes keep up.
            Files::Engine => Expected::Nothing,
            Files::All | Files::Log => Expected::NoLeaders(&["disk_slow"]),
        };

        let delay = self.random_delay(300, 900);
        fsync_delay::set(&mut self.cluster, store.node_id, files, delay)?;
        let details = self.hold(store, expected, Renewal::None).await?;
        fsync_delay::clear(&self.cluster, store.node_id)?;
        Ok(format!("{delay:?} per fsync, {details}"))
    }

    async fn hang_fsyncs(&mut self, store: &Direct, files: Files) -> anyhow::Result<String> {
        let mut writers = JoinSet::new();
        let mut expected = Expected::NoLeaders(&["disk_hung"]);
        if files == Files::Engine {
            // A hung engine has no effect until the write buffer or the Raft log is full.
            let client = self.client.clone();
            writers.spawn(bulk::overwrite(client, self.recorder.clone(), bulk::BURST_INTERVAL));
            expected = Expected::NoLeaders(&["disk_hung", "backlogged"]);
        }

        fsync_delay::set(&mut self.cluster, store.node_id, files, HANG)?;
        let details = self.hold(store, expected, Renewal::None).await?;
        fsync_delay::clear(&self.cluster, store.node_id)?;
        Ok(details)
    }

    async fn cut_store_link(&mut self, store: &Direct, other: &Direct) -> anyhow::Result<String> {
        self.cut_links(store.node_id, &[other.node_id]);
        let details = self.hold(store, Expected::Named(&["store_link"]), Renewal::None).await?;
        self.network.heal();
        Ok(format!("cut off from {}, {details}", other.node_id))
    }

    async fn cut_scheduler_link(&mut self, store: &Direct) -> anyhow::Result<String> {
        let cut = Renewal::CutSchedulerLink(store.node_id);
        let details = self.hold(store, Expected::NoLeaders(&["scheduler_link"]), cut).await?;
        self.network.heal();
        Ok(details)
    }

    /// Checks that every region keeps serving, until the cluster has reacted as expected.
    async fn hold(
        &mut self,
        store: &Direct,
        expected: Expected,
        renewal: Renewal,
    ) -> anyhow::Result<String> {
        let checks = Checks::new(self);
        self.supervise(renewal, checks.serving_until(checks.reaction(store.id, expected))).await
    }

    /// Awaits `check` while it keeps a fault in place. Fails as soon as a node exits.
    async fn supervise<T>(
        &mut self,
        renewal: Renewal,
        check: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        self.renew(renewal).await?;
        let supervision = async {
            loop {
                sleep(SUPERVISION_INTERVAL).await;
                self.check_no_exits().await?;
                self.renew(renewal).await?;
            }
        };
        let result = tokio::select! {
            result = check => result,
            error = supervision => error,
        };
        self.check_no_exits().await?;
        result
    }

    async fn renew(&mut self, renewal: Renewal) -> anyhow::Result<()> {
        match renewal {
            Renewal::None => {}
            Renewal::Fill { store, free_bytes } => self.disks()?.leave_free(store, free_bytes)?,
            Renewal::CutSchedulerLink(store) => {
                let leader = self.scheduler_leader().await?;
                for member in self.cluster.schedulers() {
                    let flow = if member == leader { Flow::Cut } else { Flow::Open };
                    self.network.set(store, member, flow);
                    self.network.set(member, store, flow);
                }
            }
        }
        Ok(())
    }

    pub(crate) fn cut_links(&self, store: NodeId, others: &[NodeId]) {
        for (from, to) in isolate(store, others) {
            self.network.set(from, to, Flow::Cut);
        }
    }

    async fn start_and_wait(&mut self, node_id: NodeId) -> anyhow::Result<()> {
        self.start(&[node_id])?;
        let ready = self.cluster.process(node_id)?.ready(REACTION_TIMEOUT).await;
        ready.map(drop).with_context(|| format!("{node_id} failed to restart"))
    }

    /// Returns the stores of the leader and of a follower of a busy region. A random store might
    /// have no replicas left after an earlier fault.
    async fn leader_and_follower(&mut self) -> anyhow::Result<(Direct, Direct)> {
        let key = region_key(RAW, &load::pick_key(&mut self.rng));
        let found = wait_for(async || {
            let mut regions = self.client.regions().await?.into_iter();
            let info = regions.find(|info| info.region.range.contains(&key));
            Ok(info.and_then(|info| Some((info.leader?, info.region))))
        });
        let (leader, region) = found.await.context("a workload region has no leader")?;

        let mut stores = self.direct.clone();
        stores.retain(|store| store.has_replica(&region));
        self.rng.shuffle(&mut stores);
        stores.sort_by_key(|store| store.id != leader.0);
        ensure!(stores.len() > 1, "region {} has no follower", region.id);
        Ok((stores[0].clone(), stores[1].clone()))
    }
}

//! The steps of a drill: writes, faults, and the actions of an operator.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use anyhow::{Context, bail, ensure};
use proto::internal::{TakeInventoryRequest, store_recovery_client::StoreRecoveryClient};
use serde_json::Value;
use testkit::cluster::NodeId;
use tokio::time::sleep;
use tonic::transport::Endpoint;
use types::{Code, KeyRange};

use super::{
    Options, TIMEOUT,
    commands::{Commands, Job, Rejected},
    model::{self, KEYS, KEYSPACES, Model},
    site::{KEY_FILE, Site, Topology},
};
use crate::{
    admin::Admin,
    connect::retry,
    direct::{RAW, TXN, region_key},
    sick::corruption::{corrupt_until_noticed, flip_bit},
};

/// The pause in writes before and after a mark. Timestamps may differ from the clock by the TSO's
/// window of three seconds.
const MARK_MARGIN: Duration = Duration::from_secs(4);

/// How long the operator waits for permission to discard the old keys.
const KEY_CHECK_TIMEOUT: Duration = Duration::from_secs(20);

/// A step acts on the primary site, unless it concerns the standby or a restore. A bare number is
/// the number of a store.
#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    // Applications.
    Write,
    Compare,
    CreateKeyspace,
    /// Records the time and the model, to which a restore or a forced promotion must return.
    Mark,
    /// Deletes transactional keys without a transaction. Only a restore repairs the model.
    DeleteRange,
    /// Flashes back to the mark, as TiDB does if it finds that job in restored data.
    Flashback,
    /// Waits for this many seconds.
    Idle(u64),

    // Faults.
    /// Kills and restarts all nodes of both sites.
    Crash,
    /// Keeps all schedulers down for this many seconds.
    Outage(u64),
    Kill(NodeId),
    /// Kills a store and deletes its data.
    Lose(usize),
    LoseSchedulers,
    LosePrimary,
    /// Corrupts an SST, and waits until the store has noticed.
    Corrupt(usize),
    KillBackup,
    KillFollower,
    CorruptSegments,
    EmptyRepository,
    /// Advances GC past the checkpoint of a stopped backup.
    CollectGarbage,
    /// Leaves a former scheduler member's data in the data directory of store 1.
    LeaveSchedulerDirectory,
    SkipInRestart(NodeId),

    // Backups and standbys.
    TakeBackup,
    StartBackup,
    /// Starts a continuous backup whose base takes minutes, like that of a large cluster.
    StartSlowBackup,
    AwaitBackup,
    StopBackup,
    StartSecondSite,
    StartFollower,
    AwaitStandby,
    Promote,
    ForcePromote,
    /// Restores the time of the mark into the second site.
    Restore,
    /// Restores the last backup that a step took. Fails if a rejected restore has left other data.
    RestoreBase,
    RestoreLatest,

    // Nodes.
    Boot(NodeId),
    /// Starts all nodes that are down. Lost nodes start empty, at their old addresses.
    StartNodes,
    RollingRestart,
    AwaitHealthy,
    AddStore,
    LowerReplicaCount,
    Decommission(usize),
    RotateKey,
    DiscardOldKeys,
    RecoverRegions,
    /// Rebuilds the first scheduler, with the keyspaces of a backup if there is one.
    RecoverScheduler,
    StartSchedulers,
}

#[derive(Clone)]
struct Mark {
    time: SystemTime,
    ts: u64,
    model: Model,
}

/// Executes the steps of one drill.
pub(super) struct Runner {
    pub commands: Commands,
    pub rng: fastrand::Rng,
    dir: PathBuf,
    /// The site that the applications use.
    primary: Site,
    /// The standby, or the target of a restore.
    second: Site,
    backup: Option<Job>,
    follower: Option<Job>,
    /// The manifest from the last [`Step::TakeBackup`].
    manifest: Option<PathBuf>,
    model: Model,
    mark: Option<Mark>,
    /// The start and commit timestamps, which a resumed flashback must reuse.
    flashback_timestamps: Option<[u64; 2]>,
    lost_store_ids: Vec<String>,
    skipped_in_restart: Option<NodeId>,
}

impl Runner {
    /// Starts the primary site, and writes its first data.
    pub(super) async fn start(
        options: &Options,
        schedulers: usize,
        topology: Topology,
    ) -> anyhow::Result<Runner> {
        let mut runner = Runner {
            commands: Commands::new(options),
            rng: fastrand::Rng::with_seed(options.seed),
            dir: options.dir.clone(),
            primary: Site::new(options, "first", schedulers, topology)?,
            second: Site::new(options, "second", schedulers, topology)?,
            backup: None,
            follower: None,
            manifest: None,
            model: Model::default(),
            mark: None,
            flashback_timestamps: None,
            lost_store_ids: Vec::new(),
            skipped_in_restart: None,
        };
        if topology.is_encrypted {
            runner.command(&format!("key new {KEY_FILE}")).await?;
        }
        runner.primary.bootstrap().await?;

        // Make transactions span regions.
        let connection = runner.primary.connect().await?;
        let keys = [RAW, TXN].map(|layout| region_key(layout, &model::key(KEYS / 2)));
        let split = async || connection.split(&keys).await?.then_some(()).context("cannot split");
        retry(TIMEOUT, split).await?;

        runner.run_all(&[Step::CreateKeyspace, Step::Write]).await?;
        Ok(runner)
    }

    pub(super) async fn run_all(&mut self, steps: &[Step]) -> anyhow::Result<()> {
        for step in steps {
            self.run(*step).await?;
        }
        Ok(())
    }

    pub(super) async fn run(&mut self, step: Step) -> anyhow::Result<()> {
        Box::pin(self.dispatch(step)).await.with_context(|| format!("step {step:?}"))
    }

    async fn dispatch(&mut self, step: Step) -> anyhow::Result<()> {
        let site = &mut self.primary;
        match step {
            Step::Write => self.model.write(site.connect().await?.client(), &mut self.rng).await?,
            Step::Compare => {
                let read = async || Model::read(site.connect().await?.client()).await;
                self.model.compare(&retry(TIMEOUT, read).await?)?;
            }
            Step::CreateKeyspace => {
                if site.connect().await?.client().with_keyspace(KEYSPACES[1]).await.is_err() {
                    self.command(&format!("keyspaces create {} --id 7", KEYSPACES[1])).await?;
                }
            }
            Step::Mark => self.set_mark().await?,
            Step::DeleteRange => {
                let (region, leader) = site.first_txn_region().await?;
                leader.delete_txn_range(&region, first_keys()).await?;
            }
            Step::Flashback => self.flashback().await?,
            Step::Idle(seconds) => sleep(Duration::from_secs(seconds)).await,

            Step::Crash => {
                tokio::try_join!(site.crash(), self.second.crash())?;
            }
            Step::Outage(seconds) => {
                site.kill(&site.cluster.schedulers())?;
                sleep(Duration::from_secs(seconds)).await;
                site.start(&site.cluster.schedulers()).await?;
            }
            Step::Kill(node_id) => site.kill(&[node_id])?,
            Step::Lose(number) => {
                site.destroy(&[NodeId::Store(number)])?;
                self.lost_store_ids.push(site.stores[number - 1].id.to_string());
            }
            Step::LoseSchedulers => site.destroy(&site.cluster.schedulers())?,
            Step::LosePrimary => {
                self.backup = None;
                site.destroy(&site.cluster.node_ids())?;
            }
            Step::Corrupt(number) => {
                let store = &site.stores[number - 1];
                corrupt_until_noticed(&site.cluster, store, self.rng.fork()).await?;
            }
            Step::KillBackup => self.backup = None,
            Step::KillFollower => self.follower = None,
            Step::CorruptSegments => {
                for path in self.repository_files("segments")? {
                    flip_bit(&path, fs::metadata(&path)?.len() / 2, 0)?;
                }
            }
            Step::EmptyRepository => {
                for dir in ["backups", "pieces", "segments", "logs"] {
                    self.repository_files(dir)?.iter().try_for_each(fs::remove_file)?;
                }
            }
            Step::CollectGarbage => self.collect_garbage().await?,
            Step::LeaveSchedulerDirectory => self.leave_scheduler_directory().await?,
            Step::SkipInRestart(node_id) => self.skipped_in_restart = Some(node_id),

            Step::TakeBackup => {
                // The continuous backup locks the repository while it takes a base.
                retry(TIMEOUT, async || self.command("backup repo").await).await?;
                self.manifest = self.repository_files("backups")?.into_iter().max();
            }
            Step::StartBackup => self.start_backup("50MiB").await?,
            Step::StartSlowBackup => self.start_backup("1KiB").await?,
            Step::AwaitBackup => self.await_backup().await?,
            Step::StopBackup => {
                // An aborted stop has killed the backup before it could save the last changes.
                self.start_backup("50MiB").await?;
                self.commands.stop(self.backup.take().expect("the backup is running")).await?;
            }
            Step::StartSecondSite => self.second.bootstrap().await?,
            Step::StartFollower => {
                self.follower = Some(self.commands.spawn(&self.second, "restore repo --follow")?);
            }
            Step::AwaitStandby => {
                let ts = site.timestamp().await?;
                self.second.await_checkpoint("/standby/checkpoint_ts", ts).await?;
            }
            Step::Promote => self.switch_sites("restore repo --promote").await?,
            Step::ForcePromote => self.switch_to_mark("restore repo --promote --force").await?,
            Step::Restore => {
                let time = humantime::format_rfc3339_millis(self.mark().time);
                self.switch_to_mark(&format!("restore repo --at {time}")).await?;
            }
            Step::RestoreLatest => self.switch_sites("restore repo --at latest").await?,
            Step::RestoreBase => {
                let name =
                    self.manifest.as_deref().and_then(Path::file_name).context("no backup")?;
                self.switch_to_mark(&format!("restore repo --backup {}", name.display())).await?;
            }

            Step::Boot(node_id) => site.start(&[node_id]).await?,
            Step::StartNodes => site.start(&site.cluster.node_ids()).await?,
            Step::RollingRestart => self.rolling_restart().await?,
            Step::AwaitHealthy => {
                site.await_healthy().await?;
                Admin::of(&site.cluster).verify(TIMEOUT).await?;
            }
            Step::AddStore => site.start(&[NodeId::Store(site.stores.len() + 1)]).await?,
            Step::LowerReplicaCount => {
                self.command("config set replication.max-replicas=2").await?
            }
            Step::Decommission(number) => self.decommission(number).await?,
            Step::RotateKey => self.command(&format!("key rotate {KEY_FILE}")).await?,
            Step::DiscardOldKeys => self.discard_old_keys().await?,
            Step::RecoverRegions => self.recover_regions().await?,
            Step::RecoverScheduler => self.recover_scheduler().await?,
            Step::StartSchedulers => {
                site.start(&[NodeId::Scheduler(1)]).await?;
                site.start(&site.cluster.node_ids()).await?;
            }
        }
        Ok(())
    }

    async fn command(&mut self, line: &str) -> anyhow::Result<()> {
        self.commands.run(&self.primary, line).await
    }

    async fn set_mark(&mut self) -> anyhow::Result<()> {
        // A raw write is dated by the time at which the backup reads it.
        if self.backup.is_some() {
            self.await_backup().await?;
        }
        sleep(MARK_MARGIN).await;

        #[expect(clippy::disallowed_methods, reason = "an operator reads the real clock")]
        let time = SystemTime::now();
        let ts = self.primary.timestamp().await?;
        self.mark = Some(Mark { time, ts, model: self.model.clone() });
        sleep(MARK_MARGIN).await;
        Ok(())
    }

    fn mark(&self) -> &Mark {
        self.mark.as_ref().expect("an earlier step has set the mark")
    }

    /// The data is that of the mark already, so it must not change, whether or not the store
    /// accepts the flashback.
    async fn flashback(&mut self) -> anyhow::Result<()> {
        let fresh = [self.primary.timestamp().await?, self.primary.timestamp().await?];
        let timestamps = *self.flashback_timestamps.get_or_insert(fresh);
        let flashback = async || {
            let (region, leader) = self.primary.first_txn_region().await?;
            leader.try_flashback(&region, first_keys(), self.mark().ts, timestamps).await
        };
        retry(TIMEOUT, flashback).await
    }

    /// Lists the finished files in a directory of the repository.
    fn repository_files(&self, dir: &str) -> anyhow::Result<Vec<PathBuf>> {
        let entries = fs::read_dir(self.dir.join("repo").join(dir))?;
        let mut paths = entries.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
        paths.retain(|path| path.extension().is_none_or(|extension| extension != "tmp"));
        ensure!(!paths.is_empty(), "the repository has no {dir}");
        Ok(paths)
    }

    async fn collect_garbage(&mut self) -> anyhow::Result<()> {
        let status: Value = Admin::of(&self.primary.cluster).json("status").await?;
        for barrier in status["gc_barriers"].as_array().context("the status lists no barriers")? {
            let name = barrier["name"].as_str().context("a barrier has no name")?;
            self.command(&format!("barriers remove {name}")).await?;
        }
        sleep(MARK_MARGIN).await;
        self.command("gc --life-time 1s").await
    }

    async fn leave_scheduler_directory(&mut self) -> anyhow::Result<()> {
        let donor = &mut self.second;
        donor.start(&donor.cluster.schedulers()).await?;
        donor.kill(&donor.cluster.schedulers())?;

        let source = donor.cluster.node(NodeId::Scheduler(1)).data.join("scheduler");
        let target = self.primary.cluster.node(NodeId::Store(1)).data.join("scheduler");
        Ok(fs::rename(source, target)?)
    }

    /// Starts the continuous backup unless it is running, and waits for its first segment.
    async fn start_backup(&mut self, rate: &str) -> anyhow::Result<()> {
        let line = format!("backup repo --follow --interval 1s --rate {rate} -o json");
        let has_segment = async || {
            let backup = match &mut self.backup {
                Some(backup) => backup,
                absent => absent.insert(self.commands.spawn(&self.primary, &line)?),
            };
            let output = backup.output()?;

            // A backup that starts during a crash exits. Restart it, as a service manager would.
            if backup.has_exited().await? {
                self.backup = None;
                bail!("the backup exited: {output}");
            }
            ensure!(output.contains(r#""segment":"#), "the backup wrote no segment: {output}");
            Ok(())
        };
        retry(TIMEOUT, has_segment).await
    }

    async fn await_backup(&self) -> anyhow::Result<()> {
        let ts = self.primary.timestamp().await?;
        self.primary.await_checkpoint("/continuous_backups/0/checkpoint_ts", ts).await
    }

    /// Runs the command `line` against the second site, and then makes that site the primary.
    async fn switch_sites(&mut self, line: &str) -> anyhow::Result<()> {
        self.commands.run(&self.second, line).await?;
        self.backup = None;
        self.primary.kill(&self.primary.cluster.node_ids())?;
        std::mem::swap(&mut self.primary, &mut self.second);
        Ok(())
    }

    async fn switch_to_mark(&mut self, line: &str) -> anyhow::Result<()> {
        self.model = self.mark().model.clone();
        self.switch_sites(line).await
    }

    async fn rolling_restart(&mut self) -> anyhow::Result<()> {
        let site = &mut self.primary;
        site.start(&[]).await?;
        for node_id in site.cluster.node_ids() {
            if self.skipped_in_restart != Some(node_id) {
                site.cluster.stop(node_id).await?;
                site.start(&[node_id]).await?;
            }
        }
        Ok(())
    }

    /// Removes a store, and deletes its data as soon as it is a tombstone.
    async fn decommission(&mut self, number: usize) -> anyhow::Result<()> {
        // The store will exit by itself.
        self.primary.enabled.remove(&NodeId::Store(number));

        let id = self.primary.stores[number - 1].id;
        let admin = Admin::of(&self.primary.cluster);
        if !admin.status().await?.is_removed(id) {
            self.command(&format!("stores remove {id}")).await?;
        }

        let is_removed = async || {
            let status = admin.status().await?;
            ensure!(status.is_removed(id), "store {id} is not a tombstone: {status:?}");
            Ok(())
        };
        retry(TIMEOUT, is_removed).await?;
        self.primary.destroy(&[NodeId::Store(number)])
    }

    /// Keeps only the newest key as soon as `tinykv key check` allows it. A node that was down must
    /// then still start.
    async fn discard_old_keys(&mut self) -> anyhow::Result<()> {
        let line = format!("key check {KEY_FILE}");
        retry(KEY_CHECK_TIMEOUT, async || self.command(&line).await).await?;

        let path = self.dir.join(KEY_FILE);
        let keys = fs::read_to_string(&path)?;
        fs::write(&path, keys.lines().next().context("the key file is empty")?)?;
        self.primary.start(&self.primary.cluster.node_ids()).await
    }

    async fn recover_regions(&mut self) -> anyhow::Result<()> {
        let line =
            format!("recover regions --yes --without-store {}", self.lost_store_ids.join(","));

        // The command is rejected until the lost stores have been silent for 20 seconds.
        let too_early = |rejected: &Rejected| rejected.0.contains(&Code::StoreAlive.to_string());
        let recover = async || match self.command(&line).await {
            Err(error) if error.downcast_ref().is_some_and(too_early) => Err(error),
            result => Ok(result),
        };
        retry(TIMEOUT, recover).await?
    }

    async fn recover_scheduler(&mut self) -> anyhow::Result<()> {
        let site = &mut self.primary;
        site.destroy(&site.cluster.schedulers())?;
        site.is_rebuilt = true;

        let mut line = "recover scheduler --yes --data first/scheduler-1/data".to_owned();
        for store in site.cluster.stores() {
            if site.cluster.is_running(store) {
                let addr = &site.cluster.node(store).addr;
                // A store that has just been started may not be listening yet.
                let responds = async || {
                    let channel = Endpoint::try_from(format!("http://{addr}"))?.connect().await?;
                    let mut client = StoreRecoveryClient::new(channel);
                    Ok(client.take_inventory(TakeInventoryRequest::default()).await?)
                };
                retry(TIMEOUT, responds).await?;
                line += &format!(" --stores {addr}");
            } else {
                line += &format!(" --store-data first/{store}/data");
            }
        }
        if self.manifest.is_some() {
            line += " --backup repo";
        }
        self.command(&line).await
    }
}

/// Returns a range of user keys within the first transactional region.
fn first_keys() -> KeyRange {
    KeyRange::new(model::key(0), model::key(KEYS / 4))
}

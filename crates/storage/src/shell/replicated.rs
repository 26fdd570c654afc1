//! The write path: commands become entries of their region's log.
//!
//! A region with one voter takes the same way: its log is the journal of the engine, and one sync of it answers all
//! writes that came together (docs/walks/put.md).

use std::{
    fmt, io,
    path::Path,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    task::Waker,
};

use engine::{Engine, Snapshot, WriteBatch};
use raft_log::RaftLog;
use raftstore::{
    StoreConfig, StoreMessage,
    shell::{
        self, Commits, Events, Inbox, LookAtDisk, Parts, StoreHandle, StoreShell, Transport, Views,
        Waiter,
    },
    snapshot::Snapshots,
    split_check::KeyForm,
    store::{RequestKind, Response, check_read},
};
use runtime::{Clock, Rng};
use types::{
    ApiMode, Cf, ErrorClass, KeyMode, KeyRange, PeerId, Region, RegionEpoch, RegionError, RegionId,
    StoreId, TimeStamp,
};

use super::{
    Driven,
    proposal::{Slot, Ticket, undetermined},
    storage::Decidable,
};
use crate::{
    Error, Result, command::Answer, entry, identity, key_mode::KeyModeCell,
    machine::CommandMachine, raw::Routed,
};

/// What a replicated store is made of, beside its engine.
pub struct Replication {
    /// The store's settings.
    pub config: StoreConfig,
    /// The interval of its ticks.
    pub tick: std::time::Duration,
    /// The log of all regions.
    pub log: RaftLog,
    /// Its other end.
    pub log_writer: raft_log::RaftLogWriter,
    /// The files of region snapshots.
    pub snapshots: Snapshots,
    /// The way to other stores.
    pub transport: Arc<dyn Transport>,
    /// Who hears of what happens.
    pub events: Arc<dyn Events>,
    /// Draws election timeouts.
    pub rng: Rng,
    /// What the disk has room for.
    pub disk_room: LookAtDisk,
}

impl fmt::Debug for Replication {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replication").field("config", &self.config).finish_non_exhaustive()
    }
}

/// The way into the replicated store of a [`Storage`](super::Storage): for messages of other stores, and for what the
/// scheduler wants. Clones are the same way. No call blocks.
#[derive(Clone, Debug)]
pub struct RaftHandle(pub(super) StoreHandle<Answer, Ticket>);

impl RaftHandle {
    /// Does what the scheduler wants. Nobody waits; what can't be done is asked for again.
    pub fn admin(&self, region: RegionId, epoch: RegionEpoch, kind: RequestKind) {
        self.0.admin(region, epoch, kind);
    }

    /// Has every region reported that is led here.
    pub fn report_all(&self) {
        self.0.report_all();
    }

    /// Has others lead what this store leads, since it is about to stop, and `stopping` with it: [`Events::handed_over`]
    /// says when that is done.
    pub fn hand_over(&self, stopping: Vec<StoreId>) {
        self.0.hand_over(stopping);
    }

    /// A region as the scheduler knows it, as [`Events::ask_region`] wanted.
    pub fn region_known(&self, region: Region) {
        self.0.region_known(region);
    }

    /// What [`Events::resolve`] wanted: commits are over up to `ts`, but in the regions with keys of `held`.
    pub(super) fn resolve(&self, since: u64, ts: TimeStamp, held: Vec<(KeyRange, TimeStamp)>) {
        self.0.resolve(since, ts, held);
    }

    /// Stops the store if `error` is one that it can't go on after.
    pub(super) fn on_engine_error(&self, error: &engine::Error) {
        if error.class() == ErrorClass::Fatal {
            self.0.fail(raftstore::Error::Engine(error.clone()));
        }
    }

    /// What is known of the peers of this store.
    pub fn views(&self) -> &Arc<Views> {
        self.0.views()
    }
}

impl Inbox for RaftHandle {
    fn deliver(&self, messages: Vec<StoreMessage>) -> usize {
        self.0.deliver(messages)
    }

    fn snapshot_sent(&self, region_id: RegionId, to: PeerId, arrived: bool) {
        self.0.snapshot_sent(region_id, to, arrived);
    }

    fn unreachable(&self, region_id: RegionId, peer: PeerId) {
        self.0.unreachable(region_id, peer);
    }
}

/// The replicated half of a store.
pub(super) struct Replicated {
    engine: Arc<dyn Engine>,
    pub(super) handle: RaftHandle,
    shell: Mutex<Option<StoreShell<Answer, Ticket>>>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) key_mode: Arc<KeyModeCell>,
    log: RaftLog,
    /// Whether the scheduler remembers the key mode beside this store.
    has_latch: bool,
    /// That were proposed.
    commands: AtomicU64,
}

impl fmt::Debug for Replicated {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replicated").field("handle", &self.handle).finish_non_exhaustive()
    }
}

/// Where regions may be cut. A store that has just begun to lead may not know yet what the cluster holds: raw keys can be cut
/// anywhere, and the versions of a key must stay together.
fn key_form(api: ApiMode, held: Option<KeyMode>) -> KeyForm {
    match (api, held) {
        (ApiMode::V1, Some(KeyMode::Raw)) | (ApiMode::V1Ttl, _) => KeyForm::Raw,
        (ApiMode::V1 | ApiMode::V2, _) => KeyForm::Encoded,
    }
}

impl Replicated {
    pub(super) fn start(
        machine: CommandMachine,
        engine: Arc<dyn Engine>,
        clock: Arc<dyn Clock>,
        (key_mode, has_latch): (KeyModeCell, bool),
        commits: Arc<dyn Commits>,
        replication: Replication,
    ) -> Result<Replicated> {
        let Replication {
            config,
            tick,
            log,
            log_writer,
            snapshots,
            transport,
            events,
            rng,
            disk_room,
        } = replication;
        let api = machine.api;
        let parts = Parts {
            engine: Arc::clone(&engine),
            log: log.clone(),
            log_writer,
            snapshots,
            machine,
            transport,
            events,
            commits,
            clock: Arc::clone(&clock),
            rng,
        };
        let key_mode = Arc::new(key_mode);
        let mode = Arc::clone(&key_mode);
        let key_form = Arc::new(move || key_form(api, mode.get()));
        let shell = StoreShell::start(shell::Options { config, tick, key_form, disk_room }, parts)
            .map_err(|error| Error::Engine(to_engine(&error)))?;
        let handle = RaftHandle(shell.handle().clone());
        let shell = Mutex::new(Some(shell));
        let commands = AtomicU64::new(0);
        Ok(Replicated { engine, handle, shell, clock, key_mode, log, has_latch, commands })
    }

    /// The same without threads: somebody else has the store's machines.
    pub(super) fn driven(
        engine: Arc<dyn Engine>,
        clock: Arc<dyn Clock>,
        (key_mode, has_latch): (KeyModeCell, bool),
        driven: Driven,
    ) -> Replicated {
        let Driven { handle, log, .. } = driven;
        let (handle, shell) = (RaftHandle(handle), Mutex::new(None));
        let (key_mode, commands) = (Arc::new(key_mode), AtomicU64::new(0));
        Replicated { engine, handle, shell, clock, key_mode, log, has_latch, commands }
    }

    /// Proposes a command to the region for which it was checked; only in `term`, if it was decided by what was applied
    /// in that.
    pub(super) fn propose(&self, routed: &Routed, term: Option<u64>, ticket: Ticket) {
        let Routed { region, command, is_urgent } = routed;
        let keys = command.key_bounds().unwrap_or_else(|| {
            // A batch of nothing is still written by the leader only.
            (region.range.start.clone(), region.range.start.clone())
        });
        let entry = entry::encode(command);
        self.commands.fetch_add(1, Ordering::Relaxed);
        let (first, last) = keys;
        let kind = RequestKind::Write { first, last, command: entry, term, is_urgent: *is_urgent };
        self.handle.0.ask(region.id, region.epoch, kind, ticket);
    }

    /// Writes down what the scheduler has decided, once. If that gets lost, the scheduler is asked again; if there is none,
    /// it must not get lost.
    pub(super) fn record_key_mode(&self, mode: KeyMode) -> engine::Result<()> {
        if self.key_mode.is_recorded() {
            return Ok(());
        }
        let mut batch = WriteBatch::new();
        identity::record_key_mode(&mut batch, mode);
        self.engine.write(batch)?;
        if !self.has_latch {
            self.engine.sync()?;
        }
        self.key_mode.note_recorded();
        Ok(())
    }

    /// Asks the leader whether a read may see the state; the slot is answered when it may.
    pub(super) fn ask(&self, region: &Region, replica_read: bool) -> Arc<Slot> {
        let (slot, ticket) = Slot::new();
        self.handle.0.read((region.id, region.epoch), replica_read, ticket);
        slot
    }

    /// The same for a transaction that reads at `ts`, at any member.
    pub(super) fn ask_at(&self, region: &Region, ts: TimeStamp) -> Arc<Slot> {
        let (slot, ticket) = Slot::new();
        self.handle.0.read_at((region.id, region.epoch), ts, ticket);
        slot
    }

    /// Has a region cut.
    pub(super) fn ask_split(&self, region: &Region, kind: RequestKind, ticket: Ticket) {
        self.handle.0.ask(region.id, region.epoch, kind, ticket);
    }

    /// What is applied now. `None`: this peer does not lead, or has not applied everything that earlier leaders have left.
    pub(super) fn to_decide_on(&self, region: RegionId) -> engine::Result<Option<Decidable>> {
        let views = self.handle.views();
        let moment = views.moment();
        let snapshot = self.engine.snapshot()?;
        let has_lease = views.check(region, moment, |_, holds| holds).unwrap_or(false);
        let term = views.leads_in(region, moment);
        Ok(term.map(|term| Decidable { snapshot, term, has_lease }))
    }

    pub(super) fn engine(&self) -> &dyn Engine {
        &*self.engine
    }

    pub(super) fn log(&self) -> &RaftLog {
        &self.log
    }

    /// What is applied now.
    pub(super) fn snapshot(&self) -> engine::Result<Arc<dyn Snapshot>> {
        self.engine.snapshot()
    }

    /// A snapshot for a read that was granted in a term, and the region in it.
    pub(super) fn granted(
        &self,
        region: &Region,
        term: u64,
    ) -> Result<(Arc<dyn Snapshot>, Arc<Region>)> {
        let views = self.handle.views();
        let replica = || views.replica(region.id).map(|(replica, _)| replica);
        let before = replica();
        let snapshot = self.engine.snapshot()?;
        match check_read(&*snapshot, region.id, region.epoch.version, term) {
            // The engine shows a part of what a snapshot of the region is replacing.
            Ok(_) if before.is_none() || before != replica() => {
                let leader = views.find(region.id).and_then(|view| view.leader);
                Err(RegionError::NotLeader { region: region.id, leader }.into())
            }
            Ok(region) => Ok((snapshot, Arc::new(region))),
            Err(Ok(error)) => Err(error.into()),
            Err(Err(error)) => Err(to_engine(&error).into()),
        }
    }

    /// Removes a range of stored keys from this store alone, on a thread of its own.
    ///
    /// # Errors
    /// The machine gives no thread.
    pub(super) fn destroy(&self, range: KeyRange) -> io::Result<Arc<Slot>> {
        let (engine, handle) = (Arc::clone(&self.engine), self.handle.clone());
        let (slot, ticket) = Slot::new();
        runtime::task::spawn("destroy-range", move || {
            let mut families = Cf::ALL.into_iter().filter(|_| !range.is_empty());
            let removed = families.try_for_each(|cf| engine.delete_range(cf.into(), &range));
            let done = removed.and_then(|()| engine.sync());
            // Some of it may be gone.
            let answer = done.map(|()| Answer::Done).map_err(|error| {
                handle.on_engine_error(&error);
                undetermined(error)
            });
            if let Some(waker) = ticket.answer(answer) {
                waker.wake();
            }
        })?;
        Ok(slot)
    }

    /// Why the store has stopped, as an answer.
    pub(super) fn stopped(&self) -> Option<engine::Error> {
        let cause = Arc::new(to_engine(self.handle.0.failure()?));
        Some(engine::Error::Poisoned { cause })
    }

    pub(super) fn statistics(&self) -> crate::Statistics {
        let log = self.log.statistics();
        let syncs = self.handle.0.log_syncs();
        crate::Statistics {
            groups: log.groups,
            commands: self.commands.load(Ordering::Relaxed),
            syncs: log.groups,
            bytes: log.written_bytes,
            waiting: self.handle.0.waiting() as u64,
            group_sizes: syncs.entries,
            sync_micros: syncs.micros,
            apply_micros: self.handle.0.apply_micros(),
            ..crate::Statistics::default()
        }
    }

    pub(super) fn close(&self) {
        let shell = self.shell.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(shell) = shell {
            shell.stop();
        }
    }
}

impl Waiter<Answer> for Ticket {
    fn answer(self, result: Result<Response<Answer>, RegionError>) -> Option<Waker> {
        Ticket::answer(
            self,
            match result {
                Ok(Response::Written(answer)) => Ok(answer),
                Ok(Response::Changed(regions)) => Ok(Answer::Changed(regions)),
                Ok(Response::Begun) => Ok(Answer::Done),
                Err(error) => Err(error.into()),
            },
        )
    }

    fn may_read(self, term: u64) -> Option<Waker> {
        Ticket::answer(self, Ok(Answer::Readable { term }))
    }
}

/// The engine's form of what has stopped a store.
pub(crate) fn to_engine(error: &raftstore::Error) -> engine::Error {
    match error {
        raftstore::Error::Engine(error) => error.clone(),
        raftstore::Error::Log(raft_log::Error::Failed(error)) => error.clone(),
        other => engine::Error::Corrupt {
            path: Path::new("the store").to_owned(),
            detail: other.to_string(),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_stay_together_also_where_nobody_knows_yet_that_there_are_any() {
        assert_eq!(key_form(ApiMode::V1, None), KeyForm::Encoded);
        assert_eq!(key_form(ApiMode::V1, Some(KeyMode::Txn)), KeyForm::Encoded);
        assert_eq!(key_form(ApiMode::V1, Some(KeyMode::Raw)), KeyForm::Raw);
    }
}

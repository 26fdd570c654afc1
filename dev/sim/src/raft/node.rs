//! A simulated process that drives one Raft core.
//!
//! The driver honours the [`raft::Ready`] contract, but exercises the extreme cases that the
//! contract allows: several Readies are in flight at once, entries are applied late, snapshots are
//! slow to build, and the log is compacted early. Ticks follow the machine's own clock, and all due
//! ticks are delivered before any other input.
//!
//! Client responses and events for the checkers are emitted as [`Report`]s.

use std::collections::{BTreeMap, VecDeque};

use raft::{
    ConfChange, ConfState, Config, Entry, EntryKind, HardState, Message, MessageBody, ProgressKind,
    ProposeError, Ready, RejectHint, RoleKind, Snapshot, Storage,
};
use runtime::Rng;

use super::{
    command::{Command, State},
    events::{Input, Report, Request, describe_ready},
    group::Action,
    log::DiskLog,
    options::Options,
};
use crate::{
    checker::order::PeerIndexes,
    counts::count,
    rng::{index, pick},
    world::{Context, Files, FreezeScope, MachineId, Node},
};

/// The number of peer IDs reserved for each disk generation. It must be at least the number of
/// machines.
const PEERS_PER_DISK: u64 = 16;

/// Returns the ID of the peer on `machine` with disk generation `disk`. IDs are never reused.
pub(crate) fn peer_id(machine: MachineId, disk: u64) -> u64 {
    disk * PEERS_PER_DISK + machine as u64 + 1
}

/// Returns the machine that hosts `peer`.
pub(crate) fn machine_of(peer: u64) -> MachineId {
    ((peer - 1) % PEERS_PER_DISK) as MachineId
}

/// The random number generator for the Raft core.
#[derive(Debug)]
pub(crate) struct CoreRng(Rng);

impl raft::Rng for CoreRng {
    fn range(&mut self, low: u32, high: u32) -> u32 {
        self.0.range(u64::from(low)..u64::from(high)) as u32
    }
}

/// A Ready whose writes are not yet durable.
#[derive(Debug)]
struct PendingReady {
    number: u64,
    /// The sequence number of the fsync that makes this Ready durable. `None` means that this Ready
    /// needs no fsync and completes together with the previous Ready.
    sync: Option<u64>,
    messages: Vec<Message>,
    snapshot: Option<Snapshot>,
    /// The first index that this Ready writes, if any, and the last index of the log after the
    /// write.
    entries: (Option<u64>, u64),
}

/// A proposal that waits for its log index to be applied.
#[derive(Clone, Copy, Debug)]
struct PendingProposal {
    term: u64,
    value: u64,
}

/// The maximum number of Readies per event. Reaching this limit indicates an infinite loop.
const READIES_MAX: u32 = 10_000;

const TICK: u64 = 1;
const APPLY: u64 = 2;
const SNAPSHOT: u64 = 3;

/// A process that runs one Raft node.
#[derive(Debug)]
pub(crate) struct RaftNode {
    core: raft::Node<DiskLog, CoreRng>,
    peer: u64,
    tick: u64,
    ticks_max: u64,
    /// The maximum duration of a leader transfer.
    transfer_max: u64,
    next_tick: Option<u64>,
    log_limit: u64,
    apply_lag: u64,
    pending_readies_max: usize,
    snapshot_delay: u64,
    /// The indexes recovered at startup, kept for the `Started` report.
    recovered_indexes: PeerIndexes,
    pending_readies: VecDeque<PendingReady>,
    /// The last locally durable log index.
    durable_last: u64,
    /// Pending fsyncs, each with its sequence number and the hard state that it makes durable.
    syncs: VecDeque<(u64, HardState)>,
    last_sync: u64,
    /// The time at which the last pending fsync completes.
    disk_busy_until: u64,
    /// The sequence number of the fsync that makes the latest checkpoint durable.
    checkpoint: u64,
    state: State,
    conf: ConfState,
    /// Committed entries that have not been applied yet.
    to_apply: VecDeque<Entry>,
    apply_timer: bool,
    snapshot_timer: bool,
    /// The number of the Ready that is installing a snapshot. The snapshot replaces the state
    /// machine once that Ready is durable.
    installing: Option<u64>,
    proposals: BTreeMap<u64, Vec<PendingProposal>>,
    /// When the last message from each peer arrived, by this machine's clock.
    last_message_at: BTreeMap<u64, u64>,
    /// Pending read index requests, mapping each read ID to its register.
    reads: BTreeMap<u64, u64>,
    /// Reads that wait for their read index to be applied, as (index, ID, register).
    reads_awaiting_apply: Vec<(u64, u64, u64)>,
    is_dirty: bool,
}

impl RaftNode {
    /// Creates a node from the log and state recovered from disk.
    ///
    /// # Errors
    /// Returns an error if the core rejects the recovered state.
    pub(crate) fn new(
        peer: u64,
        options: &Options,
        (log, state): (DiskLog, State),
        mut rng: Rng,
    ) -> Result<RaftNode, raft::Error> {
        let (hard_state, conf) = log.initial_state()?;
        let indexes = PeerIndexes {
            term: hard_state.term,
            vote: hard_state.vote,
            truncated: log.first_index() - 1,
            applied: state.applied,
            committed: hard_state.commit,
            last: log.last_index(),
        };

        let mut config = Config { id: peer, applied: state.applied, ..options.core.clone() };
        if options.priorities {
            config.priority = (peer % (u64::from(Config::PRIORITY_MAX) + 1)) as u8;
        }
        let core = raft::Node::new(config, log, CoreRng(rng.fork()))?;

        Ok(RaftNode {
            core,
            peer,
            tick: options.tick,
            ticks_max: 4 * u64::from(options.core.election_ticks),
            transfer_max: options.election_min() + options.tick,
            next_tick: None,
            log_limit: options.log_limit,
            // Vary the apply lag between nodes, so that the nodes apply conf changes at different
            // times.
            apply_lag: options.apply_lag * pick(&mut rng, &[0, 1, 1, 8]),
            pending_readies_max: options.pending_readies_max,
            snapshot_delay: options.snapshot_delay,
            recovered_indexes: indexes,
            pending_readies: VecDeque::new(),
            durable_last: indexes.last,
            syncs: VecDeque::new(),
            last_sync: 0,
            disk_busy_until: 0,
            checkpoint: 0,
            state,
            conf,
            to_apply: VecDeque::new(),
            apply_timer: false,
            snapshot_timer: false,
            installing: None,
            proposals: BTreeMap::new(),
            last_message_at: BTreeMap::new(),
            reads: BTreeMap::new(),
            reads_awaiting_apply: Vec::new(),
            is_dirty: false,
        })
    }

    /// Returns the peer ID.
    pub(crate) fn peer(&self) -> u64 {
        self.peer
    }

    /// Returns the applied configuration.
    pub(crate) fn conf(&self) -> &ConfState {
        &self.conf
    }

    /// Returns the state machine.
    pub(crate) fn state(&self) -> &State {
        &self.state
    }

    /// Returns the Raft log.
    pub(crate) fn log(&self) -> &DiskLog {
        self.core.storage()
    }

    /// Returns the number of unapplied entries in the log.
    pub(crate) fn backlog(&self) -> u64 {
        self.core.storage().last_index().saturating_sub(self.state.applied)
    }

    /// Returns the core's status.
    pub(crate) fn status(&self) -> raft::Status {
        self.core.status()
    }

    fn deliver_due_ticks(&mut self, now: u64) {
        let Some(mut next) = self.next_tick else { return };
        let mut delivered = 0;
        while now >= next {
            next += self.tick;
            delivered += 1;
            // Cap the number of ticks after a long pause. By then every timeout has expired, so
            // further ticks would have no effect.
            if delivered <= self.ticks_max {
                self.core.tick();
            }
        }
        self.next_tick = Some(next);
    }

    fn start(&mut self, context: &mut Context<'_, RaftNode>) {
        let peer = self.peer;
        let fingerprint = self.state.fingerprint();
        report(context, Report::Started { peer, indexes: self.recovered_indexes, fingerprint });
        // Fire the first tick at a random point in the first interval.
        let first = context.rng.range(1..=self.tick);
        self.next_tick = Some(context.monotonic() + first);
        context.timer(first, Input::Timer(TICK));
    }

    fn on_message(&mut self, message: Message, context: &mut Context<'_, RaftNode>) {
        if message.to != self.peer {
            return; // The message is for a peer that ran on this machine before its disk was wiped.
        }
        context.line(|| format!("{} <- {} {:?}", message.to, message.from, message));
        self.last_message_at.insert(message.from, context.monotonic());

        let from = message.from;
        let next_min = self.next_index_min(&message);
        let error = match self.core.step(message) {
            Ok(()) if self.core.peers().any(|it| it.id == from && Some(it.next) < next_min) => {
                format!("a stale response from {from} restarts replication")
            }
            Ok(()) | Err(raft::Error::UnknownPeer { .. }) => return,
            Err(error) => error.to_string(),
        };
        report(context, Report::ContractViolation { peer: self.peer, error });
    }

    /// Returns the sender's next index if `message` is no reason to resend entries. That holds for
    /// an acknowledgement, and for a rejection that an acknowledgement has overtaken.
    fn next_index_min(&self, message: &Message) -> Option<u64> {
        let MessageBody::AppendResponse { reject, .. } = message.body else { return None };
        let sender = self.core.peers().find(|it| it.id == message.from)?;
        let is_overtaken = |hint: RejectHint| {
            hint != RejectHint::NEEDS_SNAPSHOT
                && hint.index < sender.matched
                && sender.kind == ProgressKind::Replicate
        };
        reject.is_none_or(is_overtaken).then_some(sender.next)
    }

    fn on_request(&mut self, request: Request, context: &mut Context<'_, RaftNode>) {
        match request {
            Request::Write(commands) => self.write(&commands, context),
            Request::Read { id, key } => match self.core.read_index(id) {
                Ok(()) => {
                    self.reads.insert(id, key);
                }
                Err(_) => report(context, Report::ReadRejected { id }),
            },
            // Rejections of admin requests are expected and ignored.
            Request::Change(change) => {
                // The change may be based on a stale configuration. Never remove the last voter.
                let after = self.core.status().conf.after(&change);
                if after.is_ok_and(|after| !after.voters.is_empty()) {
                    let _ = self.core.propose_conf_change(change);
                }
            }
            Request::Transfer(to) => {
                let _ = self.core.transfer_leader(to);
            }
            Request::Campaign => self.core.campaign(),
        }
    }

    fn write(&mut self, commands: &[(Command, usize)], context: &mut Context<'_, RaftNode>) {
        let data = commands.iter().map(|(command, padding)| command.encode(*padding));
        let proposed: Result<(u64, u64), ProposeError> = match commands {
            [(command, padding)] => self.core.propose(command.encode(*padding)),
            _ => self.core.propose_batch(data).map(|(range, term)| (range.start, term)),
        };

        if proposed == Err(ProposeError::TransferInProgress)
            && self.is_transfer_stuck(context.monotonic())
        {
            let error =
                "leader rejects writes during a transfer to an unresponsive peer".to_owned();
            report(context, Report::ContractViolation { peer: self.peer, error });
        }

        for (offset, (command, _)) in (0..).zip(commands) {
            let value = command.value;
            match proposed {
                Ok((first, term)) => {
                    self.proposals
                        .entry(first + offset)
                        .or_default()
                        .push(PendingProposal { term, value });
                }
                Err(_) => report(context, Report::Rejected { value }),
            }
        }
    }

    /// Returns true if a leader transfer should already have been aborted, because the transferee
    /// has been unresponsive for longer than the transfer timeout. Returns false if a conf change
    /// could also explain why the leader rejects writes.
    fn is_transfer_stuck(&self, now: u64) -> bool {
        let raft::Status { transferee, conf, .. } = self.core.status();
        let last_message_at = self.last_message_at.get(&transferee).copied().unwrap_or(0);
        transferee != 0
            && now > last_message_at + self.transfer_max
            && conf.is_voter(self.peer)
            && !has_conf_change(self.log(), self.state.applied)
    }

    /// Handles the completion of the oldest pending fsync.
    fn on_synced(&mut self, context: &mut Context<'_, RaftNode>) {
        let (sync, hard_state) = self.syncs.pop_front().expect("an fsync should be pending");
        let HardState { term, vote, commit: committed } = hard_state;
        let indexes = PeerIndexes { term, vote, truncated: 0, applied: 0, committed, last: 0 };
        report(context, Report::Durable { peer: self.peer, indexes });
        let is_durable = |pending: &PendingReady| pending.sync.is_none_or(|number| number <= sync);
        while self.pending_readies.front().is_some_and(is_durable) {
            self.on_persisted(context);
        }
    }

    /// Completes the oldest pending Ready, which is now durable.
    fn on_persisted(&mut self, context: &mut Context<'_, RaftNode>) {
        let pending = self.pending_readies.pop_front().expect("a Ready should be pending");
        if pending.sync.is_some() {
            // Entries that a later Ready overwrites do not count as durable.
            let replaced = self.pending_readies.iter().filter_map(|later| later.entries.0).min();
            let (_, last) = pending.entries;
            self.durable_last = replaced.map_or(last, |first| last.min(first - 1));
        }

        self.core.persisted(pending.number);
        context.line(|| format!("{} persisted {}", self.peer, pending.number));
        for message in pending.messages {
            self.send(&message, context);
        }

        if let Some(snapshot) = pending.snapshot
            && self.installing == Some(pending.number)
        {
            self.installing = None;
            self.state =
                State::decode(&snapshot.data).expect("snapshot should decode as it did on install");
            self.conf = snapshot.meta.conf;
            count("snapshots_installed");
            let peer = self.peer;
            let index = self.state.applied;
            let fingerprint = self.state.fingerprint();
            report(context, Report::Restored { peer, index, fingerprint });
            report(context, Report::Members { index, conf: self.conf.clone() });
            self.core.applied(index);
            self.complete_reads(context);
        }

        self.is_dirty = true;
    }

    /// Processes Readies until the core has no more or the limit on pending Readies is reached.
    /// Then applies entries and maintains the log.
    fn process_pending_work(&mut self, context: &mut Context<'_, RaftNode>) {
        let mut readies = 0;
        while self.core.has_ready() && self.pending_readies.len() < self.pending_readies_max {
            readies += 1;
            assert!(readies < READIES_MAX, "core produced an endless stream of Readies");
            let ready = self.core.ready();
            self.process_ready(ready, context);
            self.is_dirty = true;
        }

        if self.apply_lag == 0 {
            self.apply(usize::MAX, context);
        } else if !self.to_apply.is_empty() && !self.apply_timer {
            self.apply_timer = true;
            context.timer(self.apply_lag, Input::Timer(APPLY));
        }
        self.maintain(context);

        // While a snapshot is being installed, the log is ahead of the state machine, so skip the
        // report.
        if self.is_dirty && self.installing.is_none() {
            self.is_dirty = false;
            report(context, Report::Indexes { peer: self.peer, indexes: self.indexes() });
        }
    }

    fn process_ready(&mut self, ready: Ready, context: &mut Context<'_, RaftNode>) {
        context.line(|| format!("{} ready {}", self.peer, describe_ready(&ready)));
        let peer = self.peer;
        let term = ready.hard_state.map(|hard_state| hard_state.term);
        self.persist(&ready, context);

        if let Some(role) = ready.role {
            let term = term.unwrap_or_else(|| self.core.storage().hard_state().term);
            match role.role {
                RoleKind::Leader => report(context, Report::BecameLeader { peer, term }),
                RoleKind::Follower => report(context, Report::BecameFollower),
                RoleKind::PreCandidate | RoleKind::Candidate => {
                    report(context, Report::BecameCandidate)
                }
            }
        }

        for message in &ready.messages {
            self.send(message, context);
        }

        let reported_term = self.core.storage().hard_state().term;
        for entry in ready.committed {
            if entry.index > self.durable_last {
                let error =
                    format!("entry {} was released for apply before it was durable", entry.index);
                report(context, Report::ContractViolation { peer, error });
            }
            report(context, Report::Committed { peer, reported_term, entry: entry.clone() });
            self.to_apply.push_back(entry);
        }

        for read in ready.reads {
            if let Some(key) = self.reads.remove(&read.context) {
                self.reads_awaiting_apply.push((read.index, read.context, key));
            }
        }
        for id in ready.reads_rejected {
            if self.reads.remove(&id).is_some() {
                report(context, Report::ReadRejected { id });
            }
        }
        self.complete_reads(context);
    }

    /// Writes a Ready to the log, and holds back the messages that may only be sent once the write
    /// is durable.
    fn persist(&mut self, ready: &Ready, context: &mut Context<'_, RaftNode>) {
        let log = self.core.storage_mut();
        if let Some(snapshot) = &ready.snapshot {
            log.install(snapshot, ready.hard_state);
            log.append(None, ready.entries.clone());
            // The snapshot already includes all previously committed entries.
            self.to_apply.clear();
            self.installing = Some(ready.number);
        } else {
            log.append(ready.hard_state, ready.entries.clone());
        }

        let must_sync = ready.must_sync || ready.snapshot.is_some();
        let sync = must_sync.then(|| self.sync(context));
        let first = ready.entries.first().map(|entry| entry.index);
        if let Some(first) = first {
            self.durable_last = self.durable_last.min(first - 1);
        }
        self.pending_readies.push_back(PendingReady {
            entries: (first, self.log().last_index()),
            number: ready.number,
            sync,
            messages: ready.messages_after_persist.clone(),
            snapshot: ready.snapshot.clone(),
        });

        // A Ready that needs no fsync is complete as soon as the earlier ones are.
        while self.pending_readies.front().is_some_and(|pending| pending.sync.is_none()) {
            self.on_persisted(context);
        }
    }

    /// Requests an fsync of all appended data and returns its sequence number. Fsyncs complete in
    /// order.
    fn sync(&mut self, context: &mut Context<'_, RaftNode>) -> u64 {
        // Sometimes fsync right away, because data may become durable long before the completion is
        // reported. If this fsync fails, the later `SyncDue` input reports the failure.
        if context.rng.chance(0.5) {
            self.core.storage_mut().sync();
        }
        let now = context.now();
        let starts_at = self.disk_busy_until.max(context.disk.free_at(now));
        self.disk_busy_until = starts_at + context.disk.latency();
        context.after(self.disk_busy_until - now, Input::SyncDue);
        self.last_sync += 1;
        self.syncs.push_back((self.last_sync, self.log().hard_state()));
        self.last_sync
    }

    fn send(&self, message: &Message, context: &mut Context<'_, RaftNode>) {
        let peer = self.peer;
        let term = message.term;
        match &message.body {
            MessageBody::Vote { .. } => {
                report(context, Report::Voted { peer, term, candidate: peer });
            }
            MessageBody::VoteResponse { granted: true } => {
                report(context, Report::Voted { peer, term, candidate: message.to });
            }
            MessageBody::HeartbeatResponse { .. } => {
                report(context, Report::ConfirmedLeader { leader: message.to });
            }
            _ => {}
        }
        context.line(|| format!("{} -> {} {:?}", message.from, message.to, message));
        context.send(machine_of(message.to), message.clone());
    }

    /// Applies up to `limit` committed entries.
    fn apply(&mut self, limit: usize, context: &mut Context<'_, RaftNode>) {
        if self.installing.is_some() {
            return;
        }
        let count = limit.min(self.to_apply.len());
        if count == 0 {
            return;
        }
        for entry in self.to_apply.drain(..count).collect::<Vec<_>>() {
            self.apply_entry(&entry, context);
        }
        self.core.applied(self.state.applied);
        self.is_dirty = true;
        self.complete_reads(context);
    }

    fn apply_entry(&mut self, entry: &Entry, context: &mut Context<'_, RaftNode>) {
        self.state.apply(entry);
        let index = entry.index;
        if entry.kind == EntryKind::ConfChange {
            let change =
                ConfChange::decode(&entry.data).expect("committed conf change should decode");
            self.conf = self.core.apply_conf_change(&change);
            count("conf_changes_applied");
            context.line(|| format!("{} configuration at {index}: {:?}", self.peer, self.conf));
            report(context, Report::Members { index, conf: self.conf.clone() });
        }

        let peer = self.peer;
        let fingerprint = self.state.fingerprint();
        report(context, Report::Applied { peer, index, fingerprint });

        // A proposal is lost if a different entry was committed at its index.
        let command = Command::from_entry(entry);
        for PendingProposal { term, value } in self.proposals.remove(&index).unwrap_or_default() {
            let is_match =
                term == entry.term && command.is_some_and(|command| command.value == value);
            report(
                context,
                if is_match {
                    Report::Written { value, index }
                } else {
                    Report::Lost { value, index }
                },
            );
        }
    }

    fn complete_reads(&mut self, context: &mut Context<'_, RaftNode>) {
        if self.installing.is_some() {
            return;
        }
        let applied = self.state.applied;
        let registers = &self.state.registers;
        self.reads_awaiting_apply.retain(|(index, id, key)| {
            if *index <= applied {
                let value = registers.get(key).copied().unwrap_or(0);
                report(context, Report::Read { id: *id, value });
            }
            applied < *index
        });
    }

    /// Compacts the log if it is too long, and schedules a snapshot build if the core requested a
    /// snapshot.
    fn maintain(&mut self, context: &mut Context<'_, RaftNode>) {
        if self.installing.is_some() {
            return;
        }

        let log = self.core.storage();
        let applied = self.state.applied;
        let applied_in_log = (applied + 1).saturating_sub(log.first_index());
        if log.requested_snapshot().is_some() && !self.snapshot_timer {
            self.snapshot_timer = true;
            context.timer(self.snapshot_delay, Input::Timer(SNAPSHOT));
        }

        let is_durable = self.syncs.front().is_none_or(|(next, _)| self.checkpoint < *next);
        if applied_in_log > self.log_limit && is_durable {
            // Keep some entries, so that slightly lagging followers do not need a snapshot.
            let keep = index(context.rng, (self.log_limit / 2 + 1) as usize) as u64;
            let compact_to = applied - keep.min(applied_in_log);
            self.core.storage_mut().checkpoint(&self.state, &self.conf, compact_to);
            self.checkpoint = self.sync(context);
            count("compactions");
        }
    }

    fn indexes(&self) -> PeerIndexes {
        let status = self.core.status();
        PeerIndexes {
            term: status.term,
            vote: status.vote,
            truncated: self.core.storage().first_index() - 1,
            applied: self.state.applied,
            committed: status.committed,
            last: status.last_index,
        }
    }
}

impl Node for RaftNode {
    type Input = Input;
    type Message = Message;
    type Disk = Files;
    /// Pending reports for the scenario to process.
    type Harness = Vec<(MachineId, Report)>;
    type Action = Action;

    fn handle(&mut self, input: Input, context: &mut Context<'_, RaftNode>) {
        self.deliver_due_ticks(context.monotonic());

        match input {
            Input::Started => self.start(context),
            Input::Timer(TICK) => context.timer(self.tick, Input::Timer(TICK)),
            Input::Timer(APPLY) => {
                self.apply_timer = false;
                // Apply in random batches that are large enough to keep up with any load.
                let limit = 1 + index(context.rng, 64 + 2 * self.to_apply.len());
                self.apply(limit, context);
            }
            Input::Timer(_) => {
                self.snapshot_timer = false;
                if self.installing.is_none() {
                    self.core.storage_mut().offer_snapshot(&self.state, &self.conf);
                }
            }
            Input::Message(message) => self.on_message(message, context),
            Input::SyncDue => {
                let succeeded = self.core.storage_mut().sync();
                return self.handle(Input::Synced(succeeded), context);
            }
            Input::Synced(true) => self.on_synced(context),
            Input::Synced(false) => return context.stop(),
            Input::Request(request) => self.on_request(request, context),
        }

        self.process_pending_work(context);
    }

    /// Completes fsyncs while the process is frozen, because the disk keeps working.
    fn handle_frozen(
        &mut self,
        _scope: FreezeScope,
        input: Input,
        _context: &mut Context<'_, RaftNode>,
    ) -> Option<Input> {
        Some(match input {
            Input::SyncDue => Input::Synced(self.core.storage_mut().sync()),
            input => input,
        })
    }
}

/// Returns true if `log` contains a conf change after index `applied`.
pub(crate) fn has_conf_change(log: &DiskLog, applied: u64) -> bool {
    let low = log.first_index().max(applied + 1);
    let high = log.last_index() + 1;
    let entries = || log.entries(low, high, usize::MAX);
    low < high && entries().is_ok_and(|found| found.iter().any(|e| e.kind == EntryKind::ConfChange))
}

fn report(context: &mut Context<'_, RaftNode>, report: Report) {
    context.harness.push((context.machine(), report));
}

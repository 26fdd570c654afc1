//! What a member has written, one [`Task`] after the other.
//!
//! A task is durable when its owner says so; meanwhile requests and messages go on, and the next task collects. So one
//! sync serves all who wait, and the batch of facts that has collected becomes one entry of the log.
//!
//! # Checkpoints
//!
//! When the log has grown too long, or another member needs entries that are gone, the state takes the log's place. A
//! leader's state is ahead of what is committed. So it is copied right when its last fact is proposed, and written when
//! that entry is applied: if the leader is deposed before, the copy is worth nothing, and goes with it.
//!
//! The entry may never be applied: where the others are lost, the very member that waits for the state is needed for that. Then
//! the leader gives itself up and begins again from its disk. Until it serves, its state is no more than what is committed.

use raft::{Entry, Message, Ready, Snapshot, SnapshotMeta};
use types::{
    ApiMode, Bytes,
    limits::{SCHEDULER_ELECTION_TICKS, SCHEDULER_LOG_BYTES_KEPT},
    marks::{mutant, sometimes},
};

use super::Replicated;
use crate::{
    LogPosition, Now, Record, Result,
    storage::{Batch, Storage, Write, encode_state},
};

/// One step for the disk.
#[derive(Debug)]
pub enum Task {
    /// Append this to the log of a member that is alone.
    Append(Batch),
    /// Append this to the log of a member of a group.
    Write(Write),
    /// Put a state in the place of the log.
    Replace(Box<State>),
}

/// A state that takes the place of a log.
#[derive(Debug)]
pub struct State {
    records: Vec<Record>,
    position: LogPosition,
    /// Where it stands in the log of a group, and what this member has behind it.
    group: Option<(SnapshotMeta, Write)>,
    /// Another member waits for it.
    is_awaited: bool,
}

/// What has become of a task.
#[derive(Debug, Default)]
#[must_use = "the member waits for it"]
pub struct Done {
    /// The state, as it travels to another member.
    encoded: Option<Bytes>,
}

impl Task {
    /// The API mode of the snapshot that this task writes, if it writes one.
    pub(crate) fn api_mode(&self) -> Option<ApiMode> {
        let Task::Replace(state) = self else { return None };
        match state.records.first() {
            Some(Record::Created { api_mode, .. }) => Some(*api_mode),
            _ => None,
        }
    }

    /// Carries it out; returns when it is durable. The owner then tells the member ([`Replicated::task_done`]).
    ///
    /// # Errors
    /// As of [`Storage::append`].
    pub fn perform(self, storage: &mut Storage) -> engine::Result<Done> {
        let state = match self {
            Task::Append(batch) => return storage.append(batch).map(|()| Done::default()),
            Task::Write(write) => return storage.write(&write).map(|()| Done::default()),
            Task::Replace(state) => state,
        };
        let State { records, position, group, is_awaited } = *state;
        match &group {
            None => storage.put_snapshot(&records, position)?,
            Some((meta, rest)) => storage.put_group_snapshot(meta, &records, position, rest)?,
        }
        Ok(Done { encoded: is_awaited.then(|| encode_state(&records, position)) })
    }
}

/// Readies that are not durable, and what may be said when they are.
#[derive(Debug, Default)]
pub(super) struct Unwritten {
    /// The last of them.
    number: u64,
    /// The facts in them, if the member is alone.
    facts: Option<Batch>,
    /// Whether a member of a group has to write something.
    must_write: bool,
    /// The first entry in them.
    from: Option<u64>,
    installed: Option<Installed>,
    messages: Vec<Message>,
}

/// A state that came from the leader.
#[derive(Debug)]
pub(super) struct Installed {
    pub(super) meta: SnapshotMeta,
    pub(super) records: Vec<Record>,
    pub(super) position: LogPosition,
}

/// What is being written.
#[derive(Debug)]
pub(super) enum UnderWay {
    /// This.
    Readies(Unwritten),
    /// A state that stands here. Afterwards the member is one of a group, if it was not.
    Checkpoint { meta: SnapshotMeta, begins_group: bool },
}

/// Why the state should take the place of the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Reasons {
    pub(super) log_is_long: bool,
    /// Another member needs it.
    pub(super) is_awaited: bool,
    /// The member is alone, and is to have others.
    pub(super) begins_group: bool,
}

/// A copy of the state.
#[derive(Debug)]
pub(super) struct Checkpoint {
    /// The last entry in it.
    pub(super) index: u64,
    records: Vec<Record>,
    position: LogPosition,
    /// Known once that entry is applied.
    meta: Option<SnapshotMeta>,
    reasons: Reasons,
    /// The last entry that was committed when that was looked at, and for how many ticks it has been the last.
    stands: (u64, u32),
}

impl Replicated {
    /// What is to be written next, if anything. There is one task at a time: no other comes before the owner has called
    /// [`task_done`](Replicated::task_done).
    ///
    /// # Errors
    /// The member has to stop; says why.
    pub fn next_task(&mut self, now: Now) -> Result<Option<Task>> {
        if self.under_way.is_some() || self.is_over {
            return Ok(None);
        }
        if let Some(task) = self.take_checkpoint() {
            return Ok(Some(task));
        }
        self.propose();
        self.begin_checkpoint();
        self.settle(now)?;
        if self.is_over {
            return Ok(None);
        }
        let Some(mut unwritten) = self.unwritten.take() else { return Ok(self.take_checkpoint()) };
        let log = self.node.storage();
        let task = match (unwritten.facts.take(), &unwritten.installed) {
            (Some(batch), _) => Task::Append(batch),
            (None, None) => {
                Task::Write(log.after(unwritten.from.map_or(u64::MAX, |from| from - 1)))
            }
            (None, Some(Installed { meta, records, position })) => Task::Replace(Box::new(State {
                records: records.clone(),
                position: *position,
                group: Some((meta.clone(), log.after(meta.index))),
                is_awaited: false,
            })),
        };
        self.under_way = Some(UnderWay::Readies(unwritten));
        Ok(Some(task))
    }

    /// Whether [`next_task`](Replicated::next_task) may have something. Without that the owner need not ask.
    pub fn has_task(&self) -> bool {
        let is_reached =
            self.checkpoint.as_ref().is_some_and(|checkpoint| checkpoint.meta.is_some());
        let has_reason = self.reasons != Reasons::default() || self.node.storage().has_wish();
        let is_wanted = has_reason && self.checkpoint.is_none();
        self.under_way.is_none()
            && !self.is_over
            && (!self.batch.is_empty()
                || self.unwritten.is_some()
                || is_reached
                || is_wanted
                || self.node.has_ready())
    }

    /// The last task is durable.
    ///
    /// # Errors
    /// The member has to stop; says why.
    pub fn task_done(&mut self, done: Done, now: Now) -> Result<()> {
        match self.under_way.take().expect("it was given away") {
            UnderWay::Readies(unwritten) => self.confirm(unwritten),
            UnderWay::Checkpoint { meta, begins_group } => {
                self.is_alone &= !begins_group;
                if let Some(data) = done.encoded {
                    self.node.storage_mut().keep_snapshot(Snapshot { meta, data });
                    self.node.snapshot_made();
                }
            }
        }
        self.settle(now)
    }

    /// The log is so long that the state should take its place.
    pub fn shorten_log(&mut self) {
        self.reasons.log_is_long = true;
    }

    /// Notes what has to be durable, and what may be said then.
    pub(super) fn queue(&mut self, ready: Ready) -> Result<()> {
        let Ready { number, hard_state, entries, snapshot, must_sync, .. } = ready;
        let installed = snapshot.map(|snapshot| self.install(snapshot)).transpose()?;
        let log = self.node.storage_mut();
        if let Some(hard_state) = hard_state {
            log.set_hard_state(hard_state);
        }
        let first = entries.first().map(|entry| entry.index);
        log.append(entries);
        if !must_sync && ready.messages_after_persist.is_empty() {
            return Ok(());
        }
        let unwritten = self.unwritten.get_or_insert_default();
        if installed.is_some() {
            (unwritten.installed, unwritten.from) = (installed, None);
        }
        unwritten.number = number;
        unwritten.must_write |= must_sync && !self.is_alone;
        unwritten.from = unwritten.from.into_iter().chain(first).min();
        unwritten.messages.extend(ready.messages_after_persist);
        Ok(())
    }

    /// What has nothing for the disk is durable as soon as all before it is. Says whether there was such a thing.
    pub(super) fn confirm_without_disk(&mut self) -> bool {
        if self.under_way.is_some() || self.is_over {
            return false;
        }
        let needs_no_disk =
            |unwritten: &mut Unwritten| !unwritten.must_write && unwritten.facts.is_none();
        let unwritten = self.unwritten.take_if(needs_no_disk);
        unwritten.map(|unwritten| self.confirm(unwritten)).is_some()
    }

    fn confirm(&mut self, unwritten: Unwritten) {
        self.node.persisted(unwritten.number);
        self.messages.extend(unwritten.messages);
    }

    /// Proposes the facts that have collected, as one entry. On the disk of a member that is alone they are a batch,
    /// and the entry has no data: nobody else will ever read it.
    pub(super) fn propose(&mut self) {
        // While the leadership is handed over nothing is proposed. It may stay here after all.
        let can_propose = self.serves() && self.node.propose_batch([]).is_ok();
        if self.batch.is_empty() || !can_propose {
            return;
        }
        let end = self.batch.end();
        let batch = std::mem::replace(&mut self.batch, Batch::new(end));
        let data = if self.is_alone {
            self.unwritten.get_or_insert_default().facts = Some(batch);
            Bytes::new()
        } else {
            batch.into_data().into()
        };
        let (index, _) = self.node.propose(data).expect("it takes proposals of any size");
        self.proposed.push_back((index, end));
    }

    /// Copies the state, if there is a reason, and if its last fact is proposed.
    fn begin_checkpoint(&mut self) {
        self.reasons.is_awaited |= self.node.storage().take_wish();
        let is_ahead = self.serves() && !self.batch.is_empty();
        if self.reasons == Reasons::default() || self.checkpoint.is_some() || is_ahead {
            return;
        }
        sometimes!("group: a state takes the place of a log");
        let (applied, term) = self.applied;
        let index = if self.serves() { self.node.last_index() } else { applied };
        let here = SnapshotMeta { index, term, conf: self.node.conf().clone() };
        self.checkpoint = Some(Checkpoint {
            index,
            records: self.scheduler.snapshot(),
            position: self.scheduler.position(),
            meta: (index == applied || mutant!("checkpoints_run_ahead")).then_some(here),
            reasons: std::mem::take(&mut self.reasons),
            stands: (self.node.committed(), 0),
        });
    }

    /// In every tick of a leader: gives it up if nothing is committed any more, and somebody waits for a state that stands on
    /// what is not.
    pub(super) fn unblock_checkpoint(&mut self) {
        let committed = self.node.committed();
        let Some(checkpoint) = &mut self.checkpoint else { return };
        let is_awaited = checkpoint.reasons.is_awaited
            || self.reasons.is_awaited
            || self.node.storage().has_wish();
        let (last, ticks) = checkpoint.stands;
        let is_stuck = is_awaited && checkpoint.meta.is_none() && last == committed;
        checkpoint.stands = (committed, if is_stuck { ticks + 1 } else { 0 });
        if SCHEDULER_ELECTION_TICKS <= checkpoint.stands.1 {
            sometimes!("group: a leader gives itself up for a member that needs a state");
            self.is_over = true;
        }
    }

    /// An entry is applied: the checkpoint may stand there, and others may not need what lies before.
    pub(super) fn reach_checkpoint(&mut self, entry: &Entry) {
        if let Some(checkpoint) = &mut self.checkpoint
            && checkpoint.index == entry.index
        {
            let (index, term, conf) = (entry.index, entry.term, self.node.conf().clone());
            checkpoint.meta = Some(SnapshotMeta { index, term, conf });
        }
        let kept = if self.is_alone { 0 } else { SCHEDULER_LOG_BYTES_KEPT };
        // What lies behind a checkpoint is written once more with it.
        let needed = self.checkpoint.as_ref().map_or(u64::MAX, |checkpoint| checkpoint.index);
        self.node.storage_mut().compact(entry.index.min(needed), kept);
    }

    /// Takes the checkpoint to the disk, if it stands on what is committed.
    fn take_checkpoint(&mut self) -> Option<Task> {
        let checkpoint = self.checkpoint.take_if(|checkpoint| checkpoint.meta.is_some())?;
        let Checkpoint { records, position, reasons, meta, .. } = checkpoint;
        let meta = meta?;
        let begins_group = reasons.begins_group;
        let group = (!self.is_alone || begins_group)
            .then(|| (meta.clone(), self.node.storage().after(meta.index)));
        self.under_way = Some(UnderWay::Checkpoint { meta, begins_group });
        let is_awaited = reasons.is_awaited;
        Some(Task::Replace(Box::new(State { records, position, group, is_awaited })))
    }
}

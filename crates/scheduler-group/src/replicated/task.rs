//! A member's disk writes, issued as one [`Task`] at a time.
//!
//! The shell reports when a task is durable. Meanwhile, the member keeps processing requests and
//! messages, and their writes accumulate for the next task. The result is group commit: all
//! accumulated records become one log entry, and one fsync covers every waiting request.
//!
//! # Checkpoints
//!
//! A checkpoint replaces the log with a snapshot. A checkpoint is taken when the log has grown too
//! large, or when another member needs entries that have been compacted.
//!
//! The leader's state includes uncommitted records, which must not end up in a snapshot. The leader
//! therefore copies its state just after proposing its last record, and writes the copy only once
//! the entry with that record is committed and applied. If the leader is deposed before then, the
//! copy is discarded.
//!
//! That entry can never commit if the quorum needs the member that is waiting for the snapshot. In
//! that case the leader steps down and reloads from disk. Until it serves again, its state contains
//! only committed records and can be snapshotted immediately.

use raft::{Entry, Message, Ready, Snapshot, SnapshotMeta};
use scheduler::{LogPosition, Now, Record, Result, StateCopy};
use types::{
    ApiMode, Bytes,
    limits::{SCHEDULER_ELECTION_TICKS, SCHEDULER_LOG_BYTES_KEPT},
    marks::sometimes,
};

use super::Replicated;
use crate::storage::{Batch, Storage, Write, encode_state};

/// A disk write for the shell to perform.
#[derive(Debug)]
pub enum Task {
    /// Appends a batch to a standalone member's log.
    Append(Batch),
    /// Appends Raft entries and a hard state to a group member's log.
    Write(Write),
    /// Replaces the log with a snapshot.
    Replace(Box<SnapshotTask>),
}

/// A snapshot to be written in place of the log.
#[derive(Debug)]
pub struct SnapshotTask {
    records: StateCopy,
    position: LogPosition,
    /// For a group member, the snapshot's Raft metadata and the Raft state that follows the
    /// snapshot.
    group: Option<(SnapshotMeta, Write)>,
    /// Whether another member is waiting for this snapshot.
    is_awaited: bool,
}

/// The result of a completed task.
#[derive(Debug, Default)]
#[must_use = "must be passed to `Replicated::task_done`"]
pub struct TaskResult {
    /// The encoded snapshot to send, if another member is waiting for it.
    encoded: Option<Bytes>,
}

impl Task {
    /// Returns the API mode of the snapshot that this task writes, if it writes one.
    pub(crate) fn api_mode(&self) -> Option<ApiMode> {
        let Task::Replace(state) = self else { return None };
        state.records.api_mode()
    }

    /// Performs the write and returns once it is durable. The shell must then call
    /// [`Replicated::task_done`].
    ///
    /// # Errors
    /// Returns the same errors as [`Storage::append`].
    pub fn perform(&self, storage: &mut Storage) -> disk::Result<TaskResult> {
        let state = match self {
            Task::Append(batch) => {
                return storage.append(batch.clone()).map(|()| TaskResult::default());
            }
            Task::Write(write) => return storage.write(write).map(|()| TaskResult::default()),
            Task::Replace(state) => state,
        };

        let SnapshotTask { records, position, group, is_awaited } = &**state;
        let records = &records.to_records();
        match group {
            None => storage.put_snapshot(records, *position)?,
            Some((meta, raft_state)) => {
                storage.put_group_snapshot(meta, records, *position, raft_state)?
            }
        }
        Ok(TaskResult { encoded: is_awaited.then(|| encode_state(records, *position)) })
    }
}

/// Raft `Ready`s that are not yet persisted, and the messages to send once they are persisted.
#[derive(Debug, Default)]
pub(super) struct Unpersisted {
    /// The number of the last `Ready`.
    number: u64,
    /// The records to append, if the member is standalone.
    records: Option<Batch>,
    /// Whether a group member must write to disk for these `Ready`s.
    must_write: bool,
    /// The index of the first entry to write.
    from: Option<u64>,
    installed: Option<Installed>,
    messages: Vec<Message>,
}

/// A snapshot received from the leader.
#[derive(Debug)]
pub(super) struct Installed {
    pub(super) meta: SnapshotMeta,
    pub(super) records: Vec<Record>,
    pub(super) position: LogPosition,
}

/// The disk write that is in flight.
#[derive(Debug)]
pub(super) enum InFlight {
    /// A write of pending `Ready`s.
    Readies(Unpersisted),
    /// A write of the checkpoint described by `meta`. If `converts_to_group` is set, the write also
    /// converts a standalone member to a group member.
    Checkpoint { meta: SnapshotMeta, converts_to_group: bool },
}

/// The reasons for taking a checkpoint.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct CheckpointReasons {
    pub(super) is_log_too_large: bool,
    /// Another member needs a snapshot.
    pub(super) is_awaited: bool,
    /// A standalone member is about to add other members and must switch to the group format.
    pub(super) converts_to_group: bool,
}

/// A copy of the state that is waiting to be written as a snapshot.
#[derive(Debug)]
pub(super) struct Checkpoint {
    /// The index of the last entry included in the copy.
    pub(super) index: u64,
    records: StateCopy,
    position: LogPosition,
    /// The snapshot's Raft metadata. Set once the entry at `index` is applied.
    meta: Option<SnapshotMeta>,
    reasons: CheckpointReasons,
    /// The commit index at the last tick.
    last_committed: u64,
    /// The number of consecutive ticks in which an awaited checkpoint made no progress.
    stalled_ticks: u32,
}

impl Replicated {
    /// Returns the next disk write, if any. Only one task is in flight at a time, so this returns
    /// `None` until the shell has called [`task_done`](Replicated::task_done).
    ///
    /// # Errors
    /// Any error is fatal, and the member must stop.
    pub fn next_task(&mut self, now: Now) -> Result<Option<Task>> {
        if self.in_flight.is_some() || self.needs_reload {
            return Ok(None);
        }
        if let Some(task) = self.take_checkpoint() {
            return Ok(Some(task));
        }

        self.propose();
        self.maybe_start_checkpoint();
        self.drain_ready(now)?;
        if self.needs_reload {
            return Ok(None);
        }
        let Some(mut unpersisted) = self.unpersisted.take() else {
            return Ok(self.take_checkpoint());
        };

        let log = self.node.storage();
        let task = match (unpersisted.records.take(), &unpersisted.installed) {
            (Some(batch), _) => Task::Append(batch),
            (None, None) => {
                // Without new entries, only the hard state is written.
                let last_written = unpersisted.from.map_or(u64::MAX, |from| from - 1);
                Task::Write(log.after(last_written))
            }
            (None, Some(Installed { meta, records, position })) => {
                Task::Replace(Box::new(SnapshotTask {
                    records: records.clone().into(),
                    position: *position,
                    group: Some((meta.clone(), log.after(meta.index))),
                    is_awaited: false,
                }))
            }
        };

        self.in_flight = Some(InFlight::Readies(unpersisted));
        Ok(Some(task))
    }

    /// Returns whether [`next_task`](Replicated::next_task) might return a task. If this returns
    /// false, the shell need not call `next_task`.
    pub fn has_task(&self) -> bool {
        let is_checkpoint_ready =
            self.checkpoint.as_ref().is_some_and(|checkpoint| checkpoint.meta.is_some());
        let has_reason = self.checkpoint_reasons != CheckpointReasons::default()
            || self.node.storage().is_snapshot_requested();
        let needs_checkpoint = has_reason && self.checkpoint.is_none();
        self.in_flight.is_none()
            && !self.needs_reload
            && (!self.batch.is_empty()
                || self.unpersisted.is_some()
                || is_checkpoint_ready
                || needs_checkpoint
                || self.node.has_ready())
    }

    /// Reports that the in-flight task is durable.
    ///
    /// # Errors
    /// Any error is fatal, and the member must stop.
    pub fn task_done(&mut self, result: TaskResult, now: Now) -> Result<()> {
        match self.in_flight.take().expect("a task should be in flight") {
            InFlight::Readies(unpersisted) => self.mark_persisted(unpersisted),
            InFlight::Checkpoint { meta, converts_to_group } => {
                self.is_standalone &= !converts_to_group;
                if let Some(data) = result.encoded {
                    self.node.storage_mut().cache_snapshot(Snapshot { meta, data });
                    self.node.report_snapshot_generated();
                }
            }
        }
        self.drain_ready(now)
    }

    /// Requests a checkpoint to compact the log.
    pub fn request_compaction(&mut self) {
        self.checkpoint_reasons.is_log_too_large = true;
    }

    /// Queues a `Ready` for persistence, along with the messages that must not be sent until the
    /// `Ready` is durable.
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

        // Combine this `Ready` with the earlier ones, so that one write persists them all.
        let unpersisted = self.unpersisted.get_or_insert_default();
        if installed.is_some() {
            unpersisted.installed = installed;
            unpersisted.from = None;
        }
        unpersisted.number = number;
        unpersisted.must_write |= must_sync && !self.is_standalone;
        unpersisted.from = unpersisted.from.into_iter().chain(first).min();
        unpersisted.messages.extend(ready.messages_after_persist);
        Ok(())
    }

    /// Marks the queued `Ready`s as persisted if they need no disk write and no task is in flight.
    /// Returns whether any were marked.
    pub(super) fn mark_persisted_without_write(&mut self) -> bool {
        if self.in_flight.is_some() || self.needs_reload {
            return false;
        }
        let needs_no_disk = |unpersisted: &mut Unpersisted| {
            !unpersisted.must_write && unpersisted.records.is_none()
        };
        let Some(unpersisted) = self.unpersisted.take_if(needs_no_disk) else { return false };
        self.mark_persisted(unpersisted);
        true
    }

    fn mark_persisted(&mut self, unpersisted: Unpersisted) {
        self.node.persisted(unpersisted.number);
        self.messages.extend(unpersisted.messages);
    }

    /// Proposes the accumulated records as one entry. A standalone member has no followers to
    /// replicate to, so it writes the records to disk as a batch and proposes an empty entry.
    pub(super) fn propose(&mut self) {
        // Raft rejects proposals during a leader transfer. Keep the batch, because the transfer may
        // be aborted.
        let can_propose = self.is_serving() && self.node.propose_batch([]).is_ok();
        if self.batch.is_empty() || !can_propose {
            return;
        }

        let end = self.batch.end();
        let batch = std::mem::replace(&mut self.batch, Batch::new(end));
        let data = if self.is_standalone {
            self.unpersisted.get_or_insert_default().records = Some(batch);
            Bytes::new()
        } else {
            batch.into_data().into()
        };

        let (index, _) =
            self.node.propose(data).expect("the leader should accept proposals of any size");
        self.proposed.push_back((index, end));
    }

    /// Copies the state if a checkpoint is needed and all applied records have been proposed.
    fn maybe_start_checkpoint(&mut self) {
        self.checkpoint_reasons.is_awaited |= self.node.storage().take_snapshot_request();
        let has_unproposed_records = self.is_serving() && !self.batch.is_empty();
        if self.checkpoint_reasons == CheckpointReasons::default()
            || self.checkpoint.is_some()
            || has_unproposed_records
        {
            return;
        }

        sometimes!("group: a checkpoint replaces the log");
        let (applied, term) = self.applied;
        // A serving leader's state already includes all entries that it has proposed.
        let index = if self.is_serving() { self.node.last_index() } else { applied };
        let current_meta = SnapshotMeta { index, term, conf: self.node.conf().clone() };
        self.checkpoint = Some(Checkpoint {
            index,
            records: self.scheduler.copy_state(),
            position: self.scheduler.position(),
            meta: (index == applied).then_some(current_meta),
            reasons: std::mem::take(&mut self.checkpoint_reasons),
            last_committed: self.node.committed(),
            stalled_ticks: 0,
        });
    }

    /// Steps down if a pending checkpoint is deadlocked. Called on every leader tick. A checkpoint
    /// is considered deadlocked if another member is waiting for it, its last entry is uncommitted,
    /// and the commit index has not advanced for an election timeout.
    pub(super) fn unblock_checkpoint(&mut self) {
        let committed = self.node.committed();
        let Some(checkpoint) = &mut self.checkpoint else { return };
        let is_awaited = checkpoint.reasons.is_awaited
            || self.checkpoint_reasons.is_awaited
            || self.node.storage().is_snapshot_requested();

        let is_stuck =
            is_awaited && checkpoint.meta.is_none() && checkpoint.last_committed == committed;
        checkpoint.last_committed = committed;
        checkpoint.stalled_ticks = if is_stuck { checkpoint.stalled_ticks + 1 } else { 0 };

        if checkpoint.stalled_ticks >= SCHEDULER_ELECTION_TICKS + self.node.fsync_allowance() {
            sometimes!("group: the leader steps down to unblock a snapshot");
            self.needs_reload = true;
        }
    }

    /// Marks the pending checkpoint as ready to write if `entry` is its last entry, and compacts
    /// the in-memory log. Called after each entry is applied.
    pub(super) fn on_entry_applied(&mut self, entry: &Entry) {
        if let Some(checkpoint) = &mut self.checkpoint
            && checkpoint.index == entry.index
        {
            let index = entry.index;
            let term = entry.term;
            let conf = self.node.conf().clone();
            checkpoint.meta = Some(SnapshotMeta { index, term, conf });
        }

        let retained_bytes = if self.is_standalone { 0 } else { SCHEDULER_LOG_BYTES_KEPT };
        // Keep the entries after the checkpoint, because they are rewritten to the new log file.
        let needed = self.checkpoint.as_ref().map_or(u64::MAX, |checkpoint| checkpoint.index);
        self.node.storage_mut().compact(entry.index.min(needed), retained_bytes);
    }

    /// Returns a task that writes the pending checkpoint, once the checkpoint's last entry is
    /// committed.
    fn take_checkpoint(&mut self) -> Option<Task> {
        let checkpoint = self.checkpoint.take_if(|checkpoint| checkpoint.meta.is_some())?;
        let Checkpoint { records, position, reasons, meta, .. } = checkpoint;
        let meta = meta?;

        let converts_to_group = reasons.converts_to_group;
        let group = (!self.is_standalone || converts_to_group)
            .then(|| (meta.clone(), self.node.storage().after(meta.index)));
        self.in_flight = Some(InFlight::Checkpoint { meta, converts_to_group });
        let is_awaited = reasons.is_awaited;
        Some(Task::Replace(Box::new(SnapshotTask { records, position, group, is_awaited })))
    }
}

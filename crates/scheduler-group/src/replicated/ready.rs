//! Handles the parts of a Raft `Ready` that need no disk I/O: role changes, outbound messages and
//! committed entries.

use raft::{ConfChange, Entry, EntryKind, Ready, RoleKind, Snapshot};
use scheduler::{Error, Now, Record, Result, Scheduler};
use types::{
    codec::DecodeError,
    marks::{mutant, sometimes},
};

use super::{Replicated, Role, task::Installed};
use crate::storage::{decode_records, decode_state};

impl Replicated {
    /// Processes `Ready`s until the node has to wait for the disk or for other members.
    pub(super) fn drain_ready(&mut self, now: Now) -> Result<()> {
        loop {
            while !self.needs_reload && self.node.has_ready() {
                let ready = self.node.ready();
                self.handle_ready(ready, now)?;
            }
            if !self.mark_persisted_without_write() {
                return Ok(());
            }
        }
    }

    fn handle_ready(&mut self, mut ready: Ready, now: Now) -> Result<()> {
        if let Some(role) = ready.role {
            let was_serving = self.is_serving();
            self.promotion = None;
            self.role = match role.role {
                RoleKind::Leader => Role::Elected,
                _ => Role::Follower,
            };
            if was_serving && !mutant!("deposed_leader_keeps_uncommitted_state") {
                // Drop the rest of this `Ready`, as a crash would. This is safe because nothing in
                // it has been acknowledged.
                sometimes!("group: the leader is deposed");
                self.needs_reload = true;
                return Ok(());
            }
        }
        if self.role == Role::Elected && mutant!("leader_serves_before_catch_up") {
            self.start_serving(now);
        }

        self.messages.append(&mut ready.messages);
        let committed = std::mem::take(&mut ready.committed);
        self.queue(ready)?;
        for entry in committed {
            self.apply(&entry, now)?;
        }
        Ok(())
    }

    /// Installs a snapshot that the leader sent in place of compacted entries.
    pub(super) fn install(&mut self, snapshot: Snapshot) -> Result<Installed> {
        sometimes!("group: a member installs a snapshot");
        let (records, position) =
            decode_state(&snapshot.data).map_err(|error| decode_error(&error))?;
        let state = Scheduler::recover(records.iter().cloned(), position);
        let state = state.map_err(|error| {
            inconsistent(format!("member {} cannot install a snapshot: {error}", self.node.id()))
        })?;

        if state.cluster_id() != self.cluster_id() {
            let expected = self.cluster_id();
            let found = state.cluster_id();
            return Err(Error::ClusterMismatch { expected, found });
        }

        self.scheduler = state;
        self.committed = position;
        self.checkpoint = None;
        self.applied = (snapshot.meta.index, snapshot.meta.term);
        self.node.storage_mut().reset_to_snapshot(snapshot.meta.clone());
        Ok(Installed { meta: snapshot.meta, records, position })
    }

    /// Applies a committed entry. A serving leader skips the entry's records, because it already
    /// applied them before proposing the entry.
    fn apply(&mut self, entry: &Entry, now: Now) -> Result<()> {
        let is_serving_leader = self.is_serving();
        let encoded_records = match entry.kind {
            EntryKind::Normal => entry.data.clone(),
            EntryKind::ConfChange => {
                let change =
                    ConfChange::decode(&entry.data).map_err(|error| decode_error(&error))?;
                let conf = self.node.apply_conf_change(&change);
                if !conf.contains(self.node.id()) {
                    return Err(Error::MemberRemoved { id: self.node.id() });
                }
                self.track_promotion(&change, entry.index);
                change.context
            }
        };
        if !is_serving_leader && !encoded_records.is_empty() {
            self.apply_records(&encoded_records, entry.index, now)?;
        }

        self.node.applied(entry.index);
        self.applied = (entry.index, entry.term);
        if is_serving_leader {
            while let Some((_, end)) =
                self.proposed.pop_front_if(|proposal| proposal.0 <= entry.index)
            {
                self.committed = end;
            }
        } else {
            self.committed = self.scheduler.position();
        }

        // An entry of its own term proves that a new leader has applied all committed records.
        if self.role == Role::Elected && entry.term == self.node.term() {
            self.start_serving(now);
        }
        self.on_entry_applied(entry);
        Ok(())
    }

    /// Applies the records of the committed entry at `index`.
    fn apply_records(&mut self, encoded: &[u8], index: u64, now: Now) -> Result<()> {
        for record in decode_records(encoded).map_err(|error| decode_error(&error))? {
            self.scheduler.apply_committed(&record, now).map_err(|error| {
                let member = self.node.id();
                inconsistent(format!("member {member} cannot apply entry {index}: {error}"))
            })?;
            self.observe_record(&record, index);
            self.maybe_request_snapshot(&record);
        }
        Ok(())
    }

    /// Marks the log as current (not a stale backup) if `record` shows that a leader has extended
    /// an ID or TSO window since this process started.
    fn observe_record(&mut self, record: &Record, index: u64) {
        let is_window = matches!(record, Record::IdWindow { .. } | Record::TsoWindow { .. });
        self.process_state.is_log_current |=
            is_window && self.process_state.last_index_at_start < index;
    }
}

/// Converts a failure to decode a Raft entry or snapshot into a storage error.
fn decode_error(error: &DecodeError) -> Error {
    disk::Error::unreadable("the scheduler's Raft log", error.to_string(), error).into()
}

fn inconsistent(detail: String) -> Error {
    Error::Inconsistent { detail }
}

/// Converts a fatal Raft error to `Error::Inconsistent`. A fatal Raft error means that this
/// member's log conflicts with another member's log or with its own persisted state.
pub(super) fn fatal_raft_error(error: raft::Error) -> Error {
    inconsistent(error.to_string())
}

//! Leadership transitions: starting to serve as the leader, and reloading after losing leadership.

use std::collections::BTreeMap;

use raft::EntryKind;
use scheduler::{Now, Result, ScheduleConfig};

use super::{PersistedState, ProcessState, Replicated, Role};
use crate::storage::{Batch, GroupLog};

/// A function that applies the persisted settings, a map from name to value, to a scheduling
/// configuration.
pub type ApplySettings = fn(&mut ScheduleConfig, &BTreeMap<String, String>);

impl Replicated {
    /// Starts serving requests. The new leader must have applied an entry from its own term. That
    /// guarantees that it has all committed records, and that earlier leaders cannot commit
    /// anything further.
    pub(super) fn start_serving(&mut self, now: Now) {
        self.role = Role::Serving;
        self.batch = Batch::new(self.scheduler.position());
        self.scheduler.become_leader();
        if self.process_state.records_events {
            self.scheduler.record_events();
        }
        if self.process_state.logs_operators {
            self.scheduler.enable_operator_log();
        }

        let mut schedule = self.settings.schedule.clone();
        (self.settings.apply_settings)(&mut schedule, self.scheduler.settings());
        self.scheduler.set_schedule_config(schedule);
        self.scheduler.set_rng(self.settings.rng.fork());

        self.scheduler.start_clock_comparison(now, &self.settings.member.address);
        if self.settings.recover_from_stores {
            if self.process_state.is_log_current {
                self.scheduler.wait_for_clocks(now);
            } else {
                self.scheduler.start_id_tso_recovery(now);
            }
        }

        // Record this member's address in case it has changed. `maintain_members` normally does
        // this on Raft ticks, but the sole member of a group gets no Raft ticks once it is the
        // leader.
        if self.scheduler.members().contains_key(&self.settings.member.id) {
            self.record_local_member();
        }
        self.drain_outbox();
    }

    /// Reinitializes a deposed leader from its persisted state.
    ///
    /// # Errors
    /// Returns the same errors as [`new`](Replicated::new).
    pub fn reload(&mut self, mut persisted: PersistedState, now: Now) -> Result<()> {
        if let Some(log) = &mut persisted.group {
            restore_commit_index(log, self.applied.0);
        }

        // If this member finished ID and TSO recovery while it was the leader, recovery need not
        // run again.
        let is_log_current =
            self.process_state.is_log_current || self.scheduler.check_recovered().is_ok();
        let process_state = ProcessState { is_log_current, ..self.process_state };

        let reloaded =
            Replicated::init(persisted, self.settings.clone(), now, Some(process_state))?;
        let deposed = std::mem::replace(self, reloaded);
        self.scheduler.inherit_events(deposed.scheduler);
        self.network = deposed.network;
        deposed.deferred_vote.map_or(Ok(()), |vote| self.step(vote, now))
    }
}

/// Raises the commit index of a reloaded log, which may lag, to the last `applied` entry.
///
/// A leader that has lost its quorum could not relearn the index, and its diagnostics would omit
/// the latest changes, such as a new store.
fn restore_commit_index(log: &mut GroupLog, applied: u64) {
    let stored = log.hard_state.commit;
    let known = log.entries.iter().filter(|entry| stored < entry.index && entry.index <= applied);

    // Stop before a conf change. Raft assumes that this index is durable, and would skip the fsync
    // that a committed conf change needs.
    if let Some(last) = known.take_while(|entry| entry.kind == EntryKind::Normal).last() {
        log.hard_state.commit = last.index;
    }
}

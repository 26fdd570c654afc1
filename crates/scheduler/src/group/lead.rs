//! Leadership transitions: starting to serve as the leader, and reloading after losing leadership.

use std::collections::BTreeMap;

use super::{Known, Past, Replicated, Role};
use crate::{Now, Result, ScheduleConfig, storage::Batch};

/// A function that applies persisted settings, given by name, to a scheduling configuration.
pub type Restore = fn(&mut ScheduleConfig, &BTreeMap<String, String>);

impl Replicated {
    /// Starts serving requests. The new leader must have applied an entry from its own term, so it
    /// has all committed records and earlier leaders cannot commit any more.
    pub(super) fn begin_to_serve(&mut self, now: Now) {
        self.role = Role::Serves;
        self.batch = Batch::new(self.scheduler.position());
        self.scheduler.begin_to_lead();
        let mut schedule = self.settings.schedule.clone();
        (self.settings.restore)(&mut schedule, self.scheduler.settings());
        self.scheduler.set_schedule_config(schedule);
        self.scheduler.set_rng(self.settings.rng.fork());
        if self.settings.learns && !self.known.is_log_proven {
            self.scheduler.learn_from_stores(now);
        }
        // Record this member's address in case it has changed. The last remaining member of a group
        // gets no Raft ticks in which to do so.
        if self.scheduler.members().contains_key(&self.settings.member.id) {
            let _ = self.put_member(self.own());
        }
        self.collect();
    }

    /// Reinitializes a deposed leader from its persisted state.
    ///
    /// # Errors
    /// Returns the same errors as [`new`](Replicated::new).
    pub fn begin_again(&mut self, past: Past, now: Now) -> Result<()> {
        // If this member finished id and TSO recovery as the leader, it need not repeat it.
        let is_log_proven = self.known.is_log_proven || self.scheduler.check_learned().is_ok();
        let known = Known { is_log_proven, ..self.known };
        *self = Replicated::begin(past, self.settings.clone(), now, Some(known))?;
        Ok(())
    }
}

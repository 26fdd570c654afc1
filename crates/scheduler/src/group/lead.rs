//! The moment at which a member begins to carry out requests.

use std::collections::BTreeMap;

use super::{Known, Past, Replicated, Role};
use crate::{Now, Result, ScheduleConfig, storage::Batch};

/// Puts settings that are remembered by name in the place of others.
pub type Restore = fn(&mut ScheduleConfig, &BTreeMap<String, String>);

impl Replicated {
    /// Everything that is committed is applied: this member leads, and nobody before it can commit anything more.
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
        // The leader may have a new address. The last member of a group has no ticks in which it would record that.
        if self.scheduler.members().contains_key(&self.settings.member.id) {
            let _ = self.put_member(self.own());
        }
        self.collect();
    }

    /// A member that was deposed goes on with what its disk remembers.
    ///
    /// # Errors
    /// As of [`new`](Replicated::new).
    pub fn begin_again(&mut self, past: Past, now: Now) -> Result<()> {
        // It has led, and handed out whatever was asked for.
        let is_log_proven = self.known.is_log_proven || self.scheduler.check_learned().is_ok();
        let known = Known { is_log_proven, ..self.known };
        *self = Replicated::begin(past, self.settings.clone(), now, Some(known))?;
        Ok(())
    }
}

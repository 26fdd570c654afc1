//! A store's registration state: the cluster's feature level and the incarnations of the store's
//! data. The scheduler uses incarnations to detect a store that starts from a stale copy of its
//! data (see [`types::incarnation`]).

use std::time::Duration;

use engine::Engine;
use storage::{Error, identity};
use types::{FeatureLevel, Incarnation, RegistrationState, limits};

/// The state that a store reports to the scheduler when it registers or renews its registration.
#[derive(Clone, Debug)]
pub struct Registration {
    /// The highest feature level that the store has seen.
    level: FeatureLevel,
    /// The persisted state, or `None` if the store has never saved one.
    state: Option<RegistrationState>,
    /// The send time of the last renewal that confirmed a new incarnation.
    renewed_at: Duration,
}

impl Registration {
    /// Loads the registration state from `engine`. `level` is the feature level reported by the
    /// scheduler.
    ///
    /// # Errors
    /// Returns an error if reading from the engine fails.
    pub fn load(engine: &dyn Engine, level: FeatureLevel) -> Result<Registration, Error> {
        let state = identity::load_registration_state(engine)?;
        let level = state.as_ref().map_or(level, |state| level.max(state.level));
        Ok(Registration { level, state, renewed_at: Duration::ZERO })
    }

    /// Returns the persisted state to send to the scheduler.
    pub fn state(&self) -> Option<&RegistrationState> {
        self.state.as_ref()
    }

    /// Returns the highest feature level that the store has seen.
    pub fn level(&self) -> FeatureLevel {
        self.level
    }

    /// Returns the newest incarnation, whether or not the scheduler has confirmed that incarnation.
    pub fn incarnation(&self) -> Option<Incarnation> {
        self.state()?.newest()
    }

    /// Returns true if an incarnation awaits confirmation. The store resends a pending incarnation
    /// instead of starting a new one.
    pub fn is_pending(&self) -> bool {
        self.state().is_some_and(|state| !state.proposed.is_empty())
    }

    /// Returns true if a renewal at `now` should start a new incarnation.
    pub fn is_due(&self, now: Duration) -> bool {
        self.incarnation().is_none()
            || (!self.is_pending() && now >= self.renewed_at + limits::INCARNATION_INTERVAL)
    }

    /// Starts and persists a new incarnation with the given random `number`.
    ///
    /// # Errors
    /// Returns an error if writing to the engine fails. The state is unchanged in that case.
    pub fn begin_incarnation(&mut self, engine: &dyn Engine, number: u64) -> Result<(), Error> {
        let mut state = self.state.clone().unwrap_or_default();
        state.propose(number);
        self.save(engine, state)
    }

    /// Persists a feature level that was just raised, so that a lost scheduler can be rebuilt at
    /// that level.
    ///
    /// # Errors
    /// Returns an error if writing to the engine fails. The state is unchanged in that case.
    pub fn save_level(&mut self, engine: &dyn Engine) -> Result<(), Error> {
        self.save(engine, self.state.clone().unwrap_or_default())
    }

    /// Records that the scheduler accepted the registration, which confirms any pending
    /// incarnation. `level` is the feature level that the scheduler reported. Returns true if the
    /// store's feature level was raised.
    pub fn on_registered(&mut self, level: FeatureLevel) -> bool {
        if let Some(state) = &mut self.state {
            state.confirm();
        }

        let is_raised = level > self.level;
        self.level = self.level.max(level);
        is_raised
    }

    /// Records that the scheduler accepted the renewal sent at `sent_at`. If an incarnation was
    /// pending, confirms it and restarts the incarnation timer. `level` is the feature level that
    /// the scheduler reported. Returns true if the store's feature level was raised.
    pub fn on_renewed(&mut self, level: FeatureLevel, sent_at: Duration) -> bool {
        if self.is_pending() {
            self.renewed_at = sent_at;
        }
        self.on_registered(level)
    }

    /// Persists `state` with the current feature level.
    fn save(&mut self, engine: &dyn Engine, state: RegistrationState) -> Result<(), Error> {
        let state = RegistrationState { level: self.level, ..state };
        identity::save_registration_state(engine, &state)?;
        self.state = Some(state);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use engine::MemoryEngine;

    use super::*;

    #[test]
    fn persisted_level_follows_the_scheduler_and_never_decreases() {
        let engine = MemoryEngine::new();
        let start_at = |level| {
            let mut registration = Registration::load(&engine, level).unwrap();
            registration.begin_incarnation(&engine, 1).unwrap();
            identity::load_registration_state(&engine).unwrap().unwrap().level
        };

        assert_eq!(start_at(FeatureLevel(5)), FeatureLevel(5));
        assert_eq!(start_at(FeatureLevel::OLDEST), FeatureLevel::OLDEST);
        assert_eq!(start_at(FeatureLevel(5)), FeatureLevel::OLDEST);
    }
}

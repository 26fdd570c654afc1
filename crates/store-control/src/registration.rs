//! A store's registration state: the cluster's feature level and the incarnations of the store's
//! data. The scheduler uses incarnations to detect a store that starts from a stale copy of its
//! data (see [`types::standing`]).

use std::time::Duration;

use engine::Engine;
use storage::{Error, identity};
use types::{ClusterLevel, FeatureLevel, Incarnation, RegistrationState, limits};

/// The state that a store reports to the scheduler when it registers or renews its registration.
#[derive(Clone, Debug)]
pub struct Registration {
    level: ClusterLevel,
    /// The persisted state, or `None` while the cluster's feature level does not support
    /// incarnations.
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
        Ok(Registration { level: ClusterLevel::new(level), state, renewed_at: Duration::ZERO })
    }

    /// Returns the highest feature level that the store has seen.
    pub fn level(&self) -> &ClusterLevel {
        &self.level
    }

    /// Returns the persisted state to send to the scheduler.
    pub fn state(&self) -> Option<&RegistrationState> {
        self.state.as_ref()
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

    /// Starts and persists a new incarnation with the given random `number`. Does nothing if the
    /// feature level does not support incarnations.
    ///
    /// # Errors
    /// Returns an error if writing to the engine fails. The state is unchanged in that case.
    pub fn begin_incarnation(&mut self, engine: &dyn Engine, number: u64) -> Result<(), Error> {
        let level = self.level.get();
        if level >= FeatureLevel::INCARNATIONS {
            let mut state = RegistrationState { level, ..self.state.clone().unwrap_or_default() };
            state.propose(number);
            identity::save_registration_state(engine, &state)?;
            self.state = Some(state);
        }
        Ok(())
    }

    /// Persists a feature level that was just raised, so that a lost scheduler can be rebuilt at
    /// that level.
    ///
    /// # Errors
    /// Returns an error if writing to the engine fails. The state is unchanged in that case.
    pub fn save_level(&mut self, engine: &dyn Engine) -> Result<(), Error> {
        let level = self.level.get();
        assert!(level >= FeatureLevel::INCARNATIONS, "a raised level should be above the first");
        let state = RegistrationState { level, ..self.state.clone().unwrap_or_default() };
        identity::save_registration_state(engine, &state)?;
        self.state = Some(state);
        Ok(())
    }

    /// Records that the scheduler accepted the registration, which confirms any pending
    /// incarnation. `level` is the feature level that the scheduler reported. Returns true if the
    /// store's feature level was raised.
    pub fn on_registered(&mut self, level: FeatureLevel) -> bool {
        if let Some(state) = &mut self.state {
            state.confirm();
        }
        self.level.raise(level)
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
}

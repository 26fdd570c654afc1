//! The registration state of a store: the cluster's feature level, and the incarnations of the store's data
//! ([`types::standing`]).

use std::time::Duration;

use engine::Engine;
use storage::{Error, identity};
use types::{ClusterLevel, FeatureLevel, Incarnation, Standing, limits};

/// What a store tells the scheduler when it registers or renews its registration.
#[derive(Clone, Debug)]
pub struct Registration {
    level: ClusterLevel,
    /// `None` while the cluster's feature level has no incarnations.
    standing: Option<Standing>,
    /// When a renewal last confirmed a new incarnation.
    renewed_at: Duration,
}

impl Registration {
    /// Reads the state from `engine`. `level` is the feature level that the scheduler reports.
    ///
    /// # Errors
    /// The engine cannot be read.
    pub fn load(engine: &dyn Engine, level: FeatureLevel) -> Result<Registration, Error> {
        let standing = identity::load_standing(engine)?;
        let level = standing.as_ref().map_or(level, |standing| level.max(standing.level));
        Ok(Registration { level: ClusterLevel::new(level), standing, renewed_at: Duration::ZERO })
    }

    /// The highest feature level that the store has seen.
    pub fn level(&self) -> &ClusterLevel {
        &self.level
    }

    /// The state to send to the scheduler.
    pub fn standing(&self) -> Option<&Standing> {
        self.standing.as_ref()
    }

    /// The newest incarnation, confirmed or not.
    pub fn incarnation(&self) -> Option<Incarnation> {
        self.standing()?.newest()
    }

    /// Whether an incarnation awaits confirmation. The store resends it instead of beginning another.
    pub fn is_pending(&self) -> bool {
        self.standing().is_some_and(|standing| !standing.proposed.is_empty())
    }

    /// Whether a renewal at `now` should begin a new incarnation.
    pub fn is_due(&self, now: Duration) -> bool {
        self.standing.is_none()
            || (!self.is_pending() && self.renewed_at + limits::INCARNATION_INTERVAL <= now)
    }

    /// Durably begins an incarnation with the random `number`, if the feature level has incarnations.
    ///
    /// # Errors
    /// The engine cannot be written. The state is then unchanged.
    pub fn begin_incarnation(&mut self, engine: &dyn Engine, number: u64) -> Result<(), Error> {
        let level = self.level.get();
        if Standing::SINCE <= level {
            let mut standing = Standing { level, ..self.standing.clone().unwrap_or_default() };
            standing.propose(number);
            identity::save_standing(engine, &standing)?;
            self.standing = Some(standing);
        }
        Ok(())
    }

    /// Records that the scheduler accepted the store and reported `level`. Returns whether that level is new.
    pub fn on_registered(&mut self, level: FeatureLevel) -> bool {
        if let Some(standing) = &mut self.standing {
            standing.confirm();
        }
        self.level.raise(level)
    }

    /// Like [`Registration::on_registered`], for a renewal that was sent at `now`.
    pub fn on_renewed(&mut self, level: FeatureLevel, now: Duration) -> bool {
        if self.is_pending() {
            self.renewed_at = now;
        }
        self.on_registered(level)
    }
}

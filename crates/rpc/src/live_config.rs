//! The current configuration of a running node: its own settings with the cluster's overrides.

use std::{sync::Arc, time::Duration};

use config::{Config, Overrides};
use tokio::{
    sync::watch,
    time::{Instant, sleep_until},
};

use crate::monitoring::logging;

/// How often a node checks for changed settings.
pub const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A handle to a node's current configuration. Clones share the state.
#[derive(Clone, Debug)]
pub struct LiveConfig {
    /// The name of the node in log records.
    node: Arc<str>,
    base: Arc<Config>,
    state: watch::Sender<State>,
}

#[derive(Debug)]
struct State {
    overrides: Overrides,
    config: Arc<Config>,
}

/// A timer whose interval is a live setting.
#[derive(Debug)]
pub struct Ticks {
    config: LiveConfig,
    interval: fn(&Config) -> Duration,
    last_tick: Instant,
}

impl LiveConfig {
    /// Creates the configuration of a node that was started with `base`.
    pub fn new(node: &str, base: Arc<Config>) -> LiveConfig {
        let state = State { overrides: Overrides::default(), config: Arc::clone(&base) };
        LiveConfig { node: node.into(), base, state: watch::Sender::new(state) }
    }

    /// Returns the configuration without overrides.
    pub fn base(&self) -> &Config {
        &self.base
    }

    /// Returns the configuration with overrides.
    pub fn current(&self) -> Arc<Config> {
        Arc::clone(&self.state.borrow().config)
    }

    /// Returns the applied overrides.
    pub fn overrides(&self) -> Overrides {
        self.state.borrow().overrides.clone()
    }

    /// Replaces the overrides and applies the log level. Returns whether the overrides differ from
    /// the previous ones.
    pub fn apply(&self, overrides: Overrides) -> bool {
        self.state.send_if_modified(|state| {
            if state.overrides == overrides {
                return false;
            }

            let config = Arc::new(self.base.with_overrides(&overrides));
            if config.log.level != state.config.log.level {
                logging::set_level(config.log.level);
            }
            for (old, new) in state.config.describe().into_iter().zip(config.describe()) {
                if old.value != new.value {
                    let node = &*self.node;
                    let name = new.name;
                    tracing::info!(node, name, from = old.value, to = new.value, "applied setting");
                }
            }

            *state = State { overrides, config };
            true
        })
    }

    /// Waits until the current configuration meets `condition`.
    pub async fn wait_for(&self, condition: impl Fn(&Config) -> bool) {
        let mut states = self.state.subscribe();
        states.wait_for(|state| condition(&state.config)).await.expect("self holds a sender");
    }

    /// Returns a timer that first ticks after one interval.
    pub fn ticks(&self, interval: fn(&Config) -> Duration) -> Ticks {
        Ticks { config: self.clone(), interval, last_tick: Instant::now() }
    }
}

impl Ticks {
    /// Waits until the current interval has passed since the last tick. This method is cancel-safe.
    pub async fn tick(&mut self) {
        loop {
            let interval = (self.interval)(&self.config.current());
            tokio::select! {
                () = sleep_until(self.last_tick + interval.max(Duration::from_millis(1))) => break,
                () = self.config.wait_for(|config| (self.interval)(config) != interval) => {}
            }
        }
        self.last_tick = Instant::now();
    }
}

//! The uptime of a node and the resource usage of its process, for the dashboard.

use std::{sync::Arc, time::Duration};

use proto::internal::NodeUsage;
use runtime::{Clock, Rng, platform};

/// Measures one node from its start.
#[derive(Clone, Debug)]
pub struct UsageMeter {
    clock: Arc<dyn Clock>,
    start_nonce: u64,
    started_at: Duration,
}

impl UsageMeter {
    /// Creates the meter of a node that starts now.
    pub fn new(clock: Arc<dyn Clock>) -> UsageMeter {
        UsageMeter { start_nonce: Rng::from_entropy().u64(), started_at: clock.monotonic(), clock }
    }

    /// Returns the current values.
    pub fn read(&self) -> NodeUsage {
        let uptime = self.clock.monotonic().saturating_sub(self.started_at);
        NodeUsage {
            start_nonce: self.start_nonce,
            uptime_ms: uptime.as_millis() as u64,
            cpu_us: platform::cpu_time().as_micros() as u64,
            resident_bytes: platform::resident_bytes(),
            received_bytes: tls::received_bytes(),
            sent_bytes: tls::sent_bytes(),
            binary: crate::BINARY.to_owned(),
        }
    }
}

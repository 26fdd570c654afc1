//! Logging, metrics and health checks for a server process.

pub mod certificates;
pub mod health;
mod log_file;
pub mod logging;
pub mod metrics;
pub mod probes;
pub mod usage;

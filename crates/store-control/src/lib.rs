//! A store's admission control, lock cleanup and idle mode, and its side of the scheduler protocol.
//! This logic has no network, clock or randomness. Both the store server and the simulator drive it.
#![forbid(unsafe_code)]

pub mod admission;
mod disk;
mod health;
mod mutants;
pub mod operator;
mod registration;
mod shell;
#[cfg(test)]
mod tests;

pub use disk::{Reserve, SpaceLimits, log_bytes_max};
pub use health::{Change, Condition, HealthMonitor, Sample};
pub use mutants::{IDLE_MUTANTS, MUTANTS};
pub use registration::Registration;
pub use shell::{activity::Activity, lock_cleanup};

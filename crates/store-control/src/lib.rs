//! A store's admission control, its lock cleanup, and its side of the scheduler protocol. This is pure
//! logic with no network, clock or randomness. Both the store server and the simulator drive this code.
#![forbid(unsafe_code)]

pub mod admission;
mod disk;
mod health;
pub mod lock_cleanup;
pub mod operator;
mod registration;
#[cfg(test)]
mod tests;

pub use disk::{Reserve, SpaceLimits, log_bytes_max};
pub use health::{Change, Condition, HealthMonitor, Sample};
pub use registration::Registration;

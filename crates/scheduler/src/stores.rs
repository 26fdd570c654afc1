//! The stores and their health.

pub(crate) mod eviction;
mod faults;
mod health;
mod heartbeat;
mod join;
pub(crate) mod labels;
mod lifecycle;
mod problems;
mod standby;
mod store;

pub(crate) use eviction::{EvictionProgress, Evictions};
pub use faults::Fault;
pub(crate) use faults::Symptoms;
pub(crate) use health::{Health, Liveness, is_pending};
pub use join::{JoinOutcome, JoinRequest, ProbeResult, Responder};
pub(crate) use labels::{ExclusiveStores, is_exclusive};
pub use standby::STANDBY_LEASE;
pub(crate) use standby::TokenPoll;
pub use store::{Store, StoreFilter, StoreInfo, StoreState, StoreStats};

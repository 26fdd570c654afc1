//! The types of the etcd API, which `scheduler/etcd.rs` serves from the scheduler's log.

#[cfg(feature = "mutants")]
mod mutants;

pub use etcd_state::*;
#[cfg(feature = "mutants")]
pub use mutants::MUTANTS;

//! Checkers for Raft's safety properties, one per file. A checker receives events and reports a
//! violation if the events are inconsistent.
//!
//! Checkers are independent of the simulated world and of the Raft implementation. They only see
//! peer IDs, terms, indexes, fingerprints and timestamps. They can therefore be unit tested with
//! hand-made violations and reused for any implementation.

pub mod acknowledged;
pub mod applied;
pub mod committed;
pub mod leaders;
pub mod order;
pub mod registers;
pub mod votes;

pub use check::{Verdict, Violation};

//! IDs, timestamps and clocks.

mod clocks;
pub(crate) mod id_alloc;
mod recovery;
pub(crate) mod tso;
mod windows;

pub use clocks::ClockSource;
pub(crate) use clocks::Clocks;
pub(crate) use id_alloc::IdAllocator;
pub use id_alloc::IdBatch;
pub(crate) use recovery::IdTsoRecovery;
pub use recovery::RecoveryOutcome;
pub use tso::Correction;
pub(crate) use tso::{CLOCK_TOLERANCE, Oracle, millis};
pub(crate) use windows::Windows;

//! Logic that reads the engine, and awaits requests that its driver sends.

pub(crate) mod activity;
pub mod lock_cleanup;

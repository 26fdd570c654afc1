//! Logic that reads the engine, and awaits requests that its driver sends.

pub mod lock_cleanup;

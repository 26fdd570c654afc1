//! Manages the Raft log that all regions share. `fetcher.rs` reads its uncached entries, and three
//! modules limit its size.
//!
//! - `gc.rs` picks the regions whose entries keep old segments from being freed.
//! - `hold.rs` keeps the newest segments for change feeds.
//! - `truncations.rs` delays each truncation until the engine has made the entries durable.
//!
//! The first two are policy. Durability depends on the last, because the log is the engine's WAL.

pub(super) mod fetcher;
pub(super) mod gc;
pub(super) mod hold;
pub(super) mod truncations;

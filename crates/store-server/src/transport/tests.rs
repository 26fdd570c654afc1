//! Transport tests with stores that communicate over loopback.

mod files;
pub(crate) mod messages;
mod node;
mod streams;

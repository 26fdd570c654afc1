//! Transport tests with stores that communicate over loopback.

mod files;
mod links;
pub(crate) mod messages;
mod node;
mod streams;
mod windows;

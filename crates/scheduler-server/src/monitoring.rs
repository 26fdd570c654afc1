//! Reports cluster state through metrics and logs.

pub(crate) mod backups;
pub(crate) mod clocks;
pub(crate) mod gc;
pub(crate) mod member_disk;
pub(crate) mod metrics;
pub(crate) mod store_states;

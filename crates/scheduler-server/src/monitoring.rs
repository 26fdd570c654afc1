//! Reports cluster state through metrics and logs.

pub(crate) mod metrics;
pub(crate) mod store_states;

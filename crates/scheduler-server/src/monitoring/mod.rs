//! Reports the state of the cluster in metrics and in the log.

pub(crate) mod metrics;
pub(crate) mod store_states;

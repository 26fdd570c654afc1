//! The scheduler's gRPC services. [`mux`] routes each request to its service.

pub(crate) mod etcd;
pub(crate) mod keyspace;
pub(crate) mod mux;
pub(crate) mod pd;
pub(crate) mod placement;
pub(crate) mod regions_recovery;
pub(crate) mod resource_groups;
pub(crate) mod urls;

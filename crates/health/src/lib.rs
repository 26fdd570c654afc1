//! Evaluates the health of a cluster.

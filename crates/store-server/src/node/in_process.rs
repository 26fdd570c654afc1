//! Access to a store for callers in the same process.

//! Access to a server for callers in the same process.

//! The simulator's integration tests, built as one binary. They run a few seeds of each simulation,
//! and Raft groups that mix our core with raft-rs.

mod mixed;
mod seeds;

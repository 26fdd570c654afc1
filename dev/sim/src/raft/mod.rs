//! A Raft group in the simulated world: its processes, its clients, its operator, and the judge over them.

mod command;
mod group;
mod judge;
mod log;
mod members;
mod node;
mod options;
mod words;

pub use group::RaftGroup;

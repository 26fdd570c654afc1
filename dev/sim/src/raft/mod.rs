//! Simulates a single Raft group with its nodes, clients, admin operations and checkers.

mod command;
mod group;
mod judge;
mod log;
mod members;
mod node;
mod options;
mod words;

pub use group::RaftGroup;

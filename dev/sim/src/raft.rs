//! Simulates a single Raft group with its nodes, clients, admin operations and checkers.

mod checkers;
mod command;
mod events;
mod group;
mod log;
mod members;
mod node;
mod options;

pub use group::RaftGroup;

//! A deterministic simulator that runs tinykv's cores (its pure state machines) under injected
//! faults, in the style of FoundationDB.
//!
//! A seed determines the configuration of a run ([`swarm`]): the machines with their disks and
//! clocks, the network, and the kinds and rates of faults. Events run on a single thread in virtual
//! time ([`world`]), and a [`nemesis`] injects the faults. The machines run the real cores on
//! simulated I/O ([`raft`]). The [`checker`]s observe the run and report property violations. The
//! same seed always produces the same sequence of events, so a failing seed can be replayed and its
//! trace inspected.
//!
//! See docs/internals/simulator.md for how to run the simulator and which properties it checks.
#![forbid(unsafe_code)]

pub mod checker;
pub mod convergence;
mod counts;
pub mod etcd;
pub mod hash;
pub mod large;
pub mod mutants;
pub mod nemesis;
pub mod panics;
pub mod raft;
pub mod report;
pub mod required;
pub mod rng;
pub mod runner;
mod scheduler;
pub mod store;
pub mod swarm;
mod switches;
pub mod world;

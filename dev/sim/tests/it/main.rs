//! The simulator's integration tests, built as one binary. They run a few seeds of each simulation.

mod seeds;

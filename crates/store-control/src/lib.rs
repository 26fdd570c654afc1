//! A store's side of the scheduler protocol, without a network, a clock or randomness. The store's server and the simulator both
//! drive this code.
#![forbid(unsafe_code)]

pub mod operator;
mod registration;

pub use registration::Registration;

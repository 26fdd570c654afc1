//! A store's side of the scheduler protocol, as pure logic with no network, clock or randomness.
//! Both the store server and the simulator drive this code.
#![forbid(unsafe_code)]

pub mod operator;
mod registration;

pub use registration::Registration;

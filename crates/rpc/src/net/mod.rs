//! The path from a socket to a service: [`listen`] accepts connections, [`acceptor`] authenticates and authorizes them,
//! and [`mux`] helps to route their requests.

pub mod acceptor;
mod handlers;
pub mod listen;
pub mod mux;

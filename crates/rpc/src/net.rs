//! The path from a socket to a service. [`listen`] accepts connections, [`acceptor`] authenticates
//! clients and authorizes their requests, and [`mux`] provides routing helpers.

pub mod acceptor;
pub mod connections;
pub mod gate;
mod handlers;
pub mod links;
pub mod listen;
pub mod mux;
mod request_body;
pub mod sse;
mod streams;
pub mod unsupported;
pub mod web_guard;
pub mod windows;

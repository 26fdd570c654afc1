//! Shared support for the integration tests and the chaos harness.
//!
//! | area | modules |
//! |---|---|
//! | nodes | [`cluster`], [`process`], [`network`], [`address`] |
//! | clients | [`wire`], [`http`], [`command`] |
//! | workloads | [`bank`] |
//!
//! The modules that manage nodes return errors, because the chaos harness reports them. The other
//! helpers panic on a failure that no test expects. This crate does not link the server.
#![forbid(unsafe_code)]
#![allow(clippy::unwrap_used, reason = "tests report failures by panicking")]

pub mod address;
pub mod bank;
pub mod cluster;
pub mod command;
pub mod http;
pub mod network;
pub mod process;
pub mod wire;

use std::pin::{Pin, pin};

/// A future that is compiled once, in this crate. Every test binary that awaits an `async fn` would
/// compile its body again.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Runs `future` on a new runtime. Spawned tasks run on another thread, so `future` may block.
pub fn block_on<F: Future>(future: F) -> F::Output {
    let mut output = None;
    run(pin!(async { output = Some(future.await) }));
    output.expect("the future has completed")
}

fn run(future: Pin<&mut (dyn Future<Output = ()> + '_)>) {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(1).enable_all().build().unwrap().block_on(future);
}

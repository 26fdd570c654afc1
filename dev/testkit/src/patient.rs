//! The client for every test that does not test a timeout. The product's default timeouts would
//! judge the speed of a busy machine.

use std::time::Duration;

use client::{AmbiguousWrites, CallOptions, Client, Options};

/// The timeout of one call or command. It is half of the deadline of [`eventually`](crate::eventually), so that a wait
/// survives a probe that times out.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the default options, with long timeouts and with resends. A test that kills a store cannot
/// know when its client notices the broken connection.
pub fn options() -> Options {
    let call = CallOptions {
        timeout: TIMEOUT,
        attempt: TIMEOUT / 2,
        ambiguous_writes: AmbiguousWrites::Retry,
    };
    Options { call, connect_timeout: TIMEOUT, ..Options::default() }
}

/// Connects to a plaintext cluster with [`options`].
pub async fn connect(endpoints: impl IntoIterator<Item = impl AsRef<str>>) -> Client {
    Client::connect(endpoints, options()).await.unwrap()
}

//! Connects a command to the cluster, and runs its requests until they end or the user presses
//! Ctrl-C.

use std::net::SocketAddr;

use client::Client;
use futures_util::future::LocalBoxFuture;
use tokio::{net::TcpStream, runtime::Runtime, time::timeout};
use types::Code;

use super::{CliError, Global, config, port_owner};

/// Connects a client to the cluster, using the endpoints, timeout and TLS options in `global`.
pub(super) async fn connect(global: &Global) -> Result<Client, CliError> {
    let defaults = client::Options::default();
    let options = client::Options {
        call: client::CallOptions {
            timeout: global.timeout,
            // Scale the per-attempt timeout with `--timeout`, so that a longer timeout also gives a
            // slow store more time to respond.
            attempt: defaults.call.attempt.max(global.timeout / 2),
            ..defaults.call
        },
        connections_per_store: 1,
        connect_timeout: defaults.connect_timeout.min(global.timeout),
        ..defaults
    };

    match Client::with_security(&global.endpoints(), options, config::security(global)?).await {
        Ok(client) => Ok(client),
        Err(error) if error.code() == Code::SchedulerUnreachable && error.cause().is_none() => {
            let remedy = if course_store(global).is_some() {
                "a tinykv-server is waiting on this machine: start tinyscheduler-server, or write a \
                 key to make a new server standalone"
            } else {
                "start a local cluster with tinykv dev, or connect to another one with -e HOST:PORT"
            };
            Err(CliError::from(error).with_remedy(remedy))
        }
        Err(error) if error.code() == Code::InvalidRequest => Err(CliError::from(error)
            .with_cause("A scheduler address must be a host name or IP address followed by a port.")
            .with_remedy("use -e 127.0.0.1:2379, or set TINYKV_ENDPOINTS=127.0.0.1:2379")),
        Err(error) => Err(error.into()),
    }
}

/// Connects to the cluster, and selects a keyspace if one is given.
pub(super) async fn connect_to_keyspace(
    global: &Global,
    keyspace: Option<&str>,
) -> Result<Client, CliError> {
    let client = connect(global).await?;
    let Some(name) = keyspace else { return Ok(client) };
    client.with_keyspace(name).await.map_err(|error| match error.code() {
        Code::ApiVersionMismatch => CliError::from(error)
            .with_cause("A cluster in API mode v1 or v1ttl has no keyspaces.")
            .with_remedy("omit --keyspace"),
        Code::InvalidRequest => CliError::from(error)
            .with_cause("Commands work only on an enabled keyspace. Names are case-sensitive.")
            .with_remedy(
                "run `tinykv keyspaces` to list keyspaces, or `tinykv keyspaces create NAME`",
            ),
        _ => error.into(),
    })
}

/// Runs `work` on a new single-threaded runtime until it completes or the user presses Ctrl-C.
pub(super) fn block_on<T>(work: impl Future<Output = Result<T, CliError>>) -> Result<T, CliError> {
    run_on(&tokio::runtime::Builder::new_current_thread().enable_all().build()?, work)
}

/// Like [`block_on`], but uses an existing runtime.
pub(super) fn run_on<T>(
    runtime: &Runtime,
    work: impl Future<Output = Result<T, CliError>>,
) -> Result<T, CliError> {
    // Erase the future's type, so that the runtime and the signal handling are compiled only once.
    let mut result = Err(CliError::interrupted());
    let work: LocalBoxFuture<'_, _> = Box::pin(async {
        result = work.await;
        Ok(())
    });
    runtime.block_on(until_interrupted(work))?;
    result
}

/// Awaits `work`. Returns an interrupted error if the user presses Ctrl-C first.
async fn until_interrupted<T>(
    work: impl Future<Output = Result<T, CliError>>,
) -> Result<T, CliError> {
    tokio::select! {
        result = work => result,
        pressed = tokio::signal::ctrl_c() => {
            pressed?;
            Err(CliError::interrupted())
        }
    }
}

/// Returns the address of a `tinykv-server` that runs beside the default scheduler address.
fn course_store(global: &Global) -> Option<SocketAddr> {
    global.endpoints().iter().find_map(|endpoint| port_owner::course_store(endpoint))
}

/// Makes a bare `tinykv-server` standalone if it is waiting for its first client. Only commands that
/// read or write keys do this, so that a health check decides nothing.
pub(super) async fn wake_bare_server(global: &Global) {
    let [endpoint] = &global.endpoints()[..] else { return };
    let Ok(scheduler) = endpoint.parse::<SocketAddr>() else { return };
    if scheduler.ip().is_loopback()
        && TcpStream::connect(scheduler).await.is_err()
        && let Some(store) = course_store(global)
        && let Ok(Err(error)) = timeout(global.timeout, server::wake_bare_server(store)).await
    {
        tracing::debug!(%error, %store, "cannot reach the waiting server");
    }
}

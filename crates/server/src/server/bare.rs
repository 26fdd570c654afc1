//! Starts a `tinykv-server` that has no arguments. The course uses that command both for a standalone
//! server, and for a store whose scheduler starts later.
//!
//! No timeout can tell the two apart, so a new server waits for a scheduler or for its first client.

use std::{io, time::Duration};

use config::{ApiModeSource, Config, PersistedNodes, Roles, StartError};
use futures_util::future::BoxFuture;
use rpc::net::listen;
use runtime::{Fs as _, real::RealFs};
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    sync::mpsc,
    time::sleep,
};
use types::Code;

use super::Server;

/// Marks the data directory of a standalone server. Its subdirectories do not tell, because a
/// separate scheduler has the same default directory.
const MARKER: &str = "STANDALONE";

const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Server {
    /// Returns whether a bare server has become standalone in the data directory of `config`.
    pub fn is_standalone(config: &Config) -> bool {
        config.node.data_dir.join(MARKER).exists()
    }

    /// Starts a store, and also a scheduler if the store's first client arrives before any other.
    ///
    /// # Errors
    /// Fails in the same cases as [`Server::start`].
    pub fn start_bare(
        config: Config,
        api_source: ApiModeSource,
    ) -> BoxFuture<'static, Result<Server, StartError>> {
        Box::pin(async move {
            super::check_data_dir(&config)?;
            let dir = &config.node.data_dir;
            let store_only = Roles { scheduler: false, store: true };

            let has_local_endpoint = config.scheduler.endpoints == [config.scheduler.addr.as_str()];
            if !has_local_endpoint || has_scheduler(&config).await {
                return Server::start_with(config, store_only, api_source).await;
            }
            if Server::is_standalone(&config) {
                return Server::start_with(without_splits(config), Roles::ALL, api_source).await;
            }

            let waited = wait_for_client(&config).await;
            let listener = waited.map_err(|error| StartError::bind(&config.server.addr, &error))?;
            if listener.is_none() {
                return Server::start_with(config, store_only, api_source).await;
            }

            tracing::info!("a client has connected, so this server becomes standalone");
            let marked =
                std::fs::create_dir_all(dir).and_then(|()| RealFs.replace(&dir.join(MARKER), b""));
            marked.map_err(|error| {
                let message = format!("cannot write to {}: {error}", dir.display());
                StartError::new(Code::InvalidSetting, message)
                    .with_remedy("start the server in a writable directory")
            })?;
            Server::start_on(listener, without_splits(config), Roles::ALL, api_source).await
        })
    }
}

/// Keeps all keys in one region, because the clients of a standalone server do not route requests.
fn without_splits(mut config: Config) -> Config {
    config.raftstore.split_region_check_tick_interval = Duration::ZERO;
    config
}

/// Returns the store's listener once a client has sent something. Returns `None` if the store turns
/// out to belong to a cluster.
async fn wait_for_client(config: &Config) -> io::Result<Option<TcpListener>> {
    let is_new =
        || matches!(PersistedNodes::of(config), PersistedNodes { schedulers: 0, stores: 0, .. });
    if !is_new() {
        return Ok(None);
    }

    let listener = listen::bind(&config.server.addr).await?;
    tracing::info!(
        "waiting for a scheduler at {}, or for a first client at {}",
        config.scheduler.addr,
        listener.local_addr()?
    );
    tracing::info!(
        "for clients that need a scheduler, start tinyscheduler-server or add -standalone"
    );

    let (on_request, mut requests) = mpsc::channel(1);
    loop {
        let mut has_client = false;
        tokio::select! {
            _ = requests.recv() => has_client = true,
            accepted = listener.accept() => drop(tokio::spawn(relay(accepted?.0, on_request.clone()))),
            () = sleep(POLL_INTERVAL) => {}
        }

        if has_scheduler(config).await || !is_new() {
            return Ok(None);
        }
        if has_client {
            return Ok(Some(listener));
        }
    }
}

/// Reports the first bytes of an accepted connection, and then passes the connection to the store.
/// A check for an open port sends nothing, and so decides nothing.
async fn relay(mut client: TcpStream, on_request: mpsc::Sender<()>) {
    let relayed = async {
        if client.peek(&mut [0]).await? == 0 {
            return Ok(());
        }
        if on_request.send(()).await.is_ok() {
            on_request.closed().await;
        }

        let mut store = TcpStream::connect(client.local_addr()?).await?;
        client.set_nodelay(true)?;
        store.set_nodelay(true)?;
        copy_bidirectional(&mut client, &mut store).await.map(drop)
    };
    if let Err(error) = relayed.await {
        tracing::debug!(%error, "early client connection failed");
    }
}

async fn has_scheduler(config: &Config) -> bool {
    TcpStream::connect(&config.scheduler.addr).await.is_ok()
}

//! Starts a `tinykv-server` that has no arguments. The course uses that command both for a standalone
//! server, and for a store whose scheduler starts later.
//!
//! No timeout can tell the two apart, so a new server waits for a scheduler or for its first client.

use std::{convert::Infallible, io, net::SocketAddr, time::Duration};

use axum::{
    http::{Request, StatusCode, Version},
    response::{IntoResponse as _, Response},
};
use config::{ApiModeSource, Config, PersistedNodes, Roles, STANDALONE_MARKER, StartError};
use futures_util::future::BoxFuture;
use hyper::{body::Incoming, service::service_fn};
use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    server::conn::auto,
};
use rpc::net::listen;
use runtime::{Fs as _, real::RealFs};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::mpsc,
    time::sleep,
};
use tonic::{
    body::Body,
    transport::{Channel, Endpoint},
};
use tower::ServiceExt as _;
use types::Code;

use super::Server;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The paths of the key-value services. Only a call of one of them comes from a client.
const COURSE_SERVICE: &str = "/tinykvpb.TinyKv/";
const TIKV_SERVICE: &str = "/tikvpb.Tikv/";

const WAITING: &str = "This tinykv-server is waiting for a scheduler or for its first client.\n\
                       Start tinyscheduler-server, or run `tinykv put KEY VALUE`.\n";

impl Server {
    /// Returns whether a bare server has become standalone in the data directory of `config`.
    pub fn is_standalone(config: &Config) -> bool {
        config.node.data_dir.join(STANDALONE_MARKER).exists()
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
            config.check_exposure(store_only)?;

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
            let marked = std::fs::create_dir_all(dir)
                .and_then(|()| RealFs.replace(&dir.join(STANDALONE_MARKER), b""));
            marked.map_err(|error| {
                let message = format!("cannot write to {}: {error}", dir.display());
                StartError::new(Code::InvalidSetting, message)
                    .with_remedy("start the server in a writable directory")
            })?;
            Server::start_on(listener, without_splits(config), Roles::ALL, api_source).await
        })
    }
}

/// Acts as the first client of the bare server at `addr`, for a caller that needs its scheduler.
/// Returns when the store responds. A server that has already started ignores the request.
///
/// # Errors
/// Fails if the server is unreachable.
pub async fn wake_bare_server(addr: SocketAddr) -> Result<(), tonic::transport::Error> {
    let request = Request::post(COURSE_SERVICE).header("content-type", "application/grpc");
    let request = request.body(Body::empty()).expect("the request should be valid");
    connect_lazy(addr).oneshot(request).await.map(drop)
}

/// Keeps all keys in one region, because the clients of a standalone server do not route requests.
fn without_splits(mut config: Config) -> Config {
    config.raftstore.split_region_check_tick_interval = Duration::ZERO;
    config
}

/// Returns the store's listener once a client has sent a request. Returns `None` if the store turns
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
        "run `tinykv put KEY VALUE` to make this server standalone, or start tinyscheduler-server"
    );

    let (on_request, mut requests) = mpsc::channel(1);
    loop {
        let mut has_client = false;
        tokio::select! {
            _ = requests.recv() => has_client = true,
            accepted = listener.accept() => drop(tokio::spawn(serve(accepted?.0, on_request.clone()))),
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

/// Serves a connection that was accepted before the store started. The caller closes `on_request`
/// when it stops waiting.
async fn serve(client: TcpStream, on_request: mpsc::Sender<()>) {
    let served = async {
        client.set_nodelay(true)?;
        let store = connect_lazy(client.local_addr()?);
        let service = service_fn(move |request| relay(request, store.clone(), on_request.clone()));
        auto::Builder::new(TokioExecutor::new())
            .serve_connection(TokioIo::new(client), service)
            .await
    };
    if let Err(error) = served.await {
        tracing::debug!(%error, "early client connection failed");
    }
}

/// Passes a request to the store. While the server waits, a client's request ends the wait, and any
/// other request, such as a health check, is rejected.
async fn relay(
    request: Request<Incoming>,
    store: Channel,
    on_request: mpsc::Sender<()>,
) -> Result<Response, Infallible> {
    let path = request.uri().path();
    let is_client = request.version() == Version::HTTP_2
        && (path.starts_with(COURSE_SERVICE) || path.starts_with(TIKV_SERVICE));
    if !is_client && !on_request.is_closed() {
        return Ok((StatusCode::SERVICE_UNAVAILABLE, WAITING).into_response());
    }
    if on_request.send(()).await.is_ok() {
        on_request.closed().await;
    }

    Ok(match store.oneshot(request.map(Body::new)).await {
        Ok(response) => response.into_response(),
        Err(error) => {
            tracing::debug!(%error, "cannot pass an early request to the store");
            (StatusCode::SERVICE_UNAVAILABLE, "The store has not started yet.\n").into_response()
        }
    })
}

fn connect_lazy(addr: SocketAddr) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{addr}"));
    endpoint.expect("a socket address should be a valid URI").connect_lazy()
}

async fn has_scheduler(config: &Config) -> bool {
    TcpStream::connect(&config.scheduler.addr).await.is_ok()
}

//! Test helpers that start an in-process cluster and talk to it over plain gRPC and HTTP, as
//! third-party clients do.

use std::{collections::BTreeMap, io, net::SocketAddr, time::Duration};

use client::{Client, scheduler::Scheduler};
use eventually::eventually;
use proto::{kvrpcpb, metapb, pdpb, pdpb::pd_client::PdClient, tikvpb::tikv_client::TikvClient};
use server::{Config, Roles, Server, config::EngineKind};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::{Instant, timeout},
};
use tonic::transport::{Channel, Endpoint};
use types::{ApiMode, Bytes};

/// The time after which a test gives up. It is long enough for a whole workload on a slow machine.
const TIMEOUT: Duration = Duration::from_secs(300);

/// Bounds a loop that must not pause, such as a workload or a race. To poll, use [`eventually()`].
pub(crate) struct Deadline {
    what: &'static str,
    started: Instant,
}

impl Deadline {
    /// `what` completes the sentence "timed out waiting until".
    pub(crate) fn new(what: &'static str) -> Deadline {
        Deadline { what, started: Instant::now() }
    }

    #[track_caller]
    pub(crate) fn check(&self) {
        assert!(self.started.elapsed() < TIMEOUT, "timed out waiting until {}", self.what);
    }
}

#[derive(Debug)]
pub(crate) struct HttpResponse {
    pub(crate) status_line: String,
    pub(crate) status: u16,
    /// The headers, with names in lower case.
    pub(crate) headers: BTreeMap<String, String>,
    pub(crate) body: Vec<u8>,
}

/// Starts an in-memory cluster on ephemeral ports, and waits until it serves requests.
pub(crate) async fn cluster(api: ApiMode) -> Server {
    cluster_with(api, |_| {}).await
}

/// Like [`cluster`], but lets `change` modify the configuration first.
pub(crate) async fn cluster_with(api: ApiMode, change: impl FnOnce(&mut Config)) -> Server {
    let mut config = Config::default();
    config.scheduler.addr = "127.0.0.1:0".to_owned();
    config.server.addr = "127.0.0.1:0".to_owned();
    config.server.status_addr = "127.0.0.1:0".to_owned();
    config.storage.engine = EngineKind::Memory;
    config.storage.api = api;
    change(&mut config);

    let server =
        Server::start(config, Roles::ALL).await.expect("server should start on ephemeral ports");

    let mut pd = pd(&server).await;
    let mut tikv = tikv(&server).await;
    let probe = async || is_serving(&server, &mut pd, &mut tikv).await;
    eventually("the cluster serves requests", probe, |is_serving| *is_serving).await;
    server
}

/// Returns true once every region has a leader that serves requests and every store has sent a
/// heartbeat.
async fn is_serving(
    server: &Server,
    pd: &mut PdClient<Channel>,
    tikv: &mut TikvClient<Channel>,
) -> bool {
    let scan = pdpb::ScanRegionsRequest { header: header(server), ..Default::default() };
    let regions =
        pd.scan_regions(scan).await.expect("ScanRegions should succeed").into_inner().regions;

    let mut covered = false;
    for region in regions {
        let pdpb::Region { region: Some(region), leader: Some(peer), .. } = region else {
            return false;
        };
        covered = region.end_key.is_empty();

        let context = kvrpcpb::Context {
            region_id: region.id,
            region_epoch: region.region_epoch,
            peer: Some(peer),
            ..Default::default()
        };
        let key = [&region.start_key[..], b"\0"].concat().into();
        let get = kvrpcpb::RawGetRequest { context: Some(context), key, ..Default::default() };
        let response = tikv.raw_get(get).await.expect("RawGet should succeed").into_inner();
        if response.region_error.is_some() {
            return false;
        }
    }

    let all = pdpb::GetAllStoresRequest { header: header(server), ..Default::default() };
    let stores =
        pd.get_all_stores(all).await.expect("GetAllStores should succeed").into_inner().stores;
    covered && stores.iter().all(|store| store.last_heartbeat > 0)
}

pub(crate) async fn dial(addr: Option<SocketAddr>) -> Channel {
    let uri = format!("http://{}", addr.expect("server should be listening"));
    Endpoint::from_shared(uri)
        .expect("URI should be valid")
        .connect()
        .await
        .expect("connection should succeed")
}

pub(crate) async fn tikv(server: &Server) -> TikvClient<Channel> {
    TikvClient::new(dial(server.ready().store()).await)
}

pub(crate) async fn pd(server: &Server) -> PdClient<Channel> {
    PdClient::new(dial(server.ready().scheduler).await)
}

pub(crate) fn header(server: &Server) -> Option<pdpb::RequestHeader> {
    Some(pdpb::RequestHeader {
        cluster_id: server.ready().cluster_id.0,
        ..pdpb::RequestHeader::default()
    })
}

/// Looks up the region that contains `key`, and returns a request context for it.
pub(crate) async fn context(server: &Server, key: &[u8]) -> kvrpcpb::Context {
    let request = pdpb::GetRegionRequest {
        header: header(server),
        region_key: key.to_vec().into(),
        ..pdpb::GetRegionRequest::default()
    };
    let found =
        pd(server).await.get_region(request).await.expect("GetRegion should succeed").into_inner();
    let region: metapb::Region = found.region.expect("every key should belong to a region");
    kvrpcpb::Context {
        region_id: region.id,
        region_epoch: region.region_epoch,
        peer: found.leader,
        ..kvrpcpb::Context::default()
    }
}

/// Sends one HTTP/1.1 request, and returns the response's status code and body.
pub(crate) async fn http(
    addr: Option<SocketAddr>,
    method: &str,
    path: &str,
    body: &str,
) -> (u16, String) {
    http_with(addr, method, path, "", body).await
}

/// Like [`http()`], but with extra `headers`, each terminated by CRLF.
pub(crate) async fn http_with(
    addr: Option<SocketAddr>,
    method: &str,
    path: &str,
    headers: &str,
    body: &str,
) -> (u16, String) {
    let addr = addr.expect("server should be listening");
    let headers = format!("Host: test\r\n{headers}");
    let response = send_http(addr, method, path, &headers, body.as_bytes()).await.unwrap();
    (response.status, String::from_utf8(response.body).expect("body should be UTF-8"))
}

/// Sends one HTTP/1.1 request. The path and the headers are sent verbatim, even if they are
/// invalid. `headers` must include `Host`, and each header must be terminated by CRLF.
pub(crate) async fn send_http(
    addr: SocketAddr,
    method: &str,
    path: &str,
    headers: &str,
    body: &[u8],
) -> io::Result<HttpResponse> {
    let length = body.len();
    let head = format!(
        "{method} {path} HTTP/1.1\r\n{headers}Content-Length: {length}\r\nConnection: close\r\n\r\n"
    );
    let mut stream = TcpStream::connect(addr).await?;
    stream.write_all(&[head.as_bytes(), body].concat()).await?;

    let mut received = Vec::new();
    timeout(TIMEOUT, stream.read_to_end(&mut received)).await??;
    let head_end = received.windows(4).position(|window| window == b"\r\n\r\n");
    let head_end = head_end.ok_or(io::ErrorKind::UnexpectedEof)?;

    let mut lines = str::from_utf8(&received[..head_end]).unwrap().lines();
    let status_line = lines.next().unwrap().to_owned();
    let status = status_line.split(' ').nth(1).unwrap().parse().unwrap();
    let headers = lines.map(|line| line.split_once(": ").unwrap());
    let headers = headers.map(|(name, value)| (name.to_lowercase(), value.to_owned())).collect();
    Ok(HttpResponse { status_line, status, headers, body: received[head_end + 4..].to_vec() })
}

/// Splits regions at the encoded `keys`, and retries until all splits have finished.
pub(crate) async fn split_at(client: &Client, keys: &[Bytes]) {
    let split = async || client.split_regions(keys).await.unwrap();
    eventually("the regions are split", split, |percent| *percent >= 100).await;
}

/// Waits until all scheduler members are voters.
pub(crate) async fn wait_for_voters(client: &Scheduler) {
    let learners = async || client.describe_members().await.unwrap().learners;
    eventually("all learners are promoted", learners, |learners| learners.is_empty()).await;
}

/// Makes the scheduler leader resign. Resigning fails until another member has caught up.
pub(crate) async fn resign_leader(server: &Server) {
    let resign =
        async || http(server.ready().scheduler, "POST", "/pd/api/v1/leader/resign", "").await;
    eventually("the leader resigns", resign, |(status, _)| *status == 200).await;
}

/// Returns the value of one of the store's metrics.
pub(crate) async fn metric(server: &Server, name: &str) -> f64 {
    let (_, text) = http(server.ready().status(), "GET", "/metrics", "").await;
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value
        .unwrap_or_else(|| panic!("metric {name} not found in:\n{text}"))
        .parse()
        .expect("metric value should be numeric")
}

/// Reserves a loopback address for as long as the returned socket exists. A server can listen on
/// the address, but the kernel does not assign its port to any other socket.
pub(crate) fn reserve_address() -> (tokio::net::TcpSocket, SocketAddr) {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    socket.set_reuseaddr(true).unwrap();
    let address = socket.local_addr().unwrap();
    (socket, address)
}

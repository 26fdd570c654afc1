//! Test helpers that start an in-process cluster and talk to it over plain gRPC and HTTP, as
//! third-party clients do.

use proto::{kvrpcpb, metapb, pdpb, pdpb::pd_client::PdClient, tikvpb::tikv_client::TikvClient};
use server::{Config, Roles, Server, config::EngineKind};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::transport::{Channel, Endpoint};
use types::ApiMode;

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
    while !is_serving(&server, &mut pd, &mut tikv).await {}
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
        if tikv
            .raw_get(get)
            .await
            .expect("RawGet should succeed")
            .into_inner()
            .region_error
            .is_some()
        {
            return false;
        }
    }
    let all = pdpb::GetAllStoresRequest { header: header(server), ..Default::default() };
    let stores =
        pd.get_all_stores(all).await.expect("GetAllStores should succeed").into_inner().stores;
    covered && stores.iter().all(|store| store.last_heartbeat > 0)
}

pub(crate) async fn dial(addr: Option<std::net::SocketAddr>) -> Channel {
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
    addr: Option<std::net::SocketAddr>,
    method: &str,
    path: &str,
    body: &str,
) -> (u16, String) {
    http_with(addr, method, path, "", body).await
}

/// Like [`http()`], but with extra `headers`, each terminated by CRLF.
pub(crate) async fn http_with(
    addr: Option<std::net::SocketAddr>,
    method: &str,
    path: &str,
    headers: &str,
    body: &str,
) -> (u16, String) {
    let mut stream = tokio::net::TcpStream::connect(addr.expect("server should be listening"))
        .await
        .expect("connection should succeed");
    let length = body.len();
    let head = format!("{method} {path} HTTP/1.1\r\nHost: test\r\nContent-Length: {length}\r\n");
    let request = format!("{head}{headers}Connection: close\r\n\r\n{body}");
    stream.write_all(request.as_bytes()).await.expect("writing the request should succeed");
    let mut response = String::new();
    stream.read_to_string(&mut response).await.expect("response should be readable as UTF-8");
    let (head, body) =
        response.split_once("\r\n\r\n").expect("response should have a header section");
    let status = head.split(' ').nth(1).expect("status line should have a status code").parse();
    (status.expect("status code should be numeric"), body.to_owned())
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

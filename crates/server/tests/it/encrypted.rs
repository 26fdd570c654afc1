//! Tests of TLS: client authentication, migration from plaintext, and certificate rotation.
//! Authorization is tested in `authorization.rs`.

use std::{net::SocketAddr, ops::Range, path::Path, time::Duration};

use client::{CertificateFiles, Client, Error, Options, Security, dial::Dialer, shell::http::send};
use proto::{
    pdpb::{self, pd_client::PdClient},
    tikvpb::tikv_client::TikvClient,
};
use runtime::{Clock, real::RealClock};
use server::{Config, Roles, Server, config::EngineKind};
use tempfile::TempDir;
use testkit::eventually;
use testkit::{address::unused_address, http::http, patient, wire};
use tls::{
    Grant, Role,
    authority::{self, CertificateSpec, Purpose},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use types::{ApiMode, Code, KeyRange, PeerRole};

use crate::common::dial;

/// A test that waits longer than this is considered hung.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) const DAY: Duration = Duration::from_secs(24 * 3600);

/// A temporary CA, along with a node certificate for localhost.
pub(crate) struct TestCa(TempDir);

impl TestCa {
    pub(crate) fn new() -> TestCa {
        let dir = tempfile::tempdir().unwrap();
        authority::create(dir.path(), today()).unwrap();
        let authority = TestCa(dir);
        authority.issue("node", Purpose::Node, today());
        authority
    }

    pub(crate) fn dir(&self) -> &Path {
        self.0.path()
    }

    /// Issues a certificate for `name`, replacing any previous certificate with that name, and
    /// returns its files. Unless a roles file overrides it, the role is `peer` or `admin`.
    pub(crate) fn issue(
        &self,
        name: &str,
        purpose: Purpose,
        valid: Range<Duration>,
    ) -> CertificateFiles {
        let hosts = vec!["127.0.0.1".to_owned()];
        let role = if purpose == Purpose::Node { Role::Peer } else { Role::Admin };
        let grant = Some(role.into());
        let request = CertificateSpec { name: name.to_owned(), hosts, purpose, grant, valid };
        let (cert, key) = authority::issue(self.dir(), &request).unwrap();
        CertificateFiles { ca: self.dir().join("ca.pem"), cert, key }
    }

    pub(crate) fn enable_tls(&self, config: &mut Config) {
        config.security.ca_path = self.dir().join("ca.pem");
        config.security.cert_path = self.dir().join("node.pem");
        config.security.key_path = self.dir().join("node-key.pem");
    }
}

pub(crate) fn today() -> Range<Duration> {
    let now = RealClock::new().wall();
    now - DAY..now + DAY
}

pub(crate) fn config() -> Config {
    let mut config = Config::default();
    config.scheduler.addr = "127.0.0.1:0".to_owned();
    config.server.addr = "127.0.0.1:0".to_owned();
    config.server.status_addr = "127.0.0.1:0".to_owned();
    config.storage.engine = EngineKind::Memory;
    config.storage.api = ApiMode::V2;
    config
}

#[tokio::test]
async fn certificates_without_a_role_need_the_file_that_has_their_roles() {
    let authority = TestCa::new();
    let dir = authority.dir();
    let issue = |name: &str, purpose| {
        let hosts = vec!["127.0.0.1".to_owned()];
        let spec =
            CertificateSpec { name: name.to_owned(), hosts, purpose, grant: None, valid: today() };
        let (cert, key) = authority::issue(dir, &spec).unwrap();
        Some(CertificateFiles { ca: dir.join("ca.pem"), cert, key })
    };
    let mut config = config();
    authority.enable_tls(&mut config);

    let server = Server::start(config.clone(), Roles::ALL).await.unwrap();
    let error = connect(&server, issue("app", Purpose::Client)).await.unwrap_err();
    assert!(error.to_string().contains("the certificate of app holds no role"), "{error}");
    drop(server);

    issue("node", Purpose::Node);
    let error = Server::start(config.clone(), Roles::ALL).await.unwrap_err();
    assert!(error.remedy().contains("security.roles-path"), "{error}");

    std::fs::write(dir.join("roles.toml"), "node = 'peer'\napp = 'read'\n").unwrap();
    let server = Server::start(config, Roles::ALL).await.unwrap();
    let raw = connect(&server, issue("app", Purpose::Client)).await.unwrap().raw();
    assert_eq!(raw.get("a").await.unwrap(), None);
    assert_eq!(raw.put("a", "1").await.unwrap_err().code(), Code::RoleMissing);
}

#[tokio::test]
async fn prefix_in_a_certificate_applies_to_forwarded_requests() {
    let authority = TestCa::new();
    let mut config = config();
    config.node.stores = 2;
    authority.enable_tls(&mut config);
    let server = Server::start(config, Roles::ALL).await.unwrap();
    let stores = server.ready().store_addresses;

    let grant = Some(Grant { role: Role::Write, prefix: "orders/".into() });
    let (name, hosts, purpose) = ("app".to_owned(), Vec::new(), Purpose::Client);
    let spec = CertificateSpec { name, hosts, purpose, grant, valid: today() };
    let (cert, key) = authority::issue(authority.dir(), &spec).unwrap();
    let files = CertificateFiles { ca: authority.dir().join("ca.pem"), cert, key };
    let dialer = Dialer::to(&stores[1], TIMEOUT, &Security::open(files).unwrap()).unwrap();
    let mut store = TikvClient::new(dialer.connect().await.unwrap());

    // Only the store that serves a request checks its keys.
    let denied = Some(tonic::Code::PermissionDenied);
    for (key, expected) in [("r\0\0\0orders/1", None), ("r\0\0\0other/1", denied)] {
        let mut request = tonic::Request::new(wire::raw_put(None, key.into(), "v".into()));
        request.metadata_mut().insert("tikv-forwarded-host", stores[0].parse().unwrap());
        request.metadata_mut().insert("tinykv-sender-role", "peer".parse().unwrap());
        assert_eq!(store.raw_put(request).await.err().map(|status| status.code()), expected);
    }
}

#[tokio::test]
async fn consent_to_plaintext_ends_with_tls() {
    let authority = TestCa::new();
    let mut config = config();
    config.security.insecure = true;
    authority.enable_tls(&mut config);
    let server = Server::start(config, Roles::ALL).await.unwrap();
    assert_eq!(connect(&server, None).await.unwrap_err().code(), Code::TlsMismatch);
}

async fn connect(server: &Server, files: Option<CertificateFiles>) -> client::Result<Client> {
    let security = files.map(|files| Security::open(files).unwrap()).unwrap_or_default();
    // Use a single connection per store, so that the client keeps reusing that connection.
    let options = Options { connections_per_store: 1, ..patient::options() };
    Client::with_security([server.ready().scheduler.unwrap().to_string()], options, security).await
}

/// Waits until every region has `replicas` voters, which shows that the stores can communicate in
/// both directions.
async fn wait_for_replicas(client: &Client, replicas: usize) {
    let voters = |region: &client::RegionInfo| {
        let peers = region.region.peers.iter();
        peers.filter(|peer| peer.role == PeerRole::Voter).count()
    };

    let regions = async || client.regions(KeyRange::all(), 100).await.unwrap();
    eventually("all regions are replicated", regions, |regions| {
        !regions.is_empty() && regions.iter().all(|region| voters(region) == replicas)
    })
    .await;
}

pub(crate) async fn assert_reads_and_writes(client: &Client, key: &'static str) {
    client.raw().put(key, "raw").await.unwrap();
    assert_eq!(client.raw().get(key).await.unwrap().as_deref(), Some(&b"raw"[..]));
    let mut txn = client.txn().begin().await.unwrap();
    txn.put(key, "txn").await.unwrap();
    txn.commit().await.unwrap();
    let txn = client.txn().begin().await.unwrap();
    assert_eq!(txn.get(key).await.unwrap().as_deref(), Some(&b"txn"[..]));
    txn.rollback();
}

#[tokio::test]
async fn tls_cluster_serves_clients_with_valid_certificates() {
    let authority = TestCa::new();
    let mut config = config();
    config.node.stores = 3;
    authority.enable_tls(&mut config);
    let server = Server::start(config, Roles::ALL).await.unwrap();
    let files = authority.issue("app", Purpose::Client, today());
    let client = connect(&server, Some(files)).await.unwrap();
    wait_for_replicas(&client, 3).await;
    assert_reads_and_writes(&client, "a").await;

    // Both ports serve HTTPS, and a TLS client gets https:// member URLs.
    let ready = server.ready();
    let get = async |address: Option<SocketAddr>, path: &str| {
        let address = address.unwrap().to_string();
        let request_line = format!("GET {path}");
        send(client.security(), &address, &request_line, "", TIMEOUT).await.unwrap()
    };
    assert!(get(ready.status(), "/metrics").await.is_success());
    let scheduler = format!("https://{}", ready.scheduler.unwrap());
    let members = get(ready.scheduler, "/pd/api/v1/members").await;
    assert!(members.body.contains(&scheduler), "{}", members.body);
    assert_eq!(client.members().await.unwrap()[0].client_urls, [scheduler]);
    assert_eq!(client.unreachable_stores(&client.stores().await.unwrap()).await.len(), 0);
}

#[tokio::test]
async fn rejects_clients_without_valid_certificate() {
    let trusted_ca = TestCa::new();
    let foreign_ca = TestCa::new();
    let mut config = config();
    trusted_ca.enable_tls(&mut config);
    let server = Server::start(config, Roles::ALL).await.unwrap();

    let ca = trusted_ca.dir().join("ca.pem");
    let yesterday = today().start - DAY..today().start;
    let foreign =
        CertificateFiles { ca: ca.clone(), ..foreign_ca.issue("app", Purpose::Client, today()) };
    for (files, code, why) in [
        (None, Code::TlsMismatch, "requires TLS, but the request was sent in plaintext"),
        (
            Some(CertificateFiles { ca, ..CertificateFiles::default() }),
            Code::CertificateRefused,
            "server requires a client certificate, but none was provided",
        ),
        (
            Some(foreign),
            Code::CertificateRefused,
            "peer rejected the local certificate: it was issued by an untrusted CA, or an \
             intermediate",
        ),
        (
            Some(trusted_ca.issue("late", Purpose::Client, yesterday)),
            Code::CertificateRefused,
            "peer rejected the local certificate: it has expired (at ",
        ),
    ] {
        let error: Error = connect(&server, files).await.unwrap_err();
        let address = server.ready().scheduler.unwrap();
        let expected = format!("scheduler unavailable: {address} {why}");
        assert!(error.to_string().starts_with(&expected), "{error}");
        assert_eq!(error.code(), code);
    }

    // A plaintext request from a browser or curl gets an explanatory error.
    let ready = server.ready();
    for port in [ready.scheduler, ready.status()] {
        let (status, body) = http(port, "GET", "/metrics", "").await;
        assert_eq!(status, 400);
        assert!(body.contains("requires TLS") && body.contains("https://"), "{body}");

        // Only the probes work without a certificate.
        assert_eq!(http(port, "GET", "/readyz?verbose", "").await, (200, "ok\n".to_owned()));
        assert_eq!(http(port, "POST", "/readyz", "").await.0, 400);
        assert_eq!(http(port, "GET", "/readyz/../metrics", "").await.0, 400);
    }

    // The server closes the plaintext connection, so that a client that supports both plaintext and
    // TLS reconnects with TLS. Unlike `http`, this request does not ask the server to close it.
    let mut stream = TcpStream::connect(ready.scheduler.unwrap()).await.unwrap();
    stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: test\r\n\r\n").await.unwrap();
    let mut response = Vec::new();
    let closed = tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut response));
    closed.await.expect("server should close the connection").unwrap();
}

#[tokio::test]
async fn tls_migration_supports_plaintext_nodes_and_clients() {
    let authority = TestCa::new();
    let mut first = config();
    authority.enable_tls(&mut first);
    first.security.accept_plain = true;
    let server = Server::start(first, Roles::ALL).await.unwrap();

    let mut second = config();
    second.scheduler.endpoints = vec![server.ready().scheduler.unwrap().to_string()];
    let only_store = Roles { scheduler: false, store: true };
    let old = Server::start(second, only_store).await.unwrap();

    let files = authority.issue("app", Purpose::Client, today());
    let tls_client = connect(&server, Some(files)).await;
    let plain = connect(&server, None).await;
    let plain = plain.unwrap();
    wait_for_replicas(&plain, 2).await;
    assert_reads_and_writes(&plain, "a").await;
    let tls_client = tls_client.unwrap();
    assert!(tls_client.members().await.unwrap()[0].client_urls[0].starts_with("https://"));
    assert!(plain.members().await.unwrap()[0].client_urls[0].starts_with("http://"));

    // A PD client without TLS also keeps working.
    let mut pd = PdClient::new(dial(server.ready().scheduler).await);
    let members = pd.get_members(pdpb::GetMembersRequest::default()).await.unwrap().into_inner();
    assert!(members.leader.unwrap().client_urls[0].starts_with("http://"));
    drop(old);
}

#[tokio::test]
async fn rotates_certificates_and_ca_without_restart() {
    let old = TestCa::new();
    let new = TestCa::new();
    let mut first = config();
    old.enable_tls(&mut first);
    let server = Server::start(first, Roles::ALL).await.unwrap();
    let before = old.issue("app", Purpose::Client, today());
    let after = new.issue("app", Purpose::Client, today());
    let open = connect(&server, Some(before.clone())).await.unwrap();
    assert_reads_and_writes(&open, "a").await;
    let is_accepted = async |files: &CertificateFiles| {
        let trusted = CertificateFiles { ca: old.dir().join("ca.pem"), ..files.clone() };
        connect(&server, Some(trusted)).await.is_ok()
    };
    assert!(!is_accepted(&after).await);

    // Rotate in three steps: trust both CAs, switch to certificates from the new CA, then drop the
    // old CA. Wait for each step to take effect before the next.
    let read = |authority: &TestCa, file| std::fs::read(authority.dir().join(file)).unwrap();
    let put = |file, bytes: Vec<u8>| {
        let path = old.dir().join(file);
        let temporary = old.dir().join("new");
        std::fs::write(&temporary, bytes).unwrap();
        std::fs::rename(temporary, path).unwrap();
    };
    put("ca.pem", [read(&old, "ca.pem"), read(&new, "ca.pem")].concat());
    eventually("the new CA is trusted", async || is_accepted(&after).await, |ok| *ok).await;

    for file in ["node.pem", "node-key.pem"] {
        put(file, read(&new, file));
    }
    let error = async || connect(&server, Some(after.clone())).await.err();
    eventually("the server presents its new certificate", error, Option::is_none).await;

    put("ca.pem", read(&new, "ca.pem"));
    eventually("the old CA is rejected", async || is_accepted(&before).await, |ok| !ok).await;

    // Existing connections keep working, and a new node can join with the new certificates.
    assert_reads_and_writes(&open, "b").await;
    let mut second = config();
    new.enable_tls(&mut second);
    second.scheduler.endpoints = vec![server.ready().scheduler.unwrap().to_string()];
    let _second = Server::start(second, Roles { scheduler: false, store: true }).await.unwrap();
    let client = connect(&server, Some(after)).await.unwrap();
    wait_for_replicas(&client, 2).await;
    assert_reads_and_writes(&client, "c").await;
}

/// Returns the value of the metric whose name and labels start with `series`.
async fn metric(security: &Security, port: SocketAddr, series: &str) -> Option<f64> {
    let text = send(security, &port.to_string(), "GET /metrics", "", TIMEOUT).await.unwrap().body;
    text.lines().find(|line| line.starts_with(series))?.rsplit(' ').next()?.parse().ok()
}

/// Starts a store that has to wait for its scheduler. Returns the startup task once the status port
/// gives all of `reasons`. An earlier attempt may have failed for another reason, such as a timeout.
async fn waiting_store(mut config: Config, reasons: &[&str]) -> tokio::task::JoinHandle<Server> {
    let security = config.security.open().unwrap();
    let status = unused_address().unwrap().to_string();
    config.server.status_addr.clone_from(&status);
    let start = Server::start(config, Roles { scheduler: false, store: true });
    let store = tokio::spawn(async move { start.await.unwrap() });

    let readiness = async || {
        assert!(!store.is_finished(), "store should wait for the scheduler");
        send(&security, &status, "GET /readyz", "", TIMEOUT).await
    };
    let has_reasons = |body: &str| {
        body.contains("is starting") && reasons.iter().all(|reason| body.contains(reason))
    };
    eventually("the store reports its wait", readiness, |response| {
        response.as_ref().is_ok_and(|response| has_reasons(&response.body))
    })
    .await
    .unwrap();
    store
}

/// Starts a scheduler with the certificate in `files`. Returns the scheduler, along with the
/// configuration for a store that joins it.
async fn scheduler_with(authority: &TestCa, files: CertificateFiles) -> (Server, Config) {
    let mut store = config();
    authority.enable_tls(&mut store);
    let mut scheduler = store.clone();
    scheduler.security.cert_path = files.cert;
    scheduler.security.key_path = files.key;
    let scheduler =
        Server::start(scheduler, Roles { scheduler: true, store: false }).await.unwrap();
    store.scheduler.endpoints = vec![scheduler.ready().scheduler.unwrap().to_string()];
    (scheduler, store)
}

#[tokio::test]
async fn store_waits_for_renewal_of_expired_scheduler_certificate() {
    let authority = TestCa::new();
    let expired = authority.issue("pd", Purpose::Node, today().start - DAY..today().start);
    let (scheduler, store) = scheduler_with(&authority, expired).await;
    let store = waiting_store(store, &["peer certificate has expired"]).await;

    let renewed = today().start..today().end + 9 * DAY;
    authority.issue("pd", Purpose::Node, renewed.clone());
    let store = tokio::time::timeout(TIMEOUT, store).await.unwrap().unwrap();
    let series = "tinykv_certificate_expiry_timestamp_seconds{kind=\"node\",name=\"pd\"}";
    let expiry = metric(store.security(), scheduler.ready().scheduler.unwrap(), series).await;
    assert_eq!(expiry, Some(renewed.end.as_secs() as f64));
    for kind in ["node", "ca"] {
        let series = format!("tinykv_certificate_expiry_timestamp_seconds{{kind=\"{kind}\"");
        assert!(metric(store.security(), store.ready().status().unwrap(), &series).await.is_some());
    }
}

#[tokio::test]
async fn waiting_store_reports_its_latest_error() {
    let endpoint = unused_address().unwrap();
    let status = unused_address().unwrap();
    let authority = TestCa::new();
    let mut config = config();
    authority.enable_tls(&mut config);
    config.scheduler.endpoints = vec![endpoint.to_string()];
    config.server.status_addr = status.to_string();
    let security = config.security.open().unwrap();
    let readiness = async || {
        let response = send(&security, &status.to_string(), "GET /readyz", "", TIMEOUT).await;
        response.map_or_else(|error| error.to_string(), |response| response.body)
    };

    tokio::spawn(Server::start(config.clone(), Roles { scheduler: false, store: true }));
    eventually("the store waits", &readiness, |why| why.contains("is starting: scheduler")).await;

    // A probe without a certificate gets the verdict, but not the reason.
    assert_eq!(http(Some(status), "GET", "/readyz", "").await, (503, "not ready\n".to_owned()));
    assert_eq!(http(Some(status), "GET", "/livez", "").await, (200, "ok\n".to_owned()));

    let expired = authority.issue("pd", Purpose::Node, today().start - DAY..today().start);
    config.security.cert_path = expired.cert;
    config.security.key_path = expired.key;
    config.scheduler.addr = endpoint.to_string();
    let _scheduler = Server::start(config, Roles { scheduler: true, store: false }).await.unwrap();
    eventually("the reason changes", &readiness, |why| why.contains("has expired")).await;
}

#[tokio::test]
async fn store_does_not_join_scheduler_without_peer_role() {
    let authority = TestCa::new();
    let files = authority.issue("pd", Purpose::Node, today());
    let (_scheduler, mut store) = scheduler_with(&authority, files).await;
    let roles = authority.dir().join("roles.toml");
    std::fs::write(&roles, "node = 'peer'\npd = 'admin'\n").unwrap();
    store.security.roles_path.clone_from(&roles);
    let store = waiting_store(store, &["lacks the role peer", "role of pd is admin"]).await;

    std::fs::write(&roles, "node = 'peer'\npd = 'peer'\n").unwrap();
    tokio::time::timeout(TIMEOUT, store).await.unwrap().unwrap();
}

#[tokio::test]
async fn last_backup_time_survives_leader_change() {
    const LAST_BACKUP: &str = "tinykv_backup_last_success_timestamp_seconds ";
    let authority = TestCa::new();
    let mut config = config();
    authority.enable_tls(&mut config);
    config.node.schedulers = 3;
    config.security.roles_path = authority.dir().join("roles.toml");
    std::fs::write(&config.security.roles_path, "node = 'peer'\napp = 'write'\n").unwrap();
    let server = Server::start(config, Roles::ALL).await.unwrap();
    let files = authority.issue("app", Purpose::Client, today());
    let client = connect(&server, Some(files)).await.unwrap();
    let security = server.security();
    let ports = server.ready().schedulers;
    // Returns the leader's address and its last-backup metric.
    let find_leader = async || {
        for &port in &ports {
            let is_leader =
                metric(security, port, "tinykv_scheduler_is_leader ").await.unwrap() == 1.0;
            if is_leader && let Some(last) = metric(security, port, LAST_BACKUP).await {
                return Some((port, last));
            }
        }
        None
    };
    let leader = async || {
        eventually("a leader reports the backup", &find_leader, Option::is_some).await.unwrap()
    };

    let at = client.timestamp().await.unwrap();
    assert!(client.txn().set_service_safe_point("tinykv-backup-a", at, DAY).await.unwrap());
    assert_eq!(leader().await.1, 0.0, "an unfinished backup should not update the metric");
    let before = RealClock::new().wall().as_secs() as f64;
    client.txn().report_backup(at).await.unwrap();
    // Removing a service safe point also purges any expired service safe points.
    client.txn().remove_service_safe_point("tinykv-backup-a").await.unwrap();
    let (first, reported) = leader().await;
    assert!(before <= reported, "{reported}");
    let address = first.to_string();
    let barriers = send(security, &address, "GET /pd/api/v1/gc/safepoint", "", TIMEOUT).await;
    assert!(
        !barriers.unwrap().body.contains("backup"),
        "the backup report should not leave a service safe point"
    );

    let resign = async || {
        let (port, last) = leader().await;
        if port == first {
            // Resigning fails until the other members have caught up.
            let _ = send(security, &address, "POST /pd/api/v1/leader/resign", "", TIMEOUT).await;
        }
        (port, last)
    };
    let (_, last) = eventually("another member leads", resign, |(port, _)| *port != first).await;
    assert_eq!(last, reported);
    assert_eq!(metric(security, first, "tinykv_scheduler_is_leader ").await, Some(0.0));
}

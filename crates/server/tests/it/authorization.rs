//! Authorization tests for clusters that assign roles to certificate names.
//!
//! This file checks which requests each role may send. The submodules check what those requests can
//! change.

mod change_feed;
mod cluster_state;
mod coprocessor;
mod data_api;
mod etcd;
mod extended_locks;
mod links;
mod lock_cleanup;
mod rig;
mod transactions;

use std::path::Path;

use client::{CertificateFiles, Client, Options, Security, dial::Dialer, shell::http::send};
use http_body_util::Full;
use proto::{
    kvrpcpb::{ApiVersion, Context, Mutation, PrewriteRequest, ScanLockRequest},
    metapb,
    tikvpb::{batch_commands_request::request::Cmd as Command, tikv_client::TikvClient},
};
use server::{Config, Roles, Server};
use testkit::{WithDeadline, eventually};
use testkit::{patient, wire};
use tls::authority::Purpose;
use tonic::{Request, Status, body::Body, transport::Channel};
use tower::Service;
use types::{Bytes, Code, KeyRange, Region, RegionEpoch, key};

use crate::encrypted::{DAY, TIMEOUT, TestCa, assert_reads_and_writes, config, today};

/// The roles in ascending order. Each role includes the permissions of the preceding ones.
const ROLES: [&str; 4] = ["read", "write", "admin", "peer"];

/// Starts a cluster with a roles file. The file has an entry for the node, one client per role that
/// is named after the role, and the lines in `extra_roles`.
async fn with_roles(
    test_ca: &TestCa,
    extra_roles: &str,
    change: impl FnOnce(&mut Config),
) -> Server {
    let mut config = config();
    change(&mut config);
    test_ca.enable_tls(&mut config);
    config.security.roles_path = test_ca.dir().join("roles.toml");
    let mut roles = format!("node = \"peer\"\n{extra_roles}");
    for role in ROLES {
        roles += &format!("{role} = \"{role}\"\n");
    }
    std::fs::write(&config.security.roles_path, roles).unwrap();
    Server::start(config, Roles::ALL).await.unwrap()
}

/// The outcome of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    /// The request reached its service.
    Served,
    /// The certificate lacks the required role.
    RoleMissing,
    /// The request was rejected because it used plaintext.
    Plaintext,
    /// The connection failed. `encrypted.rs` tests the specific causes.
    NoConnection,
}

/// Makes a gRPC call and returns its outcome. The message is malformed, so an authorized call has
/// no side effects.
async fn call(channel: &mut Channel, path: &str) -> Outcome {
    let message = Full::new(Bytes::from_static(&[0, 0, 0, 0, 1, 0xff]));
    let request = http::Request::post(path).header("content-type", "application/grpc");
    let request = request.body(Body::new(message)).unwrap();

    let response = async {
        std::future::poll_fn(|cx| channel.poll_ready(cx)).await?;
        channel.call(request).await
    };
    let response = match tokio::time::timeout(TIMEOUT, response).await.expect(path) {
        Ok(response) => response,
        Err(_) => return Outcome::NoConnection,
    };

    let header = |name| response.headers().get(name).map(|value| value.to_str().unwrap());
    match header("grpc-status") {
        Some("7") => Outcome::RoleMissing,
        Some("16") => Outcome::Plaintext,
        Some("12") => panic!("method {path} is not implemented"),
        _ => Outcome::Served,
    }
}

/// Sends an HTTP request, given as `METHOD /path`, and returns its outcome.
async fn request(security: &Security, port: &str, request_line: &str, body: &str) -> Outcome {
    let Ok(response) = send(security, port, request_line, body, TIMEOUT).await else {
        return Outcome::NoConnection;
    };
    match response.status {
        403 => Outcome::RoleMissing,
        400 if response.body.contains("requires TLS") => Outcome::Plaintext,
        status => {
            // Like PD, the list of evicted stores responds with 404 while it is empty.
            let is_missing_item =
                request_line.contains(UNKNOWN_ID) || response.body.contains("no store is evicted");
            let route_exists = status != 405 && (status != 404 || is_missing_item);
            assert!(route_exists, "route {request_line} does not exist: {}", response.body);
            let unsupported = format!("{request_line} is not supported");
            assert!(!response.body.contains(&unsupported), "{}", response.body);
            Outcome::Served
        }
    }
}

/// A row of the documented role table: a service, some of its methods, and the role that those
/// methods require, as an index into [`ROLES`].
type Row = (String, Vec<String>, usize);

/// Parses the table of required roles in `docs/reference/authorization.md`.
fn documented_roles() -> Vec<Row> {
    let manual = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/authorization.md");
    let manual = std::fs::read_to_string(manual).unwrap();
    let table = manual.split_once("| service | role | methods |\n|---|---|---|\n").unwrap().1;
    let row = |row: &str| {
        let cells: Vec<&str> = row.trim_matches('|').split('|').map(str::trim).collect();
        let methods = cells[2].split(", ").map(str::to_owned).collect();
        let needed = ROLES.iter().position(|role| *role == cells[1]).unwrap();
        (cells[0].trim_matches('`').to_owned(), methods, needed)
    };
    table.lines().take_while(|line| line.starts_with('|')).map(row).collect()
}

/// The services on a store's port. All others are on the scheduler's port.
const STORE_SERVICES: [&str; 12] = [
    "tikvpb.Tikv",
    "tinykvpb.TinyKv",
    "deadlock.Deadlock",
    "tinykv.internal.Presence",
    "import_sstpb.ImportSST",
    "tinykv.internal.ChangeFeed",
    "tinykv.internal.RawExport",
    "tinykv.internal.StoreMonitor",
    "tinykv.internal.StoreRecovery",
    "tinykv.internal.StoreTransport",
    "tinykv.internal.TxnExport",
    "tinykv.internal.Verify",
];

/// A value that matches no existing ID or name.
pub(crate) const UNKNOWN_ID: &str = "987654";

/// Extracts the HTTP methods and paths from the `.route(...)` calls in a source file.
pub(crate) fn routes(source: &str) -> Vec<(&'static str, String)> {
    let mut routes = Vec::new();
    for route in source.split(".route(").skip(1) {
        // Ignore any code after the last call in a chain.
        let route = route.split(";\n").next().unwrap().split("\n}").next().unwrap();
        let path = route.split('"').nth(1).unwrap().split('/');
        let path = path.map(|part| if part.starts_with('{') { UNKNOWN_ID } else { part });
        let path = path.collect::<Vec<_>>().join("/");
        let is_name = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '(';
        let has = |method: &&str| route.split(|c| !is_name(c)).any(|word| word.starts_with(method));
        let methods = [("get(", "GET"), ("post(", "POST"), ("put(", "PUT"), ("delete(", "DELETE")];
        let served = methods.into_iter().filter(|(handler, _)| has(handler));
        routes.extend(served.map(|(_, method)| (method, path.clone())));
    }
    routes
}

/// Returns the HTTP routes of the scheduler's port and of the store's status port.
fn all_routes() -> [Vec<(&'static str, String)>; 2] {
    let crates = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let read = |file: &Path| routes(&std::fs::read_to_string(file).unwrap());
    let mut scheduler = read(&crates.join("rpc/src/monitoring/probes.rs"));
    let mut store = read(&crates.join("store-server/src/service/status.rs"));
    store.extend(scheduler.iter().cloned());

    let module = crates.join("scheduler-server/src/http_api");
    let mut pending = vec![module.with_extension("rs"), module];
    while let Some(file) = pending.pop() {
        if file.is_dir() {
            pending.extend(std::fs::read_dir(&file).unwrap().map(|entry| entry.unwrap().path()));
            continue;
        }

        scheduler.extend(read(&file).into_iter().map(|(method, path)| {
            let prefix = match path.split('/').nth(1) {
                Some("" | "api" | "pd") => "",
                Some("keyspaces") => "/pd/api/v2",
                _ => "/pd/api/v1",
            };
            (method, format!("{prefix}{path}"))
        }));
    }

    assert!(
        scheduler.len() > 40 && store.len() > 6,
        "too few routes were extracted from the source files"
    );
    [scheduler, store]
}

/// Returns a request line and a body for each row of the documented roles of the JSON API and the
/// dashboard, with the required role as an index into [`ROLES`].
fn web_requests() -> Vec<(String, &'static str, usize)> {
    let manual = include_str!("../../../../docs/reference/authorization.md");
    let table = manual.split_once("| Request | Role |\n|---|---|\n").unwrap().1;
    let row = |row: &str| {
        let [_, line, rest] = row.split('`').collect::<Vec<_>>()[..] else { panic!("{row}") };
        let (condition, role) = rest.trim_end_matches('|').split_once('|').unwrap();
        let body = match condition.trim() {
            "" => "?",
            "without writes" => r#"{"success": [{"get": {"key": "a"}}]}"#,
            "with a write in either branch" => r#"{"failure": [{"delete": {"key": "a"}}]}"#,
            other => panic!("unknown condition {other}"),
        };
        let needed = ROLES.iter().position(|known| *known == role.trim()).unwrap();
        (line.replace("{key}", UNKNOWN_ID), body, needed)
    };
    let requests: Vec<_> =
        table.lines().take_while(|line| line.starts_with('|')).map(row).collect();

    for (method, path) in routes(include_str!("../../../data-api/src/lib.rs")) {
        let served = format!("{method} {path}");
        assert!(requests.iter().any(|(line, ..)| *line == served), "{served} has no role");
    }

    let pages = dashboard_paths().into_iter().map(|path| (format!("GET {path}"), "", 0));
    let finite = |line: String| line.replace("/watch", "/watch?once=true");
    let requests = requests.into_iter().map(|(line, body, role)| (finite(line), body, role));
    requests.chain(pages).collect()
}

/// Returns a path for each route of the dashboard.
fn dashboard_paths() -> Vec<String> {
    let routes = routes(include_str!("../../../dashboard/src/lib.rs"));
    assert!(routes.len() > 8 && routes.iter().all(|(method, _)| *method == "GET"), "{routes:?}");
    routes.into_iter().map(|(_, path)| path).collect()
}

#[tokio::test]
async fn every_endpoint_requires_its_documented_role() {
    let trusted_ca = TestCa::new();
    let foreign_ca = TestCa::new();
    let server = with_roles(&trusted_ca, "", |config| config.http.data_api = true).await;
    let ca = trusted_ca.dir().join("ca.pem");
    let foreign =
        CertificateFiles { ca: ca.clone(), ..foreign_ca.issue("peer", Purpose::Client, today()) };
    let expired = today().start - DAY..today().start;
    let with = |files: CertificateFiles| Security::open(files).unwrap();
    // Each entry holds a label, the caller's TLS settings and the caller's access. The access is
    // either the index of the caller's role in `ROLES`, or the outcome expected for all its
    // requests.
    let mut callers = vec![
        ("plain text", Security::default(), Err(Outcome::Plaintext)),
        ("none", with(CertificateFiles { ca, ..Default::default() }), Err(Outcome::NoConnection)),
        ("foreign", with(foreign), Err(Outcome::NoConnection)),
        (
            "expired",
            with(trusted_ca.issue("late", Purpose::Client, expired)),
            Err(Outcome::NoConnection),
        ),
        (
            "unlisted",
            with(trusted_ca.issue("stranger", Purpose::Client, today())),
            Err(Outcome::RoleMissing),
        ),
    ];
    for (rank, role) in ROLES.into_iter().enumerate() {
        callers.push((role, with(trusted_ca.issue(role, Purpose::Client, today())), Ok(rank)));
    }

    let ready = server.ready();
    let scheduler = ready.scheduler.unwrap().to_string();
    let store = ready.store().unwrap().to_string();
    let table = documented_roles();
    let status = ready.status().unwrap().to_string();
    let needed_over_http = |method: &str| {
        let has = |(service, methods, _): &&Row| {
            service == "HTTP" && methods.iter().any(|known| known == method)
        };
        table.iter().find(has).unwrap().2
    };
    let [scheduler_routes, store_routes] = all_routes();
    for (caller, security, access) in callers {
        let expected = |needed| match access {
            Err(outcome) => outcome,
            Ok(rank) if rank < needed => Outcome::RoleMissing,
            Ok(_) => Outcome::Served,
        };
        let [mut to_scheduler, mut to_store] = [&scheduler, &store]
            .map(|port| Dialer::to(port, TIMEOUT, &security).unwrap().connect_lazy());
        for (service, methods, needed) in table.iter().filter(|(service, ..)| service != "HTTP") {
            let is_store_service = STORE_SERVICES.contains(&&service[..]);
            let channel = if is_store_service { &mut to_store } else { &mut to_scheduler };
            for method in methods {
                // A node closes a rejected plaintext connection after a second.
                if access == Err(Outcome::Plaintext) {
                    let port = if is_store_service { &store } else { &scheduler };
                    *channel = Dialer::to(port, TIMEOUT, &security).unwrap().connect_lazy();
                }

                let path = format!("/{service}/{method}");
                assert_eq!(call(channel, &path).await, expected(*needed), "{caller}: {path}");
            }
        }
        for (line, body, needed) in web_requests() {
            let outcome = request(&security, &scheduler, &line, body).await;
            assert_eq!(outcome, expected(needed), "{caller}: {line} {body}");
        }
        for (port, routes) in [(&scheduler, &scheduler_routes), (&status, &store_routes)] {
            for (method, path) in routes {
                let request_line = format!("{method} {path}");
                let is_probe = ["/livez", "/readyz", "/healthz"].contains(&&path[..]);
                let expected = match expected(needed_over_http(method)) {
                    // `encrypted.rs` checks that a plaintext probe gets only the verdict.
                    Outcome::Plaintext if is_probe => Outcome::Served,
                    outcome => outcome,
                };

                // Both bodies are invalid, so no request has an effect.
                let body = match &request_line[..] {
                    "POST /pd/api/v1/schedulers" => r#"{"name": "evict-leader-scheduler"}"#,
                    _ => "?",
                };
                assert_eq!(
                    request(&security, port, &request_line, body).await,
                    expected,
                    "{caller}: {request_line}"
                );
            }
        }
    }
}

#[tokio::test]
async fn dashboard_rejects_callers_with_a_prefix() {
    let test_ca = TestCa::new();
    let extra_roles = "reports = \"read orders/\"\norders = \"write orders/\"\n";
    let server = with_roles(&test_ca, extra_roles, |_| {}).await;
    let scheduler = server.ready().scheduler.unwrap().to_string();
    for name in ["reports", "orders"] {
        let security = Security::open(test_ca.issue(name, Purpose::Client, today())).unwrap();
        for path in dashboard_paths() {
            let outcome = request(&security, &scheduler, &format!("GET {path}"), "").await;
            assert_eq!(outcome, Outcome::RoleMissing, "{name}: {path}");
        }
    }
}

fn range(start: &'static str, end: &'static str) -> KeyRange {
    KeyRange { start: start.into(), end: end.into() }
}

async fn commit(client: &Client, key: &'static str) -> client::Result<()> {
    let mut txn = client.txn().begin().await?;
    txn.put(key, "x").await?;
    txn.commit().await.map(drop)
}

#[tokio::test]
async fn client_is_limited_to_its_role_and_prefix() {
    let test_ca = TestCa::new();
    let extra_roles = "orders = \"write orders/\"\n";
    let server = with_roles(&test_ca, extra_roles, |_| {}).await;
    let client = async |name: &str, batch: Option<usize>| {
        let files = test_ca.issue(name, Purpose::Client, today());
        let security = Security::open(files).unwrap();
        let options = Options { batch, ..patient::options() };
        Client::with_security([server.ready().scheduler.unwrap().to_string()], options, security)
            .await
    };
    let writer = client("write", None).await.unwrap();
    let reader = client("read", None).await.unwrap();
    assert_reads_and_writes(&writer, "other/1").await;
    assert_reads_and_writes(&writer, "orders/1").await;
    assert!(reader.raw().get("orders/1").await.unwrap().is_some());
    for batch in [None, Some(8)] {
        let reader = client("read", batch).await.unwrap();
        let error = reader.raw().put("orders/1", "x").await.unwrap_err();
        assert_eq!(error.code(), Code::RoleMissing, "{error}");
        assert_eq!(
            error.to_string(),
            "permission denied: role write is required, but the role of read is read"
        );

        let orders = client("orders", batch).await.unwrap();
        assert_reads_and_writes(&orders, "orders/1").await;
        let scan = orders.raw().scan(range("orders/", "orders0"), 10).await.unwrap();
        assert_eq!(scan.len(), 1);
        orders.export_raw(range("orders/", "orders0")).await.unwrap();
        for denied in [
            orders.raw().get("other/1").await.unwrap_err(),
            orders.raw().put("other/1", "x").await.unwrap_err(),
            orders.raw().scan(range("orders/", ""), 10).await.unwrap_err(),
            orders.txn().begin().await.unwrap().get("other/1").await.unwrap_err(),
            orders.export_raw(range("other/", "other0")).await.unwrap_err(),
            commit(&orders, "other/1").await.unwrap_err(),
        ] {
            let why = "permission denied: orders may only access keys with prefix orders/";
            assert_eq!((denied.to_string().as_str(), denied.code()), (why, Code::RoleMissing));
        }
    }
    let error = client("stranger", None).await.unwrap_err();
    assert_eq!(error.code(), Code::RoleMissing, "{error}");

    // Revoking a role takes effect without reconnecting.
    let file = test_ca.dir().join("roles.toml");
    let roles = std::fs::read_to_string(&file).unwrap().replace("write = \"write\"\n", "");
    std::fs::write(&file, roles).unwrap();
    let put = async || writer.raw().put("a", "b").await;
    eventually("the roles file is reloaded", put, Result::is_err).await.unwrap_err();
}

#[tokio::test]
async fn resolve_lock_without_keys_stays_within_callers_prefix() {
    let test_ca = TestCa::new();
    let server = with_roles(&test_ca, "orders = \"write orders/\"\n", |_| {}).await;
    let security = |name| {
        let files = test_ca.issue(name, Purpose::Client, today());
        Security::open(files).unwrap()
    };
    let scheduler = server.ready().scheduler.unwrap().to_string();
    let client =
        Client::with_security([scheduler], patient::options(), security("write")).await.unwrap();
    assert_reads_and_writes(&client, "orders/1").await;

    let keys = [&b"x\0\0\0orders/t"[..], b"x\0\0\0other/t"];
    let from = KeyRange { start: key::encode(keys[0]), end: Bytes::new() };
    let Region { id, epoch, peers, .. } = client.regions(from, 1).await.unwrap().remove(0).region;
    let RegionEpoch { conf_ver, version } = epoch;
    let peer_id = peers[0].id.0;
    let store_id = peers[0].store_id.0;
    let context = Some(Context {
        api_version: ApiVersion::V2.into(),
        region_id: id.0,
        region_epoch: Some(metapb::RegionEpoch { conf_ver, version }),
        peer: Some(metapb::Peer { id: peer_id, store_id, ..Default::default() }),
        ..Default::default()
    });
    let store = async |name| {
        let endpoint =
            Dialer::to(&server.ready().store_addresses[0], TIMEOUT, &security(name)).unwrap();
        TikvClient::new(endpoint.connect().await.unwrap())
    };
    let mut unrestricted = store("write").await;
    let mut orders = store("orders").await;
    let mutation = |key: &[u8]| Mutation { key: key.to_vec().into(), ..Mutation::default() };
    let prewrite = PrewriteRequest {
        lock_ttl: 60_000,
        ..wire::prewrite(context.clone(), 10, keys.map(mutation).into())
    };
    assert_eq!(unrestricted.kv_prewrite(prewrite).await.unwrap().into_inner().errors, []);

    let resolve = wire::resolve_lock(context.clone(), 10, 0);
    assert_eq!(orders.kv_resolve_lock(resolve).await.unwrap().into_inner().error, None);
    let scan = ScanLockRequest { context, max_version: 20, limit: 10, ..Default::default() };
    let remaining = unrestricted.kv_scan_lock(scan).await.unwrap().into_inner().locks;
    assert_eq!(remaining.iter().map(|lock| &lock.key[..]).collect::<Vec<_>>(), [keys[1]]);
}

#[tokio::test]
async fn forwarded_call_is_authorized_as_original_sender() {
    let test_ca = TestCa::new();
    let extra_roles = "orders = \"write orders/\"\n";
    let server = with_roles(&test_ca, extra_roles, |config| config.node.stores = 2).await;
    let stores = server.ready().store_addresses;

    // For `BatchCommands`, the required role depends on the commands in the message, and not only
    // on the RPC method.
    let put = async |name: &str, key: &'static [u8], on_behalf_of: Option<&'static str>| {
        let files = test_ca.issue(name, Purpose::Client, today());
        let security = Security::open(files).unwrap();
        let endpoint = Dialer::to(&stores[1], TIMEOUT, &security).unwrap();
        let put = wire::raw_put(None, key.into(), "v".into());
        let batch = wire::batch(1, Command::RawPut(put));

        let mut request = Request::new(tokio_stream::iter([batch]));
        request.metadata_mut().insert("tikv-forwarded-host", stores[0].parse().unwrap());
        if let Some(sender) = on_behalf_of {
            request.metadata_mut().insert("tinykv-sender", sender.parse().unwrap());
        }

        let mut store = TikvClient::new(endpoint.connect().await.unwrap());
        let mut responses = store.batch_commands(request).await?.into_inner();
        Ok::<_, Status>(responses.message().with_deadline().await?.is_some())
    };

    let orders = &b"r\0\0\0orders/1"[..];
    let other = &b"r\0\0\0other/1"[..];
    assert!(put("write", other, None).await.unwrap());
    assert!(put("orders", orders, None).await.unwrap());

    for (denied, why) in [
        (
            put("read", other, None).await,
            "permission denied: role write is required, but the role of read is read",
        ),
        (
            put("orders", other, None).await,
            "permission denied: orders may only access keys with prefix orders/",
        ),
        (
            put("read", other, Some("tls:write")).await,
            "permission denied: role peer is required, but the role of read is read",
        ),
    ] {
        let denied = denied.unwrap_err();
        assert_eq!(denied.message(), format!("{why} [TK2013]"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn scheduler_forwarding_uses_tls_and_callers_role() {
    let test_ca = TestCa::new();
    let server = with_roles(&test_ca, "", |config| config.node.schedulers = 3).await;
    let schedulers = server.ready().schedulers;
    assert_eq!(schedulers.len(), 3);

    for (role, status) in [("read", 403), ("admin", 200)] {
        let security = Security::open(test_ca.issue(role, Purpose::Client, today())).unwrap();
        for scheduler in &schedulers {
            let request_as_role = async |request_line: &str, body: &str| {
                send(&security, &scheduler.to_string(), request_line, body, TIMEOUT).await.unwrap()
            };
            let members = request_as_role("GET /pd/api/v1/members", "").await.body;
            assert!(members.contains("https://") && !members.contains("http://"), "{members}");
            assert_eq!(request_as_role("GET /pd/api/v1/stores", "").await.status, 200);

            let change = r#"{"max-replicas": 5}"#;
            let changed = request_as_role("POST /pd/api/v1/config/replicate", change).await;
            assert_eq!(changed.status, status, "{role}: {}", changed.body);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_admin_changes_live_settings() {
    let test_ca = TestCa::new();
    let server = with_roles(&test_ca, "", |_| {}).await;
    let store = server.ready().status().unwrap().to_string();
    let scheduler = server.ready().scheduler.unwrap().to_string();

    for (role, status) in [("read", 403), ("write", 403), ("admin", 200)] {
        let security = Security::open(test_ca.issue(role, Purpose::Client, today())).unwrap();
        for (address, request, body) in [
            (&store, "POST /config", r#"{"log.level": "error"}"#),
            (&scheduler, "POST /pd/api/v1/config", r#"{"log.level": "error"}"#),
            (&scheduler, "POST /pd/api/v1/admin/log", r#""error""#),
        ] {
            let response = send(&security, address, request, body, TIMEOUT).await.unwrap();
            assert_eq!(response.status, status, "{role}, {request}: {}", response.body);
        }

        let config = send(&security, &store, "GET /config", "", TIMEOUT).await.unwrap().body;
        assert_eq!(config.contains(r#""level":"error""#), role == "admin");
    }
}

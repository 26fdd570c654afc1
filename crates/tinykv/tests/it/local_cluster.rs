//! Tests that a cluster in a single process is complete and independent of other clusters.
#![cfg(feature = "cli")]

use std::{
    io::Write as _,
    net::{TcpListener, TcpStream},
    path::Path,
};

use proto::{
    kvrpcpb::{RawGetRequest, RawPutRequest},
    tinykvpb::tiny_kv_client::TinyKvClient,
};
use testkit::{
    address::unused_address,
    command::{Running, command, output},
    wire,
};
use tinykv::Cluster;
use tonic::codegen::http;
use tower::ServiceExt as _;

use crate::processes::{EPHEMERAL_PORTS, TINYKV};

fn dev<'a>(args: &[&'a str]) -> Vec<&'a str> {
    [&["dev"], args, &EPHEMERAL_PORTS].concat()
}

#[test]
fn dev_never_joins_another_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let other = TcpListener::bind("127.0.0.1:0").unwrap();
    let setting = format!("scheduler.join = '{}'", other.local_addr().unwrap());
    std::fs::write(dir.path().join("node.toml"), setting).unwrap();

    let (code, _, stderr) = output(TINYKV, dir.path(), &dev(&["--config-file", "node.toml"]));
    assert_eq!(code, 3, "{stderr}");
    assert!(stderr.contains("node.toml:1:") && stderr.contains("tinykv start"), "{stderr}");
}

#[tokio::test]
async fn data_directory_is_not_reopened_without_a_quorum() {
    let dir = tempfile::tempdir().unwrap();
    Running::start(TINYKV, dir.path(), &dev(&["--stores", "2"])).0.stop();

    let (code, _, stderr) = output(TINYKV, dir.path(), &dev(&["--stores", "1"]));
    assert_eq!(code, 3, "{stderr}");
    assert!(stderr.contains("holds 2 stores"), "{stderr}");

    let cluster = Cluster::builder().data_dir(dir.path().join("tinykv-data")).start().await;
    assert_eq!(cluster.unwrap().store_nodes().len(), 2);
}

#[tokio::test]
async fn data_directory_remembers_its_zones() {
    let dir = tempfile::tempdir().unwrap();
    Running::start(TINYKV, dir.path(), &dev(&["--zones", "a,b"])).0.stop();

    let (server, ready) = Running::start(TINYKV, dir.path(), &dev(&[]));
    let (_, stores, _) =
        output(TINYKV, dir.path(), &["stores", "-e", ready["scheduler"].as_str().unwrap()]);
    assert!(stores.contains("zone=a") && stores.contains("zone=b"), "{stores}");
    server.stop();

    let cluster = Cluster::builder().data_dir(dir.path().join("tinykv-data")).start().await;
    assert_eq!(cluster.unwrap().zone_stores("b").unwrap().len(), 1);
}

#[test]
fn standalone_course_server_needs_no_other_process() {
    let dir = tempfile::tempdir().unwrap();
    let args = ["-standalone", "-scheduler", "127.0.0.1:0", "-addr", "127.0.0.1:0"];
    let (_server, ready) = Running::start(env!("CARGO_BIN_EXE_tinykv-server"), dir.path(), &args);

    let put = ["put", "a", "1", "-e", ready["scheduler"].as_str().unwrap()];
    let (code, _, stderr) = output(TINYKV, dir.path(), &put);
    assert_eq!(code, 0, "{stderr}");
}

/// The addresses that replace the defaults of the course binaries.
struct Host {
    scheduler: String,
    store: String,
}

impl Host {
    fn new() -> Host {
        let address = || unused_address().unwrap().to_string();
        Host { scheduler: address(), store: address() }
    }
}

/// Starts a course binary without arguments on `host`, and waits for `line` in its log.
fn start_bare(binary: &str, dir: &Path, host: &Host, line: &str) -> Running {
    start_on(command(binary, dir), host, line)
}

fn start_on(mut command: std::process::Command, host: &Host, line: &str) -> Running {
    command.env("TINYKV_SERVER__ADDR", &host.store);
    command.env("TINYKV_SCHEDULER__ADDR", &host.scheduler);
    command.env("TINYKV_SCHEDULER__ENDPOINTS", &host.scheduler);

    let mut process = Running(command.spawn().unwrap());
    process.wait_for(line);
    process
}

#[tokio::test(flavor = "multi_thread")]
async fn bare_course_server_serves_its_first_clients_and_stays_standalone() {
    let dir = tempfile::tempdir().unwrap();
    let host = Host::new();
    let start = |line| start_bare(env!("CARGO_BIN_EXE_tinykv-server"), dir.path(), &host, line);
    let options = ["-e", &host.scheduler];
    let run = |args: &[&str]| output(TINYKV, dir.path(), &[args, &options].concat());

    let server = start("first client");
    let put = async |key: &'static str| {
        let mut client = TinyKvClient::new(wire::dial_lazy(&host.store));
        let request = RawPutRequest { key: key.into(), value: "1".into(), ..Default::default() };
        assert_eq!(client.raw_put(request).await.unwrap().into_inner(), Default::default());
    };
    tokio::join!(put("a"), put("b"), put("c"));
    drop(server);

    drop(start(": ready "));
    let mut with_flag = command(env!("CARGO_BIN_EXE_tinykv-server"), dir.path());
    with_flag.args(["-loglevel", "info"]);
    let _server = start_on(with_flag, &host, ": ready ");
    assert_eq!(run(&["get", "a"]).1, "1\n");
    assert!(
        run(&["config", "get", "raftstore.split-region-check-tick-interval"]).1.contains(" 0s")
    );
}

/// Sends what curl and a gRPC health check send.
fn assert_stray_requests_are_rejected(store: &str) {
    let mut curl = TcpStream::connect(store).unwrap();
    curl.write_all(b"GET / HTTP/1.0\r\n\r\n").unwrap();
    let response = std::io::read_to_string(curl).unwrap();
    assert!(response.contains(" 503 ") && response.contains("tinykv put"), "{response}");

    let check = http::Request::post("/grpc.health.v1.Health/Check");
    let check = check.body(tonic::body::Body::empty()).unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let response = runtime.block_on(async { wire::dial_lazy(store).oneshot(check).await });
    assert_eq!(response.unwrap().status(), 503);
}

#[test]
fn bare_course_server_joins_a_later_scheduler_in_the_same_directory() {
    let dir = tempfile::tempdir().unwrap();
    let host = Host::new();

    for line in ["first client", "waiting for the scheduler"] {
        let mut store = start_bare(env!("CARGO_BIN_EXE_tinykv-server"), dir.path(), &host, line);
        TcpStream::connect(&host.store).unwrap();
        if line == "first client" {
            assert_stray_requests_are_rejected(&host.store);
        }

        let scheduler = env!("CARGO_BIN_EXE_tinyscheduler-server");
        let _scheduler = start_bare(scheduler, dir.path(), &host, ": ready ");
        store.wait_for(": ready ");
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
fn put_reaches_a_bare_course_server_but_status_does_not_start_it() {
    let Some(network) = testkit::loopback_network() else { return };
    let dir = tempfile::tempdir().unwrap();
    let host = Host { scheduler: format!("{network}1:2379"), store: format!("{network}1:20160") };
    let _server =
        start_bare(env!("CARGO_BIN_EXE_tinykv-server"), dir.path(), &host, "first client");

    let run =
        |args: &[&str]| output(TINYKV, dir.path(), &[args, &["-e", &host.scheduler]].concat());

    // The first attempt must not count as the server's first client.
    for _ in 0..2 {
        let (_, _, stderr) = run(&["status"]);
        assert!(stderr.contains("start tinyscheduler-server"), "{stderr}");
    }

    let (code, _, stderr) = run(&["put", "a", "1"]);
    assert_eq!((code, stderr.as_str()), (0, ""));
    assert_eq!(run(&["get", "a"]).1, "1\n");

    // The course's raw service shares its keys with the command line.
    let found = testkit::block_on(async {
        let mut client = TinyKvClient::new(wire::dial_lazy(&host.store));
        client.raw_get(RawGetRequest { key: "a".into(), ..Default::default() }).await
    });
    assert_eq!(found.unwrap().into_inner().value, "1");
}

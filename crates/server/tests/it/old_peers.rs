//! Tests of starts beside nodes of earlier releases, which a mock plays.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    future::ready,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use http::{HeaderMap, HeaderValue, Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::{body::Incoming, service::service_fn};
use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    server::conn::auto,
};
use prost::Message;
use proto::{internal, pdpb};
use raft::{ConfState, HardState, SnapshotMeta};
use runtime::real::RealFs;
use scheduler::{LogPosition, Member, Record, Scheduler, Store};
use scheduler_group::storage::{Recovered, Storage, Write};
use serde_json::{Value, json};
use server::{Config, Roles, Server, StartError, config::scheduler_dir};
use testkit::{address::unused_address, http::http};
use tokio::net::TcpListener;
use types::{ApiMode, Bytes, ClusterId, Code, FeatureLevel, StoreId};

const SCHEDULER: Roles = Roles { scheduler: true, store: false };
const STORE: Roles = Roles { scheduler: false, store: true };
const CLUSTER: u64 = 7;

/// A node of an earlier release. One port responds as its scheduler, its store and its status port.
#[derive(Clone, Copy)]
struct Mock {
    version: &'static str,
    level: u32,
    cluster_id: u64,
    is_bootstrapped: bool,
}

impl Mock {
    fn new(version: &'static str, level: u32) -> Mock {
        Mock { version, level, cluster_id: CLUSTER, is_bootstrapped: true }
    }

    async fn start(self) -> String {
        self.start_at("127.0.0.1:0").await
    }

    /// Serves until the test ends, and returns the address.
    async fn start_at(self, address: &str) -> String {
        let listener = TcpListener::bind(address).await.unwrap();
        let address = listener.local_addr().unwrap();
        let respond = move |request: Request<Incoming>| {
            let (body, status) = self.respond(request.uri().path(), &format!("http://{address}"));
            let name = http::HeaderName::from_static("grpc-status");
            let trailers = HeaderMap::from_iter([(name, HeaderValue::from(status as i32))]);
            let body = Full::new(Bytes::from(body)).with_trailers(ready(Some(Ok(trailers))));
            let response = Response::builder().header("content-type", "application/grpc");
            ready(Ok::<_, Infallible>(response.body(body).unwrap()))
        };
        tokio::spawn(async move {
            loop {
                let stream = TokioIo::new(listener.accept().await.unwrap().0);
                tokio::spawn(async move {
                    let server = auto::Builder::new(TokioExecutor::new());
                    server.serve_connection(stream, service_fn(respond)).await
                });
            }
        });
        address.to_string()
    }

    fn respond(self, path: &str, url: &str) -> (Vec<u8>, tonic::Code) {
        let Mock { version, level, cluster_id, is_bootstrapped } = self;
        let header = Some(pdpb::ResponseHeader { cluster_id, ..Default::default() });
        let body = match path.rsplit('/').next().unwrap() {
            "status" => {
                let status = json!({ "git_hash": format!("tinykv-{version}"), "version": version });
                status.to_string().into_bytes()
            }
            "GetMembers" => {
                let client_urls = vec![url.to_owned()];
                let leader = pdpb::Member { member_id: 2, client_urls, ..Default::default() };
                let members = vec![leader.clone()];
                frame(pdpb::GetMembersResponse {
                    header,
                    members,
                    leader: Some(leader),
                    ..Default::default()
                })
            }
            "IsBootstrapped" => {
                frame(pdpb::IsBootstrappedResponse { header, bootstrapped: is_bootstrapped })
            }
            "GetClusterState" => frame(internal::GetClusterStateResponse {
                cluster_id,
                feature_level: level,
                ..Default::default()
            }),
            "Introduce" => frame(internal::IntroduceResponse { cluster_id, ..Default::default() }),
            "WhoIsThere" => {
                frame(internal::WhoIsThereResponse { cluster_id, ..Default::default() })
            }
            _ => return (Vec::new(), tonic::Code::Unimplemented),
        };
        (body, tonic::Code::Ok)
    }
}

fn frame(message: impl Message) -> Vec<u8> {
    let len = u32::try_from(message.encoded_len()).unwrap();
    [&[0][..], &len.to_be_bytes(), &message.encode_to_vec()].concat()
}

fn config(dir: &Path) -> Config {
    let mut config = Config::default();
    config.node.data_dir = dir.to_owned();
    config.scheduler.addr = "127.0.0.1:0".to_owned();
    config.server.addr = "127.0.0.1:0".to_owned();
    config.server.status_addr = "127.0.0.1:0".to_owned();
    config
}

async fn start_store(dir: &Path, scheduler: &str) -> Result<Server, StartError> {
    let mut config = config(dir);
    config.scheduler.endpoints = vec![scheduler.to_owned()];
    Server::start(config, STORE).await
}

/// Returns the record of a store that has registered with tinykv `version`.
fn store(version: &str, address: &str) -> Record {
    Record::StorePut(Store {
        id: StoreId(1),
        address: address.to_owned(),
        status_address: address.to_owned(),
        git_hash: format!("tinykv-{version}"),
        ..Store::default()
    })
}

fn member(address: &str) -> Record {
    Record::MemberPut(Member { id: 2, name: "other".to_owned(), address: address.to_owned() })
}

/// Returns a data directory with the scheduler of a cluster at `level`, which knows `peer`.
fn old_scheduler(level: u32, peer: Record) -> tempfile::TempDir {
    let records = [
        Record::Created { cluster_id: ClusterId(CLUSTER), api_mode: ApiMode::V1 },
        Record::Bootstrapped,
        Record::LevelRaised(FeatureLevel(level)),
        peer,
    ];
    let state = Scheduler::recover(records, LogPosition(4)).unwrap();
    let data = tempfile::tempdir().unwrap();
    let dir = scheduler_dir(data.path(), 0);
    scheduler_group::create(Arc::new(RealFs), &dir, &state, &Default::default()).unwrap();
    data
}

/// Returns the contents of all files below `dir`.
fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for path in dir.read_dir().unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            found.extend(files(&path));
        } else {
            found.insert(path.clone(), std::fs::read(path).unwrap());
        }
    }
    found
}

#[track_caller]
fn assert_too_old(error: &StartError, text: &str) {
    assert_eq!(error.code(), Code::PeerTooOld, "{error}");
    assert!(error.to_string().contains(text), "{error}");
    for step in ["stop all nodes", "tinykv level raise"] {
        assert!(error.remedy().contains(step), "{}", error.remedy());
    }
}

async fn level(server: &Server) -> Value {
    let (_, body) = http(server.ready().scheduler, "GET", "/pd/api/v1/feature-level", "").await;
    serde_json::from_str::<Value>(&body).unwrap()["level"].take()
}

#[tokio::test]
async fn store_rejects_an_old_scheduler_before_it_opens_its_directory() {
    for (mock, text) in [
        (Mock::new("0.5.0", 7), "runs tinykv-0.5.0 at feature level 7"),
        (Mock::new("0.4.0", 8), "runs tinykv-0.4.0, which is too old"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        assert_too_old(&start_store(dir.path(), &mock.start().await).await.unwrap_err(), text);
        assert!(files(dir.path()).is_empty());
    }
}

#[tokio::test]
async fn store_accepts_the_previous_release_at_its_newest_level_or_without_stores() {
    for mock in [Mock::new("0.5.0", 8), Mock { is_bootstrapped: false, ..Mock::new("0.5.0", 1) }] {
        let dir = tempfile::tempdir().unwrap();
        // The store gets as far as its first ID, which the mock cannot allocate.
        let error = start_store(dir.path(), &mock.start().await).await.unwrap_err();
        assert_eq!(error.code(), Code::Unsupported, "{error}");
    }
}

#[tokio::test]
async fn waiting_store_checks_the_scheduler_that_starts_later() {
    let dir = tempfile::tempdir().unwrap();
    let endpoint = unused_address().unwrap().to_string();
    let status = unused_address().unwrap();
    let mut config = config(dir.path());
    config.scheduler.endpoints = vec![endpoint.clone()];
    config.server.status_addr = status.to_string();
    let starting = tokio::spawn(Server::start(config, STORE));

    let probe = async || {
        client::shell::http::get(&status.to_string(), "/readyz", Duration::from_secs(60)).await
    };
    testkit::eventually("the store waits", probe, Result::is_ok).await.unwrap();
    Mock::new("0.2.0", 7).start_at(&endpoint).await;

    assert_too_old(&starting.await.unwrap().unwrap_err(), "runs tinykv-0.2.0");
    assert!(files(dir.path()).is_empty());
}

#[tokio::test]
async fn scheduler_rejects_a_running_old_node_and_changes_no_file() {
    let previous = Mock::new("0.5.0", 7).start().await;
    let old = Mock::new("0.4.0", 8).start().await;
    for (level, peer, text) in [
        (7, store("0.5.0", &previous), format!("store 1 at {previous} runs tinykv-0.5.0 at")),
        (7, member(&previous), format!("the scheduler at {previous} runs tinykv-0.5.0 at")),
        (8, store("0.4.0", &old), format!("store 1 at {old} runs tinykv-0.4.0, which")),
    ] {
        let dir = old_scheduler(level, peer);
        let before = files(dir.path());
        for roles in [SCHEDULER, Roles::ALL] {
            assert_too_old(&Server::start(config(dir.path()), roles).await.unwrap_err(), &text);
            assert!(files(dir.path()) == before);
        }
    }
}

#[tokio::test]
async fn member_without_a_quorum_stops_when_an_old_member_starts() {
    let other = unused_address().unwrap().to_string();
    let data = old_scheduler(7, member(&other));
    let dir = scheduler_dir(data.path(), 0);
    let Recovered { mut storage, records, position, .. } =
        Storage::open(Arc::new(RealFs), &dir, u64::MAX).unwrap();
    let meta = SnapshotMeta { index: 1, term: 1, conf: ConfState::of_voters([1, 2]) };
    let hard_state = HardState { term: 1, vote: 0, commit: 1 };
    let raft_state = Write { hard_state, entries: Vec::new() };
    storage.put_group_snapshot(&meta, &records, position, &raft_state).unwrap();

    let server = Server::start(config(data.path()), SCHEDULER).await.unwrap();
    Mock::new("0.2.0", 7).start_at(&other).await;
    let cause = server.stopped().await;
    assert_eq!(cause.code, Code::PeerTooOld, "{}", cause.message);

    server.shutdown(Duration::ZERO).await;
    let state = scheduler_group::read_state(&RealFs, &dir, &Default::default()).unwrap();
    assert_eq!(state.level(), FeatureLevel(7));
}

#[tokio::test]
async fn scheduler_does_not_join_an_old_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path());
    config.scheduler.join = vec![Mock::new("0.5.0", 7).start().await];
    assert_too_old(&Server::start(config, SCHEDULER).await.unwrap_err(), "at feature level 7");
    assert!(files(dir.path()).is_empty());
}

#[tokio::test]
async fn scheduler_raises_the_level_for_good_unless_an_old_node_of_its_cluster_runs() {
    let stopped = unused_address().unwrap().to_string();
    let foreign = Mock { cluster_id: CLUSTER + 1, ..Mock::new("0.2.0", 7) }.start().await;
    let raised = Mock::new("0.5.0", 8).start().await;
    for peer in [store("0.1.0", &stopped), store("0.2.0", &foreign), member(&raised)] {
        let data = old_scheduler(3, peer);
        let server = Server::start(config(data.path()), SCHEDULER).await.unwrap();
        assert_eq!(level(&server).await, 8);
        server.shutdown(Duration::ZERO).await;

        let dir = scheduler_dir(data.path(), 0);
        let state = scheduler_group::read_state(&RealFs, &dir, &Default::default()).unwrap();
        assert_eq!(state.level(), FeatureLevel::OLDEST);
        assert!(!state.keeps_locks_in_memory());
    }
}

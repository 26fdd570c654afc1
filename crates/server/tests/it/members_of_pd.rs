//! Tests of a multi-member scheduler, ported from PD. The test names and expectations are PD's.
//!
//! In tinykv, one member of a two-member group is a learner. Tests that start two members in PD
//! therefore start three here.
//!
//! These PD tests are not ported:
//!
//! - `TestUnavailableTimeAfterLeaderIsReady` asserts on how long a leader change interrupts
//!   service, in wall-clock time. The chaos tool (`chaos --losses`) measures the interruption
//!   instead.
//! - `TestPrepareCheckerWithTransferLeader` checks that scheduling resumes after a leader change.
//!   It needs fake stores, which a multi-member scheduler rejects. `chaos --losses` instead drains
//!   a real store after many leader changes.
//! - `TestDelaySyncTimestamp` and `TestFallbackTSOConsistency` stall the disk and move the clock
//!   backwards inside the server. `crates/scheduler/tests/it/group.rs` does the same in
//!   virtual time.

use std::{collections::BTreeSet, time::Duration};

use client::{Client, Options, scheduler::Scheduler};
use proto::pdpb;
use server::{Config, Server, config::EngineKind};
use testkit::{WithDeadline, eventually};
use testkit::{
    http::{http, send_http},
    patient,
};
use tokio::sync::watch;
use tokio_stream::StreamExt as _;
use tonic::{Code, Request, Status};
use types::{ApiMode, TimeStamp};

use crate::{
    common::{header, pd, resign_leader, wait_for_voters},
    members::{address, name_of, start, start_three, url, wait_for_agreement},
    placement::bootstrap,
};

/// Deadline for a graceful shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Makes the leader resign, and moves the new leader to the front of `servers`.
pub(crate) async fn resign(servers: &mut [Server; 3]) {
    let old = url(&servers[0]);
    let leader = async || {
        let leader = wait_for_agreement(&servers.each_ref()).await.leader.unwrap();
        leader.client_urls[0].clone()
    };

    // The leader abandons a transfer that takes longer than an election timeout.
    let attempt = async || {
        resign_leader(&servers[0]).await;
        let moved = eventually("another member leads", &leader, |leader| *leader != old);
        tokio::time::timeout(Duration::from_secs(10), moved).await
    };
    let leader = eventually("a transfer succeeds", attempt, Result::is_ok).await.unwrap();
    let leader = servers.iter().position(|server| url(server) == leader).unwrap();
    servers.swap(0, leader);
}

/// Returns a client for fetching timestamps.
async fn client(servers: &[Server; 3]) -> Client {
    let options = Options { api_mode: Some(ApiMode::V1), ..patient::options() };
    Client::connect(servers.each_ref().map(url), options).await.unwrap()
}

/// Wraps `message` in a request that asks to be forwarded to the member at `host`.
fn for_host<T>(message: T, host: &str) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("pd-forwarded-host", host.parse().unwrap());
    request
}

/// Fetches a timestamp from `server` on a new stream. If `host` is given, asks for the stream to be
/// forwarded to that member.
async fn fetch_ts(server: &Server, host: Option<&str>) -> Result<TimeStamp, Status> {
    let request = pdpb::TsoRequest { header: header(server), count: 1, ..Default::default() };
    // Keep the request stream open, as a real client does.
    let requests = tokio_stream::once(request).chain(tokio_stream::pending());
    let requests = match host {
        Some(host) => for_host(requests, host),
        None => Request::new(requests),
    };
    let response =
        pd(server).await.tso(requests).await?.into_inner().message().with_deadline().await?;
    let timestamp =
        response.expect("TSO stream should not end without an error").timestamp.unwrap();
    let part = |number: i64| u64::try_from(number).unwrap();
    Ok(TimeStamp::compose(part(timestamp.physical), part(timestamp.logical)))
}

async fn alloc_id(server: &Server) -> Result<u64, Status> {
    let request = pdpb::AllocIdRequest { header: header(server), count: 1 };
    Ok(pd(server).await.alloc_id(request).await?.into_inner().id)
}

#[tokio::test(flavor = "multi_thread")]
async fn test_client_leader_change() {
    let servers = start_three().await;
    let urls = BTreeSet::from_iter(servers.iter().map(url));
    let client = client(&servers).await;
    let before = client.timestamp().await.unwrap();
    let [leader, second, third] = servers;
    drop(leader);
    assert!(before < client.timestamp().await.unwrap());
    let known = wait_for_agreement(&[&second, &third]).await.members;
    let known = known.into_iter().flat_map(|member| member.client_urls);
    assert_eq!(BTreeSet::from_iter(known), urls);
}

#[tokio::test(flavor = "multi_thread")]
async fn test_leader_transfer_and_move_cluster() {
    let mut servers = start_three().await;
    let client = client(&servers).await;

    let (stop, stopped) = watch::channel(false);
    let clock = client.clone();
    let fetcher = tokio::spawn(async move {
        let mut latest = TimeStamp::default();
        while !*stopped.borrow() {
            let next = clock.timestamp().await.unwrap();
            assert!(latest < next, "{latest} {next}");
            latest = next;
        }
        latest
    });

    for _ in 0..3 {
        resign(&mut servers).await;
    }

    let mut newer = Vec::new();
    for _ in 0..3 {
        let join = |config: &mut Config| config.scheduler.join = vec![url(&servers[0])];
        newer.push(start(&address(), join).await.unwrap());
    }

    let older = BTreeSet::from_iter(servers.iter().map(url));
    let is_old = |member: &client::MemberInfo| older.contains(&member.client_urls[0]);
    for member in client.members().await.unwrap().iter().filter(|member| is_old(member)) {
        // The leader rejects a removal while the remaining members are slow to respond.
        let remove = async || client.remove_member(member.id).await;
        eventually("the member is removed", remove, Result::is_ok).await.unwrap();
    }
    for server in servers {
        assert_eq!(server.stopped().await.code, types::Code::MemberGone);
    }
    assert_eq!(wait_for_agreement(&Vec::from_iter(&newer)).await.members.len(), 3);

    stop.send_replace(true);
    assert!(fetcher.await.unwrap() < client.timestamp().await.unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn test_tso_follower_proxy() {
    let servers = &start_three().await;
    let leader = &url(&servers[0]);
    let workers = (0..8).map(|worker| async move {
        let mut latest = TimeStamp::default();
        let mut rounds = 0;
        for _ in 0..20 {
            // On a slow machine, leadership may have moved to another member.
            let Ok(proxied) = fetch_ts(&servers[1 + worker % 2], Some(leader)).await else {
                continue;
            };
            let Ok(direct) = fetch_ts(&servers[0], None).await else { continue };
            assert!(latest < proxied && proxied < direct, "{latest} {proxied} {direct}");
            latest = direct;
            rounds += 1;
        }
        rounds
    });

    let rounds = futures_util::future::join_all(workers).await;
    assert!(rounds.iter().all(|rounds| *rounds > 0), "{rounds:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn test_get_tso_by_follower_forwarding1() {
    let servers = start_three().await;
    let direct = fetch_ts(&servers[0], None).await.unwrap();
    let forwarded = fetch_ts(&servers[1], Some(&url(&servers[0]))).await.unwrap();
    assert!(direct < forwarded);
    assert!(forwarded < fetch_ts(&servers[0], None).await.unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn test_get_tso_by_follower_forwarding2() {
    let mut servers = start_three().await;
    let old = url(&servers[0]);
    let before = fetch_ts(&servers[1], Some(&old)).await.unwrap();
    resign(&mut servers).await;
    let rejected = fetch_ts(&servers[1], Some(&old)).await.unwrap_err();
    assert!(rejected.message().contains("not leader"), "{rejected}");
    assert!(before < fetch_ts(&servers[1], Some(&url(&servers[0]))).await.unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn test_get_region_by_follower_forwarding() {
    let servers = start_three().await;
    drop(bootstrap(&servers[0]).await);
    let header = header(&servers[1]);
    let get = pdpb::GetRegionRequest { header, region_key: "a".into(), need_buckets: false };
    let request = for_host(get, &url(&servers[0]));
    let found = pd(&servers[1]).await.get_region(request).await.unwrap().into_inner();
    assert!(found.region.is_some(), "{found:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn test_get_region_from_follower() {
    let servers = start_three().await;
    drop(bootstrap(&servers[0]).await);
    let mut pd = pd(&servers[1]).await;
    let get = || {
        let header = header(&servers[1]);
        let get = pdpb::GetRegionRequest { header, region_key: "a".into(), need_buckets: false };
        Request::new(get)
    };
    assert_eq!(pd.get_region(get()).await.unwrap_err().message(), "not leader");

    let lookup = async || {
        let mut request = get();
        request.metadata_mut().insert("pd-allow-follower-handle", "".parse().unwrap());
        let response = pd.get_region(request).await.unwrap().into_inner();
        let Some(error) = &response.header.as_ref().unwrap().error else { return Some(response) };
        // The follower may not have applied the log entry for the region yet. It then tells the
        // client to ask the leader.
        assert_eq!(error.r#type(), pdpb::ErrorType::RegionNotFound);
        None
    };
    let found = eventually("the follower knows the region", lookup, Option::is_some).await.unwrap();
    assert!(found.region.is_some() && found.leader.is_some(), "{found:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn test_retry_on_leader_change() {
    let mut servers = start_three().await;
    let (stop, stopped) = watch::channel(false);
    let follower = servers[1].ready().scheduler;
    let poller = tokio::spawn(async move {
        let mut requests = 0;
        while !*stopped.borrow() {
            let (status, body) = http(follower, "GET", "/pd/api/v1/health", "").await;
            assert_eq!(status, 200, "{body}");
            let health: serde_json::Value = serde_json::from_str(&body).unwrap();
            assert_eq!(health.as_array().unwrap().len(), 3);
            requests += 1;
        }
        requests
    });

    for _ in 0..3 {
        resign(&mut servers).await;
    }
    stop.send_replace(true);
    assert_ne!(poller.await.unwrap(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn test_request_follower() {
    let servers = start_three().await;
    let rejected = fetch_ts(&servers[1], None).await.unwrap_err();
    assert_eq!((rejected.code(), rejected.message()), (Code::Unavailable, "not leader"));
}

#[tokio::test(flavor = "multi_thread")]
async fn test_reject_unknown_forwarded_host() {
    let servers = start_three().await;
    let non_member = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let host = format!("http://{}", non_member.local_addr().unwrap());
    let all = pdpb::GetAllStoresRequest { header: header(&servers[0]), ..Default::default() };
    for server in &servers {
        let rejected = pd(server).await.get_all_stores(for_host(all.clone(), &host)).await;
        assert_eq!(rejected.unwrap_err().code(), Code::InvalidArgument);
        assert_eq!(fetch_ts(server, Some(&host)).await.unwrap_err().code(), Code::InvalidArgument);
    }
    let dialled = tokio::time::timeout(Duration::ZERO, non_member.accept()).await;
    assert!(dialled.is_err(), "server should not connect to an address that is not a member's");
}

#[tokio::test(flavor = "multi_thread")]
async fn test_monotonic_id() {
    let mut servers = start_three().await;
    let mut latest = 0;
    for _ in 0..3 {
        for _ in 0..10 {
            let next = alloc_id(&servers[0]).await.unwrap();
            assert!(latest < next, "{latest} {next}");
            latest = next;
        }
        resign(&mut servers).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn test_get_gc_state_rejects_old_leader_after_transfer() {
    let mut servers = start_three().await;
    drop(bootstrap(&servers[0]).await);
    let old = pd(&servers[0]).await;
    let request = pdpb::GetGcStateRequest { header: header(&servers[0]), ..Default::default() };
    let get_state = async |request| old.clone().get_gc_state(request).await;
    assert!(get_state(request.clone()).await.is_ok());
    resign(&mut servers).await;
    assert_eq!(get_state(request).await.unwrap_err().message(), "not leader");
}

#[tokio::test(flavor = "multi_thread")]
async fn test_deleted_pd_joins_previous_cluster() {
    let [first, second, third] = start_three().await;
    let path = format!("/pd/api/v1/members/name/{}", name_of(&first, &third).await);
    assert_eq!(http(first.ready().scheduler, "DELETE", &path, "").await.0, 200);
    drop(third);

    let dir = tempfile::tempdir().unwrap();
    let fourth_address = address();
    let start_fourth = || {
        start(&fourth_address, |config: &mut Config| {
            config.scheduler.join = vec![url(&first)];
            config.node.data_dir = dir.path().to_owned();
            config.storage.engine = EngineKind::Lsm;
        })
    };
    let fourth = start_fourth().await.unwrap();
    let client = Scheduler::new([url(&first)], Duration::from_secs(60)).unwrap();
    wait_for_voters(&client).await;

    let name = name_of(&first, &fourth).await;
    let path = format!("/pd/api/v1/members/name/{name}");
    assert_eq!(http(first.ready().scheduler, "DELETE", &path, "").await.0, 200);
    assert_eq!(fourth.stopped().await.code, types::Code::MemberGone);
    fourth.shutdown(SHUTDOWN_TIMEOUT).await;

    let code = match start_fourth().await {
        Ok(server) => server.stopped().await.code,
        Err(error) => error.code(),
    };
    assert_eq!(code, types::Code::MemberGone);
    assert_eq!(wait_for_agreement(&[&first, &second]).await.members.len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn test_failed_pd_joins_previous_cluster() {
    let [first, second, third] = start_three().await;
    let third_address = url(&third).replace("http://", "");
    third.shutdown(SHUTDOWN_TIMEOUT).await;
    // The member restarts without its data. PD rejects it until the old member has been removed
    // explicitly, but tinykv lets it rejoin.
    let join = |config: &mut Config| config.scheduler.join = vec![url(&first)];
    let third = start(&third_address, join).await.unwrap();
    assert_eq!(wait_for_agreement(&[&first, &second, &third]).await.members.len(), 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn test_member_delete() {
    let [first, second, third] = start_three().await;
    let second_path = format!("name/{}", name_of(&first, &second).await);
    let delete = async |member: &str| {
        let path = format!("/pd/api/v1/members/{member}");
        http(first.ready().scheduler, "DELETE", &path, "").await.0
    };
    assert_eq!(delete("name/foobar").await, 404);
    assert_eq!(delete(&second_path).await, 200);
    assert_eq!(second.stopped().await.code, types::Code::MemberGone);
    let known = wait_for_agreement(&[&first, &third]).await.members;
    assert_eq!(known.len(), 2);
    assert_eq!(delete(&second_path).await, 404);

    let third_url = url(&third);
    let third_member = known.iter().find(|member| member.client_urls[0] == third_url).unwrap();
    let delete_third = async || delete(&format!("id/{}", third_member.member_id)).await;
    eventually("the member is removed", delete_third, |status| *status == 200).await;
    assert_eq!(third.stopped().await.code, types::Code::MemberGone);
    assert_eq!(wait_for_agreement(&[&first]).await.members.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn test_redirect() {
    let servers = start_three().await;
    drop(bootstrap(&servers[0]).await);
    let path = "/pd/api/v1/config/replicate";
    let expected = http(servers[0].ready().scheduler, "GET", path, "").await;
    assert_eq!(expected.0, 200);
    for server in &servers {
        assert_eq!(http(server.ready().scheduler, "GET", path, "").await, expected);
    }

    let resigning = "/pd/api/v1/leader/resign";
    assert_eq!(http(servers[0].ready().scheduler, "POST", resigning, "").await.0, 200);
    for server in &servers {
        // Requests fail until a new leader is elected.
        let get = async || http(server.ready().scheduler, "GET", path, "").await;
        let response = eventually("a new leader responds", get, |(status, _)| *status == 200).await;
        assert_eq!(response, expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn test_not_leader() {
    let servers = start_three().await;
    drop(bootstrap(&servers[0]).await);
    let rejected = alloc_id(&servers[1]).await.unwrap_err();
    assert_eq!((rejected.code(), rejected.message()), (Code::Unavailable, "not leader"));

    // PD's test requests the member list, but every tinykv member serves the member list locally.
    // Request a path that followers forward instead.
    let get = async |headers: &str| {
        let address = servers[1].ready().scheduler.unwrap();
        let headers = format!("Host: test\r\n{headers}");
        let response = send_http(address, "GET", "/pd/api/v1/config/replicate", &headers, b"");
        let mut response = response.await.unwrap();
        (response.status, response.headers.remove("tinykv-not-applied"))
    };
    assert_eq!(get("").await, (200, None));
    assert_eq!(get("PD-Redirector: pd\r\n").await, (500, Some("true".to_owned())));
}

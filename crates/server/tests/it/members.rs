//! Tests of a scheduler with several members: forming the group, and how each member handles
//! requests. Member failures are tested in `members_of_pd.rs`.

use std::{collections::BTreeSet, path::Path, time::Duration};

use client::scheduler::Scheduler;
use proto::{internal::SyncSettingsRequest, pdpb};
use server::{Config, Roles, Server, StartError, config::EngineKind};
use testkit::eventually;
use testkit::{address::unused_address, http::http};
use tonic::Code;

use crate::{
    common::{header, pd, wait_for_voters},
    placement::bootstrap,
};

const SCHEDULER: Roles = Roles { scheduler: true, store: false };

fn config(addr: &str) -> Config {
    let mut config = Config::default();
    config.scheduler.addr = addr.to_owned();
    config.storage.engine = EngineKind::Memory;
    config
}

pub(crate) async fn start(
    addr: &str,
    change: impl FnOnce(&mut Config),
) -> Result<Server, StartError> {
    let mut config = config(addr);
    change(&mut config);
    Server::start(config, SCHEDULER).await
}

/// Returns the member list as reported by `server`.
pub(crate) async fn members(server: &Server) -> pdpb::GetMembersResponse {
    pd(server).await.get_members(pdpb::GetMembersRequest::default()).await.unwrap().into_inner()
}

/// Waits until all `servers` report the same member list and agree that one of them is the leader.
pub(crate) async fn wait_for_agreement(servers: &[&Server]) -> pdpb::GetMembersResponse {
    let list =
        async || futures_util::future::join_all(servers.iter().map(|server| members(server))).await;
    let agree = |responses: &Vec<pdpb::GetMembersResponse>| {
        let first = &responses[0];
        let urls: BTreeSet<_> =
            first.members.iter().flat_map(|member| &member.client_urls).collect();
        let leader = first.leader.as_ref().map(|leader| &leader.client_urls[0]);

        responses.iter().all(|response| response == first)
            && servers.iter().any(|server| leader == Some(&url(server)))
            && urls.len() >= servers.len()
    };

    eventually("the members agree on a leader", list, agree).await.remove(0)
}

/// Returns the member name of the server `named`, as reported by the server `observer`.
pub(crate) async fn name_of(observer: &Server, named: &Server) -> String {
    let members = members(observer).await.members.into_iter();
    let mut members = members.filter(|member| member.client_urls[0] == url(named));
    members.next().unwrap().name
}

pub(crate) fn url(server: &Server) -> String {
    format!("http://{}", server.ready().scheduler.unwrap())
}

/// Returns an address that no other test takes, even after its server has stopped.
pub(crate) fn address() -> String {
    unused_address().unwrap().to_string()
}

/// Starts three members, and returns them with the leader first.
pub(crate) async fn start_three() -> [Server; 3] {
    let first = start(&address(), |_| {}).await.unwrap();
    let join = |config: &mut Config| config.scheduler.join = vec![url(&first)];
    let second = start(&address(), join).await.unwrap();
    let third = start(&address(), join).await.unwrap();
    let known = wait_for_agreement(&[&first, &second, &third]).await;
    assert_eq!(known.members.len(), 3);
    // Wait until all members are voters, because a learner cannot replace the leader.
    let client = Scheduler::new([url(&first)], Duration::from_secs(60)).unwrap();
    wait_for_voters(&client).await;
    let mut members = [first, second, third];
    // On a slow machine, leadership may have moved to another member.
    let leader = wait_for_agreement(&members.each_ref()).await.leader.unwrap().client_urls;
    let leader = members.iter().position(|member| url(member) == leader[0]).unwrap();
    members.swap(0, leader);
    members
}

#[tokio::test(flavor = "multi_thread")]
async fn members_outvote_and_name_a_wrong_clock() {
    let first = start(&address(), |_| {}).await.unwrap();
    let join = |config: &mut Config| config.scheduler.join = vec![url(&first)];
    let second = start(&address(), join).await.unwrap();
    let servers = [first, second];
    drop(bootstrap(&servers[0]).await);
    let client = Scheduler::new([url(&servers[0])], Duration::from_secs(60)).unwrap();

    let clocks = async || {
        let poll =
            SyncSettingsRequest { store_id: 1, clock_ms: Some(u64::MAX), ..Default::default() };
        client.sync_settings(poll).await.unwrap();
        let (_, body) = http(servers[0].ready().scheduler, "GET", "/pd/api/v1/faults", "").await;
        serde_json::from_str::<serde_json::Value>(&body).unwrap()["clocks"].take()
    };
    let has_no_offset = |clocks: &serde_json::Value| clocks["timestamp_offset_ms"] == 0;
    let clocks = eventually("a majority agrees on the time", clocks, has_no_offset).await;
    assert!(clocks["node_offsets_ms"]["127.0.0.1:20001"].as_i64().unwrap() > 1_000_000);
}

#[tokio::test(flavor = "multi_thread")]
async fn all_members_report_leader_and_followers_reject_requests() {
    let [first, second, third] = start_three().await;
    let known = members(&first).await;
    let ids: BTreeSet<u64> = known.members.iter().map(|member| member.member_id).collect();
    let names: BTreeSet<&String> = known.members.iter().map(|member| &member.name).collect();
    assert_eq!((ids.len(), names.len()), (3, 3), "{known:?}");
    for follower in [&second, &third] {
        assert_eq!(members(follower).await, known);
        let request = pdpb::AllocIdRequest { header: header(follower), count: 1 };
        let rejected = pd(follower).await.alloc_id(request).await.unwrap_err();
        assert_eq!((rejected.code(), rejected.message()), (Code::Unavailable, "not leader"));
        let (status, body) =
            http(follower.ready().scheduler, "GET", "/pd/api/v1/members", "").await;
        assert_eq!(status, 200);
        let body: serde_json::Value = serde_json::from_str(&body).unwrap();
        assert_eq!(body["leader"]["client_urls"][0], url(&first));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn followers_forward_requests_to_leader() {
    let [first, second, third] = start_three().await;
    drop(bootstrap(&first).await);
    let alloc = |host: String| {
        let body = pdpb::AllocIdRequest { header: header(&second), count: 1 };
        let mut request = tonic::Request::new(body);
        request.metadata_mut().insert("pd-forwarded-host", host.parse().unwrap());
        request
    };
    let mut pd = pd(&second).await;
    assert_ne!(pd.alloc_id(alloc(url(&first))).await.unwrap().into_inner().id, 0);
    let rejected = pd.alloc_id(alloc(url(&third))).await.unwrap_err();
    assert_eq!(rejected.code(), Code::InvalidArgument);
    assert!(rejected.message().contains("not leader"), "{rejected}");

    let change = r#"{"max-replicas": 5}"#;
    let path = "/pd/api/v1/config/replicate";
    assert_eq!(http(second.ready().scheduler, "POST", path, change).await.0, 200);
    let (status, body) = http(third.ready().scheduler, "GET", path, "").await;
    assert_eq!(status, 200);
    let settings: serde_json::Value = serde_json::from_str(&body).unwrap();
    assert_eq!(settings["max-replicas"], 5);
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_learner_is_notified() {
    let [first, second, third] = start_three().await;
    let join = |config: &mut Config| config.scheduler.join = vec![url(&first)];
    let fourth = start(&address(), join).await.unwrap();
    wait_for_agreement(&[&first, &second, &third, &fourth]).await;
    let path = format!("/pd/api/v1/members/name/{}", name_of(&second, &fourth).await);
    assert_eq!(http(second.ready().scheduler, "DELETE", &path, "").await.0, 200);
    assert_eq!(fourth.stopped().await.code, types::Code::MemberGone);
    assert_eq!(wait_for_agreement(&[&first, &second, &third]).await.members.len(), 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn initial_members_form_one_cluster_and_survive_restart() {
    let dir = tempfile::tempdir().unwrap();
    let addresses: Vec<String> = (1..=3).map(|_| address()).collect();
    let start_member = |addr: &String, data: &Path| {
        let addr = addr.clone();
        let data = data.to_owned();
        let all = addresses.clone();
        async move {
            let change = |config: &mut Config| {
                config.node.data_dir = data;
                config.scheduler.initial_cluster = all;
                config.storage.engine = EngineKind::Lsm;
            };
            start(&addr, change).await.unwrap()
        }
    };

    let mut cluster = None;
    for _ in 0..2 {
        let data_dirs: Vec<_> = (1..=3).map(|nth| dir.path().join(format!("{nth}"))).collect();
        let (first, second, third) = tokio::join!(
            start_member(&addresses[0], &data_dirs[0]),
            start_member(&addresses[1], &data_dirs[1]),
            start_member(&addresses[2], &data_dirs[2]),
        );

        wait_for_agreement(&[&first, &second, &third]).await;
        let ids = [&first, &second, &third].map(|server| server.ready().cluster_id);
        assert_eq!(ids, [*cluster.get_or_insert(ids[0]); 3]);

        for server in [first, second, third] {
            server.shutdown(Duration::from_secs(5)).await;
        }
    }
}

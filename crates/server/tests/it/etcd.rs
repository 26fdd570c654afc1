//! Tests of the etcd API on a scheduler group. `tests/clients/etcd` tests the calls themselves with
//! etcd's own client.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use proto::{
    etcdserverpb::{
        AlarmRequest, LeaseKeepAliveRequest, PutRequest, RangeRequest, StatusRequest,
        StatusResponse, WatchCreateRequest, WatchRequest, WatchResponse,
        alarm_request::AlarmAction, kv_client::KvClient, lease_client::LeaseClient,
        maintenance_client::MaintenanceClient, watch_client::WatchClient,
        watch_request::RequestUnion,
    },
    pdpb,
};
use server::Server;
use testkit::{WithDeadline, eventually};
use tonic::{Code, Status, Streaming, transport::Channel};
use types::ApiMode;

use crate::{
    common::{cluster, cluster_with, dial, header, pd},
    members::{members, start_three, url},
    placement::bootstrap,
};

pub(crate) const SAFE_POINT: &str = "/tidb/store/gcworker/saved_safe_point";

/// A shutdown that waits for open streams would take this long, and exceed the test's limit.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3600);
const LIMIT: Duration = Duration::from_secs(120);

async fn channel(server: &Server) -> Channel {
    dial(server.ready().scheduler).await
}

pub(crate) async fn put(channel: &Channel, key: &str, value: &str) -> Result<i64, Status> {
    let key = key.to_owned().into();
    let value = value.to_owned().into();
    let request = PutRequest { key, value, ..Default::default() };
    Ok(KvClient::new(channel.clone()).put(request).await?.into_inner().header.unwrap().revision)
}

pub(crate) async fn get(channel: &Channel, key: &str, end: &str) -> Result<Vec<String>, Status> {
    let key = key.to_owned().into();
    let range_end = end.to_owned().into();
    let request = RangeRequest { key, range_end, ..Default::default() };
    let kvs = KvClient::new(channel.clone()).range(request).await?.into_inner().kvs;
    Ok(kvs.iter().map(|kv| kv.value.escape_ascii().to_string()).collect())
}

/// Returns a member's status, and asserts that the member has no alarms.
pub(crate) async fn status(channel: &Channel) -> StatusResponse {
    let mut client = MaintenanceClient::new(channel.clone());
    assert_eq!(client.alarm(AlarmRequest::default()).await.unwrap().into_inner().alarms, []);
    client.status(StatusRequest {}).await.unwrap().into_inner()
}

/// Opens a stream with one watcher and closes the client's side. Returns the first response too.
pub(crate) async fn watch(
    channel: &Channel,
    request: WatchCreateRequest,
) -> (WatchResponse, Streaming<WatchResponse>) {
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) };
    let opened = WatchClient::new(channel.clone()).watch(stream::iter([request])).await;
    let mut responses = opened.unwrap().into_inner();
    (responses.message().with_deadline().await.unwrap().unwrap(), responses)
}

pub(crate) fn one_key(key: &'static str) -> WatchCreateRequest {
    WatchCreateRequest { key: key.into(), ..Default::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn safe_point_key_works_on_followers() {
    let [leader, second, third] = start_three().await;
    bootstrap(&leader).await;
    let follower = channel(&third).await;

    put(&follower, SAFE_POINT, "200").await.unwrap();
    let update = pdpb::UpdateGcSafePointRequest { header: header(&leader), safe_point: 100 };
    pd(&leader).await.update_gc_safe_point(update).await.unwrap();
    assert_eq!(get(&follower, "/", "0").await.unwrap(), ["200"]);
    let safe_point = async || get(&follower, SAFE_POINT, "").await.unwrap();
    eventually("the follower serves the saved value", &safe_point, |values| *values == ["200"])
        .await;

    // Without a leader, a member serves its copy of the GC safe point.
    second.shutdown(SHUTDOWN_TIMEOUT).await;
    put(&follower, SAFE_POINT, "201").await.unwrap();
    leader.shutdown(SHUTDOWN_TIMEOUT).await;
    eventually("the follower serves its copy", &safe_point, |values| *values == ["100"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_end_with_a_retryable_error_when_the_leader_leaves() {
    let servers = start_three().await;
    let mut endings = Vec::new();
    for server in &servers {
        let channel = channel(server).await;
        let (created, mut events) = watch(&channel, one_key("key")).await;
        assert!(created.created && !created.canceled);

        let renewals = stream::iter([LeaseKeepAliveRequest { id: 7 }]).chain(stream::pending());
        let renewed = LeaseClient::new(channel).lease_keep_alive(renewals).await;
        let mut renewed = renewed.unwrap().into_inner();
        assert_eq!(renewed.message().with_deadline().await.unwrap().unwrap().ttl, 0);
        endings.push(async move {
            [
                events.message().with_deadline().await.unwrap_err(),
                renewed.message().with_deadline().await.unwrap_err(),
            ]
        });
    }

    let [leader, _second, _third] = servers;
    tokio::time::timeout(LIMIT, leader.shutdown(SHUTDOWN_TIMEOUT)).await.unwrap();
    for ending in endings {
        for status in ending.await {
            // etcd's client gives up its watchers after "no leader".
            assert_eq!(status.code(), Code::Unavailable, "{status}");
            assert_ne!(status.message(), "etcdserver: no leader");
        }
    }
}

#[tokio::test]
async fn watchers_outlive_the_requests_but_not_the_server() {
    let server = cluster(ApiMode::V2).await;
    let channel = channel(&server).await;
    let (rejected, _) =
        watch(&channel, WatchCreateRequest { filters: vec![9], ..one_key("k") }).await;
    assert_eq!((rejected.canceled, rejected.watch_id), (true, -1));
    assert_eq!(rejected.cancel_reason, "watch filter 9 is not supported");

    let (_, mut events) = watch(&channel, one_key("key")).await;
    assert_eq!(put(&channel, "key", "1").await.unwrap(), 2);
    let event = events.message().with_deadline().await.unwrap().unwrap().events.remove(0);
    assert_eq!(event.kv.unwrap().mod_revision, 2);
    tokio::time::timeout(LIMIT, server.shutdown(SHUTDOWN_TIMEOUT)).await.unwrap();
    assert_eq!(
        events.message().with_deadline().await.unwrap_err().message(),
        "etcdserver: server stopped"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn each_member_reports_its_own_status_even_without_a_leader() {
    let servers = start_three().await;
    for server in &servers {
        let channel = channel(server).await;
        // An election may happen between the two calls.
        let probe = async || (status(&channel).await, members(server).await);
        let (status, pdpb::GetMembersResponse { members, .. }) =
            eventually("both APIs name the same leader", probe, |(status, known)| {
                let leader = known.leader.as_ref().map(|leader| leader.member_id);
                leader == Some(status.leader) && !status.is_learner
            })
            .await;

        let member = members.iter().find(|member| member.client_urls == [url(server)]).unwrap();
        assert_eq!(status.header.unwrap().member_id, member.member_id);
        assert!(status.errors.is_empty() && status.raft_term > 0, "{status:?}");
        assert!((1..=status.raft_index).contains(&status.raft_applied_index), "{status:?}");
    }

    let [leader, second, third] = servers;
    second.shutdown(SHUTDOWN_TIMEOUT).await;
    leader.shutdown(SHUTDOWN_TIMEOUT).await;

    let survivor = channel(&third).await;
    eventually("no member leads", async || status(&survivor).await.leader, |id| *id == 0).await;
    assert_eq!(status(&survivor).await.errors, ["etcdserver: no leader"]);
}

#[tokio::test]
async fn status_follows_writes_and_alarms_cannot_be_raised() {
    let server = cluster(ApiMode::V1).await;
    let channel = channel(&server).await;
    let before = status(&channel).await;
    assert!(before.db_size > 0, "etcdctl divides by the size");
    assert_eq!(before.leader, before.header.unwrap().member_id);
    assert!(!before.is_learner);

    let revision = put(&channel, "key", "value").await.unwrap();
    let after = status(&channel).await;
    assert_eq!(after.header.unwrap().revision, revision);
    assert_eq!(after.db_size_in_use, before.db_size_in_use + 8 + 128);
    assert!(after.raft_index > before.raft_index);

    for (action, code) in
        [(AlarmAction::Activate.into(), Code::Unimplemented), (9, Code::InvalidArgument)]
    {
        let request = AlarmRequest { action, ..Default::default() };
        let rejected = MaintenanceClient::new(channel.clone()).alarm(request).await.unwrap_err();
        assert_eq!(rejected.code(), code);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_watchers_and_a_small_quota_block_no_client() {
    let server = cluster_with(ApiMode::V1, |config| {
        config.node.schedulers = 2;
        config.server.end_point_memory_quota = types::parse::ByteSize::mib(1);
    })
    .await;
    let writer = channel(&server).await;
    let values = [10, 0, 1 << 20, 30_000, 10, 1 << 20, 1 << 20].map(|len| "v".repeat(len));
    for value in &values {
        put(&writer, "key", value).await.unwrap();
    }

    // One member is the leader, and the other one relays.
    for &address in &server.ready().schedulers {
        let request = WatchCreateRequest { start_revision: 1, prev_kv: true, ..one_key("key") };
        let mut streams = Vec::new();
        for _ in 0..3 {
            streams.push(watch(&dial(Some(address)).await, request.clone()).await.1);
        }

        let reader = dial(Some(address)).await;
        let reads = futures_util::future::try_join_all((0..4).map(|_| get(&reader, "key", "")));
        assert!(reads.with_deadline().await.unwrap().iter().all(|found| found[0] == values[6]));

        while let Some(mut stream) = streams.pop() {
            let mut received = Vec::new();
            while received.len() < values.len() {
                let events = stream.message().with_deadline().await.unwrap().unwrap().events;
                received.extend(events.into_iter().map(|event| event.kv.unwrap().value));
            }
            assert!(received == values);
        }
    }
}

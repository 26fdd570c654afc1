//! Tests of resource groups, with the calls that PD's client makes.

use std::time::Duration;

use client::scheduler::Scheduler;
use futures_util::{StreamExt, stream};
use prost::Message;
use proto::{
    etcdserverpb::{
        CompactionRequest, PutRequest, RequestOp, TxnRequest, kv_client::KvClient, request_op,
    },
    meta_storagepb::{
        GetRequest, WatchRequest, WatchResponse, event::EventType,
        meta_storage_client::MetaStorageClient,
    },
    resource_manager::{
        self as rm, resource_manager_client::ResourceManagerClient, token_bucket_request,
    },
};
use server::{Config, Roles, Server, config::EngineKind};
use testkit::WithDeadline;
use tonic::{Code, Status, Streaming, transport::Channel};
use types::ApiMode;

use crate::{
    common::{cluster, dial, wait_for_voters},
    etcd,
    members::url,
    members_of_pd::resign,
};

pub(crate) const PREFIX: &str = "resource_group/settings";
const UNLIMITED: u64 = (1 << 31) - 1;

/// A client of the groups in one keyspace.
pub(crate) struct Groups {
    channel: Channel,
    keyspace_id: Option<rm::KeyspaceIdValue>,
}

pub(crate) fn group(name: &str, fill_rate: u64, burst_limit: i64) -> rm::ResourceGroup {
    let settings = Some(rm::TokenLimitSettings { fill_rate, burst_limit, max_tokens: 0.0 });
    let r_u = Some(rm::TokenBucket { settings, tokens: 0.0 });
    rm::ResourceGroup {
        name: name.to_owned(),
        mode: rm::GroupMode::RuMode.into(),
        r_u_settings: Some(rm::GroupRequestUnitSettings { r_u }),
        priority: 8,
        keyspace_id: Some(rm::KeyspaceIdValue { value: u32::MAX }),
        ..Default::default()
    }
}

fn describe(group: &rm::ResourceGroup) -> String {
    let settings = group.r_u_settings.unwrap().r_u.unwrap().settings.unwrap();
    match settings.fill_rate {
        UNLIMITED => group.name.clone(),
        rate => format!("{}={rate}", group.name),
    }
}

impl Groups {
    pub(crate) fn new(channel: &Channel) -> Groups {
        Groups { channel: channel.clone(), keyspace_id: None }
    }

    async fn of(server: &Server) -> Groups {
        Groups::new(&dial(server.ready().scheduler).await)
    }

    fn in_keyspace(&self, value: u32) -> Groups {
        Groups { keyspace_id: Some(rm::KeyspaceIdValue { value }), ..Groups::new(&self.channel) }
    }

    fn manager(&self) -> ResourceManagerClient<Channel> {
        ResourceManagerClient::new(self.channel.clone())
    }

    pub(crate) async fn add(&self, group: rm::ResourceGroup) -> Result<(), Status> {
        let group = Some(rm::ResourceGroup { keyspace_id: self.keyspace_id, ..group });
        self.manager().add_resource_group(rm::PutResourceGroupRequest { group }).await.map(drop)
    }

    pub(crate) async fn delete(&self, name: &str) -> Result<(), Status> {
        let resource_group_name = name.to_owned();
        let keyspace_id = self.keyspace_id;
        let request = rm::DeleteResourceGroupRequest { resource_group_name, keyspace_id };
        self.manager().delete_resource_group(request).await.map(drop)
    }

    async fn get(&self, name: &str) -> Result<rm::ResourceGroup, Status> {
        let resource_group_name = name.to_owned();
        let keyspace_id = self.keyspace_id;
        let request =
            rm::GetResourceGroupRequest { resource_group_name, keyspace_id, with_ru_stats: false };
        Ok(self.manager().get_resource_group(request).await?.into_inner().group.unwrap())
    }

    pub(crate) async fn list(&self) -> Result<Vec<String>, Status> {
        let request =
            rm::ListResourceGroupsRequest { keyspace_id: self.keyspace_id, with_ru_stats: true };
        let groups = self.manager().list_resource_groups(request).await?.into_inner().groups;
        Ok(groups.iter().map(describe).collect())
    }

    /// Returns the rate and the burst limit that a client gets, if the group exists.
    async fn acquire(&self, name: &str, id: u64, value: f64) -> Result<Option<(f64, i64)>, Status> {
        let request_r_u = vec![rm::RequestUnitItem { r#type: 0, value }];
        let items = token_bucket_request::RequestRu { request_r_u };
        let requests = vec![rm::TokenBucketRequest {
            resource_group_name: name.to_owned(),
            request: Some(token_bucket_request::Request::RuItems(items)),
            keyspace_id: self.keyspace_id,
            ..Default::default()
        }];
        let message =
            rm::TokenBucketsRequest { requests, client_unique_id: id, ..Default::default() };

        let responses = self.manager().acquire_token_buckets(stream::iter([message])).await;
        let response = responses?.into_inner().message().with_deadline().await?.unwrap();
        Ok(response.responses.first().map(|response| {
            let granted = response.granted_r_u_tokens[0];
            let bucket = granted.granted_tokens.unwrap();
            let trickle = match granted.trickle_time_ms {
                0 => 0.0,
                ms => bucket.tokens * 1000.0 / ms as f64,
            };
            let settings = bucket.settings.unwrap();
            (settings.fill_rate as f64 + trickle, settings.burst_limit)
        }))
    }

    /// Returns the revision, and the groups that `MetaStorage` has under `prefix`.
    pub(crate) async fn load(&self, prefix: &'static str) -> Result<(i64, Vec<String>), Status> {
        let range_end = types::key::prefix_end(prefix.as_bytes()).into();
        let request = GetRequest { key: prefix.into(), range_end, ..Default::default() };
        let response =
            MetaStorageClient::new(self.channel.clone()).get(request).await?.into_inner();
        let groups =
            response.kvs.into_iter().map(|kv| rm::ResourceGroup::decode(kv.value).unwrap());
        Ok((response.header.unwrap().revision, groups.map(|group| describe(&group)).collect()))
    }

    pub(crate) async fn watch(
        &self,
        start_revision: i64,
    ) -> Result<Streaming<WatchResponse>, Status> {
        let key = PREFIX.into();
        let range_end = types::key::prefix_end(PREFIX.as_bytes()).into();
        let request = WatchRequest { key, range_end, start_revision, prev_kv: true, header: None };
        Ok(MetaStorageClient::new(self.channel.clone()).watch(request).await?.into_inner())
    }
}

/// Waits for as many events as `expected` has, and compares them.
async fn expect_events(watch: &mut Streaming<WatchResponse>, expected: &[&str]) {
    let mut seen = Vec::new();
    while seen.len() < expected.len() {
        for event in watch.message().with_deadline().await.unwrap().unwrap().events {
            let (verb, kv) = match event.r#type() {
                EventType::Put => ("put", event.kv),
                EventType::Delete => ("delete", event.prev_kv),
            };
            let group = rm::ResourceGroup::decode(kv.unwrap().value).unwrap();
            seen.push(format!("{verb} {}", describe(&group)));
        }
    }
    assert_eq!(seen, expected);
}

async fn start_scheduler(join: Option<&Server>) -> Server {
    let mut config = Config::default();
    config.scheduler.addr = "127.0.0.1:0".to_owned();
    config.storage.engine = EngineKind::Memory;
    config.scheduler.join.extend(join.map(|first| first.ready().scheduler.unwrap().to_string()));
    Server::start(config, Roles { scheduler: true, store: false }).await.unwrap()
}

#[tokio::test]
async fn groups_are_stored_per_keyspace_and_watched() {
    let server = cluster(ApiMode::V2).await;
    let groups = Groups::of(&server).await;
    assert_eq!(groups.get("default").await.unwrap(), group("default", UNLIMITED, -1));
    assert!(groups.get("a").await.unwrap_err().message().contains("does not exist"));
    let mut watch = groups.watch(groups.load(PREFIX).await.unwrap().0).await.unwrap();

    let [one, ten] = [1, 10].map(|id| groups.in_keyspace(id));
    one.add(group("a", 1, 1)).await.unwrap();
    ten.add(group("a", 10, 10)).await.unwrap();
    groups.add(group("a", 100, 100)).await.unwrap();
    groups.add(group("z/é", 5, 5)).await.unwrap();
    assert_eq!(groups.list().await.unwrap(), ["a=100", "default", "z/é=5"]);
    assert_eq!(one.list().await.unwrap(), ["a=1", "default"]);
    assert_eq!(one.load("resource_group/keyspace/settings/1").await.unwrap().1, ["a=1"]);
    assert_eq!(ten.acquire("a", 1, 1e6).await.unwrap(), Some((10.0, 10)));

    let rule =
        Some(rm::RunawayRule { exec_elapsed_time_ms: 1, processed_keys: 2, request_unit: 3 });
    let changed = rm::ResourceGroup {
        runaway_settings: Some(rm::RunawaySettings { rule, action: 3, ..Default::default() }),
        background_settings: Some(rm::BackgroundSettings {
            job_types: vec!["ddl".to_owned()],
            utilization_limit: 30,
        }),
        ..group("default", 7, 7)
    };
    let request = rm::PutResourceGroupRequest { group: Some(changed.clone()) };
    groups.manager().modify_resource_group(request).await.unwrap();
    assert_eq!(groups.get("default").await.unwrap(), changed);
    assert_eq!(groups.delete("default").await.unwrap_err().code(), Code::InvalidArgument);
    groups.delete("a").await.unwrap();
    groups.delete("a").await.unwrap();
    assert_eq!(groups.list().await.unwrap(), ["default=7", "z/é=5"]);
    expect_events(&mut watch, &["put a=100", "put z/é=5", "put default=7", "delete a=100"]).await;

    // A watcher that is behind the history gets the current groups, and then the new events.
    let revision = groups.load(PREFIX).await.unwrap().0;
    let compaction = CompactionRequest { revision, ..Default::default() };
    KvClient::new(groups.channel.clone()).compact(compaction).await.unwrap();
    let mut late = groups.watch(1).await.unwrap();
    expect_events(&mut late, &["put z/é=5", "put default=7"]).await;
    groups.add(group("b", 2, 2)).await.unwrap();
    expect_events(&mut late, &["put b=2"]).await;
    expect_events(&mut watch, &["put b=2"]).await;

    // An open stream would keep a shutdown without a deadline from finishing.
    let tokens = groups.manager().acquire_token_buckets(stream::pending()).await;
    let mut tokens = tokens.unwrap().into_inner();
    let ended = async move { (tokens.next().await.is_none(), watch.count().await <= 1) };
    drop((groups, one, ten, late));
    assert_eq!(tokio::join!(ended, server.shutdown(Duration::from_secs(3600))).0, (true, true));
}

#[tokio::test]
async fn clients_share_the_rate_unless_the_group_is_burstable() {
    let server = cluster(ApiMode::V1).await;
    let groups = Groups::of(&server).await;
    assert_eq!(groups.acquire("a", 1, 1e6).await.unwrap(), None);

    groups.add(group("a", 101, 101)).await.unwrap();
    assert_eq!(groups.acquire("a", 1, f64::NAN).await.unwrap(), Some((101.0, 101)));
    assert_eq!(groups.acquire("a", 1, f64::INFINITY).await.unwrap(), Some((101.0, 101)));

    let unlimited = (UNLIMITED as f64, -1);
    for (rate, burst_limit, share) in [
        (101, 101, (50.5, 51)),
        (1, 1, (0.5, 1)),
        (100, -2, (5050.0, 5050)),
        (100, -1, unlimited),
        (UNLIMITED, 0, unlimited),
    ] {
        groups.add(group("a", rate, burst_limit)).await.unwrap();
        assert_eq!(groups.acquire("a", 2, 1e6).await.unwrap(), Some(share));
        assert_eq!(groups.acquire("a", 1, 1e6).await.unwrap(), Some(share));
    }
    assert_eq!(groups.acquire("default", 1, 1e6).await.unwrap(), Some(unlimited));
}

#[tokio::test]
async fn invalid_groups_are_rejected_or_ignored() {
    let server = cluster(ApiMode::V1).await;
    let groups = Groups::of(&server).await;
    let valid = || group("a", 1, 1);
    let with_tokens = |tokens| {
        let mut group = valid();
        group.r_u_settings.as_mut().unwrap().r_u.as_mut().unwrap().tokens = tokens;
        group
    };
    let background =
        rm::BackgroundSettings { job_types: vec!["x".repeat(1000)], utilization_limit: 0 };
    for invalid in [
        group("", 1, 1),
        group(&"a".repeat(33), 1, 1),
        group(&"a".repeat(100_000), 1, 1),
        group("a", 0, 1),
        with_tokens(f64::NAN),
        with_tokens(-1.0),
        rm::ResourceGroup { priority: 17, ..valid() },
        rm::ResourceGroup { mode: rm::GroupMode::RawMode.into(), ..valid() },
        rm::ResourceGroup { r_u_settings: None, ..valid() },
        rm::ResourceGroup { runaway_settings: Some(Default::default()), ..valid() },
        rm::ResourceGroup { background_settings: Some(background), ..valid() },
    ] {
        assert_eq!(groups.add(invalid).await.unwrap_err().code(), Code::InvalidArgument);
    }

    // The value is a group with the name `b` and no settings.
    groups.add(valid()).await.unwrap();
    groups.add(group("default", 2, 2)).await.unwrap();
    let mut watch = groups.watch(0).await.unwrap();
    for name in ["b", "a", "default"] {
        etcd::put(&groups.channel, &format!("{PREFIX}/{name}"), "\n\x01b").await.unwrap();
    }
    expect_events(&mut watch, &["delete a=1", "put default"]).await;
    assert_eq!(groups.list().await.unwrap(), ["default"]);
    assert!(groups.load(PREFIX).await.unwrap().1.is_empty());
    assert_eq!(groups.acquire("b", 1, 1.0).await.unwrap(), None);

    // At the limit, only existing groups can be changed.
    for batch in 0..32 {
        let puts = (0..128).map(|i| {
            let put =
                PutRequest { key: format!("{PREFIX}/{batch}-{i}").into(), ..Default::default() };
            RequestOp { request: Some(request_op::Request::RequestPut(put)) }
        });
        let txn = TxnRequest { success: puts.collect(), ..Default::default() };
        KvClient::new(groups.channel.clone()).txn(txn).await.unwrap();
    }
    assert_eq!(groups.add(group("c", 1, 1)).await.unwrap_err().code(), Code::ResourceExhausted);
    groups.add(valid()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn groups_survive_a_leader_change() {
    let first = cluster(ApiMode::V1).await;
    let second = start_scheduler(Some(&first)).await;
    let third = start_scheduler(Some(&first)).await;
    let client = Scheduler::new([url(&first)], Duration::from_secs(60)).unwrap();
    wait_for_voters(&client).await;
    let mut servers = [first, second, third];
    resign(&mut servers).await;

    let leader = Groups::of(&servers[0]).await;
    let follower = Groups::of(&servers[1]).await;
    follower.add(group("a", 100, 100)).await.unwrap();
    let (revision, loaded) = follower.load(PREFIX).await.unwrap();
    assert_eq!(loaded, ["a=100"]);
    let mut watch = leader.watch(0).await.unwrap();
    // Clients match on the phrase "not leader" and then look up the leader again.
    let rejected = follower.acquire("a", 1, 1.0).await.unwrap_err();
    assert!(rejected.message().contains("not leader"), "{rejected}");

    resign(&mut servers).await;
    assert_eq!(watch.message().with_deadline().await.unwrap_err().code(), Code::Unavailable);
    leader.add(group("b", 5, 5)).await.unwrap();
    let successor = Groups::of(&servers[0]).await;
    assert_eq!(successor.acquire("a", 1, 1.0).await.unwrap(), Some((100.0, 100)));
    expect_events(&mut successor.watch(revision).await.unwrap(), &["put a=100", "put b=5"]).await;
}

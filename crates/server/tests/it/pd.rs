//! Tests of the scheduler's port, as used by PD, TinyScheduler and etcd clients, and over HTTP.

mod diagnostics;
mod eviction;
mod pd_ctl;
mod placement_rules;
mod tidb;
mod unsupported;

use std::time::Duration;

use crate::common::{cluster, dial, header, pd};
use proto::{
    etcdserverpb::{self, cluster_client::ClusterClient, kv_client::KvClient},
    health::{
        HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient,
    },
    keyspacepb::{self, LoadKeyspaceRequest, keyspace_client::KeyspaceClient},
    meta_storagepb::{self, meta_storage_client::MetaStorageClient},
    pdpb,
};
use server::Server;
use testkit::WithDeadline;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;
use types::ApiMode;

#[tokio::test]
async fn get_members_returns_fields_clients_require() {
    let server = cluster(ApiMode::V1).await;
    let response = pd(&server)
        .await
        .get_members(pdpb::GetMembersRequest::default())
        .await
        .unwrap()
        .into_inner();
    assert_ne!(response.header.expect("response should have a header").cluster_id, 0);
    let leader = response.leader.expect("response should name a leader");
    assert_eq!(response.members, std::slice::from_ref(&leader));
    assert_ne!(leader.member_id, 0);
    assert_eq!(leader.client_urls, [format!("http://{}", server.ready().scheduler.unwrap())]);
}

#[tokio::test]
async fn timestamps_increase_and_ids_are_unique() {
    let server = cluster(ApiMode::V1).await;
    let mut pd = pd(&server).await;
    let request =
        |count| pdpb::TsoRequest { header: header(&server), count, ..pdpb::TsoRequest::default() };
    let mut responses = pd
        .tso(tokio_stream::iter([request(1), request(100), request(1)]))
        .await
        .unwrap()
        .into_inner();
    let mut last = (0, 0);
    for count in [1, 100, 1] {
        let response = responses
            .message()
            .with_deadline()
            .await
            .unwrap()
            .expect("each request should get a response");
        assert_eq!(response.count, count);
        let timestamp = response.timestamp.unwrap();
        assert!(
            timestamp.logical >= i64::from(count),
            "the batch's first logical timestamp should not be negative"
        );
        assert!(last < (timestamp.physical, timestamp.logical - i64::from(count) + 1));
        last = (timestamp.physical, timestamp.logical);
    }
    let mut bad = pd.tso(tokio_stream::iter([request(0), request(1)])).await.unwrap().into_inner();
    assert_eq!(
        bad.message().with_deadline().await.unwrap_err().code(),
        Code::Unknown,
        "a count of 0 should end the stream with an error"
    );

    let mut ids = Vec::new();
    for count in [0, 1, 5] {
        let response = pd
            .alloc_id(pdpb::AllocIdRequest { header: header(&server), count })
            .await
            .unwrap()
            .into_inner();
        assert_eq!(response.count, count.max(1));
        ids.extend(response.id - u64::from(response.count) + 1..=response.id);
    }
    assert!(ids.is_sorted_by(|a, b| a < b), "{ids:?}");
}

#[tokio::test]
async fn tso_stream_ends_with_not_leader_on_shutdown() {
    let server = cluster(ApiMode::V1).await;
    let (sender, requests) = tokio::sync::mpsc::channel(1);
    let request = pdpb::TsoRequest { header: header(&server), count: 1, ..Default::default() };
    sender.send(request).await.unwrap();
    let mut pd = pd(&server).await;
    let mut responses = pd.tso(ReceiverStream::new(requests)).await.unwrap().into_inner();
    assert_eq!(responses.message().with_deadline().await.unwrap().unwrap().count, 1);
    server.shutdown(Duration::from_secs(10)).await;
    let error = responses.message().with_deadline().await.unwrap_err();
    assert_eq!((error.code(), error.message()), (Code::Unavailable, "not leader"));
}

#[tokio::test]
async fn looks_up_regions_and_stores() {
    for (api, regions) in [(ApiMode::V1, 1), (ApiMode::V2, 5)] {
        let server = cluster(api).await;
        let mut pd = pd(&server).await;
        let scan = pdpb::ScanRegionsRequest {
            header: header(&server),
            ..pdpb::ScanRegionsRequest::default()
        };
        let response = pd.scan_regions(scan).await.unwrap().into_inner();
        assert_eq!(
            (response.regions.len(), response.region_metas.len(), response.leaders.len()),
            (regions, regions, regions)
        );
        assert!(
            response.regions.iter().all(|region| region.leader.is_some()),
            "every region should have a leader, because clients require it"
        );
        let mut end = bytes::Bytes::new();
        for region in &response.region_metas {
            assert_eq!(region.start_key, end, "regions should have no gaps or overlaps");
            assert!(region.region_epoch.is_some());
            end = region.end_key.clone();
        }
        assert!(end.is_empty());

        let id = response.region_metas[0].id;
        let by_id = pdpb::GetRegionByIdRequest {
            header: header(&server),
            region_id: id,
            need_buckets: false,
        };
        assert_eq!(pd.get_region_by_id(by_id).await.unwrap().into_inner().region.unwrap().id, id);

        let query = pdpb::QueryRegionRequest {
            header: header(&server),
            keys: vec!["".into(), "~".into()],
            ids: vec![id, 999_999],
            ..pdpb::QueryRegionRequest::default()
        };
        let mut responses =
            pd.query_region(tokio_stream::iter([query])).await.unwrap().into_inner();
        let response = responses.message().with_deadline().await.unwrap().unwrap();
        assert_eq!(response.key_id_map.len(), 2);
        assert!(response.key_id_map.iter().all(|id| response.regions_by_id.contains_key(id)));

        let all =
            pdpb::GetAllStoresRequest { header: header(&server), exclude_tombstone_stores: true };
        let stores = pd.get_all_stores(all).await.unwrap().into_inner().stores;
        assert_eq!(stores.len(), 1);
        assert_eq!(stores[0].address, server.ready().store().unwrap().to_string());
        let one = pdpb::GetStoreRequest { header: header(&server), store_id: stores[0].id };
        assert_eq!(pd.get_store(one).await.unwrap().into_inner().store.unwrap().id, stores[0].id);
        let none = pdpb::GetStoreRequest { header: header(&server), store_id: 4711 };
        let error = pd.get_store(none).await.unwrap().into_inner().header.unwrap().error.unwrap();
        assert_eq!(error.r#type(), pdpb::ErrorType::Unknown);
        assert!(error.message.starts_with("invalid store ID 4711, not found"), "{error:?}");
    }
}

#[tokio::test]
async fn rejects_mismatched_cluster_id() {
    let server = cluster(ApiMode::V1).await;
    let header = Some(pdpb::RequestHeader { cluster_id: 1, ..pdpb::RequestHeader::default() });
    let status =
        pd(&server).await.alloc_id(pdpb::AllocIdRequest { header, count: 1 }).await.unwrap_err();
    assert_eq!(status.code(), Code::FailedPrecondition);
    assert!(status.message().contains("mismatch cluster id"), "{status}");
}

#[tokio::test]
async fn schedulerpb_is_an_alias_of_pdpb() {
    let server = cluster(ApiMode::V1).await;
    let mut grpc = tonic::client::Grpc::new(dial(server.ready().scheduler).await);
    grpc.ready().await.unwrap();
    let path = "/schedulerpb.Scheduler/IsBootstrapped".parse().unwrap();
    let request = tonic::Request::new(pdpb::IsBootstrappedRequest { header: header(&server) });
    let response: tonic::Response<pdpb::IsBootstrappedResponse> =
        grpc.unary(request, path, tonic_prost::ProstCodec::default()).await.unwrap();
    assert!(response.into_inner().bootstrapped);
}

#[tokio::test]
async fn etcd_health_and_keyspace_services_share_the_port() {
    let server = cluster(ApiMode::V2).await;
    let channel = dial(server.ready().scheduler).await;
    let range = || etcdserverpb::RangeRequest {
        key: "/tidb/store/gcworker/saved_safe_point".into(),
        ..etcdserverpb::RangeRequest::default()
    };
    let mut etcd = KvClient::new(channel.clone());
    let empty = etcd.range(range()).await.unwrap().into_inner();
    assert!(empty.kvs.is_empty() && empty.header.is_some());
    let update = pdpb::UpdateGcSafePointRequest { header: header(&server), safe_point: 12345 };
    pd(&server).await.update_gc_safe_point(update).await.unwrap();
    assert_eq!(etcd.range(range()).await.unwrap().into_inner().kvs[0].value, "12345");
    let members = ClusterClient::new(channel.clone())
        .member_list(etcdserverpb::MemberListRequest::default())
        .await;
    assert_eq!(members.unwrap().into_inner().members.len(), 1);

    for channel in [channel.clone(), dial(server.ready().store()).await] {
        let status = HealthClient::new(channel)
            .check(HealthCheckRequest::default())
            .await
            .unwrap()
            .into_inner();
        assert_eq!(status.status(), ServingStatus::Serving);
    }

    // PD's Go client sends this request at startup, without a header, and blocks until it gets a
    // response.
    let request = meta_storagepb::GetRequest { key: "/ms/tso".into(), ..Default::default() };
    let microservices =
        MetaStorageClient::new(channel.clone()).get(request).await.unwrap().into_inner();
    assert!(microservices.kvs.is_empty() && microservices.header.unwrap().error.is_none());

    let mut keyspaces = KeyspaceClient::new(channel);
    let load = |name: &str| LoadKeyspaceRequest {
        header: header(&server),
        name: name.to_owned(),
        ..Default::default()
    };
    assert!(
        keyspaces.load_keyspace(load("DEFAULT")).await.unwrap().into_inner().keyspace.is_some()
    );
    let unknown = keyspaces.load_keyspace(load("other")).await.unwrap().into_inner();
    let error = unknown.header.unwrap().error.unwrap();
    assert_eq!(error.r#type(), pdpb::ErrorType::EntryNotFound);
}

#[tokio::test]
async fn keyspace_created_over_http_is_visible_over_grpc() {
    let server = cluster(ApiMode::V2).await;
    let call = async |method: &str, path: &str, body: &str| {
        let path = format!("/pd/api/v2/keyspaces{path}");
        let (status, response) =
            testkit::http::http(server.ready().scheduler, method, &path, body).await;
        (status, serde_json::from_str::<serde_json::Value>(&response).unwrap())
    };
    let create_body = r#"{"name": "orders", "config": {"gc_management_type": "unified"}}"#;
    let (status, created) = call("POST", "", create_body).await;
    assert_eq!((status, &created["id"], &created["state"]), (200, &1.into(), &"ENABLED".into()));
    assert_eq!(call("GET", "/orders", "").await, (200, created.clone()));
    assert_eq!(call("GET", "/id/1", "").await, (200, created.clone()));
    assert_eq!(call("POST", "", create_body).await.0, 409);
    assert_eq!(call("POST", "", r#"{"name": "two words"}"#).await.0, 400);
    assert_eq!(call("POST", "", "{").await.0, 400);
    assert_eq!(call("GET", "/bills", "").await.0, 404);
    let (status, named) = call("POST", "/id", r#"{"name": "id", "id": 9}"#).await;
    assert_eq!((status, &named["id"]), (200, &9.into()));
    assert_eq!(call("GET", "/id", "").await, (200, named));
    let (_, page) = call("GET", "?page_token=1&limit=1", "").await;
    assert_eq!(page, serde_json::json!({ "keyspaces": [created], "next_page_token": "9" }));

    let mut keyspaces = KeyspaceClient::new(dial(server.ready().scheduler).await);
    let load = LoadKeyspaceRequest {
        header: header(&server),
        name: "orders".to_owned(),
        ..Default::default()
    };
    let loaded = keyspaces.load_keyspace(load).await.unwrap().into_inner().keyspace.unwrap();
    assert_eq!(loaded.keyspace, Some(keyspacepb::keyspace_meta::Keyspace::Id(1)));
    assert_eq!(loaded.config["gc_management_type"], "unified");
    let all = keyspacepb::GetAllKeyspacesRequest { header: header(&server), ..Default::default() };
    let all = keyspaces.get_all_keyspaces(all).await.unwrap().into_inner().keyspaces;
    let names: Vec<&str> = all.iter().map(|keyspace| keyspace.name.as_str()).collect();
    assert_eq!(names, ["DEFAULT", "orders", "id"]);

    let disable = keyspacepb::UpdateKeyspaceStateRequest {
        header: header(&server),
        keyspace: Some(keyspacepb::update_keyspace_state_request::Keyspace::Id(1)),
        state: keyspacepb::KeyspaceState::Disabled.into(),
    };
    let disabled = keyspaces.update_keyspace_state(disable).await.unwrap().into_inner();
    assert_eq!(disabled.keyspace.unwrap().state(), keyspacepb::KeyspaceState::Disabled);
    assert_eq!(call("GET", "/orders", "").await.1["state"], "DISABLED");
    assert_eq!(call("PUT", "/orders/state", r#"{"state": "enabled"}"#).await.0, 200);
}

/// Sends a GET request, and returns the status code and body.
async fn http(addr: Option<std::net::SocketAddr>, path: &str) -> (u16, String) {
    testkit::http::http(addr, "GET", path, "").await
}

async fn json(server: &Server, path: &str) -> serde_json::Value {
    let (status, body) = http(server.ready().scheduler, path).await;
    assert_eq!(status, 200, "{path}: {body}");
    serde_json::from_str(&body).unwrap()
}

#[tokio::test]
async fn http_shares_the_port_with_grpc() {
    let server = cluster(ApiMode::V2).await;
    let regions = json(&server, "/pd/api/v1/regions").await;
    assert_eq!(
        (regions["count"].as_u64(), regions["regions"].as_array().map(Vec::len)),
        (Some(5), Some(5))
    );
    assert_eq!(json(&server, "/pd/api/v1/stores").await["count"], 1);
    assert_eq!(json(&server, "/pd/api/v1/health").await[0]["health"], true);
    assert_eq!(json(&server, "/pd/api/v1/members").await["members"][0]["name"], "tinykv");
    assert!(
        json(&server, "/pd/api/v1/version").await["version"].as_str().unwrap().starts_with('v')
    );
    assert_eq!(json(&server, "/api/v1/errors/TK4101").await["code"], "TK4101");

    for addr in [server.ready().scheduler, server.ready().status()] {
        assert_eq!(http(addr, "/livez").await, (200, "ok\n".to_owned()));
        assert_eq!(http(addr, "/readyz").await, (200, "ok\n".to_owned()));
        let (status, metrics) = http(addr, "/metrics").await;
        assert!(status == 200 && metrics.contains("process_resident_memory_bytes"), "{metrics}");
        assert_eq!(http(addr, "/nonsense").await.0, 404);
    }
    assert!(
        http(server.ready().status(), "/metrics").await.1.contains("tinykv_storage_syncs_total")
    );
    let config: serde_json::Value =
        serde_json::from_str(&http(server.ready().status(), "/config").await.1).unwrap();
    assert_eq!(config["storage"]["api-version"], 2);
}

#[test]
fn queries_never_combine_clusters() {
    let rules = include_str!("../../../../docs/alerts.yml");
    let dashboard = include_str!("../../../../docs/grafana.json");
    for query in rules.lines().chain(dashboard.lines()).filter(|line| line.contains("expr")) {
        // Each part ends with a label list, if it has an aggregation or a join.
        for part in query.split(')') {
            let words: Vec<&str> = part.split([' ', '(', ',', '"']).collect();
            let has_any = |names: &[&str]| names.iter().any(|name| words.contains(name));
            let drops_labels = has_any(&["sum", "min", "max", "avg", "count", "on"]);
            assert!(!drops_labels || has_any(&["job", "instance"]), "{query}");
        }
    }
}

#[tokio::test]
async fn exports_all_metrics_used_by_alerts() {
    use crate::encrypted::{TIMEOUT, TestCa, config};

    // Only a node with TLS has certificate metrics.
    let test_ca = TestCa::new();
    let mut config = config();
    test_ca.enable_tls(&mut config);
    config.storage.api = ApiMode::V1;
    let server = Server::start(config, server::Roles::ALL).await.unwrap();
    let mut metrics = String::new();
    for port in [server.ready().scheduler, server.ready().status()] {
        let port = port.unwrap().to_string();
        let get = client::shell::http::send(server.security(), &port, "GET /metrics", "", TIMEOUT);
        metrics += &get.await.unwrap().body;
    }
    let rules = include_str!("../../../../docs/alerts.yml");
    let mut names = 0;
    for rule in rules.lines().filter_map(|line| line.trim().strip_prefix("expr: ")) {
        let is_word = |c: char| c.is_ascii_alphanumeric() || c == '_';
        let words = rule.split(|c| !is_word(c));
        let is_cluster_metric =
            |word: &&str| ["pd_", "tikv_", "tinykv_"].iter().any(|prefix| word.starts_with(prefix));
        for name in words.filter(is_cluster_metric) {
            assert!(
                ['{', ' '].iter().any(|next| metrics.contains(&format!("\n{name}{next}"))),
                "metric {name} from rule {rule} is missing:\n{metrics}"
            );
            names += 1;
        }
    }
    assert!(names > 5, "expected more than 5 metric names in the alert rules");
    let manual = include_str!("../../../../docs/operating/monitoring.md");
    for alert in rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")) {
        assert!(
            manual.contains(&format!("| {alert} |")),
            "alert {alert} is not documented in the operations manual"
        );
    }
    for line in [
        "pd_cluster_status{type=\"store_up_count\"} 1",
        "pd_regions_status{type=\"miss-peer-region-count\"} 1",
        "tinykv_scheduler_regions_unavailable{missing=\"leader\"} 0",
        "tikv_raftstore_region_count{type=\"leader\"} 1",
        "tikv_engine_size_bytes{db=\"kv\",type=\"all\"} ",
        "tikv_engine_write_stall{db=\"kv\",type=\"write_stall_max\"} 0",
        "tikv_raftstore_leader_missing 0",
        "pd_regions_status{type=\"offline-peer-region-count\"} 0",
        "process_start_time_seconds ",
    ] {
        assert!(metrics.lines().any(|found| found.starts_with(line)), "{line}\n{metrics}");
    }
}

#[tokio::test]
async fn compact_endpoint_triggers_compaction() {
    let server = cluster(ApiMode::V1).await;
    let status = server.ready().status();
    let (code, body) = testkit::http::http(status, "POST", "/compact", "").await;
    let response: serde_json::Value = serde_json::from_str(&body).unwrap();
    assert!(code == 200 && response["disk_bytes"].is_u64(), "{code} {body}");
    assert_eq!(http(status, "/compact").await.0, 405, "GET should not trigger a compaction");
}

#[tokio::test]
async fn region_heartbeats_are_handled_individually() {
    let server = cluster(ApiMode::V1).await;
    let mut pd = pd(&server).await;
    let found = pd
        .get_region(pdpb::GetRegionRequest { header: header(&server), ..Default::default() })
        .await
        .unwrap()
        .into_inner();
    let region = found.region.expect("the cluster should have a region");
    let leader = found.leader;
    let heartbeat = |region: Option<proto::metapb::Region>, leader, approximate_size| {
        pdpb::RegionHeartbeatRequest {
            header: header(&server),
            region,
            leader,
            approximate_size,
            ..Default::default()
        }
    };
    let mut older = region.clone();
    older.region_epoch.as_mut().expect("region should have an epoch").version = 0;
    let heartbeats = [
        // A peer that is stepping down sends a heartbeat without a leader. The scheduler must
        // ignore that heartbeat and keep the known leader.
        heartbeat(Some(region.clone()), None, 1),
        heartbeat(Some(older), leader, 2),
        heartbeat(None, leader, 3),
        heartbeat(Some(region.clone()), leader, 4 << 20),
    ];
    let mut responses =
        pd.region_heartbeat(tokio_stream::iter(heartbeats)).await.unwrap().into_inner();
    let mut errors = Vec::new();
    while let Some(response) = responses.message().with_deadline().await.unwrap() {
        errors.push(
            response
                .header
                .unwrap()
                .error
                .expect("only rejected heartbeats should get a response")
                .message,
        );
    }
    assert_eq!(errors.len(), 2, "{errors:?}");
    assert!(errors[1].contains("the region is missing"), "{errors:?}");

    let found = pd
        .get_region(pdpb::GetRegionRequest { header: header(&server), ..Default::default() })
        .await
        .unwrap()
        .into_inner();
    assert_eq!((found.region, found.leader), (Some(region), leader));
}

#[tokio::test]
async fn put_store_rejects_undialable_address() {
    let server = cluster(ApiMode::V1).await;
    let mut pd = pd(&server).await;
    for address in ["", "nonsense", "0.0.0.0:20160", "[::]:1", "host:0", "host:"] {
        let store =
            proto::metapb::Store { id: 50, address: address.to_owned(), ..Default::default() };
        let request = pdpb::PutStoreRequest { header: header(&server), store: Some(store) };
        let error = pd.put_store(request).await.unwrap_err();
        assert!(error.message().contains("invalid store address"), "{address}: {error}");
    }
}

#[tokio::test]
async fn unknown_region_and_health_service_are_not_found() {
    let server = cluster(ApiMode::V1).await;
    let mut pd = pd(&server).await;
    let scatter = |region_id| pdpb::ScatterRegionRequest {
        header: header(&server),
        region_id,
        ..Default::default()
    };
    let response = pd.scatter_region(scatter(999)).await.unwrap().into_inner();
    let error = response.header.unwrap().error.expect("scattering an unknown region should fail");
    assert_eq!(error.r#type(), pdpb::ErrorType::RegionNotFound);

    for (addr, known) in
        [(server.ready().store(), "tikvpb.Tikv"), (server.ready().scheduler, "pdpb.PD")]
    {
        let mut health = HealthClient::new(dial(addr).await);
        let mut check = async |service: &str| {
            health.check(HealthCheckRequest { service: service.to_owned() }).await
        };
        for service in ["", known] {
            assert_eq!(check(service).await.unwrap().into_inner().status(), ServingStatus::Serving);
        }
        assert_eq!(check("nobody.Knows").await.unwrap_err().code(), Code::NotFound);
    }
}

//! Tests that unsupported requests fail with an alternative, and with the status that their callers
//! need.

use proto::pdpb;
use testkit::http::{http, send_http};
use types::ApiMode;

use crate::common::{cluster, header, pd};

/// Asserts that the request `METHOD PATH` fails with `status` and names `alternative`.
async fn assert_unsupported(
    addr: Option<std::net::SocketAddr>,
    request: &str,
    status: u16,
    alternative: &str,
) {
    let (method, path) = request.split_once(' ').unwrap();
    let (actual, body) = http(addr, method, path, "").await;
    assert_eq!(actual, status, "{request}: {body}");

    let message: String = serde_json::from_str(&body).unwrap();
    assert!(message.starts_with(&format!("{request} is not supported by tinykv; ")), "{message}");
    assert!(message.contains(alternative) && message.ends_with("[TK4109]"), "{message}");
}

#[tokio::test]
async fn scheduler_routes_name_the_alternative() {
    let server = cluster(ApiMode::V1).await;

    for (request, status, alternative) in [
        // DISTRIBUTE TABLE and CANCEL DISTRIBUTION JOB would take 404 for success.
        ("POST /pd/api/v1/schedulers", 405, "tinykv operators"),
        ("DELETE /pd/api/v1/scheduler-config/balance-range-scheduler/job", 400, "tinykv operators"),
        // SHOW DISTRIBUTION JOBS and DDL that sends hints need 404 to succeed.
        ("GET /pd/api/v1/scheduler-config/balance-range-scheduler/list", 404, "tinykv operators"),
        ("GET /pd/api/v2/affinity-groups", 404, "tinykv operators"),
        ("POST /pd/api/v2/affinity-groups", 404, "tinykv operators"),
        ("POST /pd/api/v1/regions/accelerate-schedule/batch", 404, "tinykv operators"),
        // pd-ctl sends these requests.
        ("GET /pd/api/v1/scheduler-config/balance-leader-scheduler/list", 400, "schedule limit"),
        ("POST /pd/api/v1/schedulers/balance-leader-scheduler", 400, "schedule limit"),
        ("POST /pd/api/v1/store/1/weight", 400, "tinykv operators"),
        ("GET /pd/api/v1/stores/limit", 404, "region-schedule-limit"),
        ("GET /pd/api/v1/regions/cpu", 404, "tinykv regions --hot"),
        ("GET /pd/api/v1/operators/records", 404, "tinykv operators show"),
        ("POST /pd/api/v1/config/cluster-version", 405, "tinykv level"),
        // RESTORE in TiDB 7.5 to 8.5 starts by pausing the balancers.
        ("POST /pd/api/v1/schedulers/balance-region-scheduler", 400, "tinykv restore"),
        // Any other request gets a general alternative.
        ("GET /pd/api/v1/unknown", 404, "http-api.md"),
        ("PUT /pd/api/v2/unknown", 400, "http-api.md"),
        ("POST /unknown", 404, "http-api.md"),
        ("DELETE /pd/api/v1/config", 405, "Allow header"),
        ("POST /metrics", 405, "Allow header"),
    ] {
        assert_unsupported(server.ready().scheduler, request, status, alternative).await;
    }
}

#[tokio::test]
async fn store_routes_name_the_alternative() {
    let server = cluster(ApiMode::V1).await;

    for (request, status, alternative) in [
        ("DELETE /config", 405, "Allow header"),
        ("GET /compact", 405, "Allow header"),
        ("GET /debug/pprof/profile", 404, "perf"),
        ("GET /pd/api/v1/stores", 404, "to a scheduler"),
        ("GET /unknown", 404, "http-api.md"),
    ] {
        assert_unsupported(server.ready().status(), request, status, alternative).await;
    }
}

#[tokio::test]
async fn status_line_of_hot_region_history_names_the_alternative() {
    let server = cluster(ApiMode::V1).await;
    let addr = server.ready().scheduler.unwrap();
    let path = "/pd/api/v1/hotspot/regions/history";

    let line = send_http(addr, "GET", path, "Host: test\r\n", b"").await.unwrap().status_line;
    assert!(line.starts_with("HTTP/1.1 404 Not Found (not supported by tinykv"), "{line}");
    assert!(line.contains("tinykv regions --hot"), "{line}");
}

#[tokio::test]
async fn br_is_rejected_when_it_lists_the_stores() {
    let server = cluster(ApiMode::V1).await;
    let list_as = async |component: &str| {
        let mut header = header(&server).unwrap();
        header.caller_component = component.to_owned();
        let request = pdpb::GetAllStoresRequest { header: Some(header), ..Default::default() };
        pd(&server).await.get_all_stores(request).await
    };

    let rejected = list_as("br-pd-controller").await.unwrap_err();
    assert_eq!(rejected.code(), tonic::Code::Unimplemented);
    assert!(rejected.message().contains("tinykv backup"), "{rejected}");
    assert!(rejected.message().contains("pause-pd-scheduler-scope"), "{rejected}");

    list_as("lightning-local-backend").await.unwrap();
}

#[tokio::test]
async fn br_that_does_not_identify_itself_is_rejected_at_its_gc_barrier() {
    const UUID: &str = "5f13f854-d74a-41f0-9b7a-0ae0156bd76b";
    let server = cluster(ApiMode::V1).await;
    let update = async |id: String, ttl| {
        let request = pdpb::UpdateServiceGcSafePointRequest {
            header: header(&server),
            service_id: id.into(),
            ttl,
            safe_point: 1 << 62,
        };
        pd(&server).await.update_service_gc_safe_point(request).await
    };

    let rejected = update(format!("br-{UUID}"), 300).await.unwrap_err();
    assert_eq!(rejected.code(), tonic::Code::Unimplemented);
    assert!(rejected.message().contains("tinykv backup"), "{rejected}");

    update(format!("lightning-{UUID}"), 300).await.unwrap();
    update("br-reports".into(), 300).await.unwrap();
    let barriers = super::tidb::get(&server, "gc/safepoint").await.to_string();
    assert!(barriers.contains("lightning-") && barriers.contains("br-reports"), "{barriers}");
    assert!(!barriers.contains(&format!("br-{UUID}")), "{barriers}");

    // BR removes its barrier after a failure.
    update(format!("br-{UUID}"), 0).await.unwrap();
}

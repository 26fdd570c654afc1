//! Tests `tinykv gc`, and the advice that `tinykv status` and `tinykv doctor` give about garbage
//! collection.
#![cfg(feature = "cli")]

use std::time::Duration;

use client::{Security, shell::http};
use proto::{
    etcdserverpb::{DeleteRangeRequest, PutRequest, kv_client::KvClient},
    pdpb::{self, pd_client::PdClient},
};
use serde_json::Value;
use testkit::{
    command::{Running, output},
    wire,
};
use testkit::{eventually, eventually_blocking};

use crate::{
    embedded::Patient,
    processes::{EPHEMERAL_PORTS, TINYKV},
};

#[test]
fn status_advises_gc_until_a_round_has_run() {
    let dir = tempfile::tempdir().unwrap();
    let dev = "dev --data data --config storage.api=v2 --config gc.life-time=0s --config \
         raftstore.pd-store-heartbeat-tick-interval=100ms";
    let args: Vec<&str> = dev.split(' ').chain(EPHEMERAL_PORTS).collect();
    let (_cluster, ready) = Running::start(TINYKV, dir.path(), &args);
    let run = |line: &str| {
        let endpoint = ["-e", ready["scheduler"].as_str().unwrap()];
        output(TINYKV, dir.path(), &line.split(' ').chain(endpoint).collect::<Vec<_>>())
    };
    let json = |line: &str| serde_json::from_str::<Value>(&run(line).1).unwrap();
    let is_advised = |command: &str| run(command).1.contains("set gc.life-time");

    // Write raw data that does not compress.
    let mut rng = runtime::Rng::new(1);
    let mut value = || (0..4096).map(|_| format!("{:016x}", rng.u64())).collect::<String>();
    let lines = (0..300).map(|n| format!("{{\"key\":\"k{n}\",\"value\":\"{}\"}}\n", value()));
    std::fs::write(dir.path().join("pairs"), lines.collect::<String>()).unwrap();
    assert_eq!(run("import --raw pairs").0, 0);
    let used = || json("status -o json")["stores"][0]["used"].as_u64();
    eventually_blocking("the store reports the data", used, |used| *used > Some(8 << 20));
    assert!(!is_advised("status"), "raw data has no old versions");

    assert_eq!(run("put --txn a 1").0, 0);
    assert!(is_advised("status") && is_advised("doctor"));
    assert_eq!(json("status -o json")["notes"].as_array().unwrap().len(), 1);

    let (code, _, error) = run("gc");
    assert!(
        code == 2 && error.contains("--life-time") && error.contains("gc.life-time"),
        "{error}"
    );
    let safe_point = json("gc --life-time 1h -o json")["gc_safe_point"].as_u64().unwrap();
    assert_eq!(json("gc status -o json")["gc_safe_point"], safe_point);
    assert!(safe_point > 0 && !is_advised("status"));
}

#[tokio::test(flavor = "multi_thread")]
async fn status_reports_the_failing_rounds_of_another_collector() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = tinykv::Cluster::builder().start().await.unwrap();
    let endpoint = &cluster.endpoints()[0];
    let run = |args: &[&str]| output(TINYKV, dir.path(), &[args, &["-e", endpoint]].concat()).1;
    let mut pd = PdClient::new(wire::dial_lazy(endpoint));
    let cluster_id = cluster.patient_client().await.cluster_id().0;
    let header = wire::header(cluster_id);

    for target in [10, 20] {
        assert!(!run(&["status"]).contains("failing"));
        let request = pdpb::AdvanceTxnSafePointRequest {
            header: header.clone(),
            target,
            keyspace_scope: None,
        };
        pd.advance_txn_safe_point(request).await.unwrap();
    }
    for command in [&["status"][..], &["gc", "status"]] {
        let text = run(command);
        assert!(text.contains("the last 2 rounds have not finished"), "{text}");
    }

    let request = pdpb::AdvanceGcSafePointRequest { header, target: 20, keyspace_scope: None };
    pd.advance_gc_safe_point(request).await.unwrap();
    assert!(!run(&["status"]).contains("failing"));
}

#[tokio::test(flavor = "multi_thread")]
async fn status_reports_an_absent_tidb_until_gc_is_resumed() {
    const SERVER: &str = "/tidb/server/info/a1";
    let dir = tempfile::tempdir().unwrap();
    let builder =
        tinykv::Cluster::builder().configure(|config| config.gc.life_time = Duration::from_secs(1));
    let cluster = builder.start().await.unwrap();
    let endpoint = &cluster.endpoints()[0];
    let run = |line: &str| {
        output(TINYKV, dir.path(), &line.split(' ').chain(["-e", endpoint]).collect::<Vec<_>>())
    };
    let state = || serde_json::from_str::<Value>(&run("gc status -o json").1).unwrap();
    let mut etcd = KvClient::new(wire::dial_lazy(endpoint));
    cluster.patient_client().await;
    for key in [SERVER, "/tidb/ddl/global_schema_version"] {
        etcd.put(PutRequest { key: key.into(), ..Default::default() }).await.unwrap();
    }
    assert_eq!(run("put --txn a 1").0, 0);

    let (code, _, error) = run("gc resume --yes");
    assert!(code != 0 && error.contains("a TiDB server is running"), "{error}");

    let stop = DeleteRangeRequest { key: SERVER.into(), ..Default::default() };
    etcd.delete_range(stop).await.unwrap();
    let is_reported = |(code, text, _): &(i32, String, String)| {
        *code == 8 && text.contains("waits for TiDB") && text.contains("tinykv gc resume")
    };
    eventually_blocking("status reports the absence", || run("status"), is_reported);
    let waiting_at = state()["gc_safe_point"].as_u64();

    assert_ne!(run("gc resume").0, 0, "resuming needs a confirmation");
    assert_eq!(run("gc resume --yes").0, 0);
    assert!(!run("status").1.contains("TiDB"));
    eventually_blocking("GC advances", state, |state| state["gc_safe_point"].as_u64() > waiting_at);
}

/// Waits until the scheduler's metrics have a series that contains `text`, with a positive value.
async fn wait_for_series(cluster: &tinykv::Cluster, text: &str) {
    let address = &cluster.endpoints()[0];
    let timeout = Duration::from_secs(120);
    let metrics = async || {
        http::send(&Security::default(), address, "GET /metrics", "", timeout).await.unwrap().body
    };
    let is_set = |line: &str| line.contains(text) && !line.ends_with(" 0.0");
    eventually(text, metrics, |metrics| metrics.lines().any(is_set)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_show_that_gc_is_off_or_blocked() {
    let builder = tinykv::Cluster::builder().configure(|config| {
        config.storage.api = tinykv::ApiMode::V2;
        config.gc.life_time = Duration::ZERO;
    });
    let cluster = builder.start().await.unwrap();
    let client = cluster.patient_client().await;
    let mut rng = runtime::Rng::new(1);
    for key in 0..24 {
        let value: Vec<u8> = (0..1 << 16).flat_map(|_| rng.u64().to_be_bytes()).collect();
        let mut txn = client.txn().begin().await.unwrap();
        txn.put(key.to_string(), value).await.unwrap();
        txn.commit().await.unwrap();
    }
    wait_for_series(&cluster, r#"tinykv_gc_problem{keyspace="",problem="off"}"#).await;

    let mut pd = PdClient::new(wire::dial_lazy(&cluster.endpoints()[0]));
    for (service, safe_point) in [("old-export", 10), ("gc_worker", 20)] {
        let request = pdpb::UpdateServiceGcSafePointRequest {
            header: wire::header(client.cluster_id().0),
            service_id: service.into(),
            ttl: i64::MAX,
            safe_point,
        };
        pd.update_service_gc_safe_point(request).await.unwrap();
    }
    wait_for_series(&cluster, r#"tinykv_gc_problem{keyspace="",problem="blocked"}"#).await;
    wait_for_series(&cluster, r#"safe_point_age_seconds{keyspace="",type="txn"}"#).await;
}

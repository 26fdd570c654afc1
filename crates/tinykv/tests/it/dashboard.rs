//! Tests the data on the dashboard's pages with embedded clusters. A browser test checks the
//! scripts and the layout.

use std::time::Duration;

use client::shell::http;
use serde_json::Value;
use testkit::{WithDeadline, eventually};
use tinykv::Cluster;
use types::ApiMode;

use crate::embedded::{Patient, wait_for_promotions};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Fetches a page below `/dashboard` until `is_ready` accepts it, and returns the page.
async fn page_where(scheduler: &str, path: &str, is_ready: impl Fn(&str) -> bool) -> String {
    let path = format!("/dashboard{path}");
    let fetch = async || http::get(scheduler, &path, TIMEOUT).await.unwrap().body;
    eventually(&format!("{scheduler}{path} is ready"), fetch, |page| is_ready(page)).await
}

pub(crate) async fn page_with(scheduler: &str, path: &str, texts: &[&str]) -> String {
    page_where(scheduler, path, |page| texts.iter().all(|text| page.contains(text))).await
}

#[tokio::test(flavor = "multi_thread")]
async fn every_member_keeps_the_records_across_a_leader_change() {
    let builder = Cluster::builder().schedulers(3).in_memory().api(ApiMode::V2);
    let cluster = builder.start().await.unwrap();
    let client = cluster.patient_client().await;
    client.raw().put("a", "1").await.unwrap();
    let layout = client.layout();
    client.split_regions(&[layout.region_key(&layout.request_key("m".into()))]).await.unwrap();

    let has_writes = |page: &str| {
        let history: Value = serde_json::from_str(page).unwrap();
        let mut samples = history.as_array().unwrap().iter();
        samples
            .any(|sample| sample["writes"].as_f64() > Some(0.0) && sample["write_p99_ms"].is_f64())
    };
    for member in cluster.endpoints() {
        page_with(&member, "/events", &["split at [DEFAULT raw] m"]).await;
        page_with(&member, "/regions", &["[DEFAULT raw] m"]).await;
        page_where(&member, "/data/history", has_writes).await;
    }

    let first_column =
        |page: &str| serde_json::from_str::<Value>(page).unwrap()["times_ms"][0].as_u64();
    let has_column = |page: &str| first_column(page).is_some();
    let column =
        first_column(&page_where(&cluster.endpoints()[0], "/data/heatmap", has_column).await);

    let members = client.members().await.unwrap();
    let successor = members.iter().find(|member| !member.is_leader).unwrap().id;
    wait_for_promotions(&client).await;

    // The old leader is deposed before it has passed this event on.
    let body = r#"{"leader-schedule-limit": 17}"#;
    let changed = http::post(&cluster.endpoints()[0], "/pd/api/v1/config", body, TIMEOUT).await;
    assert!(changed.as_ref().unwrap().is_success(), "{changed:?}");
    client.transfer_leader(Some(successor)).await.unwrap();
    let elected = format!("scheduler {successor} became the leader");
    let events = ["split at [DEFAULT raw] m", &elected, "leader-schedule-limit changed to 17"];
    for member in cluster.endpoints() {
        let page = page_with(&member, "/events", &events).await;
        assert_eq!(page.matches(events[0]).count(), 1, "{page}");
        page_where(&member, "/data/heatmap", |page| first_column(page) == column).await;
        page_with(&member, "/settings", &["changed over the HTTP API"]).await;
        page_where(&member, "/data/history", has_writes).await;
    }
    cluster.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn transactions_page_shows_locks_waits_and_barriers() {
    let cluster = Cluster::builder().stores(3).in_memory().start().await.unwrap();
    let client = cluster.patient_client().await;
    let scheduler = &cluster.endpoints()[0];
    page_with(scheduler, "/transactions", &["keeps the versions of the last 1d 0h"]).await;
    assert_eq!(client.cluster_state().await.unwrap().key_mode, None);

    let txns = client.txn();
    let mut holder = txns.begin_pessimistic().await.unwrap();
    holder.lock_keys(["contended"]).await.unwrap();
    assert!(txns.set_service_safe_point("my-cdc", holder.start_ts(), TIMEOUT).await.unwrap());
    let holder_ts = holder.start_ts().to_string();
    page_with(scheduler, "/transactions", &["contended", "pessimistic", &holder_ts, "my-cdc"])
        .await;

    // The deadlock detector tracks only waiters that hold a lock themselves.
    let mut waiter = txns.begin_pessimistic().await.unwrap();
    waiter.lock_keys(["other"]).await.unwrap();
    let edge = format!("{} waits for {holder_ts} at the key contended", waiter.start_ts());
    // The request must complete. A store may grant a cancelled request, and that lock would remain.
    let wait = async { while waiter.lock_keys(["contended"]).await.is_err() {} };
    let release = async {
        page_with(scheduler, "/transactions", &[&edge]).await;
        holder.rollback();
    };
    tokio::join!(wait.with_deadline(), release);

    waiter.rollback();
    page_where(scheduler, "/transactions", |page| !page.contains("contended")).await;
    cluster.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn overview_is_complete_although_stores_in_memory_have_no_disk() {
    let cluster = Cluster::builder().in_memory().start().await.unwrap();
    page_with(&cluster.endpoints()[0], "", &["Cluster healthy", r#"data-status="Live""#]).await;
    cluster.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn disabled_dashboard_names_its_setting() {
    let builder = Cluster::builder().in_memory().configure(|config| config.http.dashboard = false);
    let cluster = builder.start().await.unwrap();
    for path in ["/dashboard", "/dashboard/", "/dashboard/regions/2"] {
        let response = http::get(&cluster.endpoints()[0], path, TIMEOUT).await.unwrap();
        assert!(response.status == 404 && response.body.contains("http.dashboard"), "{response:?}");
    }
    cluster.shutdown().await.unwrap();
}

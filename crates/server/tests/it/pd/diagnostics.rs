//! Tests of the values that TiDB's diagnostic tables and pd-ctl show.

use std::time::Duration;

use runtime::{Clock, real::RealClock};
use serde_json::json;
use types::{ApiMode, limits, timestamp::utc};

use super::tidb::{call, get};
use crate::common::{cluster, metric};

#[tokio::test]
async fn stores_and_schedulers_report_their_times() {
    let clock = RealClock::new();
    let before = clock.wall().as_secs();
    let server = cluster(ApiMode::V1).await;
    let startup = before..=clock.wall().as_secs();

    let scheduler = get(&server, "status").await;
    assert!(startup.contains(&scheduler["start_timestamp"].as_u64().unwrap()), "{scheduler}");

    let store = &get(&server, "stores").await["stores"][0];
    let start_s = store["store"]["start_timestamp"].as_u64().unwrap();
    let heartbeat = Duration::from_nanos(store["store"]["last_heartbeat"].as_u64().unwrap());
    assert!(startup.contains(&start_s), "{store}");
    assert_eq!(store["status"]["start_ts"], utc(Duration::from_secs(start_s)));
    assert_eq!(store["status"]["last_heartbeat_ts"], utc(heartbeat));

    let seconds = heartbeat.as_secs().saturating_sub(start_s) % 60;
    let uptime = store["status"]["uptime"].as_str().unwrap();
    assert!(uptime.ends_with(&format!("{seconds}s")), "{store}");
}

#[tokio::test]
async fn store_scores_are_those_of_the_balancers() {
    let server = cluster(ApiMode::V2).await;
    let status = &get(&server, "stores").await["stores"][0]["status"];

    // The store leads five empty regions.
    assert_eq!(status["leader_score"], 5);
    assert_eq!(status["region_score"], 5.0 * limits::REGION_WEIGHT_MIN as f64 / 1_048_576.0);
    assert_eq!(status["leader_weight"], 1);
    assert_eq!(status["region_weight"], 1);
}

#[tokio::test]
async fn stores_export_the_cpu_quota_for_calibration() {
    let server = cluster(ApiMode::V1).await;
    let cores = metric(&server, "tikv_server_cpu_cores_quota").await;
    assert_eq!(cores, std::thread::available_parallelism().unwrap().get() as f64);
}

#[tokio::test]
async fn only_balancers_with_a_zero_limit_are_paused() {
    let server = cluster(ApiMode::V1).await;
    assert_eq!(get(&server, "schedulers?status=paused").await, json!([]));

    assert_eq!(call(&server, "POST", "config", json!({ "leader-schedule-limit": 0 })).await.0, 200);
    assert_eq!(get(&server, "schedulers?status=paused").await, json!(["balance-leader-scheduler"]));
    assert_eq!(get(&server, "schedulers?status=disabled").await, json!([]));
    assert_eq!(get(&server, "schedulers").await.as_array().unwrap().len(), 3);
}

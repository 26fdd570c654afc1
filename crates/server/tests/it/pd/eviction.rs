//! Tests of PD's `evict-leader-scheduler` API.

use serde_json::{Value, json};
use types::ApiMode;

use super::tidb::{call, get};
use crate::common::cluster;

const NAME: &str = "evict-leader-scheduler";
const CONFIG: &str = "scheduler-config/evict-leader-scheduler";

#[tokio::test]
async fn evictions_are_added_listed_and_deleted() {
    let server = cluster(ApiMode::V1).await;
    let id = get(&server, "stores").await["stores"][0]["store"]["id"].clone();
    let list = format!("{CONFIG}/list");

    for (add, delete) in [
        ("schedulers".to_owned(), format!("schedulers/{NAME}-{id}")),
        ("schedulers".to_owned(), format!("schedulers/{NAME}")),
        (format!("{CONFIG}/config"), format!("{CONFIG}/delete/{id}")),
    ] {
        for _ in 0..2 {
            let request = json!({ "name": NAME, "store_id": id });
            assert_eq!(call(&server, "POST", &add, request).await.0, 200);
        }
        assert_eq!(get(&server, "schedulers").await[3], NAME);
        let ranges = &get(&server, &list).await["store-id-ranges"];
        assert_eq!(ranges[id.to_string()], json!([{ "start-key": "", "end-key": "" }]));
        let faults = &get(&server, "faults").await["stores"][id.to_string()]["faults"];
        assert!(faults.as_array().unwrap().contains(&json!("evicted_manually")));

        assert_eq!(call(&server, "DELETE", &delete, Value::Null).await.0, 200);
        assert_eq!(call(&server, "DELETE", &delete, Value::Null).await.0, 404);
        assert_eq!(call(&server, "GET", &list, Value::Null).await.0, 404);
        assert_eq!(get(&server, "schedulers").await[3], Value::Null);
    }
}

#[tokio::test]
async fn invalid_evictions_are_rejected() {
    let server = cluster(ApiMode::V1).await;
    for (request, status) in [
        (json!({ "name": NAME }), 400),
        (json!({ "name": NAME, "store_id": "1" }), 400),
        (json!({ "name": NAME, "store_id": 1, "ranges": ["a", "b"] }), 400),
        (json!({ "name": NAME, "store_id": 999 }), 404),
        (json!({ "name": "grant-leader-scheduler", "store_id": 1 }), 405),
    ] {
        assert_eq!(
            call(&server, "POST", "schedulers", request.clone()).await.0,
            status,
            "{request}"
        );
    }
}

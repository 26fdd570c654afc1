//! Tests of transactions that compare the digest of a range.

use super::*;

async fn digest(api: &Api, scan: Value) -> Value {
    api.post("scan", scan).await["digest"].clone()
}

async fn holds(api: &Api, prefix: &str, digest: &Value) -> bool {
    let txn = json!({"compare": [{"prefix": prefix, "digest": digest}]});
    api.post("txn", txn).await["succeeded"] == true
}

#[tokio::test]
async fn digest_identifies_the_contents_of_a_whole_range() {
    let (_server, api) = start(ApiMode::V1, |_| {}).await;
    for number in 0..20 {
        api.put(&format!("a/{number}"), "1").await;
    }

    let pairs = digest(&api, json!({"prefix": "a/"})).await;
    let keys = digest(&api, json!({"prefix": "a/", "keys_only": true})).await;
    assert_eq!(digest(&api, json!({"prefix": "a/", "reverse": true, "limit": 20})).await, pairs);
    assert_eq!(digest(&api, json!({"prefix": "a/", "limit": 19})).await, Value::Null);
    assert_eq!(digest(&api, json!({"prefix": "a/", "cursor": "YS8x"})).await, Value::Null);

    api.put("b", "1").await;
    assert!(holds(&api, "a/", &pairs).await && holds(&api, "a/", &keys).await);
    api.put("a/7", "2").await;
    assert!(!holds(&api, "a/", &pairs).await && holds(&api, "a/", &keys).await);
    api.put("a/new", "1").await;
    assert!(!holds(&api, "a/", &keys).await);
}

#[tokio::test]
async fn only_one_of_the_concurrent_inserts_into_a_range_succeeds() {
    let (server, api) = start(ApiMode::V1, |_| {}).await;
    api.put("room/0", "booked").await;
    split(&server, "room/4").await;
    let digest = digest(&api, json!({"prefix": "room/"})).await;

    let book = |guest| {
        let compare = json!([{"prefix": "room/", "digest": digest}]);
        let success = json!([put(&format!("room/{guest}"), "booked")]);
        api.post("txn?timeout_ms=60000", json!({"compare": compare, "success": success}))
    };
    let responses = join_all((1..9).map(book)).await;
    assert_eq!(responses.iter().filter(|response| response["succeeded"] == true).count(), 1);
    assert_eq!(api.post("scan", json!({})).await["pairs"].as_array().unwrap().len(), 2);
}

#[tokio::test]
async fn digest_of_a_full_reverse_page_holds() {
    let (_server, api) = start(ApiMode::V1, |_| {}).await;
    api.put("a", &"x".repeat(limits::HTTP_SCAN_BYTES)).await;
    api.put("b", "1").await;

    let digest = digest(&api, json!({"reverse": true})).await;
    assert!(holds(&api, "", &digest).await);
}

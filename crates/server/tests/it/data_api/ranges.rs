//! Tests of counts, range deletions, and transactions that read or compare a range.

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

/// Writes an empty value to each key, in one transaction.
async fn load(server: &Server, keys: impl IntoIterator<Item = String>) {
    let mut txn = client(server).await.txn().begin().await.unwrap();
    for key in keys {
        txn.put(key, "").await.unwrap();
    }
    txn.commit().await.unwrap();
}

#[tokio::test]
async fn deletion_is_atomic_across_regions_and_returns_its_count() {
    let (server, api) = start(ApiMode::V1, |_| {}).await;
    load(&server, ["a", "b/1", "b/2", "b/3", "c"].map(String::from)).await;
    split(&server, "b/2").await;

    let deleted = api.post("delete_range", json!({"prefix": "b/"})).await;
    assert_eq!(deleted["deleted"], 3);
    let ts: u64 = deleted["ts"].as_str().unwrap().parse().unwrap();
    assert_eq!(api.post("count", json!({"at": ts - 1})).await["count"], 5);
    assert_eq!(api.post("count", json!({"at": ts})).await["count"], 2);

    assert_eq!(api.post("delete_range", json!({"prefix": "b/"})).await["deleted"], 0);
    assert_eq!(api.post("delete_range", json!({"all": true})).await["deleted"], 2);
}

#[tokio::test]
async fn range_operations_see_the_earlier_operations_of_their_branch() {
    let (server, api) = start(ApiMode::V1, |_| {}).await;
    load(&server, ["a/1", "a/2", "b"].map(String::from)).await;

    let txn = json!({"success": [
        get("a/1"),
        put("a/0", "new"),
        {"scan": {"prefix": "a/", "limit": 2}},
        {"count": {"prefix": "a/"}},
        {"delete_range": {"end": "a/2"}},
        get("a/1"),
        put("a/3", "late"),
        {"count": {}},
    ]});
    let results = api.post("txn", txn).await["results"].take();
    let cursor = &results[2]["scan"]["cursor"];
    let pairs = json!([{"key": "a/0", "value": "new"}, {"key": "a/1", "value": ""}]);
    assert_eq!(
        results,
        json!([
            {"get": {"key": "a/1", "value": ""}},
            {"put": {}},
            {"scan": {"pairs": pairs, "cursor": cursor}},
            {"count": {"count": 3}},
            {"delete_range": {"deleted": 2}},
            {"get": {"key": "a/1", "value": null}},
            {"put": {}},
            {"count": {"count": 3}},
        ])
    );

    api.put("a/4", "").await;
    assert_eq!(pages(&api, "scan", json!({"prefix": "a/", "cursor": cursor})).await, ["a/2 a/3"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_inserts_each_count_a_different_number() {
    let (_server, apis) = start_two(ApiMode::V1).await;
    let insert = async |n: usize| {
        let txn = json!({"success": [{"count": {"prefix": "a/"}}, put(&format!("a/{n}"), "")]});
        let response = apis[n % 2].post("txn?timeout_ms=60000", txn).await;
        response["results"][0]["count"]["count"].as_u64().unwrap()
    };
    let mut counts = join_all((0..6).map(insert)).await;
    counts.sort_unstable();
    assert_eq!(counts, [0, 1, 2, 3, 4, 5]);
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_range_is_rejected_unless_it_is_deleted_in_steps() {
    let (server, api) = start(ApiMode::V1, |_| {}).await;
    let fitting = limits::HTTP_DELETE_BYTES_MAX / limits::KEY_BYTES_MAX;
    load(&server, (0..fitting + 3).map(|n| format!("{n:00$}", limits::KEY_BYTES_MAX))).await;

    let delete = json!({"prefix": "0"});
    let txn = json!({"success": [put("a", 1), {"delete_range": delete}]});
    for (route, body) in [("delete_range", delete), ("txn", txn)] {
        let response = api.send(&format!("POST {route}?timeout_ms=60000"), body.to_string()).await;
        assert_eq!(response.error(), "413 TK4108");
    }
    assert_eq!(api.post("count?timeout_ms=60000", json!({})).await["count"], fitting + 3);

    for (limit, deleted, more) in [(1, 1, true), (10_000, fitting, true), (2, 2, false)] {
        let step = json!({"prefix": "0", "limit": limit});
        let response = api.post("delete_range?timeout_ms=60000", step).await;
        assert_eq!([&response["deleted"], &response["more"]], [&json!(deleted), &json!(more)]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn deletion_succeeds_beside_a_busy_key() {
    let (server, api) = start(ApiMode::V1, |_| {}).await;
    load(&server, (0..3000).map(|n| format!("a/{n}"))).await;

    let write = async {
        for n in 0..u64::MAX {
            api.put("a/2000?timeout_ms=60000", n.to_string()).await;
        }
    };
    let delete = api.post("delete_range?timeout_ms=60000", json!({"prefix": "a/"}));
    tokio::select! {
        () = write => unreachable!("the writer never ends"),
        response = delete => assert_eq!(response["deleted"], 3000),
    }
}

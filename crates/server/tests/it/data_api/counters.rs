//! Tests of `add`, alone and in transactions.

use super::*;

fn add(key: &str, delta: i64) -> Value {
    json!({"add": {"key": key, "delta": delta}})
}

#[tokio::test]
async fn add_creates_a_counter_and_keeps_its_deadline() {
    let (_server, api) = start(ApiMode::V1, |_| {}).await;
    let read = async || api.post("scan", json!({"versions": true})).await["pairs"][0].take();
    assert_eq!(api.post("add", json!({"key": "n", "ttl": 3600})).await["value"], "1");
    let created = read().await;
    assert!(created["expire_at_ms"].is_u64());

    let sum = api.post("add", json!({"key": "n", "delta": "-9007199254740994", "ttl": 9000})).await;
    assert_eq!(sum["value"], "-9007199254740993");
    assert_eq!(read().await["version"], sum["ts"]);

    let ops = [get("n"), add("n", 9_007_199_254_740_993), add("a", 1), add("n", 2), get("n")];
    let results = api.post("txn", json!({"success": ops})).await["results"].take();
    let values = results.as_array().unwrap().iter().flat_map(|it| it.as_object().unwrap().values());
    assert!(values.map(|it| &it["value"]).eq(["-9007199254740993", "0", "1", "2", "2"]));
    api.send("DELETE kv/a", "").await;
    assert_eq!(read().await["expire_at_ms"], created["expire_at_ms"]);

    let binary = api.post("add", json!({"key": "bg==", "encoding": "base64"})).await;
    assert_eq!(binary["value"], "Mw==");
}

#[tokio::test]
async fn invalid_counter_is_a_final_error_and_changes_nothing() {
    let (_server, api) = start(ApiMode::V1, |_| {}).await;
    for value in ["text".to_owned(), String::new(), i64::MAX.to_string()] {
        api.put("n", &value).await;
        let txn = json!({"success": [add("a", 1), put("b", 1), add("n", 1)]});
        for (line, body) in [("POST add", json!({"key": "n"})), ("POST txn", txn)] {
            let response = api.send(line, body.to_string()).await;
            assert_eq!(response.error(), "409 TK4117", "{line} {value}");
            assert_eq!(response.json()["retryable"], false);
        }
        assert_eq!(
            api.post("scan", json!({})).await["pairs"],
            json!([{"key": "n", "value": value}])
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn thirty_writers_need_at_most_one_commit_each() {
    let (server, apis) = start_two(ApiMode::V1).await;
    apis[0].put("a", "0").await;
    let before = requests(&server, "kv_prewrite").await;

    // The transactions name two counters in opposite orders.
    let write = async |n: usize| {
        let (route, body, sum) = match n % 3 {
            0 => ("add", json!({"key": "a"}), "/value"),
            1 => ("txn", json!({"success": [add("a", 1), add("b", 1)]}), "/results/0/add/value"),
            _ => ("txn", json!({"success": [add("b", 1), add("a", 1)]}), "/results/1/add/value"),
        };
        let response = apis[n % 2].post(&format!("{route}?timeout_ms=60000"), body).await;
        response.pointer(sum).unwrap().as_str().unwrap().parse::<usize>().unwrap()
    };
    let mut sums = join_all((0..30).map(write)).await;
    sums.sort_unstable();

    assert_eq!(sums, Vec::from_iter(1..=30));
    assert_eq!(apis[1].get("b").await.unwrap(), "20");
    assert!(requests(&server, "kv_prewrite").await - before <= 30.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn other_writes_get_their_turn_at_a_busy_counter() {
    let (_server, apis) = start_two(ApiMode::V1).await;
    let count = async |worker: usize| {
        loop {
            apis[worker % 2].post("add?timeout_ms=60000", json!({"key": "n"})).await;
        }
    };
    let reset = async {
        for _ in 0..5 {
            apis[0].put("n?timeout_ms=60000", "0").await;
            apis[0].post("set_ttl?timeout_ms=60000", json!({"key": "n", "ttl": 3600})).await;
        }
    };
    tokio::select! {
        _ = join_all((0..WORKERS).map(count)) => unreachable!("the writers never end"),
        () = reset => {}
    }
    assert!(apis[0].send("GET kv/n", "").await.headers.contains_key("tinykv-ttl"));
}

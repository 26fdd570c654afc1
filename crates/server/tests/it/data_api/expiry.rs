//! Tests of transactional keys with a TTL.

use testkit::eventually;

use super::*;

/// Returns the expiry time of a key that exists.
async fn expire_at_ms(api: &Api, key: &str) -> Option<u64> {
    let response = api.send(&format!("GET kv/{key}"), "").await;
    assert_eq!(response.status, 200, "{key}");
    let header = |name| response.headers.get(name).map(|number| number.parse::<u64>().unwrap());

    let now_ms = TimeStamp(header("tinykv-timestamp").unwrap()).physical_ms();
    let expire_at_ms = header("tinykv-expire-at-ms");
    assert_eq!(header("tinykv-ttl"), expire_at_ms.map(|ms| (ms - now_ms).div_ceil(1000)));
    expire_at_ms
}

#[tokio::test]
async fn every_write_can_set_a_ttl_and_the_key_expires_exactly() {
    for mode in [ApiMode::V1, ApiMode::V2] {
        let (_server, api) = start(mode, |_| {}).await;
        let expiring = |key| json!({"put": {"key": key, "value": "", "ttl": 3600}});
        api.put("a?ttl=3600", "").await;
        api.post("cas", json!({"key": "b", "expected": null, "value": "", "ttl": 3600})).await;
        api.post("txn", json!({"success": [expiring("c"), expiring("d")]})).await;

        let page = api.post("scan", json!({"versions": true})).await;
        for (index, key) in ["a", "b", "c", "d"].into_iter().enumerate() {
            let pair = &page["pairs"][index];
            assert_eq!(pair["expire_at_ms"], expire_at_ms(&api, key).await.unwrap());
            assert!((3000..=3600).contains(&pair["ttl"].as_u64().unwrap()), "{pair}");
        }
        assert_eq!(expire_at_ms(&api, "c").await, expire_at_ms(&api, "d").await);

        let set = api.post("set_ttl", json!({"key": "a", "ttl": 1})).await;
        let at = json!({"at": set["ts"], "versions": true});
        let deadline_ms = api.post("scan", at).await["pairs"][0]["expire_at_ms"].as_u64().unwrap();
        eventually("the key expires", async || api.get("a").await, Option::is_none).await;
        let deadline = TimeStamp::compose(deadline_ms, 0).0;
        assert_eq!(api.post("count", json!({"at": deadline - 1})).await["count"], 4);
        assert_eq!(api.post("count", json!({"at": deadline})).await["count"], 3);

        let renewal = api.send("POST set_ttl", r#"{"key": "a", "ttl": 60}"#).await;
        assert_eq!(renewal.error(), "404 TK4001");
    }
}

#[tokio::test]
async fn ttl_can_be_extended_and_removed_without_the_value() {
    let (_server, api) = start(ApiMode::V1, |_| {}).await;
    for key in ["a", "b", "c"] {
        api.put(&format!("{key}?ttl=3600"), key).await;
    }
    let first = expire_at_ms(&api, "a").await.unwrap();

    api.post("set_ttl", json!({"key": "a", "ttl": 7200})).await;
    assert!(expire_at_ms(&api, "a").await.unwrap() >= first + 3_600_000);
    let keep = |key| json!({"set_ttl": {"key": key, "ttl": null}});
    assert_eq!(
        api.post("txn", json!({"success": [keep("b"), keep("none"), put("c", "c")]})).await["results"],
        json!([{"set_ttl": {"found": true}}, {"set_ttl": {"found": false}}, {"put": {}}])
    );
    assert_eq!([expire_at_ms(&api, "b").await, expire_at_ms(&api, "c").await], [None, None]);
    assert_eq!(api.get("b").await.unwrap(), "b");
    assert_eq!(api.get("none").await, None);
}

#[tokio::test]
async fn write_that_compares_a_lease_never_commits_after_its_deadline() {
    let (_server, api) = start(ApiMode::V1, |_| {}).await;
    let granted = api.send("PUT kv/lease?ttl=1", "ada").await.headers["tinykv-timestamp"].clone();
    let page = api.post("scan", json!({"at": granted, "versions": true})).await;
    let deadline_ms = page["pairs"][0]["expire_at_ms"].as_u64().unwrap();

    let compare = json!([{"key": "lease", "value": "ada"}]);
    let txn = json!({"compare": compare, "success": [put("work", 1)], "versions": true});
    let deadline = Deadline::new("the lease expires");
    loop {
        deadline.check();
        let response = api.post("txn", txn.clone()).await;
        let ts = TimeStamp(response["ts"].as_str().unwrap().parse().unwrap());
        assert_eq!(response["succeeded"], ts.physical_ms() < deadline_ms);
        if response["succeeded"] == false {
            return;
        }
    }
}

//! Checks that the JSON API enforces roles and key prefixes, although it reaches the stores with
//! the node's own certificate.

use client::{Client, Keyspace, Security, WatchOptions, shell::http::send};
use serde_json::{Value, json};
use testkit::patient;
use tls::authority::Purpose;
use types::{Code, KeyMode};

use super::with_roles;
use crate::{
    data_api::watch::Events,
    encrypted::{TIMEOUT, TestCa, today},
};

#[tokio::test]
async fn every_key_of_every_operation_must_be_within_the_prefix() {
    let test_ca = TestCa::new();
    let roles = "orders = \"write orders/\"\nreports = \"read orders/\"\n";
    let server = with_roles(&test_ca, roles, |config| config.http.data_api = true).await;
    let scheduler = server.ready().scheduler.unwrap().to_string();
    let security = |name| Security::open(test_ca.issue(name, Purpose::Client, today())).unwrap();
    let [admin, orders, reports] = ["admin", "orders", "reports"].map(security);
    let client = Client::with_security([&scheduler], patient::options(), admin.clone());
    client.await.unwrap().create_keyspace(&Keyspace::new(7, "app")).await.unwrap();

    let own = "orders/1";
    let foreign = "other/1";
    let op = |name: &str, key| json!([{ name: {"key": key} }]);
    let put = |key| json!([{"put": {"key": key, "value": "v"}}]);
    let compare = |key| json!([{"key": key, "value": null}]);
    let range = |prefix| json!([{"prefix": prefix, "digest": "pAAAAAAAAAAAAAAAAAAAAAA"}]);
    let on = |name: &str, prefix| json!([{ name: {"prefix": prefix} }]);
    let cas = |key| json!({"key": key, "expected": null, "value": "v"});
    // Each row ends with whether the request is served for `orders` and for `reports`.
    let both = [true, true];
    let writer = [true, false];
    let neither = [false, false];
    let requests = [
        ("PUT kv/orders/1", Value::Null, writer),
        ("GET kv/orders%2F1", Value::Null, both),
        ("DELETE kv/orders/2", Value::Null, writer),
        ("GET kv/other/1", Value::Null, neither),
        ("GET kv/orders", Value::Null, neither),
        ("PUT kv/other/1", Value::Null, neither),
        ("DELETE kv/other/1", Value::Null, neither),
        ("POST cas", cas(own), writer),
        ("POST cas", cas(foreign), neither),
        ("POST scan", json!({"prefix": "orders/"}), both),
        ("POST scan", json!({"start": "orders/", "end": "orders0", "reverse": true}), both),
        ("POST scan", json!({"prefix": "orders/", "cursor": "YQ=="}), both),
        ("POST scan", json!({"prefix": "orders/", "cursor": "eg==", "reverse": true}), both),
        ("POST scan", json!({}), neither),
        ("POST scan", json!({"prefix": "orders"}), neither),
        ("POST scan", json!({"start": "orders/"}), neither),
        ("POST txn", json!({"compare": compare(own), "failure": op("get", own)}), both),
        ("POST txn", json!({"success": put(own)}), writer),
        ("POST txn", json!({"failure": op("delete", own)}), writer),
        ("POST txn", json!({"compare": compare(foreign)}), neither),
        ("POST txn", json!({"compare": range("orders/")}), both),
        ("POST txn", json!({"compare": range("orders")}), neither),
        ("POST txn", json!({"success": op("get", foreign)}), neither),
        ("POST txn", json!({"success": put(own), "failure": put(foreign)}), neither),
        ("POST txn", json!({"failure": op("delete", foreign)}), neither),
        ("POST count", json!({"prefix": "orders/"}), both),
        ("POST count", json!({"prefix": "orders"}), neither),
        ("POST add", json!({"key": "orders/n"}), writer),
        ("POST add", json!({"key": foreign}), neither),
        ("POST set_ttl", json!({"key": own, "ttl": null}), writer),
        ("POST set_ttl", json!({"key": foreign, "ttl": 1}), neither),
        ("POST txn", json!({"success": op("add", "orders/n")}), writer),
        ("POST txn", json!({"failure": op("add", foreign)}), neither),
        ("POST txn", json!({"failure": [{"set_ttl": {"key": own, "ttl": 1}}]}), writer),
        ("POST txn", json!({"success": on("scan", "orders/")}), both),
        ("POST txn", json!({"failure": on("scan", "o")}), neither),
        ("POST txn", json!({"success": on("count", "orders/")}), both),
        ("POST txn", json!({"success": on("count", "")}), neither),
        ("POST txn", json!({"success": on("delete_range", "orders/")}), writer),
        ("POST txn", json!({"failure": on("delete_range", "o")}), neither),
        ("POST delete_range", json!({"prefix": "orders/"}), writer),
        ("POST delete_range", json!({"start": "orders/"}), neither),
        ("POST delete_range", json!({"all": true}), neither),
    ];
    for query in ["mode=raw", "mode=txn", "keyspace=app&mode=raw", "keyspace=app&mode=txn"] {
        let request = async |security: &Security, line: &str, body: &str| {
            let line = format!("{}?{query}", line.replacen(' ', " /api/v1/", 1));
            send(security, &scheduler, &line, body, TIMEOUT).await.unwrap()
        };
        for key in ["b", foreign] {
            assert_eq!(request(&admin, &format!("PUT kv/{key}"), "secret").await.status, 204);
        }
        for (line, body, allowed) in &requests {
            for (caller, is_allowed) in [&orders, &reports].into_iter().zip(allowed) {
                let response = request(caller, line, &body.to_string()).await;
                let context = format!("{line}?{query} {body}: {}", response.body);
                let needs_txn = ["POST txn", "POST add", "POST set_ttl"].contains(line);
                match is_allowed {
                    true if needs_txn && query.ends_with("raw") => {
                        assert_eq!(response.status, 409, "{context}");
                    }
                    true => assert!(response.is_success(), "{context}"),
                    false => {
                        let problem: Value = serde_json::from_str(&response.body).unwrap();
                        assert_eq!((response.status, &problem["code"]), (403, &json!("TK2013")));
                    }
                }
                assert!(!response.body.contains("secret"), "{context}");
            }
        }
        assert_eq!(request(&admin, "GET kv/other/1", "").await.body, "secret");
    }

    for (prefix, status) in [("orders/", 200), ("orders", 403), ("", 403)] {
        for route in ["scan", "count"] {
            let line = format!("GET /api/v1/{route}?prefix={prefix}&mode=raw");
            assert_eq!(
                send(&reports, &scheduler, &line, "", TIMEOUT).await.unwrap().status,
                status
            );
        }
    }
}

#[tokio::test]
async fn watch_is_limited_to_the_current_prefix_of_its_caller() {
    let test_ca = TestCa::new();
    let roles = "reports = \"read orders/\"\n";
    let server = with_roles(&test_ca, roles, |config| config.http.data_api = true).await;
    let scheduler = server.ready().scheduler.unwrap().to_string();
    let security = |name| Security::open(test_ca.issue(name, Purpose::Client, today())).unwrap();
    let [admin, reports] = ["admin", "reports"].map(security);
    let client = Client::with_security([&scheduler], patient::options(), admin.clone());
    client.await.unwrap().create_keyspace(&Keyspace::new(7, "app")).await.unwrap();

    let client = Client::with_security([&scheduler], patient::options(), reports.clone());
    let client = client.await.unwrap().with_keyspace("app").await.unwrap();
    for (mode, name) in [(KeyMode::Raw, "raw"), (KeyMode::Txn, "txn")] {
        for (prefix, status) in [("orders/", 200), ("orders", 403), ("", 403)] {
            let line = format!("GET /api/v1/watch?prefix={prefix}&once=true&mode={name}");
            let response = send(&reports, &scheduler, &line, "", TIMEOUT).await.unwrap();
            assert_eq!(response.status, status, "{line}");

            let mut options = WatchOptions::prefix(prefix);
            options.key_mode = Some(mode);
            let code = client.watch(options).await.err().map(|error| error.code());
            assert_eq!(code, (status == 403).then_some(Code::RoleMissing), "{line}");
        }
    }

    let mut events =
        Events::open(&server, &reports, "prefix=orders/&keyspace=app&mode=txn", "").await;
    for target in ["orders/1?keyspace=DEFAULT", "other?keyspace=app", "orders/2?keyspace=app"] {
        let line = format!("PUT /api/v1/kv/{target}&mode=txn");
        assert!(send(&admin, &scheduler, &line, "v", TIMEOUT).await.unwrap().is_success());
    }
    assert_eq!(events.expect("put").await.unwrap()["key"], "orders/2");

    let path = test_ca.dir().join("roles.toml");
    let narrowed = std::fs::read_to_string(&path).unwrap().replace("orders/", "orders/public/");
    std::fs::write(path, narrowed).unwrap();
    assert_eq!(events.expect("error").await.unwrap()["code"], "TK2013");
    assert_eq!(events.expect("checkpoint").await, None);
}

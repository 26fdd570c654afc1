//! Tests prefix-restricted roles on nodes that adopt the API mode from their cluster.
#![cfg(feature = "cli")]

use client::{CertificateFiles, Client, Security};
use testkit::{block_on, patient};
use types::{ApiMode, Code, KeyMode};

use crate::{
    addresses::{certificates, run, start},
    processes::TINYKV,
};

#[test]
fn role_prefixes_follow_adopted_api_mode() {
    let root = tempfile::tempdir().unwrap();
    let root = root.path();
    let tls = certificates(root, &["127.0.0.1".to_owned()]);
    run(root, "cert issue --dir tls --name app --role write --prefix orders/");
    std::fs::write(root.join("tikv.toml"), "[storage]\napi-version = 2\nenable-ttl = true\n")
        .unwrap();
    let node = format!("start --memory {tls} --config security.roles-path=../tls/roles.toml");
    let v2 = "--config-file ../tikv.toml";

    for (scheduler, store) in [("", v2), (v2, "")] {
        let args = format!("{node} --roles scheduler --scheduler-addr 127.0.0.1:0 {scheduler}");
        let (_scheduler, ready) = start(TINYKV, root, "scheduler", &args);
        let endpoint = ready["scheduler"].as_str().unwrap();
        let listen_flags = "--addr 127.0.0.1:0 --status-addr 127.0.0.1:0";
        let args = format!("{node} --roles store {listen_flags} -e {endpoint} {store}");
        let _store = start(TINYKV, root, "store", &args);

        let [ca, cert, key] =
            ["ca", "app", "app-key"].map(|name| root.join(format!("tls/{name}.pem")));
        let security = Security::open(CertificateFiles { ca, cert, key }).unwrap();
        block_on(async {
            let client =
                Client::with_security([endpoint], patient::options(), security).await.unwrap();
            assert_eq!(client.cluster_state().await.unwrap().api_mode, ApiMode::V2);
            assert_eq!(client.default_key_mode().await.unwrap(), KeyMode::Txn);
            let changed = client.set_default_key_mode("DEFAULT", KeyMode::Raw).await;
            assert_eq!(changed.unwrap_err().code(), Code::RoleMissing);

            client.raw().put("orders/1", "value").await.unwrap();
            assert_eq!(
                client.raw().put("users/1", "value").await.unwrap_err().code(),
                Code::RoleMissing
            );

            let layout = client.layout();
            let stored = |key: &'static str| [layout.region_key(&layout.request_key(key.into()))];
            client.split_regions(&stored("orders/5")).await.unwrap();
            assert_eq!(
                client.split_regions(&stored("users/5")).await.unwrap_err().code(),
                Code::RoleMissing
            );
        });
    }
}

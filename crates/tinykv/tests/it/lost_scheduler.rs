//! Tests how real processes report a lost scheduler, and what a rebuild recovers.
#![cfg(feature = "cli")]

use serde_json::json;
use testkit::{
    address::unused_address,
    command::{Running, command, output},
    patient,
};
use tinykv::{Client, FeatureLevel, client::shell::policy::PolicyKind};

use crate::processes::TINYKV;

#[tokio::test]
async fn lost_scheduler_is_reported_and_rebuilt_with_a_backup() {
    let dir = tempfile::tempdir().unwrap();
    let address = unused_address().unwrap();
    let start = |line: &str| Running::start(TINYKV, dir.path(), &Vec::from_iter(line.split(' '))).0;
    let run = |code: i32, line: &str| {
        let (actual, out, err) = output(TINYKV, dir.path(), &Vec::from_iter(line.split(' ')));
        assert_eq!(actual, code, "{line}: {out}{err}");
        out + &err
    };
    let scheduler_in =
        |data| start(&format!("start --roles scheduler --data {data} --scheduler-addr {address}"));
    let store_address = unused_address().unwrap();
    let node = format!("start --data store --addr {store_address} --status-addr 127.0.0.1:0");
    let store_line = format!("{node} --roles store --config storage.api=v2 -e {address}");

    let scheduler = scheduler_in("lost");
    let mut store = start(&store_line);
    run(0, &format!("keyspaces create shop --id 7 -e {address}"));
    run(0, &format!("keyspaces disable shop -e {address}"));
    let client = patient::connect([address.to_string()]).await;
    add_policies(&client).await;
    let policies = client.policies().await.unwrap();
    let keyspaces = client.keyspaces().await.unwrap();
    assert_eq!((policies.len(), keyspaces.len()), (3, 2));
    run(0, &format!("backup backups -e {address}"));

    // An empty scheduler meets a running store.
    drop(scheduler);
    let mut scheduler = scheduler_in("empty");
    store.wait_for("scheduler belongs to another cluster");
    scheduler.wait_for("rejected a store of another cluster");
    let probe = format!("probe {address}");
    assert!(run(8, &probe).contains("recover scheduler"));

    // An empty scheduler meets a starting store.
    drop((store, scheduler));
    let scheduler = scheduler_in("empty");
    run(0, &probe);
    assert!(run(1, &store_line).contains("recover scheduler"));
    assert!(run(8, &probe).contains("recover scheduler"));
    drop(scheduler);

    // A store that is started with both roles may have lost nothing.
    assert!(run(1, &format!("{node} --scheduler-addr {address}")).contains("separate scheduler"));

    // The store can be read while it is stopped, and while it waits for its scheduler.
    let recover = "recover scheduler --backup backups --yes";
    assert!(
        run(0, &format!("{recover} --data offline --store-data store")).contains("2 keyspaces")
    );
    let mut store =
        Running(command(TINYKV, dir.path()).args(store_line.split(' ')).spawn().unwrap());
    store.wait_for("waiting for the scheduler");
    let plan = run(0, &format!("{recover} --data new --stores {store_address}"));
    assert!(plan.contains("2 keyspaces and 3 policy") && plan.contains("evictions"), "{plan}");
    let _scheduler = scheduler_in("new");
    let client = patient::connect([address.to_string()]).await;
    assert_eq!(client.feature_levels().await.unwrap().cluster, FeatureLevel::NEWEST);
    store.wait_for(": ready ");
    assert_eq!(client.keyspaces().await.unwrap(), keyspaces);
    assert_eq!(client.policies().await.unwrap(), policies);
    run(0, &probe);
}

/// Adds one policy of each kind.
async fn add_policies(client: &Client) {
    let rule = json!({"id": "r", "role": "learner", "count": 5, "location_labels": ["zone"]});
    let label = json!({
        "id": "p", "rule_type": "key-range", "labels": [{"key": "k", "value": "v"}],
        "data": [{"start_key": "", "end_key": ""}],
    });
    for (kind, definition) in [
        (PolicyKind::PlacementRules, json!({"group_id": "p", "rules": [rule]})),
        (PolicyKind::LabelRule, label),
        (PolicyKind::ResourceGroup, json!("opaque")),
    ] {
        client.set_policy(kind, "p", Some(&definition.to_string().into())).await.unwrap();
    }
}

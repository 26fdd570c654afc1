//! Tests that the open transactions and snapshots of tinykv's own client hold GC back.

use std::time::Duration;

use client::{Client, Security};
use proto::internal::{HoldVersionsRequest, placement_client::PlacementClient};
use serde_json::Value;
use server::{Roles, Server};
use testkit::eventually;
use testkit::patient;
use tls::authority::Purpose;
use types::{ApiMode, Code, TimeStamp};

use super::{
    TOO_OLD,
    automatic::{collect_quickly, connect, put, safe_point, wait_for},
    wait_for_versions,
};
use crate::{
    common::{cluster_with, dial, resign_leader, txn_at},
    encrypted::{TestCa, config, today},
};

/// Holds GC back at the current time, so that a slow machine has time to set the client barriers.
pub(super) async fn pause_gc(client: &Client) {
    let txns = client.txn();
    let ttl = Duration::from_secs(3600);
    let set = async || {
        let now = txns.timestamp().await.unwrap();
        txns.set_service_safe_point("test", now, ttl).await.unwrap()
    };
    eventually("the service safe point is set", set, |is_set| *is_set).await;
}

/// Waits until `clients` clients have a barrier, and then lets GC continue.
async fn resume_gc(server: &Server, client: &Client, clients: usize) -> Value {
    let state = wait_for(server, |state| barriers(state).len() == clients).await;
    client.txn().remove_service_safe_point("test").await.unwrap();
    state
}

fn barriers(state: &Value) -> &[Value] {
    state["transactions"].as_array().unwrap()
}

/// Waits until GC has advanced as far as a transaction at `start_ts` allows.
async fn wait_until_held_by(server: &Server, start_ts: TimeStamp) {
    let state = wait_for(server, |state| start_ts.0 - 1 <= safe_point(state).0).await;
    assert!(safe_point(&state) < start_ts, "{state}");
}

#[tokio::test]
async fn long_transaction_survives_gc_and_a_leader_change() {
    let server = cluster_with(ApiMode::V1, |config| {
        collect_quickly(config);
        config.node.schedulers = 3;
    })
    .await;
    let client = connect(&server).await;
    pause_gc(&client).await;
    put(&client, "a", "1").await;
    let seen = put(&client, "a", "2").await;
    let mut long = client.txn().begin_pessimistic().await.unwrap();
    long.put("locked", "1").await.unwrap();
    let snapshot = client.txn().snapshot(client.timestamp().await.unwrap());
    let last = put(&client, "a", "3").await;
    let mut store = txn_at(&server, b"a").await;
    resume_gc(&server, &client, 1).await;
    resign_leader(&server).await;
    wait_for(&server, |state| state["last_round"].is_object()).await;
    wait_until_held_by(&server, long.start_ts()).await;

    wait_for_versions(&mut store, "a", &[last.0, seen.0]).await;
    assert_eq!(long.get("a").await, Ok(Some("2".into())));
    long.put("b", "1").await.unwrap();
    long.commit().await.unwrap();
    assert_eq!(snapshot.get("a").await, Ok(Some("2".into())));

    drop(snapshot);
    wait_for_versions(&mut store, "a", &[last.0]).await;
    // A snapshot that is opened too late fails, and does not block GC.
    let expired = client.txn().snapshot(seen);
    assert!(expired.get("a").await.unwrap_err().to_string().contains(TOO_OLD));
    let later = put(&client, "a", "4").await;
    wait_for(&server, |state| later < safe_point(state)).await;
}

#[tokio::test]
async fn every_role_holds_gc_back_with_tls_and_keyspaces() {
    let test_ca = TestCa::new();
    let mut settings = config();
    collect_quickly(&mut settings);
    test_ca.enable_tls(&mut settings);
    settings.security.roles_path = test_ca.dir().join("roles.toml");
    let roles = "node = 'peer'\nreader = 'read'\nwriter = 'write'\nlimited = 'write orders/'\n";
    std::fs::write(&settings.security.roles_path, roles).unwrap();
    let server = Server::start(settings, Roles::ALL).await.unwrap();
    let admin = connect(&server).await;
    admin.create_keyspace(&client::Keyspace::new(7, "shop")).await.unwrap();
    let admin = admin.with_keyspace("shop").await.unwrap();
    pause_gc(&admin).await;

    let mut open = Vec::new();
    for name in ["reader", "limited", "writer"] {
        let security = Security::open(test_ca.issue(name, Purpose::Client, today())).unwrap();
        let endpoint = server.ready().scheduler.unwrap().to_string();
        let client = Client::with_security([endpoint], patient::options(), security).await.unwrap();
        let client = client.with_keyspace("shop").await.unwrap();
        put(&admin, "orders/1", name).await;
        open.push((name, client.txn().begin().await.unwrap(), client));
    }
    let last = put(&admin, "orders/1", "last").await;
    let state = resume_gc(&server, &admin, open.len()).await;

    // A writer can neither remove a client barrier nor run a round.
    let writer = &open[2].2;
    let barrier = barriers(&state)[0]["service_id"].as_str().unwrap();
    let removed = writer.txn().remove_service_safe_point(barrier).await;
    assert_eq!(removed.unwrap_err().code(), Code::RoleMissing);
    let round = writer.collect_garbage(Duration::from_secs(1)).await;
    assert_eq!(round.unwrap_err().code(), Code::RoleMissing);

    for (name, txn, _) in open {
        wait_until_held_by(&server, txn.start_ts()).await;
        assert_eq!(txn.get("orders/1").await, Ok(Some(name.into())));
    }
    wait_for(&server, |state| last < safe_point(state)).await;
}

#[tokio::test]
async fn forgotten_transaction_holds_gc_back_for_at_most_a_day() {
    const DAY_MS: u64 = 24 * 3600 * 1000;
    let week = Duration::from_millis(7 * DAY_MS);
    let server = cluster_with(ApiMode::V1, |config| config.gc.life_time = week).await;
    let client = connect(&server).await;
    let now_ms = client.timestamp().await.unwrap().physical_ms();
    let mut placement = PlacementClient::new(dial(server.ready().scheduler).await);

    for (age_days, held_days) in [(6, 6), (30, 8)] {
        let request = HoldVersionsRequest {
            cluster_id: client.cluster_id().0,
            client_id: 1,
            oldest_ts: Some(TimeStamp::compose(now_ms - age_days * DAY_MS, 1).0),
        };
        placement.hold_versions(request).await.unwrap();

        let state = wait_for(&server, |_| true).await;
        let held = TimeStamp(barriers(&state)[0]["safe_point"].as_u64().unwrap());
        assert_eq!((now_ms + DAY_MS / 2 - held.physical_ms()) / DAY_MS, held_days);
    }
}

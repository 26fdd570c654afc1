//! Tests that clients and neighbours outlive a store that was decommissioned and forgotten.
#![cfg(feature = "cli")]

use client::{
    WatchEvent, WatchOptions,
    shell::{gc::LIFE_TIME_MIN, verify::Verifier},
};
use testkit::command::{Running, output};
use testkit::{WithDeadline as _, eventually, eventually_blocking};
use tinykv::{Cluster, Key, KeyRange};

use crate::{
    backup::{local_repository, put_all, run, take_backup},
    embedded::Patient,
    processes::{EPHEMERAL_PORTS, TINYKV},
};

#[tokio::test(flavor = "multi_thread")]
async fn clients_with_a_route_to_a_forgotten_store_keep_working() {
    let builder =
        Cluster::builder().stores(4).configure(|it| it.schedule.leader_schedule_limit = 0);
    let cluster = builder.start().await.unwrap();
    let faults = cluster.patient_faults();
    faults.wait_for_replication().await.unwrap();

    // Each client caches the route, and then stays idle.
    let mut clients = Vec::new();
    for _ in 0..5 {
        clients.push(cluster.patient_client().await);
        put_all(clients.last().unwrap(), &[("k".into(), "old".into())]).await;
    }
    let [writer, watcher, backup, collector, verifier] = &clients[..] else { unreachable!() };
    let mut watch = watcher.watch(WatchOptions::prefix("k")).await.unwrap();

    let leader = faults.region_of(Key::txn("k")).await.unwrap().leader;
    let id = cluster.node_info(leader).unwrap().id.to_string();
    faults.crash(leader).await.unwrap();
    assert_eq!(run(&cluster, &["stores", "remove", &id], b"").0, Some(0));
    let stores = async || writer.stores().await.unwrap().len();
    eventually("the store is a tombstone", stores, |count| *count == 3).await;
    assert_eq!(run(&cluster, &["stores", "forget"], b"").0, Some(0));

    put_all(writer, &[("k".into(), "new".into())]).await;
    loop {
        let event = watch.next().with_deadline().await.unwrap().unwrap();
        if matches!(event, WatchEvent::Put { value, .. } if value == "new") {
            break;
        }
    }

    let dir = tempfile::tempdir().unwrap();
    take_backup(backup, &local_repository(dir.path())).await.unwrap();
    assert!(collector.collect_garbage(LIFE_TIME_MIN).await.unwrap().is_some());

    let mut checks = Vec::new();
    let verifier = Verifier::new(verifier.clone(), 0);
    verifier.run(vec![KeyRange::all()], |part| checks.extend(part)).await.unwrap();
    assert!(!checks.is_empty() && checks.iter().all(|check| check.majority().is_some()));
}

#[test]
fn removed_store_stops_alone_and_is_skipped_at_the_next_start() {
    let dir = tempfile::tempdir().unwrap();
    let dev = "dev --data data --stores 2 --config replication.max-replicas=1";
    let args: Vec<&str> = dev.split(' ').chain(EPHEMERAL_PORTS).collect();
    let ok = |ready: &serde_json::Value, line: &str| {
        let endpoint = ["-e", ready["scheduler"].as_str().unwrap()];
        let args: Vec<&str> = line.split(' ').chain(endpoint).collect();
        let (code, text, error) = output(TINYKV, dir.path(), &args);
        assert_eq!(code, 0, "{line}: {error}");
        text
    };

    let (mut process, ready) = Running::start(TINYKV, dir.path(), &args);
    ok(&ready, "put a 1");
    let stores = ok(&ready, "stores -o plain");
    let first = stores.split_whitespace().next().unwrap();
    ok(&ready, &format!("stores remove {first}"));
    process.wait_for("stopping a removed store");

    let address = ready["stores"][0].as_str().unwrap();
    let is_open = || std::net::TcpStream::connect(address).is_ok();
    eventually_blocking("the removed store closes its port", is_open, |is_open| !is_open);
    ok(&ready, "put b 2");
    ok(&ready, "stores forget");
    process.stop();

    let (process, ready) = Running::start(TINYKV, dir.path(), &args);
    assert_eq!(ready["stores"].as_array().unwrap().len(), 1);
    assert_eq!([ok(&ready, "get a"), ok(&ready, "get b")], ["1\n", "2\n"]);
    process.stop();
}

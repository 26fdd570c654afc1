//! Tests writes of transactional keys beside other writers.

use testkit::eventually_blocking;
use tinykv::ApiMode;

use super::Fixture;
use crate::embedded::Patient as _;

#[test]
fn writes_and_range_deletions_succeed_beside_a_busy_key() {
    let fixture = Fixture::start(ApiMode::V1);
    fixture.import_txn(1500);
    let txns = fixture.runtime.block_on(fixture.cluster.patient_client()).txn();
    let writer = fixture.runtime.spawn(async move {
        loop {
            txns.transaction(async |txn| txn.put("k0700", "busy").await).await.unwrap();
        }
    });

    for _ in 0..5 {
        fixture.ok(&["put", "k0700", "busy"]);
        fixture.ok(&["cas", "k0700", "busy", "busy"]);
    }
    fixture.ok(&["delete", "k0700"]);
    fixture.ok(&["delete", "--prefix", "k", "--yes"]);
    assert!(!writer.is_finished());
    writer.abort();
    assert_eq!(fixture.ok(&["scan", "--keys-only", "-o", "plain"]).replace("k0700\n", ""), "");
}

#[test]
fn failed_range_deletion_reports_how_far_it_got() {
    let fixture = Fixture::start(ApiMode::V1);
    fixture.import_txn(2100);
    let _holder = fixture.runtime.block_on(async {
        let client = fixture.cluster.patient_client().await;
        let mut holder = client.txn().begin_pessimistic().await.unwrap();
        holder.lock_keys(["k2099"]).await.unwrap();
        holder
    });

    // On a slow machine, the first batch can time out as well.
    let delete = || {
        fixture.import_txn(2099);
        let result = fixture.run(&["delete", "--prefix", "k", "--yes", "--timeout", "2s"]);
        assert_ne!(result.code, Some(0));
        result.stderr
    };
    eventually_blocking("the first batch is deleted", delete, |stderr| {
        stderr.contains("stopped after deleting 2048 keys: ")
    });
}

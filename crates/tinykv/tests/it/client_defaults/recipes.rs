//! Runs the manual's recipes for retries and transactions, each with the fault that it is about.

use std::cell::Cell;

use client::{AmbiguousWrites, Client, Error, Kind, RawClient, Transaction, TxnClient};
use tinykv::{Bytes, Cluster, KeyRange, Node};

use super::{
    options,
    relay::{Fault, Relay},
};
use crate::embedded::Patient;

const FAULTS: [Fault; 2] = [Fault::LostResponse, Fault::LateRequest];

async fn start() -> Cluster {
    Cluster::builder().start().await.unwrap()
}

async fn put(txns: &TxnClient, key: &'static str, value: &'static str) {
    txns.transaction(async |txn| txn.put(key, value).await).await.unwrap();
}

async fn get(txns: &TxnClient, key: &'static str) -> Bytes {
    txns.begin().await.unwrap().get(key).await.unwrap().unwrap_or_default()
}

include!("pay.rs.in");

#[test]
fn manual_shows_the_tested_payment() {
    let manual = include_str!("../../../../../docs/clients/retries.md");
    assert!(manual.contains(include_str!("pay.rs.in")));
}

#[tokio::test]
async fn request_id_applies_an_undetermined_payment_once() {
    for fault in FAULTS {
        for is_rerun_first in [false, true] {
            let cluster = start().await;
            let (relay, client) = Relay::start(&cluster).await;
            let txns = client.txn();
            put(&txns, "balance", "100").await;
            let attempts = Cell::new(0);
            let run = async |request_id| {
                txns.transaction(async |txn| {
                    attempts.set(attempts.get() + 1);
                    pay(txn, request_id, 70).await
                })
                .await
            };

            relay.break_next("KvPrewrite", fault);
            assert_eq!(run("request/1").await.unwrap_err().kind(), Kind::Undetermined);
            assert_eq!(attempts.get(), 1, "an undetermined commit should not be repeated");
            relay.heal();

            if !is_rerun_first {
                relay.deliver().await;
            }
            assert_eq!(run("request/1").await, Ok(true), "{fault:?}");
            relay.deliver().await;
            assert_eq!(run("request/2").await, Ok(false));
            assert_eq!(get(&txns, "balance").await, "30");
        }
    }
}

#[tokio::test]
async fn request_id_covers_a_first_attempt_that_commits_during_the_rerun() {
    let cluster = start().await;
    let (relay, client) = Relay::start(&cluster).await;
    let txns = client.txn();
    put(&txns, "balance", "200").await;
    let sign_up = async |txn: &mut Transaction| {
        let is_repeat = txn.get("request/1").await?.is_some();
        relay.deliver().await;
        if !is_repeat {
            txn.insert("email/ada", "").await?;
        }
        pay(txn, "request/1", 70).await
    };

    relay.break_next("KvPrewrite", Fault::LateRequest);
    assert_eq!(txns.transaction(sign_up).await.unwrap_err().kind(), Kind::Undetermined);
    relay.heal();
    assert_eq!(txns.transaction(sign_up).await, Ok(true));
    assert_eq!(get(&txns, "balance").await, "130");
}

#[tokio::test]
async fn commit_learns_its_outcome_after_a_lost_response() {
    let cluster = start().await;
    let (relay, client) = Relay::start(&cluster).await;
    let txns = client.txn();

    // A read of another key makes the commit use two phases.
    let mut txn = txns.begin().await.unwrap();
    txn.get("other").await.unwrap();
    txn.put("a", "1").await.unwrap();
    relay.break_next("KvCommit", Fault::LostResponse);
    assert!(txn.commit().await.unwrap().is_some());
    assert_eq!(get(&txns, "a").await, "1");
}

#[tokio::test]
async fn raw_put_is_resent_only_on_request() {
    let cluster = start().await;
    let (relay, client) = Relay::start(&cluster).await;
    let raw = client.raw();

    relay.break_next("RawPut", Fault::LateRequest);
    assert_eq!(raw.put("job", "queued").await.unwrap_err().kind(), Kind::Undetermined);
    assert_eq!(raw.get("job").await, Ok(None));
    relay.deliver().await;
    assert_eq!(raw.get("job").await, Ok(Some("queued".into())));

    let resending = client.raw().with_ambiguous_writes(AmbiguousWrites::Retry);
    for (fault, value) in FAULTS.into_iter().zip(["1", "2"]) {
        relay.break_next("RawPut", fault);
        resending.put("own", value).await.unwrap();
        assert_eq!(raw.get("own").await, Ok(Some(value.into())));
    }
}

/// Returns whether the owner of `token` has the lease.
async fn claim(raw: &RawClient, token: &'static str) -> client::Result<bool> {
    let (has_swapped, previous) =
        raw.compare_and_swap("lease", None, Some(token.into()), None).await?;
    Ok(has_swapped || previous == Some(token.into()))
}

#[tokio::test]
async fn token_resolves_an_undetermined_swap() {
    for fault in FAULTS {
        let cluster = start().await;
        let (relay, client) = Relay::start(&cluster).await;
        let raw = client.raw();

        relay.break_next("RawCompareAndSwap", fault);
        assert_eq!(claim(&raw, "mine").await.unwrap_err().kind(), Kind::Undetermined);
        assert_eq!(claim(&raw, "mine").await, Ok(true));
        relay.deliver().await;
        assert_eq!(claim(&raw, "theirs").await, Ok(false));
    }
}

#[tokio::test]
async fn own_retry_loop_loses_no_update_in_any_mode() {
    let cluster = start().await;
    let txns = cluster.patient_client().await.txn();
    for mode in ["serializable", "optimistic", "pessimistic"] {
        put(&txns, "balance", "100").await;
        let mut conflicts = 0;
        loop {
            let mut txn = match mode {
                "serializable" => txns.begin().await.unwrap(),
                "optimistic" => txns.begin_optimistic().await.unwrap(),
                _ => txns.begin_pessimistic().await.unwrap(),
            };
            if conflicts == 0 {
                put(&txns, "balance", "150").await;
            }

            let attempt = async {
                pay(&mut txn, mode, 10).await?;
                txn.commit().await
            };
            match attempt.await {
                Err(Error::WriteConflict { .. }) => conflicts += 1,
                result => break assert!(result.unwrap().is_some()),
            }
        }
        assert_eq!((get(&txns, "balance").await, conflicts), ("140".into(), 1), "{mode}");
    }
}

#[tokio::test]
async fn snapshot_keeps_a_scan_of_busy_keys_from_failing_the_commit() {
    let cluster = start().await;
    let txns = cluster.patient_client().await.txn();
    let busy = || KeyRange::new("busy/", "busy0");
    let mut scanning = txns.begin().await.unwrap();
    let mut using_snapshot = txns.begin().await.unwrap();
    scanning.scan(busy(), 10).await.unwrap();
    txns.snapshot(using_snapshot.start_ts()).scan(busy(), 10).await.unwrap();
    put(&txns, "busy/1", "new").await;

    scanning.put("report/1", "").await.unwrap();
    using_snapshot.put("report/2", "").await.unwrap();
    assert_eq!(scanning.commit().await.unwrap_err().kind(), Kind::Conflict);
    using_snapshot.commit().await.unwrap();
}

#[tokio::test]
async fn first_connection_needs_one_member_and_can_be_retried() {
    let cluster = Cluster::builder().schedulers(3).start().await.unwrap();
    let faults = cluster.patient_faults();
    faults.wait_for_replication().await.unwrap();
    let endpoints = cluster.endpoints();

    faults.crash(Node::Scheduler(1)).await.unwrap();
    assert!(Client::connect(&endpoints[..1], options()).await.unwrap_err().is_retryable());
    Client::connect(&endpoints, options()).await.unwrap().timestamp().await.unwrap();

    faults.restart(Node::Scheduler(1)).await.unwrap();
    let connect = async || Client::connect(&endpoints[..1], options()).await;
    testkit::eventually("the client connects", connect, Result::is_ok).await.unwrap();
}

//! Tests that stores clean up abandoned locks. With roles, a store needs its own certificate to
//! reach a primary on the other store.

use proto::{
    kvrpcpb::{Op, PrepareFlashbackToVersionRequest, PrewriteRequest},
    tikvpb::tikv_client::TikvClient,
};
use testkit::eventually;
use testkit::wire;
use types::{Bytes, key};

use super::rig::{MINUTE, Rig, call, lock, prewrite};

/// client-go's backoff for a busy store, and then for a prewrite, a timestamp and a commit.
const CLIENT_GO_RETRIES_S: u64 = 600 + 80 + 30 + 82;

/// Returns a primary and a secondary on different stores, and a start timestamp in the past.
async fn begin(rig: &Rig) -> (Bytes, Bytes, u64) {
    let ts = rig.now().await - MINUTE;
    (rig.key(&format!("accounts/{ts}")), rig.key(&format!("orders/{ts}")), ts)
}

async fn plant(rig: &Rig, request: PrewriteRequest) {
    let key = request.mutations[0].key.clone();
    assert_eq!(call!(rig, "write", &key, Prewrite(request)).errors, []);
}

async fn set_grace_period(rig: &Rig, period: &str) {
    let body = format!(r#"{{"gc.lock-grace-period": "{period}"}}"#);
    assert_eq!(rig.http("POST /pd/api/v1/config", &body).await.0, 200);
}

/// Waits until `key` has no lock, and returns the type of its write record.
async fn outcome(rig: &Rig, key: &Bytes) -> Option<Op> {
    let read = async || rig.records(key).await;
    let records = eventually("the lock is resolved", read, |records| records.lock.is_none()).await;
    records.writes.first().map(|write| write.r#type())
}

#[tokio::test]
async fn known_outcome_is_applied_while_a_slow_client_can_still_commit() {
    let rig = &Rig::v2_keyspace().await;
    let default = config::Config::default().gc.lock_grace_period;
    assert!(default.as_secs() > CLIENT_GO_RETRIES_S);
    set_grace_period(rig, &format!("{}s", default.as_secs())).await;
    let (_, slow, slow_ts) = begin(rig).await;
    plant(rig, prewrite(&slow, &slow, slow_ts, 1)).await;

    // A client dies after the commit of its primary, and leaves several pages of locks.
    let (primary, _, ts) = begin(rig).await;
    let keys: Vec<_> = (0..3000).map(|n| rig.key(&format!("orders/z{n:04}"))).collect();
    let mutations = keys.iter().map(|key| wire::put(key.clone(), "new".into())).collect();
    plant(rig, prewrite(&primary, &primary, ts, 1)).await;
    plant(rig, PrewriteRequest { mutations, ..prewrite(&primary, &primary, ts, 1) }).await;
    let commit = async |key: &Bytes, ts| {
        let request = wire::commit(None, ts, rig.now().await, vec![key.clone()]);
        assert_eq!(call!(rig, "write", key, Commit(request)).error, None);
    };
    commit(&primary, ts).await;

    // Another one dies after the last prewrite of an async commit.
    let (primary, secondary, ts) = begin(rig).await;
    for key in [&primary, &secondary] {
        let secondaries = vec![secondary.clone()];
        plant(
            rig,
            PrewriteRequest {
                use_async_commit: true,
                secondaries,
                ..prewrite(key, &primary, ts, 1)
            },
        )
        .await;
    }

    assert_eq!(outcome(rig, &secondary).await, Some(Op::Put));
    for n in [0, 1022, 1023, 1024, 2999] {
        assert_eq!(outcome(rig, &keys[n]).await, Some(Op::Put));
    }
    commit(&slow, slow_ts).await;
}

#[tokio::test]
async fn only_abandoned_transactions_are_decided() {
    let rig = &Rig::v1().await;

    // These must stay: a live primary's expired secondary, a made-up timestamp and a fence.
    let (primary, live, ts) = begin(rig).await;
    plant(rig, prewrite(&primary, &primary, ts, 3_600_000)).await;
    plant(rig, prewrite(&live, &primary, ts, 1)).await;
    let (_, made_up, _) = begin(rig).await;
    plant(rig, prewrite(&made_up, &made_up, 10, 1)).await;
    let (_, fence, version) = begin(rig).await;
    let (context, address) = rig.route(&fence).await;
    let request = PrepareFlashbackToVersionRequest {
        context: Some(context),
        start_key: fence.clone(),
        end_key: key::successor(&fence),
        start_ts: rig.now().await,
        version,
    };
    let mut store = TikvClient::new(rig.channel("admin", &address));
    let response = store.kv_prepare_flashback_to_version(request).await.unwrap();
    assert_eq!(response.into_inner(), Default::default());

    let mut expected = Vec::new();
    for (use_async_commit, prewritten, result) in [
        (false, 0..2, Op::Rollback),
        (false, 1..2, Op::Rollback),
        (true, 0..2, Op::Put),
        (true, 0..1, Op::Rollback),
        (true, 1..2, Op::Rollback),
    ] {
        let (primary, secondary, ts) = begin(rig).await;
        for key in &[primary.clone(), secondary.clone()][prewritten] {
            let mut request =
                PrewriteRequest { use_async_commit, ..prewrite(key, &primary, ts, 1) };
            request.secondaries.extend(use_async_commit.then(|| secondary.clone()));
            plant(rig, request).await;
            expected.push((key.clone(), Some(result)));
        }
    }
    for op in [Op::PessimisticLock, Op::SharedPessimisticLock] {
        let (primary, secondary, ts) = begin(rig).await;
        for (key, op) in [(&primary, Op::PessimisticLock), (&secondary, op)] {
            let mut request = lock(key, &primary, ts, 1);
            request.mutations[0].set_op(op);
            assert_eq!(call!(rig, "write", key, PessimisticLock(request)).errors, []);
            expected.push((key.clone(), None));
        }
    }

    set_grace_period(rig, "1ms").await;
    for (key, result) in expected {
        assert_eq!(outcome(rig, &key).await, result, "{key:?}");
    }
    for key in [live, made_up, fence] {
        assert!(rig.records(&key).await.lock.is_some(), "{key:?}");
    }
}

//! Tests of restricted callers with pipelined transactions, shared locks and lock wait lists.

use proto::{
    kvrpcpb::{
        BufferBatchGetRequest, FlushRequest, GetLockWaitInfoRequest, Op, PessimisticLockRequest,
        ResolveLockRequest, ScanLockRequest,
    },
    tikvpb::{batch_commands_request::request::Cmd as Command, tikv_client::TikvClient},
};
use testkit::eventually;
use testkit::wire::{self, Via};
use types::Bytes;

use super::rig::{Rig, call, lock};

/// A lock TTL that outlasts any test, in milliseconds.
const LIVE: u64 = 3_600_000;

fn flush(key: &Bytes, primary: &Bytes, start_ts: u64, generation: u64) -> FlushRequest {
    let mutations = vec![wire::put(key.clone(), "new".into())];
    let primary_key = primary.clone();
    let lock_ttl = LIVE;
    FlushRequest { mutations, primary_key, start_ts, generation, lock_ttl, ..Default::default() }
}

fn share(key: &Bytes, primary: &Bytes, start_ts: u64) -> PessimisticLockRequest {
    let mut request = lock(key, primary, start_ts, LIVE);
    request.mutations[0].set_op(Op::SharedPessimisticLock);
    request
}

#[tokio::test(flavor = "multi_thread")]
async fn limited_writer_flushes_only_its_own_keys_and_transactions() {
    let rig = Rig::v2_keyspace().await;
    let inside = rig.key("orders/1");
    let outside = rig.key("accounts/1");
    let start_ts = rig.now().await;
    let keys = vec![outside.clone()];
    for command in [
        Command::Flush(flush(&outside, &inside, start_ts, 1)),
        Command::Flush(flush(&inside, &outside, start_ts, 1)),
        Command::BufferBatchGet(BufferBatchGetRequest { keys, version: start_ts, context: None }),
    ] {
        for via in [Via::Unary, Via::Batch] {
            let rejected = rig.send("orders", via, &inside, command.clone()).await.unwrap_err();
            assert_eq!(rejected.code(), tonic::Code::PermissionDenied);
        }
    }
    let by_reader = Command::Flush(flush(&inside, &inside, start_ts, 1));
    assert!(rig.send("reports", Via::Batch, &inside, by_reader).await.is_err());

    assert_eq!(
        call!(rig, "orders", &inside, Flush(flush(&inside, &inside, start_ts, 1))).errors,
        []
    );
    let rollback = wire::resolve_lock(None, start_ts, 0);
    assert_eq!(call!(rig, "orders", &inside, ResolveLock(rollback)).error, None);
    assert_eq!(rig.records(&inside).await.lock, None);

    let other_ts = rig.now().await;
    assert_eq!(
        call!(rig, "write", &inside, Flush(flush(&inside, &outside, other_ts, 1))).errors,
        []
    );
    let before = rig.records(&inside).await;
    let replaced = call!(rig, "orders", &inside, Flush(flush(&inside, &inside, other_ts, 2)));
    assert!(replaced.errors[0].abort.contains("permission denied"), "{replaced:?}");
    assert_eq!(rig.records(&inside).await, before);
    let own_ts = rig.now().await;
    let blocked = call!(rig, "orders", &inside, Flush(flush(&inside, &inside, own_ts, 1)));
    assert_ne!(blocked.errors[0].locked.as_ref().unwrap().primary_lock, outside);
}

#[tokio::test(flavor = "multi_thread")]
async fn limited_reader_neither_learns_nor_resolves_the_primaries_of_holders() {
    let rig = Rig::v1().await;
    let key = rig.key("orders/parent");
    let mut holders = Vec::new();
    for primary in [rig.key("accounts/1"), rig.key("accounts/2")] {
        let start_ts = rig.now().await;
        let request = lock(&primary, &primary, start_ts, LIVE);
        assert_eq!(call!(rig, "write", &primary, PessimisticLock(request)).errors, []);
        assert_eq!(
            call!(rig, "write", &key, PessimisticLock(share(&key, &primary, start_ts))).errors,
            []
        );
        holders.push(start_ts);
    }

    for keys in [Vec::new(), vec![key.clone()]] {
        let rollback = ResolveLockRequest { start_version: holders[1], keys, ..Default::default() };
        assert!(call!(rig, "reports", &key, ResolveLock(rollback)).error.is_some());
    }

    let start_key = rig.key("orders/");
    let end_key = rig.key("orders0");
    let max_version = holders[1];
    let scan = ScanLockRequest { start_key, end_key, max_version, ..Default::default() };
    let found = call!(rig, "reports", &key, ScanLock(scan));
    assert!(found.locks[0].shared_lock_infos.iter().map(|lock| lock.lock_version).eq(holders));
    assert!(!format!("{found:?}").contains("accounts/"), "{found:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_wait_list_has_only_keys_under_the_prefix() {
    let rig = Rig::v1().await;
    // Both keys are in one region, but only the first key is under the prefix `orders/`.
    let inside = rig.key("orders/1");
    let outside = rig.key("payments/1");
    let holder = rig.now().await;
    let waiter = rig.now().await;
    for key in [&inside, &outside] {
        assert_eq!(
            call!(rig, "write", key, PessimisticLock(lock(key, key, holder, LIVE))).errors,
            []
        );
    }

    let keep_waiting = async |key: &Bytes| loop {
        call!(rig, "write", key, PessimisticLock(lock(key, key, waiter, LIVE)));
    };
    let address = rig.route(&inside).await.1;
    let waited_keys = async |caller| {
        let mut store = TikvClient::new(rig.channel(caller, &address));
        let response = store.get_lock_wait_info(GetLockWaitInfoRequest::default()).await.unwrap();
        response.into_inner().entries.into_iter().map(|entry| entry.key).collect::<Vec<_>>()
    };
    let check = async {
        let lists = async || (waited_keys("read").await, waited_keys("reports").await);
        let (_, limited) = eventually("both requests wait", lists, |(all, limited)| {
            all.len() == 2 && !limited.is_empty()
        })
        .await;
        assert_eq!(limited, std::slice::from_ref(&inside));
    };

    tokio::select! {
        () = check => {}
        _ = Box::pin(keep_waiting(&inside)) => {}
        _ = Box::pin(keep_waiting(&outside)) => {}
    }
}

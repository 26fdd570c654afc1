//! Tests the locks of a faulty client, whose primary or secondaries are not valid keys.

use std::time::Duration;

use client::{Client, WatchEvent, WatchOptions, WatchStart};
use proto::{
    internal::{EndTransactionRequest, store_monitor_client::StoreMonitorClient},
    kvrpcpb::{self, CleanupRequest, FlushRequest, PessimisticLockRequest, PrewriteRequest},
};
use server::Server;
use testkit::{WithDeadline as _, eventually};
use testkit::{
    http::http,
    patient,
    wire::{self, Txn},
};
use txn::commands::{Mutation, Prewrite};
use types::{ApiMode, Bytes, KeyMode, KeyRange, TimeStamp, limits};

use crate::common::{cluster_with, dial, now, txn_at};

struct Fixture {
    server: Server,
    client: Client,
    txn: Txn,
    /// Keys that no request can lock.
    invalid: Vec<Bytes>,
}

impl Fixture {
    /// Starts a cluster whose store does not clean up locks.
    async fn start(api: ApiMode) -> Fixture {
        let server = cluster_with(api, |config| config.gc.lock_grace_period = Duration::ZERO).await;
        let client = patient::connect([server.ready().scheduler.unwrap().to_string()]).await;
        let mut txn = txn_at(&server, &client.txn_layout().request_key("k".into())).await;
        let mut invalid = vec![Bytes::new(), vec![b'x'; limits::KEY_BYTES_MAX + 5].into()];
        if api == ApiMode::V2 {
            txn.context.set_api_version(kvrpcpb::ApiVersion::V2);
            invalid.extend(["order/1".into(), "r\0\0\0raw".into()]);
        }
        Fixture { server, client, txn, invalid }
    }

    fn key(&self, name: &str) -> Bytes {
        self.client.txn_layout().request_key(name.to_owned().into())
    }

    /// Stores an expired lock without the service's checks, as earlier releases did.
    async fn plant(&self, ts: u64, key: Bytes, primary: Bytes, secondaries: Vec<Bytes>) {
        let prewrite = Prewrite {
            mutations: vec![Mutation { key, value: "v".into(), ..Mutation::default() }],
            primary,
            start_ts: TimeStamp(ts),
            lock_ttl: 1,
            use_async_commit: !secondaries.is_empty(),
            secondaries,
            ..Prewrite::default()
        };
        let context = rpc::convert::context(Some(&self.txn.context));
        let written = self.server.storage().unwrap().txn_write(&context, prewrite).await;
        assert_eq!(written.unwrap().unwrap().errors, []);
    }

    /// Plants one transaction for each wrong primary and secondary. Returns their start timestamps.
    async fn plant_all(&self) -> Vec<u64> {
        // In API v2, the valid keys are outside the client's keyspace.
        let mut planted = Vec::new();
        for wrong in self.invalid.iter().cloned().chain(["table/1".into(), "xenon/1".into()]) {
            let ts = now(&self.server).await;
            self.plant(ts, self.key(&format!("k{ts}")), wrong.clone(), Vec::new()).await;

            let async_ts = now(&self.server).await;
            let key = self.key(&format!("k{async_ts}"));
            self.plant(async_ts, key.clone(), key, vec![wrong, "melon".into()]).await;
            planted.extend([ts, async_ts]);
        }
        planted
    }

    fn has_locks(&self) -> bool {
        let find = |snapshot: &dyn engine::Snapshot| {
            txn::find_locks(snapshot, &KeyRange::all(), |_| true, 1)
        };
        let found = self.server.storage().unwrap().txn_inspect_local(&Default::default(), find);
        !found.unwrap().0.is_empty()
    }
}

#[tokio::test]
async fn lock_that_could_never_be_resolved_is_rejected() {
    for api in [ApiMode::V1, ApiMode::V2] {
        let test = Fixture::start(api).await;
        let mut store = test.txn.client.clone();
        let context = || Some(test.txn.context.clone());
        let ts = now(&test.server).await;
        let mutations = vec![wire::put(test.key("k"), "v".into())];
        let prewrite = wire::prewrite(context(), ts, mutations.clone());

        for key in &test.invalid {
            let request = PrewriteRequest { primary_lock: key.clone(), ..prewrite.clone() };
            let mut errors = store.kv_prewrite(request).await.unwrap().into_inner().errors;

            let secondaries = vec![key.clone()];
            let request =
                PrewriteRequest { use_async_commit: true, secondaries, ..prewrite.clone() };
            errors.extend(store.kv_prewrite(request).await.unwrap().into_inner().errors);

            let request = wire::pessimistic_lock(context(), ts, test.key("k"));
            let request = PessimisticLockRequest { primary_lock: key.clone(), ..request };
            errors.extend(store.kv_pessimistic_lock(request).await.unwrap().into_inner().errors);

            let request = FlushRequest {
                context: context(),
                mutations: mutations.clone(),
                primary_key: key.clone(),
                start_ts: ts,
                generation: 1,
                ..FlushRequest::default()
            };
            errors.extend(store.kv_flush(request).await.unwrap().into_inner().errors);

            assert_eq!(errors.len(), 4, "{errors:?}");
            for (error, role) in errors.iter().zip(["primary", "secondary", "primary", "primary"]) {
                assert!(error.abort.contains(&format!("invalid {role} key")), "{error:?}");
            }

            // An old client learns from Cleanup that the transaction is rolled back.
            let cleanup = CleanupRequest {
                context: context(),
                key: key.clone(),
                start_version: ts,
                ..Default::default()
            };
            assert_eq!(
                store.kv_cleanup(cleanup.clone()).await.unwrap().into_inner(),
                Default::default()
            );
            let misrouted = store.kv_cleanup(CleanupRequest { context: None, ..cleanup }).await;
            assert!(misrouted.unwrap().get_ref().region_error.is_some());
        }
        assert!(!test.has_locks());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_resolver_rolls_stored_locks_back() {
    for api in [ApiMode::V1, ApiMode::V2] {
        let test = Fixture::start(api).await;
        let scan = async |client: &Client| {
            let range = KeyRange::new(test.key("k"), test.key("l"));
            let range = if client.txn_layout() == test.client.txn_layout() {
                KeyRange::all()
            } else {
                range
            };
            let snapshot = client.txn().snapshot(client.timestamp().await.unwrap());
            assert_eq!(snapshot.scan(range, 100).await.unwrap(), []);
        };

        // A backup scans with full keys.
        for client in [test.client.clone(), test.client.with_full_keys()] {
            test.plant_all().await;
            scan(&client).await;
            assert!(!test.has_locks());
        }

        test.plant_all().await;
        let mut options = WatchOptions::prefix("k");
        options.key_mode = Some(KeyMode::Txn);
        options.start = WatchStart::Snapshot;
        let mut watch = test.client.watch(options).await.unwrap();
        while !matches!(
            watch.next().with_deadline().await.unwrap(),
            Some(WatchEvent::Checkpoint(_))
        ) {}
        drop(watch);
        assert!(!test.has_locks());

        // `locks end` also removes two locks that name each other.
        let mut planted = test.plant_all().await;
        let cycle_ts = now(&test.server).await;
        test.plant(cycle_ts, test.key("ka"), test.key("kb"), Vec::new()).await;
        test.plant(cycle_ts, test.key("kb"), test.key("ka"), Vec::new()).await;
        planted.push(cycle_ts);
        let mut monitor = StoreMonitorClient::new(dial(test.server.ready().store()).await);
        for start_ts in planted {
            let cluster_id = test.client.cluster_id().0;
            let request = EndTransactionRequest { cluster_id, start_ts, cursor: Bytes::new() };
            assert!(monitor.end_transaction(request).await.unwrap().get_ref().is_rolled_back);
        }
        assert!(!test.has_locks());

        test.plant_all().await;
        let collect = async || {
            test.client.collect_garbage(client::shell::gc::LIFE_TIME_MIN).await.unwrap();
            test.has_locks()
        };
        eventually("GC resolves the locks", collect, |has_locks| !has_locks).await;

        test.plant_all().await;
        let body = r#"{"gc.lock-grace-period": "1ms"}"#;
        assert_eq!(
            http(test.server.ready().scheduler, "POST", "/pd/api/v1/config", body).await.0,
            200
        );
        eventually("the store resolves the locks", async || test.has_locks(), |it| !it).await;
        scan(&test.client).await;
    }
}

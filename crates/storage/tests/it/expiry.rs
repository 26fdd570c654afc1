//! Tests for the clock by which keys expire, and for the hint that starts a TTL sweep early.

use std::{sync::Arc, time::Duration};

use storage::ClusterClock;
use types::{ApiMode, timestamp::ClusterTime};

use crate::support::{START_TIME_S, Store, bytes};

#[test]
fn sweep_is_due_whenever_a_known_key_expires() {
    let store = Store::new(ApiMode::V1Ttl);
    let storage = &store.storage;
    for (key, ttl_s) in [("forever", 0), ("late", 100), ("soon", 10)] {
        let put =
            storage.raw_put(&store.context(key.as_bytes()), "", bytes(key), bytes("v"), ttl_s);
        store.release_and_wait(put).unwrap();
    }
    // The first deadline comes from the writes, and the second from the first sweep.
    for seconds in [10, 90] {
        store.clock.advance(Duration::from_secs(seconds - 1));
        assert!(!storage.has_expired_keys());
        store.clock.advance(Duration::from_secs(1));
        assert!(storage.has_expired_keys());
        assert_eq!(store.release_and_wait(storage.sweep_expired(100)).unwrap().removed, 1);
    }
    store.clock.advance(Duration::from_secs(1 << 20));
    assert!(!storage.has_expired_keys());
}

/// Returns a store whose scheduler has reported the true time.
fn store_in_cluster(is_confirmed: bool) -> Store {
    let store = Store::new(ApiMode::V1Ttl);
    let clock = Arc::new(ClusterClock::new(store.clock.clone()));
    clock.observe(ClusterTime { unix_ms: 1000 * START_TIME_S, is_confirmed }, clock.start_poll());
    store.storage.set_cluster_clock(clock);
    store
}

fn put(store: &Store, key: &str, ttl_s: u64) -> storage::Result<()> {
    let ctx = store.context(key.as_bytes());
    store.release_and_wait(store.storage.raw_put(&ctx, "", bytes(key), bytes("v"), ttl_s))
}

#[test]
fn wrong_wall_clock_changes_no_expiry() {
    for wall_s in [START_TIME_S + 7200, START_TIME_S - 7200] {
        let store = store_in_cluster(true);
        let ctx = store.context(b"before");
        let ttl_s = |key: &str| {
            let view = store.release_and_wait(store.storage.view_by_index(&ctx)).unwrap();
            view.raw_key_ttl(&ctx, "", key.as_bytes()).unwrap()
        };
        let sweep = || store.release_and_wait(store.storage.sweep_expired(100)).unwrap().removed;

        put(&store, "before", 3600).unwrap();
        store.clock.set_wall(Duration::from_secs(wall_s));
        put(&store, "during", 3600).unwrap();
        let lease = Some(bytes("second owner"));
        let swap = store.storage.raw_compare_and_swap(&ctx, "", bytes("before"), None, lease, 1);
        assert!(!store.release_and_wait(swap).unwrap().succeeded);
        assert_eq!((sweep(), ttl_s("before"), ttl_s("during")), (0, Some(3600), Some(3600)));

        store.clock.advance(Duration::from_secs(3600));
        assert_eq!((ttl_s("before"), ttl_s("during"), sweep()), (None, None, 2));
    }
}

#[test]
fn disputed_time_rejects_only_writes_with_a_ttl() {
    let store = store_in_cluster(false);
    put(&store, "a", 10).unwrap();
    store.clock.set_wall(Duration::from_secs(START_TIME_S + 7200));
    let error = put(&store, "a", 10).unwrap_err();
    assert!(error.to_string().contains("correct the clocks"), "{error}");
    put(&store, "a", 0).unwrap();
}

//! Tests for the hint that starts a TTL sweep early.

use std::time::Duration;

use types::ApiMode;

use crate::support::{Store, bytes};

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

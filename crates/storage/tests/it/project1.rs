//! The tests of project 1 of the TinyKV course, ported to this crate's API. Each runs on the
//! in-memory engine and on the LSM engine.

use std::{path::Path, sync::Arc};

use engine::{Engine, Kind, MemoryEngine, Options};
use storage::{KvPair, RawScan, Result, StorageOptions};
use types::{ApiMode, Bytes, RequestContext};

use crate::{
    golden::check_rules,
    support::{Store, bytes, pair},
};

/// Runs a test once per engine, on an empty store.
fn on_each_engine(test: impl Fn(&RawServer)) {
    let dir = tempfile::tempdir().unwrap();
    for engine in [Arc::new(MemoryEngine::new()) as Arc<dyn Engine>, lsm(dir.path())] {
        let store = Store::with(ApiMode::V1, engine, StorageOptions::default());
        test(&RawServer { ctx: store.context(b""), store });
    }
}

fn lsm(dir: &Path) -> Arc<dyn Engine> {
    engine::open(Kind::Lsm, dir, &Options::default()).unwrap()
}

/// A store with the four raw operations of the standalone server in the TinyKV course.
struct RawServer {
    ctx: RequestContext,
    store: Store,
}

impl RawServer {
    fn put(&self, cf: &str, key: &str, value: &str) -> Result<()> {
        self.store.storage.raw_put(&self.ctx, cf, bytes(key), bytes(value), 0).wait()
    }

    fn get(&self, cf: &str, key: &str) -> Result<Option<Bytes>> {
        self.store.storage.view()?.raw_get(&self.ctx, cf, key.as_bytes())
    }

    fn delete(&self, cf: &str, key: &str) -> Result<()> {
        self.store.storage.raw_delete(&self.ctx, cf, bytes(key)).wait()
    }

    fn scan(&self, cf: &str, start: &str, limit: usize) -> Result<Vec<KvPair>> {
        let scan = RawScan { cf: cf.to_owned(), start: bytes(start), limit, ..RawScan::default() };
        self.store.storage.view()?.raw_scan(&self.ctx, &scan)
    }
}

#[test]
fn test_raw_get_1() {
    on_each_engine(|server| {
        server.put("default", "99", "42").unwrap();
        assert_eq!(server.get("default", "99").unwrap(), Some(bytes("42")));
    });
}

#[test]
fn test_raw_get_not_found_1() {
    on_each_engine(|server| assert_eq!(server.get("default", "99").unwrap(), None));
}

#[test]
fn test_raw_put_1() {
    on_each_engine(|server| {
        server.put("default", "99", "42").unwrap();
        assert_eq!(server.scan("default", "", 10).unwrap(), [pair("99", "42")]);
    });
}

#[test]
fn test_raw_get_after_raw_put_1() {
    on_each_engine(|server| {
        server.put("default", "a", "233").unwrap();
        server.put("write", "a", "2333").unwrap();
        assert_eq!(server.get("default", "a").unwrap(), Some(bytes("233")));
        assert_eq!(server.get("write", "a").unwrap(), Some(bytes("2333")));
    });
}

#[test]
fn test_raw_get_after_raw_delete_1() {
    on_each_engine(|server| {
        server.put("default", "a", "233").unwrap();
        server.delete("default", "a").unwrap();
        assert_eq!(server.get("default", "a").unwrap(), None);
    });
}

#[test]
fn test_raw_delete_1() {
    on_each_engine(|server| {
        server.put("default", "99", "42").unwrap();
        server.delete("default", "99").unwrap();
        assert_eq!(server.scan("default", "", 10).unwrap(), []);
        server.delete("default", "99").unwrap();
    });
}

#[test]
fn test_raw_scan_1() {
    on_each_engine(|server| {
        for n in 1..=5 {
            server.put("default", &n.to_string(), &format!("233{n}")).unwrap();
        }
        let first_three = [pair("1", "2331"), pair("2", "2332"), pair("3", "2333")];
        assert_eq!(server.scan("default", "1", 3).unwrap(), first_three);
    });
}

#[test]
fn test_raw_scan_after_raw_put_1() {
    on_each_engine(|server| {
        for n in [1, 2, 3, 4] {
            server.put("default", &n.to_string(), "233").unwrap();
        }
        server.put("default", "5", "233").unwrap();
        let keys: Vec<_> =
            server.scan("default", "1", 10).unwrap().into_iter().map(|pair| pair.key).collect();
        assert_eq!(keys, ["1", "2", "3", "4", "5"]);
    });
}

#[test]
fn test_raw_scan_after_raw_delete_1() {
    on_each_engine(|server| {
        for n in 1..=4 {
            server.put("default", &n.to_string(), "233").unwrap();
        }
        server.delete("default", "3").unwrap();
        let keys: Vec<_> =
            server.scan("default", "1", 10).unwrap().into_iter().map(|pair| pair.key).collect();
        assert_eq!(keys, ["1", "2", "4"]);
    });
}

#[test]
fn test_iter_with_raw_delete_1() {
    on_each_engine(|server| {
        for n in 1..=4 {
            server.put("default", &n.to_string(), "233").unwrap();
        }
        let before = server.store.storage.view().unwrap();
        server.delete("default", "3").unwrap();
        let scan = RawScan { start: bytes("1"), limit: 10, ..RawScan::default() };
        let keys: Vec<_> =
            before.raw_scan(&server.ctx, &scan).unwrap().into_iter().map(|pair| pair.key).collect();
        assert_eq!(keys, ["1", "2", "3", "4"], "a view should not see a later delete");
        assert_eq!(before.raw_get(&server.ctx, "default", b"3").unwrap(), Some(bytes("233")));
        assert_eq!(server.get("default", "3").unwrap(), None);
    });
}

#[test]
fn rules_of_get() {
    check_rules(&["put_get", "column_families", "ttl", "empty_value", "region_errors"]);
}

#[test]
fn rules_of_scan() {
    check_rules(&["scan_forward", "scan_reverse", "scan_key_only_and_limits", "ttl"]);
}

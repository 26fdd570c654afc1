//! The keys that show the txn safe point.
//!
//! TiDB keeps the oldest timestamp at which transactions may read in an etcd key. client-go and
//! TinySQL read this key every ten seconds, and stop serving reads if the lookup keeps failing. The
//! key is not stored. It has no history, and its revisions and version are always 1.
//!
//! Each keyspace has such a key too. It shows the safe point that applies to the keyspace, and only
//! a read of that single key finds it.

use std::collections::BTreeSet;

use types::{Bytes, TimeStamp};

use super::{KeyValue, Keys, Txn};

const KEY: &str = "/tidb/store/gcworker/saved_safe_point";

/// In the key of a keyspace, this prefix and the keyspace ID precede `KEY`.
const KEYSPACE_PREFIX: &str = "/keyspaces/tidb/";

/// A key whose value is the txn safe point, as a decimal number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SafePointKey {
    /// The keyspace ID, or `None` for the cluster.
    pub keyspace: Option<u32>,
}

impl SafePointKey {
    /// Returns the safe point key that `keys` names, if `keys` is a single key.
    pub fn selected_by(keys: &Keys) -> Option<SafePointKey> {
        let prefix = keys.start.strip_suffix(KEY.as_bytes()).filter(|_| keys.end.is_empty())?;
        let id = prefix.strip_prefix(KEYSPACE_PREFIX.as_bytes());
        let keyspace = id.and_then(|id| std::str::from_utf8(id).ok()?.parse().ok());
        Some(SafePointKey { keyspace }).filter(|found| found.key() == keys.start)
    }

    fn key(self) -> Bytes {
        match self.keyspace {
            Some(id) => format!("{KEYSPACE_PREFIX}{id}{KEY}").into(),
            None => Bytes::from(KEY),
        }
    }

    /// Returns the pair that shows `safe_point`. The key does not exist while the safe point is 0.
    pub fn view(self, safe_point: TimeStamp) -> Option<KeyValue> {
        (safe_point > TimeStamp::ZERO).then(|| KeyValue {
            key: self.key(),
            value: safe_point.0.to_string().into(),
            create_revision: 1,
            mod_revision: 1,
            version: 1,
            lease: 0,
        })
    }
}

impl Txn {
    /// Returns whether the transaction reads safe point keys, and does nothing else.
    pub fn reads_only_safe_points(&self) -> bool {
        let reads = self.reads();
        let is_safe_point = |keys: &&Keys| SafePointKey::selected_by(keys).is_some();
        !reads.is_empty() && reads.iter().all(is_safe_point) && self.writes().is_empty()
    }

    /// Returns the safe point keys that the transaction may read.
    pub fn safe_point_keys(&self) -> BTreeSet<SafePointKey> {
        let mut found = BTreeSet::new();
        for keys in self.reads() {
            if keys.contains(KEY.as_bytes()) {
                found.insert(SafePointKey { keyspace: None });
            } else {
                found.extend(SafePointKey::selected_by(keys));
            }
        }
        found
    }
}

//! The keys that show the txn safe point.
//!
//! TiDB keeps the oldest timestamp at which transactions may read in an etcd key. client-go and
//! TinySQL read this key every ten seconds, and stop serving reads if the lookup keeps failing. The
//! key is not stored. It has no history, and its revisions and version are always 1.

use std::sync::Arc;

use types::{Bytes, TimeStamp};

use super::{KeyValue, Keys, Txn};
use crate::{Now, Scheduler};

const KEY: &str = "/tidb/store/gcworker/saved_safe_point";

/// A key whose value is the txn safe point, as a decimal number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SafePointKey {}

impl SafePointKey {
    /// Returns the safe point key that `keys` names, if `keys` is a single key.
    pub fn selected_by(keys: &Keys) -> Option<SafePointKey> {
        (keys.end.is_empty() && keys.start == KEY).then_some(SafePointKey {})
    }

    /// Returns the pair that shows `safe_point`. The key does not exist while the safe point is 0.
    pub fn view(self, safe_point: TimeStamp) -> Option<KeyValue> {
        (TimeStamp::ZERO < safe_point).then(|| KeyValue {
            key: Bytes::from(KEY),
            value: safe_point.0.to_string().into(),
            create_revision: 1,
            mod_revision: 1,
            version: 1,
            lease: 0,
        })
    }
}

impl Txn {
    pub(super) fn reads_only_safe_points(&self) -> bool {
        let reads = self.reads();
        let is_safe_point = |keys: &&Keys| SafePointKey::selected_by(keys).is_some();
        !reads.is_empty() && reads.iter().all(is_safe_point) && self.writes().is_empty()
    }
}

impl Scheduler {
    /// Returns the safe point keys that `txn` may read.
    pub(super) fn safe_point_views(&mut self, now: Now, txn: &Txn) -> Vec<Arc<KeyValue>> {
        if !txn.reads().iter().any(|keys| keys.contains(KEY.as_bytes())) {
            return Vec::new();
        }
        let Ok(state) = self.gc_state(now) else { return Vec::new() };
        self.depends_on.etcd = self.depends_on.etcd.max(state.after);
        SafePointKey {}.view(state.value.txn_safe_point).map(Arc::new).into_iter().collect()
    }
}

//! Builds the feed checker's history from the changes that replicas apply. It shares no code with
//! the feed, which reads the Raft log and engine snapshots.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use check::feed::{History, Put};
use txn::{Write, WriteKind};
use types::{Bytes, Cf, KeyMode, Modify, RegionId, TimeStamp, sync::Mutex};

use crate::{
    checker::{Verdict, Violation},
    store::command::is_gc,
};

/// A region and a log index.
type Position = (RegionId, u64);

/// The recorder of a run. Clones share the history.
#[derive(Clone, Debug, Default)]
pub(in crate::store) struct FeedRecorder(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    history: History,
    /// The entries that some replica has applied.
    applied: BTreeSet<Position>,
    /// The keys and generations of the entries that no leader has applied yet.
    unacknowledged: BTreeMap<Position, Vec<(Vec<u8>, usize)>>,
    /// The long values of transactions, by stored key.
    values: BTreeMap<Bytes, Bytes>,
    violation: Option<Violation>,
}

impl FeedRecorder {
    /// Records the changes of an entry, unless another replica has already applied the entry.
    pub(in crate::store) fn record(
        &self,
        key_mode: KeyMode,
        position: Position,
        command: &[u8],
        changes: &[Modify],
    ) {
        let state = &mut *self.0.lock();
        if !state.applied.insert(position) {
            return;
        }

        for change in changes {
            let keys = match key_mode {
                KeyMode::Raw => state.record_raw(change),
                KeyMode::Txn => Vec::from_iter(state.record_txn(command, change)),
            };
            for key in keys {
                let generation = state.history.key(&key).generation();
                state.unacknowledged.entry(position).or_default().push((key, generation));
            }
        }
    }

    /// Records that a leader has applied its log up to `index`, and may acknowledge those entries.
    pub(in crate::store) fn acknowledge(&self, region: RegionId, index: u64, latest_ts: TimeStamp) {
        let State { history, unacknowledged, .. } = &mut *self.0.lock();
        unacknowledged.retain(|position, keys| {
            if position.0 != region || position.1 > index {
                return true;
            }
            for (key, generation) in keys {
                history.key(key).acknowledge(*generation, latest_ts.0);
            }
            false
        });
    }

    /// Runs a check on the history, and keeps the first violation.
    pub(super) fn check(&self, check: impl FnOnce(&mut History) -> Verdict) {
        let state = &mut *self.0.lock();
        if let Err(violation) = check(&mut state.history) {
            state.violation.get_or_insert(violation);
        }
    }

    /// Takes the first violation.
    pub(in crate::store) fn verdict(&self) -> Verdict {
        self.0.lock().violation.take().map_or(Ok(()), Err)
    }
}

impl State {
    /// Records a raw change, and returns its keys.
    fn record_raw(&mut self, change: &Modify) -> Vec<Vec<u8>> {
        let (keys, value) = match change {
            Modify::Put { key, value, .. } => (vec![key.to_vec()], Some(Put::new(value))),
            Modify::Delete { key, .. } => (vec![key.to_vec()], None),
            Modify::DeleteRange { range, .. } => {
                let keys = self.history.keys().filter(|key| range.contains(key));
                (keys.map(<[u8]>::to_vec).collect(), None)
            }
        };
        for key in &keys {
            self.history.key(key).overwrite(value.clone());
        }
        keys
    }

    /// Records a transactional change. Returns its key if it may have changed a version.
    fn record_txn(&mut self, command: &[u8], change: &Modify) -> Option<Vec<u8>> {
        match change {
            Modify::Put { cf: Cf::Default, key, value } => {
                self.values.insert(key.clone(), value.clone());
                None
            }
            Modify::Put { cf: Cf::Write, key, value } => {
                let (key, commit_ts) = decode_key(key);
                let write = Write::decode(value).expect("write record should decode");
                self.record_write(&key, commit_ts, &write);
                Some(key)
            }
            Modify::Delete { cf: Cf::Write, key } => {
                let (key, commit_ts) = decode_key(key);
                if is_gc(command) {
                    self.history.key(&key).collect(commit_ts);
                } else {
                    self.history.key(&key).erase(commit_ts);
                }
                Some(key)
            }
            _ => None,
        }
    }

    fn record_write(&mut self, key: &[u8], commit_ts: u64, write: &Write) {
        let long_value = || &self.values[&txn::Key::new(key.to_vec()).at(write.start_ts)];
        let value = match write.kind {
            WriteKind::Put => Some(Put {
                bytes: write.short_value.as_ref().unwrap_or_else(long_value).to_vec(),
                deadline: write.deadline.map(|deadline| deadline.ts().0),
            }),
            WriteKind::Delete => None,
            WriteKind::Lock | WriteKind::Rollback => return,
        };

        let visible_ts = commit_ts.max(write.ingest_ts().unwrap_or_default().0);
        if let Err(violation) = self.history.key(key).commit(commit_ts, visible_ts, value) {
            self.violation.get_or_insert(violation);
        }
    }
}

/// Returns the user key and the commit timestamp of a write record.
fn decode_key(stored: &[u8]) -> (Vec<u8>, u64) {
    let (key, ts) = txn::layout::split_version(stored).expect("write key should have a version");
    (types::key::decode_exact(key).expect("write key should decode"), ts.0)
}

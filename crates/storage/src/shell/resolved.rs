//! Up to where commits are over on this store: what the replicated half asks, for the past that followers show.
//!
//! The order is that of a read: `max_ts` first, then the locks that are under way, then a snapshot.

use std::sync::Arc;

use raftstore::shell::Commits;
use txn::{Concurrency, resolved};
use types::{ApiMode, KeyMode, KeyRange, TimeStamp};

use super::Storage;
use crate::Result;

/// The transactions of a store.
#[derive(Debug)]
pub(super) struct Transactions(pub(super) Arc<Concurrency>);

impl Commits for Transactions {
    fn are_over(&self, range: &KeyRange, ts: TimeStamp) -> bool {
        self.0.raise_max_ts(ts);
        self.0.open_at(range, ts).is_empty()
    }
}

impl Storage {
    /// The kind of data that this store is limited to. `None`: it holds both kinds, or the first write has not decided yet.
    fn only_kind(&self) -> Option<KeyMode> {
        match self.ident().api {
            ApiMode::V1 => self.key_mode(),
            ApiMode::V1Ttl => Some(KeyMode::Raw),
            ApiMode::V2 => None,
        }
    }

    /// Whether this store is known to serve transactions.
    pub fn has_transactions(&self) -> bool {
        self.ident().api == ApiMode::V2 || self.only_kind() == Some(KeyMode::Txn)
    }

    /// A timestamp for [`resolve`](Storage::resolve). `None`: the scheduler does not respond.
    ///
    /// As in TiKV, the resolved timestamp advances whatever the data are. Clients take 0 for "unknown".
    pub async fn ts_to_resolve(&self) -> Option<TimeStamp> {
        let timestamps = self.inner().executor().timestamps.as_ref()?;
        let ts = timestamps.timestamp().await.ok()?;
        self.learn_given(ts).await.ok()?;
        Some(ts)
    }

    /// Tells the replicated half, which has asked after the tick `since`, in which of the regions that are led here somebody
    /// may still commit at or below `ts`, a timestamp that was drawn after that. Reads all locks of these regions on the calling
    /// thread.
    ///
    /// # Errors
    /// The engine failed.
    pub fn resolve(&self, since: u64, ts: TimeStamp) -> Result<()> {
        let replicated = self.inner().replicated();
        let memory = self.inner().executor().memory();
        memory.raise_max_ts(ts);
        let under_way = memory.open_at(&KeyRange::all(), ts);
        let snapshot = replicated.snapshot()?;
        // This check follows the snapshot, because the first write may decide the kind at any time.
        if self.only_kind() == Some(KeyMode::Raw) {
            // No transaction can ever commit here, and the lock column family may hold raw values.
            replicated.handle.resolve(since, ts, Vec::new());
            return Ok(());
        }
        let views = replicated.handle.views();
        let region =
            |key: &[u8]| views.at(key).map(|view| (view.region.range.clone(), view.leads()));
        let mut held = self
            .with_txn_records(&*snapshot, |records| resolved::held_back(records, ts, region))
            .map_err(|error| self.txn_error(error))?;
        held.extend(under_way.iter().map(|(key, until)| (resolved::alone(key), *until)));
        replicated.handle.resolve(since, ts, held);
        Ok(())
    }

    /// Up to where everything is here that is ever committed under the stored keys of `range`, as far as they are on this
    /// store; zero: nobody knows.
    pub fn resolved_ts(&self, range: &KeyRange) -> TimeStamp {
        self.raft().views().resolved_ts(range)
    }
}

//! Writes the records of a replay step into a standby. Only the last change of each key is written.
//!
//! The log does not order the source's transactions within a step, so only the whole step is
//! consistent. The transactional changes of each keyspace therefore commit as one transaction. A step
//! that is too large for that closes the standby to readers, and is written in batches.

use std::{collections::BTreeMap, mem};

use client::{BulkChange, Client, ExpiringPair};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use types::{
    ApiMode, Bytes, KeyMode, KeyRange, TimeStamp,
    key::{RangeSet, structure::KEYSPACE_PREFIX_BYTES},
    limits,
};

use super::{Report, claim::Claim};
use crate::{
    Header, KeySet, Result,
    chunk::is_expired,
    log::{Change, Record},
    shell::{
        retry::with_retries,
        scan::{Scanner, Source},
        write::{cluster_time_ms, put_of, write, write_atomically},
    },
};

/// The number of concurrent writes, which share an fsync, and the number of keys in each.
const WRITERS: usize = 16;
const KEYS_PER_WRITE: usize = 1024;

/// The memory for the transactional changes of one step: eight full segments of large values, or
/// half a million small pairs. The source's checkpoint normally advances every second.
pub(super) const TXN_BYTES_MAX: usize = 128 << 20;

/// The memory that the buffer and the transaction need for each key, beyond the pair itself.
const KEY_OVERHEAD_BYTES: usize = 256;

/// A larger value may fit into a Raft entry only with a one-phase commit, which stores no lock.
const LOCKED_VALUE_BYTES_MAX: usize = limits::ENTRY_BYTES_MAX - 8 * limits::KEY_BYTES_MAX;

/// Writes the records of one step, so that no reader sees a part of a transaction.
pub(super) struct StepWriter<'a> {
    claim: &'a mut Claim,
    log: &'a Header,
    report: Report<'a>,
    /// The transactional changes that are not written yet.
    pending: Effect,
    pending_bytes: usize,
}

/// Selects the records that move a standby from `start_ts` to `end_ts`, in log order.
pub(super) struct Selector {
    /// An earlier step has applied the records up to this timestamp.
    applied_ts: Option<TimeStamp>,
    end_ts: TimeStamp,
}

/// The net effect of some records on one key set.
#[derive(Default)]
struct Effect {
    /// The ranges that must end up with no keys other than those in `keys`.
    resets: Vec<KeyRange>,
    /// The new pair of each key, or `None` for a deletion.
    keys: BTreeMap<Bytes, Option<ExpiringPair>>,
}

impl Selector {
    pub(super) fn new(start_ts: TimeStamp, end_ts: TimeStamp) -> Selector {
        Selector { applied_ts: Some(start_ts), end_ts }
    }

    /// Also selects old records from now on. A new segment can have some, for example of an ingest.
    pub(super) fn stop_skipping(&mut self) {
        self.applied_ts = None;
    }

    pub(super) fn selects(&mut self, record: &Record) -> bool {
        // A transactional reset also voids earlier records with a later timestamp, which this step
        // has just applied. It must therefore be repeated, along with its contents.
        if record.key_set == KeySet::Txn && matches!(record.change, Change::Reset(_)) {
            self.stop_skipping();
        }
        record.ts <= self.end_ts && self.applied_ts.is_none_or(|applied| record.ts > applied)
    }
}

impl<'a> StepWriter<'a> {
    pub(super) fn new(claim: &'a mut Claim, log: &'a Header, report: Report<'a>) -> StepWriter<'a> {
        StepWriter { claim, log, report, pending: Effect::default(), pending_bytes: 0 }
    }

    /// Adds the selected records of the next segment. Raw records are written at once.
    pub(super) async fn add(&mut self, selected: Vec<Record>) -> Result<()> {
        let (txn, raw): (Vec<_>, _) =
            selected.into_iter().partition(|it| it.key_set == KeySet::Txn);
        records(self.claim.client(), self.log, raw).await?;

        // A key expires as of the step's checkpoint, because a later step may renew it.
        let now_ms = self.claim.state().target_ts.physical_ms();
        let mut needs_batches = self.claim.state().is_closed();
        for record in txn {
            self.pending_bytes += memory_bytes(&record);
            // A slice would keep its whole segment in memory.
            let change = match record.change {
                Change::Put(ExpiringPair { key, value, expire_at_ms }) => {
                    needs_batches |= value.len() > LOCKED_VALUE_BYTES_MAX;
                    let [key, value] = [key, value].map(|bytes| Bytes::copy_from_slice(&bytes));
                    Change::Put(ExpiringPair { key, value, expire_at_ms })
                }
                Change::Delete(key) => Change::Delete(Bytes::copy_from_slice(&key)),
                reset @ Change::Reset(_) => reset,
            };
            self.pending.add(change, now_ms);
        }

        if needs_batches || self.pending_bytes > TXN_BYTES_MAX {
            self.write_in_batches().await?;
        }
        Ok(())
    }

    /// Commits the step. If that leaves the standby closed, the caller must open it.
    pub(super) async fn finish(mut self) -> Result<()> {
        let Some(stale) = self.stale_keys().await? else { return self.write_in_batches().await };

        // A reader must find the primary lock of a transaction in its own keyspace.
        let mut keyspaces = BTreeMap::<Bytes, Vec<BulkChange>>::new();
        let client = self.claim.client();
        for (key, pair) in
            self.pending.keys.into_iter().chain(stale.into_iter().map(|key| (key, None)))
        {
            let has_prefix = self.log.api == ApiMode::V2 && key.starts_with(b"x");
            let prefix_bytes = if has_prefix { KEYSPACE_PREFIX_BYTES.min(key.len()) } else { 0 };
            keyspaces.entry(key.slice(..prefix_bytes)).or_default().push(match pair {
                Some(pair) => put_of(client, pair)?,
                None => BulkChange::delete(key),
            });
        }

        let commits =
            stream::iter(keyspaces.into_values()).map(|all| write_atomically(client, all));
        commits.buffer_unordered(WRITERS).try_collect().await
    }

    /// Returns the keys that the pending resets remove, or `None` if they exceed the transaction.
    async fn stale_keys(&self) -> Result<Option<Vec<Bytes>>> {
        let client = self.claim.client();
        let mut bytes = self.pending_bytes;
        let mut stale = Vec::new();
        for range in self.log.ranges(KeyMode::Txn) {
            for reset in self.pending.resets_within(&range) {
                let now = with_retries(async || client.timestamp().await).await?;
                let mut scanner = Scanner::new(Source::new(client, KeySet::Txn, now), reset);
                while let Some(page) = scanner.next().await? {
                    for pair in
                        page.pairs.iter().filter(|it| !self.pending.keys.contains_key(&it.key))
                    {
                        bytes += pair.key.len() + KEY_OVERHEAD_BYTES;
                        stale.push(Bytes::copy_from_slice(&pair.key));
                    }
                    if bytes > TXN_BYTES_MAX {
                        return Ok(None);
                    }
                }
            }
        }
        Ok(Some(stale))
    }

    async fn write_in_batches(&mut self) -> Result<()> {
        self.claim.close(self.report).await?;
        self.pending_bytes = 0;
        mem::take(&mut self.pending).write(self.claim.client(), self.log, KeySet::Txn).await
    }
}

/// Returns the memory that `record` needs until its step commits.
pub(super) fn memory_bytes(record: &Record) -> usize {
    record.bytes() + KEY_OVERHEAD_BYTES
}

/// Applies raw `records`, which belong to the log with the header `log`.
pub(super) async fn records(client: &Client, log: &Header, records: Vec<Record>) -> Result<()> {
    let now_ms =
        if records.iter().any(Record::expires) { cluster_time_ms(client).await? } else { 0 };
    let mut effects = BTreeMap::<KeySet, Effect>::new();
    for record in records {
        effects.entry(record.key_set).or_default().add(record.change, now_ms);
    }

    for (key_set, effect) in effects {
        effect.write(client, log, key_set).await?;
    }
    Ok(())
}

impl Effect {
    fn add(&mut self, change: Change, now_ms: u64) {
        match change {
            Change::Put(pair) => {
                let is_live = !is_expired(&pair, now_ms);
                self.keys.insert(pair.key.clone(), is_live.then_some(pair));
            }
            Change::Delete(key) => {
                self.keys.insert(key, None);
            }
            Change::Reset(range) => {
                let voided: Vec<Bytes> = self.within(&range).map(|(key, _)| key.clone()).collect();
                for key in voided {
                    self.keys.remove(&key);
                }
                self.resets.push(range);
            }
        }
    }

    fn within(&self, range: &KeyRange) -> impl Iterator<Item = (&Bytes, &Option<ExpiringPair>)> {
        self.keys.range(range.start.clone()..).take_while(|(key, _)| range.contains(key))
    }

    /// Returns the reset parts of `range`, without overlaps.
    fn resets_within(&self, range: &KeyRange) -> Vec<KeyRange> {
        RangeSet::from_iter(self.resets.iter().map(|reset| reset.intersect(range))).into_ranges()
    }

    /// Writes the effect in independent batches.
    async fn write(&self, client: &Client, log: &Header, key_set: KeySet) -> Result<()> {
        // A request must not cross the bounds of these ranges.
        for range in log.ranges(key_set.key_mode()) {
            self.delete_stale_keys(client, key_set, &range).await?;
            self.write_keys(client, key_set, &range).await?;
        }
        Ok(())
    }

    /// Deletes the keys that a reset has removed. The other keys stay visible to readers.
    async fn delete_stale_keys(
        &self,
        client: &Client,
        key_set: KeySet,
        range: &KeyRange,
    ) -> Result<()> {
        let deletions = stream::iter(self.resets_within(range)).map(|reset| async move {
            let now = with_retries(async || client.timestamp().await).await?;
            let mut scanner = Scanner::new(Source::new(client, key_set, now), reset);
            while let Some(page) = scanner.next().await? {
                let keys = page.pairs.into_iter().map(|pair| pair.key);
                let stale = keys.filter(|key| !self.keys.contains_key(key)).collect();
                write(client, key_set, Vec::new(), stale).await?;
            }
            Result::<()>::Ok(())
        });
        deletions.buffer_unordered(WRITERS).try_collect().await
    }

    async fn write_keys(&self, client: &Client, key_set: KeySet, range: &KeyRange) -> Result<()> {
        let writes = stream::iter(self.within(range)).chunks(KEYS_PER_WRITE).map(|changes| {
            let mut puts = Vec::new();
            let mut deletes = Vec::new();
            for (key, pair) in changes {
                match pair {
                    Some(pair) => puts.push(pair.clone()),
                    None => deletes.push(key.clone()),
                }
            }
            write(client, key_set, puts, deletes)
        });
        writes.buffer_unordered(WRITERS).try_collect().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: &'static str, expire_at_ms: Option<u64>) -> Change {
        Change::Put(ExpiringPair { key: key.into(), value: "v".into(), expire_at_ms })
    }

    #[test]
    fn applied_reset_still_voids_a_deferred_record() {
        let changes = [
            (5, put("applied", None)),
            (15, put("voided", None)),
            (8, Change::Reset(KeyRange::new("r", "w"))),
            (8, put("resent", None)),
            (21, put("deferred", None)),
        ];
        let mut selector = Selector::new(TimeStamp(10), TimeStamp(20));
        let mut effect = Effect::default();
        for (ts, change) in changes {
            let record = Record { key_set: KeySet::Txn, ts: TimeStamp(ts), change };
            if selector.selects(&record) {
                effect.add(record.change, 0);
            }
        }
        assert_eq!(Vec::from_iter(effect.keys.into_keys()), ["resent"]);
    }

    #[test]
    fn expired_put_deletes_the_older_value() {
        let mut effect = Effect::default();
        effect.add(put("k", Some(100)), 100);
        assert_eq!(Vec::from_iter(effect.keys.into_values()), [None]);
    }
}

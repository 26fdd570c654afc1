//! Writes the records of one segment into a standby. Only the last change of each key is written.

use std::collections::BTreeMap;

use client::{Client, ExpiringPair};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use runtime::{Clock as _, real::RealClock};
use types::{Bytes, KeyRange, TimeStamp, key::RangeSet};

use crate::{
    Header, KeySet, Result,
    log::{Change, Record},
    shell::{
        retry::with_retries,
        scan::{Scanner, Source},
        write::write,
    },
};

/// The number of concurrent writes, which share an fsync, and the number of keys in each.
const WRITERS: usize = 16;
const KEYS_PER_WRITE: usize = 1024;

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

/// Applies `records`, which belong to the log with the header `log`.
pub(super) async fn records(client: &Client, log: &Header, records: Vec<Record>) -> Result<()> {
    let now_ms = RealClock::new().wall_ms();
    let mut effects = BTreeMap::<KeySet, Effect>::new();
    for record in records {
        effects.entry(record.key_set).or_default().add(record.change, now_ms);
    }

    for (key_set, effect) in effects {
        // A request must not cross the bounds of these ranges.
        for range in log.ranges(key_set.key_mode()) {
            effect.delete_stale_keys(client, key_set, &range).await?;
            effect.write_keys(client, key_set, &range).await?;
        }
    }
    Ok(())
}

impl Effect {
    fn add(&mut self, change: Change, now_ms: u64) {
        match change {
            Change::Put(pair) => {
                let is_live = pair.expire_at_ms.is_none_or(|at| at > now_ms);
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

    /// Deletes the keys that a reset has removed. The other keys stay visible to readers.
    async fn delete_stale_keys(
        &self,
        client: &Client,
        key_set: KeySet,
        range: &KeyRange,
    ) -> Result<()> {
        let resets = self.resets.iter().map(|reset| reset.intersect(range));
        // Concurrent deletions would conflict if their ranges overlapped.
        let resets = RangeSet::from_iter(resets).into_ranges();
        let deletions = stream::iter(resets).map(|reset| async move {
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

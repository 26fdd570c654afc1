//! The Ingest command, which writes committed versions without a transaction.

use engine::{ColumnFamily, Snapshot, VERSION_BYTES};
use types::{Bytes, TimeStamp, key};

use super::{Command, Outcome, highest_persisted_ts};
use crate::{
    Concurrency, Key, KeyError, LastChange, Reader, SHORT_VALUE_MAX, Write, WriteKind,
    changes::Changes, error::Result, write::INGEST_MARGIN,
};

/// The approximate size of an ingested write record without its value.
const RECORD_BYTES: usize = 21;

/// Writes versions at a commit timestamp that may be in the past. TiDB uses ingest to fill an index
/// or a table that no query reads yet.
///
/// Ingest gives no isolation: it ignores locks and newer versions, and it changes the results of
/// reads that were already served. Repeating the command has no further effect.
///
/// The values can be newer than the commit timestamp, because TiDB chooses that timestamp before it
/// scans a table. Each version therefore also gets an *ingest timestamp*, which is chosen like the
/// commit timestamp of a 1PC transaction. A backup ignores the versions that were ingested after its
/// own timestamp ([`Read::ignores_later_ingests`](crate::Read::ignores_later_ingests)).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ingest {
    /// The user keys in strictly ascending order, with their values. `None` deletes the key.
    pub pairs: Vec<(Bytes, Option<Bytes>)>,
    /// The timestamp that the versions use as their start and commit timestamp.
    pub commit_ts: TimeStamp,
    /// A timestamp that the store fetched from the TSO after it received the pairs. The ingest
    /// timestamp is at least this high.
    pub received_ts: TimeStamp,
}

impl Ingest {
    /// Estimates how many bytes one pair adds to the command's changes.
    pub fn pair_bytes(key_len: usize, value_len: usize) -> usize {
        let copies = if value_len > SHORT_VALUE_MAX { 2 } else { 1 };
        copies * (key::encoded_len(key_len) + VERSION_BYTES) + RECORD_BYTES + value_len
    }

    /// Corrects the [`LastChange`] pointers that would skip the new version of `key`. Returns the
    /// record that is already stored at the commit timestamp, if any.
    fn prepare(
        &self,
        reader: &mut Reader<'_>,
        key: &Key,
        changes: &mut Changes,
    ) -> Result<Option<Write>> {
        let skips = |pointer| match pointer {
            LastChange::Unknown => false,
            LastChange::None => true,
            LastChange::At(ts) => ts < self.commit_ts,
        };

        if let Some(mut lock) = reader.load_lock(key)? {
            if lock.start_ts == self.commit_ts {
                return Err(self.collision(key).into());
            }

            // Each holder of a shared lock has its own pointer.
            let others = lock.sharing.iter_mut().flat_map(|sharing| &mut sharing.others);
            let mut is_changed = false;
            for pointer in others.map(|other| &mut other.last_change).chain([&mut lock.last_change])
            {
                if skips(*pointer) {
                    *pointer = LastChange::Unknown;
                    is_changed = true;
                }
            }
            if is_changed {
                changes.put_lock(key, &lock);
            }
        }

        // Visit the write records above the new version, newest first.
        let mut at_most = TimeStamp::MAX;
        while let Some((ts, write)) = reader.seek_write(key, at_most)? {
            if ts <= self.commit_ts {
                return Ok((ts == self.commit_ts).then_some(write));
            }
            if write.start_ts == self.commit_ts {
                return Err(self.collision(key).into());
            }
            if skips(write.last_change) {
                let last_change = LastChange::At(self.commit_ts);
                changes.put_write(key, ts, &Write { last_change, ..write });
            }
            at_most = TimeStamp(ts.0 - 1);
        }
        Ok(None)
    }

    /// Returns the write record for one pair, and adds the pair's other changes. Returns `None` if
    /// the key needs no new record.
    fn stage(
        &self,
        reader: &mut Reader<'_>,
        key: &Key,
        value: Option<&Bytes>,
        changes: &mut Changes,
    ) -> Result<Option<Write>> {
        let existing = self.prepare(reader, key, changes)?;
        if let Some(old) = &existing {
            // Async commit can choose a commit timestamp that the TSO also allocates. The
            // transaction needs its commit record, so it counts as the later write.
            if old.start_ts != self.commit_ts {
                return if old.is_change() { Ok(None) } else { Err(self.collision(key).into()) };
            }

            // A repeated ingest keeps the first ingest timestamp, on which a backup may rely.
            if old.is_change() && reader.get(key, self.commit_ts)?.as_ref() == value {
                return Ok(None);
            }
        }

        let mut write = self.record(value);
        write.has_overlapped_rollback = existing.as_ref().is_some_and(Write::has_rollback);

        if let Some(value) = value.filter(|value| is_long(value)) {
            changes.put_value(key, self.commit_ts, value.clone());
        } else if existing
            .is_some_and(|old| old.kind == WriteKind::Put && old.short_value.is_none())
        {
            changes.delete_value(key, self.commit_ts);
        }
        Ok(Some(write))
    }

    /// Returns the write record for a value, or for a deletion.
    fn record(&self, value: Option<&Bytes>) -> Write {
        let kind = if value.is_some() { WriteKind::Put } else { WriteKind::Delete };
        let short_value = value.filter(|value| !is_long(value)).cloned();
        Write { short_value, ..Write::new(kind, self.commit_ts) }
    }

    /// Values are stored under their start timestamp, so ingest must not share a transaction's.
    fn collision(&self, key: &Key) -> KeyError {
        let key = key::display(key.user());
        let ts = self.commit_ts;
        KeyError::InvalidRequest(format!(
            "cannot ingest key {key} at timestamp {ts}: a transaction with that start timestamp \
             has written the key; fetch a new timestamp for the ingest"
        ))
    }
}

/// Returns true if `value` does not fit into a write record.
fn is_long(value: &Bytes) -> bool {
    value.len() > SHORT_VALUE_MAX
}

impl Command for Ingest {
    /// The encoded key of the in-memory lock, if the command took one.
    type Response = Option<Bytes>;

    fn keys(&self) -> Vec<Bytes> {
        self.pairs.iter().map(|(key, _)| key.clone()).collect()
    }

    fn latest_ts(&self) -> Option<TimeStamp> {
        highest_persisted_ts([self.commit_ts])
    }

    fn needs_max_ts(&self) -> bool {
        true
    }

    fn memory_lock_keys(response: &Option<Bytes>) -> &[Bytes] {
        response.as_slice()
    }

    fn adds_data(&self) -> bool {
        true
    }

    fn bytes(&self) -> usize {
        let size = |(key, value): &(Bytes, Option<Bytes>)| {
            Ingest::pair_bytes(key.len(), value.as_ref().map_or(0, Bytes::len))
        };
        self.pairs.iter().map(size).sum()
    }

    fn run(
        &self,
        snapshot: &dyn Snapshot,
        concurrency: &Concurrency,
    ) -> Result<Outcome<Option<Bytes>>> {
        if !self.pairs.is_sorted_by(|(a, _), (b, _)| a < b) {
            let reason = "cannot ingest: the keys are not in strictly ascending order";
            return Err(KeyError::InvalidRequest(reason.to_owned()).into());
        }

        let mut reader = Reader::new(snapshot);
        let mut changes = Changes::new();
        let mut records = Vec::with_capacity(self.pairs.len());
        let mut encoded = Vec::new();
        for (key, value) in &self.pairs {
            // Nearly all keys are new, and need neither a `Key` nor a search of their history.
            encoded.clear();
            key::encode_into(key, &mut encoded);
            let is_plain = !value.as_ref().is_some_and(is_long)
                && snapshot.get(ColumnFamily::Lock, &encoded)?.is_none()
                && snapshot.newest(&encoded)?.is_none();

            let write = if is_plain {
                Some(self.record(value.as_ref()))
            } else {
                self.stage(&mut reader, &Key::new(key.clone()), value.as_ref(), &mut changes)?
            };
            records.extend(write.map(|write| (key, write)));
        }
        let (Some(&(first, _)), Some(&(last, _))) = (records.first(), records.last()) else {
            return Ok(Outcome::new(changes, None));
        };

        // Nothing may fail from here on, because only the response releases the lock.
        let first = Key::new(first.clone());
        let ingest_ts = concurrency.publish_ingest(&first, last, self.received_ts);
        let lock_key = first.encoded().clone();
        let ingested_by = Some(TimeStamp(ingest_ts.0.saturating_add(INGEST_MARGIN)));
        for (key, write) in records {
            changes.put_write_of(key, self.commit_ts, &Write { ingested_by, ..write });
        }
        Ok(Outcome::new(changes, Some(lock_key)))
    }
}

//! Reads committed versions and their digests for the change feed.
//!
//! A put contributes a hash to the digest for as long as it is the key's visible version. GC never
//! removes such a version, so the digest of the past changes only if records are deleted or replaced.
//!
//! The feed reads like a backup: an ingested version appears at its ingest timestamp, unless a newer
//! version hides it by then.

use engine::{ColumnFamily, Iter, Snapshot};
use types::{
    Bytes, Cf, KeyRange, TimeStamp,
    changes::{BlockingLock, Change, Digest, Limits, Page, Poll},
    marks::sometimes,
};
use xxhash_rust::xxh3::xxh3_128;

use crate::{
    Key, Read, Reader, Write, WriteKind,
    cursor::{is_at, open_iter, skip_versions, split_write_key},
    error::Result,
    layout::stored_range,
    pipelined::CommitBounds,
    reader::{current_record, decode_key, decode_lock, load_value, user_key},
    resolved::lock_bound,
};

/// The number of a key's records that a scan steps over before it uses seeks.
const STEPS_MAX: usize = 16;

/// The maximum number of locks that one poll reports. With the largest keys, they fill one page.
const LOCKS_MAX: usize = 256;

/// A put or delete record, with the timestamp from which it is visible.
type Version = (TimeStamp, Write);

/// The versions of one key that a scan needs.
#[derive(Default)]
struct History {
    /// The commit timestamp of the newest version.
    newest_ts: TimeStamp,
    /// The version that is visible at `since`.
    base: Option<Version>,
    /// The versions in `(since, until]`, oldest first. The list may end early if it exceeds a page.
    later: Vec<Version>,
}

/// The state of a scan for one page.
struct Scan<'a> {
    snapshot: &'a dyn Snapshot,
    poll: &'a Poll,
    limits: Limits,
    page: &'a mut Page,
    bytes: usize,
    records: usize,
}

/// Returns the timestamp at which the record at `commit_ts` takes effect.
pub fn visible_from<V>(commit_ts: TimeStamp, write: &Write<V>) -> TimeStamp {
    commit_ts.max(write.ingest_ts().unwrap_or_default())
}

/// Returns the version of `key` that became visible at `ts`, and its effect on the digest. `ts` must
/// not be zero.
pub fn version_at(
    snapshot: &dyn Snapshot,
    key: &Key,
    ts: TimeStamp,
) -> Result<Option<(Change, Digest)>> {
    let mut reader = Reader::new(snapshot);
    let Some(version) = visible_at(&mut reader, key, ts)?.filter(|(from, _)| *from == ts) else {
        return Ok(None);
    };
    let previous = visible_at(&mut reader, key, TimeStamp(ts.0 - 1))?;
    let delta = hash(key, Some(&version)) - hash(key, previous.as_ref());
    let mut change = load_change(snapshot, key, &version)?;
    change.delta = Some(delta);
    Ok(Some((change, delta)))
}

/// Fills the empty `page` by scanning from the start of the polled range, and raises the floor of
/// its position to the newest commit. Returns the number of records read.
///
/// A page ends between two keys. If its first key has too many versions, the page covers only that
/// key and has a lower `until`.
pub fn scan(
    snapshot: &dyn Snapshot,
    poll: &Poll,
    limits: Limits,
    page: &mut Page,
) -> Result<usize> {
    let mut records = snapshot.scan(ColumnFamily::Write, &stored_range(&poll.range))?;
    records.seek_to_first()?;
    page.scanned = Some(Digest::default());

    let mut scan = Scan { snapshot, poll, limits, page, bytes: 0, records: 0 };
    while records.valid() {
        let key = user_key(Cf::Write, split_write_key(records.key())?.0)?;
        if scan.is_full() || !scan.add_key(&mut *records, &key)? {
            scan.page.next_key = Some(key.user().clone());
            break;
        }
        skip_versions(&mut *records, key.encoded())?;
    }
    Ok(scan.records)
}

/// Returns the highest timestamp up to `until_max` at which no lock in the polled range can commit,
/// and the first locks that hold it back.
pub fn check_locks(
    snapshot: &dyn Snapshot,
    poll: &Poll,
    bounds: &CommitBounds,
) -> Result<(TimeStamp, Vec<BlockingLock>)> {
    let bounds = bounds.to_map();
    let mut until = poll.until_max;
    let mut blocking = Vec::new();
    let mut locks = open_iter(snapshot, ColumnFamily::Lock, &stored_range(&poll.range), false)?;
    while locks.valid() && (until > poll.since || blocking.len() < LOCKS_MAX) {
        if let Some(bound) = lock_bound(locks.key(), locks.value(), &bounds)?
            && bound < poll.until_max
            && let lock = decode_lock(locks.key(), locks.value())?
            && !poll.pushed.contains(&lock.start_ts)
        {
            until = until.min(bound);
            if blocking.len() < LOCKS_MAX {
                let key = decode_key(Cf::Lock, locks.key())?;
                snapshot.add_response_bytes(key.len() + lock.primary.len())?;
                blocking.push(BlockingLock {
                    key,
                    primary: lock.primary,
                    start_ts: lock.start_ts,
                    ttl_ms: lock.ttl,
                });
            }
        }
        locks.next()?;
    }
    Ok((until, blocking))
}

impl Scan<'_> {
    fn is_full(&self) -> bool {
        self.bytes >= self.limits.page_bytes || self.records >= self.limits.scan_records
    }

    /// Adds the key whose newest record `records` is at. Returns false if the key does not fit.
    fn add_key(&mut self, records: &mut dyn Iter, key: &Key) -> Result<bool> {
        let is_first = self.records == 0;
        let History { newest_ts, base, later } = self.read_history(records, key)?;

        let mut changes = Vec::new();
        if let Some(base) = &base
            && self.poll.with_contents
            && base.1.kind == WriteKind::Put
        {
            changes.push(self.load(key, base)?);
        }

        let base_hash = hash(key, base.as_ref());
        let mut last_hash = base_hash;
        let mut loaded = 0;
        while loaded < later.len() && (loaded == 0 || self.bytes < self.limits.page_bytes) {
            let mut change = self.load(key, &later[loaded])?;
            let next_hash = hash(key, Some(&later[loaded]));
            change.delta = Some(next_hash - last_hash);
            changes.push(change);
            last_hash = next_hash;
            loaded += 1;
        }
        if loaded < later.len() {
            if !is_first {
                return Ok(false);
            }
            sometimes!("feed: the versions of one key exceed a page");
            self.page.until = later[loaded - 1].0;
            self.page.has_more = true;
        }

        let page = &mut *self.page;
        page.scanned = page.scanned.map(|digest| digest + base_hash);
        page.delta = page.delta + last_hash - base_hash;
        page.position.floor = page.position.floor.max(newest_ts);
        page.changes.append(&mut changes);
        Ok(true)
    }

    fn load(&mut self, key: &Key, version: &Version) -> Result<Change> {
        let change = load_change(self.snapshot, key, version)?;
        self.bytes += change.size();
        Ok(change)
    }

    fn read_history(&mut self, records: &mut dyn Iter, key: &Key) -> Result<History> {
        let mut history = History::default();
        let mut steps = 0;
        let mut hidden_from = TimeStamp::MAX;
        while let Some((ts, write)) = current_record(records, is_at(records, key.encoded()))? {
            self.records += 1;
            steps += 1;
            if steps > STEPS_MAX {
                return self.read_long_history(key);
            }

            let ts = visible_from(ts, &write);
            if write.is_change() && ts < hidden_from {
                hidden_from = ts;
                history.newest_ts = history.newest_ts.max(ts);
                if ts <= self.poll.since {
                    history.base = Some((ts, write));
                    break;
                }
                if ts <= self.page.until {
                    history.later.push((ts, write));
                }
            }
            records.next()?;
        }
        history.later.reverse();
        Ok(history)
    }

    /// Reads a history from `since` upwards, so that the cost does not depend on its length.
    fn read_long_history(&mut self, key: &Key) -> Result<History> {
        let mut reader = Reader::new(self.snapshot);
        let newest = visible_at(&mut reader, key, TimeStamp::MAX)?;
        let base = reader.change_for(key, &backup_read(self.poll.since))?;

        // A version that was ingested after `since` can be anywhere above the base.
        let end = base.as_ref().map_or(key.versions().end, |(commit_ts, _)| key.at(*commit_ts));
        let interval = KeyRange::new(key.at(self.page.until), end);
        let mut records = open_iter(self.snapshot, ColumnFamily::Write, &interval, true)?;
        let mut later = Vec::new();
        let mut bytes = 0;
        while let Some((commit_ts, write)) = current_record(&*records, records.valid())? {
            self.records += 1;
            records.prev()?;

            let ts = visible_from(commit_ts, &write);
            let is_hidden = ts > commit_ts
                && reader.change_for(key, &backup_read(ts))?.is_some_and(|(at, _)| at > commit_ts);
            if !write.is_change() || ts > self.page.until || is_hidden {
                continue;
            }

            let size = Change::OVERHEAD_BYTES + write.short_value.as_ref().map_or(0, Bytes::len);
            later.push((ts, write));
            // This version cannot fit, which tells the caller that the page is incomplete.
            if bytes >= self.limits.page_bytes {
                break;
            }
            bytes += size;
        }

        let newest_ts = newest.map(|(ts, _)| ts).unwrap_or_default();
        Ok(History { newest_ts, base: base.map(to_version), later })
    }
}

fn backup_read(ts: TimeStamp) -> Read<'static> {
    Read { ignores_later_ingests: true, ..Read::at(ts) }
}

fn visible_at(reader: &mut Reader<'_>, key: &Key, ts: TimeStamp) -> Result<Option<Version>> {
    Ok(reader.change_for(key, &backup_read(ts))?.map(to_version))
}

fn to_version((commit_ts, write): (TimeStamp, Write)) -> Version {
    (visible_from(commit_ts, &write), write)
}

fn load_change(snapshot: &dyn Snapshot, key: &Key, (ts, write): &Version) -> Result<Change> {
    let mut change = Change::new(key.user().clone(), None);
    change.commit_ts = *ts;
    if write.kind == WriteKind::Put {
        change.value = Some(load_value(snapshot, key, write.short_value.clone(), write.start_ts)?);
    }
    snapshot.add_response_bytes(change.size())?;
    Ok(change)
}

/// Returns a visible version's part of the digest. Saved cursors depend on this function.
fn hash(key: &Key, version: Option<&Version>) -> Digest {
    match version {
        Some((ts, write)) if write.kind == WriteKind::Put => {
            let parts = [&key.user()[..], &ts.0.to_be_bytes(), &write.start_ts.0.to_be_bytes()];
            Digest(xxh3_128(&parts.concat()))
        }
        _ => Digest::default(),
    }
}

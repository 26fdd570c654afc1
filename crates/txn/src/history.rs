//! Reads committed versions and their digests for the change feed.
//!
//! A put contributes a hash to the digest for as long as it is the key's live version. GC never
//! removes such a version, so the digest of the past changes only if records are deleted or replaced.
//!
//! A put that is still the key's newest version at its deadline is followed by a deletion at that
//! timestamp, which has no record. A put that appears at or after its deadline is only a deletion.
//!
//! The feed reads like a backup: an ingested version appears at its ingest timestamp, unless a newer
//! version hides it by then.

use engine::{ColumnFamily, Iter, Snapshot};
use types::{
    Bytes, Cf, KeyRange, TimeStamp,
    changes::{BlockingLock, Change, Digest, Expiry, Limits, Page, Poll},
    marks::sometimes,
};
use xxhash_rust::xxh3::xxh3_128;

use crate::{
    Key, Read, Reader, Write,
    cursor::{is_at, open_iter, skip_versions, split_write_key},
    error::Result,
    layout::stored_range,
    pipelined::CommitBounds,
    reader::{current_record, decode_key, decode_lock, load_value, user_key},
    resolved::lock_bound,
    summaries::{SEGMENT_KEYS, Summary, SummaryView, Walk},
};

/// The number of a key's records that a scan steps over before it uses seeks.
const STEPS_MAX: usize = 16;

/// A page holds about this many segments or more. A segment that spans two pages gets no summary.
const PAGE_SEGMENTS_MIN: u64 = 8;

/// The maximum number of locks that one poll reports. With the largest keys, they fill one page.
const LOCKS_MAX: usize = 256;

/// A put or a deletion.
struct Version {
    /// The timestamp from which the version is visible.
    ts: TimeStamp,
    /// The record of a put that is live at `ts`.
    put: Option<Write>,
}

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

/// Returns the commit or the expiry of `key` that took effect at `ts`, and its effect on the digest.
/// `ts` must not be zero.
pub fn version_at(
    snapshot: &dyn Snapshot,
    key: &Key,
    ts: TimeStamp,
) -> Result<Option<(Change, Digest)>> {
    let mut reader = Reader::new(snapshot);
    let Some(version) = visible_at(&mut reader, key, ts)?.filter(|it| it.ts == ts) else {
        return Ok(None);
    };
    let previous = visible_at(&mut reader, key, TimeStamp(ts.0 - 1))?;
    let delta = hash(key, Some(&version)) - hash(key, previous.as_ref());
    let mut change = load_change(snapshot, key, &version)?;
    change.delta = Some(delta);
    Ok(Some((change, delta)))
}

/// Fills the empty `page` by scanning from the start of the polled range, and raises the floor of
/// its position to the newest commit. Returns the number of records read. A run of segments that
/// `summaries` shows to be unchanged counts as one record.
///
/// A page ends between two keys. If its first key has too many versions, the page covers only that
/// key and has a lower `until`.
pub fn scan(
    snapshot: &dyn Snapshot,
    summaries: &SummaryView,
    poll: &Poll,
    limits: Limits,
    page: &mut Page,
) -> Result<usize> {
    let stored = stored_range(&poll.range);
    let mut records = snapshot.scan(ColumnFamily::Write, &stored)?;
    records.seek_to_first()?;
    page.scanned = Some(Digest::default());

    let until = page.until;
    let can_skip = |summary: &Summary| {
        summary.is_unchanged(poll.since, until)
            && summary.horizon >= poll.list_below
            && !(poll.with_contents && summary.live_keys > 0)
    };
    let segment_keys = (limits.scan_records as u64 / PAGE_SEGMENTS_MIN).clamp(1, SEGMENT_KEYS);
    let mut walk = Walk::new(summaries, until, segment_keys);

    let mut scan = Scan { snapshot, poll, limits, page, bytes: 0, records: 0 };
    while records.valid() {
        if scan.is_full() {
            scan.page.next_key = Some(decode_key(Cf::Write, split_write_key(records.key())?.0)?);
            break;
        }
        if let Some(summary) = walk.skip(&mut *records, &stored.end, can_skip)? {
            scan.add_unchanged(summary);
            continue;
        }

        let key = user_key(Cf::Write, walk.encoded_key())?;
        if !scan.add_key(&mut *records, &key)? {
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

impl Version {
    fn new((commit_ts, write): (TimeStamp, Write)) -> Version {
        let ts = visible_from(commit_ts, &write);
        Version { ts, put: write.is_live_at(ts).then_some(write) }
    }

    /// Returns the deletion that ends this version, unless a newer version ends it first.
    fn expiry(&self) -> Option<Version> {
        let deadline = self.put.as_ref()?.deadline.filter(|it| !it.is_suspended())?;
        Some(Version { ts: deadline.ts(), put: None })
    }

    /// Returns this version, or its expiry if that is at or below `ts`.
    fn at(self, ts: TimeStamp) -> Version {
        self.expiry().filter(|expiry| expiry.ts <= ts).unwrap_or(self)
    }
}

impl History {
    /// Adds the expiries up to `until` to a history of commits.
    fn with_expiries(self, since: TimeStamp, until: TimeStamp) -> History {
        let base = self.base.map(|base| base.at(since));
        let mut expiry = base.as_ref().and_then(Version::expiry);

        let mut later = Vec::with_capacity(self.later.len());
        for version in self.later {
            later.extend(expiry.filter(|expiry| expiry.ts < version.ts));
            expiry = version.expiry();
            later.push(version);
        }
        later.extend(expiry.filter(|expiry| expiry.ts <= until));
        History { newest_ts: self.newest_ts, base, later }
    }
}

impl Scan<'_> {
    fn is_full(&self) -> bool {
        self.bytes >= self.limits.page_bytes || self.records >= self.limits.scan_records
    }

    fn add_unchanged(&mut self, summary: Summary) {
        let page = &mut *self.page;
        page.scanned = page.scanned.map(|digest| digest + summary.digest);
        page.horizon = page.horizon.min(summary.horizon);
        page.position.floor = page.position.floor.max(summary.from);
        self.records += 1;
    }

    /// Adds `key`, whose changes `records` has not passed yet. Returns false if it does not fit.
    fn add_key(&mut self, records: &mut dyn Iter, key: &Key) -> Result<bool> {
        let is_first = self.records == 0;
        let History { newest_ts, base, later } =
            self.read_history(records, key)?.with_expiries(self.poll.since, self.page.until);

        let mut changes = Vec::new();
        if let Some(base) = &base
            && self.poll.with_contents
            && base.put.is_some()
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
            self.page.until = later[loaded - 1].ts;
            self.page.has_more = true;
        }

        // The consumer takes the deadline of any other key from its last change.
        if changes.is_empty()
            && let Some(expiry) = base.as_ref().and_then(Version::expiry)
        {
            self.list(key, expiry.ts)?;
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

    /// Reports that an unchanged key expires at `ts`.
    fn list(&mut self, key: &Key, ts: TimeStamp) -> Result<()> {
        if ts >= self.poll.list_below {
            self.page.horizon = self.page.horizon.min(ts);
            return Ok(());
        }

        let expiry = Expiry { key: key.user().clone(), ts };
        self.snapshot.add_response_bytes(expiry.size())?;
        self.bytes += expiry.size();
        self.page.expiries.push(expiry);
        Ok(())
    }

    fn read_history(&mut self, records: &mut dyn Iter, key: &Key) -> Result<History> {
        let mut history = History::default();
        let mut steps = 0;
        let mut hidden_from = TimeStamp::MAX;
        while let Some((commit_ts, write)) = current_record(records, is_at(records, key.encoded()))?
        {
            self.records += 1;
            steps += 1;
            if steps > STEPS_MAX {
                return self.read_long_history(key);
            }

            let ts = visible_from(commit_ts, &write);
            if write.is_change() && ts < hidden_from {
                hidden_from = ts;
                history.newest_ts = history.newest_ts.max(ts);
                if ts <= self.poll.since {
                    history.base = Some(Version::new((commit_ts, write)));
                    break;
                }
                if ts <= self.page.until {
                    history.later.push(Version::new((commit_ts, write)));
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
        let newest = reader.change_for(key, &backup_read(TimeStamp::MAX))?.map(Version::new);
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

            let version = Version::new((commit_ts, write));
            let value = version.put.as_ref().and_then(|put| put.short_value.as_ref());
            let size = Change::OVERHEAD_BYTES + value.map_or(0, Bytes::len);
            later.push(version);
            // This version cannot fit, which tells the caller that the page is incomplete.
            if bytes >= self.limits.page_bytes {
                break;
            }
            bytes += size;
        }

        let newest_ts = newest.map(|newest| newest.ts).unwrap_or_default();
        Ok(History { newest_ts, base: base.map(Version::new), later })
    }
}

fn backup_read(ts: TimeStamp) -> Read<'static> {
    Read { ignores_later_ingests: true, ..Read::at(ts) }
}

fn visible_at(reader: &mut Reader<'_>, key: &Key, ts: TimeStamp) -> Result<Option<Version>> {
    Ok(reader.change_for(key, &backup_read(ts))?.map(|record| Version::new(record).at(ts)))
}

fn load_change(snapshot: &dyn Snapshot, key: &Key, version: &Version) -> Result<Change> {
    let mut change = Change::new(key.user().clone(), None);
    change.commit_ts = version.ts;
    if let Some(put) = &version.put {
        change.value = Some(load_value(snapshot, key, put.short_value.clone(), put.start_ts)?);
        change.set_deadline(put.deadline);
    }
    snapshot.add_response_bytes(change.size())?;
    Ok(change)
}

/// Returns a visible version's part of the digest.
fn hash(key: &Key, version: Option<&Version>) -> Digest {
    match version {
        Some(Version { ts, put: Some(put) }) => {
            let mut buffer = Vec::with_capacity(key.user().len() + 2 * size_of::<TimeStamp>());
            buffer.extend_from_slice(key.user());
            put_hash(&mut buffer, *ts, put.start_ts)
        }
        _ => Digest::default(),
    }
}

/// Hashes a put that is visible from `ts`, by appending to its user key. Saved cursors and resume
/// tokens depend on this function.
pub(crate) fn put_hash(key: &mut Vec<u8>, ts: TimeStamp, start_ts: TimeStamp) -> Digest {
    key.extend_from_slice(&ts.0.to_be_bytes());
    key.extend_from_slice(&start_ts.0.to_be_bytes());
    Digest(xxh3_128(key))
}

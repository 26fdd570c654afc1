//! The highest IDs and timestamps that a store has seen. A scheduler that has lost its state uses
//! them to recover its ID allocator and TSO.
//!
//! IDs are persisted in the region states and the Raft log ([`raftstore::highest_id`]). Read and
//! commit timestamps are only tracked in memory and are lost in a crash. The store therefore
//! persists a TSO timestamp periodically. No timestamp that the store sees exceeds the last
//! persisted timestamp by more than [`UNPERSISTED_MAX`], unless the store has persisted an extended
//! bound because its disk is slow or it cannot reach the scheduler.
//!
//! Both records bypass the write buffer, so no request waits for a flush on their behalf.

use std::time::Duration;

use engine::{ColumnFamily, Engine, Snapshot, WriteBatch};
use raft_log::RaftLog;
use raftstore::state::{self, meta_key, payload, record};
use types::{
    RegionId, Seen, TimeStamp,
    codec::{DecodeError, Writer},
    timestamp::LOGICAL_BITS,
};

use crate::{
    Error, Result,
    identity::{self, Identity},
    shell::to_engine_error,
};

/// The key kind of the persisted timestamp.
const SEEN_TIMESTAMP: u8 = 0x13;

/// The key kind of the extended bound.
const EXTENDED_BOUND: u8 = 0x19;

/// The distance of the extended bound. It covers two such syncs at fsyncs of 6 s.
const EXTENSION_MS: u64 = 300_000;

/// The maximum amount by which a timestamp that the store has seen can exceed the last persisted
/// timestamp. It is three times [`PERSIST_INTERVAL`], to allow for slow disks. If a clock change
/// makes the TSO jump forward, the store persists the new timestamp immediately, so the bound still
/// holds.
pub(crate) const UNPERSISTED_MAX: Duration = Duration::from_secs(60);

/// How often to persist a timestamp with [`Storage::persist_seen`](crate::Storage::persist_seen).
pub const PERSIST_INTERVAL: Duration = Duration::from_secs(20);

/// Reads a store's highest ID, timestamp, GC safe point and key mode from disk. The store may be
/// running or stopped.
///
/// # Errors
///
/// Returns an error if the engine or Raft log is unreadable or corrupt, or if the store has no
/// identity.
pub fn seen_on_disk(engine: &dyn Engine, log: &RaftLog) -> Result<Seen> {
    let highest = raftstore::highest_id(engine, log);
    let highest = highest.map_err(|error| Error::Engine(to_engine_error(&error)))?;
    let Some(Identity { ident, key_mode, .. }) = identity::load(engine)? else {
        return Err(identity::missing_identity_error());
    };

    let snapshot = engine.snapshot()?;
    let timestamp = load_persisted_ts(&*snapshot)?;
    Ok(Seen {
        id: highest.max(ident.store_id.0),
        timestamp,
        timestamp_bound: load_bound(&*snapshot)?,
        safe_point: state::newest_safe_point(&*snapshot)?,
        key_mode,
    })
}

/// Returns the last persisted timestamp, or zero if there is none.
pub(crate) fn load_persisted_ts(snapshot: &dyn Snapshot) -> Result<TimeStamp> {
    let found = state::read(snapshot, &meta_key(RegionId(0), SEEN_TIMESTAMP), decode)?;
    Ok(found.unwrap_or(TimeStamp::ZERO))
}

/// Returns an upper bound on the timestamps that the store saw before it was last started.
pub(crate) fn bound_before_start(engine: &dyn Engine) -> Result<TimeStamp> {
    load_bound(&*engine.snapshot()?)
}

fn load_bound(snapshot: &dyn Snapshot) -> Result<TimeStamp> {
    let extended = state::read(snapshot, &meta_key(RegionId(0), EXTENDED_BOUND), decode)?;
    Ok(bound_after_crash(load_persisted_ts(snapshot)?).max(extended.unwrap_or(TimeStamp::ZERO)))
}

/// Adds a bound far above `ts` to `batch`, and returns that bound.
pub(crate) fn put_extended_bound(
    batch: &mut WriteBatch,
    engine: &dyn Engine,
    ts: TimeStamp,
) -> Result<TimeStamp> {
    // An earlier bound may stem from a request that was ahead of the TSO.
    let bound = TimeStamp(ts.0.saturating_add(EXTENSION_MS << LOGICAL_BITS));
    let bound = bound.max(load_bound(&*engine.snapshot()?)?);

    batch.put(ColumnFamily::Meta, meta_key(RegionId(0), EXTENDED_BOUND), encode(bound));
    Ok(bound)
}

/// Returns an upper bound on the timestamps seen before a crash, given the last persisted
/// timestamp.
pub(crate) fn bound_after_crash(persisted: TimeStamp) -> TimeStamp {
    let unpersisted_ms = u64::try_from(UNPERSISTED_MAX.as_millis()).unwrap_or(u64::MAX);
    match persisted {
        TimeStamp::ZERO => TimeStamp::ZERO,
        TimeStamp(ts) => TimeStamp(ts.saturating_add(unpersisted_ms << LOGICAL_BITS)),
    }
}

/// Adds `ts` to `batch` as a timestamp that the store has seen.
pub(crate) fn put_ts(batch: &mut WriteBatch, ts: TimeStamp) {
    batch.put(ColumnFamily::Meta, meta_key(RegionId(0), SEEN_TIMESTAMP), encode(ts));
}

fn encode(ts: TimeStamp) -> Vec<u8> {
    record(&Writer::new().u64(ts.0).finish())
}

fn decode(bytes: &[u8]) -> Result<TimeStamp, DecodeError> {
    let mut reader = payload(bytes)?;
    let ts = TimeStamp(reader.u64()?);
    reader.finish().map(|()| ts)
}

#[cfg(test)]
mod tests {
    use engine::MemoryEngine;
    use types::codec;

    use super::*;

    #[test]
    fn record_matches_golden_bytes() {
        assert_eq!(
            &meta_key(RegionId(0), SEEN_TIMESTAMP)[..],
            [0, 0, 0, 0, 0, 0, 0, 0, 0x13],
            "the key must use region ID 0, which belongs to no region"
        );
        let encoded = encode(TimeStamp(0x0102));
        let (version, payload, _) = codec::get_record(&encoded).unwrap();
        assert_eq!((version, payload), (1, &[0, 0, 0, 0, 0, 0, 1, 2][..]));
    }

    #[test]
    fn persisted_timestamp_bounds_timestamps_lost_in_crash() {
        let engine = MemoryEngine::with_journal();
        assert_eq!(load_persisted_ts(&*engine.snapshot().unwrap()).unwrap(), TimeStamp::ZERO);
        assert_eq!(
            bound_after_crash(TimeStamp::ZERO),
            TimeStamp::ZERO,
            "the bound should be zero if no timestamp was persisted"
        );
        let seen = TimeStamp::compose(1_000_000, 7);
        let mut batch = WriteBatch::new();
        put_ts(&mut batch, seen);
        engine.write_through(batch).unwrap();
        let engine = engine.crash(&mut runtime::Rng::new(1));
        assert_eq!(load_persisted_ts(&*engine.snapshot().unwrap()).unwrap(), seen);
        assert_eq!(bound_after_crash(seen), TimeStamp::compose(1_060_000, 7));

        let mut batch = WriteBatch::new();
        put_extended_bound(&mut batch, &engine, seen).unwrap();
        engine.write_through(batch).unwrap();
        let engine = engine.crash(&mut runtime::Rng::new(1));
        assert_eq!(bound_before_start(&engine).unwrap(), TimeStamp::compose(1_300_000, 7));
    }
}

//! What a store remembers of ids and timestamps, for a scheduler that may have forgotten them.
//!
//! Ids lie in the states of regions and in the Raft log ([`raftstore::highest_id`]). At which timestamps anybody read or
//! committed here is in memory alone. A crash takes that, so one is written down now and then, and what was seen since is
//! bounded ([`FORGOTTEN_MAX`]).

use std::time::Duration;

use engine::{Engine, Family, Snapshot, WriteBatch};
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
    shell::to_engine,
};

/// The kind of the store's record.
const SEEN_TIMESTAMP: u8 = 0x13;

/// A crash takes the timestamps of so much time at most: three times the interval at which one is written
/// ([`RECORD_INTERVAL`]), for disks that are slow. If a clock is set and they jump, one is written at once.
pub(crate) const FORGOTTEN_MAX: Duration = Duration::from_secs(60);

/// How often a timestamp should be written down ([`Storage::record_seen`](crate::Storage::record_seen)).
pub const RECORD_INTERVAL: Duration = Duration::from_secs(20);

/// What the disk of a store remembers: its largest id, and the timestamps, safe point and kind of data that it has seen.
/// The store may be at work or not.
///
/// # Errors
/// The engine or the log failed, or is damaged; there is no store.
pub fn seen_on_disk(engine: &dyn Engine, log: &RaftLog) -> Result<Seen> {
    let highest = raftstore::highest_id(engine, log);
    let highest = highest.map_err(|error| Error::Engine(to_engine(&error)))?;
    let Some(Identity { ident, key_mode, .. }) = identity::load(engine)? else {
        return Err(identity::missing());
    };
    let snapshot = engine.snapshot()?;
    let timestamp = recorded(&*snapshot)?;
    Ok(Seen {
        id: highest.max(ident.store_id.0),
        timestamp,
        timestamp_bound: bound_after_crash(timestamp),
        safe_point: state::newest_safe_point(&*snapshot)?,
        key_mode,
    })
}

/// The timestamp that was written down last; zero: none was.
pub(crate) fn recorded(snapshot: &dyn Snapshot) -> Result<TimeStamp> {
    let found = state::read(snapshot, &meta_key(RegionId(0), SEEN_TIMESTAMP), decode)?;
    Ok(found.unwrap_or(TimeStamp::ZERO))
}

/// No later timestamp was seen before the present start of a store.
pub(crate) fn before_start(engine: &dyn Engine) -> Result<TimeStamp> {
    Ok(bound_after_crash(recorded(&*engine.snapshot()?)?))
}

/// Nothing later was seen before a crash, if `recorded` was written down last.
pub(crate) fn bound_after_crash(recorded: TimeStamp) -> TimeStamp {
    let forgotten = u64::try_from(FORGOTTEN_MAX.as_millis()).unwrap_or(u64::MAX);
    match recorded {
        TimeStamp::ZERO => TimeStamp::ZERO,
        TimeStamp(ts) => TimeStamp(ts.saturating_add(forgotten << LOGICAL_BITS)),
    }
}

/// Writes down, durably, that `ts` was seen.
pub(crate) fn write(engine: &dyn Engine, ts: TimeStamp) -> Result<()> {
    let mut batch = WriteBatch::new();
    batch.put(Family::Meta, meta_key(RegionId(0), SEEN_TIMESTAMP), encode(ts));
    engine.write(batch)?;
    Ok(engine.sync()?)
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
    fn the_record_has_its_golden_bytes() {
        assert_eq!(
            &meta_key(RegionId(0), SEEN_TIMESTAMP)[..],
            [0, 0, 0, 0, 0, 0, 0, 0, 0x13],
            "old versions look for regions from 1 on"
        );
        let encoded = encode(TimeStamp(0x0102));
        let (version, payload, _) = codec::get_record(&encoded).unwrap();
        assert_eq!((version, payload), (1, &[0, 0, 0, 0, 0, 0, 1, 2][..]));
    }

    #[test]
    fn a_power_cut_leaves_a_bound_of_what_was_seen() {
        let engine = MemoryEngine::with_journal();
        assert_eq!(recorded(&*engine.snapshot().unwrap()).unwrap(), TimeStamp::ZERO);
        assert_eq!(bound_after_crash(TimeStamp::ZERO), TimeStamp::ZERO, "nobody has seen any");
        let seen = TimeStamp::compose(1_000_000, 7);
        write(&engine, seen).unwrap();
        let engine = engine.crash(&mut runtime::Rng::new(1));
        assert_eq!(recorded(&*engine.snapshot().unwrap()).unwrap(), seen);
        assert_eq!(bound_after_crash(seen), TimeStamp::compose(1_060_000, 7));
    }
}

//! Persistent region metadata, stored in the [`ColumnFamily::Meta`] column family.
//!
//! Keys are `region ID u64 | kind u8`. Region ID 0 is reserved for store-wide records, which
//! `storage` manages. Values are `types::codec` records (length, CRC32C, version).
//! docs/internals/formats.md specifies the format.
//!
//! A region's state and apply state are written in the same batch as the data that they describe,
//! so they are always consistent with that data. The Raft log (`raft_log`) is stored separately and
//! has its own base index. On startup, the entries after the applied index are replayed.

use engine::{ColumnFamily, Snapshot, WriteBatch};
use raft::ConfState;
use types::{
    Bytes, KeyRange, Peer, PeerId, PeerRole, Region, RegionEpoch, RegionId, StoreId, TimeStamp,
    codec::{self, DecodeError, Reader, Writer},
    key,
    safe_points::KeyspaceSafePoints,
};

/// The format version of all records in this module.
const VERSION: u8 = 1;

/// The record kinds, used as the last byte of a key.
const REGION_STATE: u8 = 1;
const APPLY_STATE: u8 = 2;
const SAFE_POINT: u8 = 3;
pub(crate) const MERGE_STATE: u8 = 4;
pub(crate) const COMPACTED_TOMBSTONES: u8 = 5;
/// Store-wide records. The other kinds from 0x10 to 0x19 belong to `storage`.
const KEYSPACE_SAFE_POINTS: u8 = 0x14;
const PROMISE: u8 = 0x1a;
const FORGOTTEN_ID_MAX: u8 = 0x1b;
pub(crate) const WITNESSED_MARKS: u8 = 0x1f;

/// The promise of a store without a record of it. A store with the default election timeout thus
/// needs no write when it starts, which matters on a full disk.
const UNRECORDED_PROMISE_TICKS: u32 = 8;

/// The initial log index of a new Raft group. Because the index is above 0, a peer that is added
/// later must start from a snapshot, and thereby learns the membership. The value 5 matches the
/// TinyKV course.
pub const FIRST_INDEX: u64 = 5;
/// The initial term of a new Raft group. See [`FIRST_INDEX`].
pub const FIRST_TERM: u64 = 5;

/// The persistent state of a store's peer of a region.
///
/// There is no variant for a peer that is installing a snapshot. An unfinished installation is
/// recognised by a log that starts after the applied index. The snapshot file is kept until its
/// data is durable in the engine (`store/open.rs`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PeerState {
    /// The peer exists on this store.
    #[default]
    Normal,
    /// The peer was destroyed. The record keeps the last known region, including the destroyed
    /// peer.
    Tombstone,
}

/// The persistent state of one region on a store, like TiKV's `RegionLocalState`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RegionState {
    /// The state of this store's peer.
    pub state: PeerState,
    /// The region's metadata.
    pub region: Region,
}

impl RegionState {
    /// Returns whether this is a tombstone for `peer` or for a newer peer on `store`. If so, `peer`
    /// must never be recreated.
    pub fn is_tombstone_for(&self, peer: PeerId, store: StoreId) -> bool {
        let destroyed = self.region.peer_on(store);
        self.state == PeerState::Tombstone
            && destroyed.is_some_and(|destroyed| peer <= destroyed.id)
    }
}

/// The position of the last log entry that a region has applied on this store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ApplyState {
    /// The index of the last applied entry.
    pub index: u64,
    /// The term of the last applied entry.
    pub term: u64,
}

impl ApplyState {
    /// The apply state of a new Raft group.
    pub const FIRST: ApplyState = ApplyState { index: FIRST_INDEX, term: FIRST_TERM };
}

/// Writes a region's state to `batch`.
pub fn put_region_state(batch: &mut WriteBatch, state: &RegionState) {
    let meta_key = meta_key(state.region.id, REGION_STATE);
    batch.put(ColumnFamily::Meta, meta_key, encode_region_state(state));
}

/// Deletes a region's state in `batch`.
pub fn delete_region_state(batch: &mut WriteBatch, region: RegionId) {
    batch.delete(ColumnFamily::Meta, meta_key(region, REGION_STATE));
}

/// Writes a region's apply state to `batch`.
pub fn put_apply_state(batch: &mut WriteBatch, region: RegionId, state: ApplyState) {
    let payload = [state.index.to_be_bytes(), state.term.to_be_bytes()];
    let record: [u8; codec::RECORD_HEADER + 16] =
        codec::fixed_record(VERSION, payload.as_flattened(), |bytes| {
            runtime::crc32c_append(0, bytes)
        });
    batch.put_copy(ColumnFamily::Meta, &meta_key_array(region, APPLY_STATE), &record);
}

/// Deletes all of a region's records in `batch`, except its region state. A missing apply state
/// means that the region's data has been removed.
pub(crate) fn delete_peer_records(batch: &mut WriteBatch, region: RegionId) {
    for kind in [APPLY_STATE, SAFE_POINT, MERGE_STATE] {
        batch.delete(ColumnFamily::Meta, meta_key(region, kind));
    }
}

/// Reads a region's state. Returns `None` if the store has no record of the region.
pub fn region_state(
    snapshot: &dyn Snapshot,
    region: RegionId,
) -> Result<Option<RegionState>, engine::Error> {
    read(snapshot, &meta_key(region, REGION_STATE), decode_region_state)
}

/// Reads a region's apply state. Returns `None` if the region has none.
pub fn apply_state(
    snapshot: &dyn Snapshot,
    region: RegionId,
) -> Result<Option<ApplyState>, engine::Error> {
    read(snapshot, &meta_key(region, APPLY_STATE), |bytes| {
        let mut reader = payload(bytes)?;
        let state = ApplyState { index: reader.u64()?, term: reader.u64()? };
        reader.finish().map(|()| state)
    })
}

/// Writes a region's GC safe point to `batch`. Reads below `safe_point` may miss garbage-collected
/// versions.
pub fn put_safe_point(batch: &mut WriteBatch, region: RegionId, safe_point: TimeStamp) {
    let payload = Writer::new().u64(safe_point.0).finish();
    batch.put(ColumnFamily::Meta, meta_key(region, SAFE_POINT), record(&payload));
}

/// Deletes a region's GC safe point in `batch`.
pub fn delete_safe_point(batch: &mut WriteBatch, region: RegionId) {
    batch.delete(ColumnFamily::Meta, meta_key(region, SAFE_POINT));
}

/// Reads a region's GC safe point. Returns zero if GC has not removed any versions.
pub fn safe_point(snapshot: &dyn Snapshot, region: RegionId) -> Result<TimeStamp, engine::Error> {
    let found = read(snapshot, &meta_key(region, SAFE_POINT), decode_safe_point)?;
    Ok(found.unwrap_or(TimeStamp::ZERO))
}

/// Returns the highest GC safe point of all regions.
pub fn newest_safe_point(snapshot: &dyn Snapshot) -> Result<TimeStamp, engine::Error> {
    let mut newest = TimeStamp::ZERO;
    let mut iter =
        snapshot.iter(ColumnFamily::Meta, &KeyRange::new(meta_key(RegionId(1), 0), ""))?;
    let mut valid = iter.seek_to_first()?;
    while valid {
        if let Some((_, SAFE_POINT)) = split_meta_key(iter.key()) {
            let found =
                decode_safe_point(iter.value()).map_err(|error| corrupt(iter.key(), error))?;
            newest = newest.max(found);
        }
        valid = iter.next()?;
    }
    Ok(newest)
}

/// Writes the store's safe points of the keyspaces that have their own to `batch`.
pub(crate) fn put_keyspace_safe_points(batch: &mut WriteBatch, safe_points: &KeyspaceSafePoints) {
    let key = meta_key(RegionId(0), KEYSPACE_SAFE_POINTS);
    let mut payload = Writer::new();
    safe_points.encode_into(&mut payload);
    batch.put(ColumnFamily::Meta, key, record(&payload.finish()));
}

/// Reads the store's safe points of the keyspaces that have their own. The safe points of regions
/// do not apply to these keyspaces.
pub fn keyspace_safe_points(snapshot: &dyn Snapshot) -> Result<KeyspaceSafePoints, engine::Error> {
    let found = read(snapshot, &meta_key(RegionId(0), KEYSPACE_SAFE_POINTS), |bytes| {
        let mut reader = payload(bytes)?;
        let safe_points = KeyspaceSafePoints::decode(&mut reader)?;
        reader.finish().map(|()| safe_points)
    })?;
    Ok(found.unwrap_or_default())
}

/// Writes the duration of the store's promise not to vote to `batch`.
pub(crate) fn put_promise_ticks(batch: &mut WriteBatch, ticks: u32) {
    batch.put(ColumnFamily::Meta, meta_key(RegionId(0), PROMISE), record(&ticks.to_be_bytes()));
}

/// Reads the duration of the longest promise not to vote that may still bind the store.
pub(crate) fn promise_ticks(snapshot: &dyn Snapshot) -> Result<u32, engine::Error> {
    let found = read(snapshot, &meta_key(RegionId(0), PROMISE), |bytes| {
        let mut reader = payload(bytes)?;
        let ticks = reader.u32()?;
        reader.finish().map(|()| ticks)
    })?;
    Ok(found.unwrap_or(UNRECORDED_PROMISE_TICKS))
}

/// Writes the bound of [`forgotten_id_max`] to `batch`.
pub(crate) fn put_forgotten_id_max(batch: &mut WriteBatch, id: PeerId) {
    let key = meta_key(RegionId(0), FORGOTTEN_ID_MAX);
    batch.put(ColumnFamily::Meta, key, record(&id.0.to_be_bytes()));
}

/// Reads a bound on the IDs of the peers that the store had when it lost its Raft log. Returns 0 if
/// the store has never lost its log.
pub fn forgotten_id_max(snapshot: &dyn Snapshot) -> Result<PeerId, engine::Error> {
    let found = read(snapshot, &meta_key(RegionId(0), FORGOTTEN_ID_MAX), |bytes| {
        let mut reader = payload(bytes)?;
        let id = PeerId(reader.u64()?);
        reader.finish().map(|()| id)
    })?;
    Ok(found.unwrap_or_default())
}

fn decode_safe_point(bytes: &[u8]) -> Result<TimeStamp, DecodeError> {
    let mut reader = payload(bytes)?;
    let safe_point = TimeStamp(reader.u64()?);
    reader.finish().map(|()| safe_point)
}

/// Returns the states of all regions, including tombstones, ordered by region ID.
pub fn region_states(snapshot: &dyn Snapshot) -> Result<Vec<RegionState>, engine::Error> {
    let mut states = Vec::new();
    let mut iter =
        snapshot.iter(ColumnFamily::Meta, &KeyRange::new(meta_key(RegionId(1), 0), ""))?;
    let mut valid = iter.seek_to_first()?;
    while valid {
        if let Some((_, REGION_STATE)) = split_meta_key(iter.key()) {
            states.push(
                decode_region_state(iter.value()).map_err(|error| corrupt(iter.key(), error))?,
            );
        }
        valid = iter.next()?;
    }
    Ok(states)
}

/// Returns the key of a record in [`ColumnFamily::Meta`].
pub fn meta_key(region: RegionId, kind: u8) -> Bytes {
    Bytes::copy_from_slice(&meta_key_array(region, kind))
}

fn meta_key_array(region: RegionId, kind: u8) -> [u8; 9] {
    let mut key = [kind; 9];
    key[..8].copy_from_slice(&region.0.to_be_bytes());
    key
}

/// Encodes `payload` as a checksummed record.
pub fn record(payload: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    codec::put_record(&mut out, VERSION, payload);
    out
}

/// Verifies that `bytes` is exactly one valid record, and returns a reader over its payload.
pub fn payload(bytes: &[u8]) -> Result<Reader<'_>, DecodeError> {
    let (version, payload, read) = codec::get_record(bytes)?;
    if version != VERSION {
        return Err(DecodeError::Newer { found: version.into(), known: VERSION.into() });
    }
    if read != bytes.len() {
        return Err(DecodeError::Invalid("record: trailing bytes"));
    }
    Ok(Reader::new(payload))
}

/// Reads and decodes the record at `meta_key`. If the record is corrupt, the error includes the
/// key.
pub fn read<T>(
    snapshot: &dyn Snapshot,
    meta_key: &[u8],
    decode: impl FnOnce(&[u8]) -> Result<T, DecodeError>,
) -> Result<Option<T>, engine::Error> {
    let Some(value) = snapshot.get(ColumnFamily::Meta, meta_key)? else { return Ok(None) };
    decode(&value).map(Some).map_err(|error| corrupt(meta_key, error))
}

fn corrupt(meta_key: &[u8], error: DecodeError) -> engine::Error {
    let detail = format!("key {}: {error}", key::display(meta_key));
    engine::Error::unreadable("store metadata", detail, &error)
}

pub(crate) fn split_meta_key(meta_key: &[u8]) -> Option<(RegionId, u8)> {
    let mut reader = Reader::new(meta_key);
    let parts = (RegionId(reader.u64().ok()?), reader.u8().ok()?);
    reader.finish().is_ok().then_some(parts)
}

fn encode_region_state(state: &RegionState) -> Vec<u8> {
    let RegionState { state, region } = state;
    let state = match state {
        PeerState::Normal => 0,
        PeerState::Tombstone => 2,
    };
    let mut writer = Writer::new();
    writer.u8(state);
    put_region(&mut writer, region);
    record(&writer.finish())
}

fn decode_region_state(bytes: &[u8]) -> Result<RegionState, DecodeError> {
    let mut reader = payload(bytes)?;
    let state = match reader.u8()? {
        0 => PeerState::Normal,
        2 => PeerState::Tombstone,
        _ => return Err(DecodeError::Invalid("peer state")),
    };
    let state = RegionState { state, region: get_region(&mut reader)? };
    reader.finish().map(|()| state)
}

/// Encodes a region into `writer`.
pub(crate) fn put_region(writer: &mut Writer, region: &Region) {
    writer.u64(region.id.0).bytes(&region.range.start).bytes(&region.range.end);
    writer.u64(region.epoch.conf_ver).u64(region.epoch.version);
    writer.u32(u32::try_from(region.peers.len()).expect("peer count should fit in u32"));
    for peer in &region.peers {
        put_peer(writer, peer);
    }
}

/// Decodes a region written by [`put_region`].
pub(crate) fn get_region(reader: &mut Reader<'_>) -> Result<Region, DecodeError> {
    let id = RegionId(reader.u64()?);
    let range = KeyRange { start: reader.owned()?, end: reader.owned()? };
    let epoch = RegionEpoch { conf_ver: reader.u64()?, version: reader.u64()? };
    let mut peers = Vec::new();
    for _ in 0..reader.u32()? {
        peers.push(get_peer(reader)?);
    }
    Ok(Region { id, range, epoch, peers })
}

pub(crate) fn put_peer(writer: &mut Writer, peer: &Peer) {
    writer.u64(peer.id.0).u64(peer.store_id.0).u8(peer.role.to_byte());
}

pub(crate) fn get_peer(reader: &mut Reader<'_>) -> Result<Peer, DecodeError> {
    Ok(Peer {
        id: PeerId(reader.u64()?),
        store_id: StoreId(reader.u64()?),
        role: PeerRole::from_byte(reader.u8()?).ok_or(DecodeError::Invalid("peer role"))?,
    })
}

/// Returns the Raft configuration that corresponds to the roles of a region's peers.
///
/// In a joint configuration, a voter is in both voter sets and an incoming voter is only in the new
/// set. A demoting voter is only in the old set and becomes a learner afterwards. Leaving a joint
/// configuration never removes a peer (see [`role_of`]).
pub(crate) fn conf_of(region: &Region) -> ConfState {
    let is_joint = region
        .peers
        .iter()
        .any(|peer| matches!(peer.role, PeerRole::IncomingVoter | PeerRole::DemotingVoter));
    let mut peers: Vec<&Peer> = region.peers.iter().collect();
    peers.sort_unstable_by_key(|peer| peer.id);

    let mut conf = ConfState::default();
    for peer in peers {
        let id = peer.id.0;
        match peer.role {
            PeerRole::Voter => {
                conf.voters.push(id);
                if is_joint {
                    conf.voters_outgoing.push(id);
                }
            }
            PeerRole::Learner => conf.learners.push(id),
            PeerRole::IncomingVoter => conf.voters.push(id),
            PeerRole::DemotingVoter => {
                conf.voters_outgoing.push(id);
                conf.learners_next.push(id);
            }
        }
    }
    conf.auto_leave = is_joint;
    conf
}

/// Returns the role of peer `id` in `conf`, or `None` if it is not a member.
///
/// [`PeerRole`] cannot represent an outgoing voter that leaves the region instead of becoming a
/// learner. The leader therefore rejects a joint change that removes a voter. The voter must be
/// demoted first and then removed as a learner.
pub(crate) fn role_of(conf: &ConfState, id: u64) -> Option<PeerRole> {
    let incoming = conf.voters.contains(&id);
    let outgoing = conf.voters_outgoing.contains(&id);
    match (incoming, conf.is_joint(), outgoing) {
        (true, true, false) => Some(PeerRole::IncomingVoter),
        (true, ..) => Some(PeerRole::Voter),
        (false, _, true) => Some(PeerRole::DemotingVoter),
        _ if conf.learners.contains(&id) => Some(PeerRole::Learner),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn region() -> Region {
        Region {
            id: RegionId(7),
            range: KeyRange::new("a", "bc"),
            epoch: RegionEpoch::FIRST,
            peers: vec![Peer { id: PeerId(8), store_id: StoreId(3), role: PeerRole::Learner }],
        }
    }

    #[test]
    fn records_match_golden_bytes() {
        assert_eq!(&meta_key(RegionId(0x0102), REGION_STATE)[..], [0, 0, 0, 0, 0, 0, 1, 2, 1]);
        assert_eq!(&meta_key(RegionId(0x0102), APPLY_STATE)[..], [0, 0, 0, 0, 0, 0, 1, 2, 2]);
        assert_eq!(&meta_key(RegionId(0x0102), SAFE_POINT)[..], [0, 0, 0, 0, 0, 0, 1, 2, 3]);
        let mut bytes = vec![2]; // tombstone
        bytes.extend([0, 0, 0, 0, 0, 0, 0, 7]); // region ID
        bytes.extend([0, 0, 0, 1, b'a', 0, 0, 0, 2, b'b', b'c']); // start and end keys
        bytes.extend([0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 1]); // epoch
        bytes.extend([0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 8, 0, 0, 0, 0, 0, 0, 0, 3, 1]); // one peer
        let state = RegionState { state: PeerState::Tombstone, region: region() };
        let encoded = encode_region_state(&state);
        let (version, payload, read) = codec::get_record(&encoded).unwrap();
        assert_eq!((version, payload, read), (1, &bytes[..], encoded.len()));
    }

    #[test]
    fn records_round_trip_and_detect_corruption() {
        for state in [PeerState::Normal, PeerState::Tombstone] {
            let state = RegionState { state, region: region() };
            let bytes = encode_region_state(&state);
            assert_eq!(decode_region_state(&bytes), Ok(state));
            for bit in 0..bytes.len() * 8 {
                let mut corrupted = bytes.clone();
                corrupted[bit / 8] ^= 1 << (bit % 8);
                assert!(decode_region_state(&corrupted).is_err(), "bit {bit}");
            }
        }
    }

    #[test]
    fn peer_roles_round_trip_through_conf_state() {
        let roles =
            [PeerRole::Voter, PeerRole::Learner, PeerRole::IncomingVoter, PeerRole::DemotingVoter];
        let mut region = region();
        region.peers = (1..)
            .zip(roles)
            .map(|(id, role)| Peer { id: PeerId(id), store_id: StoreId(id), role })
            .collect();

        let conf = conf_of(&region);
        assert_eq!((&conf.voters[..], &conf.voters_outgoing[..]), (&[1, 3][..], &[1, 4][..]));
        assert_eq!((&conf.learners[..], &conf.learners_next[..]), (&[2][..], &[4][..]));
        assert_eq!(conf.check(), Ok(()));
        for (id, role) in (1..).zip(roles) {
            assert_eq!(role_of(&conf, id), Some(role));
        }

        region.peers.truncate(2);
        let conf = conf_of(&region);
        assert!(!conf.is_joint() && !conf.auto_leave);
        assert_eq!(role_of(&conf, 1), Some(PeerRole::Voter));
        assert_eq!(role_of(&conf, 9), None);
    }
}

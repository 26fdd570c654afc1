//! A store's identity and initial regions, persisted in [`ColumnFamily::Meta`].
//!
//! Keys have the form `region id u64 | kind u8`. There is no region 0, so that ID is used for
//! store-wide records. Values are `types::codec` records with a length, CRC32C and version. See
//! docs/internals/formats.md for the full format.
//!
//! The initial regions are written at epoch 1/1, without a Raft log or apply state. The store adds
//! those on its first start.

use engine::{ColumnFamily, Engine, WriteBatch};
use raftstore::state::{self, PeerState, RegionState, meta_key, payload, record};
use types::{
    ApiMode, Bytes, ClusterId, KeyMode, KeyRange, Region, RegionId, RegistrationState, StoreId,
    codec::{DecodeError, Writer},
    key,
};

use crate::Result;

/// The key kinds of store-wide records.
const STORE_IDENT: u8 = 0x10;
const KEY_MODE: u8 = 0x11;
const REGISTRATION_STATE: u8 = 0x12;

/// The pseudo region ID of store-wide records.
const STORE: RegionId = RegionId(0);

/// A store's identity. It is written once, when the data directory is created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreIdent {
    /// The ID of the cluster that the store belongs to.
    pub cluster_id: ClusterId,
    /// The store's ID.
    pub store_id: StoreId,
    /// The cluster's API mode (`storage.api`), which never changes.
    pub api: ApiMode,
}

/// The persisted state that a store loads at startup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The store's identity.
    pub ident: StoreIdent,
    /// The store's regions in ID order, including tombstones.
    pub regions: Vec<RegionState>,
    /// The cluster's pinned key mode, if this store has persisted it.
    pub key_mode: Option<KeyMode>,
}

impl Identity {
    /// Returns the regions that the store serves, which are those in the `Normal` state.
    pub fn serving(&self) -> Vec<Region> {
        let serving = self.regions.iter().filter(|region| region.state == PeerState::Normal);
        serving.map(|state| state.region.clone()).collect()
    }
}

/// Returns the key ranges of a new cluster's initial regions, in key order and in stored encoding.
///
/// API modes v1 and v1ttl start with a single region. API mode v2 starts with five regions, so that
/// the raw keys and the transactional keys of keyspace 0 each have a region of their own. The
/// splits are needed because clients treat the end of a region as the end of the requested range.
pub fn bootstrap_ranges(api: ApiMode) -> Vec<KeyRange> {
    let splits: &[&[u8]] = match api {
        ApiMode::V1 | ApiMode::V1Ttl => &[],
        ApiMode::V2 => &[b"r\0\0\0", b"r\0\0\x01", b"x\0\0\0", b"x\0\0\x01"],
    };

    let bounds: Vec<Bytes> = splits.iter().map(|split| key::encode(split)).collect();
    let starts = std::iter::once(Bytes::new()).chain(bounds.iter().cloned());
    let ends = bounds.iter().cloned().chain(std::iter::once(Bytes::new()));
    starts.zip(ends).map(|(start, end)| KeyRange { start, end }).collect()
}

/// Writes the identity and initial regions of a new store in one batch, and fsyncs it.
pub fn bootstrap(engine: &dyn Engine, ident: &StoreIdent, regions: &[Region]) -> Result<()> {
    let mut batch = WriteBatch::new();
    batch.put(ColumnFamily::Meta, meta_key(STORE, STORE_IDENT), encode_ident(ident));
    for region in regions {
        let state = RegionState { state: PeerState::Normal, region: region.clone() };
        state::put_region_state(&mut batch, &state);
    }

    engine.write(batch)?;
    engine.sync()?;
    Ok(())
}

/// Durably deletes initial regions that were never registered with the scheduler.
pub fn delete_regions(engine: &dyn Engine, regions: &[Region]) -> Result<()> {
    let mut batch = WriteBatch::new();
    for region in regions {
        state::delete_region_state(&mut batch, region.id);
    }

    engine.write(batch)?;
    engine.sync()?;
    Ok(())
}

/// Loads the store's identity, regions and key mode. Returns `None` if [`bootstrap`] has never run.
pub fn load(engine: &dyn Engine) -> Result<Option<Identity>> {
    let snapshot = engine.snapshot()?;
    let read_ident = state::read(&*snapshot, &meta_key(STORE, STORE_IDENT), decode_ident)?;
    let Some(ident) = read_ident else { return Ok(None) };

    let key_mode = state::read(&*snapshot, &meta_key(STORE, KEY_MODE), decode_key_mode)?;
    let regions = state::region_states(&*snapshot)?;
    Ok(Some(Identity { ident, regions, key_mode }))
}

/// Returns the error for a store that has no identity record.
pub(crate) fn missing_identity_error() -> crate::Error {
    crate::Error::Engine(engine::Error::Corrupt {
        path: "store metadata".into(),
        detail: "the store identity record is missing".to_owned(),
    })
}

/// Loads the store's registration state, or returns `None` if it has never been persisted.
pub fn load_registration_state(engine: &dyn Engine) -> Result<Option<RegistrationState>> {
    let read = |bytes: &[u8]| {
        let mut reader = payload(bytes)?;
        let registration = RegistrationState::decode(&mut reader)?;
        reader.finish().map(|()| registration)
    };
    Ok(state::read(&*engine.snapshot()?, &meta_key(STORE, REGISTRATION_STATE), read)?)
}

/// Persists the store's registration state and fsyncs it.
pub fn save_registration_state(
    engine: &dyn Engine,
    registration: &RegistrationState,
) -> Result<()> {
    let mut payload = Writer::new();
    registration.encode_into(&mut payload);

    let mut batch = WriteBatch::new();
    batch.put(ColumnFamily::Meta, meta_key(STORE, REGISTRATION_STATE), record(&payload.finish()));
    engine.write(batch)?;
    engine.sync()?;
    Ok(())
}

/// Adds a write to `batch` that persists the pinned key mode.
pub(crate) fn put_key_mode(batch: &mut WriteBatch, mode: KeyMode) {
    batch.put(ColumnFamily::Meta, meta_key(STORE, KEY_MODE), encode_key_mode(mode));
}

/// Durably deletes the persisted key mode.
pub(crate) fn delete_key_mode(engine: &dyn Engine) -> Result<()> {
    let mut batch = WriteBatch::new();
    batch.delete(ColumnFamily::Meta, meta_key(STORE, KEY_MODE));
    engine.write(batch)?;
    Ok(engine.sync()?)
}

fn encode_ident(ident: &StoreIdent) -> Vec<u8> {
    record(
        &Writer::new()
            .u64(ident.cluster_id.0)
            .u64(ident.store_id.0)
            .u8(ident.api.to_byte())
            .finish(),
    )
}

fn decode_ident(bytes: &[u8]) -> Result<StoreIdent, DecodeError> {
    let mut reader = payload(bytes)?;
    let ident = StoreIdent {
        cluster_id: ClusterId(reader.u64()?),
        store_id: StoreId(reader.u64()?),
        api: ApiMode::from_byte(reader.u8()?).ok_or(DecodeError::Invalid("API mode"))?,
    };
    reader.finish().map(|()| ident)
}

fn encode_key_mode(mode: KeyMode) -> Vec<u8> {
    let byte = match mode {
        KeyMode::Raw => 1,
        KeyMode::Txn => 2,
    };
    record(&[byte])
}

fn decode_key_mode(bytes: &[u8]) -> Result<KeyMode, DecodeError> {
    let mut reader = payload(bytes)?;
    let mode = match reader.u8()? {
        1 => KeyMode::Raw,
        2 => KeyMode::Txn,
        _ => return Err(DecodeError::Invalid("key mode")),
    };
    reader.finish().map(|()| mode)
}

#[cfg(test)]
mod tests {
    use engine::MemoryEngine;
    use types::{Peer, PeerId, PeerRole, RegionEpoch, codec};

    use super::*;

    fn ident() -> StoreIdent {
        StoreIdent { cluster_id: ClusterId(0x1122), store_id: StoreId(3), api: ApiMode::V2 }
    }

    fn region() -> Region {
        Region {
            id: RegionId(7),
            range: KeyRange::new("a", "bc"),
            epoch: RegionEpoch::FIRST,
            peers: vec![Peer { id: PeerId(8), store_id: StoreId(3), role: PeerRole::Learner }],
        }
    }

    /// Returns a record's payload. `types::codec` has its own golden tests for the framing.
    fn record_payload(record: &[u8]) -> Vec<u8> {
        let (version, payload, read) = codec::get_record(record).unwrap();
        assert_eq!((version, read), (1, record.len()));
        payload.to_vec()
    }

    #[test]
    fn keys_match_golden_bytes() {
        assert_eq!(&meta_key(STORE, STORE_IDENT)[..], [0, 0, 0, 0, 0, 0, 0, 0, 0x10]);
        assert_eq!(&meta_key(STORE, KEY_MODE)[..], [0, 0, 0, 0, 0, 0, 0, 0, 0x11]);
    }

    #[test]
    fn records_match_golden_bytes() {
        assert_eq!(
            record_payload(&encode_ident(&ident())),
            [0, 0, 0, 0, 0, 0, 0x11, 0x22, 0, 0, 0, 0, 0, 0, 0, 3, 2]
        );
        assert_eq!(record_payload(&encode_key_mode(KeyMode::Raw)), [1]);
        assert_eq!(record_payload(&encode_key_mode(KeyMode::Txn)), [2]);
        // Also check the length prefix of one record.
        assert_eq!(encode_key_mode(KeyMode::Raw)[..4], [0, 0, 0, 2]);
    }

    #[test]
    fn newer_record_version_is_rejected() {
        let mut newer = Vec::new();
        codec::put_record(&mut newer, 2, &[1]);
        assert_eq!(decode_key_mode(&newer), Err(DecodeError::Newer { found: 2, known: 1 }));
    }

    #[test]
    fn bootstrap_survives_crash() {
        let engine = MemoryEngine::with_journal();
        assert_eq!(load(&engine).unwrap(), None);
        bootstrap(&engine, &ident(), &[region()]).unwrap();
        let engine = engine.crash(&mut runtime::Rng::new(1));
        let identity = load(&engine).unwrap().unwrap();
        assert_eq!((identity.ident, identity.key_mode), (ident(), None));
        assert_eq!(identity.regions, [RegionState { state: PeerState::Normal, region: region() }]);

        let mut batch = WriteBatch::new();
        put_key_mode(&mut batch, KeyMode::Raw);
        engine.write(batch).unwrap();
        assert_eq!(load(&engine).unwrap().unwrap().key_mode, Some(KeyMode::Raw));
    }

    #[test]
    fn registration_state_survives_crash_and_matches_golden_bytes() {
        let engine = MemoryEngine::with_journal();
        assert_eq!(load_registration_state(&engine).unwrap(), None);
        let mut registration =
            RegistrationState { level: types::FeatureLevel(2), ..RegistrationState::default() };
        registration.propose(0x0a);
        registration.confirm();
        registration.propose(0x0b);

        save_registration_state(&engine, &registration).unwrap();
        let engine = engine.crash(&mut runtime::Rng::new(1));
        assert_eq!(load_registration_state(&engine).unwrap(), Some(registration));

        let key = meta_key(STORE, REGISTRATION_STATE);
        assert_eq!(&key[..], [0, 0, 0, 0, 0, 0, 0, 0, 0x12]);
        let stored = engine.snapshot().unwrap().get(ColumnFamily::Meta, &key).unwrap().unwrap();
        let counter = [0, 0, 0, 0, 0, 0, 0];
        let number = [0, 0, 0, 0, 0, 0, 0];
        let expected: Vec<u8> = [
            &[0, 0, 0, 2][..],
            &counter,
            &[1],
            &number,
            &[0x0a],
            &[0, 0, 0, 1],
            &counter,
            &[2],
            &number,
            &[0x0b],
        ]
        .concat();
        assert_eq!(record_payload(&stored), expected);
    }

    #[test]
    fn bootstrap_ranges_partition_the_key_space() {
        assert_eq!(bootstrap_ranges(ApiMode::V1), [KeyRange::all()]);
        assert_eq!(bootstrap_ranges(ApiMode::V1Ttl), [KeyRange::all()]);
        let ranges = bootstrap_ranges(ApiMode::V2);
        assert_eq!(ranges.len(), 5);
        assert!(ranges[0].start.is_empty() && ranges[4].end.is_empty());
        for pair in ranges.windows(2) {
            assert_eq!(pair[0].end, pair[1].start);
            assert!(pair[0].start < pair[0].end);
        }
        assert_eq!(ranges[1].start, &b"r\0\0\0\0\0\0\0\xfb"[..]);
        assert!(ranges[1].contains(&key::encode(b"r\0\0\0some key")));
        assert!(ranges[3].contains(&key::encode(b"x\0\0\0some key")));
    }
}

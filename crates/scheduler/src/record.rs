//! Log records, which make up the scheduler's persistent state.
//!
//! The state is rebuilt by applying records to an empty state
//! ([`Scheduler::recover`](crate::Scheduler::recover)). A snapshot is a compacted sequence of
//! records that produces the same state, so the log and snapshots share one encoding. The encoding
//! is described in docs/internals/formats.md and pinned by the golden tests below.

use types::{
    ApiMode, Bytes, ClusterId, FeatureLevel, KeyMode, KeyRange, Peer, PeerId, PeerRole, Region,
    RegionEpoch, RegionId, StoreId, TimeStamp,
    codec::{DecodeError, Reader, Writer},
};

use crate::{
    Correction, Keyspace, KeyspaceGc, KeyspaceState, LabelRule, Member, MetadataChange, Store,
    cluster::ClusterConfig, etcd,
};

/// A single change to the scheduler's persistent state.
///
/// State that the stores cannot supply needs a row in `tinykv/cli/recover/lost_state.rs`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    /// Creates the cluster. This is always the first record and occurs exactly once.
    Created {
        /// The cluster ID.
        cluster_id: ClusterId,
        /// The cluster's API mode.
        api_mode: ApiMode,
    },
    /// Marks the cluster as bootstrapped. Followed by records for the first store and the initial
    /// regions.
    Bootstrapped,
    /// Adds a store or updates its metadata.
    StorePut(Store),
    /// Adds a region or updates its range, epoch, peers or leader. Any overlapping regions are
    /// removed.
    RegionPut {
        /// The region metadata.
        region: Region,
        /// The region's leader, if known.
        leader: Option<Peer>,
    },
    /// Replaces the cluster configuration.
    ConfigPut(ClusterConfig),
    /// Pins the key mode (raw or transactional), as determined by the first write.
    KeyModePinned(KeyMode),
    /// Releases the key mode of an empty cluster.
    KeyModeReleased,
    /// Extends the ID window. IDs below `end` may have been allocated.
    IdWindow {
        /// The exclusive end of the window.
        end: u64,
    },
    /// Extends the TSO window. Timestamps with a physical time below `end_ms` may have been
    /// allocated.
    TsoWindow {
        /// The exclusive end of the window, in Unix milliseconds.
        end_ms: u64,
    },
    /// Advances the GC safe point.
    GcSafePoint(TimeStamp),
    /// Adds or updates a service safe point.
    ServiceSafePointPut {
        /// The service ID.
        service: Bytes,
        /// The timestamp that GC must not advance past.
        safe_point: TimeStamp,
        /// The last Unix second in which the service safe point is valid.
        expires_at: u64,
    },
    /// Deletes a service safe point that was removed or has expired.
    ServiceSafePointRemoved {
        /// The service ID.
        service: Bytes,
    },
    /// Purges a tombstone store's metadata, keeping only its ID.
    StorePurged {
        /// The ID of the purged store.
        store: StoreId,
    },
    /// Changes a scheduling setting.
    SettingPut {
        /// The name of the setting.
        name: String,
        /// The new value. The core treats it as an opaque string.
        value: String,
    },
    /// Raises the cluster's feature level.
    LevelRaised(FeatureLevel),
    /// Sets the feature level at which the cluster was created.
    InitialLevel(FeatureLevel),
    /// Sets the latest incarnation of a store's data directory. Directories with an older
    /// incarnation are stale copies.
    StoreIncarnation {
        /// The store ID.
        store: StoreId,
        /// The incarnation counter (see [`types::Incarnation`]).
        counter: u64,
        /// The random number that distinguishes copies with the same counter.
        number: u64,
    },
    /// Records the TSO's progress in catching up with a forward jump of the wall clock.
    ClockCorrected(Correction),
    /// Adds a scheduler member or updates its address.
    MemberPut(Member),
    /// Removes a scheduler member. Its ID is never reused.
    MemberRemoved {
        /// The ID of the removed member.
        id: u64,
    },
    /// Creates a keyspace or changes its state.
    KeyspacePut(Keyspace),
    /// Sets the API mode that the first store chose, in a cluster that was created without a fixed
    /// mode. Snapshots never contain this record, because they store the chosen mode in `Created`.
    ApiModeChosen(ApiMode),
    /// Changes the keys or leases of the etcd API.
    Etcd(etcd::Change),
    /// Changes the external timestamp, the global configuration or a rule group.
    Metadata(MetadataChange),
    /// Adds or replaces a region label rule.
    LabelRulePut(LabelRule),
    /// Deletes a region label rule that was removed or has expired.
    LabelRuleRemoved {
        /// The rule ID.
        id: String,
    },
    /// Gives a keyspace its own safe points, or advances them.
    KeyspaceGc {
        /// The keyspace ID.
        id: u32,
        /// The new safe points.
        state: KeyspaceGc,
    },
}

impl Record {
    /// Encodes the record and appends it to `out`.
    pub fn encode_into(&self, out: &mut Writer) {
        match self {
            Record::Created { cluster_id, api_mode } => {
                out.u8(1).u64(cluster_id.0).u8(api_mode.to_byte());
            }
            Record::Bootstrapped => {
                out.u8(2);
            }
            Record::StorePut(store) => store.encode_into(out.u8(3)),
            Record::RegionPut { region, leader } => put_region(out.u8(4), region, leader.as_ref()),
            Record::ConfigPut(config) => {
                out.u8(5).u32(config.max_peer_count);
            }
            Record::KeyModePinned(mode) => {
                out.u8(6).u8(key_mode_to_byte(*mode));
            }
            Record::KeyModeReleased => {
                out.u8(27);
            }
            Record::IdWindow { end } => {
                out.u8(7).u64(*end);
            }
            Record::TsoWindow { end_ms } => {
                out.u8(8).u64(*end_ms);
            }
            Record::GcSafePoint(safe_point) => {
                out.u8(9).u64(safe_point.0);
            }
            Record::ServiceSafePointPut { service, safe_point, expires_at } => {
                out.u8(10).bytes(service).u64(safe_point.0).u64(*expires_at);
            }
            Record::ServiceSafePointRemoved { service } => {
                out.u8(11).bytes(service);
            }
            Record::StorePurged { store } => {
                out.u8(12).u64(store.0);
            }
            Record::SettingPut { name, value } => {
                out.u8(13).bytes(name.as_bytes()).bytes(value.as_bytes());
            }
            Record::InitialLevel(level) => {
                out.u8(26).u32(level.0);
            }
            Record::LevelRaised(level) => {
                out.u8(14).u32(level.0);
            }
            Record::StoreIncarnation { store, counter, number } => {
                out.u8(15).u64(store.0).u64(*counter).u64(*number);
            }
            Record::ClockCorrected(Correction { time_ms, clock_ms }) => {
                out.u8(16).u64(*time_ms).u64(*clock_ms);
            }
            Record::MemberPut(Member { id, name, address }) => {
                out.u8(17).u64(*id).bytes(name.as_bytes()).bytes(address.as_bytes());
            }
            Record::MemberRemoved { id } => {
                out.u8(18).u64(*id);
            }
            Record::KeyspacePut(keyspace) => put_keyspace(out.u8(19), keyspace),
            Record::ApiModeChosen(mode) => {
                out.u8(20).u8(mode.to_byte());
            }
            Record::Etcd(change) => change.encode_into(out.u8(21)),
            Record::Metadata(change) => change.encode_into(out.u8(22)),
            Record::LabelRulePut(rule) => rule.encode_into(out.u8(23)),
            Record::LabelRuleRemoved { id } => {
                out.u8(24).bytes(id.as_bytes());
            }
            Record::KeyspaceGc { id, state: KeyspaceGc { inherited, txn, gc } } => {
                out.u8(25).u32(*id).u64(inherited.0).u64(txn.0).u64(gc.0);
            }
        }
    }

    /// Decodes the next record from `bytes`.
    ///
    /// # Errors
    /// Returns an error if the input is truncated, invalid, or was written by a newer version.
    pub fn decode(bytes: &mut Reader<'_>) -> Result<Record, DecodeError> {
        Ok(match bytes.u8()? {
            1 => Record::Created {
                cluster_id: ClusterId(bytes.u64()?),
                api_mode: ApiMode::from_byte(bytes.u8()?)
                    .ok_or(DecodeError::Invalid("API mode"))?,
            },
            2 => Record::Bootstrapped,
            3 => Record::StorePut(Store::decode(bytes)?),
            4 => {
                let (region, leader) = get_region(bytes)?;
                Record::RegionPut { region, leader }
            }
            5 => Record::ConfigPut(ClusterConfig { max_peer_count: bytes.u32()? }),
            6 => Record::KeyModePinned(key_mode_from_byte(bytes.u8()?)?),
            7 => Record::IdWindow { end: bytes.u64()? },
            8 => Record::TsoWindow { end_ms: bytes.u64()? },
            9 => Record::GcSafePoint(TimeStamp(bytes.u64()?)),
            10 => Record::ServiceSafePointPut {
                service: bytes.owned()?,
                safe_point: TimeStamp(bytes.u64()?),
                expires_at: bytes.u64()?,
            },
            11 => Record::ServiceSafePointRemoved { service: bytes.owned()? },
            12 => Record::StorePurged { store: StoreId(bytes.u64()?) },
            13 => Record::SettingPut { name: bytes.text()?, value: bytes.text()? },
            14 => match FeatureLevel(bytes.u32()?) {
                level if level <= FeatureLevel::NEWEST => Record::LevelRaised(level),
                _ => return Err(DecodeError::NewerKind("a cluster")),
            },
            15 => Record::StoreIncarnation {
                store: StoreId(bytes.u64()?),
                counter: bytes.u64()?,
                number: bytes.u64()?,
            },
            16 => {
                Record::ClockCorrected(Correction { time_ms: bytes.u64()?, clock_ms: bytes.u64()? })
            }
            17 => Record::MemberPut(Member {
                id: bytes.u64()?,
                name: bytes.text()?,
                address: bytes.text()?,
            }),
            18 => Record::MemberRemoved { id: bytes.u64()? },
            19 => Record::KeyspacePut(get_keyspace(bytes)?),
            20 => Record::ApiModeChosen(
                ApiMode::from_byte(bytes.u8()?).ok_or(DecodeError::Invalid("API mode"))?,
            ),
            21 => Record::Etcd(etcd::Change::decode(bytes)?),
            22 => Record::Metadata(MetadataChange::decode(bytes)?),
            23 => Record::LabelRulePut(LabelRule::decode(bytes)?),
            24 => Record::LabelRuleRemoved { id: bytes.text()? },
            25 => Record::KeyspaceGc {
                id: bytes.u32()?,
                state: KeyspaceGc {
                    inherited: TimeStamp(bytes.u64()?),
                    txn: TimeStamp(bytes.u64()?),
                    gc: TimeStamp(bytes.u64()?),
                },
            },
            26 => Record::InitialLevel(FeatureLevel(bytes.u32()?)),
            27 => Record::KeyModeReleased,
            _ => return Err(DecodeError::NewerKind("a record")),
        })
    }
}

fn put_region(out: &mut Writer, region: &Region, leader: Option<&Peer>) {
    out.u64(region.id.0).bytes(&region.range.start).bytes(&region.range.end);
    out.u64(region.epoch.conf_ver).u64(region.epoch.version);
    out.u32(u32::try_from(region.peers.len()).expect("peer count should fit in a u32"));
    for peer in &region.peers {
        put_peer(out, peer);
    }
    out.u8(u8::from(leader.is_some()));
    if let Some(leader) = leader {
        put_peer(out, leader);
    }
}

fn get_region(bytes: &mut Reader<'_>) -> Result<(Region, Option<Peer>), DecodeError> {
    let id = RegionId(bytes.u64()?);
    let range = KeyRange::new(bytes.owned()?, bytes.owned()?);
    let epoch = RegionEpoch { conf_ver: bytes.u64()?, version: bytes.u64()? };
    let peers = (0..bytes.u32()?).map(|_| get_peer(bytes)).collect::<Result<_, _>>()?;
    let leader = match bytes.u8()? {
        0 => None,
        1 => Some(get_peer(bytes)?),
        _ => return Err(DecodeError::Invalid("leader flag")),
    };
    Ok((Region { id, range, epoch, peers }, leader))
}

fn put_peer(out: &mut Writer, peer: &Peer) {
    out.u64(peer.id.0).u64(peer.store_id.0).u8(peer.role.to_byte());
}

fn get_peer(bytes: &mut Reader<'_>) -> Result<Peer, DecodeError> {
    Ok(Peer {
        id: PeerId(bytes.u64()?),
        store_id: StoreId(bytes.u64()?),
        role: PeerRole::from_byte(bytes.u8()?).ok_or(DecodeError::Invalid("peer role"))?,
    })
}

fn put_keyspace(out: &mut Writer, keyspace: &Keyspace) {
    let Keyspace { id, name, state, created_at, state_changed_at, config } = keyspace;
    out.u32(*id).bytes(name.as_bytes()).u8(state.to_byte()).u64(*created_at).u64(*state_changed_at);
    out.u32(u32::try_from(config.len()).expect("keyspace config length should fit in a u32"));
    for (name, value) in config {
        out.bytes(name.as_bytes()).bytes(value.as_bytes());
    }
}

fn get_keyspace(bytes: &mut Reader<'_>) -> Result<Keyspace, DecodeError> {
    let id = bytes.u32()?;
    let name = bytes.text()?;
    let state = KeyspaceState::from_byte(bytes.u8()?);
    let state = state.ok_or(DecodeError::Invalid("keyspace state"))?;
    let created_at = bytes.u64()?;
    let state_changed_at = bytes.u64()?;
    let config = (0..bytes.u32()?).map(|_| Ok((bytes.text()?, bytes.text()?)));
    let config = config.collect::<Result<_, DecodeError>>()?;
    Ok(Keyspace { id, name, state, created_at, state_changed_at, config })
}

fn key_mode_to_byte(mode: KeyMode) -> u8 {
    match mode {
        KeyMode::Raw => 0,
        KeyMode::Txn => 1,
    }
}

fn key_mode_from_byte(byte: u8) -> Result<KeyMode, DecodeError> {
    match byte {
        0 => Ok(KeyMode::Raw),
        1 => Ok(KeyMode::Txn),
        _ => Err(DecodeError::Invalid("key mode")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Label, LabelConstraint, LabelOp, LabelTtl, PlacementRule, RuleGroup, RuleRole, Selector,
        StoreState,
    };

    const PEER: Peer = Peer { id: PeerId(3), store_id: StoreId(1), role: PeerRole::Learner };

    fn region() -> Region {
        Region {
            id: RegionId(2),
            range: KeyRange::new("a", ""),
            epoch: RegionEpoch { conf_ver: 5, version: 6 },
            peers: vec![PEER],
        }
    }

    fn store() -> Store {
        Store {
            id: StoreId(1),
            address: "h:1".into(),
            state: StoreState::Offline,
            labels: vec![("k".into(), "v".into())],
            version: "8".into(),
            git_hash: "g".into(),
            peer_address: "p".into(),
            status_address: "s".into(),
            deploy_path: "d".into(),
            start_timestamp: -1,
        }
    }

    /// Returns every record type with its expected encoding. Numbers are written in hex and strings
    /// in quotes. Existing clusters have these bytes on disk, so never change an encoding. Add a
    /// new record type instead.
    fn golden() -> Vec<(Record, &'static str)> {
        vec![
            (
                Record::Created { cluster_id: ClusterId(0x0102), api_mode: ApiMode::V2 },
                "01 0000000000000102 02",
            ),
            (Record::Bootstrapped, "02"),
            (Record::ApiModeChosen(ApiMode::V2), "14 02"),
            (
                Record::StorePut(store()),
                "03 0000000000000001 01 ffffffffffffffff 00000003 'h:1' 00000001 '8' 00000001 'g' \
                 00000001 'p' 00000001 's' 00000001 'd' 00000001 00000001 'k' 00000001 'v'",
            ),
            (
                Record::RegionPut { region: region(), leader: Some(PEER) },
                "04 0000000000000002 00000001 'a' 00000000 0000000000000005 0000000000000006 \
                 00000001 0000000000000003 0000000000000001 01 01 0000000000000003 \
                 0000000000000001 01",
            ),
            (
                Record::RegionPut { region: Region { peers: vec![], ..region() }, leader: None },
                "04 0000000000000002 00000001 'a' 00000000 0000000000000005 0000000000000006 \
                 00000000 00",
            ),
            (Record::ConfigPut(ClusterConfig { max_peer_count: 3 }), "05 00000003"),
            (Record::KeyModePinned(KeyMode::Raw), "06 00"),
            (Record::KeyModePinned(KeyMode::Txn), "06 01"),
            (Record::KeyModeReleased, "1b"),
            (Record::IdWindow { end: 1001 }, "07 00000000000003e9"),
            (Record::TsoWindow { end_ms: 3000 }, "08 0000000000000bb8"),
            (Record::GcSafePoint(TimeStamp(7)), "09 0000000000000007"),
            (
                Record::ServiceSafePointPut {
                    service: "br".into(),
                    safe_point: TimeStamp(7),
                    expires_at: 8,
                },
                "0a 00000002 'br' 0000000000000007 0000000000000008",
            ),
            (Record::ServiceSafePointRemoved { service: "br".into() }, "0b 00000002 'br'"),
            (Record::StorePurged { store: StoreId(9) }, "0c 0000000000000009"),
            (
                Record::SettingPut { name: "limit".into(), value: "8".into() },
                "0d 00000005 'limit' 00000001 '8'",
            ),
            (Record::LevelRaised(FeatureLevel(2)), "0e 00000002"),
            (Record::InitialLevel(FeatureLevel(6)), "1a 00000006"),
            (
                Record::StoreIncarnation { store: StoreId(4), counter: 5, number: 0x0607 },
                "0f 0000000000000004 0000000000000005 0000000000000607",
            ),
            (
                Record::ClockCorrected(Correction { time_ms: 3000, clock_ms: 4000 }),
                "10 0000000000000bb8 0000000000000fa0",
            ),
            (
                Record::MemberPut(Member { id: 5, name: "n".into(), address: "h:1".into() }),
                "11 0000000000000005 00000001 'n' 00000003 'h:1'",
            ),
            (Record::MemberRemoved { id: 5 }, "12 0000000000000005"),
            (
                Record::KeyspacePut(Keyspace {
                    id: 5,
                    name: "n".into(),
                    state: KeyspaceState::Disabled,
                    created_at: 6,
                    state_changed_at: 7,
                    config: [("k".to_owned(), "v".to_owned())].into(),
                }),
                "13 00000005 00000001 'n' 01 0000000000000006 0000000000000007 00000001 00000001 \
                 'k' 00000001 'v'",
            ),
            (Record::Metadata(MetadataChange::ExternalTs(TimeStamp(7))), "16 01 0000000000000007"),
            (
                Record::Metadata(MetadataChange::Standby(standby())),
                "16 06 00000029 0000000000000001 02 0000000000000003 0000000000000004 \
                 0000000000000006 0000000000000007",
            ),
            (
                Record::Metadata(MetadataChange::ConfigPut { key: "k".into(), value: "v".into() }),
                "16 02 00000001 'k' 00000001 'v'",
            ),
            (
                Record::Metadata(MetadataChange::ConfigRemoved { key: "k".into() }),
                "16 03 00000001 'k'",
            ),
            (
                Record::Metadata(MetadataChange::RuleGroupPut {
                    id: "g".into(),
                    group: RuleGroup { index: -1, overrides: true },
                }),
                "16 04 00000001 'g' ffffffffffffffff 01",
            ),
            (
                Record::Metadata(MetadataChange::RulesPut {
                    id: "g".into(),
                    rules: [PlacementRule {
                        selector: Selector {
                            role: RuleRole::Learner,
                            constraints: vec![LabelConstraint::new(
                                "k".into(),
                                LabelOp::NotIn,
                                vec!["v".into()],
                            )],
                            location_labels: vec!["z".into()],
                            isolation_level: Some("z".into()),
                        },
                        ..PlacementRule::default()
                    }]
                    .into(),
                }),
                "16 07 00000001 'g' 00000001 00000000 0000000000000000 00 00000000 00000000 \
                 00000000 03 00000001 00000001 'k' 01 00000001 00000001 'v' 00000001 00000001 'z' \
                 00000001 'z'",
            ),
            (
                Record::LabelRulePut(LabelRule {
                    id: "r".into(),
                    index: 2,
                    labels: [None, Some(LabelTtl { start: 3, seconds: 4 })]
                        .map(|ttl| Label { key: "k".into(), value: "v".into(), ttl })
                        .into(),
                    ranges: vec![KeyRange::new("a", "")],
                }),
                "17 00000001 'r' 0000000000000002 00000002 00000001 'k' 00000001 'v' 00 00000001 \
                 'k' 00000001 'v' 01 0000000000000003 0000000000000004 00000001 00000001 'a' \
                 00000000",
            ),
            (Record::LabelRuleRemoved { id: "r".into() }, "18 00000001 'r'"),
            (
                Record::KeyspaceGc {
                    id: 5,
                    state: KeyspaceGc {
                        inherited: TimeStamp(6),
                        txn: TimeStamp(8),
                        gc: TimeStamp(7),
                    },
                },
                "19 00000005 0000000000000006 0000000000000008 0000000000000007",
            ),
        ]
    }

    fn bytes(golden: &str) -> Vec<u8> {
        let bytes_of =
            |word: &str| match word.strip_prefix('\'').and_then(|text| text.strip_suffix('\'')) {
                Some(text) => text.as_bytes().to_vec(),
                None => (0..word.len())
                    .step_by(2)
                    .map(|i| u8::from_str_radix(&word[i..i + 2], 16).unwrap())
                    .collect(),
            };
        golden.split_whitespace().flat_map(bytes_of).collect()
    }

    #[test]
    fn records_match_golden_encoding() {
        for (record, golden) in golden() {
            let mut out = Writer::new();
            record.encode_into(&mut out);
            assert_eq!(out.finish(), bytes(golden), "{record:?}");
            let stored = bytes(golden);
            let mut reader = Reader::new(&stored);
            assert_eq!(Record::decode(&mut reader), Ok(record));
            assert_eq!(reader.finish(), Ok(()));
        }
    }

    #[test]
    fn rules_without_selectors_are_still_decoded() {
        let stored = bytes(
            "16 05 00000001 'g' 00000001 00000001 'r' 0000000000000002 01 00000001 'a' 00000000 \
             00000005",
        );
        let rule = PlacementRule {
            id: "r".into(),
            index: 2,
            overrides: true,
            range: KeyRange::new("a", ""),
            count: 5,
            selector: Selector::default(),
        };
        let change = MetadataChange::RulesPut { id: "g".into(), rules: [rule].into() };
        assert_eq!(Record::decode(&mut Reader::new(&stored)), Ok(Record::Metadata(change)));
    }

    #[test]
    fn decoding_corrupt_records_does_not_panic() {
        for (record, golden) in golden() {
            let encoded = bytes(golden);
            for len in 0..encoded.len() {
                assert!(
                    Record::decode(&mut Reader::new(&encoded[..len])).is_err(),
                    "{record:?} truncated to {len} bytes"
                );
            }

            for i in 0..encoded.len() {
                for value in [0, 1, 2, 0x7f, 0xff] {
                    let mut changed = encoded.clone();
                    changed[i] = value;
                    let _ = Record::decode(&mut Reader::new(&changed));
                }
            }
        }

        assert_eq!(
            Record::decode(&mut Reader::new(&[99])),
            Err(DecodeError::NewerKind("a record"))
        );
    }

    fn standby() -> types::standby::Standby {
        let mut state = types::standby::Standby::default();
        state.revision = 1;
        state.phase = types::standby::Phase::Following;
        state.token = 3;
        state.source = ClusterId(4);
        state.checkpoint_ts = TimeStamp(6);
        state.target_ts = TimeStamp(7);
        state
    }
}

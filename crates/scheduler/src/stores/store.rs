//! Store metadata, lifecycle states and heartbeat statistics.

use std::time::Duration;

use types::{
    HealthReport, StoreId, TimeStamp,
    codec::{DecodeError, Reader, Writer},
};

use super::faults::Fault;
use crate::{Now, StoreRegions};

/// The lifecycle state of a store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum StoreState {
    /// The store is in service.
    #[default]
    Up,
    /// The store is being decommissioned, and its peers are being moved to other stores.
    Offline,
    /// The store has been permanently removed. Its ID is never reused.
    Tombstone,
}

impl StoreState {
    /// Returns the state's encoding on the wire and on disk.
    pub fn to_byte(self) -> u8 {
        match self {
            StoreState::Up => 0,
            StoreState::Offline => 1,
            StoreState::Tombstone => 2,
        }
    }

    /// Decodes a state from its wire and disk encoding. Returns `None` for an unknown value.
    pub fn from_byte(byte: u8) -> Option<StoreState> {
        [StoreState::Up, StoreState::Offline, StoreState::Tombstone]
            .into_iter()
            .find(|s| s.to_byte() == byte)
    }

    /// Returns the state's display name, which matches PD's.
    pub fn name(self) -> &'static str {
        match self {
            StoreState::Up => "Up",
            StoreState::Offline => "Offline",
            StoreState::Tombstone => "Tombstone",
        }
    }
}

/// The metadata that a store registers. The fields mirror `metapb::Store`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Store {
    /// The store ID.
    pub id: StoreId,
    /// The `host:port` address that clients connect to.
    pub address: String,
    /// The store's lifecycle state.
    pub state: StoreState,
    /// Key/value labels used for replica placement.
    pub labels: Vec<(String, String)>,
    /// The version of the store's binary.
    pub version: String,
    /// The Git commit that the store's binary was built from.
    pub git_hash: String,
    /// The address that other stores connect to. If empty, they use `address`.
    pub peer_address: String,
    /// The address of the store's HTTP status server.
    pub status_address: String,
    /// The path where the store's binary is installed.
    pub deploy_path: String,
    /// The store's start time in Unix seconds.
    pub start_timestamp: i64,
}

impl Store {
    pub(crate) fn encode_into(&self, out: &mut Writer) {
        out.u64(self.id.0).u8(self.state.to_byte()).u64(self.start_timestamp.cast_unsigned());
        for text in [
            &self.address,
            &self.version,
            &self.git_hash,
            &self.peer_address,
            &self.status_address,
            &self.deploy_path,
        ] {
            out.bytes(text.as_bytes());
        }
        out.u32(u32::try_from(self.labels.len()).expect("label count should fit in a u32"));
        for (key, value) in &self.labels {
            out.bytes(key.as_bytes()).bytes(value.as_bytes());
        }
    }

    pub(crate) fn decode(bytes: &mut Reader<'_>) -> Result<Store, DecodeError> {
        let id = StoreId(bytes.u64()?);
        let state =
            StoreState::from_byte(bytes.u8()?).ok_or(DecodeError::Invalid("store state"))?;
        let start_timestamp = bytes.u64()?.cast_signed();
        let address = bytes.text()?;
        let version = bytes.text()?;
        let git_hash = bytes.text()?;
        let peer_address = bytes.text()?;
        let status_address = bytes.text()?;
        let deploy_path = bytes.text()?;
        let labels = (0..bytes.u32()?)
            .map(|_| Ok((bytes.text()?, bytes.text()?)))
            .collect::<Result<_, _>>()?;

        Ok(Store {
            id,
            address,
            state,
            labels,
            version,
            git_hash,
            peer_address,
            status_address,
            deploy_path,
            start_timestamp,
        })
    }
}

/// The statistics in a store heartbeat. They are not persisted, since every heartbeat repeats them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreStats {
    /// The ID of the reporting store.
    pub store_id: StoreId,
    /// The disk capacity in bytes.
    pub capacity: u64,
    /// The free disk space in bytes.
    pub available: u64,
    /// The disk space used by the store's data, in bytes.
    pub used: u64,
    /// The number of regions with a peer on the store.
    pub region_count: u32,
    /// The number of snapshots being sent.
    pub sending_snapshots: u32,
    /// The number of snapshots being received.
    pub receiving_snapshots: u32,
    /// The number of snapshots being applied.
    pub applying_snapshots: u32,
    /// The store's start time in Unix seconds.
    pub start_time: u32,
    /// Whether the store is shutting down and should be excluded from scheduling.
    pub is_busy: bool,
    /// Bytes written since the previous heartbeat.
    pub bytes_written: u64,
    /// Keys written since the previous heartbeat.
    pub keys_written: u64,
    /// Bytes read since the previous heartbeat.
    pub bytes_read: u64,
    /// Keys read since the previous heartbeat.
    pub keys_read: u64,
    /// Write requests since the previous heartbeat.
    pub queries_written: u64,
    /// Read requests since the previous heartbeat.
    pub queries_read: u64,
    /// The time since the previous heartbeat, which the traffic counters cover.
    pub interval: Duration,
    /// The store's view of its own health.
    pub health: HealthReport,
}

/// A store's metadata, latest statistics and region counts.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StoreInfo {
    /// The metadata that the store registered.
    pub store: Store,
    /// The statistics from the last heartbeat, or `None` if the store has sent no heartbeat since
    /// the scheduler started.
    pub stats: Option<StoreStats>,
    /// When the last heartbeat arrived. `wall_ms` is in TSO time, not wall-clock time.
    pub last_heartbeat: Option<Now>,
    /// The store's resolved timestamp, or zero if it has not reported one. The store has seen all
    /// commits in its regions up to this timestamp.
    pub resolved_ts: TimeStamp,
    /// Whether the store's region heartbeat stream has closed since the last store heartbeat.
    pub is_stream_closed: bool,
    /// The store's region counts and sizes, aggregated from region heartbeats.
    pub regions: StoreRegions,
    /// The store's faults as of its last heartbeat.
    pub faults: Vec<Fault>,
}

/// Selects which stores to list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreFilter {
    /// Lists all stores, including tombstones.
    All,
    /// Lists all stores except tombstones.
    ExceptTombstone,
}

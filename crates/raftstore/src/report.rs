//! The region heartbeat that a leader sends to the scheduler.

use types::{Peer, Region};

use crate::traffic::TrafficReport;

/// A region heartbeat: the state of a region as seen by its leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RegionReport {
    /// The region's metadata.
    pub region: Region,
    /// The leader, which is the reporting store's peer.
    pub leader: Peer,
    /// The leader's term.
    pub term: u64,
    /// Unresponsive peers, each with the number of ticks since its last response.
    pub down_peers: Vec<(Peer, u64)>,
    /// Voters and learners that need a snapshot or lag far behind the leader.
    pub pending_peers: Vec<Peer>,
    /// The approximate size of the region's keys and values in bytes. It is 0 if unknown, and 1 if
    /// the region is empty.
    pub approximate_size: u64,
    /// The approximate number of keys, or 0 if the size is unknown.
    pub approximate_keys: u64,
    /// The traffic since this leader's previous heartbeat. The store leaves it empty, and the shell
    /// fills it in.
    pub traffic: TrafficReport,
}

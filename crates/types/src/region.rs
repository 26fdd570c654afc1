//! Regions and their peers.

use std::fmt;

use crate::{KeyRange, PeerId, RegionId, StoreId};

/// A peer's role in its region's Raft group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum PeerRole {
    /// A full member that votes and holds data.
    #[default]
    Voter,
    /// A member that replicates the log but does not vote.
    Learner,
    /// A learner that is being promoted to voter in a joint conf change.
    IncomingVoter,
    /// A voter that is being demoted to learner in a joint conf change.
    DemotingVoter,
}

impl PeerRole {
    /// Returns the role's encoding on the wire and on disk.
    pub fn to_byte(self) -> u8 {
        match self {
            PeerRole::Voter => 0,
            PeerRole::Learner => 1,
            PeerRole::IncomingVoter => 2,
            PeerRole::DemotingVoter => 3,
        }
    }

    /// Decodes a role, or returns `None` if it is unknown.
    pub fn from_byte(byte: u8) -> Option<PeerRole> {
        match byte {
            0 => Some(PeerRole::Voter),
            1 => Some(PeerRole::Learner),
            2 => Some(PeerRole::IncomingVoter),
            3 => Some(PeerRole::DemotingVoter),
            _ => None,
        }
    }
}

/// A region's replica on one store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Peer {
    /// The peer's ID, which is never reused after the peer is removed.
    pub id: PeerId,
    /// The store that hosts the peer.
    pub store_id: StoreId,
    /// The peer's role in the Raft group.
    pub role: PeerRole,
}

/// The version of a region's metadata. It increases with every change to the membership
/// (`conf_ver`) or the key range (`version`).
///
/// A request with an older epoch may refer to a different range or to a removed peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RegionEpoch {
    /// Increases with each conf change.
    pub conf_ver: u64,
    /// Increases with each change to the key range.
    pub version: u64,
}

impl RegionEpoch {
    /// The initial epoch of a region.
    pub const FIRST: RegionEpoch = RegionEpoch { conf_ver: 1, version: 1 };
}

impl fmt::Display for RegionEpoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.conf_ver, self.version)
    }
}

/// A contiguous key range and the peers that replicate it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Region {
    /// The region's ID.
    pub id: RegionId,
    /// The range of stored keys. The bounds are plain user keys in V1 raw mode, and memcomparable
    /// keys in all other modes. An empty start or end is unbounded.
    pub range: KeyRange,
    /// The version of the region's membership and range.
    pub epoch: RegionEpoch,
    /// The region's replicas.
    pub peers: Vec<Peer>,
}

impl Region {
    /// Returns the region's peer on `store_id`, if any.
    pub fn peer_on(&self, store_id: StoreId) -> Option<&Peer> {
        self.peers.iter().find(|peer| peer.store_id == store_id)
    }

    /// Returns true if the live peers form a quorum.
    ///
    /// A joint configuration needs a majority of both the old and the new voters. Learners do not
    /// count, and a region without voters has no quorum.
    pub fn has_quorum(&self, is_live: impl Fn(&Peer) -> bool) -> bool {
        has_quorum(&self.peers, &is_live)
    }
}

/// Like [`Region::has_quorum`], for a list of peers.
pub fn has_quorum(peers: &[Peer], is_live: &dyn Fn(&Peer) -> bool) -> bool {
    // The new voters include the incoming ones, and the old voters the demoting ones. Outside a
    // joint configuration, the two sets are equal.
    [PeerRole::IncomingVoter, PeerRole::DemotingVoter].into_iter().all(|role| {
        let voters = peers.iter().filter(|peer| peer.role == PeerRole::Voter || peer.role == role);
        let live = voters.clone().filter(|peer| is_live(peer)).count();
        live > voters.count() / 2
    })
}

/// Returns the failure domains whose loss would cost `peers` their quorum, each once. A store
/// without a domain is assumed to survive.
pub fn critical_domains<D: Copy + PartialEq>(
    peers: &[Peer],
    domain_of: impl Fn(StoreId) -> Option<D>,
) -> Vec<D> {
    let locate = |peer: &Peer| Some((peer.store_id, domain_of(peer.store_id)?));
    let located: Vec<(StoreId, D)> = peers.iter().filter_map(locate).collect();

    let mut critical = Vec::new();
    for &(_, lost) in &located {
        let survives = |peer: &Peer| !located.contains(&(peer.store_id, lost));
        if !has_quorum(peers, &survives) && !critical.contains(&lost) {
            critical.push(lost);
        }
    }
    critical
}

/// Returns whether `peers` keep their quorum without any one of them. If not, they have too few
/// voters for any placement to avoid [`critical_domains`].
pub fn tolerates_one_failure(peers: &[Peer]) -> bool {
    peers.iter().all(|lost| has_quorum(peers, &|peer| peer.store_id != lost.store_id))
}

#[cfg(test)]
mod tests {
    use super::{PeerRole::*, *};

    /// Returns whether the `live` stores are a quorum. The peers are on the stores 1, 2 and so on.
    fn is_quorum(roles: &[PeerRole], live: &[u64]) -> bool {
        let mut region = Region::default();
        for (id, &role) in (1..).zip(roles) {
            region.peers.push(Peer { id: PeerId(id), store_id: StoreId(id), role });
        }
        region.has_quorum(|peer| live.contains(&peer.store_id.0))
    }

    #[test]
    fn domain_is_critical_if_either_majority_needs_it() {
        let joint = [Voter, Voter, DemotingVoter, IncomingVoter];
        for (roles, domains, expected) in [
            ([Voter, Voter, Voter, Learner], "abca", ""),
            ([Voter, Voter, Voter, Learner], "aab?", "a"),
            ([Voter; 4], "aabb", "ab"),
            ([Voter; 4], "ab??", ""),
            (joint, "abcc", ""),
            (joint, "abab", "ab"),
        ] {
            let peer = |(id, role)| Peer { id: PeerId(id), store_id: StoreId(id), role };
            let peers: Vec<Peer> = (0..).zip(roles).map(peer).collect();
            let domain_of =
                |id: StoreId| domains.chars().nth(id.0 as usize).filter(|it| *it != '?');
            assert_eq!(
                String::from_iter(critical_domains(&peers, domain_of)),
                expected,
                "{domains}"
            );
            assert!(tolerates_one_failure(&peers) && !tolerates_one_failure(&peers[..2]));
        }
    }

    #[test]
    fn quorum_is_a_majority_of_voters() {
        assert!(is_quorum(&[Voter, Voter, Voter, Learner], &[1, 2]));
        assert!(!is_quorum(&[Voter, Voter, Voter, Learner], &[1, 4]));
        assert!(!is_quorum(&[Voter, Voter], &[1]));
        assert!(!is_quorum(&[Learner], &[1]));
    }

    #[test]
    fn joint_configuration_needs_both_majorities() {
        let joint = [Voter, Voter, DemotingVoter, IncomingVoter];
        assert!(is_quorum(&joint, &[1, 2]));
        assert!(is_quorum(&joint, &[1, 3, 4]));
        assert!(!is_quorum(&joint, &[1, 3]));
        assert!(!is_quorum(&joint, &[1, 4]));
    }
}

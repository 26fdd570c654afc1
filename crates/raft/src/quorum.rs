//! Quorum calculations for simple and joint configurations. A configuration without voters never
//! has a quorum.

use types::marks::mutant;

use crate::membership::ConfState;

/// Voter sets up to this size are evaluated on the stack, without allocating.
const STACK_VOTERS_MAX: usize = 16;

/// The result of counting votes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum VoteResult {
    Won,
    Lost,
    Pending,
}

/// Returns the largest value that a quorum of voters has reached. `value` returns each voter's
/// value, such as its match index. A joint configuration needs a majority of both voter sets.
pub(crate) fn quorum_value(conf: &ConfState, value: impl Fn(u64) -> u64) -> u64 {
    let incoming = majority_value(&conf.voters, &value);
    if !conf.is_joint() || mutant!("joint_needs_one_majority_only") {
        return incoming;
    }
    incoming.min(majority_value(&conf.voters_outgoing, &value))
}

/// Returns whether `value` is true for a quorum of the voters.
pub(crate) fn has_quorum(conf: &ConfState, value: impl Fn(u64) -> bool) -> bool {
    quorum_value(conf, |id| value(id).into()) == 1
}

/// Counts the votes. `vote` returns `Some(true)` for a grant, `Some(false)` for a rejection, and
/// `None` if the voter has not responded.
pub(crate) fn tally(conf: &ConfState, vote: impl Fn(u64) -> Option<bool>) -> VoteResult {
    if has_quorum(conf, |id| vote(id) == Some(true)) {
        VoteResult::Won
    } else if has_quorum(conf, |id| vote(id) != Some(false)) {
        VoteResult::Pending
    } else {
        VoteResult::Lost
    }
}

fn majority_value(voters: &[u64], value: impl Fn(u64) -> u64) -> u64 {
    let pick = |values: &mut [u64]| {
        values.sort_unstable();
        // The values are in ascending order, and `n / 2 + 1` of them are at or after this position.
        // A majority has therefore reached the value at this position.
        values[(values.len() - 1) / 2]
    };

    match voters.len() {
        0 => 0,
        3 => {
            let [a, b, c] = [value(voters[0]), value(voters[1]), value(voters[2])];
            a.min(b).max(a.max(b).min(c))
        }
        n if n <= STACK_VOTERS_MAX => {
            let mut values = [0; STACK_VOTERS_MAX];
            for (slot, &id) in values.iter_mut().zip(voters) {
                *slot = value(id);
            }
            pick(&mut values[..n])
        }
        _ => pick(&mut voters.iter().map(|&id| value(id)).collect::<Vec<_>>()),
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, sample::select};
    use types::{Peer, PeerId, PeerRole, Region, StoreId};

    use super::*;

    fn conf(voters: &[u64], outgoing: &[u64]) -> ConfState {
        ConfState {
            voters: voters.to_vec(),
            voters_outgoing: outgoing.to_vec(),
            ..ConfState::default()
        }
    }

    #[test]
    fn majority_is_more_than_half() {
        for n in 1..=20u64 {
            let voters: Vec<u64> = (1..=n).collect();
            let group = conf(&voters, &[]);
            for ahead in 0..=n {
                let reached = quorum_value(&group, |id| if id <= ahead { 7 } else { 3 });
                assert_eq!(reached, if n < 2 * ahead { 7 } else { 3 }, "{ahead} of {n} voters");
            }
        }
    }

    #[test]
    fn joint_quorum_needs_both_majorities() {
        let group = conf(&[1, 2, 3], &[3, 4, 5]);
        let is_quorum = |ids: &[u64]| has_quorum(&group, |id| ids.contains(&id));
        assert!(is_quorum(&[1, 3, 4]) && is_quorum(&[1, 2, 4, 5]));
        assert!(!is_quorum(&[1, 2, 3]) && !is_quorum(&[3, 4, 5]) && !is_quorum(&[1, 2, 4]));
        assert_eq!(tally(&group, |id| Some(id <= 3)), VoteResult::Lost);
        assert_eq!(tally(&group, |id| (id <= 3).then_some(true)), VoteResult::Pending);
    }

    #[test]
    fn config_without_voters_has_no_quorum() {
        assert!(!has_quorum(&conf(&[], &[]), |_| true));
        assert_eq!(tally(&conf(&[], &[]), |_| Some(true)), VoteResult::Lost);
        assert_eq!(quorum_value(&conf(&[], &[]), |_| 9), 0);
    }

    const ROLES: &[PeerRole] =
        &[PeerRole::Voter, PeerRole::Learner, PeerRole::IncomingVoter, PeerRole::DemotingVoter];

    /// Returns the voter sets that the roles of a region's peers describe.
    fn conf_of(region: &Region) -> ConfState {
        let ids = |roles: [PeerRole; 2]| -> Vec<u64> {
            let peers = region.peers.iter().filter(|peer| roles.contains(&peer.role));
            peers.map(|peer| peer.id.0).collect()
        };
        let new = ids([PeerRole::Voter, PeerRole::IncomingVoter]);
        let old = ids([PeerRole::Voter, PeerRole::DemotingVoter]);
        if new == old { conf(&new, &[]) } else { conf(&new, &old) }
    }

    proptest! {
        /// Health checks and recovery judge a region by its peers' roles, without a Raft node.
        #[test]
        fn region_quorum_agrees_with_raft(roles in vec(select(ROLES), 0..=8)) {
            let mut region = Region::default();
            for (id, &role) in (1..).zip(&roles) {
                region.peers.push(Peer { id: PeerId(id), store_id: StoreId(id), role });
            }
            let conf = conf_of(&region);

            // A group without voters cannot commit the change that adds an incoming voter.
            prop_assume!(conf.is_joint() || !roles.contains(&PeerRole::IncomingVoter));

            for live_bits in 0..1u32 << roles.len() {
                let is_live = |id: u64| live_bits & (1 << (id - 1)) != 0;
                prop_assert_eq!(
                    region.has_quorum(|peer| is_live(peer.id.0)),
                    has_quorum(&conf, is_live),
                    "live peers: {:#b}",
                    live_bits
                );
            }
        }
    }
}

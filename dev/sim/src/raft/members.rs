//! Generates random conf changes, including replacements for peers that lost their disk, and
//! determines which failures a configuration tolerates.

use std::collections::BTreeSet;

use raft::{ConfChange, ConfChangeKind, ConfChangeSingle, ConfState, Transition};
use runtime::Rng;

use crate::rng::{index, pick, shuffle};

/// Generates a random conf change for `conf`.
///
/// `non_members` are running peers outside the configuration, and `lost` are peers that will never
/// return. While any member is lost, the change only removes or replaces a lost member, because
/// removing a healthy member from a degraded group could cause quorum loss.
pub(crate) fn random_change(
    rng: &mut Rng,
    conf: &ConfState,
    non_members: &[u64],
    lost: &BTreeSet<u64>,
) -> Option<ConfChange> {
    if conf.is_joint() {
        // An auto-leave joint configuration needs no explicit leave proposal, but occasionally send
        // one anyway. The core must reject the proposal if the group has already left the joint
        // configuration.
        return (!conf.auto_leave || rng.chance(0.1)).then(ConfChange::leave);
    }

    let mut changes = Vec::new();
    let mut lost_members: Vec<u64> =
        conf.members().into_iter().filter(|peer| lost.contains(peer)).collect();
    if let Some(peer) = lost_members.pop() {
        changes.push(ConfChangeSingle { kind: ConfChangeKind::Remove, id: peer });
        // Add the replacement either in the same change or in a later one.
        if let Some(other) = non_members.first().filter(|_| rng.chance(0.5)) {
            let kind = *pick(rng, &[ConfChangeKind::AddVoter, ConfChangeKind::AddLearner]);
            changes.push(ConfChangeSingle { kind, id: *other });
        }
    } else if rng.chance(0.1) && !non_members.is_empty() {
        // Replace all voters, so that the old and new voter sets are disjoint.
        let remove = |id: &u64| ConfChangeSingle { kind: ConfChangeKind::Remove, id: *id };
        let add = |id: &u64| ConfChangeSingle { kind: ConfChangeKind::AddVoter, id: *id };
        changes.extend(conf.voters.iter().map(remove));
        changes.extend(non_members.iter().map(add));
    } else {
        let mut peers = [conf.members(), non_members.to_vec()].concat();
        shuffle(rng, &mut peers);
        let count = *pick(rng, &[1, 1, 2, 3]);
        for &id in peers.iter().take(count) {
            let kinds: &[ConfChangeKind] = if !conf.contains(id) {
                &[ConfChangeKind::AddVoter, ConfChangeKind::AddLearner]
            } else if conf.is_learner(id) {
                &[ConfChangeKind::AddVoter, ConfChangeKind::Remove]
            } else {
                &[ConfChangeKind::AddLearner, ConfChangeKind::Remove]
            };
            changes.push(ConfChangeSingle { kind: kinds[index(rng, kinds.len())], id });
        }
    }

    let transition = *pick(
        rng,
        &[Transition::Auto, Transition::Auto, Transition::JointImplicit, Transition::JointExplicit],
    );
    let change = ConfChange { transition, changes, context: bytes::Bytes::new() };

    // The group must keep at least one live voter.
    let after = conf.after(&change).ok()?;
    after.voters.iter().any(|peer| !lost.contains(peer)).then_some(change)
}

/// Returns true if the group tolerates `peer` losing its disk, along with its vote and its
/// acknowledged entries. With at least three voters, the remaining voters still form a quorum, and
/// any quorum of the remaining voters intersects every earlier quorum.
pub(crate) fn survives_loss(conf: &ConfState, peer: u64) -> bool {
    !conf.is_voter(peer) || (!conf.is_joint() && conf.voters.len() >= 3)
}

/// Picks a random quorum of `conf` that excludes the peers in `lost`. Returns all surviving members
/// while the configuration is changing, and occasionally at other times.
pub(crate) fn random_quorum(
    rng: &mut Rng,
    conf: &ConfState,
    lost: &BTreeSet<u64>,
    is_changing: bool,
) -> Vec<u64> {
    let mut alive: Vec<u64> =
        conf.members().into_iter().filter(|peer| !lost.contains(peer)).collect();
    if is_changing || conf.is_joint() || rng.chance(0.2) {
        return alive;
    }
    alive.retain(|peer| conf.is_voter(*peer));
    shuffle(rng, &mut alive);
    alive.truncate(conf.voters.len() / 2 + 1);
    alive
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_changes_are_valid_and_cover_both_kinds() {
        let mut rng = Rng::new(1);
        let mut conf = ConfState::of_voters([1, 2, 3]);
        conf.learners = vec![4];
        let mut joint = 0;
        let mut single = 0;
        for _ in 0..500 {
            let change = random_change(&mut rng, &conf, &[5, 6], &BTreeSet::new());
            let Some(change) = change else { continue };
            assert!(conf.after(&change).is_ok());
            if change.is_joint() { joint += 1 } else { single += 1 }
        }
        assert!(joint > 100 && single > 100);
    }

    #[test]
    fn lost_member_is_removed_first() {
        let mut rng = Rng::new(1);
        let conf = ConfState::of_voters([1, 2, 3]);
        for _ in 0..100 {
            let change = random_change(&mut rng, &conf, &[5], &BTreeSet::from([2])).unwrap();
            let after = conf.after(&change).unwrap();
            assert!([1, 3].iter().all(|peer| after.is_voter(*peer)));
            assert!(!after.voters.contains(&2));
        }
    }

    #[test]
    fn voter_loss_is_only_tolerated_with_three_voters() {
        let mut conf = ConfState::of_voters([1, 2]);
        conf.learners = vec![3];
        assert!(!survives_loss(&conf, 1) && survives_loss(&conf, 3));
        assert!(survives_loss(&ConfState::of_voters([1, 2, 3]), 1));
    }

    #[test]
    fn random_quorum_excludes_lost_peers() {
        let mut rng = Rng::new(1);
        let conf = ConfState::of_voters([1, 2, 3, 4, 5]);
        for _ in 0..100 {
            let quorum = random_quorum(&mut rng, &conf, &BTreeSet::from([1, 2]), false);
            assert!(quorum.len() >= 3 && quorum.iter().all(|peer| *peer > 2));
        }
    }
}

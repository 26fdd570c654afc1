//! Conf change: adds, promotes, demotes or removes members, in a single step or through joint
//! consensus.

use std::sync::Arc;

use raft::{ConfChange, ConfChangeKind, ConfChangeSingle, ConfState, Transition};
use types::{Peer as Member, PeerRole, Region, RegionEpoch, StoreId, marks::sometimes};

use crate::{
    apply::{AppliedRegion, Applier, Effect, Outcome, StateMachine},
    command::ConfChangeContext,
    error::{Error, Result},
    peer::Peer,
    request::{Admission, Token},
    state::{self, PeerState, RegionState, role_of},
};

impl Peer {
    /// Proposes a conf change that gives each peer in `changes` its new role. A role of `None`
    /// removes the peer.
    ///
    /// A voter with no configuration and no log cannot help form a quorum, so a majority of such
    /// voters would stall the group. A new voter therefore joins as a learner, and remains a
    /// learner until it no longer needs a snapshot. A request to add a single new voter adds a
    /// learner, and repeating the request promotes that learner.
    ///
    /// A learner is not promoted if it has not responded for `timeout` ticks or if `is_reachable`
    /// returns false for its store, because the quorum could then depend on a dead store. The tick
    /// count alone is not enough, because it does not advance while the region hibernates.
    pub(crate) fn propose_conf_change(
        &mut self,
        epoch: RegionEpoch,
        changes: &[(Option<PeerRole>, Member)],
        timeout: u64,
        is_reachable: impl Fn(StoreId) -> bool,
        token: Token,
    ) -> Admission {
        self.check_leader_and_epoch(epoch)?;

        let is_joint = changes.len() > 1;
        let mut singles = Vec::new();
        for (role, member) in changes {
            let id = member.id;
            let is_new = self.find_member(member).is_none();
            let kind = match role {
                Some(PeerRole::Learner) => ConfChangeKind::AddLearner,
                Some(_) if self.can_be_voter(member, timeout, &is_reachable) => {
                    ConfChangeKind::AddVoter
                }
                Some(_) if is_new && !is_joint => ConfChangeKind::AddLearner,
                Some(_) if is_new => {
                    let reason = format!(
                        "cannot add voter {id} in a joint change: add it as a learner first"
                    );
                    return Err(self.invalid(&reason).into());
                }
                Some(_) => {
                    let reason = format!("cannot promote peer {id}: it is lagging or unreachable");
                    return Err(self.busy(&reason).into());
                }
                None => ConfChangeKind::Remove,
            };

            let is_voter =
                self.find_member(member).is_some_and(|peer| peer.role != PeerRole::Learner);
            if kind == ConfChangeKind::Remove && is_voter && is_joint {
                let reason = format!(
                    "cannot remove voter {id} in a joint change: demote it to a learner first"
                );
                return Err(self.invalid(&reason).into());
            }

            let store = member.store_id;
            let has_other_peer = self.region.peer_on(store).is_some_and(|peer| peer.id != id);
            if kind != ConfChangeKind::Remove && has_other_peer {
                let reason =
                    format!("cannot add peer {id}: store {store} already has a peer of the region");
                return Err(self.invalid(&reason).into());
            }

            singles.push(ConfChangeSingle { kind, id: member.id.0 });
        }

        let steps_down =
            singles.iter().any(|it| it.id == self.id.0 && it.kind != ConfChangeKind::AddVoter);
        if steps_down {
            self.flush_locks().map_err(|error| self.rejection(error))?;
        }

        let peers = changes.iter().map(|(_, member)| *member).collect();
        let context = ConfChangeContext { epoch, peers }.encode();
        let change = ConfChange { transition: Transition::Auto, changes: singles, context };
        let result = self.node.propose_conf_change(change);
        if steps_down && let Ok((index, _)) = result {
            self.proposed_admin.step_down_index = index;
        }
        self.track_proposal(result, token)
    }

    fn find_member(&self, member: &Member) -> Option<&Member> {
        self.region.peers.iter().find(|peer| peer.id == member.id)
    }

    /// Returns whether a peer can be a voter. The peer must not need a snapshot. A learner must
    /// also be responsive.
    fn can_be_voter(
        &self,
        member: &Member,
        timeout: u64,
        is_reachable: impl Fn(StoreId) -> bool,
    ) -> bool {
        let Some(current) = self.find_member(member) else { return false };
        let status = self.node.status();
        let Some(progress) = status.peers.iter().find(|peer| peer.id == member.id.0) else {
            return false;
        };

        let needs_snapshot = progress.matched + 1 < status.first_index;
        let is_responsive = progress.ticks_since_contact < timeout && is_reachable(member.store_id);
        !needs_snapshot && (current.role != PeerRole::Learner || is_responsive)
    }
}

impl<M: StateMachine> Applier<M> {
    /// Applies a conf change. A rejected change still emits an [`Effect`], with a no-op change,
    /// because Raft waits for the result of every conf change.
    pub(crate) fn apply_conf_change(
        &mut self,
        replica: &mut AppliedRegion,
        change: ConfChange,
        effects: &mut Vec<Effect>,
    ) -> Result<Outcome<M::Response>> {
        let region_id = replica.region.id;
        let context = if change.context.is_empty() {
            // The conf change that the leader proposes automatically to leave a joint configuration
            // has an empty context.
            ConfChangeContext { epoch: replica.region.epoch, peers: Vec::new() }
        } else {
            ConfChangeContext::decode(&change.context)
                .map_err(|error| Error::corrupt(region_id, error))?
        };

        // The region may have changed since the proposal, so validate the change again.
        let reject = |outcome, effects: &mut Vec<Effect>| {
            let noop = ConfChangeSingle { kind: ConfChangeKind::AddVoter, id: 0 };
            let change = ConfChange { changes: vec![noop], ..ConfChange::default() };
            effects.push(Effect::ConfChange { change, region: replica.region.clone() });
            Ok(outcome)
        };
        if context.epoch != replica.region.epoch {
            return reject(Outcome::EpochNotMatch, effects);
        }
        if replica.merge.is_some() {
            return reject(Outcome::Merging, effects);
        }
        let (conf, region) = match next_members(replica, &change, &context.peers) {
            Ok(next) => next,
            Err(reason) => return reject(Outcome::Rejected(reason), effects),
        };

        // Save this store's peer. If the change removes the peer, the tombstone must still list it.
        let local_peer =
            replica.region.peers.iter().find(|peer| peer.id == replica.peer_id).copied();
        replica.set_conf(conf, region.clone());
        if region.peers.iter().any(|peer| peer.id == replica.peer_id) {
            self.put_region(&region);
        } else {
            // Write the tombstone in the same batch as the applied index, so that a restart cannot
            // revive the peer (tikv#1262).
            replica.is_removed = true;
            let mut tombstone = Region::clone(&region);
            tombstone.peers.extend(local_peer);
            let state = RegionState { state: PeerState::Tombstone, region: tombstone };
            state::put_region_state(&mut self.batch, &state);
        }

        let changed = Outcome::Changed(vec![Region::clone(&region)]);
        effects.push(Effect::ConfChange { change, region });
        Ok(changed)
    }
}

/// Returns the configuration and the region after `change`, or the reason why the change is
/// invalid.
fn next_members(
    replica: &AppliedRegion,
    change: &ConfChange,
    added: &[Member],
) -> Result<(ConfState, Arc<Region>), &'static str> {
    let conf = replica.conf().after(change)?;

    // Give each peer its new role. `conf_ver` rises by one for each peer that changes.
    let mut peers = Vec::new();
    let mut changed = 0;
    let old = &replica.region.peers;
    let is_unknown = |peer: &Member| old.iter().all(|known| known.id != peer.id);
    for peer in old.iter().chain(added.iter().filter(|peer| is_unknown(peer))) {
        let is_new = is_unknown(peer);
        match role_of(&conf, peer.id.0) {
            Some(role) => {
                changed += u64::from(is_new || role != peer.role);
                peers.push(Member { role, ..*peer });
            }
            None => changed += u64::from(!is_new),
        }
    }

    let mut stores: Vec<_> = peers.iter().map(|peer| peer.store_id).collect();
    stores.sort_unstable();
    stores.dedup();
    if stores.len() != peers.len() {
        return Err("conf change would place two peers on the same store");
    }
    if peers.len() != conf.members().len() {
        return Err("conf change adds a peer without a store ID");
    }

    let Region { id, range, epoch, .. } = &*replica.region;
    let epoch = RegionEpoch { conf_ver: epoch.conf_ver + changed, ..*epoch };
    let region = Arc::new(Region { id: *id, range: range.clone(), epoch, peers });
    Ok((conf, region))
}

impl Peer {
    /// Passes an applied conf change to Raft. `applied` is the peer's applied index.
    pub(crate) fn post_apply_conf_change(
        &mut self,
        change: &ConfChange,
        region: &Arc<Region>,
        applied: u64,
    ) {
        // Skip the change if Raft has since restored a snapshot, which has a newer configuration.
        if self.node.first_index() <= applied {
            self.node.apply_conf_change(change);
        } else {
            sometimes!("store: conf change is applied after a newer snapshot");
        }

        self.region = region.clone();
        self.addresses.retain(|id, _| region.peers.iter().all(|peer| peer.id != *id));
        if region.peers.iter().all(|peer| peer.id != self.id) {
            self.lifecycle.mark_removed();
        }
    }
}

//! Conf change: adds, promotes, demotes or removes members, in a single step or through joint consensus.

use std::sync::Arc;

use raft::{ConfChange, ConfChangeKind, ConfChangeSingle, ConfState, Transition};
use types::{
    Peer as Member, PeerRole, Region, RegionEpoch, StoreId,
    marks::{mutant, sometimes},
};

use crate::{
    apply::{AppliedRegion, Applier, Effect, Machine, Outcome},
    command::EpochAndPeers,
    error::{Error, Result},
    peer::Peer,
    request::{Admission, Token},
    state::{self, PeerState, RegionState, role_of},
};

impl Peer {
    /// Proposes that the members become `changes`: who is named there has that role afterwards, or is gone.
    ///
    /// A voter without members and log promises nothing, so that a group could be stranded whose majority has none. Who
    /// is to vote is therefore a learner first, until it has what the log begins with; a single change that asks for a
    /// new voter adds the learner, and promotes it when it is asked for again. Nobody becomes a voter of whom nothing was heard
    /// for `silence` ticks, or whose store is not one that this store `hears`: the group may need the vote of a store that is
    /// gone. The ticks alone do not tell, since they stand still while the region sleeps.
    pub(crate) fn propose_conf_change(
        &mut self,
        epoch: RegionEpoch,
        changes: &[(Option<PeerRole>, Member)],
        silence: u64,
        hears: impl Fn(StoreId) -> bool,
        token: Token,
    ) -> Admission {
        self.check_leads_at(epoch)?;
        let mut singles = Vec::new();
        for (role, member) in changes {
            let kind = match role {
                Some(PeerRole::Learner) => ConfChangeKind::AddLearner,
                Some(_) if self.may_vote(member, silence, &hears) => ConfChangeKind::AddVoter,
                Some(_) if changes.len() == 1 && self.find_member(member).is_none() => {
                    ConfChangeKind::AddLearner
                }
                Some(_) if self.find_member(member).is_none() => {
                    let reason = "who is to vote after a joint change is a learner before";
                    return Err(self.invalid(reason).into());
                }
                Some(_) => {
                    let reason = "who is to vote has not caught up yet, or is silent";
                    return Err(self.busy(reason).into());
                }
                None => ConfChangeKind::Remove,
            };
            let votes = self.find_member(member).is_some_and(|peer| peer.role != PeerRole::Learner);
            if kind == ConfChangeKind::Remove && votes && 1 < changes.len() {
                let reason = "a voter is demoted by a joint change, and removed as a learner";
                return Err(self.invalid(reason).into());
            }
            let neighbour = self.region.peer_on(member.store_id);
            if kind != ConfChangeKind::Remove && neighbour.is_some_and(|peer| peer.id != member.id)
            {
                return Err(self.invalid("the store has a peer of the region").into());
            }
            singles.push(ConfChangeSingle { kind, id: member.id.0 });
        }
        let peers = changes.iter().map(|(_, member)| *member).collect();
        let context = EpochAndPeers { epoch, peers }.encode();
        let change = ConfChange { transition: Transition::Auto, changes: singles, context };
        let result = self.node.propose_conf_change(change);
        self.track_proposal(result, token)
    }

    fn find_member(&self, member: &Member) -> Option<&Member> {
        self.region.peers.iter().find(|peer| peer.id == member.id)
    }

    /// Whether a member votes, or is there and has what the log begins with: then the log can bring it the rest.
    fn may_vote(&self, member: &Member, silence: u64, hears: impl Fn(StoreId) -> bool) -> bool {
        let status = self.node.status();
        let votes = self.find_member(member).map(|peer| peer.role != PeerRole::Learner);
        let can_vote = |peer: &raft::PeerStatus| {
            let is_heard = peer.silent_ticks < silence && hears(member.store_id);
            let is_there = votes == Some(true) || is_heard;
            peer.id == member.id.0 && status.first_index <= peer.matched + 1 && is_there
        };
        votes.is_some() && status.peers.iter().any(can_vote)
    }
}

impl<M: Machine> Applier<M> {
    /// Applies a conf change. A rejected change still has an effect, because Raft waits for every conf change.
    pub(crate) fn apply_conf_change(
        &mut self,
        known: &mut AppliedRegion,
        change: ConfChange,
        effects: &mut Vec<Effect>,
    ) -> Result<Outcome<M::Answer>> {
        let region_id = known.region.id;
        let context = if change.context.is_empty() {
            // The leader leaves a joint state by itself.
            EpochAndPeers { epoch: known.region.epoch, peers: Vec::new() }
        } else {
            EpochAndPeers::decode(&change.context)
                .map_err(|error| Error::damaged(region_id, error))?
        };
        let reject = |outcome, effects: &mut Vec<Effect>| {
            let noop = ConfChangeSingle { kind: ConfChangeKind::AddVoter, id: 0 };
            let change = ConfChange { changes: vec![noop], ..ConfChange::default() };
            effects.push(Effect::Members { change, region: known.region.clone() });
            Ok(outcome)
        };
        if context.epoch != known.region.epoch {
            return reject(Outcome::EpochNotMatch, effects);
        }
        let (conf, region) = match next_members(known, &change, &context.peers) {
            Ok(next) => next,
            Err(reason) => return reject(Outcome::Refused(reason), effects),
        };
        // The tombstone remembers who lived here.
        let old_own = known.region.peers.iter().find(|peer| peer.id == known.peer_id).copied();
        known.change(conf, region.clone());
        if region.peers.iter().any(|peer| peer.id == known.peer_id) {
            self.put_region(&region);
        } else if mutant!("tombstone_is_written_late") {
            known.is_removed = true;
        } else {
            // In the same batch, so that no restart brings the peer back (tikv#1262).
            known.is_removed = true;
            let mut gone = Region::clone(&region);
            gone.peers.extend(old_own);
            let state = RegionState { state: PeerState::Tombstone, region: gone };
            state::put_region_state(&mut self.batch, &state);
        }
        let changed = Outcome::Changed(vec![Region::clone(&region)]);
        effects.push(Effect::Members { change, region });
        Ok(changed)
    }
}

/// The configuration and the region after `change`, or the reason why the change is invalid.
fn next_members(
    known: &AppliedRegion,
    change: &ConfChange,
    added: &[Member],
) -> Result<(ConfState, Arc<Region>), &'static str> {
    let conf = known.conf().after(change)?;
    let mut peers = Vec::new();
    let mut changed = 0;
    let old = known.region.peers.iter();
    let new = added.iter().filter(|new| old.clone().all(|old| old.id != new.id));
    for peer in old.clone().chain(new) {
        let is_new = old.clone().all(|old| old.id != peer.id);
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
        return Err("a store has one peer of a region");
    }
    if peers.len() != conf.members().len() {
        return Err("a new member says where it is");
    }
    let Region { id, range, epoch, .. } = &*known.region;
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
        // Raft may have restored a snapshot meanwhile, which has a newer configuration.
        if self.node.first_index() <= applied {
            drop(self.node.apply_conf_change(change));
        } else {
            sometimes!("store: a change of the members comes after a snapshot");
        }
        self.region = region.clone();
        self.addresses.retain(|id, _| region.peers.iter().all(|peer| peer.id != *id));
        if region.peers.iter().all(|peer| peer.id != self.id) {
            self.lifecycle.mark_removed();
        }
    }
}

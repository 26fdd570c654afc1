//! Advances resolved timestamps, up to which any replica can serve stale reads.
//!
//! The store periodically emits [`Output::Resolve`]. The driver fetches a timestamp and then scans the applied locks, which
//! show the transactions that may still commit at or below it. The result holds for a region only if this store still leads
//! it, because a later leader may have acknowledged other locks. So the store asks the other members, in one message per
//! store, whether they have seen a later term. If a quorum has not, no later leader existed when the timestamp was fetched.
//! Every commit at or below the timestamp then lies at or before the commit index at the time of the question. This stays
//! true for any replica that has applied that index.
//!
//! The protocol wakes no peer and reads no clock. Hibernated regions take part less often.

use std::collections::{BTreeMap, BTreeSet};

use types::{KeyRange, RegionId, StoreId, TimeStamp};

use super::{Context, Output, RegionMap};
use crate::message::{MessageBody, ResolvedRegion};

/// Ticks for which answers are waited for: a store that is away holds nobody up.
const TIMEOUT_TICKS: u64 = 2;

/// Regions that sleep take part in every so many-th round. There may be ten times as many of them as of others.
const HIBERNATED_EVERY: u64 = 5;

/// What is known of rounds that are under way, here and elsewhere.
#[derive(Debug, Default)]
pub(super) struct Resolver {
    rounds: u64,
    /// What other stores are being asked.
    asked: Option<Round>,
    /// What each other store has claimed last.
    claimed: BTreeMap<StoreId, (TimeStamp, Vec<ResolvedRegion>)>,
}

/// Regions that are resolved if a quorum of each agrees.
#[derive(Debug)]
struct Round {
    ts: TimeStamp,
    /// The tick at which it began.
    since: u64,
    /// Each with the version of its members.
    regions: Vec<(ResolvedRegion, u64)>,
    /// With which regions each store does not agree; `None`: it has not answered.
    answers: BTreeMap<StoreId, Option<BTreeSet<RegionId>>>,
}

impl Round {
    fn agrees(&self, store: StoreId, region: RegionId) -> bool {
        let answer = self.answers.get(&store).and_then(Option::as_ref);
        answer.is_some_and(|but| !but.contains(&region))
    }
}

impl Resolver {
    /// A tick: has the owner look when it is time.
    pub(super) fn tick<A>(&mut self, cx: &mut Context<A>, leads_any: bool) {
        if let Some(round) = &self.asked
            && round.since + TIMEOUT_TICKS <= cx.ticks
        {
            self.conclude(cx);
        }
        let period = cx.config.resolve_ticks;
        if period != 0 && cx.ticks.is_multiple_of(period) && leads_any {
            cx.out.push(Output::Resolve { since: cx.ticks });
        }
    }

    /// The owner has looked, after the tick `since`: commits are over up to `ts`, but in the regions with keys of `held`.
    pub(super) fn on_resolve<A>(
        &mut self,
        cx: &mut Context<A>,
        led: impl Iterator<Item = RegionId>,
        since: u64,
        ts: TimeStamp,
        held: &BTreeMap<RegionId, TimeStamp>,
    ) {
        self.conclude(cx);
        self.rounds += 1;
        let with_hibernated = self.rounds.is_multiple_of(HIBERNATED_EVERY);
        let own = cx.config.store_id;
        let (mut regions, mut claims) = (Vec::new(), BTreeMap::<StoreId, Vec<_>>::new());
        for region_id in led {
            let Some(peer) = cx.peers.get(&region_id) else { continue };
            let takes_part = with_hibernated || !peer.hibernation.is_hibernated();
            if !takes_part || !peer.has_led_since(since) {
                continue;
            }
            let resolved = ResolvedRegion {
                region_id,
                term: peer.node.term(),
                index: peer.node.committed(),
                ts: held.get(&region_id).copied().unwrap_or(ts),
            };
            regions.push((resolved, peer.region.epoch.conf_ver));
            for member in peer.region.peers.iter().filter(|member| member.store_id != own) {
                claims.entry(member.store_id).or_default().push(resolved);
            }
        }
        let answers = claims.keys().map(|store| (*store, None)).collect();
        self.asked = Some(Round { ts, since: cx.ticks, regions, answers });
        for (store, regions) in claims {
            cx.send_to_store(store, MessageBody::Resolve { ts, regions });
        }
        self.conclude_if_answered(cx);
    }

    /// Another store leads these regions, as far as it knows.
    pub(super) fn on_claims<A>(
        &mut self,
        cx: &mut Context<A>,
        from: StoreId,
        ts: TimeStamp,
        claims: Vec<ResolvedRegion>,
    ) {
        let mut but = Vec::new();
        for claim in &claims {
            match cx.peers.get_mut(&claim.region_id) {
                Some(peer) if peer.node.term() <= claim.term => {
                    if peer.node.term() == claim.term {
                        peer.hibernation.confirm_leader(cx.ticks);
                    }
                }
                _ => but.push(claim.region_id),
            }
        }
        self.claimed.insert(from, (ts, claims));
        cx.send_to_store(from, MessageBody::Agree { ts, but });
    }

    /// Another store's peers have promised nothing to later leaders, but those of some regions.
    pub(super) fn on_agreement<A>(
        &mut self,
        cx: &mut Context<A>,
        from: StoreId,
        ts: TimeStamp,
        but: Vec<RegionId>,
    ) {
        let round = self.asked.as_mut().filter(|round| round.ts == ts);
        if let Some(answer) = round.and_then(|round| round.answers.get_mut(&from)) {
            *answer = Some(but.into_iter().collect());
            self.conclude_if_answered(cx);
        }
    }

    fn conclude_if_answered<A>(&mut self, cx: &mut Context<A>) {
        let round = self.asked.as_ref();
        if round.is_some_and(|round| round.answers.values().all(Option::is_some)) {
            self.conclude(cx);
        }
    }

    /// Ends the round that is under way, with the answers that have come.
    fn conclude<A>(&mut self, cx: &mut Context<A>) {
        let Some(round) = self.asked.take() else { return };
        let own = cx.config.store_id;
        let (mut resolved, mut but) = (Vec::new(), Vec::new());
        for &(region, conf_ver) in &round.regions {
            let region_id = region.region_id;
            let peer = cx.peers.get(&region_id).filter(|peer| {
                let agrees = |id| {
                    let member = peer.find(id).map(|member| member.store_id);
                    member.is_some_and(|store| store == own || round.agrees(store, region_id))
                };
                // Who the members were when they were asked.
                peer.region.epoch.conf_ver == conf_ver && peer.node.is_quorum(agrees)
            });
            match peer {
                Some(_) => resolved.push(region),
                None => but.push(region_id),
            }
        }
        if !resolved.is_empty() {
            for store in round.answers.into_keys() {
                let but = but.clone();
                cx.send_to_store(store, MessageBody::Resolved { ts: round.ts, but });
            }
            take_resolved(cx, resolved);
        }
    }

    /// A quorum has agreed to what another store has claimed last, but for some regions.
    pub(super) fn on_resolved<A>(
        &mut self,
        cx: &mut Context<A>,
        from: StoreId,
        ts: TimeStamp,
        but: &[RegionId],
    ) {
        if self.claimed.get(&from).is_none_or(|(claimed, _)| *claimed != ts) {
            return;
        }
        let (_, mut claims) = self.claimed.remove(&from).unwrap_or_default();
        let but: BTreeSet<&RegionId> = but.iter().collect();
        claims.retain(|claim| !but.contains(&claim.region_id));
        take_resolved(cx, claims);
    }
}

fn take_resolved<A>(cx: &mut Context<A>, resolved: Vec<ResolvedRegion>) {
    let mut regions = Vec::with_capacity(resolved.len());
    for ResolvedRegion { region_id, index, ts, .. } in resolved {
        let Some(peer) = cx.peers.get_mut(&region_id) else { continue };
        if let Some(ts) = peer.resolved.learn(index, ts, peer.applied.index) {
            regions.push((region_id, ts));
        }
    }
    if !regions.is_empty() {
        cx.out.push(Output::Resolved { regions });
    }
}

/// The regions that overlap the `held` ranges, each with the lowest timestamp of those ranges.
pub(super) fn held_regions(
    map: &RegionMap,
    held: &[(KeyRange, TimeStamp)],
) -> BTreeMap<RegionId, TimeStamp> {
    let mut regions = BTreeMap::new();
    for (range, ts) in held.iter().filter(|(range, _)| !range.is_empty()) {
        for region_id in map.overlapping(range) {
            let until = regions.entry(region_id).or_insert(*ts);
            *until = (*until).min(*ts);
        }
    }
    regions
}

//! Advances resolved timestamps, up to which any replica can serve stale reads.
//!
//! The store periodically emits [`Output::ScanLocks`]. The driver fetches a timestamp and then
//! scans the locks. The locks identify the transactions that may still commit at or below that
//! timestamp. The result is valid for a region only if this store still leads the region, because a
//! later leader may have acknowledged other locks.
//!
//! The store therefore asks the other members whether they have seen a later term, with one
//! `CheckLeader` message per store. If a quorum has not seen a later term, no later leader existed
//! when the timestamp was fetched. Every commit at or below the timestamp is then at or before the
//! commit index in the message, so the timestamp is valid on any replica that has applied that
//! index.
//!
//! The protocol wakes no peer and reads no clock. Hibernated regions take part in fewer rounds than
//! awake regions.

mod requests;

use std::collections::{BTreeMap, BTreeSet};

use types::{
    KeyRange, RegionId, StoreId, TimeStamp,
    health::{Problem, ProblemKind},
};

use self::requests::Requests;
use crate::{
    message::{MessageBody, ResolvedRegion},
    peer::Peer,
    store::{Context, Output, RegionMap, placement::merger::Merger},
};

/// The number of ticks to wait for the `CheckLeader` responses that no quorum needs. A round waits
/// for the other responses until the next round starts, because stores may be far apart.
const TIMEOUT_TICKS: u64 = 2;

/// The age from which a lock that holds back a resolved timestamp is reported.
const OLD_LOCK_MS: u64 = 60_000;

/// The interval, in rounds, at which hibernated regions are included. They are not included in
/// every round, because they can outnumber awake regions tenfold. Each round takes its share.
const HIBERNATED_ROUND_INTERVAL: u64 = 5;

/// Tracks the `CheckLeader` rounds started by this store and by other stores.
#[derive(Debug, Default)]
pub(crate) struct Resolver {
    rounds: u64,
    requests: Requests,
    /// The last tick at which a round succeeded, or at which there was nothing to resolve.
    succeeded_at: u64,
    /// The regions with old locks, as of the last scan.
    old_locks: Option<Problem>,
    /// This store's round in progress.
    current_round: Option<Round>,
    /// The latest `CheckLeader` request from each other store, kept until that store reports the
    /// result of its round.
    claimed: BTreeMap<StoreId, (TimeStamp, Vec<ResolvedRegion>)>,
}

/// One `CheckLeader` round. A region's resolved timestamp becomes valid if a quorum of its peers
/// confirms the leader.
#[derive(Debug)]
struct Round {
    ts: TimeStamp,
    /// Whether the round has only requested regions.
    is_extra: bool,
    /// The tick at which the round started.
    since: u64,
    /// The proposed resolved timestamps, each with the region's `conf_ver` at the start of the
    /// round.
    regions: Vec<(ResolvedRegion, u64)>,
    /// The regions that each store did not confirm, or `None` if the store has not responded.
    responses: BTreeMap<StoreId, Option<BTreeSet<RegionId>>>,
}

impl Round {
    /// Returns whether a quorum of the region's members has confirmed `leader` in this round.
    fn has_quorum(&self, leader: &Peer, local_store: StoreId) -> bool {
        leader.node.is_quorum(|id| {
            let Some(member) = leader.find(id) else { return false };
            member.store_id == local_store
                || self.has_confirmed(member.store_id, leader.region_id())
        })
    }

    fn has_all_quorums<A>(&self, cx: &Context<A>) -> bool {
        let mut leaders = self.regions.iter().filter_map(|(it, _)| cx.peers.get(&it.region_id));
        leaders.all(|leader| self.has_quorum(leader, cx.config.store_id))
    }

    fn has_confirmed(&self, store: StoreId, region: RegionId) -> bool {
        let response = self.responses.get(&store).and_then(Option::as_ref);
        response.is_some_and(|except| !except.contains(&region))
    }
}

impl Resolver {
    /// Returns the reason why resolved timestamps do not advance, if any.
    pub(crate) fn problem<A>(&self, cx: &Context<A>) -> Option<Problem> {
        if self.is_stalled(cx) {
            return Some(Problem::new(ProblemKind::StalledResolvedTs));
        }
        self.old_locks.clone()
    }

    /// Allows for one lost round of the hibernated regions.
    fn is_stalled<A>(&self, cx: &Context<A>) -> bool {
        let interval = HIBERNATED_ROUND_INTERVAL * cx.config.resolve_ticks;
        cx.ticks > self.succeeded_at + 2 * interval + cx.config.stall_ticks
    }

    /// Finishes the current round if it has timed out, and requests a lock scan when one is due.
    pub(crate) fn tick<A>(&mut self, cx: &mut Context<A>, leads_any: bool) {
        if let Some(round) = &self.current_round
            && cx.ticks >= round.since + TIMEOUT_TICKS
            && round.has_all_quorums(cx)
        {
            self.finish_round(cx);
        }
        let period = cx.config.resolve_ticks;
        if period == 0 || !leads_any {
            self.succeeded_at = cx.ticks;
            self.old_locks = None;
            self.requests.cancel(cx);
        } else if cx.ticks.is_multiple_of(period) {
            self.requests.start_periodic_scan(cx);
        }
        self.requests.tick();
        self.start_extra_scan(cx);
    }

    /// Includes `regions` in a round that starts as soon as possible.
    pub(crate) fn request<A>(&mut self, cx: &mut Context<A>, regions: BTreeSet<RegionId>) {
        self.requests.push(regions);
        self.finish_round_if_complete(cx);
        self.start_extra_scan(cx);
    }

    fn start_extra_scan<A>(&mut self, cx: &mut Context<A>) {
        if self.current_round.is_none() && cx.config.resolve_ticks != 0 {
            self.requests.start_extra_scan(cx);
        }
    }

    /// Starts a round from the result of a lock scan that was requested at the tick `since`. The
    /// proposed resolved timestamp of a region is its value in `locked`, or `ts` if the region is
    /// not in `locked`.
    pub(crate) fn on_locks_scanned<A>(
        &mut self,
        cx: &mut Context<A>,
        merger: &Merger,
        led_regions: impl Iterator<Item = RegionId>,
        since: u64,
        ts: TimeStamp,
        locked: &BTreeMap<RegionId, TimeStamp>,
    ) {
        if self.current_round.as_ref().is_some_and(|round| round.is_extra) {
            self.requests.move_to_next_round();
        }
        self.finish_round(cx);
        let is_extra = self.requests.on_round_started(since);
        let requested = self.requests.regions();
        let candidates: Vec<RegionId> = if is_extra {
            requested.iter().copied().collect()
        } else {
            self.rounds += 1;
            led_regions.collect()
        };

        let old = locked.iter().filter(|(_, at)| ts.physical_ms() > at.physical_ms() + OLD_LOCK_MS);
        self.old_locks = Problem::of(ProblemKind::OldLocks, old.map(|(id, _)| *id));

        // Propose a resolved timestamp for each region, and group the claims by follower store.
        let is_stalled = self.is_stalled(cx);
        let mut has_waiting = false;
        let local_store = cx.config.store_id;
        let mut regions = Vec::new();
        let mut claims = BTreeMap::<StoreId, Vec<_>>::new();
        for region_id in candidates {
            let Some(peer) = cx.peers.get(&region_id) else { continue };
            let is_included = is_stalled
                || is_turn_of(region_id, self.rounds)
                || !peer.hibernation.is_hibernated()
                || cx.ticks < peer.hibernation.confirmed_at() + cx.config.resolve_ticks
                || requested.contains(&region_id);
            if !is_included {
                has_waiting = has_waiting || peer.has_led_since(since);
                continue;
            }

            // The keys of a merge's source change their owner at a time that neither leader knows.
            let is_merging = peer.may_be_sealed()
                || merger.state(region_id).is_some_and(|merge| !merge.is_sealed());
            if is_merging || !peer.has_led_since(since) {
                continue;
            }

            let resolved = ResolvedRegion {
                region_id,
                term: peer.node.term(),
                index: peer.node.committed(),
                ts: locked.get(&region_id).copied().unwrap_or(ts),
            };
            regions.push((resolved, peer.region.epoch.conf_ver));
            for member in peer.region.peers.iter().filter(|member| member.store_id != local_store) {
                claims.entry(member.store_id).or_default().push(resolved);
            }
        }

        if !has_waiting && !is_extra && regions.is_empty() {
            self.succeeded_at = cx.ticks;
        }

        let responses = claims.keys().map(|store| (*store, None)).collect();
        self.current_round = Some(Round { ts, is_extra, since: cx.ticks, regions, responses });
        for (store, regions) in claims {
            cx.send_to_store(store, MessageBody::CheckLeader { ts, regions });
        }

        // A round that involves no other store is already complete.
        self.finish_round_if_complete(cx);
    }

    /// Handles a `CheckLeader` request. Confirms the leader of each region whose local peer has not
    /// seen a later term.
    pub(crate) fn on_check_leader<A>(
        &mut self,
        cx: &mut Context<A>,
        from: StoreId,
        ts: TimeStamp,
        claims: Vec<ResolvedRegion>,
    ) {
        let mut except = Vec::new();
        for claim in &claims {
            match cx.peers.get_mut(&claim.region_id) {
                // A reset peer may have forgotten a later term.
                Some(peer) if peer.node.term() <= claim.term && !peer.node.is_reset() => {
                    if peer.node.term() == claim.term {
                        peer.hibernation.confirm_leader(cx.ticks);
                    }
                }
                _ => except.push(claim.region_id),
            }
        }

        self.claimed.insert(from, (ts, claims));
        cx.send_to_store(from, MessageBody::CheckLeaderResponse { ts, except });
    }

    /// Handles a `CheckLeader` response, which confirms all regions that are not in `except`.
    pub(crate) fn on_check_leader_response<A>(
        &mut self,
        cx: &mut Context<A>,
        from: StoreId,
        ts: TimeStamp,
        except: Vec<RegionId>,
    ) {
        let round = self.current_round.as_mut().filter(|round| round.ts == ts);
        if let Some(response) = round.and_then(|round| round.responses.get_mut(&from)) {
            response.insert(BTreeSet::new()).extend(except);
            self.finish_round_if_complete(cx);
        }
    }

    fn finish_round_if_complete<A>(&mut self, cx: &mut Context<A>) {
        let Some(round) = &self.current_round else { return };
        if round.responses.values().all(Option::is_some)
            || (self.requests.is_open() && round.has_all_quorums(cx))
        {
            self.finish_round(cx);
            self.start_extra_scan(cx);
        }
    }

    /// Finishes the current round with the responses received so far.
    fn finish_round<A>(&mut self, cx: &mut Context<A>) {
        let Some(round) = self.current_round.take() else { return };
        let local_store = cx.config.store_id;

        let mut resolved = Vec::new();
        let mut except = Vec::new();
        for &(region, conf_ver) in &round.regions {
            // The quorum is valid only if the membership has not changed since the round started.
            let is_confirmed = cx.peers.get(&region.region_id).is_some_and(|peer| {
                peer.region.epoch.conf_ver == conf_ver && round.has_quorum(peer, local_store)
            });
            if is_confirmed {
                resolved.push(region);
            } else {
                except.push(region.region_id);
            }
        }

        if !resolved.is_empty() {
            self.succeeded_at = cx.ticks;
            for store in round.responses.into_keys() {
                let except = except.clone();
                cx.send_to_store(store, MessageBody::Resolved { ts: round.ts, except });
            }
            record_resolved(cx, resolved);
        }
        self.requests.on_round_finished(cx);
    }

    /// Handles the result of another store's round. Records its resolved timestamps for all regions
    /// that are not in `except`.
    pub(crate) fn on_resolved<A>(
        &mut self,
        cx: &mut Context<A>,
        from: StoreId,
        ts: TimeStamp,
        except: &[RegionId],
    ) {
        if self.claimed.get(&from).is_none_or(|(claimed, _)| *claimed != ts) {
            return;
        }
        let (_, mut claims) = self.claimed.remove(&from).unwrap_or_default();
        let mut except = except.to_vec();
        except.sort_unstable();
        claims.retain(|claim| except.binary_search(&claim.region_id).is_err());
        record_resolved(cx, claims);
    }
}

/// Returns whether a round includes a hibernated region. Blocks of IDs share a turn, so that a small
/// store sends no messages in most rounds.
fn is_turn_of(region_id: RegionId, round: u64) -> bool {
    (region_id.0 / 1024 + round).is_multiple_of(HIBERNATED_ROUND_INTERVAL)
}

fn record_resolved<A>(cx: &mut Context<A>, resolved: Vec<ResolvedRegion>) {
    let mut regions = Vec::with_capacity(resolved.len());
    for ResolvedRegion { region_id, index, ts, .. } in resolved {
        let Some(peer) = cx.peers.get_mut(&region_id) else { continue };
        if let Some(ts) = peer.resolved.record(index, ts, peer.applied.index) {
            regions.push((region_id, ts));
        }
    }
    if !regions.is_empty() {
        cx.out.push(Output::Resolved { regions });
    }
}

/// Returns the regions that overlap the `locked` ranges. Each region maps to the lowest timestamp
/// among the ranges that overlap it.
pub(crate) fn locked_regions(
    map: &RegionMap,
    locked: &[(KeyRange, TimeStamp)],
) -> BTreeMap<RegionId, TimeStamp> {
    let mut regions = BTreeMap::new();
    for (range, ts) in locked.iter().filter(|(range, _)| !range.is_empty()) {
        for region_id in map.overlapping(range) {
            let min_ts = regions.entry(region_id).or_insert(*ts);
            *min_ts = (*min_ts).min(*ts);
        }
    }
    regions
}

//! Routes the cursors that are due, and batches their polls by store.

use std::collections::BTreeSet;

use types::{
    Bytes, KeyMode, KeyRange, Region, StoreId, TimeStamp,
    changes::{Expiry, Poll, Request},
};

use super::{Context, Feed, Lane, Output, Sent, Slot, State};
use crate::{
    Result,
    backoff::BackoffReason,
    changes::cursor::Contents,
    raw,
    region_cache::{Located, Location},
    request::{Route, RouteQuery, RouteReply, Target},
};

/// The number of polls in a request that may scan. The first large region fills the response.
const SCAN_POLLS_MAX: usize = 64;

/// The number of due cursors above which a cache miss loads a page of routes.
const SINGLE_ROUTES_MAX: usize = 16;

impl Feed {
    /// Starts all work that is due.
    pub(super) fn dispatch(&mut self, cx: &mut Context<'_>) -> Result<()> {
        self.send_waits(cx);
        if !self.is_fetching_ts && cx.now >= self.next_round_at() {
            self.is_fetching_ts = true;
            self.round_started_at = Some(cx.now);
            cx.outputs.push(Output::Timestamp);
        }
        self.route(cx)?;

        let mut lanes: BTreeSet<Lane> = self.slots.starts().queued.keys().copied().collect();
        for sent in self.requests.values() {
            lanes.remove(&sent.lane);
        }
        for lane in lanes {
            self.send(lane, cx);
        }
        Ok(())
    }

    /// Caches a page of routes, and treats the region of the missed key as the reply to the query.
    pub(super) fn on_routes(
        &mut self,
        reply: Result<Vec<(Region, Option<StoreId>)>>,
        cx: &mut Context<'_>,
    ) -> Result<()> {
        let Some((RouteQuery::RegionOf(key), _)) = &self.query else { return Ok(()) };
        let reply = reply.map(|page| {
            let mut route = Route::NoRegion;
            for (region, leader) in page {
                if region.range.contains(key) {
                    route = Route::Region { region, leader };
                } else {
                    cx.cache.insert(region, leader);
                }
            }
            route
        });
        self.on_route(reply, cx)
    }

    pub(super) fn on_route(&mut self, reply: RouteReply, cx: &mut Context<'_>) -> Result<()> {
        let Some((query, start)) = self.query.take() else { return Ok(()) };
        let Err(error) = cx.cache.on_route(Some(&query), reply) else { return Ok(()) };

        if matches!(self.slots.state(&start), Some(State::Due(_))) {
            self.back_off(&start, BackoffReason::Scheduler, cx.now);
        }
        self.tolerate(error)
    }

    /// Queues the cursors that are due, until one of them needs the scheduler.
    fn route(&mut self, cx: &mut Context<'_>) -> Result<()> {
        while self.query.is_none()
            && let Some((at, start)) = self.slots.starts().due.first().cloned()
            && at <= cx.now
        {
            let Slot { cursor, division, .. } = &self.slots[&start];
            if cursor.since >= self.goal() {
                self.slots.set_state(&start, State::Idle);
                continue;
            }

            let first = division.as_ref().map_or(&start, |division| &division.next_key).clone();
            let range = self.layout.request_range(KeyRange::new(first, cursor.range.end.clone()));
            match cx.cache.locate(&self.layout.region_key(&range.start)) {
                Located::At(location) => self.enqueue(&start, &range, location)?,
                Located::Ask(query) => {
                    cx.outputs.push(self.route_request(&start, &query));
                    self.query = Some((query, start));
                }
            }
        }
        Ok(())
    }

    /// Asks for a page of routes if the following regions are likely to be needed too.
    fn route_request(&self, start: &Bytes, query: &RouteQuery) -> Output {
        let needs_page = self.slots[start].cursor.position.is_none()
            || self.slots.starts().due.len() > SINGLE_ROUTES_MAX;
        match (query, self.options.ranges.last()) {
            (RouteQuery::RegionOf(key), Some(last)) if needs_page => {
                let end = self.layout.request_range(last.clone()).end;
                let end = if end.is_empty() { end } else { self.layout.region_key(&end) };
                Output::ScanRoutes(KeyRange { start: key.clone(), end })
            }
            _ => Output::Ask(query.clone()),
        }
    }

    /// Queues a cursor for its first region. `range` holds the cursor's request keys.
    fn enqueue(&mut self, start: &Bytes, range: &KeyRange, location: Location) -> Result<()> {
        let part = raw::clamp(range, &location.range, self.layout)?;
        let mut slot = self.slots.remove(start);

        // Without a digest to check, the regions of a cursor can advance in parallel.
        let has_digest = self.options.key_mode == KeyMode::Txn
            && matches!(slot.cursor.contents, Contents::Known(_));
        if part.end != range.end
            && slot.division.is_none()
            && let Some(boundary) = self.layout.user_key(&part.end)
        {
            if !has_digest {
                let mut rest = slot.clone();
                rest.cursor.range.start = boundary.clone();
                slot.cursor.range.end = boundary;
                self.slots.insert(rest);
            } else if slot.start_division(boundary) {
                self.slots.insert(slot);
                return Ok(());
            }
        }

        let mut target = location.target;
        target.context.api_version = self.layout.api_version();
        slot.state = State::Queued(Box::new((target, part)));
        self.slots.insert(slot);
        Ok(())
    }

    /// Sends the polls of the lane's cursors that have waited longest.
    fn send(&mut self, lane: Lane, cx: &mut Context<'_>) {
        let (_, may_scan) = lane;
        let limits = self.options.limits;
        let count = if may_scan { limits.polls.min(SCAN_POLLS_MAX) } else { limits.polls };
        let queued: Vec<_> =
            self.slots.starts().queued[&lane].iter().take(count).cloned().collect();

        let id = self.next_id();
        let mut sent = Sent { lane, polls: Vec::new() };
        let mut due_bytes = 0;
        for (_, start) in queued {
            if due_bytes > limits.due_bytes() {
                break;
            }
            let state = self
                .slots
                .update(&start, |slot| std::mem::replace(&mut slot.state, State::Busy(id)));
            if let State::Queued(route) = state {
                let (target, range) = *route;
                let mut poll = self.poll(&start, &target, range);
                self.add_deadlines(&start, &mut poll);
                due_bytes += poll.due.iter().map(Expiry::size).sum::<usize>();
                sent.polls.push((start, target, poll));
            }
        }

        let polls = sent.polls.iter().map(|(_, _, poll)| poll.clone()).collect();
        let request = Request { key_mode: self.options.key_mode, may_scan, limits, polls };
        cx.outputs.push(Output::Send { id, target: sent.polls[0].1.clone(), request });
        self.requests.insert(id, sent);
    }

    fn poll(&self, start: &Bytes, target: &Target, range: KeyRange) -> Poll {
        let slot = &self.slots[start];
        let (pushed_ts, pushed) = slot.pushed.clone().unwrap_or((self.goal(), Vec::new()));
        let poll = Poll {
            context: target.context,
            follows_splits: range == self.layout.request_range(slot.cursor.range.clone()),
            accepts_large_pages: !slot.has_failed,
            range,
            since: slot.cursor.since,
            until_max: self.goal().min(pushed_ts),
            is_fresh: slot.is_lagging || self.is_small() || self.options.low_latency,
            accepts_resets: true,
            audit_from: slot.audit.as_ref().map(|audit| audit.from),
            knows_deadlines: true,
            due: Vec::new(),
            list_below: TimeStamp::ZERO,
            pushed,
            position: slot.cursor.position,
            with_contents: match slot.cursor.contents {
                Contents::Assumed => false,
                Contents::Missing => true,
                Contents::Known(_) => self.options.key_mode == KeyMode::Raw,
            },
        };
        if slot.division.is_none() {
            return poll;
        }

        // A division needs the digest at `since`, but no changes.
        let until_max = TimeStamp(poll.since.0 + 1);
        Poll { until_max, position: None, audit_from: poll.position, ..poll }
    }
}

//! Routes the cursors that are due, and batches their polls by store.

use std::collections::BTreeMap;

use types::{
    KeyMode, KeyRange,
    changes::{Poll, Request},
};

use super::{Context, Feed, Lane, Output, Sent, State};
use crate::{
    Result,
    backoff::BackoffReason,
    changes::cursor::Contents,
    raw,
    region_cache::{Located, Location},
    request::{RouteReply, Target},
};

/// The number of polls in a request that may scan. The first large region fills the response.
const SCAN_POLLS_MAX: usize = 16;

impl Feed {
    /// Starts all work that is due.
    pub(super) fn dispatch(&mut self, cx: &mut Context<'_>) -> Result<()> {
        if !self.is_fetching_ts && cx.now >= self.next_round_at {
            self.is_fetching_ts = true;
            self.next_round_at = cx.now.saturating_add(self.options.interval);
            cx.outputs.push(Output::Timestamp);
        }
        self.route(cx)?;

        let mut lanes = BTreeMap::<Lane, Vec<usize>>::new();
        for (index, slot) in self.slots.iter().enumerate() {
            if let State::Queued(route) = &slot.state {
                lanes.entry((route.0.store, slot.needs_scan)).or_default().push(index);
            }
        }
        for sent in self.requests.values() {
            lanes.remove(&sent.lane);
        }
        for (lane, queued) in lanes {
            self.send(lane, queued, cx);
        }
        Ok(())
    }

    pub(super) fn on_route(&mut self, reply: RouteReply, cx: &mut Context<'_>) -> Result<()> {
        let Some((query, start)) = self.query.take() else { return Ok(()) };
        let Err(error) = cx.cache.on_route(Some(&query), reply) else { return Ok(()) };

        if let Some(index) = self.index_of(&start)
            && matches!(self.slots[index].state, State::Due(_))
        {
            self.back_off(index, BackoffReason::Scheduler, cx.now);
        }
        self.tolerate(error)
    }

    /// Queues the cursors that are due, until one of them needs the scheduler.
    fn route(&mut self, cx: &mut Context<'_>) -> Result<()> {
        let goal = self.goal();
        for index in 0.. {
            let Some(slot) = self.slots.get_mut(index).filter(|_| self.query.is_none()) else {
                break;
            };
            if !matches!(slot.state, State::Due(at) if at <= cx.now) {
                continue;
            }
            if slot.cursor.since >= goal {
                slot.state = State::Idle;
                continue;
            }

            let range = self.layout.request_range(slot.cursor.range.clone());
            match cx.cache.locate(&self.layout.region_key(&range.start)) {
                Located::At(location) => self.enqueue(index, &range, location)?,
                Located::Ask(query) => {
                    self.query = Some((query.clone(), slot.cursor.range.start.clone()));
                    cx.outputs.push(Output::Ask(query));
                }
            }
        }
        Ok(())
    }

    /// Queues a cursor for its first region. `range` holds the cursor's request keys.
    fn enqueue(&mut self, index: usize, range: &KeyRange, location: Location) -> Result<()> {
        let part = raw::clamp(range, &location.range, self.layout)?;
        let slot = &mut self.slots[index];

        // Without a digest to check, the regions of a cursor can advance in parallel.
        let has_digest = self.options.key_mode == KeyMode::Txn
            && matches!(slot.cursor.contents, Contents::Known(_));
        if !has_digest
            && part.end != range.end
            && let Some(boundary) = self.layout.user_key(&part.end)
        {
            let mut rest = slot.clone();
            rest.cursor.range.start = boundary.clone();
            slot.cursor.range.end = boundary;
            self.slots.insert(index + 1, rest);
        }

        let mut target = location.target;
        target.context.api_version = self.layout.api_version();
        self.slots[index].state = State::Queued(Box::new((target, part)));
        Ok(())
    }

    /// Sends the polls of the `queued` cursors that have waited longest.
    fn send(&mut self, lane: Lane, mut queued: Vec<usize>, cx: &mut Context<'_>) {
        let (_, may_scan) = lane;
        let limits = self.options.limits;
        queued.sort_by_key(|index| self.slots[*index].turn);
        queued.truncate(if may_scan { limits.polls.min(SCAN_POLLS_MAX) } else { limits.polls });

        let id = self.next_id();
        let mut sent = Sent { lane, polls: Vec::new() };
        for index in queued {
            let slot = &mut self.slots[index];
            let start = slot.cursor.range.start.clone();
            if let State::Queued(route) = std::mem::replace(&mut slot.state, State::Busy(id)) {
                let (target, range) = *route;
                let poll = self.poll(index, &target, range);
                sent.polls.push((start, target, poll));
            }
        }

        let polls = sent.polls.iter().map(|(_, _, poll)| poll.clone()).collect();
        let request = Request { key_mode: self.options.key_mode, may_scan, limits, polls };
        cx.outputs.push(Output::Send { id, target: sent.polls[0].1.clone(), request });
        self.requests.insert(id, sent);
    }

    fn poll(&self, index: usize, target: &Target, range: KeyRange) -> Poll {
        let slot = &self.slots[index];
        let (pushed_ts, pushed) = slot.pushed.clone().unwrap_or((self.goal(), Vec::new()));
        Poll {
            context: target.context,
            range,
            since: slot.cursor.since,
            until_max: self.goal().min(pushed_ts),
            is_fresh: slot.is_lagging || self.slots.len() <= self.options.fresh_regions_max,
            pushed,
            position: slot.cursor.position,
            with_contents: match slot.cursor.contents {
                Contents::Assumed => false,
                Contents::Missing => true,
                Contents::Known(_) => self.options.key_mode == KeyMode::Raw,
            },
        }
    }
}

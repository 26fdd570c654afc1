//! Simulates a store's reader threads. Each read may be delayed between any two of its steps.

use engine::Snapshot;
use raftstore::{
    shell::ReadStamp,
    store::{Input, Request, Token, check_read},
};
use types::{Bytes, Cf, KeyRange, RegionError, RegionId};

use super::{
    Event, FIRST_TOKEN, OrViolates, Outcome, ProcessContext, StepResult, StoreProcess, read_delay,
    respond,
};
use crate::{
    counts::count,
    store::{
        invariants::{Pairs, pairs},
        txn,
    },
};

/// The length of a memcomparable-encoded key is a multiple of this group size.
const ENCODED_GROUP: usize = 9;

impl StoreProcess {
    /// Runs the next step of a reader thread. Returns an event if the store's core thread must take
    /// over the request.
    pub(super) fn step_reader(
        &mut self,
        event: Event,
        context: &mut ProcessContext<'_>,
    ) -> Option<Event> {
        match event {
            Event::Txn(call) => {
                context.line(|| format!("receives {call:?}"));
                self.activity.on_request();
                let port = context.harness.port.clone();
                let body = txn::serve(self.storage.clone(), self.admission.clone(), port, *call);
                self.futures.spawn(0, Box::pin(body));
                None
            }
            Event::Feed(call) => {
                context.line(|| format!("receives {call:?}"));
                let port = context.harness.port.clone();
                self.futures.spawn(0, Box::pin(txn::serve_feed(self.storage.clone(), port, *call)));
                None
            }
            Event::Request(request) => {
                context.line(|| format!("receives {request:?}"));
                let stamp = self.views.read_stamp();
                let snapshot = context.disk.engine().snapshot();
                let snapshot = snapshot.expect("engine snapshot should succeed");
                let delay = read_delay(context);
                context.after(delay, Event::LeaseRead(request, stamp, snapshot).into());
                None
            }
            Event::LeaseRead(request, stamp, snapshot) => {
                if self.read_by_lease(&request, stamp, &*snapshot, context) {
                    None
                } else {
                    Some(Event::Store(Box::new(Input::Request(*request))))
                }
            }
            event => Some(event),
        }
    }

    /// Checks that no reader could use a lease from before `term`, in which the region has a leader.
    pub(in crate::store) fn check_lease(
        &mut self,
        region: RegionId,
        term: u64,
        context: &mut ProcessContext<'_>,
    ) {
        self.set_clock(context);
        let is_stale = self.views.check(region, self.views.read_stamp(), |view, has_lease| {
            has_lease && view.leader_term.is_some_and(|own| own < term)
        });
        if is_stale == Some(true) {
            let store = self.store_id;
            let details = format!("store {store} holds a lease of region {region} in term {term}");
            context.harness.checker.fail("a deposed leader has no lease", details);
        }
    }

    /// Serves a read from `snapshot` if the lease and the epoch are valid. Returns false if the
    /// read must go through the store core instead.
    fn read_by_lease(
        &mut self,
        request: &Request,
        stamp: ReadStamp,
        snapshot: &dyn Snapshot,
        context: &mut ProcessContext<'_>,
    ) -> bool {
        let range = self
            .views
            .check(request.region_id, stamp, |view, has_lease| {
                let version_matches = view.region.epoch.version == request.epoch.version;
                (has_lease && version_matches).then(|| view.region.range.clone())
            })
            .flatten();
        let Some(range) = range else { return false };
        if let Some(read_range) = context.harness.read_ranges.get(&request.token) {
            let outcome = scan(snapshot, request.region_id, &read_range.intersect(&range));
            count("lease_reads");
            respond(request.token, outcome, context);
        }
        true
    }

    /// Serves a read that the store core has approved. As in production, the reader takes the
    /// engine snapshot first, and then validates the region state that is stored in the snapshot.
    pub(super) fn read(
        &mut self,
        token: Token,
        (region_id, version, term): (RegionId, u64, u64),
        context: &mut ProcessContext<'_>,
    ) -> StepResult {
        if token >= FIRST_TOKEN {
            self.driver.grant_read(token, term);
            return Ok(());
        }
        let Some(read_range) = context.harness.read_ranges.get(&token) else { return Ok(()) };
        let snapshot = context.disk.engine().snapshot().expect("engine snapshot should succeed");
        let outcome = match check_read(&*snapshot, region_id, version, term) {
            // Only return keys that belong to the region.
            Ok(region) => scan(&*snapshot, region_id, &read_range.intersect(&region.range)),
            Err(rejected) => Outcome::Error(rejected.or_violates("engine read succeeds")?),
        };
        respond(token, outcome, context);
        Ok(())
    }
}

/// Reads `range`. Like the server, a corrupt replica sends the client to another replica.
fn scan(snapshot: &dyn Snapshot, region: RegionId, range: &KeyRange) -> Outcome {
    match pairs(snapshot, range) {
        Some(pairs) => Outcome::Read(raw(pairs)),
        None => Outcome::Error(RegionError::NotLeader { region, leader: None }),
    }
}

/// Keeps only the pairs that non-transactional clients wrote.
fn raw(pairs: Pairs) -> Vec<(Bytes, Bytes)> {
    // Transactional keys have an 8-byte timestamp suffix, so their length is not a multiple of the
    // group size.
    let is_raw = |cf: Cf, key: &Bytes| cf == Cf::Default && key.len().is_multiple_of(ENCODED_GROUP);
    let raw = pairs.into_iter().filter(|(cf, key, _)| is_raw(*cf, key));
    raw.map(|(_, key, value)| (key, value)).collect()
}

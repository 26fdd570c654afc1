//! Simulates a store's reader threads. Each read may be delayed between any two of its steps.

use engine::{Engine, Snapshot};
use raftstore::{
    shell::Moment,
    store::{Input, Request, Token, check_read},
};
use types::{Bytes, Cf, RegionId};

use super::{Done, Event, FIRST_TOKEN, Fate, Hands, OrFails, StoreProcess, answer, read_delay};
use crate::{
    counts::count,
    store::{
        judge::{Pairs, pairs},
        txn,
    },
};

/// The length of an encoded key is a multiple of this.
const ENCODED_GROUP: usize = 9;

impl StoreProcess {
    /// Runs the next step of a reader thread. A returned event must be handled by the store's core
    /// thread.
    pub(super) fn reader_goes_on(&mut self, event: Event, hands: &mut Hands<'_>) -> Option<Event> {
        match event {
            Event::Txn(call) => {
                hands.line(|| format!("receives {call:?}"));
                let port = hands.outside.port.clone();
                let body = txn::serve(self.storage.clone(), port, *call);
                self.futures.spawn(0, Box::pin(body));
                None
            }
            Event::Request(request) => {
                hands.line(|| format!("receives {request:?}"));
                let moment = self.views.moment();
                let snapshot = hands.disk.engine.snapshot();
                let snapshot = snapshot.expect("memory engine snapshot should succeed");
                let delay = read_delay(hands);
                hands.after(delay, Event::LeaseRead(request, moment, snapshot).into());
                None
            }
            Event::LeaseRead(request, moment, snapshot) => {
                match self.read_by_lease(&request, moment, &*snapshot, hands) {
                    true => None,
                    false => Some(Event::Store(Box::new(Input::Request(*request)))),
                }
            }
            event => Some(event),
        }
    }

    /// Serves a read from `snapshot` if the lease and the epoch are valid. Returns false if the
    /// read must go through the store instead.
    fn read_by_lease(
        &mut self,
        request: &Request,
        moment: Moment,
        snapshot: &dyn Snapshot,
        hands: &mut Hands<'_>,
    ) -> bool {
        let range = self
            .views
            .check(request.region_id, moment, |view, holds| {
                let is_same = view.region.epoch.version == request.epoch.version;
                (holds && is_same).then(|| view.region.range.clone())
            })
            .flatten();
        let Some(range) = range else { return false };
        if let Some(wanted) = hands.outside.wanted.get(&request.token) {
            let seen = raw(pairs(snapshot, &wanted.intersect(&range)));
            count("reads_by_lease");
            answer(request.token, Fate::Read(seen), hands);
        }
        true
    }

    /// Serves a read that the store has approved. Like every reader, it takes the engine snapshot
    /// first and then validates the region state within it.
    pub(super) fn read(
        &mut self,
        token: Token,
        (region_id, version, term): (RegionId, u64, u64),
        hands: &mut Hands<'_>,
    ) -> Done {
        if FIRST_TOKEN <= token {
            self.driver.may_read(token, term);
            return Ok(());
        }
        let Some(wanted) = hands.outside.wanted.get(&token) else { return Ok(()) };
        let snapshot = hands.disk.engine.snapshot().expect("memory engine snapshot should succeed");
        let fate = match check_read(&*snapshot, region_id, version, term) {
            // Only return keys that belong to the region.
            Ok(region) => Fate::Read(raw(pairs(&*snapshot, &wanted.intersect(&region.range)))),
            Err(refused) => Fate::Error(refused.or_fails("engine read succeeds")?),
        };
        answer(token, fate, hands);
        Ok(())
    }
}

/// Keeps only the pairs that non-transactional clients wrote.
fn raw(pairs: Pairs) -> Vec<(Bytes, Bytes)> {
    // Transactional keys have a timestamp suffix, so their length differs.
    let is_raw = |cf: Cf, key: &Bytes| cf == Cf::Default && key.len().is_multiple_of(ENCODED_GROUP);
    let raw = pairs.into_iter().filter(|(cf, key, _)| is_raw(*cf, key));
    raw.map(|(_, key, value)| (key, value)).collect()
}

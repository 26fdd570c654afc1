//! Readers: each on a thread of its own, which may stand still between any two steps.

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

/// Encoded keys are as long as a multiple of this.
const ENCODED_GROUP: usize = 9;

impl StoreProcess {
    /// A reader's thread takes its next step. What is given back is for the store itself, once it hears.
    pub(super) fn reader_goes_on(&mut self, event: Event, hands: &mut Hands<'_>) -> Option<Event> {
        match event {
            Event::Txn(call) => {
                hands.line(|| format!("is asked {call:?}"));
                let port = hands.outside.port.clone();
                let body = txn::serve(self.storage.clone(), port, *call);
                self.futures.spawn(0, Box::pin(body));
                None
            }
            Event::Request(request) => {
                hands.line(|| format!("is asked {request:?}"));
                let moment = self.views.moment();
                let snapshot = hands.disk.engine.snapshot();
                let snapshot = snapshot.expect("the memory engine has snapshots");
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

    /// It looks at the lease, and reads what it has if that holds.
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

    /// The order of every reader: the engine's snapshot first, then the region in it.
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
        let snapshot = hands.disk.engine.snapshot().expect("the memory engine has snapshots");
        let fate = match check_read(&*snapshot, region_id, version, term) {
            // What lies outside of the region is not this read's to see.
            Ok(region) => Fate::Read(raw(pairs(&*snapshot, &wanted.intersect(&region.range)))),
            Err(refused) => Fate::Error(refused.or_fails("an engine can be read")?),
        };
        answer(token, fate, hands);
        Ok(())
    }
}

/// The pairs that clients without transactions have written.
fn raw(pairs: Pairs) -> Vec<(Bytes, Bytes)> {
    // Those of transactions have a timestamp behind the encoded key.
    let is_raw = |cf: Cf, key: &Bytes| cf == Cf::Default && key.len().is_multiple_of(ENCODED_GROUP);
    let raw = pairs.into_iter().filter(|(cf, key, _)| is_raw(*cf, key));
    raw.map(|(_, key, value)| (key, value)).collect()
}

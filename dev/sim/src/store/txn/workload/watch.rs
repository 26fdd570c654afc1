//! A read-only workload over the bank accounts. It uses either stale reads, which any sufficiently
//! caught-up replica serves, or follower reads, which first get a read index from the leader.

use std::{cell::RefCell, rc::Rc};

use types::{Bytes, TimeStamp};

use super::Keys;
use crate::{
    counts::count,
    rng::shuffle,
    store::txn::{
        client::{Client, Look},
        session::{Book, Record},
    },
    world::network::exponential,
};

/// After this many failed reads, the client stops and records the reads that it has.
const FAILURES_MAX: u32 = 20;

/// The mean staleness of a stale read, in milliseconds. It is small, because bugs show up close to
/// the current time.
const PAST: u64 = 800;

/// Reads the accounts one at a time at a single timestamp.
pub(super) async fn watch(client: &Rc<Client>, keys: &Keys, book: &Rc<RefCell<Book>>) {
    let is_back = client.follows_the_past() && client.rng().chance(0.7);
    let known = book.borrow().latest;
    let mut record = Record { start_ts: client.some_timestamp().await, known, ..Record::default() };
    if is_back {
        let ago = exponential(&mut client.rng(), PAST);
        let start_ts = TimeStamp::compose(record.start_ts.physical_ms().saturating_sub(ago), 0);
        record = Record { start_ts, ..Record::default() };
    }
    let mut left = keys.accounts.clone();
    shuffle(&mut client.rng(), &mut left);
    let mut failures = 0;
    while let Some(key) = left.last()
        && failures < FAILURES_MAX
    {
        match client.look(key, record.start_ts, is_back).await {
            Look::Saw(value) => {
                count(if is_back { "txn_looks_back" } else { "txn_looks_at_followers" });
                record.reads.extend(left.pop().map(|key: Bytes| (key, value)));
            }
            // Retry exactly at the replica's safe timestamp, which tests the boundary.
            Look::Ends(safe_ts) if record.reads.is_empty() => {
                record.start_ts = safe_ts;
                failures += 1;
            }
            Look::Ends(_) | Look::Fails => failures += 1,
        }
        client.think().await;
    }
    book.borrow_mut().records.push(record);
}

//! The write skew workload. At least one of two people must stay on duty, so each checks the
//! other's status before leaving.
//!
//! If both check concurrently, each sees the other on duty and both leave. Snapshot isolation
//! permits this anomaly, known as *write skew*. Locking the keys that were read prevents it,
//! whether they are locked immediately or at commit time.

use std::{cell::RefCell, rc::Rc};

use client::{Result, txn::Locking};
use types::{Bytes, TimeStamp};

use super::{Keys, begin_with, end, number, value};
use crate::{
    checker::{Verdict, Violation},
    counts::count,
    rng::pick,
    store::txn::{
        client::Client,
        history::History,
        session::{Book, Session},
    },
};

/// How a transaction protects the keys that it reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::store::txn) enum Care {
    /// The keys are read without locks.
    None,
    /// The keys are checked for conflicts at commit time (optimistic locking).
    AtCommit,
    /// The keys are locked when they are read (pessimistic locking).
    AtOnce,
}

impl Care {
    pub(super) const ALL: [Care; 3] = [Care::None, Care::AtCommit, Care::AtOnce];
}

/// The keys of two people who share a duty.
#[derive(Debug)]
pub(in crate::store::txn) struct Pair {
    pub(super) people: [Bytes; 2],
    pub(super) care: Care,
}

const ON: u64 = 1;
const OFF: u64 = 0;

/// Returns true if the value means on duty. Everyone starts on duty.
fn is_on(value: Option<&Bytes>) -> bool {
    value.is_none_or(|value| number(value) == ON)
}

/// Takes a random person off duty if the other is on duty, or puts them back on duty.
pub(super) async fn change(
    client: &Rc<Client>,
    keys: &Keys,
    book: &Rc<RefCell<Book>>,
) -> Result<()> {
    let (pair, who) = {
        let rng = &mut *client.rng();
        (pick(rng, &keys.pairs), rng.range(0..2) as usize)
    };
    let locking = match pair.care {
        Care::None | Care::AtCommit => Locking::Optimistic,
        Care::AtOnce => Locking::Pessimistic,
    };
    let mut txn = begin_with(client, book, locking).await;
    let changed = leave_or_return(&mut txn, pair, who).await;
    end(txn, changed).await
}

async fn leave_or_return(txn: &mut Session, pair: &Pair, who: usize) -> Result<()> {
    let mut on = Vec::new();
    for person in &pair.people {
        let value = match pair.care {
            Care::None => txn.get(person).await?,
            Care::AtCommit | Care::AtOnce => txn.get_for_update(person).await?,
        };
        on.push(is_on(value.as_ref()));
    }
    let now = match (on[who], on[1 - who]) {
        (true, true) => OFF,
        (true, false) => return Ok(()),
        (false, _) => ON,
    };
    txn.put(&pair.people[who], value(now, txn.start_ts())).await
}

/// Checks that each pair with read locking always had at least one person on duty. For pairs
/// without read locking, counts write skew instead.
pub(in crate::store::txn) fn judge(history: &History, keys: &Keys) -> Verdict {
    for pair in &keys.pairs {
        let of = |person| history.versions.get(person).into_iter().flatten();
        let moments = pair.people.iter().flat_map(of).map(|(commit_ts, _)| *commit_ts);
        let is_anybody = |moment: &TimeStamp| {
            pair.people.iter().any(|person| is_on(history.at(person, *moment)))
        };
        let Some(moment) = moments.into_iter().find(|moment| !is_anybody(moment)) else { continue };
        if pair.care != Care::None {
            let details = format!("both people in {pair:?} are off duty at {moment}");
            return Err(Violation::new("locks prevent write skew", details));
        }
        count("txn_write_skews");
    }
    Ok(())
}

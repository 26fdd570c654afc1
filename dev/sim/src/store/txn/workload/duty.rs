//! Of two people one is to stay on duty: who leaves looks first whether the other one stays.
//!
//! Both may look at the same time, see the other one, and leave. Under snapshot isolation that is nobody's fault (*write
//! skew*). Who locks what he looks at is safe from it, whether he does so at once or at his commit.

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

/// How careful people are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::store::txn) enum Care {
    /// They only look.
    None,
    /// What they look at must not change until their commit.
    AtCommit,
    /// They lock what they look at.
    AtOnce,
}

impl Care {
    pub(super) const ALL: [Care; 3] = [Care::None, Care::AtCommit, Care::AtOnce];
}

/// Two people.
#[derive(Debug)]
pub(in crate::store::txn) struct Pair {
    pub(super) people: [Bytes; 2],
    pub(super) care: Care,
}

const ON: u64 = 1;
const OFF: u64 = 0;

/// Everybody is on duty in the beginning.
fn is_on(value: Option<&Bytes>) -> bool {
    value.is_none_or(|value| number(value) == ON)
}

/// Somebody leaves, if he may, or comes back.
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

/// Whether somebody was always on duty, where people were careful. Where they were not is counted how often nobody was.
pub(in crate::store::txn) fn judge(history: &History, keys: &Keys) -> Verdict {
    for pair in &keys.pairs {
        let of = |person| history.versions.get(person).into_iter().flatten();
        let moments = pair.people.iter().flat_map(of).map(|(commit_ts, _)| *commit_ts);
        let is_anybody = |moment: &TimeStamp| {
            pair.people.iter().any(|person| is_on(history.at(person, *moment)))
        };
        let Some(moment) = moments.into_iter().find(|moment| !is_anybody(moment)) else { continue };
        if pair.care != Care::None {
            let details = format!("nobody of {pair:?} is on duty at {moment}");
            return Err(Violation::new("locks prevent write skew", details));
        }
        count("txn_write_skews");
    }
    Ok(())
}

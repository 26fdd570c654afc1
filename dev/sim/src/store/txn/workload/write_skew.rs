//! The write skew workload. At least one of two people must stay on duty, so each person checks the
//! other's status before going off duty.
//!
//! If both people check concurrently, each sees the other on duty and both go off duty. Snapshot
//! isolation permits this anomaly, known as *write skew*. Locking the keys that were read prevents
//! the anomaly, whether the locks are taken at read time or at commit time. So does a serializable
//! transaction.

use std::{cell::RefCell, rc::Rc};

use client::{Result, txn::Locking};
use types::{Bytes, TimeStamp};

use super::{Keys, begin_serializable, begin_with, commit_both, commit_or_rollback, number, value};
use crate::{
    checker::{Verdict, Violation},
    counts::count,
    rng::pick,
    store::txn::{
        client::Client,
        history::History,
        session::{Recorder, Session},
    },
};

/// How a transaction protects the keys that it reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::store::txn) enum ReadLocking {
    /// The keys are read without locks.
    None,
    /// The keys are checked for conflicts at commit time (optimistic locking).
    AtCommit,
    /// The keys are locked when they are read (pessimistic locking).
    OnRead,
    /// The keys are read again at commit time (a serializable transaction).
    Validated,
}

impl ReadLocking {
    /// The kinds that every run has.
    pub(super) const ALL: [ReadLocking; 3] =
        [ReadLocking::None, ReadLocking::AtCommit, ReadLocking::OnRead];
}

/// The keys of two people who share a duty.
#[derive(Debug)]
pub(in crate::store::txn) struct Pair {
    pub(super) people: [Bytes; 2],
    pub(super) read_locking: ReadLocking,
}

const ON: u64 = 1;
const OFF: u64 = 0;

/// Returns true if the value means on duty. Everyone starts on duty.
fn is_on(value: Option<&Bytes>) -> bool {
    value.is_none_or(|value| number(value) == ON)
}

/// Picks a random person. If that person is off duty, puts them back on duty. If both people in the
/// pair are on duty, takes that person off duty.
pub(super) async fn toggle_duty(
    client: &Rc<Client>,
    keys: &Keys,
    recorder: &Rc<RefCell<Recorder>>,
) -> Result<()> {
    let (pair, me) = {
        let rng = &mut *client.rng();
        (pick(rng, &keys.pairs), rng.range(0..2) as usize)
    };
    let begin = async || match pair.read_locking {
        ReadLocking::None | ReadLocking::AtCommit => {
            begin_with(client, recorder, Locking::Optimistic).await
        }
        ReadLocking::OnRead => begin_with(client, recorder, Locking::Pessimistic).await,
        ReadLocking::Validated => begin_serializable(client, recorder).await,
    };
    let mut txn = begin().await;
    let changed = leave_or_return(&mut txn, pair, me).await;

    // Two clients rarely pick the same pair at the same time, so this client can play both people.
    // A pessimistic transaction would only wait for the first one's locks.
    let plays_both = txn.locking() == Locking::Optimistic && client.rng().chance(0.3);
    if plays_both {
        let mut other = begin().await;
        let other_changed = leave_or_return(&mut other, pair, 1 - me).await;
        if pair.read_locking == ReadLocking::Validated {
            return commit_both(client, (txn, changed), (other, other_changed)).await;
        }
        // The checker uses the recorded outcome.
        let _ = commit_or_rollback(other, other_changed).await;
    }

    commit_or_rollback(txn, changed).await
}

async fn leave_or_return(txn: &mut Session, pair: &Pair, me: usize) -> Result<()> {
    let mut on = Vec::new();
    for person in &pair.people {
        let value = match pair.read_locking {
            ReadLocking::None | ReadLocking::Validated => txn.get(person).await?,
            ReadLocking::AtCommit | ReadLocking::OnRead => txn.get_for_update(person).await?,
        };
        on.push(is_on(value.as_ref()));
    }
    let new_status = match (on[me], on[1 - me]) {
        (true, true) => OFF,
        (true, false) => return Ok(()),
        (false, _) => ON,
    };
    txn.put(&pair.people[me], value(new_status, txn.start_ts())).await
}

/// Checks that each pair with read locking always had at least one person on duty. For a pair
/// without read locking, write skew is allowed and is only counted.
pub(in crate::store::txn) fn check(history: &History, keys: &Keys) -> Verdict {
    for pair in &keys.pairs {
        let versions_of = |person| history.versions.get(person).into_iter().flatten();
        let commit_times =
            pair.people.iter().flat_map(versions_of).map(|(commit_ts, _)| *commit_ts);
        let is_covered =
            |ts: &TimeStamp| pair.people.iter().any(|person| is_on(history.value_at(person, *ts)));
        let Some(ts) = commit_times.into_iter().find(|ts| !is_covered(ts)) else { continue };
        if pair.read_locking != ReadLocking::None {
            let details = format!("both people in {pair:?} are off duty at {ts}");
            return Err(Violation::new("locks and validation prevent write skew", details));
        }
        count("txn_write_skews");
    }
    Ok(())
}

//! The register workload. Each transaction reads, writes or swaps a single key.

use std::{cell::RefCell, rc::Rc};

use check::history::{Action, Observation};
use client::{Error, Result};

use super::{Keys, begin, commit_or_rollback, number, value};
use crate::{
    rng::index,
    store::txn::{
        client::Client,
        session::{Recorder, Session},
    },
};

/// Runs one random operation on a random register.
pub(super) async fn random_op(
    client: &Rc<Client>,
    keys: &Keys,
    recorder: &Rc<RefCell<Recorder>>,
) -> Result<()> {
    let (register, kind) = {
        let rng = &mut *client.rng();
        (index(rng, keys.registers.len()), rng.range(0..3))
    };

    let started_at = recorder.borrow_mut().next_time();
    let mut txn = begin(client, recorder).await;
    let (action, seen) = match act(&mut txn, keys, recorder, register, kind).await {
        Ok(done) => done,
        Err(error) => {
            txn.rollback();
            return Err(error);
        }
    };

    // Record the operation before committing, because the commit may take effect even if the client
    // crashes.
    let operation = recorder.borrow_mut().registers[register].begin(action, started_at);
    let result = commit_or_rollback(txn, Ok(())).await;

    let recorder = &mut *recorder.borrow_mut();
    let finished_at = recorder.next_time();
    match &result {
        Ok(()) => recorder.registers[register].completed(operation, finished_at, seen),
        Err(Error::Undetermined { .. }) => {}
        Err(_) => recorder.registers[register].rejected(operation),
    }
    result
}

async fn act(
    txn: &mut Session,
    keys: &Keys,
    recorder: &Rc<RefCell<Recorder>>,
    register: usize,
    kind: u64,
) -> Result<(Action, Observation)> {
    let key = &keys.registers[register];
    if kind == 0 {
        let seen = txn.get(key).await?.as_ref().map(number);
        return Ok((Action::Read, Observation::Equals(seen)));
    }

    let (action, seen, new) = match kind {
        1 => {
            let new = recorder.borrow_mut().next_time();
            (Action::Put(new), Observation::Nothing, new)
        }
        _ => {
            let expected = txn.get_for_update(key).await?.as_ref().map(number);
            let new = recorder.borrow_mut().next_time();
            (Action::Swap { expected, new }, Observation::Equals(expected), new)
        }
    };

    txn.put(key, value(new, txn.start_ts())).await?;
    Ok((action, seen))
}

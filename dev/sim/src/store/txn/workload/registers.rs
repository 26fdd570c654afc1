//! The register workload. Each transaction reads, writes or swaps a single key.

use std::{cell::RefCell, rc::Rc};

use check::history::{Action, Seen};
use client::{Error, Result};

use super::{Keys, begin, end, number, value};
use crate::{
    rng::index,
    store::txn::{
        client::Client,
        session::{Book, Session},
    },
};

/// Runs one random operation on a random register.
pub(super) async fn use_one(
    client: &Rc<Client>,
    keys: &Keys,
    book: &Rc<RefCell<Book>>,
) -> Result<()> {
    let (register, kind) = {
        let rng = &mut *client.rng();
        (index(rng, keys.registers.len()), rng.range(0..3))
    };
    let begun = book.borrow_mut().moment();
    let mut txn = begin(client, book).await;
    let (action, seen) = match act(&mut txn, keys, book, register, kind).await {
        Ok(done) => done,
        Err(error) => {
            txn.rollback();
            return Err(error);
        }
    };
    // Record the operation before committing, because it may take effect even if the client
    // crashes.
    let operation = book.borrow_mut().registers[register].begin(action, begun);
    let result = end(txn, Ok(())).await;
    let book = &mut *book.borrow_mut();
    let ended = book.moment();
    match &result {
        Ok(()) => book.registers[register].answered(operation, ended, seen),
        Err(Error::Undetermined { .. }) => {}
        Err(_) => book.registers[register].refused(operation),
    }
    result
}

async fn act(
    txn: &mut Session,
    keys: &Keys,
    book: &Rc<RefCell<Book>>,
    register: usize,
    kind: u64,
) -> Result<(Action, Seen)> {
    let key = &keys.registers[register];
    if kind == 0 {
        let seen = txn.get(key).await?.as_ref().map(number);
        return Ok((Action::Read, Seen::Was(seen)));
    }
    let (action, seen, new) = match kind {
        1 => {
            let new = book.borrow_mut().moment();
            (Action::Put(new), Seen::Nothing, new)
        }
        _ => {
            let expected = txn.get_for_update(key).await?.as_ref().map(number);
            let new = book.borrow_mut().moment();
            (Action::Swap { expected, new }, Seen::Was(expected), new)
        }
    };
    txn.put(key, value(new, txn.start_ts())).await?;
    Ok((action, seen))
}

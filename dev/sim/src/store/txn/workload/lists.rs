//! The list-append workload. Each transaction reads several lists and appends to some of them.

use std::{cell::RefCell, rc::Rc};

use check::append::Transaction;
use client::{Error, Result, txn::Locking};
use types::Bytes;

use super::{Keys, begin, begin_serializable, begin_with, commit_or_rollback};
use crate::{
    rng::{index, shuffle},
    store::txn::{
        client::Client,
        session::{Recorder, Session},
    },
};

/// Runs one transaction that reads random lists and appends to a subset of them.
pub(super) async fn random_txn(
    client: &Rc<Client>,
    keys: &Keys,
    recorder: &Rc<RefCell<Recorder>>,
) -> Result<()> {
    let recorded_txn = {
        let recorder = &mut *recorder.borrow_mut();
        let begin = recorder.next_time();
        recorder.lists.begin(begin)
    };
    let mut txn = if !keys.has_serializable_txns() {
        begin(client, recorder).await
    } else if client.chance(0.25) {
        // A pessimistic transaction is serializable if it locks or validates all that it reads.
        let mut txn = begin_with(client, recorder, Locking::Pessimistic).await;
        if client.chance(0.5) {
            txn.make_serializable();
        }
        txn
    } else {
        begin_serializable(client, recorder).await
    };
    let changed = read_and_append(client, keys, recorder, &mut txn, recorded_txn).await;
    let result = commit_or_rollback(txn, changed).await;
    let recorder = &mut *recorder.borrow_mut();
    let end = recorder.next_time();
    match &result {
        Ok(()) => recorder.lists.committed(recorded_txn, end),
        Err(Error::Undetermined { .. }) => {}
        Err(_) => recorder.lists.aborted(recorded_txn),
    }
    result
}

async fn read_and_append(
    client: &Rc<Client>,
    keys: &Keys,
    recorder: &Rc<RefCell<Recorder>>,
    txn: &mut Session,
    recorded_txn: Transaction,
) -> Result<()> {
    let mut lists: Vec<usize> = (0..keys.lists.len()).collect();
    let appends = {
        let rng = &mut *client.rng();
        shuffle(rng, &mut lists);
        lists.truncate(1 + index(rng, keys.lists.len()));
        index(rng, lists.len() + 1)
    };

    for (at, number) in lists.into_iter().enumerate() {
        let key = &keys.lists[number];
        // Locking reads see a newer snapshot than non-locking reads, so a transaction must use only
        // one kind of read.
        let value = match txn.locking() {
            Locking::Pessimistic if !txn.is_serializable() => {
                txn.get_for_update(key).await?.unwrap_or_default()
            }
            _ => txn.get(key).await?.unwrap_or_default(),
        };

        let element = {
            let recorder = &mut *recorder.borrow_mut();
            recorder.lists.read(recorded_txn, number as u64, elements(&value));
            (at < appends).then(|| {
                let element = recorder.next_time();
                recorder.lists.append(recorded_txn, number as u64, element);
                element
            })
        };
        if let Some(element) = element {
            txn.put(key, [&value[..], &element.to_be_bytes()].concat().into()).await?;
        }
    }
    Ok(())
}

/// Decodes a stored list.
pub(in crate::store::txn) fn elements(value: &Bytes) -> Vec<u64> {
    value.as_chunks().0.iter().copied().map(u64::from_be_bytes).collect()
}

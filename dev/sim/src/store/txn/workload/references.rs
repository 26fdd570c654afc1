//! The references workload. Like a foreign key check, a transaction takes shared locks on some
//! accounts, and then writes a row that depends on their balances.
//!
//! The accounts must not change until the transaction commits, although other transactions share
//! the same locks and the bank workload competes for them. `isolation.rs` checks this property.

use std::{cell::RefCell, rc::Rc};

use client::{Result, txn::Locking};

use super::{Keys, begin_with, commit_or_rollback, number, random_keys, value};
use crate::{
    counts::count,
    rng::pick,
    store::txn::{
        client::Client,
        session::{Recorder, Session},
    },
};

/// Only this many accounts are referenced, so that transactions often share a lock.
const REFERENCED_ACCOUNTS: usize = 2;

/// Stores the sum of one or two balances in a random row.
pub(super) async fn write_row(
    client: &Rc<Client>,
    keys: &Keys,
    recorder: &Rc<RefCell<Recorder>>,
) -> Result<()> {
    let mut txn = begin_with(client, recorder, Locking::Pessimistic).await;
    let written = sum_balances(client, &mut txn, keys).await;
    commit_or_rollback(txn, written).await
}

async fn sum_balances(client: &Rc<Client>, txn: &mut Session, keys: &Keys) -> Result<()> {
    let row = pick(&mut client.rng(), &keys.rows).clone();
    // The first locked key becomes the primary, which may therefore be shared or exclusive.
    if client.rng().chance(0.8) {
        txn.get_for_update(&row).await?;
    }
    let mut sum = 0;
    for account in random_keys(client, &keys.accounts[..REFERENCED_ACCOUNTS], 2) {
        sum += txn.get_for_share(&account).await?.as_ref().map_or(0, number);
        count("txn_shared_locks");
        if client.rng().chance(0.5) {
            client.think().await;
        }
    }
    txn.put(&row, value(sum, txn.start_ts())).await
}

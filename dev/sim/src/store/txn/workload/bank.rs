//! The bank workload. It transfers money between accounts and occasionally reads all balances.

use std::{cell::RefCell, rc::Rc};

use client::{
    Result,
    txn::{CommitMode, Locking},
};
use types::{Bytes, TimeStamp};

use super::{Keys, begin, commit_or_rollback, number, random_keys, value};
use crate::{
    checker::{Verdict, Violation},
    counts::count,
    rng::index,
    store::txn::{
        client::Client,
        history::History,
        session::{Recorder, Session},
    },
};

/// The initial balance of each account.
const BALANCE: u64 = 100;

fn balance(value: Option<&Bytes>) -> u64 {
    value.map_or(BALANCE, number)
}

/// Reads all accounts, either in one batch or one at a time.
pub(super) async fn read_all(
    client: &Rc<Client>,
    keys: &Keys,
    recorder: &Rc<RefCell<Recorder>>,
) -> Result<()> {
    let mut txn = begin(client, recorder).await;
    if client.rng().chance(0.5) {
        txn.get_all(&keys.accounts).await?;
        return Ok(());
    }
    for key in &keys.accounts {
        txn.get(key).await?;
        client.think().await;
    }
    Ok(())
}

/// Transfers money from one account to up to two others.
pub(super) async fn transfer(
    client: &Rc<Client>,
    keys: &Keys,
    recorder: &Rc<RefCell<Recorder>>,
) -> Result<()> {
    let accounts = random_keys(client, &keys.accounts, 3);
    let mut txn = begin(client, recorder).await;
    let moved = move_money(client, &mut txn, &accounts).await;
    commit_or_rollback(txn, moved).await
}

/// Transfers money in a pipelined transaction. The transaction first flushes wrong balances, which
/// no other transaction may ever see.
pub(super) async fn pipelined_transfer(
    client: &Rc<Client>,
    keys: &Keys,
    recorder: &Rc<RefCell<Recorder>>,
) -> Result<()> {
    let accounts = random_keys(client, &keys.accounts, 4);
    let mut txn = Session::begin(client, recorder, Locking::Optimistic, CommitMode::TwoPhase).await;
    let balances = new_balances(client, &mut txn, &accounts).await?;
    if !matches!(flush_drafts(client, &mut txn, &accounts).await, Ok(true)) {
        txn.rollback();
        return Ok(());
    }
    put_balances(&mut txn, &accounts, balances).await?;
    txn.commit().await?;
    count("txn_pipelined_commits");
    Ok(())
}

/// Flushes up to three generations of wrong balances. Returns true to commit the transaction.
async fn flush_drafts(client: &Rc<Client>, txn: &mut Session, accounts: &[Bytes]) -> Result<bool> {
    let drafts = 1 + index(&mut client.rng(), 3);
    for draft in 0..drafts {
        for key in accounts {
            let mut wrong = value(1_000_000 + draft as u64, txn.start_ts()).to_vec();
            if client.rng().chance(0.3) {
                wrong.resize(txn::SHORT_VALUE_MAX + 1, 0);
            }
            txn.put(key, wrong.into()).await?;
        }
        if !txn.flush().await {
            return Ok(false);
        }
    }

    if client.rng().chance(0.5) {
        let repeated = index(&mut client.rng(), drafts);
        txn.send_flush(repeated).await;
    }

    txn.read_flushed().await?;
    Ok(client.rng().chance(0.9))
}

async fn move_money(client: &Rc<Client>, txn: &mut Session, accounts: &[Bytes]) -> Result<()> {
    let balances = new_balances(client, txn, accounts).await?;
    put_balances(txn, accounts, balances).await
}

/// Reads the accounts, and returns their balances after a random transfer from the first one.
async fn new_balances(
    client: &Rc<Client>,
    txn: &mut Session,
    accounts: &[Bytes],
) -> Result<Vec<u64>> {
    let mut balances = Vec::new();
    for key in accounts {
        balances.push(balance(txn.get_for_update(key).await?.as_ref()));
        if client.rng().chance(0.3) {
            client.think().await;
        }
    }
    for at in 1..balances.len() {
        let moved = client.rng().range(0..=balances[0]);
        balances[0] -= moved;
        balances[at] += moved;
    }
    Ok(balances)
}

async fn put_balances(txn: &mut Session, accounts: &[Bytes], balances: Vec<u64>) -> Result<()> {
    for (key, balance) in accounts.iter().zip(balances) {
        txn.put(key, value(balance, txn.start_ts())).await?;
    }
    Ok(())
}

/// Checks that the final balances add up to the initial total.
pub(in crate::store::txn) fn check(history: &History, keys: &Keys) -> Verdict {
    let last = |key: &Bytes| balance(history.value_at(key, TimeStamp::MAX));
    let total: u64 = keys.accounts.iter().map(last).sum();
    let expected = BALANCE * keys.accounts.len() as u64;
    if total != expected {
        let details = format!("total balance is {total}, expected {expected}");
        return Err(Violation::new("total balance is constant", details));
    }
    Ok(())
}

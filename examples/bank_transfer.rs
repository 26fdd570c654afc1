//! Moves money between accounts from several threads, while an auditor checks that the total never
//! changes.
//!
//! Run it with `cargo run -p tinykv --example bank_transfer`. It also needs the tempfile crate.

use std::{error::Error, thread};

use tinykv::{Bytes, Db};

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

const ACCOUNTS: u64 = 10;
const OPENING_BALANCE: u64 = 100;
const TELLERS: u64 = 4;
const TRANSFERS_PER_TELLER: u64 = 100;

fn main() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let db = Db::open(dir.path())?;

    let mut batch = db.batch();
    for account in 0..ACCOUNTS {
        batch.put(key(account), OPENING_BALANCE.to_string())?;
    }
    batch.commit()?;

    let completed = thread::scope(|scope| -> Result<u64> {
        let db = &db;
        let tellers: Vec<_> = (0..TELLERS).map(|id| scope.spawn(move || teller(db, id))).collect();
        while !tellers.iter().all(|teller| teller.is_finished()) {
            assert_eq!(total(db)?, ACCOUNTS * OPENING_BALANCE);
        }
        tellers.into_iter().map(|teller| teller.join().expect("teller should not panic")).sum()
    })?;

    let declined = TELLERS * TRANSFERS_PER_TELLER - completed;
    println!("{completed} transfers completed, {declined} declined for lack of funds");
    println!("total: {}", total(&db)?);
    Ok(db.close()?)
}

/// Attempts a series of transfers, and returns how many of them completed.
fn teller(db: &Db, id: u64) -> Result<u64> {
    let mut completed = 0;
    for number in 0..TRANSFERS_PER_TELLER {
        let source = (id + number * 7) % ACCOUNTS;
        let target = (source + 1 + number % (ACCOUNTS - 1)) % ACCOUNTS;
        completed += u64::from(transfer(db, source, target, 1 + number * 13 % 60)?);
    }
    Ok(completed)
}

/// Moves `amount` between two different accounts. Returns false if the source lacks the funds.
fn transfer(db: &Db, source: u64, target: u64, amount: u64) -> Result<bool> {
    // The closure runs again if another teller changes either account first.
    db.try_transaction(|txn| {
        let Some(remaining) = balance(txn.get(key(source))?)?.checked_sub(amount) else {
            return Ok(false);
        };
        let received = balance(txn.get(key(target))?)? + amount;
        txn.put(key(source), remaining.to_string())?;
        txn.put(key(target), received.to_string())?;
        Ok(true)
    })
}

/// Adds up all balances. An iterator reads from one snapshot, so it never sees half a transfer.
fn total(db: &Db) -> Result<u64> {
    db.prefix("account/")?.map(|pair| balance(Some(pair?.1))).sum()
}

fn key(account: u64) -> String {
    format!("account/{account:04}")
}

fn balance(value: Option<Bytes>) -> Result<u64> {
    Ok(str::from_utf8(&value.ok_or("no such account")?)?.parse()?)
}

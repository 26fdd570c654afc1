//! A bank workload. Transfers move money between accounts, so every snapshot has the same total.

use client::{Pair, TxnClient, txn::Locking};
use types::Bytes;

use crate::BoxFuture;

/// The number of accounts.
pub const ACCOUNTS: usize = 40;

/// The sum of all balances.
pub const TOTAL: i64 = INITIAL_BALANCE * ACCOUNTS as i64;

const INITIAL_BALANCE: i64 = 100;

/// One transaction that moves money between two different accounts.
#[derive(Clone, Copy, Debug)]
pub struct Transfer {
    /// The account that pays.
    pub source: usize,
    /// The account that receives.
    pub target: usize,
    /// The amount to move.
    pub money: i64,
    /// The kind of transaction.
    pub locking: Locking,
    /// The transaction rolls back if it would leave a balance below this.
    pub balance_min: i64,
}

impl Transfer {
    /// Returns an optimistic transfer of one unit to the opposite half of the key range, which is
    /// usually in another region. It may overdraw `source`, so it can be repeated forever.
    pub fn to_opposite(source: usize) -> Transfer {
        let target = (source + ACCOUNTS / 2) % ACCOUNTS;
        Transfer { source, target, money: 1, locking: Locking::Optimistic, balance_min: i64::MIN }
    }

    /// Runs the transaction once, and returns the client's error if it fails.
    pub fn run(self, txns: &TxnClient) -> BoxFuture<'_, client::Result<()>> {
        Box::pin(async move {
            let mut txn = match self.locking {
                Locking::Optimistic => txns.begin_optimistic().await?,
                Locking::Pessimistic => txns.begin_pessimistic().await?,
            };

            // Lock the accounts in a fixed order to avoid deadlocks.
            let mut balances = Vec::new();
            for number in [self.source.min(self.target), self.source.max(self.target)] {
                let value = match self.locking {
                    Locking::Optimistic => txn.get(account(number)).await,
                    Locking::Pessimistic => txn.get_for_update(account(number)).await,
                };
                let balance = match value {
                    Ok(value) => amount(&value.expect("account should exist")),
                    Err(error) => {
                        txn.rollback();
                        return Err(error);
                    }
                };
                let change = if number == self.source { -self.money } else { self.money };
                balances.push((number, balance + change));
            }

            if balances.iter().any(|(_, balance)| *balance < self.balance_min) {
                txn.rollback();
                return Ok(());
            }
            for (number, balance) in balances {
                txn.put(account(number), balance.to_string()).await?;
            }
            txn.commit().await.map(drop)
        })
    }
}

/// Creates all accounts in one transaction.
pub fn create_accounts(txns: &TxnClient) -> BoxFuture<'_, ()> {
    Box::pin(async move {
        let mut txn = txns.begin().await.unwrap();
        for number in 0..ACCOUNTS {
            txn.put(account(number), INITIAL_BALANCE.to_string()).await.unwrap();
        }
        txn.commit().await.unwrap();
    })
}

/// Returns the key of an account.
pub fn account(number: usize) -> Bytes {
    format!("account-{number:03}").into()
}

/// Returns the sum of the balances in `accounts`.
pub fn total(accounts: &[Pair]) -> i64 {
    accounts.iter().map(|pair| amount(&pair.value)).sum()
}

fn amount(value: &[u8]) -> i64 {
    str::from_utf8(value).unwrap().parse().unwrap()
}

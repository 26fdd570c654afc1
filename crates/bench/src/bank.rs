//! Rows that store a balance, and the audit that checks them after a run. Used by `tpcb`.
//!
//! The bank follows TPC-B. A transfer adds an amount to an account, a teller and the teller's
//! branch, and records the amount in the history table. The four tables therefore always have the
//! same total unless a write was lost. [`Audit`] checks that the totals match.
//!
//! A row's value is `crc32c(key, payload)` as 4 little-endian bytes, followed by the payload. The
//! payload is an 8-byte balance, zero-padded to the configured row size.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes};
use serde::Serialize;

use crate::checksum::checksum;
use crate::error::OpError;

/// The number of tellers per branch.
pub(crate) const TELLERS: u64 = 10;

/// The minimum row size: a checksum and a balance.
const ROW_BYTES: usize = 12;

/// The maximum absolute amount of a transfer.
const AMOUNT_MAX: i64 = 99_999;

/// A bank transfer. The teller always belongs to the branch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Transfer {
    pub(crate) account: u64,
    pub(crate) teller: u64,
    pub(crate) branch: u64,
    pub(crate) amount: i64,
}

impl Transfer {
    /// Generates a random transfer for a bank with the given numbers of accounts and branches.
    pub(crate) fn random(accounts: u64, branches: u64, rng: &mut fastrand::Rng) -> Transfer {
        let teller = rng.u64(..branches * TELLERS);
        Transfer {
            account: rng.u64(..accounts),
            teller,
            branch: teller / TELLERS,
            amount: rng.i64(-AMOUNT_MAX..=AMOUNT_MAX),
        }
    }
}

/// The prefix of all banks' keys.
pub(crate) const KEY_PREFIX: &str = "tinykv-bank:";

/// The bank's tables, in key order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Table {
    Accounts,
    Branches,
    History,
    Tellers,
}

impl Table {
    pub(crate) const ALL: [Table; 4] =
        [Table::Accounts, Table::Branches, Table::History, Table::Tellers];

    /// Returns the table name used in reports and keys.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Table::Accounts => "accounts",
            Table::Branches => "branches",
            Table::History => "history",
            Table::Tellers => "tellers",
        }
    }
}

/// The dimensions of a bank. Every key includes the account and branch counts, so banks of
/// different sizes share no rows.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bank {
    pub(crate) accounts: u64,
    pub(crate) branches: u64,
    /// The row size in bytes. History rows are not padded to this size.
    pub(crate) row_bytes: usize,
}

impl Bank {
    /// Returns the key prefix of `table`.
    pub(crate) fn prefix(&self, table: Table) -> String {
        format!("{KEY_PREFIX}{}:{}:{}:", self.accounts, self.branches, table.name())
    }

    /// Returns the key of row `index` in `table`.
    pub(crate) fn key(&self, table: Table, index: u64) -> Bytes {
        format!("{}{index:010}", self.prefix(table)).into()
    }

    /// Returns the marker key that is written once all initial rows are loaded.
    pub(crate) fn loaded_marker_key(&self) -> Bytes {
        format!("{KEY_PREFIX}{}:{}:opened", self.accounts, self.branches).into()
    }

    /// Returns the number of initial rows.
    pub(crate) fn row_count(&self) -> u64 {
        self.accounts + self.branches * (1 + TELLERS)
    }

    /// Returns all initial rows in key order, each with a zero balance.
    pub(crate) fn rows(self) -> impl Iterator<Item = (Bytes, Bytes)> {
        let tables = [
            (Table::Accounts, self.accounts),
            (Table::Branches, self.branches),
            (Table::Tellers, self.branches * TELLERS),
        ];
        tables.into_iter().flat_map(move |(table, count)| {
            (0..count).map(move |index| {
                let key = self.key(table, index);
                let row = row(&key, 0, self.row_bytes);
                (key, row)
            })
        })
    }
}

/// Encodes a row that holds `balance`, padded to at least `bytes` bytes. The padding is
/// incompressible, so that the row also has this size on disk.
pub(crate) fn row(key: &[u8], balance: i64, bytes: usize) -> Bytes {
    let mut row = Vec::with_capacity(bytes.max(ROW_BYTES));
    row.put_u32_le(0);
    row.put_i64_le(balance);
    row.resize(bytes.max(ROW_BYTES), 0);
    if bytes > ROW_BYTES {
        let seed = checksum(key, &balance.to_le_bytes());
        fastrand::Rng::with_seed(seed.into()).fill(&mut row[ROW_BYTES..]);
    }
    let checksum = checksum(key, &row[4..]);
    row[..4].copy_from_slice(&checksum.to_le_bytes());
    row.into()
}

/// Verifies a row's checksum and returns its balance.
pub(crate) fn balance_of(key: &[u8], row: &[u8]) -> Result<i64, OpError> {
    let parts = row.split_first_chunk::<4>().and_then(|(stored, payload)| {
        let (sum, _) = payload.split_first_chunk::<8>()?;
        (u32::from_le_bytes(*stored) == checksum(key, payload)).then_some(i64::from_le_bytes(*sum))
    });
    parts.ok_or(OpError::Mismatch)
}

/// The result of comparing the data after a run with the acknowledged transactions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Audit {
    /// The total balance of each table.
    pub(crate) sums: BTreeMap<&'static str, i64>,
    /// The number of this run's transactions found in the data.
    pub(crate) found: u64,
    /// The number of transactions acknowledged as committed.
    pub(crate) acknowledged: u64,
    /// The number of transactions with an unknown outcome. Each may or may not have committed.
    pub(crate) unknown: u64,
}

impl Audit {
    /// Returns true if all tables have the same total, and `found` is between `acknowledged` and
    /// `acknowledged + unknown`.
    pub(crate) fn is_consistent(&self) -> bool {
        let mut sums = self.sums.values();
        let first = sums.next();
        sums.all(|sum| Some(sum) == first)
            && self.acknowledged <= self.found
            && self.found <= self.acknowledged + self.unknown
    }
}

impl std::fmt::Display for Audit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let sums: Vec<String> =
            self.sums.iter().map(|(name, sum)| format!("{name} {sum}")).collect();
        write!(f, "{} transactions found, {} acknowledged", self.found, self.acknowledged)?;
        if self.unknown > 0 {
            write!(f, ", {} with unknown outcome", self.unknown)?;
        }
        write!(f, "; {}", sums.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const BANK: Bank = Bank { accounts: 50, branches: 3, row_bytes: 100 };

    #[test]
    fn initial_rows_are_complete_and_sorted() {
        let rows: Vec<(Bytes, Bytes)> = BANK.rows().collect();
        assert_eq!(rows.len() as u64, BANK.row_count());
        assert!(rows.is_sorted());
        assert!(rows.iter().all(|(key, row)| row.len() == 100 && balance_of(key, row) == Ok(0)));
        let other = Bank { accounts: 51, ..BANK };
        assert_ne!(BANK.loaded_marker_key(), other.loaded_marker_key());
    }

    #[test]
    fn transfers_reference_existing_rows() {
        let rows: BTreeSet<Bytes> = BANK.rows().map(|(key, _)| key).collect();
        let mut rng = fastrand::Rng::with_seed(1);
        for _ in 0..1_000 {
            let Transfer { account, teller, branch, amount } = Transfer::random(50, 3, &mut rng);
            for (table, index) in
                [(Table::Accounts, account), (Table::Tellers, teller), (Table::Branches, branch)]
            {
                assert!(rows.contains(&BANK.key(table, index)), "{table:?} {index}");
            }
            assert_eq!(teller / TELLERS, branch);
            assert!(amount.abs() <= AMOUNT_MAX);
        }
    }

    #[test]
    fn row_checksum_covers_key_and_payload() {
        let row = row(b"a", -5, 0);
        assert_eq!((row.len(), balance_of(b"a", &row)), (ROW_BYTES, Ok(-5)));
        assert_eq!(balance_of(b"b", &row), Err(OpError::Mismatch));
        assert_eq!(balance_of(b"a", &row[..11]), Err(OpError::Mismatch));
        assert_eq!(balance_of(b"a", b""), Err(OpError::Mismatch));
    }

    #[test]
    fn audit_detects_partial_lost_and_extra_transactions() {
        let audit = |accounts, history, found| Audit {
            sums: BTreeMap::from([("accounts", accounts), ("history", history)]),
            found,
            acknowledged: 10,
            unknown: 2,
        };

        assert!(audit(7, 7, 10).is_consistent() && audit(7, 7, 12).is_consistent());
        assert!(
            !audit(7, 8, 10).is_consistent(),
            "audit should detect a partially applied transaction"
        );
        assert!(
            !audit(7, 7, 9).is_consistent(),
            "audit should detect a lost acknowledged transaction"
        );
        assert!(
            !audit(7, 7, 13).is_consistent(),
            "audit should detect an unexpected extra transaction"
        );

        assert_eq!(
            audit(7, 8, 12).to_string(),
            "12 transactions found, 10 acknowledged, 2 with unknown outcome; accounts 7, history 8"
        );
    }
}

//! Rows that hold sums, and what has to be true of them: the bank of `tpcb`, and the number of `contention`.
//!
//! The bank is that of TPC-B. A transfer adds an amount to an account, a teller and his branch, and writes it down in the
//! history. So the sums of the four tables are the same at every moment, unless money was lost: [`Audit`] says whether.
//!
//! A row's value is `crc32c(key, payload)` in four little-endian bytes, then the payload: the sum in eight, and as many
//! zeros as it takes to make the row as long as others.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes};
use serde::Serialize;

use super::checksum::checksum;
use crate::error::OpError;

/// Tellers of a branch.
pub(crate) const TELLERS: u64 = 10;

/// Bytes of checksum and sum: the shortest row.
const ROW_BYTES: usize = 12;

/// Largest amount of a transfer, in either direction.
const AMOUNT_MAX: i64 = 99_999;

/// One transfer. Its teller works at the branch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Transfer {
    pub(crate) account: u64,
    pub(crate) teller: u64,
    pub(crate) branch: u64,
    pub(crate) amount: i64,
}

impl Transfer {
    /// A transfer in a bank of so many accounts and branches.
    pub(crate) fn draw(accounts: u64, branches: u64, rng: &mut fastrand::Rng) -> Transfer {
        let teller = rng.u64(..branches * TELLERS);
        Transfer {
            account: rng.u64(..accounts),
            teller,
            branch: teller / TELLERS,
            amount: rng.i64(-AMOUNT_MAX..=AMOUNT_MAX),
        }
    }
}

/// The tables of a bank. In their order of keys.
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

    /// Its name in reports and keys.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Table::Accounts => "accounts",
            Table::Branches => "branches",
            Table::History => "history",
            Table::Tellers => "tellers",
        }
    }
}

/// A bank: banks of different sizes share nothing.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bank {
    pub(crate) accounts: u64,
    pub(crate) branches: u64,
    /// Bytes of a row, but of those of the history.
    pub(crate) row_bytes: usize,
}

impl Bank {
    /// Where the keys of a table begin.
    pub(crate) fn prefix(&self, table: Table) -> String {
        format!("tinykv-bank:{}:{}:{}:", self.accounts, self.branches, table.name())
    }

    /// Row number `index` of a table.
    pub(crate) fn key(&self, table: Table, index: u64) -> Bytes {
        format!("{}{index:010}", self.prefix(table)).into()
    }

    /// What says that all rows have been written once.
    pub(crate) fn opened(&self) -> Bytes {
        format!("tinykv-bank:{}:{}:opened", self.accounts, self.branches).into()
    }

    /// How many rows there are from the beginning.
    pub(crate) fn row_count(&self) -> u64 {
        self.accounts + self.branches * (1 + TELLERS)
    }

    /// All of them, empty, in the order of their keys.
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

/// The value of a row that holds `sum`, of `bytes` if that is not too short.
pub(crate) fn row(key: &[u8], sum: i64, bytes: usize) -> Bytes {
    let mut row = Vec::with_capacity(bytes.max(ROW_BYTES));
    row.put_u32_le(0);
    row.put_i64_le(sum);
    row.resize(bytes.max(ROW_BYTES), 0);
    let checksum = checksum(key, &row[4..]);
    row[..4].copy_from_slice(&checksum.to_le_bytes());
    row.into()
}

/// What a row holds.
pub(crate) fn sum_of(key: &[u8], row: &[u8]) -> Result<i64, OpError> {
    let parts = row.split_first_chunk::<4>().and_then(|(stored, payload)| {
        let (sum, _) = payload.split_first_chunk::<8>()?;
        (u32::from_le_bytes(*stored) == checksum(key, payload)).then_some(i64::from_le_bytes(*sum))
    });
    parts.ok_or(OpError::Mismatch)
}

/// What is there after a run, beside what was acknowledged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Audit {
    /// The sum of each table.
    pub(crate) sums: BTreeMap<&'static str, i64>,
    /// Transactions of the run that are there.
    pub(crate) found: u64,
    /// Those that were acknowledged.
    pub(crate) acknowledged: u64,
    /// Those that nobody knows about: each may be there or not.
    pub(crate) unknown: u64,
}

impl Audit {
    /// Whether all that was acknowledged is there, nothing else, and nothing by half.
    pub(crate) fn agrees(&self) -> bool {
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
        write!(f, "{} transactions, {} acknowledged", self.found, self.acknowledged)?;
        if self.unknown > 0 {
            write!(f, ", {} without an answer", self.unknown)?;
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
    fn a_bank_opens_with_all_its_rows_in_order() {
        let rows: Vec<(Bytes, Bytes)> = BANK.rows().collect();
        assert_eq!(rows.len() as u64, BANK.row_count());
        assert!(rows.is_sorted());
        assert!(rows.iter().all(|(key, row)| row.len() == 100 && sum_of(key, row) == Ok(0)));
        let other = Bank { accounts: 51, ..BANK };
        assert_ne!(BANK.opened(), other.opened());
    }

    #[test]
    fn transfers_touch_rows_that_are_there() {
        let rows: BTreeSet<Bytes> = BANK.rows().map(|(key, _)| key).collect();
        let mut rng = fastrand::Rng::with_seed(1);
        for _ in 0..1_000 {
            let Transfer { account, teller, branch, amount } = Transfer::draw(50, 3, &mut rng);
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
    fn a_row_belongs_to_its_key() {
        let row = row(b"a", -5, 0);
        assert_eq!((row.len(), sum_of(b"a", &row)), (ROW_BYTES, Ok(-5)));
        assert_eq!(sum_of(b"b", &row), Err(OpError::Mismatch));
        assert_eq!(sum_of(b"a", &row[..11]), Err(OpError::Mismatch));
        assert_eq!(sum_of(b"a", b""), Err(OpError::Mismatch));
    }

    #[test]
    fn an_audit_finds_what_was_lost() {
        let audit = |accounts, history, found| Audit {
            sums: BTreeMap::from([("accounts", accounts), ("history", history)]),
            found,
            acknowledged: 10,
            unknown: 2,
        };
        assert!(audit(7, 7, 10).agrees() && audit(7, 7, 12).agrees());
        assert!(!audit(7, 8, 10).agrees(), "a transaction is there by half");
        assert!(!audit(7, 7, 9).agrees(), "an acknowledged one is not there");
        assert!(!audit(7, 7, 13).agrees(), "one came out of nowhere");
        assert_eq!(
            audit(7, 8, 12).to_string(),
            "12 transactions, 10 acknowledged, 2 without an answer; accounts 7, history 8"
        );
    }
}

//! Command-line options for transactions. They also apply to the YCSB workloads, which can use the
//! raw or the transactional API.

use clap::{Args, ValueEnum};
use client::txn::{CommitMode, Locking};

/// The API that a workload uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Api {
    /// The raw key-value API, without transactions.
    Raw,
    /// The transactional API, with one transaction per operation.
    Txn,
}

/// Options that control how transactions run.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Transactions")]
pub struct TxnArgs {
    /// Use pessimistic transactions, which lock keys before writing. By default, conflicts are
    /// detected at commit and the transaction is retried.
    #[arg(long)]
    pub(crate) pessimistic: bool,
    /// Use serializable transactions, whose commit repeats their reads.
    #[arg(long, conflicts_with = "pessimistic")]
    pub(crate) serializable: bool,
    /// Always use two-phase commit. By default, async commit or one-phase commit is used when the
    /// stores support it.
    #[arg(long)]
    pub(crate) two_phase: bool,
    /// Number of keys per transaction in txn-write and txn-mixed.
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub(crate) keys_per_txn: u32,
    /// Number of keys that each transaction of txn-mixed writes. It reads its other keys. This
    /// option replaces --read-percent.
    #[arg(long, value_name = "N")]
    pub(crate) writes_per_txn: Option<u32>,
    /// Split the dataset into this many regions, and pick each transaction's keys from different
    /// regions.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=1_000))]
    pub(crate) across_regions: Option<u64>,
    /// Number of bank branches in tpcb, each with 10 tellers. The number of accounts is set by
    /// --keys.
    #[arg(long, default_value_t = 100, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    pub(crate) branches: u64,
    /// API that the ycsb-* workloads use. Defaults to txn if the cluster accepts only transactional
    /// data, and to raw otherwise. Required for TiKV.
    #[arg(long, value_enum, value_name = "API")]
    pub(crate) over: Option<Api>,
}

impl TxnArgs {
    /// Returns the selected locking mode.
    pub(crate) fn locking(&self) -> Locking {
        if self.pessimistic { Locking::Pessimistic } else { Locking::Optimistic }
    }

    /// Returns the selected commit mode.
    pub(crate) fn mode(&self) -> CommitMode {
        if self.two_phase { CommitMode::TwoPhase } else { CommitMode::default() }
    }
}

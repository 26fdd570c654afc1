//! Options of the workloads that run transactions, and of YCSB's, which run over either API.

use clap::{Args, ValueEnum};
use client::txn::{CommitMode, Locking};

/// Which of the two APIs a workload uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Api {
    /// Single keys, without transactions.
    Raw,
    /// Every operation is a transaction.
    Txn,
}

/// How transactions run.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Transactions")]
pub(crate) struct TxnArgs {
    /// Lock keys before they are written. Without it a commit hears whether somebody was first, and it all begins anew.
    #[arg(long)]
    pub(crate) pessimistic: bool,
    /// Commit in two phases. Without it commits are asynchronous, or have one phase, where stores allow that.
    #[arg(long)]
    pub(crate) two_phase: bool,
    /// Keys of one transaction in txn-write and txn-mixed.
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub(crate) keys_per_txn: u32,
    /// Cut the keys into so many regions, and take the keys of a transaction from different ones.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=1_000))]
    pub(crate) across_regions: Option<u64>,
    /// Branches of the bank in tpcb, each with 10 tellers. Its accounts are --keys.
    #[arg(long, default_value_t = 100, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    pub(crate) branches: u64,
    /// What ycsb-* run over. Default: what the cluster holds; raw if that is nothing yet, or both.
    #[arg(long, value_enum, value_name = "API")]
    pub(crate) over: Option<Api>,
}

impl TxnArgs {
    /// When keys are locked.
    pub(crate) fn locking(&self) -> Locking {
        if self.pessimistic { Locking::Pessimistic } else { Locking::Optimistic }
    }

    /// The fewest phases of a commit.
    pub(crate) fn mode(&self) -> CommitMode {
        if self.two_phase { CommitMode::TwoPhase } else { CommitMode::default() }
    }
}

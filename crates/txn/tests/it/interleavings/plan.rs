//! Transaction plans and the scenarios that combine them.

/// The keys used by all scenarios. Requests and plans refer to them by index.
pub(crate) const KEYS: [&str; 3] = ["a", "b", "c"];

const A: usize = 0;
const B: usize = 1;
const C: usize = 2;

/// The commit protocol that a transaction requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    TwoPhase,
    Async,
    OnePhase,
}

use Mode::{Async, OnePhase, TwoPhase};

/// A transaction that first reads some keys and then writes some keys.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Plan {
    pub(crate) mode: Mode,
    pub(crate) reads: &'static [usize],
    /// The keys to write. The first is the primary.
    pub(crate) writes: &'static [usize],
    /// A bitmask of the keys in `writes` that are locked but not changed.
    pub(crate) lock_only: u8,
    /// Sets `max_commit_ts` to just after the start timestamp, so that any later read forces a
    /// fallback to 2PC.
    pub(crate) has_tight_max_commit_ts: bool,
    /// Whether the transaction takes a pessimistic lock on its primary before writing. Its other
    /// keys are not locked, so they are protected only if every transaction that writes them locks
    /// the same primary.
    pub(crate) is_pessimistic: bool,
}

impl Plan {
    const fn new(mode: Mode, reads: &'static [usize], writes: &'static [usize]) -> Plan {
        Plan {
            mode,
            reads,
            writes,
            lock_only: 0,
            has_tight_max_commit_ts: false,
            is_pessimistic: false,
        }
    }

    const fn lock_only(self, key: usize) -> Plan {
        Plan { lock_only: 1 << key, ..self }
    }

    const fn tight_max_commit_ts(self) -> Plan {
        Plan { has_tight_max_commit_ts: true, ..self }
    }

    const fn pessimistic(self) -> Plan {
        Plan { is_pessimistic: true, ..self }
    }

    /// Returns a bitmask of the keys in `writes`.
    pub(crate) fn mask(&self) -> u8 {
        self.writes.iter().map(|key| 1 << key).sum()
    }
}

/// Returns three transactions, each of which shares one key with each of the other two.
const fn ring(modes: [Mode; 3]) -> [Plan; 3] {
    [
        Plan::new(modes[0], &[], &[A, B]),
        Plan::new(modes[1], &[], &[B, C]),
        Plan::new(modes[2], &[], &[C, A]),
    ]
}

/// The named scenarios, each with three conflicting transactions.
pub(crate) const SCENARIOS: &[(&str, [Plan; 3])] = &[
    ("2PC", ring([TwoPhase; 3])),
    ("async commit", ring([Async; 3])),
    ("1PC", ring([OnePhase; 3])),
    ("mixed protocols", ring([TwoPhase, Async, OnePhase])),
    ("mixed protocols, reversed", ring([OnePhase, Async, TwoPhase])),
    (
        "fallback to 2PC",
        [
            Plan::new(Async, &[], &[A, B]).tight_max_commit_ts(),
            Plan::new(OnePhase, &[B], &[B, C]).tight_max_commit_ts(),
            Plan::new(TwoPhase, &[A, B], &[C]),
        ],
    ),
    (
        "readers",
        [
            Plan::new(Async, &[], &[A, B]),
            Plan::new(TwoPhase, &[], &[B, A]),
            Plan::new(Async, &[A, B], &[C]),
        ],
    ),
    (
        "write skew",
        [
            Plan::new(TwoPhase, &[A, B], &[A, B]).lock_only(B),
            Plan::new(Async, &[A, B], &[B, A]).lock_only(A),
            Plan::new(TwoPhase, &[A, B], &[C]),
        ],
    ),
    (
        "pessimistic transactions",
        [
            Plan::new(TwoPhase, &[], &[A, B]).pessimistic(),
            Plan::new(Async, &[], &[A, B]).pessimistic(),
            Plan::new(OnePhase, &[A, B], &[C]),
        ],
    ),
];

//! The transactional workloads. Each client repeatedly runs a transaction from a random workload.
//!
//! | file | workload | property |
//! |---|---|---|
//! | `bank.rs` | Transfers money between accounts, also in pipelined transactions. | The total balance is constant. |
//! | `booking.rs` | Books a room unless a scan finds it full. | Validation prevents phantoms. |
//! | `expiring.rs` | Writes logins, leases and counters with TTLs. | A deadline acts as a deletion, also for conflicts. |
//! | `lists.rs` | Reads and appends to lists. | Snapshot isolation or serializability ([`check::append`]). |
//! | `references.rs` | Reads accounts under shared locks. | The accounts stay unchanged until the commit. |
//! | `registers.rs` | Reads, writes and swaps single keys. | Linearizability ([`check::history`]). |
//! | `replica_reads.rs` | Reads accounts with stale reads or follower reads. | |
//! | `reports.rs` | Reads the keys of the other workloads in serializable transactions. | |
//! | `write_skew.rs` | Keeps at least one of two people on duty. | Locks and validation prevent write skew. |
//!
//! Every transaction is also checked against the committed history (`isolation.rs`).

pub(super) mod bank;
pub(super) mod booking;
mod expiring;
pub(super) mod lists;
mod references;
mod registers;
mod replica_reads;
mod reports;
pub(super) mod write_skew;

use std::{cell::RefCell, rc::Rc};

use client::{
    Direction, Result,
    txn::{Command, CommitMode, Locking, read},
};
use runtime::Rng;
use types::{Bytes, KeyRange, TimeStamp};

use super::{
    JobMix,
    client::Client,
    session::{Recorder, Session},
};
use crate::{
    rng::{index, pick, shuffle},
    store::options::Options,
};

/// The user keys of all workloads.
#[derive(Debug)]
pub(super) struct Keys {
    pub(super) accounts: Vec<Bytes>,
    pub(super) lists: Vec<Bytes>,
    pub(super) registers: Vec<Bytes>,
    pub(super) pairs: Vec<write_skew::Pair>,
    /// The rows that the references workload writes.
    rows: Vec<Bytes>,
    /// The keys that are only written by ingest.
    pub(super) index: Vec<Bytes>,
    /// The rooms of the booking workload, in a run with serializable transactions.
    rooms: Vec<booking::Room>,
    /// The keys that the reports workload writes, in a run with serializable transactions.
    reports: Vec<Bytes>,
    /// The keys with TTLs, in a run with expiry.
    expiring: expiring::ExpiringKeys,
}

impl Keys {
    /// Picks keys that are interleaved with the non-transactional keys, so that region splits
    /// affect both kinds of keys.
    pub(super) fn sample(rng: &mut Rng, options: &Options) -> Keys {
        let mut pick_keys = |count: usize, kind: char| -> Vec<Bytes> {
            let mut names: Vec<usize> = (0..options.keys).collect();
            shuffle(rng, &mut names);
            names.truncate(count);
            names.into_iter().map(|name| format!("k{name:04}{kind}").into()).collect()
        };

        let accounts = pick_keys(options.accounts, 'a');
        let lists = pick_keys(4, 'l');
        let registers = pick_keys(2, 'r');
        let people = pick_keys(6, 'p');
        let rows = pick_keys(6, 'w');
        let pairs = people.as_chunks::<2>().0.iter().zip(write_skew::ReadLocking::ALL);
        let pairs = pairs.map(|(people, read_locking)| write_skew::Pair {
            people: [people[0].clone(), people[1].clone()],
            read_locking,
        });
        let index = pick_keys(4, 'i');
        let pairs = pairs.collect();
        let mut keys = Keys {
            accounts,
            lists,
            registers,
            pairs,
            rows,
            index,
            rooms: Vec::new(),
            reports: Vec::new(),
            expiring: expiring::ExpiringKeys::default(),
        };

        if options.has_serializable_txns {
            let people = pick_keys(2, 'v');
            keys.pairs.push(write_skew::Pair {
                people: [people[0].clone(), people[1].clone()],
                read_locking: write_skew::ReadLocking::Validated,
            });
            let rooms = pick_keys(2, 'b').into_iter().zip([true, false]);
            keys.rooms = rooms
                .map(|(prefix, is_serializable)| booking::Room { prefix, is_serializable })
                .collect();
            keys.reports = pick_keys(3, 'o');
        }
        if options.has_expiry {
            keys.expiring.prefixes = pick_keys(2, 'e');
            keys.expiring.counters = pick_keys(2, 'c');
        }
        keys
    }

    /// Returns whether the run has the workloads with TTLs.
    pub(super) fn has_expiry(&self) -> bool {
        !self.expiring.prefixes.is_empty()
    }

    /// Returns whether the run has the serializable workloads.
    pub(super) fn has_serializable_txns(&self) -> bool {
        !self.rooms.is_empty()
    }

    /// Returns the key that long transactions write.
    pub(super) fn long_txn(&self) -> Bytes {
        [&self.index[0][..], b"-long"].concat().into()
    }

    /// Returns the keys that only `jobs` write.
    pub(super) fn of_jobs(&self, jobs: JobMix) -> Vec<Bytes> {
        match jobs {
            JobMix::IngestAndBackup => [&self.index[..], &[self.long_txn()]].concat(),
            JobMix::None | JobMix::Flashback => Vec::new(),
        }
    }

    /// Divides the key space into a few adjacent ranges.
    pub(super) fn ranges(&self) -> Vec<KeyRange> {
        let mut bounds = [&["k".into(), "l".into()], &self.rows[..], &self.registers[..]].concat();
        bounds.sort_unstable();
        bounds.windows(2).map(|pair| KeyRange::new(pair[0].clone(), pair[1].clone())).collect()
    }

    /// Returns the keys of all workloads.
    pub(super) fn all(&self) -> Vec<Bytes> {
        let people = self.pairs.iter().flat_map(|pair| &pair.people);
        let others = self.lists.iter().chain(&self.registers).chain(&self.rows);
        let keys = self.accounts.iter().chain(others).chain(people).chain(&self.reports).cloned();
        let keys = keys.chain(self.expiring.logins()).chain(self.expiring.counters.iter().cloned());
        keys.chain(self.rooms.iter().flat_map(booking::Room::seats)).collect()
    }
}

/// Runs a client's workload loop forever.
pub(super) async fn run(
    client: Rc<Client>,
    keys: Rc<Keys>,
    recorder: Rc<RefCell<Recorder>>,
    jobs: JobMix,
) {
    loop {
        client.think().await;
        if keys.has_expiry() && client.chance(0.7) {
            let _ = expiring::random_txn(&client, &keys, &recorder).await;
            continue;
        }

        let kinds = if keys.has_serializable_txns() { 28 } else { 14 };
        let kind = client.rng().range(0..kinds);
        // Errors can be ignored, because the checker uses the recorded outcomes.
        let _ = match kind {
            0 => bank::read_all(&client, &keys, &recorder).await,
            1..4 => bank::transfer(&client, &keys, &recorder).await,
            // The checkers of lists and registers do not expect a flashback to undo writes.
            4..=8 if jobs == JobMix::Flashback => bank::transfer(&client, &keys, &recorder).await,
            4..7 => lists::random_txn(&client, &keys, &recorder).await,
            7 | 8 => registers::random_op(&client, &keys, &recorder).await,
            9 => {
                replica_reads::read_accounts(&client, &keys, &recorder).await;
                Ok(())
            }
            10 => bank::pipelined_transfer(&client, &keys, &recorder).await,
            11 | 12 => references::write_row(&client, &keys, &recorder).await,
            13..18 => write_skew::toggle_duty(&client, &keys, &recorder).await,
            18..23 => booking::book_or_cancel(&client, &keys, &recorder).await,
            _ => reports::write_report(&client, &keys, &recorder).await,
        };
    }
}

/// Writes a rollback record to `key`, retrying until it succeeds. This checks that the key's region
/// accepts writes, without a read that an ingest at an old timestamp could contradict.
pub(super) async fn roll_back_until_success(client: &Rc<Client>, key: &Bytes) {
    loop {
        let start_ts = client.timestamp_with_retry().await;
        let rollback = Command::Rollback { keys: vec![key.clone()], start_ts };
        let response = client.run_once(rollback, super::Extension::None).await;
        if response.is_ok_and(|response| response.errors.is_empty()) {
            return;
        }
        client.sleep(20_000).await;
    }
}

/// Locks, reads and releases `key`, retrying until the transaction succeeds. This checks that no
/// abandoned lock blocks the key forever.
pub(super) async fn lock_until_success(
    client: &Rc<Client>,
    key: &Bytes,
    recorder: &Rc<RefCell<Recorder>>,
) {
    loop {
        let mut txn =
            Session::begin(client, recorder, Locking::Pessimistic, CommitMode::TwoPhase).await;
        match txn.get_for_update(key).await {
            Ok(_) => {
                if txn.commit().await.is_ok() {
                    return;
                }
            }
            Err(_) => txn.rollback(),
        }
        client.sleep(20_000).await;
    }
}

/// Begins a transaction with a random locking mode and commit mode.
async fn begin(client: &Rc<Client>, recorder: &Rc<RefCell<Recorder>>) -> Session {
    let locking =
        *pick(&mut client.rng(), &[Locking::Optimistic, Locking::Optimistic, Locking::Pessimistic]);
    begin_with(client, recorder, locking).await
}

async fn begin_with(
    client: &Rc<Client>,
    recorder: &Rc<RefCell<Recorder>>,
    locking: Locking,
) -> Session {
    Session::begin(client, recorder, locking, random_commit_mode(client)).await
}

async fn begin_serializable(client: &Rc<Client>, recorder: &Rc<RefCell<Recorder>>) -> Session {
    Session::begin_serializable(client, recorder, random_commit_mode(client)).await
}

fn random_commit_mode(client: &Client) -> CommitMode {
    *pick(&mut client.rng(), &[CommitMode::TwoPhase, CommitMode::Async, CommitMode::OnePhase])
}

/// Commits two transactions concurrently, each like [`commit_or_rollback`].
async fn commit_both(
    client: &Rc<Client>,
    (first, first_result): (Session, Result<()>),
    (second, second_result): (Session, Result<()>),
) -> Result<()> {
    client.spawn(async move {
        // The checker uses the recorded outcome.
        let _ = commit_or_rollback(second, second_result).await;
    });
    commit_or_rollback(first, first_result).await
}

/// Commits the transaction if `result` is `Ok`, and rolls it back on an error.
async fn commit_or_rollback(txn: Session, result: Result<()>) -> Result<()> {
    match result {
        Ok(()) => txn.commit().await.map(|_| ()),
        Err(error) => {
            txn.rollback();
            Err(error)
        }
    }
}

/// Returns a scan of the keys of all workloads.
pub(super) fn scan_all(ts: TimeStamp) -> Command {
    scan(KeyRange::new("k", "l"), ts)
}

/// Returns a scan of the keys in `range`.
pub(super) fn scan(range: KeyRange, ts: TimeStamp) -> Command {
    Command::Scan {
        range,
        limit: usize::MAX,
        keys_only: true,
        direction: Direction::Forward,
        at: read::at(ts),
    }
}

/// Picks between 1 and `max` random keys, in random order.
pub(super) fn random_keys(client: &Client, keys: &[Bytes], max: usize) -> Vec<Bytes> {
    let mut keys = keys.to_vec();
    let rng = &mut client.rng();
    shuffle(rng, &mut keys);
    keys.truncate(1 + index(rng, max));
    keys
}

/// Encodes a number along with the writer's start timestamp, so that different transactions never
/// write the same value.
pub(super) fn value(number: u64, start_ts: TimeStamp) -> Bytes {
    let mut bytes = number.to_be_bytes().to_vec();
    bytes.extend(start_ts.0.to_be_bytes());
    bytes.into()
}

/// Decodes the number from a stored value.
pub(super) fn number(value: &Bytes) -> u64 {
    let (number, _) = value.split_first_chunk().expect("stored value should have at least 8 bytes");
    u64::from_be_bytes(*number)
}

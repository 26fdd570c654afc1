//! The workloads with TTLs and counters. `deadlines.rs` checks them.
//!
//! The TTLs are about as long as a transaction, so that deadlines often fall between a read and its
//! commit.

use std::{cell::RefCell, rc::Rc, time::Duration};

use client::{
    Direction, Result,
    txn::{Command, Expiry, Locking, read},
};
use types::{Bytes, KeyRange, TimeStamp};

use super::{Keys, begin, begin_serializable, begin_with, commit_or_rollback, random_keys, value};
use crate::{
    counts::count,
    rng::{log_uniform, pick},
    store::txn::{
        client::Client,
        deadlines::LatestRead,
        session::{Recorder, Session},
    },
};

/// The number of adjacent logins under one prefix. Scans skip runs of expired keys.
const LOGINS_PER_PREFIX: u8 = 3;

/// The keys of these workloads.
#[derive(Debug, Default)]
pub(in crate::store::txn) struct ExpiringKeys {
    pub(super) prefixes: Vec<Bytes>,
    pub(super) counters: Vec<Bytes>,
}

impl ExpiringKeys {
    pub(super) fn logins(&self) -> Vec<Bytes> {
        let logins_of = |prefix: &Bytes| {
            let prefix = prefix.clone();
            (0..LOGINS_PER_PREFIX)
                .map(move |number| [&prefix[..], &[b'0' + number]].concat().into())
        };
        self.prefixes.iter().flat_map(logins_of).collect()
    }
}

/// Runs one random transaction.
pub(super) async fn random_txn(
    client: &Rc<Client>,
    keys: &Keys,
    recorder: &Rc<RefCell<Recorder>>,
) -> Result<()> {
    let logins = keys.expiring.logins();
    let login = pick(&mut client.rng(), &logins).clone();
    let kind = client.rng().range(0..12);
    if kind == 0 {
        return read_latest(client, recorder, login).await;
    }

    let mut txn = if kind == 1 {
        begin_with(client, recorder, Locking::Optimistic).await
    } else if client.chance(0.3) {
        begin_serializable(client, recorder).await
    } else {
        begin(client, recorder).await
    };
    let result = match kind {
        1 => txn.insert(&login, value(0, txn.start_ts()), random_expiry(client)),
        2..5 => write_logins(client, &logins, &mut txn).await,
        5..8 => use_lease(client, keys, &login, &mut txn).await,
        8..10 => list_logins(client, keys, &mut txn).await,
        _ => add_to_counter(client, keys, &login, &mut txn).await,
    };
    commit_or_rollback(txn, result).await
}

fn random_ttl(client: &Client) -> Duration {
    Duration::from_millis(log_uniform(&mut client.rng(), 20.0, 8_000.0) as u64)
}

fn random_expiry(client: &Client) -> Expiry {
    if client.chance(0.1) { Expiry::Never } else { Expiry::After(random_ttl(client)) }
}

/// Writes or deletes a few logins without reading them. Most share a TTL.
async fn write_logins(client: &Client, logins: &[Bytes], txn: &mut Session) -> Result<()> {
    let shared = random_expiry(client);
    for key in random_keys(client, logins, 4) {
        if client.chance(0.1) {
            txn.write(&key, None).await?;
            continue;
        }

        // A long value is stored apart from its write record, and GC must remove both.
        let padding = if client.chance(0.2) { txn::SHORT_VALUE_MAX } else { 0 };
        let value = [value(0, txn.start_ts()).to_vec(), vec![0; padding]].concat();
        let expiry = if client.chance(0.8) { shared } else { random_expiry(client) };
        txn.put_expiring(&key, value.into(), expiry).await?;
    }
    Ok(())
}

/// Takes a free lease. If the lease is held, renews it or writes a row under its protection.
async fn use_lease(client: &Client, keys: &Keys, lease: &Bytes, txn: &mut Session) -> Result<()> {
    let held =
        if client.chance(0.3) { txn.get_for_update(lease).await? } else { txn.get(lease).await? };
    if client.chance(0.5) {
        client.think().await;
    }

    let new = value(0, txn.start_ts());
    match held {
        None => txn.put_expiring(lease, new, random_expiry(client)).await,
        Some(held) if client.chance(0.5) => {
            txn.put_expiring(lease, held, random_expiry(client)).await
        }
        Some(_) => {
            let row = pick(&mut client.rng(), &keys.rows).clone();
            txn.put(&row, new).await
        }
    }
}

/// Scans or counts logins, and sometimes writes a row afterwards.
async fn list_logins(client: &Client, keys: &Keys, txn: &mut Session) -> Result<()> {
    let range = KeyRange::prefix(pick(&mut client.rng(), &keys.expiring.prefixes));
    let direction = *pick(&mut client.rng(), &[Direction::Forward, Direction::Reverse]);
    let kind = client.rng().range(0..4);
    match kind {
        0 => txn.count(&range).await?,
        1 => drop(txn.scan(&KeyRange::new("k", "l"), 1000, direction, true).await?),
        _ => {
            let limit = *pick(&mut client.rng(), &[1, 2, 100]);
            txn.scan(&range, limit, direction, client.chance(0.3)).await?;
        }
    }

    if client.chance(0.5) {
        return Ok(());
    }
    let row = pick(&mut client.rng(), &keys.rows).clone();
    txn.put(&row, value(0, txn.start_ts())).await
}

/// Adds to a counter. The transaction may also read the counter first, and write a login.
async fn add_to_counter(
    client: &Client,
    keys: &Keys,
    login: &Bytes,
    txn: &mut Session,
) -> Result<()> {
    let counter = pick(&mut client.rng(), &keys.expiring.counters).clone();
    if client.chance(0.2) {
        txn.get(&counter).await?;
    }
    if client.chance(0.5) {
        txn.put_expiring(login, value(0, txn.start_ts()), random_expiry(client)).await?;
    }

    // A counter without a TTL would last until the end of the run.
    let ttl = (counter == keys.expiring.counters[0]).then(|| random_ttl(client));
    txn.add(&counter, 1, ttl).await
}

/// Reads a key at the maximum timestamp, as TiDB does for a point query.
async fn read_latest(client: &Rc<Client>, recorder: &RefCell<Recorder>, key: Bytes) -> Result<()> {
    let before = client.timestamp_with_retry().await;
    let get = Command::Get { key: key.clone(), at: read::at(TimeStamp::MAX) };
    let found = client.read(get).await?.pop().map(|pair| pair.deadline);
    let after = client.timestamp_with_retry().await;

    count("txn_latest_reads");
    recorder.borrow_mut().latest_reads.push(LatestRead { key, before, after, found });
    Ok(())
}

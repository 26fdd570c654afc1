//! A read-only workload over accounts and logins. It uses either stale reads or follower reads. Any
//! replica that has caught up far enough can serve a stale read. For a follower read, the replica
//! first gets a read index from the leader.

use std::{cell::RefCell, rc::Rc};

use types::{Bytes, TimeStamp};

use super::Keys;
use crate::{
    counts::count,
    rng::shuffle,
    store::txn::{
        client::{Client, ReplicaRead},
        session::{Record, Recorder},
    },
    world::network::exponential,
};

/// After this many failed reads, the client stops and records the reads that succeeded.
const FAILURES_MAX: u32 = 20;

/// The mean staleness of a stale read, in milliseconds. The value is small, because bugs are most
/// likely at timestamps close to the current time.
const STALENESS_MEAN_MS: u64 = 800;

/// Reads the accounts one at a time at a single timestamp.
pub(super) async fn read_accounts(
    client: &Rc<Client>,
    keys: &Keys,
    recorder: &Rc<RefCell<Recorder>>,
) {
    let is_stale = client.supports_stale_reads() && client.rng().chance(0.7);
    let last_acknowledged = recorder.borrow().last_acknowledged;
    let mut record = Record {
        start_ts: client.timestamp_with_retry().await,
        last_acknowledged,
        ..Record::default()
    };
    if is_stale {
        let staleness = exponential(&mut client.rng(), STALENESS_MEAN_MS);
        let start_ts =
            TimeStamp::compose(record.start_ts.physical_ms().saturating_sub(staleness), 0);
        record = Record { start_ts, ..Record::default() };
    }

    let mut remaining = [keys.accounts.clone(), keys.expiring.logins()].concat();
    shuffle(&mut client.rng(), &mut remaining);
    let mut failures = 0;
    while let Some(key) = remaining.last()
        && failures < FAILURES_MAX
    {
        match client.read_replica(key, record.start_ts, is_stale).await {
            ReplicaRead::Value(value) => {
                count(if is_stale { "txn_stale_reads" } else { "txn_replica_reads" });
                record.reads.extend(remaining.pop().map(|key: Bytes| (key, value)));
            }
            // Retry exactly at the replica's safe timestamp, to test that boundary case.
            ReplicaRead::NotReady(safe_ts) if record.reads.is_empty() => {
                record.start_ts = safe_ts;
                failures += 1;
            }
            ReplicaRead::NotReady(_) | ReplicaRead::Failed => failures += 1,
        }
        client.think().await;
    }

    recorder.borrow_mut().records.push(record);
}

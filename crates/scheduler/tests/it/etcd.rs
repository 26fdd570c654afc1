//! Tests of the etcd state machine: golden scripts, limits and recovery. The simulator (`sim etcd`)
//! covers replication.
//!
//! To regenerate the scripts' output, run
//! `UPDATE_GOLDENFILES=1 cargo test -p scheduler --test it etcd::`.

mod limits;
mod records;
mod scripts;

use std::time::Duration;

use scheduler::{
    LogPosition, Now, Record, Scheduler,
    etcd::{Delete, Keys, Op, Outcome, Put, Rejection, Txn},
};
use types::{ApiMode, Bytes, ClusterId, FeatureLevel};

const START: Now = Now { monotonic: Duration::from_secs(1), wall_ms: 1_000_000 };

/// Returns a bootstrapped scheduler.
fn scheduler() -> Scheduler {
    let records = [
        Record::Created { cluster_id: ClusterId(1), api_mode: ApiMode::V1 },
        Record::Bootstrapped,
        Record::LevelRaised(FeatureLevel::NEWEST),
    ];
    Scheduler::recover(records, LogPosition(3)).unwrap()
}

fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Op {
    Op::Put(Put { key: key.into(), value: Some(value.into()), lease: Some(0), prev_kv: false })
}

fn delete(keys: Keys) -> Op {
    Op::Delete(Delete { keys, prev_kv: false })
}

fn run(scheduler: &mut Scheduler, ops: impl Into<Vec<Op>>) -> Result<Outcome, Rejection> {
    let txn = Txn { success: ops.into(), ..Txn::default() };
    scheduler.etcd_txn(START, None, &txn).unwrap().value.result
}

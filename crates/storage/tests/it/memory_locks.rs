//! Tests that a command's in-memory locks are released once the command is applied.

use storage::ReadTarget;
use txn::{
    KeyError, Read,
    commands::{Mutation, Prewrite},
};
use types::{ApiMode, Bytes, TimeStamp};

use crate::support::{Store, bytes};

#[test]
fn applied_one_phase_commit_does_not_block_reads() {
    assert_eq!(read_after_one_phase_commit(), Ok(Some(bytes("v"))));
}

/// Commits a key with 1PC, which locks it only in memory, and then reads the key.
fn read_after_one_phase_commit() -> Result<Option<Bytes>, KeyError> {
    let store = Store::new(ApiMode::V2);
    let key = bytes("x\0\0\0k");
    let ctx = store.context(&key);

    let prewrite = Prewrite {
        mutations: vec![Mutation { key: key.clone(), value: bytes("v"), ..Mutation::default() }],
        primary: key.clone(),
        start_ts: TimeStamp(10),
        try_one_pc: true,
        ..Prewrite::default()
    };
    let response = store.release_and_wait(store.storage.txn_write(&ctx, prewrite));
    assert_eq!(response.unwrap().unwrap().one_pc_commit_ts, TimeStamp(11));

    let target = ReadTarget::Keys(std::slice::from_ref(&key));
    let at = Read::at(TimeStamp(20));
    let read = store.storage.txn_read(&ctx, target, &at, |at, snapshot, _| at.get(snapshot, &key));
    store.release_and_wait(read).unwrap()
}

//! Large raw values, which give SSTs, snapshots and Raft logs a significant size.
//!
//! The cold keys are rarely accessed, so only a scrub finds their corruption. The hot keys are
//! overwritten all the time, so the logs grow while the data keeps its size. All writes are part of
//! the checked history.

use std::{convert::Infallible, ops::Range, time::Duration};

use anyhow::Context;
use bytes::Bytes;
use check::history::{Action, Observation};
use tokio::time::sleep;

use super::REACTION_TIMEOUT;
use crate::{
    connect::retry,
    history::Recorder,
    kv::{CallResult, Kv},
    values::LARGE,
    verify::HARNESS_TASK,
};

/// The number of keys. Their values take 24 MiB.
pub(super) const KEYS: u32 = 384;

/// The cold keys. No region is large enough to span the hot keys between these two ranges.
pub(super) const COLD: [Range<u32>; 2] = [0..HOT.start, HOT.end..KEYS];

const HOT: Range<u32> = 96..288;

/// The pause between the writes of a burst, which reaches at most 3 MiB/s.
pub(super) const BURST_INTERVAL: Duration = Duration::from_millis(20);

/// Returns the key with the given number. Keys sort by number.
pub(super) fn key(number: u32) -> Bytes {
    format!("{LARGE}{number:03}").into()
}

/// Writes every key once.
pub(super) async fn fill(kv: &impl Kv, recorder: &Recorder) -> anyhow::Result<()> {
    for key in (0..KEYS).map(key) {
        let written = retry(REACTION_TIMEOUT, async || Ok(put(kv, recorder, &key).await?));
        written.await.context("cannot write the bulk data")?;
    }
    Ok(())
}

/// Overwrites the hot keys in turn, until the task is aborted.
pub(super) async fn overwrite(kv: impl Kv, recorder: Recorder, interval: Duration) -> Infallible {
    loop {
        for number in HOT {
            // Faults make writes fail, and the history records that.
            let _ = put(&kv, &recorder, &key(number)).await;
            sleep(interval).await;
        }
    }
}

/// Writes a new value to `key`, and records the write.
pub(super) async fn put(kv: &impl Kv, recorder: &Recorder, key: &Bytes) -> CallResult<()> {
    let value = recorder.new_value();
    let invocation = recorder.invoke(HARNESS_TASK, key, Action::Put(value));
    let result = kv.put(key.clone(), Recorder::bytes(key, value)).await;
    match &result {
        Ok(()) => recorder.completed(invocation, Observation::Nothing),
        Err(failure) => recorder.failed(invocation, failure),
    }
    result
}

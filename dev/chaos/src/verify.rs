//! Reads every raw key back, by get and by scan, and adds the results to the history.

use std::collections::BTreeMap;

use anyhow::anyhow;
use bytes::Bytes;
use check::history::{Action, Content};
use tokio::task::JoinSet;

use crate::{
    history::Recorder,
    kv::{CallResult, Kv},
    probe::PROBE_KEY,
};

/// The task ID of the harness's own operations in the history.
pub const HARNESS_TASK: u16 = 2000;

/// The prefix of every raw key of a run.
const PREFIX: &[u8] = b"chaos/";

/// The number of pairs per scan request. This many maximum-size values must fit in one response.
const PAGE: u32 = 64;

/// The number of gets in flight.
const CONCURRENT_GETS: usize = 32;

/// Whether indeterminate writes can still take effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pending {
    /// A process that received the writes is still running, so the writes may apply later.
    MayApply,
    /// The only store has crashed since the writes were sent, so their outcome is final.
    Final,
}

/// Reads and returns the content of every key in the history. Reports a violation for any
/// unexpected key, and for any scan result that disagrees with a get.
///
/// # Errors
/// Returns an error if a read fails.
pub async fn read_back(
    kv: &impl Kv,
    recorder: &Recorder,
    pending: Pending,
) -> anyhow::Result<BTreeMap<Bytes, Content>> {
    let failed = |failure| anyhow!("cannot read the keys back: {failure}");
    let mut scanned = scan_all(kv).await.map_err(failed)?;
    scanned.remove(&PROBE_KEY);

    let mut contents = BTreeMap::new();
    let mut keys = recorder.keys().into_iter();
    let mut gets = JoinSet::new();
    loop {
        for key in keys.by_ref().take(CONCURRENT_GETS - gets.len()) {
            let kv = kv.clone();
            let invocation = recorder.invoke(HARNESS_TASK, &key, Action::Read);
            gets.spawn(async move { (kv.get(key.clone()).await, key, invocation) });
        }

        let Some((found, key, invocation)) = gets.join_next().await.transpose()? else { break };
        let found = found.map_err(failed)?;
        // A pending write may apply between the scan and the get.
        let is_stable = pending == Pending::Final || !recorder.has_pending_write(&key);
        if scanned.remove(&key) != found && is_stable {
            recorder.report(format!("scan and get disagree about {key:?}"));
        }
        contents.extend(recorder.read(invocation, found.as_deref()).map(|content| (key, content)));
    }

    for key in scanned.keys() {
        recorder.report(format!("a scan returned {key:?}, which was never written"));
    }
    if pending == Pending::Final {
        recorder.checkpoint(&contents);
    }
    Ok(contents)
}

async fn scan_all(kv: &impl Kv) -> CallResult<BTreeMap<Bytes, Bytes>> {
    let mut pairs = BTreeMap::new();
    let mut start = Bytes::from_static(PREFIX);
    loop {
        let page = kv.scan(start, PAGE).await?;
        let Some((last, _)) = page.last() else { return Ok(pairs) };
        start = [last, &b"\0"[..]].concat().into();
        for (key, value) in page {
            if !key.starts_with(PREFIX) {
                return Ok(pairs);
            }
            pairs.insert(key, value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{kv::fake::Fake, monitor::Monitor};

    #[tokio::test]
    async fn detects_unwritten_keys_and_values() {
        let kv = Fake::default();
        let monitor = Monitor::default();
        let recorder = Recorder::new(monitor.clone());
        let known = Bytes::from_static(b"chaos/a");
        let unknown = Bytes::from_static(b"chaos/b");
        recorder.read(recorder.invoke(0, &known, Action::Read), None);
        for key in [known, unknown] {
            kv.put(key.clone(), Recorder::bytes(&key, 9)).await.unwrap();
        }
        read_back(&kv, &recorder, Pending::Final).await.unwrap();
        assert_eq!(recorder.check(&BTreeMap::new()).nonlinearizable, 1);
        assert!(monitor.violations()[0].to_string().contains("never written"));
    }
}

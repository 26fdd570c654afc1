//! Finds the timestamps at which a standby can be backed up.
//!
//! A replay step commits each keyspace separately, and a large step closes the standby to readers.
//! Only a snapshot from between two steps holds one checkpoint of the source.

use std::time::Duration;

use client::Client;
use tokio::time::{Instant, sleep};
use types::{Code, TimeStamp};

use super::rejected;
use crate::{Result, shell::retry::with_retries};

/// How long to wait for the end of a step. A standby that keeps up pauses after every segment.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// How often to check whether the step has ended.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Returns a current timestamp whose snapshot holds whole transactions, for any cluster.
pub(in crate::shell) async fn consistent_ts(client: &Client) -> Result<TimeStamp> {
    let progress = async || with_retries(async || client.standby_progress().await).await;
    let deadline = Instant::now() + STEP_TIMEOUT;
    while Instant::now() < deadline {
        let before = progress().await?;
        let now = client.timestamp().await?;
        let Some((checkpoint_ts, target_ts)) = before else { return Ok(now) };
        if checkpoint_ts == TimeStamp::ZERO {
            return Err(rejected("cannot back up this standby until it has restored its base"));
        }

        // A step raises the target before its first write, and the checkpoint after its last.
        if checkpoint_ts == target_ts && progress().await? == before {
            return Ok(now);
        }
        sleep(CHECK_INTERVAL).await;
    }

    let message = format!(
        "cannot back up this standby: its replay did not pause at a checkpoint within \
         {STEP_TIMEOUT:?}; check that `tinykv restore --follow` is running and has caught up"
    );
    Err(client::Error::refused(Code::Timeout, message).into())
}

/// Rejects a continuous backup of a standby, whose checkpoints would fall within replay steps.
pub(in crate::shell) async fn check_not_standby(client: &Client) -> Result<()> {
    if with_retries(async || client.standby_progress().await).await?.is_some() {
        return Err(rejected(
            "cannot back up a standby continuously: its history can have partial transactions; \
             omit --follow, or promote the standby first",
        ));
    }
    Ok(())
}

//! The service safe point that protects a backup's snapshot from GC.

use std::time::Duration;

use client::TxnClient;
use tokio::time::{Instant, sleep};
use types::TimeStamp;

use crate::{Error, Result};

/// The TTL of the service safe point during a backup. An interrupted backup is only resumed if its
/// timestamp is more recent than this.
pub(super) const HELD_FOR: Duration = Duration::from_secs(3600);

/// The TTL of the service safe point after a backup completes, which lets the next backup be
/// incremental. Two days tolerate one missed nightly backup.
pub(super) const HELD_FOR_NEXT: Duration = Duration::from_secs(2 * 24 * 3600);

/// How often a running backup renews its service safe point.
const INTERVAL: Duration = Duration::from_secs(300);

/// The service safe point of one backup.
#[derive(Debug)]
pub(super) struct Hold {
    txns: TxnClient,
    service: String,
    at: TimeStamp,
}

impl Hold {
    /// Creates a handle for the backup named `backup` with the timestamp `at`. This does not
    /// register the safe point.
    pub(super) fn new(txns: TxnClient, backup: &str, at: TimeStamp) -> Hold {
        Hold { txns, service: format!("tinykv-backup-{backup}"), at }
    }

    /// Registers or renews the service safe point with the given TTL. Returns false if GC has
    /// already passed the timestamp, in which case earlier reads may be incomplete.
    pub(super) async fn take(&self, time: Duration) -> Result<bool> {
        Ok(self.txns.hold_versions(&self.service, self.at, time).await?)
    }

    /// Renews the service safe point periodically. Returns only if GC has passed the timestamp, or
    /// if renewals fail for a whole TTL.
    pub(super) async fn keep(&self) -> Error {
        let mut said = Instant::now();
        loop {
            sleep(INTERVAL).await;
            match self.take(HELD_FOR).await {
                Ok(true) => said = Instant::now(),
                Ok(false) => return Error::Outdated,
                // Tolerate a scheduler outage until the last renewal expires.
                Err(_) if said.elapsed() < HELD_FOR => {}
                Err(error) => return error,
            }
        }
    }

    /// Removes the service safe point, so that GC can advance.
    pub(super) async fn release(self) {
        // If the removal fails, the safe point expires with its TTL.
        let _ = self.txns.release_versions(&self.service).await;
    }
}

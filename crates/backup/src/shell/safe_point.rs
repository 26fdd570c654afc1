//! The service safe point that protects a backup's snapshot from GC.

use std::time::Duration;

use client::{Keyspace, KeyspaceState, TxnClient};
use tokio::time::{Instant, sleep};
use types::TimeStamp;

use crate::{Error, Result};

/// The TTL of the service safe point during a backup. An interrupted backup is resumed only if it
/// is younger than this TTL.
pub(super) const SAFE_POINT_TTL: Duration = Duration::from_secs(3600);

/// The TTL of the service safe point after a backup completes. Keeping the safe point lets the next
/// backup be incremental. A TTL of two days tolerates one missed nightly backup.
pub(super) const BASE_SAFE_POINT_TTL: Duration = Duration::from_secs(2 * 24 * 3600);

/// The TTL of a continuous backup's service safe point. A longer outage can cause a gap.
pub(super) const LOG_SAFE_POINT_TTL: Duration = Duration::from_secs(24 * 3600);

/// How often a running backup renews its service safe point.
const RENEW_INTERVAL: Duration = Duration::from_secs(300);

/// The service safe point of one backup.
#[derive(Debug)]
pub(super) struct ServiceSafePoint {
    txns: TxnClient,
    service: String,
    backup_ts: TimeStamp,
}

impl ServiceSafePoint {
    /// Creates a handle for the backup with the name `backup` and the timestamp `backup_ts`. The
    /// safe point is not registered until [`Self::update`] is called.
    pub(super) fn new(txns: TxnClient, backup: &str, backup_ts: TimeStamp) -> ServiceSafePoint {
        ServiceSafePoint { txns, service: format!("tinykv-backup-{backup}"), backup_ts }
    }

    /// Registers or renews the service safe point with the given TTL. Returns false if GC has
    /// already passed the timestamp, in which case earlier reads may be incomplete.
    pub(super) async fn update(&self, ttl: Duration) -> Result<bool> {
        Ok(self.txns.set_service_safe_point(&self.service, self.backup_ts, ttl).await?)
    }

    /// Renews the service safe point periodically. Returns only if GC has passed the timestamp, or
    /// if renewals fail for a whole TTL.
    pub(super) async fn keep_alive(&self) -> Error {
        let mut renewed_at = Instant::now();
        loop {
            sleep(RENEW_INTERVAL).await;
            match self.update(SAFE_POINT_TTL).await {
                Ok(true) => renewed_at = Instant::now(),
                Ok(false) => return Error::SafePointExceeded,
                // Tolerate a scheduler outage until the last renewal expires.
                Err(_) if renewed_at.elapsed() < SAFE_POINT_TTL => {}
                Err(error) => return error,
            }
        }
    }

    /// Removes the service safe point, so that GC can advance.
    pub(super) async fn release(self) {
        // If the removal fails, the safe point expires when its TTL runs out.
        let _ = self.txns.remove_service_safe_point(&self.service).await;
    }
}

/// Returns whether a keyspace is enabled and has its own safe points. Older versions of PD mark such
/// a keyspace with `safe_point_version`.
pub(super) fn has_own_gc(keyspace: &Keyspace) -> bool {
    let setting = |name: &str| keyspace.config.get(name).map(String::as_str);
    let is_separate = match setting("gc_management_type") {
        Some(kind) => kind == "keyspace_level",
        None => setting("safe_point_version") == Some("v2"),
    };
    is_separate && keyspace.state == KeyspaceState::Enabled
}

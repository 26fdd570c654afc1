//! The GC barrier (a service safe point in PD) that protects the snapshot of a backup or a copy.

use std::time::Duration;

use client::{Client, Keyspace, KeyspaceState};
use tokio::time::{Instant, sleep};
use tracing::warn;
use types::{Code, TimeStamp, barrier::BarrierName};

use crate::Error;

/// The TTL of the service safe point during a backup. An interrupted backup is resumed only if it
/// is younger than this TTL.
pub(super) const SAFE_POINT_TTL: Duration = Duration::from_secs(3600);

/// The TTL of the service safe point after a backup completes. Keeping the safe point lets the next
/// backup be incremental. A TTL of two days tolerates one missed nightly backup.
pub(super) const BASE_SAFE_POINT_TTL: Duration = Duration::from_secs(2 * 24 * 3600);

/// The TTL of a continuous backup's service safe point. A longer outage can cause a gap.
pub(super) const LOG_SAFE_POINT_TTL: Duration = Duration::from_secs(24 * 3600);

/// How often a running backup renews its service safe point.
pub(super) const RENEW_INTERVAL: Duration = Duration::from_secs(300);

/// The safe points that a barrier holds back.
#[derive(Clone, Copy, Debug)]
pub(super) enum Scope {
    /// The cluster's safe points.
    Cluster,
    /// The safe points of a keyspace that has its own.
    Keyspace(u32),
}

/// A GC barrier at one timestamp, in any number of scopes.
#[derive(Debug)]
pub(super) struct Barrier {
    client: Client,
    name: String,
    ts: TimeStamp,
    scopes: Vec<Scope>,
}

impl Barrier {
    /// Creates a handle. The barrier is not registered until [`Self::update`] is called.
    pub(super) fn new(
        client: &Client,
        name: BarrierName<'_>,
        ts: TimeStamp,
        scopes: Vec<Scope>,
    ) -> Barrier {
        Barrier { client: client.clone(), name: name.to_string(), ts, scopes }
    }

    /// Creates a handle for the backup `name`. One scope is enough, because the scheduler applies
    /// the barrier of a backup to all keyspaces.
    pub(super) fn of_backup(client: &Client, name: &str, ts: TimeStamp) -> Barrier {
        Barrier::new(client, BarrierName::Backup(name.as_bytes()), ts, vec![Scope::Cluster])
    }

    /// Registers or renews the barrier with the given TTL. Returns false if GC has
    /// already passed the timestamp, in which case earlier reads may be incomplete. For a keyspace,
    /// `SetGCBarrier` reports that case as an ordinary error.
    pub(super) async fn update(&self, ttl: Duration) -> client::Result<bool> {
        let Barrier { client, name, ts, scopes } = self;
        for scope in scopes {
            match scope {
                Scope::Keyspace(id) => match client.set_keyspace_barrier(*id, name, *ts, ttl).await
                {
                    Err(error) if error.code() == Code::BackupOutdated => return Ok(false),
                    result => result?,
                },
                Scope::Cluster => {
                    if !client.txn().set_service_safe_point(name, *ts, ttl).await? {
                        return Ok(false);
                    }
                }
            }
        }
        Ok(true)
    }

    /// Renews the barrier after each `interval`. Returns only if GC has passed the timestamp, or if
    /// renewals fail for a whole TTL.
    pub(super) async fn keep_alive(&self, ttl: Duration, interval: Duration) -> Error {
        let mut renewed_at = Instant::now();
        loop {
            sleep(interval).await;
            match self.update(ttl).await {
                Ok(true) => renewed_at = Instant::now(),
                Ok(false) => return Error::SafePointExceeded,
                // Tolerate a scheduler outage until the last renewal expires.
                Err(error) if renewed_at.elapsed() < ttl => {
                    warn!(barrier = %self.name, %error, "cannot renew the GC barrier");
                }
                Err(error) => return error.into(),
            }
        }
    }

    /// Removes the barrier, so that GC can advance.
    pub(super) async fn remove(&self) -> client::Result<()> {
        for scope in &self.scopes {
            match scope {
                Scope::Keyspace(id) => self.client.remove_keyspace_barrier(*id, &self.name).await?,
                Scope::Cluster => self.client.txn().remove_service_safe_point(&self.name).await?,
            }
        }
        Ok(())
    }

    /// Tries to remove the barrier. If that fails, the barrier expires when its TTL runs out.
    pub(super) async fn release(self) {
        if let Err(error) = self.remove().await {
            warn!(barrier = %self.name, %error, "cannot remove the GC barrier");
        }
    }
}

/// Returns whether a keyspace is enabled and has its own safe points.
pub(super) fn has_own_gc(keyspace: &Keyspace) -> bool {
    keyspace.config.get("gc_management_type").is_some_and(|kind| kind == "keyspace_level")
        && keyspace.state == KeyspaceState::Enabled
}

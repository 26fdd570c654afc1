//! Keeps the data of a cluster that is encrypted at rest out of plaintext backups.

use std::time::Duration;

use backup::Repository;
use client::Client;
use types::Code;

use super::{CliError, Exit};

/// How often a continuous backup checks whether the cluster has become encrypted. That takes a rolling
/// restart, which is slower.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

const REMEDY: &str = "back up to a new location with --key-file or TINYKV_BACKUP_KEY_FILE, or accept \
                      a plaintext backup with --plaintext or TINYKV_BACKUP_PLAINTEXT=true";

/// Decides whether a backup may run.
#[derive(Clone, Copy, Debug)]
pub(super) struct PlaintextGuard {
    /// Whether the backup has neither a key nor the operator's consent.
    is_active: bool,
}

impl PlaintextGuard {
    pub(super) fn new(repository: &Repository, args: &super::BackupArgs) -> PlaintextGuard {
        PlaintextGuard { is_active: !repository.is_encrypted() && !args.plaintext }
    }

    /// Fails unless the backup is known to expose no encrypted data.
    pub(super) async fn check(self, client: &Client) -> Result<(), CliError> {
        if self.is_active && is_encrypted(client).await? { Err(rejection()) } else { Ok(()) }
    }

    /// Returns once a running backup must stop. An outage of the scheduler does not stop it.
    pub(super) async fn watch(self, client: &Client) -> CliError {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if self.is_active && matches!(is_encrypted(client).await, Ok(true)) {
                return rejection();
            }
        }
    }
}

async fn is_encrypted(client: &Client) -> Result<bool, CliError> {
    // This waits for a cluster that is starting, and rejects a cluster that is not tinykv.
    client.stores().await?;
    client.cluster_state().await?;

    let faults = client.admin().get::<health::Faults>("/pd/api/v1/faults").await;
    Ok(faults.map_err(client::Error::from)?.encryption.is_some())
}

fn rejection() -> CliError {
    CliError::new(
        Code::EncryptionKey,
        "the cluster is encrypted at rest, but the backup has no key",
    )
    .with_cause("A backup reads through the network, so it would store the data as plaintext.")
    .with_remedy(REMEDY)
    .with_exit(Exit::Refused)
}

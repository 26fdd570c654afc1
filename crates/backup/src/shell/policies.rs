//! Restores the scheduler's policies: resource groups, placement rules and label rules.

use client::{Client, Kind, shell::policy::Policies};

use super::{OnConflict, retry::with_retries};
use crate::{Error, Result};

/// Writes the policies of a backup, and treats existing policies like existing keys.
///
/// Returns the reason if the scheduler rejects a policy. That does not fail the restore, because the
/// data needs neither the role `admin` nor the feature level of policies.
///
/// # Errors
/// Returns an error before any write if the cluster defines a policy differently, and `on_conflict`
/// is [`OnConflict::Fail`]. Also returns an error if the scheduler stays unavailable.
pub(super) async fn restore(
    client: &Client,
    policies: &Policies,
    on_conflict: OnConflict,
) -> Result<Option<String>> {
    match write_differences(client, policies, on_conflict).await {
        Ok(()) => Ok(None),
        Err(Error::Cluster(error)) if error.kind() == Kind::Refused => Ok(Some(error.to_string())),
        Err(error) => Err(error),
    }
}

async fn write_differences(
    client: &Client,
    policies: &Policies,
    on_conflict: OnConflict,
) -> Result<()> {
    let existing = with_retries(async || client.policies().await).await?;

    let mut changed = Vec::new();
    if on_conflict == OnConflict::Overwrite {
        changed.extend(existing.keys().filter(|name| !policies.contains_key(name)));
    }
    for (name @ (kind, id), definition) in policies {
        match (existing.get(name), on_conflict) {
            (Some(current), _) if current == definition => {}
            (Some(_), OnConflict::Keep) => {}
            (Some(_), OnConflict::Fail) => return Err(Error::PolicyConflict(*kind, id.clone())),
            (Some(_), OnConflict::Overwrite) | (None, _) => changed.push(name),
        }
    }

    for name @ (kind, id) in changed {
        with_retries(async || client.set_policy(*kind, id, policies.get(name)).await).await?;
    }
    Ok(())
}

//! Collects the MVCC garbage that the replay leaves in a standby.
//!
//! The source's collector, such as TiDB, does not run on the standby. The scheduler's own collector
//! may be off, and skips the keyspaces that have their own safe points.

use std::{convert::Infallible, time::Duration};

use client::Client;
use tokio::time::sleep;

use super::{Notice, Report, claim};
use crate::{Result, shell::barrier::has_own_gc};

/// The life time of old versions if the standby has no `gc.life-time`.
const LIFE_TIME: Duration = Duration::from_secs(3600);

/// The time between rounds, as in TiDB.
const INTERVAL: Duration = Duration::from_secs(600);

/// Runs GC rounds for as long as the standby belongs to the follower `owner`.
pub(super) async fn run(client: &Client, owner: u64, report: Report<'_>) -> Infallible {
    loop {
        if let Err(error) = run_round(client, owner, report).await {
            report(Notice::GcFailed(error));
        }
        sleep(INTERVAL).await;
    }
}

async fn run_round(client: &Client, owner: u64, report: Report<'_>) -> Result<()> {
    if claim::read(client).await?.owner() != owner {
        return Ok(());
    }
    let life_time = client.gc_life_time().await?.unwrap_or(LIFE_TIME);

    for keyspace in client.keyspaces().await?.into_iter().filter(has_own_gc) {
        let client = client.with_keyspace(&keyspace.name).await?;
        if let Err(error) = client.collect_keyspace_garbage(life_time).await {
            report(Notice::GcFailed(error.into()));
        }
    }
    client.collect_garbage(life_time).await?;
    Ok(())
}

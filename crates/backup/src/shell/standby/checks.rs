//! The preconditions for following a backup and for promoting a standby.

use client::{Client, key_mode::DEFAULT_KEYSPACE};
use types::{
    ClusterId,
    standby::{Phase, Standby},
};

use super::rejected;
use crate::{
    Error, Head, Header, KeySet, Repository, Result, format_time,
    shell::{
        audit::Auditor,
        feeds::modes_in_use,
        scan::{Scanner, Source},
    },
};

/// Checks that a follower of `source` may start. A service that restarts the follower must never
/// undo a promotion.
pub(super) fn can_follow(state: &Standby, source: ClusterId) -> Result<()> {
    let reason = match state.phase {
        Phase::Promoting => "a promotion has started; finish it with --promote".to_owned(),
        Phase::Promoted if state.source == source => "this cluster has been promoted".to_owned(),
        _ if state.is_fenced() && state.source != source => {
            format!("this cluster is a standby of cluster {}", state.source)
        }
        _ => return Ok(()),
    };
    Err(rejected(format!("cannot follow cluster {source}: {reason}")))
}

/// Checks that the cluster can hold an exact copy of the source of `log`, without losing data.
pub(super) async fn can_become_standby(client: &Client, log: &Header) -> Result<()> {
    let api = client.cluster_state().await?.api_mode;
    let reason = if client.cluster_id() == log.cluster {
        "it is the source of the backup".to_owned()
    } else if api != log.api {
        format!("it has storage.api = \"{api}\", but the source has \"{}\"", log.api)
    } else if client.keyspaces().await?.iter().any(|found| found.id != DEFAULT_KEYSPACE) {
        "it has keyspaces".to_owned()
    } else if has_keys(client, log).await? {
        "it is not empty".to_owned()
    } else {
        return Ok(());
    };
    Err(rejected(format!("cannot make cluster {} a standby: {reason}", client.cluster_id())))
}

/// Checks that the cluster is or was a standby.
pub(super) fn is_standby(state: &Standby) -> Result<()> {
    if state.phase == Phase::Off {
        return Err(rejected("cannot promote this cluster: it is not a standby"));
    }
    Ok(())
}

/// Checks that the log with `head` can complete what the follower has started.
pub(super) fn can_promote(state: &Standby, head: &Head) -> Result<()> {
    // Until the first replay, the cluster may hold keys that the replay would delete.
    if state.target_ts.0 == 0 {
        return Err(rejected(
            "cannot promote this cluster: it has replayed nothing; run --follow first, or add \
             --force to make it writable again",
        ));
    }
    if head.checkpoint < state.target_ts {
        return Err(rejected(format!(
            "cannot promote this cluster: the backup ends at timestamp {}, but the standby has \
             changes up to {}; use the follower's backup location",
            head.checkpoint, state.target_ts
        )));
    }
    Ok(())
}

/// Checks that `newest` is the last log, and that it is restorable unless the standby is already
/// within it.
pub(super) async fn can_reach(
    repository: &Repository,
    state: &Standby,
    newest: &Head,
) -> Result<()> {
    let log = newest.header.name();
    repository.check_newer_heads(&log).await?;

    if state.checkpoint_ts >= newest.header.backup_ts
        || Auditor::default().base(repository, newest, newest.checkpoint).await?.is_some()
    {
        return Ok(());
    }
    Err(Error::NotRestorable(format!(
        "cannot promote this cluster: it has the data as of {}, and the backup continues to {}, \
         but log {log} has no complete base",
        format_time(state.checkpoint_ts),
        format_time(newest.checkpoint)
    )))
}

async fn has_keys(client: &Client, log: &Header) -> Result<bool> {
    let modes = modes_in_use(client.cluster_state().await?);
    let is_possible = |key_set: &KeySet| modes.contains(&key_set.key_mode());

    let now = client.timestamp().await?;
    for key_set in KeySet::RAW.into_iter().chain([KeySet::Txn]).filter(is_possible) {
        for range in log.ranges(key_set.key_mode()) {
            let page = Scanner::new(Source::new(client, key_set, now), range).next().await?;
            if page.is_some_and(|page| !page.pairs.is_empty()) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

//! Tells a cluster that it holds restored data, so that a flashback cannot erase that data.

use client::{Client, Kind};
use types::{KeyMode, KeyRange, TimeStamp, key::RangeSet};

use super::retry::with_retries;
use crate::{Error, Result, routes::Routes};

/// The effect of a restore on the MVCC history of its target.
#[derive(Clone, Copy, Debug)]
pub(super) enum History {
    /// The data of another cluster has replaced the target's data.
    Begins,
    /// The earlier versions remain valid, so a flashback can undo the restore.
    Continues,
}

/// Returns the transactional ranges that `routes` write in the target.
pub(super) fn ranges(routes: &Routes) -> Vec<KeyRange> {
    let mut ranges = RangeSet::default();
    for route in routes.routes.iter().filter(|route| route.key_mode == KeyMode::Txn) {
        ranges.add(route.target.range(&route.source));
    }
    ranges.into_ranges()
}

/// Records that `ranges`, which are whole keyspaces, now hold a snapshot from `source_ts`. Returns
/// a warning if the scheduler rejects the record.
pub(super) async fn record(
    client: &Client,
    ranges: &[KeyRange],
    source_ts: TimeStamp,
    history: History,
) -> Result<Option<String>> {
    let start_ts = match history {
        History::Begins => with_retries(async || client.timestamp().await).await?,
        History::Continues => TimeStamp::ZERO,
    };
    for range in ranges {
        match with_retries(async || client.record_restore(range, source_ts, start_ts).await).await {
            Err(Error::Cluster(error)) if error.kind() == Kind::Refused => {
                return Ok(Some(format!(
                    "the cluster has not recorded where its history begins, so a TiDB flashback \
                     that was running in the source would erase the data: {error}"
                )));
            }
            result => result?,
        }
    }
    Ok(None)
}

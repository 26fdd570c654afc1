//! Copies a live TiKV or tinykv cluster into a tinykv cluster, through TiKV's public protocol.
//!
//! The copy reads a page from the source, compares it with the same range of the target, writes the
//! differences, and compares again. It keeps no checkpoint, so a rerun resumes it.
//!
//! Invariants:
//! 1. Only [`Action::Overwrite`] replaces a value or deletes a key, and only in the selected ranges.
//! 2. Transactional keys come from one snapshot, which GC barriers protect.
//! 3. Afterwards, the target's timestamps are above every source timestamp that a value can contain.

mod barriers;
mod diff;
mod modes;
mod plan;
mod reader;
mod run;

use std::{sync::atomic::Ordering, time::Duration};

use client::Client;
use futures_util::future::LocalBoxFuture;
use tokio::time::sleep;
use types::{ApiMode, Bytes, Code, KeyMode, TimeStamp};

use super::{
    Progress,
    history::{self, History},
};
use reader::Cluster;
use run::Run;

/// The longest wait for the target's TSO. A larger lag means that a clock is wrong.
const TSO_LAG_MAX: Duration = Duration::from_secs(60);

/// How often the remaining wait for the target's TSO is measured and reported.
const TSO_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Options for [`copy`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Options {
    /// The source's API mode. Required if the source does not report it.
    pub api_mode: Option<ApiMode>,
    /// The kind of keys to copy. Required in API mode v1 if the source does not report it.
    pub key_mode: Option<KeyMode>,
    /// If set, only this keyspace is copied. For a source without keyspaces, it is the destination.
    pub keyspace: Option<String>,
    /// Only keys with this prefix are copied. Without `keyspace`, a prefix applies to `DEFAULT`.
    pub prefix: Bytes,
    /// The handling of differences.
    pub action: Action,
    /// The limit for reads from the source.
    pub bytes_per_second: Option<u64>,
}

/// The handling of differences between the clusters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Action {
    /// Adds missing keys. Fails if the target has a pair that the source lacks.
    #[default]
    Add,
    /// Adds, replaces and deletes keys.
    Overwrite,
    /// Counts the differences, and writes nothing.
    Verify,
}

/// The summary of a completed copy.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Summary {
    /// The number of keys read from the source.
    pub keys: u64,
    /// The number of keys written to the target.
    pub written: u64,
    /// The number of keys deleted from the target.
    pub removed: u64,
    /// The number of keys that differed before the copy.
    pub differences: u64,
    /// One of the keys that differed, as the target stores it.
    pub different_key: Option<Bytes>,
    /// The keyspaces that the target lacked. Unless it only verified, the copy has created them.
    pub new_keyspaces: Vec<String>,
    /// The reason why GC barriers remain in the source until they expire, if they do.
    pub cleanup_error: Option<String>,
    /// The ways in which the target does not behave like the source.
    pub warnings: Vec<String>,
}

/// The failure of a copy.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
#[non_exhaustive]
pub struct Error {
    /// The code from the error catalogue.
    pub code: Code,
    /// The description, which names the failing cluster.
    pub message: String,
    /// A cause and a remedy that replace those in the catalogue.
    pub help: Option<(&'static str, &'static str)>,
}

type Result<T> = std::result::Result<T, Error>;

impl Error {
    fn new(code: Code, message: impl Into<String>) -> Error {
        Error { code, message: message.into(), help: None }
    }

    fn with_help(self, cause: &'static str, remedy: &'static str) -> Error {
        Error { help: Some((cause, remedy)), ..self }
    }

    fn at(cluster: &str, error: impl Into<crate::Error>) -> Error {
        let error = error.into();
        Error::new(error.code(), format!("{cluster}: {error}"))
    }
}

/// Copies the keys that `options` selects from `source` to `target`.
///
/// # Errors
/// Returns an error if a cluster fails, or if the options do not fit the clusters or their data.
/// Keys that were already copied remain in the target.
pub fn copy<'a>(
    source: &'a Client,
    target: &'a Client,
    options: &'a Options,
    progress: &'a Progress,
) -> LocalBoxFuture<'a, Result<Summary>> {
    Box::pin(async move {
        if source.cluster_id() == target.cluster_id() {
            let message =
                format!("the source and the target are the same cluster, {}", source.cluster_id());
            return Err(Error::new(Code::InvalidRequest, message).with_help(
                "Both addresses report the same cluster ID.",
                "name the source with --from, and the target with --endpoints",
            ));
        }

        let source = &modes::source(source, options).await?;
        let target = &modes::target(target).await?;
        let key_sets = modes::key_sets(source, target, options).await?;
        let read_ts = source.timestamp().await?;
        let routes = plan::routes(source, target, options, read_ts)?;

        let barrier = barriers::for_copy(source, &key_sets, &routes, read_ts);
        let work = async {
            barriers::renew(source, &barrier).await?;
            let tasks = plan::tasks(source, &key_sets, &routes, read_ts).await?;
            let run = Run::new(source, target, options, progress, read_ts);
            let mut summary = run.execute(&tasks, &routes.create).await?;

            // TiKV accepts reads below the safe point, so check that the snapshot was intact.
            barriers::renew(source, &barrier).await?;

            let is_complete = options.action != Action::Verify && options.prefix.is_empty();
            if !is_complete || !key_sets.contains(&crate::KeySet::Txn) {
                return Ok(summary);
            }
            let ranges = history::ranges(&routes);
            let recorded = history::record(&target.client, &ranges, read_ts, History::Begins).await;
            summary.warnings.extend(recorded.map_err(|error| Error::at(target.name, error))?);
            Ok(summary)
        };
        let result: Result<Summary> = tokio::select! {
            result = work => result,
            error = barriers::keep_alive(source, &barrier) => Err(error),
        };

        let cleanup_error = barrier.remove().await.err().map(|error| error.to_string());
        Ok(Summary { cleanup_error, ..result? })
    })
}

/// Waits until the target's TSO has passed the source's current timestamp.
async fn wait_for_tso(source: &Cluster, target: &Cluster, progress: &Progress) -> Result<()> {
    let source_ts = source.timestamp().await?;
    while let Some(lag) = tso_lag(source_ts, target.timestamp().await?)? {
        progress.tso_wait_ms.store(lag.as_millis() as u64, Ordering::Relaxed);
        sleep(lag.min(TSO_POLL_INTERVAL)).await;
    }
    progress.tso_wait_ms.store(0, Ordering::Relaxed);
    Ok(())
}

/// Returns the time until the target passes `source_ts`, or `None` if it has.
fn tso_lag(source_ts: TimeStamp, target_ts: TimeStamp) -> Result<Option<Duration>> {
    if target_ts > source_ts {
        return Ok(None);
    }

    let lag = Duration::from_millis(source_ts.physical_ms() - target_ts.physical_ms() + 1);
    if lag > TSO_LAG_MAX {
        let message = format!("the target's TSO is {} s behind the source's", lag.as_secs());
        return Err(Error::new(Code::InvalidRequest, message).with_help(
            "Values can contain timestamps of the source, which must be in the target's past.",
            "synchronize the clocks of both clusters' schedulers",
        ));
    }
    Ok(Some(lag))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_waits_only_for_a_small_tso_lag() {
        let lag =
            |target_ms| tso_lag(TimeStamp::compose(100_000, 0), TimeStamp::compose(target_ms, 0));
        assert_eq!(lag(100_001).unwrap(), None);
        assert_eq!(lag(100_000).unwrap(), Some(Duration::from_millis(1)));
        assert!(lag(1_000).is_err());
    }
}

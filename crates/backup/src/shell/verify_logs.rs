//! Verifies the logs of a repository, and rebuilds lost heads.

use futures_util::future::LocalBoxFuture;

use super::{Progress, Repository, log::SegmentReader};
use crate::{Error, Head, Header, Result, chunk::check_storable, log::Change};

/// The summary of a verification of logs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LogSummary {
    /// The number of segments checked.
    pub segments: usize,
    /// The errors of the corrupt or missing heads and segments.
    pub corrupt: Vec<Error>,
}

/// Reads and validates every head and segment that a restore can need.
///
/// # Errors
/// Returns an error if the storage cannot be read or a file was written by a newer version.
/// Corruption is reported in the summary, not as an error.
pub fn verify_logs<'a>(
    repository: &'a Repository,
    progress: &'a Progress,
) -> LocalBoxFuture<'a, Result<LogSummary>> {
    Box::pin(async move {
        let lost = repository.lost_heads().await?;
        let mut summary =
            LogSummary { segments: 0, corrupt: lost.into_iter().map(|(_, error)| error).collect() };

        let timeline = repository.timeline().await?;
        for head in &timeline.heads {
            for base in timeline.bases_at(head, head.written_ts) {
                let work = verify_from(repository, head, &base.header, progress);
                match repository.with_pin(&base.header.name(), work).await {
                    Ok(verified) => {
                        summary.segments += verified.segments;
                        summary.corrupt.extend(verified.corrupt);
                        break;
                    }
                    // A concurrent prune has removed the oldest base, so start from the next one.
                    Err(Error::NotFound(_)) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(summary)
    })
}

async fn verify_from(
    repository: &Repository,
    head: &Head,
    base: &Header,
    progress: &Progress,
) -> Result<LogSummary> {
    let first = repository.seek(head, base.backup_ts).await?;
    let segments = (head.last.number + 1 - first) as usize;
    progress.add_steps(segments);

    let mut reader = SegmentReader::new(repository, head, first);
    let mut corrupt = Vec::new();
    for _ in 0..segments {
        match reader.next().await {
            Ok(segment) => {
                for record in segment.iter().flat_map(|segment| &segment.records) {
                    if let Change::Put(pair) = &record.change {
                        check_storable(record.key_set, pair)?;
                    }
                }
            }
            Err(error @ Error::Corrupt { .. }) => corrupt.push(error),
            Err(error) => return Err(error),
        }
        progress.finish_step();
    }

    // If the base could not be pinned, a prune may have removed it together with the segments.
    if !corrupt.is_empty() {
        repository.manifest(&base.name()).await?;
    }
    Ok(LogSummary { segments, corrupt })
}

/// Replaces each corrupt or missing head with one that ends the log at its last intact segment.
/// Such a log can be restored, but not continued. A log without intact segments is removed.
///
/// # Errors
/// Returns an error if the storage fails or another writer holds the lock.
pub async fn rebuild_heads(repository: &Repository) -> Result<()> {
    let work = async {
        for (log, _) in repository.lost_heads().await? {
            rebuild_head(repository, &log).await?;
        }
        Ok(())
    };
    repository.with_lock(work).await
}

async fn rebuild_head(repository: &Repository, log: &str) -> Result<()> {
    let numbers = repository.segment_numbers().await?.remove(log).unwrap_or_default();
    for number in numbers.into_iter().rev() {
        match repository.segment(log, number).await {
            Ok((segment, position)) => {
                let mut head = Head::new(segment.header);
                head.advance(&segment, position);
                return repository.put_head(&head).await;
            }
            Err(Error::Corrupt { .. }) => repository.remove_segment(log, number).await?,
            Err(error) => return Err(error),
        }
    }
    repository.remove_head(log).await
}

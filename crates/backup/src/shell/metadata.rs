//! Finds the newest keyspaces and policies of a cluster, for a rebuild of its scheduler.

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use types::ClusterId;

use super::Repository;
use crate::{Error, Head, Manifest, Result};

/// The number of segments that are fetched at once. Each takes about 16 MiB at most.
const READ_AHEAD: usize = 16;

impl Repository {
    /// Returns a manifest without sections that has the newest keyspaces and policies of `cluster`.
    /// Its timestamp is the last one at which they are known to have been current. Also returns
    /// the errors of unreadable files, which may hold newer ones.
    ///
    /// # Errors
    /// Returns an error if the storage cannot be read, or has no readable backup of `cluster`.
    pub async fn newest_metadata(&self, cluster: ClusterId) -> Result<(Manifest, Vec<Error>)> {
        let found = self.candidates(None).await?;
        let backup = found.newest.into_iter().find(|backup| backup.header.cluster == cluster);
        let Some(mut newest) = backup else {
            let missing = Error::NotFound(format!("no backup of cluster {cluster} found"));
            return Err(found.unreadable.map_or(missing, |(_, error)| error));
        };
        newest.sections.clear();

        let lost_heads = self.lost_heads().await?;
        let newer_backup = found.unreadable.filter(|(name, _)| *name > newest.header.name());
        let mut skipped: Vec<_> =
            lost_heads.into_iter().chain(newer_backup).map(|(_, error)| error).collect();

        let (heads, _) = self.heads().await?;
        for head in heads.iter().rev().filter(|head| head.header.cluster == cluster) {
            match self.update_from_log(&mut newest, head).await {
                Err(error @ Error::Corrupt { .. }) => skipped.push(error),
                result => result?,
            }
        }
        Ok((newest, skipped))
    }

    /// Reads a log backwards, up to its last change of metadata or the timestamp of `newest`.
    async fn update_from_log(&self, newest: &mut Manifest, head: &Head) -> Result<()> {
        if head.written_ts <= newest.header.backup_ts || head.last.number == 0 {
            return Ok(());
        }

        let log = head.header.name();
        let reads = (1..=head.last.number).rev().map(|number| self.segment(&log, number));
        let mut segments = stream::iter(reads).buffered(READ_AHEAD);
        while let Some((segment, _)) = segments.try_next().await? {
            if let Some(metadata) = segment.metadata {
                *newest = metadata;
                break;
            }
            if segment.opened_ts <= newest.header.backup_ts {
                break;
            }
        }
        newest.header.backup_ts = head.written_ts;
        Ok(())
    }
}

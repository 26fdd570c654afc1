//! Decides whether a log can be restored. Stopping, promoting and `tinykv status` all rely on this.
//!
//! A checkpoint is *restorable* if the repository has a base that ended before it, every chunk of
//! that base, and every segment since the base. An audit only lists the chunks and segments.
//! Reading them is left to `verify`.

use types::TimeStamp;

use super::Repository;
use crate::{BaseInfo, Error, Head, Manifest, Result};

/// Audits one log, any number of times.
#[derive(Debug, Default)]
pub(super) struct Auditor {
    /// A base and its first segment. This is cached because the search downloads segments.
    start: Option<(BaseInfo, u64)>,
    /// The chunks of the bases from this timestamp on need no check.
    confirmed_ts: Option<TimeStamp>,
    /// The errors of the corrupt manifests that audits have skipped, for the caller to report.
    pub(super) skipped: Vec<Error>,
}

impl Auditor {
    /// Returns an auditor that skips the files which the last audit found for `base` and `head`.
    /// It also skips the chunks of a newer base, because a backup lists them before it completes.
    pub(super) fn incremental(&self, base: BaseInfo, head: &Head) -> Auditor {
        let start = self.start.filter(|(cached, _)| *cached == base);
        Auditor {
            start: start.map(|_| (base, head.last.number + 1)),
            confirmed_ts: Some(base.header.backup_ts),
            skipped: Vec::new(),
        }
    }

    /// Returns the log's newest base that ended by `ts`, which is the one that a restore chooses.
    /// All checkpoints from the end of that base on are restorable.
    ///
    /// # Errors
    /// Returns [`Error::Corrupt`] if a chunk or a segment is missing.
    pub(super) async fn base(
        &mut self,
        repository: &Repository,
        head: &Head,
        ts: TimeStamp,
    ) -> Result<Option<BaseInfo>> {
        while let Some(manifest) = newest_base(repository, head, ts, &mut self.skipped).await? {
            let checked = self.check_files(repository, head, &manifest).await;
            // A concurrent prune removes a manifest before its files, and leaves a newer base.
            if checked.is_ok() || repository.names().await?.contains(&manifest.header.name()) {
                return checked.map(|()| Some(BaseInfo::of(&manifest)));
            }
        }
        Ok(None)
    }

    async fn check_files(
        &mut self,
        repository: &Repository,
        head: &Head,
        manifest: &Manifest,
    ) -> Result<()> {
        if self.confirmed_ts.is_none_or(|ts| manifest.header.backup_ts < ts) {
            repository.check_chunks(manifest).await?;
        }
        let base = BaseInfo::of(manifest);
        if head.written_ts <= base.header.backup_ts {
            return Ok(());
        }

        let log = head.header.name();
        let first = match self.start {
            Some((cached, first)) if cached == base => first,
            _ => repository.seek(head, base.header.backup_ts).await?,
        };
        let stored = repository.segments_from(&log, first).await?;
        if let Some(lost) = (first..=head.last.number).find(|n| stored.binary_search(n).is_err()) {
            let detail = format!("segment {lost} is missing");
            return Err(Error::Corrupt { name: format!("log {log}"), detail });
        }
        self.start = Some((base, first));
        Ok(())
    }
}

/// Usually reads one manifest, whereas [`Repository::timeline`] reads all of them.
async fn newest_base(
    repository: &Repository,
    head: &Head,
    ts: TimeStamp,
    skipped: &mut Vec<Error>,
) -> Result<Option<Manifest>> {
    let is_base = |manifest: &Manifest| {
        head.precedes(&manifest.header)
            && BaseInfo::of(manifest).end_ts <= ts
            && manifest.defect().is_none()
    };

    let log = head.header.name();
    for name in repository.names().await?.into_iter().rev().take_while(|name| *name >= log) {
        match repository.manifest(&name).await {
            Ok(manifest) if is_base(&manifest) => return Ok(Some(manifest)),
            Ok(_) | Err(Error::NotFound(_)) => {}
            Err(error @ Error::Corrupt { .. }) => {
                tracing::warn!(%error, "skipping a corrupt manifest");
                skipped.push(error);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

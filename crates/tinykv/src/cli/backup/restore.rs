//! `tinykv restore`: selects a backup and restores it into the cluster.

use std::{
    io::{self, Write as _},
    path::PathBuf,
};

use backup::{
    Candidates, Manifest, OnConflict, OnInexact, Placement, Progress, Repository, RestoreOptions,
    RestorePoint, Target,
};
use clap::Args;
use serde_json::json;
use types::Code;

use super::{
    CliError, Format, Global, block_on, connect, keys,
    point::{self, Choice, parse_choice},
    repository, warn_if_partial, with_progress_bar,
};
use crate::cli::{
    Exit,
    confirm::{confirm, prompt},
    data::{Key, parse_key},
    key_mode::PinNotice,
    output,
};

/// Arguments for `tinykv restore`.
#[derive(Debug, Args)]
#[command(
    after_long_help = "Examples:\n  tinykv restore /mnt/backups                                  restore \
         everything that was saved into an empty cluster\n  tinykv restore /mnt/backups \
         --only-missing --dry-run         test a backup, and change nothing\n  tinykv \
         restore /mnt/backups --keyspace shop                  restore one keyspace\n  tinykv \
         restore /mnt/backups --backup 20260131                restore the newest backup of that \
         day\n  tinykv restore /mnt/backups --prefix user/ --to old-user/    restore some keys \
         under a different prefix\n  tinykv restore /mnt/backups --at 2026-01-31T14:02:00Z        \
         restore a point in time\n  tinykv restore /mnt/backups --follow                         \
         run a read-only standby\n  tinykv restore /mnt/backups --promote                        \
         fail over to the standby\n\n\
         Rerun the command to resume an interrupted restore. A restore is not atomic: readers see \
         the keys as they arrive."
)]
pub(in crate::cli) struct RestoreArgs {
    /// Directory or s3://BUCKET/PREFIX that contains the backups.
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// Restore the newest backup whose name starts with NAME, without the later changes of a
    /// continuous backup.
    #[arg(long, value_name = "NAME")]
    backup: Option<String>,
    /// Restore the data as of TIME, from a continuous backup. TIME is an RFC 3339 time such as
    /// 2026-01-31T14:02:00Z, a timestamp, a duration ago such as 10m, or "latest" [default: latest].
    #[arg(long, value_name = "TIME", value_parser = parse_choice, allow_hyphen_values = true, conflicts_with = "backup")]
    at: Option<Choice>,
    /// Restore even if a range deletion may have come before or after TIME. The deleted keys get
    /// their last saved state.
    #[arg(long, requires = "at")]
    allow_inexact: bool,
    /// Restore a backup of the cluster with this ID. Use this option if the location contains
    /// backups of several clusters.
    #[arg(long, value_name = "ID")]
    cluster: Option<u64>,
    /// Restore only this keyspace [default: all keyspaces, or DEFAULT with --prefix or --to].
    #[arg(long, value_name = "NAME")]
    keyspace: Option<String>,
    /// Restore only keys with this prefix.
    #[arg(long, value_name = "KEY", value_parser = parse_key)]
    prefix: Option<Key>,
    /// Restore the keys under this new prefix, which replaces the prefix given with --prefix.
    #[arg(long, value_name = "KEY", value_parser = parse_key)]
    to: Option<Key>,
    /// Restore only keys that do not exist, and leave all existing keys unchanged. This also
    /// revives the keys that applications have deleted on purpose, so narrow it with --prefix.
    /// To undo a deletion, select earlier data with --at or --backup.
    #[arg(long, conflicts_with = "overwrite")]
    only_missing: bool,
    /// Make the restored key range match the backup exactly: replace changed values, and delete
    /// keys that are not in the backup.
    #[arg(long)]
    overwrite: bool,
    /// Skip the confirmation prompt for --overwrite.
    #[arg(long, requires = "overwrite")]
    yes: bool,
    /// Read the backup and count the keys that would change, but write nothing to the cluster.
    #[arg(long)]
    dry_run: bool,
    /// Ignore the backup's placement rules, and keep those of the cluster.
    #[arg(long)]
    skip_placement: bool,
    /// Restore the placement rules and the data even if the stores cannot satisfy the rules. This
    /// is the default for a standby.
    #[arg(long, conflicts_with = "skip_placement")]
    force_placement: bool,
    /// Restore the data even if the cluster rejects resource groups or rules that select no stores,
    /// as it does without the role admin. This is the default for a standby.
    #[arg(long)]
    skip_rejected_policies: bool,
    #[command(flatten)]
    key: super::KeyFile,
    #[command(flatten)]
    standby: super::standby::StandbyArgs,
}

/// The data to restore.
enum Source {
    Backup(Manifest),
    /// A point, and its wall-clock time.
    Point(RestorePoint, String),
}

/// Runs `tinykv restore`.
pub(in crate::cli) fn run(global: &Global, args: RestoreArgs) -> Result<(), CliError> {
    let master_keys = &args.key.read()?;
    let placement = if args.skip_placement {
        Placement::Skip
    } else if args.force_placement || args.standby.is_selected() {
        Placement::Force
    } else {
        Placement::Check
    };
    if args.standby.is_selected() {
        return args.standby.run(global, &args.dir, master_keys, args.cluster, placement);
    }

    let repository = repository(&args.dir, master_keys)?;
    let source = block_on(find_source(global, &repository, &args))?;
    let from = args.prefix.map(|key| key.0).unwrap_or_default();
    let to = args.to.map_or_else(|| from.clone(), |key| key.0);
    let on_conflict = match (args.overwrite, args.only_missing) {
        (true, _) => OnConflict::Overwrite,
        (false, true) => OnConflict::Keep,
        (false, false) => OnConflict::Fail,
    };
    let options = RestoreOptions {
        target: Target { from, to },
        keyspace: args.keyspace,
        on_conflict,
        placement,
        may_skip_policies: args.skip_rejected_policies,
        is_dry_run: args.dry_run,
    };

    let (backup, ts) = match &source {
        Source::Backup(manifest) => (manifest.header.name(), manifest.header.backup_ts),
        Source::Point(point, _) => (point.base.name(), point.ts),
    };
    let name = match &source {
        Source::Backup(_) => backup.clone(),
        Source::Point(_, wall) => format!("{backup} and the changes up to {wall}"),
    };
    if args.overwrite && !args.dry_run {
        confirm(args.yes, &format!("Overwrite the cluster's data with backup {name}?"))?;
    }

    let summary = block_on(async {
        let client = connect(global).await?;
        let mut notice = PinNotice::new(&client).await?;
        let progress = Progress::default();
        let work = async {
            match &source {
                Source::Backup(manifest) => {
                    backup::restore(&client, &repository, manifest, &options, &progress).await
                }
                Source::Point(point, _) => {
                    backup::restore_at(&client, &repository, point, &options, &progress).await
                }
            }
        };
        let summary = with_progress_bar(global, "restore", &progress, work).await;
        notice.check(global, &client).await;
        Ok(summary?)
    })?;

    for warning in &summary.warnings {
        output::warn(global, warning);
    }
    if let Some(complete_ts) = summary.raw_complete_ts {
        point::warn_if_raw_lags(global, ts, complete_ts);
    }
    if !summary.skipped_keyspaces.is_empty() {
        let names = summary.skipped_keyspaces.join(", ");
        output::warn(
            global,
            &format!("keyspaces that are not in the backup were left unchanged: {names}"),
        );
    }
    if let Some(reason) = &summary.skipped_policies {
        let what = "some of the backup's resource groups, placement rules and label rules";
        output::warn(global, &format!("did not restore {what}: {reason}"));
    }

    let text = match global.output {
        Format::Json => {
            let json = json!({
                "backup": backup,
                "timestamp": ts.0,
                "dry_run": args.dry_run,
                "read": summary.read,
                "written": summary.written,
                "removed": summary.removed,
                "created_keyspaces": summary.created_keyspaces,
                "skipped_policies": summary.skipped_policies,
                "warnings": summary.warnings,
            });
            format!("{json}\n")
        }
        Format::Table | Format::Plain if args.dry_run => format!(
            "dry run of {name}: read {}; a restore would write {} and remove {}\n",
            keys(summary.read),
            keys(summary.written),
            keys(summary.removed)
        ),
        Format::Table | Format::Plain => match summary.removed {
            0 => format!("restored {name}: {} written\n", keys(summary.written)),
            removed => {
                format!(
                    "restored {name}: {} written, {} removed\n",
                    keys(summary.written),
                    keys(removed)
                )
            }
        },
    };
    Ok(io::stdout().lock().write_all(text.as_bytes())?)
}

/// Selects the data to restore. Without `--backup` or a time, that is the latest restorable state.
async fn find_source(
    global: &Global,
    repository: &Repository,
    args: &RestoreArgs,
) -> Result<Source, CliError> {
    let (mut point, wall) = if let Some(Choice::Time(time)) = args.at {
        point::find(global, repository, time, args.cluster).await?
    } else {
        let manifest = choose(repository.candidates(args.backup.as_deref()).await?, args.cluster)?;
        let later = match args.backup {
            Some(_) => None,
            None => point::latest_after(global, repository, &manifest.header).await?,
        };
        let Some(later) = later else {
            warn_if_partial(global, &manifest.header);
            return Ok(Source::Backup(manifest));
        };
        later
    };

    point.on_inexact = if args.allow_inexact {
        OnInexact::KeepKeys
    } else if point.ts == point.head.checkpoint {
        // The user wants everything that was saved, and that includes the deletion.
        OnInexact::DeleteKeys
    } else {
        OnInexact::Fail
    };
    Ok(Source::Point(point, wall))
}

/// Selects the backup to restore. If the backups come from several clusters, the user must choose a
/// cluster, because the newest backup may belong to a rebuilt, empty cluster.
fn choose(candidates: Candidates, cluster: Option<u64>) -> Result<Manifest, CliError> {
    let Candidates { newest, unreadable, .. } = candidates;
    let cluster = match cluster {
        None if newest.len() > 1 => Some(ask_for_cluster(&newest)?),
        cluster => cluster,
    };
    let chosen =
        newest.into_iter().find(|backup| cluster.is_none_or(|id| id == backup.header.cluster.0));

    match (chosen, unreadable) {
        // Fail if a newer backup is unreadable, because the user probably expects that newer backup
        // to be restored.
        (Some(chosen), Some((name, error))) if chosen.header.name() < name => Err(error.into()),
        (Some(chosen), _) => Ok(chosen),
        (None, Some((_, error))) => Err(error.into()),
        (None, None) => {
            let cluster_suffix = cluster.map(|id| format!(" of cluster {id}")).unwrap_or_default();
            Err(CliError::new(
                Code::BackupNotFound,
                format!("found no matching backup{cluster_suffix}"),
            ))
        }
    }
}

fn ask_for_cluster(newest: &[Manifest]) -> Result<u64, CliError> {
    let describe = |backup: &Manifest| {
        let pairs = keys(backup.chunks().map(|chunk| chunk.pairs).sum());
        format!(
            "cluster {} (newest backup {}, {pairs})",
            backup.header.cluster,
            backup.header.name()
        )
    };
    let clusters: Vec<String> = newest.iter().map(describe).collect();
    let question = format!(
        "Found backups of several clusters:\n  {}\nID of the cluster to restore:",
        clusters.join("\n  ")
    );

    prompt(&question)?.and_then(|typed| typed.parse().ok()).ok_or_else(|| {
        let message = format!("found backups of several clusters: {}", clusters.join(", "));
        CliError::new(Code::InvalidRequest, message)
            .with_cause(
                "A rebuilt cluster has a new ID, and its backups may be empty. Nothing was \
                 restored.",
            )
            .with_remedy("choose one with --cluster ID or --backup NAME")
            .with_exit(Exit::Refused)
    })
}

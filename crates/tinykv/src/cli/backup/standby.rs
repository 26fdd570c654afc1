//! `tinykv restore --follow` and `--promote`: run a standby cluster, and fail over to it.

use std::{
    io::{self, Write as _},
    path::Path,
};

use backup::{
    Placement, Repository, format_time,
    standby::{self, Notice},
};
use clap::Args;
use encryption::MasterKeys;
use serde_json::json;
use types::{
    ClusterId, Code, TimeStamp,
    standby::{Phase, Standby},
};

use super::{CliError, Format, Global, block_on, connect, existing_repository};
use crate::cli::output;

/// The standby options of `tinykv restore`. A standby is always a copy of the whole cluster.
#[derive(Debug, Args)]
#[group(conflicts_with_all = ["at", "backup", "keyspace", "prefix", "to", "only_missing", "overwrite", "dry_run"])]
pub(super) struct StandbyArgs {
    /// Make an empty cluster a read-only standby, and keep replaying the continuous backup into it.
    #[arg(long)]
    follow: bool,
    /// Stop the standby's follower, replay up to the last checkpoint, and accept writes. This
    /// cannot be undone.
    #[arg(long, conflicts_with_all = ["follow", "cluster"])]
    promote: bool,
    /// Promote without reading the backup, if it is lost or corrupt. Transactions may be incomplete
    /// if the follower was interrupted.
    #[arg(long, requires = "promote", conflicts_with_all = ["follow", "cluster"])]
    force: bool,
}

impl StandbyArgs {
    pub(super) fn is_selected(&self) -> bool {
        self.follow || self.promote
    }

    pub(super) fn run(
        &self,
        global: &Global,
        dir: &Path,
        keys: &MasterKeys,
        cluster: Option<u64>,
        placement: Placement,
    ) -> Result<(), CliError> {
        if self.follow {
            return follow(
                global,
                &existing_repository(dir, keys)?,
                cluster.map(ClusterId),
                placement,
            );
        }

        let report = |notice| show_notice(global, notice);
        let promoted = if self.force {
            output::warn(global, "--force gives up all changes that the standby has not replayed");
            block_on(async { Ok(standby::force_promote(&connect(global).await?, &report).await?) })
        } else {
            let promoted = existing_repository(dir, keys).and_then(|repository| {
                block_on(async {
                    let client = connect(global).await?;
                    Ok(standby::promote(&client, &repository, placement, &report).await)
                })
            });
            promoted.map_err(suggest_force)?.map_err(explain_promotion)
        };
        show_promotion(global, &promoted?)
    }
}

fn follow(
    global: &Global,
    repository: &Repository,
    source: Option<ClusterId>,
    placement: Placement,
) -> Result<(), CliError> {
    let report = |notice| match notice {
        Notice::Checkpoint(ts) if global.output == Format::Json => {
            // The standby must keep running if the reader of its progress has exited.
            let _ = writeln!(io::stdout(), "{}", json!({ "checkpoint_ts": ts.0 }));
        }
        notice => show_notice(global, notice),
    };

    block_on(async {
        let client = connect(global).await?;
        standby::follow(&client, repository, source, placement, &report).await.map_err(|error| {
            match error {
                backup::Error::NotFound(_) => CliError::from(error)
                    .with_remedy("run `tinykv backup DIR --follow` on the primary cluster first"),
                error => error.into(),
            }
        })
    })?;
    show_progress(global, "stopped following: a promotion has taken over");
    Ok(())
}

fn explain_promotion(error: backup::Error) -> CliError {
    if !matches!(error, backup::Error::NotRestorable(_)) {
        return suggest_force(error.into());
    }
    CliError::from(error).with_cause("The backup's last checkpoint is not restorable.").with_remedy(
        "run `tinykv backup DIR --follow` on the primary until its `tinykv status` shows a \
         checkpoint; if the primary is lost, let the follower catch up, and add --force",
    )
}

fn suggest_force(error: CliError) -> CliError {
    match error.code() {
        Some(Code::BackupStorage | Code::BackupDamaged | Code::BackupNotFound) => error.with_remedy(
            "make the backup readable and rerun the command, or add --force to give up the changes \
             that the standby has not replayed",
        ),
        _ => error,
    }
}

fn show_notice(global: &Global, notice: Notice) {
    let warning = match notice {
        Notice::Loading(name) => return show_progress(global, &format!("restoring backup {name}")),
        Notice::Checkpoint(ts) => {
            return show_progress(global, &format!("replayed up to {}", format_time(ts)));
        }
        Notice::ResumingDeadlines => {
            return show_progress(global, "resuming the expiry of transactional keys");
        }
        Notice::Gap(error) => format!("continuing from a newer base backup: {error}"),
        Notice::NewerBackup(name) => format!(
            "backup {name} is newer than the last checkpoint; to get its data, restore it with \
             --overwrite before the applications start"
        ),
        Notice::ClosedLog(log) => {
            format!("log {log} ends at a gap or a repair, so later changes may be missing")
        }
        Notice::Retrying(error) => format!("replay failed; retrying: {error} [{}]", error.code()),
        Notice::HistoryNotRecorded(warning)
        | Notice::LoadWarning(warning)
        | Notice::UnmetPlacement(warning) => warning,
        Notice::Inexact => "replayed a range deletion that may be newer than the data".to_owned(),
        Notice::GcFailed(error) => format!("GC round failed: {error} [{}]", error.code()),
        Notice::SkippedPolicies(reason) => {
            format!("did not copy resource groups and rules: {reason}")
        }
        Notice::WaitingForStores(stores) => {
            let stores: Vec<String> = stores.iter().map(|id| format!("store {id}")).collect();
            format!("waiting for the write fence of {}; see `tinykv status`", stores.join(", "))
        }
        Notice::WaitingForTso(behind) => format!(
            "waiting {} for this cluster's clock to pass the source's last timestamp",
            health::format::duration(behind)
        ),
        _ => return,
    };
    output::warn(global, &warning);
}

fn show_progress(global: &Global, message: &str) {
    if !global.quiet {
        eprintln!("{message}");
    }
}

fn show_promotion(global: &Global, state: &Standby) -> Result<(), CliError> {
    let Standby { source, checkpoint_ts, target_ts, .. } = *state;
    if target_ts > checkpoint_ts {
        let message = format!(
            "the replay up to {} was interrupted, so data may be inconsistent",
            format_time(target_ts)
        );
        output::warn(global, &message);
    }

    let text = if global.output == Format::Json {
        let summary = json!({
            "source_cluster": source.0,
            "checkpoint_ts": checkpoint_ts.0,
            "consistent": state.is_consistent(),
        });
        summary.to_string()
    } else if state.phase == Phase::Off {
        "this cluster was no longer a standby; its transactional keys now expire again".to_owned()
    } else if checkpoint_ts == TimeStamp::ZERO {
        format!("promoted without a complete copy of cluster {source}")
    } else {
        format!("promoted with the data of cluster {source} as of {}", format_time(checkpoint_ts))
    };
    Ok(writeln!(io::stdout(), "{text}")?)
}

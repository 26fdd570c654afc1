//! `tinykv backup` and `tinykv restore`: back up a whole cluster to a directory or object store,
//! and restore a cluster from a backup.
//!
//! Results go to stdout. Progress goes to stderr, but only if stderr is a terminal.

mod follow;
mod intervals;
mod list;
mod plaintext;
mod point;
mod progress;
mod restore;
mod standby;
mod verify;

use std::{
    io::{self, Write as _},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use backup::{
    BackupOptions, BackupSummary, BackupType, LocalStorage, ObjectStorage, Progress, PruneSummary,
    Repository, S3_SCHEME, Storage, back_up, prune,
};
use clap::{Args, Subcommand};
use encryption::MasterKeys;
use runtime::{Clock as _, real::RealClock};
use serde_json::json;
use types::{ClusterId, Code, parse::ByteSize};

use super::{
    CliError, Exit, Format, Global,
    connection::{block_on, connect},
    output::{self, count},
};

use plaintext::PlaintextGuard;
use progress::with_progress_bar;
pub(super) use restore::{RestoreArgs, run as restore};

/// Arguments for `tinykv backup`.
#[derive(Debug, Args)]
#[command(
    subcommand_negates_reqs = true,
    after_long_help = "Examples:\n  tinykv backup /mnt/backups                   back up the cluster, storing \
         only new data\n  tinykv backup /mnt/backups --follow          back up every change until \
         stopped\n  tinykv backup list /mnt/backups              list the backups\n  tinykv \
         backup verify /mnt/backups            check that the backups are intact\n  tinykv backup \
         prune /mnt/backups --keep 7d   remove backups older than seven days\n  tinykv restore \
         /mnt/backups                  restore everything that was saved\n\n\
         All of these commands also accept s3://BUCKET/PREFIX, for S3 or an S3-compatible object \
         store. They read the credentials from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or \
         from the variables for a web identity or for container credentials. They read \
         the location from AWS_REGION and AWS_ENDPOINT_URL.\n\n\
         Transactional data is backed up as a consistent snapshot at a single timestamp. Raw data \
         has no MVCC versions, so each region is captured at a different point in time. Data is \
         stored in chunks, which backups share.\n\n\
         Rerun the command to resume an interrupted backup."
)]
pub(super) struct BackupArgs {
    /// Directory or s3://BUCKET/PREFIX to store the backup in. A directory is created if it does
    /// not exist.
    #[arg(value_name = "DIR", required = true)]
    dir: Option<PathBuf>,
    /// Limit the read throughput to this many bytes per second, e.g. 50MiB. 0 means unlimited.
    #[arg(long, value_name = "SIZE")]
    rate: Option<ByteSize>,
    /// Afterwards, remove the backups that are older than this, e.g. 7d. If the disk is too full for
    /// the backup, remove them first.
    #[arg(long, value_name = "DURATION", value_parser = parse_keep, conflicts_with = "follow")]
    keep: Option<Duration>,
    /// Fail rather than leave less free space on the directory's disk, which a store may share
    /// [default: a fifth of the disk, from 256MiB to 8GiB].
    #[arg(long, value_name = "SIZE", env = "TINYKV_BACKUP_MIN_FREE")]
    min_free: Option<ByteSize>,
    /// Allow a backup without a key, even if the cluster is encrypted at rest.
    #[arg(long, env = "TINYKV_BACKUP_PLAINTEXT")]
    plaintext: bool,
    #[command(flatten)]
    key: KeyFile,
    #[command(flatten)]
    continuous: follow::FollowArgs,
    #[command(subcommand)]
    action: Option<Action>,
}

/// The option that names the key of an encrypted repository.
#[derive(Debug, Args)]
struct KeyFile {
    /// Key file of an encrypted repository, from `tinykv key new`. The first backup with a key file
    /// encrypts a new repository.
    #[arg(long, global = true, value_name = "FILE", env = "TINYKV_BACKUP_KEY_FILE")]
    key_file: Option<PathBuf>,
}

impl KeyFile {
    fn read(&self) -> Result<MasterKeys, CliError> {
        self.key_file.as_deref().map_or(Ok(MasterKeys::default()), super::key::read)
    }
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List backups and restorable intervals, oldest first.
    List {
        /// Directory or s3://BUCKET/PREFIX that contains the backups.
        #[arg(value_name = "DIR")]
        dir: PathBuf,
        /// List only the intervals that `tinykv restore --at` accepts. JSON and plain output omit
        /// them otherwise.
        #[arg(long)]
        intervals: bool,
    },
    /// Check that backups are intact by reading all their data.
    ///
    /// The summary ends with "all intact", or with the number of corrupt or missing files.
    Verify(verify::VerifyArgs),
    /// Remove old backups, always keeping the newest backup of each cluster.
    ///
    /// Also removes the data chunks and log segments that no remaining backup uses. With a
    /// continuous backup, one older backup is kept, so that the whole period stays restorable.
    Prune {
        /// Directory or s3://BUCKET/PREFIX that contains the backups.
        #[arg(value_name = "DIR")]
        dir: PathBuf,
        /// Retention period, e.g. 7d. Older backups are removed.
        #[arg(long, value_name = "DURATION", value_parser = parse_keep)]
        keep: Duration,
        /// Also allow removing the newest backup of the cluster with this ID. Use this option for a
        /// cluster that no longer exists.
        #[arg(long, value_name = "ID")]
        forget_cluster: Vec<u64>,
    },
}

/// Parses the `--keep` duration, and requires a unit. A user who types `7` probably means seven
/// days, but a bare number would parse as seconds and prune almost every backup.
fn parse_keep(text: &str) -> Result<Duration, String> {
    match text.trim().parse::<f64>() {
        Ok(number) if number != 0.0 => Err(format!("{text} has no unit; for days, write {text}d")),
        _ => output::parse_duration(text),
    }
}

/// Runs `tinykv backup`.
pub(super) fn run(global: &Global, args: BackupArgs) -> Result<(), CliError> {
    let bytes_per_second = args.rate.map(ByteSize::bytes).filter(|&rate| rate > 0);
    let options = BackupOptions { bytes_per_second };
    let keys = &args.key.read()?;

    match (&args.action, &args.dir) {
        (Some(Action::List { dir, intervals: true }), _) => {
            list::print_intervals(global, &existing_repository(dir, keys)?, "")
        }
        (Some(Action::List { dir, .. }), _) => list::run(global, &existing_repository(dir, keys)?),
        (Some(Action::Verify(args)), _) => verify::run(global, args, keys),
        (Some(Action::Prune { dir, keep, forget_cluster }), _) => {
            let forgotten: Vec<ClusterId> = forget_cluster.iter().copied().map(ClusterId).collect();
            let repository = existing_repository(dir, keys)?;
            block_on(prune_backups(global, &repository, *keep, &forgotten)).map(drop)
        }
        (None, Some(dir)) => {
            let open = || storage_with_free_space(dir, args.min_free);
            let opened = block_on(async { Ok(Repository::open_for_backup(open()?, keys).await?) })?;
            let repository = opened.with_storage(open()?);
            let guard = PlaintextGuard::new(&repository, &args);
            if args.continuous.follow {
                return follow::run(global, &repository, &args.continuous, options, guard);
            }
            block_on(back_up_and_prune(global, &repository, options, guard, args.keep))
        }
        (None, None) => Err(CliError::usage("backup requires a directory or s3://BUCKET/PREFIX")),
    }
}

/// Removes the backups that are older than `keep`, and prints a summary.
async fn prune_backups(
    global: &Global,
    repository: &Repository,
    keep: Duration,
    forgotten: &[ClusterId],
) -> Result<PruneSummary, CliError> {
    let pruned = prune(repository, keep, forgotten).await?;

    for name in &pruned.in_use {
        output::warn(global, &format!("kept backup {name}: a restore or verify is reading it"));
    }
    for cluster in pruned.clusters.iter().skip(1).filter(|id| !forgotten.contains(id)) {
        let message = format!(
            "the newest backup of cluster {cluster} never expires; if that cluster no longer \
             exists, add --forget-cluster {cluster}"
        );
        output::warn(global, &message);
    }

    io::stdout().lock().write_all(show_pruned(&pruned, global.output).as_bytes())?;
    Ok(pruned)
}

fn show_pruned(pruned: &PruneSummary, format: Format) -> String {
    if format == Format::Json {
        let summary = json!({
            "removed": pruned.backups,
            "chunks": pruned.chunks,
            "left": pruned.remaining,
            "in_use": pruned.in_use,
        });
        return json_with_segments(summary, pruned.segments);
    }
    let segments = segments_clause(pruned.segments);
    format!(
        "removed {}{segments} and {}; {} left\n",
        count(pruned.backups.len(), "backup"),
        count(pruned.chunks, "chunk"),
        count(pruned.remaining, "backup")
    )
}

/// Takes a backup, and then removes those older than `keep`. If the disk is too full, prunes anyway
/// and tries again. After any other failure, the old backups are worth more than their space.
async fn back_up_and_prune(
    global: &Global,
    repository: &Repository,
    options: BackupOptions,
    guard: PlaintextGuard,
    keep: Option<Duration>,
) -> Result<(), CliError> {
    let client = connect(global).await?;
    guard.check(&client).await?;
    let attempt = async || {
        let progress = Progress::default();
        let work = back_up(&client, repository, &options, &progress);
        with_progress_bar(global, "backup", &progress, work).await
    };

    // The backups are dated by the cluster, so a fast clock on this machine must not expire them.
    let keep = match keep {
        Some(keep) => {
            let cluster_now = Duration::from_millis(client.timestamp().await?.physical_ms());
            Some(keep.saturating_add(RealClock::new().wall().saturating_sub(cluster_now)))
        }
        None => None,
    };

    let summary = match (attempt().await, keep) {
        (Err(error @ backup::Error::NoSpace { .. }), Some(keep)) => {
            match prune_backups(global, repository, keep, &[]).await {
                Ok(pruned) if pruned.chunks + pruned.segments > 0 => attempt().await?,
                Ok(_) => return Err(error.into()),
                Err(other) => return Err(CliError::from(error).and(other)),
            }
        }
        (result, _) => result?,
    };
    if let Some(warning) = &summary.warning {
        output::warn(global, warning);
    }
    io::stdout().lock().write_all(show(&summary, global.output).as_bytes())?;

    if let Some(keep) = keep {
        prune_backups(global, repository, keep, &[]).await?;
    }
    Ok(())
}

fn show(summary: &BackupSummary, format: Format) -> String {
    let BackupSummary {
        name, header, resumed, backup_type, pairs, bytes, chunks, new_chunks, ..
    } = summary;
    let (incremental_base, expired_base) = match backup_type {
        BackupType::Full => (None, None),
        BackupType::Incremental(base) => (Some(base), None),
        BackupType::BaseExpired(base) => (None, Some(base)),
    };

    match format {
        Format::Json => {
            let summary = json!({
                "backup": name, "cluster": header.cluster.0, "timestamp": header.backup_ts.0, "resumed": resumed,
                "keys": pairs, "bytes": bytes, "chunks": chunks, "new_chunks": new_chunks,
                "since": incremental_base, "expired_base": expired_base,
            });
            format!("{summary}\n")
        }
        Format::Plain => format!("{name}\n"),
        Format::Table => {
            let mut text = format!(
                "backup {name}: {}, {}; {new_chunks} of {} new",
                keys(*pairs),
                output::bytes(*bytes),
                count(*chunks, "chunk"),
            );
            if *resumed {
                text += "; resumed an interrupted backup";
            }
            if let Some(base) = expired_base {
                text += &format!(
                    "\n\
                     This was a full backup instead of an incremental one, because garbage \
                     collection may have removed MVCC versions written since backup {base}."
                );
            }
            text + "\n"
        }
    }
}

/// Prints a warning if the backup is of an API v2 cluster but contains only the keyspace `DEFAULT`.
fn warn_if_partial(global: &Global, header: &backup::Header) {
    if header.is_partial() {
        output::warn(
            global,
            &format!(
                "backup {} is partial: backup format 1 contains only the keyspace DEFAULT, and no \
                 other keyspaces or SQL tables. Take a new backup to include them.",
                header.name()
            ),
        );
    }
}

/// Formats a segment count as an item of a list, e.g. `, 2 segments`. Zero is omitted.
fn segments_clause(number: usize) -> String {
    if number == 0 { String::new() } else { format!(", {}", count(number, "segment")) }
}

/// Formats `summary` as a line, with a segment count unless that is zero.
fn json_with_segments(mut summary: serde_json::Value, segments: usize) -> String {
    if segments > 0 {
        summary["segments"] = segments.into();
    }
    format!("{summary}\n")
}

/// Formats a key count, e.g. `1 key` or `2 keys`.
fn keys(number: u64) -> String {
    count(usize::try_from(number).unwrap_or(usize::MAX), "key")
}

/// Opens a backup repository that should already exist. Returns an error if `dir` is a local path
/// and no directory exists there.
pub(super) fn existing_repository(dir: &Path, keys: &MasterKeys) -> Result<Repository, CliError> {
    if !dir.to_string_lossy().contains("://") && !dir.is_dir() {
        return Err(CliError::new(
            Code::BackupNotFound,
            format!("backup directory {} does not exist", dir.display()),
        )
        .with_cause(
            "The path is wrong, its file system is not mounted, or no backup has been taken there \
             yet.",
        )
        .with_remedy("check the path, or create the first backup with `tinykv backup DIR`"));
    }
    repository(dir, keys)
}

/// Opens the backup repository at `dir` without changing its keys.
fn repository(dir: &Path, keys: &MasterKeys) -> Result<Repository, CliError> {
    let opened = block_on(async { Ok(Repository::open(storage(dir)?, keys).await?) })?;
    Ok(opened.with_storage(storage(dir)?))
}

/// Returns the storage at `dir`, which is a local directory or an S3 URL. The connections of an S3
/// client belong to one async runtime, so each runtime needs its own storage.
pub(super) fn storage(dir: &Path) -> Result<Arc<dyn Storage>, CliError> {
    storage_with_free_space(dir, None)
}

fn storage_with_free_space(
    dir: &Path,
    min_free: Option<ByteSize>,
) -> Result<Arc<dyn Storage>, CliError> {
    let storage: Arc<dyn Storage> = match dir.to_str().filter(|text| text.contains("://")) {
        None => match min_free {
            Some(size) => Arc::new(LocalStorage::new(dir).with_free_bytes_min(size.bytes())),
            None => Arc::new(LocalStorage::new(dir)),
        },
        Some(text) if text.starts_with(S3_SCHEME) => {
            Arc::new(ObjectStorage::s3(text, |name| std::env::var(name).ok())?)
        }
        Some(text) => {
            let message = format!("unsupported backup location {text}");
            return Err(CliError::new(Code::Unsupported, message)
                .with_cause(
                    "Backups can be stored only in a directory or an S3-compatible object store.",
                )
                .with_remedy("use s3://BUCKET/PREFIX or a directory path"));
        }
    };
    Ok(storage)
}

impl From<backup::Error> for CliError {
    fn from(error: backup::Error) -> CliError {
        match error {
            backup::Error::Cluster(error) => error.into(),
            backup::Error::Storage { ref name, .. } if name.starts_with(S3_SCHEME) => {
                CliError::new(error.code(), error.to_string())
                    .with_cause(
                        "The object store is not fully configured, is unreachable, or rejected \
                         the request.",
                    )
                    .with_remedy(
                        "check the bucket, AWS_REGION or AWS_ENDPOINT_URL, and the IAM role or \
                         AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY; then rerun the command",
                    )
            }
            backup::Error::NoSpace { .. } => CliError::new(error.code(), error.to_string())
                .with_cause("A store on the same disk would run out of space, and reject writes.")
                .with_remedy(
                    "prune old backups, or back up to another disk; if no store uses this disk, \
                     lower --min-free",
                ),
            backup::Error::PoliciesRejected(_) => CliError::new(error.code(), error.to_string())
                .with_cause("They need the role admin. No data was written.")
                .with_remedy("use an admin's certificate, or add --skip-rejected-policies")
                .with_exit(Exit::Refused),
            backup::Error::Key { .. } => CliError::new(error.code(), error.to_string())
                .with_cause("The key does not match the repository. This is not a sign of damage.")
                .with_remedy("pass the repository's key file with --key-file, if it has one"),
            backup::Error::Unconditional { .. } => CliError::new(error.code(), error.to_string())
                .with_cause(
                    "Without conditional writes, a concurrent prune could delete parts of a new \
                     backup.",
                )
                .with_remedy(
                    "upgrade the S3 server, or back up to a directory and copy the directory to S3",
                ),
            backup::Error::NotRestorable(message) => CliError::new(Code::BackupNotFound, message)
                .with_cause("Only the times that `tinykv backup DIR --follow` has saved can be restored. Nothing \
                     was written.")
                .with_remedy("choose a time that `tinykv backup list DIR` shows, or omit --at"),
            backup::Error::Inexact(message) => CliError::new(Code::BackupNotFound, message)
                .with_cause("A range deletion has no timestamp, and erases history. Nothing was written.")
                .with_remedy("choose a time outside that period, or add --allow-inexact"),
            backup::Error::Placement(_) => CliError::new(error.code(), error.to_string())
                .with_cause("The data could end up on stores that the backup's rules exclude.")
                .with_remedy(
                    "add or label stores and rerun the command, or add --skip-placement to omit \
                     the rules, or --force-placement to accept unmet rules",
                )
                .with_exit(Exit::Refused),
            backup::Error::NoDestination(message) => CliError::new(Code::RestoreOccupied, message)
                .with_cause(
                    "The backup contains keys for which this cluster has no matching keyspace.",
                )
                .with_remedy(
                    "restore into a new cluster with storage.api = \"v2\", or restore one \
                     keyspace with --keyspace NAME",
                ),
            error => CliError::new(error.code(), error.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use backup::Header;
    use clap::Parser;
    use types::{ApiMode, TimeStamp};

    use super::*;

    #[derive(Debug, Parser)]
    enum Cli {
        Backup(BackupArgs),
    }

    #[test]
    fn parses_directory_argument_and_subcommands() {
        let parse = |args: &[&str]| {
            let Cli::Backup(args) = Cli::try_parse_from([&["t", "backup"], args].concat())?;
            Ok::<_, clap::Error>(args)
        };
        let args = parse(&["there", "--rate", "50MiB"]).unwrap();
        assert_eq!((args.dir, args.rate), (Some("there".into()), Some(ByteSize::mib(50))));
        assert!(args.action.is_none());
        let args = parse(&["verify", "there"]).unwrap();
        assert!(matches!((args.dir, args.action), (None, Some(Action::Verify(_)))));
        assert!(parse(&[]).is_err());
        assert!(parse(&["prune", "there"]).is_err(), "prune should require --keep");
        assert!(parse(&["prune", "there", "--keep", "7"]).is_err(), "--keep should require a unit");
        assert!(parse(&["prune", "there", "--keep", "7d"]).is_ok());
        assert!(storage(Path::new("gs://bucket/there")).is_err());
    }

    #[test]
    fn backup_summary_reports_size_and_new_chunks() {
        let header =
            Header::new(ClusterId(7), ApiMode::V1, TimeStamp::compose(1_769_847_300_123, 0));
        let backup = BackupSummary {
            name: header.name(),
            header,
            resumed: true,
            backup_type: BackupType::Incremental("20260130-081500-123".to_owned()),
            pairs: 1204,
            bytes: 3 << 20,
            chunks: 5,
            new_chunks: 2,
            warning: None,
        };

        insta::assert_snapshot!(show(&backup, Format::Table), @"backup 20260131-081500-123: 1204 keys, 3.0 MiB; 2 of 5 chunks new; resumed an interrupted backup");
        assert_eq!(show(&backup, Format::Plain), "20260131-081500-123\n");
        let json: serde_json::Value = serde_json::from_str(&show(&backup, Format::Json)).unwrap();
        assert_eq!((&json["keys"], &json["resumed"]), (&1204.into(), &true.into()));
        assert_eq!(
            (&json["since"], &json["expired_base"]),
            (&"20260130-081500-123".into(), &json!(null))
        );

        let backup_type = BackupType::BaseExpired("20260130-081500-123".to_owned());
        let summary = show(&BackupSummary { backup_type, ..backup }, Format::Table);
        let explanation = "garbage collection may have removed MVCC versions written since backup \
             20260130-081500-123.\n";
        assert!(summary.ends_with(explanation), "{summary}");
    }
}

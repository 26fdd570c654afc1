//! `tinykv backup list`: lists the backups in a repository.

use std::io::{self, Write as _};

use backup::{Error, Manifest, Repository};
use serde_json::json;

use super::{
    CliError, Format, Global, block_on,
    output::{self, Align, table},
};

/// Prints the backups in `repository`. Backups with a corrupt manifest are reported as errors after
/// the list.
pub(super) fn run(global: &Global, repository: &Repository) -> Result<(), CliError> {
    let (backups, mut corrupt) = block_on(async {
        let mut backups = Vec::new();
        let mut corrupt = Vec::new();
        for name in repository.names().await? {
            match repository.manifest(&name).await {
                Ok(backup) => backups.push(backup),
                Err(error @ Error::Corrupt { .. }) => corrupt.push(CliError::from(error)),
                // A concurrent prune has removed the backup.
                Err(Error::NotFound(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok((backups, corrupt))
    })?;

    io::stdout().lock().write_all(show(&backups, global.output).as_bytes())?;
    // Scripts expect each line of the other formats to be a backup.
    if global.output == Format::Table {
        corrupt.extend(print_intervals(global, repository, "\n").err());
    }
    if let Some(partial) = backups.iter().rfind(|backup| backup.header.is_partial()) {
        super::warn_if_partial(global, &partial.header);
    }
    corrupt.into_iter().reduce(CliError::and).map_or(Ok(()), Err)
}

/// Prints the restorable intervals after `separator`, if there are any. Corrupt heads are reported
/// as errors after the list.
pub(super) fn print_intervals(
    global: &Global,
    repository: &Repository,
    separator: &str,
) -> Result<(), CliError> {
    let timeline = block_on(async { Ok(repository.timeline().await?) })?;
    let text = super::intervals::show(&timeline, global.output);
    if !text.is_empty() {
        write!(io::stdout(), "{separator}{text}")?;
    }
    timeline.unreadable.into_iter().map(CliError::from).reduce(CliError::and).map_or(Ok(()), Err)
}

fn show(backups: &[Manifest], format: Format) -> String {
    let totals = |backup: &Manifest| {
        let pairs: u64 = backup.chunks().map(|chunk| chunk.pairs).sum();
        (pairs, backup.chunks().map(|chunk| chunk.bytes).sum::<u64>())
    };
    let rows = backups.iter().map(|backup| {
        let (pairs, bytes) = totals(backup);
        let cluster = backup.header.cluster.to_string();
        vec![pairs.to_string(), output::bytes(bytes), cluster, backup.header.name()]
    });

    match format {
        Format::Json => {
            let line = |backup: &Manifest| {
                let header = backup.header;
                let (pairs, bytes) = totals(backup);
                let line = json!({
                    "backup": header.name(), "cluster": header.cluster.0, "timestamp": header.backup_ts.0,
                    "api": header.api.name(), "keys": pairs, "bytes": bytes, "partial": header.is_partial(),
                    "keyspaces": backup.keyspaces.iter().map(|keyspace| &keyspace.name).collect::<Vec<_>>(),
                });
                format!("{line}\n")
            };
            backups.iter().map(line).collect()
        }
        Format::Plain => backups.iter().map(|backup| backup.header.name() + "\n").collect(),
        Format::Table => {
            let columns = [
                ("KEYS", Align::Right),
                ("SIZE", Align::Right),
                ("CLUSTER", Align::Right),
                ("BACKUP", Align::Left),
            ];
            table(&columns, rows)
        }
    }
}

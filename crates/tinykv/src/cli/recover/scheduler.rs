//! `tinykv recover scheduler`: collects metadata from the stores, prints the reconstructed cluster
//! state, and writes a new scheduler data directory.

use std::{
    io::{self, Write as _},
    path::PathBuf,
};

use backup::{Manifest, format_time};
use clap::Args;
use serde_json::json;
use server::{
    Roles, StartError,
    config::{Base, Flag},
    recovery::{self, BackedUp, RebuildError, Rebuilt, Survivor},
};
use types::{ClusterId, Code, KeyMode, KeyRange, PeerRole, StoreId};

use super::lost_state;
use crate::cli::{
    CliError, Format, Global,
    backup::existing_repository,
    config,
    confirm::confirm,
    connection::block_on,
    key,
    output::{Align, count, escape, table, warn},
};

/// Arguments for `tinykv recover scheduler`.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:\n  tinykv recover scheduler --data sched --stores \
     10.0.0.1:20160,10.0.0.2:20160,10.0.0.3:20160\n  tinykv recover scheduler --data \
     tinykv-data        for a stopped node that ran both a scheduler and a store\n\n\
     Include every store, because the new scheduler gets only the metadata that these stores \
     report. Running stores reconnect automatically if the new scheduler listens on the old \
     scheduler's address.")]
pub(super) struct SchedulerArgs {
    /// Data directory for the new scheduler [default: ./tinykv-data]. If the directory contains
    /// stopped stores, their metadata is read too.
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Comma-separated addresses of the running stores.
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
    stores: Vec<String>,
    /// Data directory of additional stopped stores to read. May be repeated.
    #[arg(long, value_name = "DIR")]
    store_data: Vec<PathBuf>,
    /// Take keyspaces, placement rules, label rules and resource groups from this cluster's newest
    /// backup in a directory or s3://BUCKET/PREFIX. No keys are restored.
    #[arg(long, value_name = "DIR")]
    backup: Option<PathBuf>,
    /// Key file of an encrypted backup repository.
    #[arg(long, visible_alias = "key-file", value_name = "FILE", env = "TINYKV_BACKUP_KEY_FILE")]
    backup_key_file: Option<PathBuf>,
    /// Skip the confirmation prompt.
    #[arg(long)]
    yes: bool,
}

/// Runs `tinykv recover scheduler`.
pub(super) fn run(global: &Global, args: SchedulerArgs) -> Result<(), CliError> {
    let flag = |data: &PathBuf| Flag::new("--data", "node.data-dir", data.display().to_string());
    let flags = args.data.iter().map(flag).collect();
    let loaded =
        config::load(global, Base::Server, Roles { scheduler: true, store: false }, flags)?;
    let data = loaded.config.node.data_dir.clone();
    let replicas = loaded.config.replication.max_replicas;
    let masters = loaded.config.master_keys().map_err(to_cli_error)?;

    let (mut survivors, failures) = block_on(query_stores(global, &args.stores))?;
    for dir in std::iter::once(&data).chain(&args.store_data) {
        for (store_dir, store) in recovery::stores_in(dir).map_err(to_cli_error)? {
            if survivors.iter().all(|survivor| survivor.inventory.store_id != store) {
                survivors
                    .push(recovery::read_store(&store_dir, &masters).map_err(read_store_error)?);
            }
        }
    }

    let rebuilt = recovery::rebuild(&survivors).map_err(|error| {
        if let RebuildError::LevelTooHigh(_) = error {
            return CliError::new(Code::Unsupported, error.to_string())
                .with_remedy("run this command with the stores' version of tinykv");
        }
        let error = CliError::new(Code::SchedulerLost, error.to_string())
            .with_cause(
                "The scheduler can be rebuilt only from metadata reported by stores that all \
                 belong to the same cluster.",
            )
            .with_remedy(
                "list all stores of the cluster, and no others, with --stores HOST:PORT,HOST:PORT",
            );
        failures.iter().cloned().fold(error, CliError::and)
    })?;

    check_quorum_is_lost(global, &loaded.config, rebuilt.cluster_id)?;
    let backup = read_backup(global, &args, rebuilt.cluster_id)?;

    let plan = match global.output {
        Format::Json => to_json(&rebuilt, &survivors, backup.as_ref()),
        Format::Table | Format::Plain => to_text(&rebuilt, backup.as_ref()),
    };
    io::stdout().lock().write_all(plan.as_bytes())?;
    for failure in &failures {
        let text = failure.to_text(global.color.stderr());
        io::stderr().lock().write_all(text.as_bytes())?;
    }
    warn_about_replicas(global, &rebuilt, replicas);

    confirm(
        args.yes,
        &format!("Write the recovered scheduler state to {}/scheduler?", data.display()),
    )?;
    let backed_up = match backup {
        Some(Manifest { keyspaces, policies, .. }) => BackedUp { keyspaces, policies },
        None => BackedUp::default(),
    };
    recovery::write_scheduler(&data, rebuilt, backed_up, replicas, &masters)
        .map_err(to_cli_error)?;
    let data = data.display();
    writeln!(
        io::stderr().lock(),
        "{data}/scheduler is ready. Start it on the old scheduler's address: tinykv start --roles \
         scheduler --data {data}"
    )?;
    Ok(())
}

/// Fails if the cluster still has a scheduler leader. A rebuilt scheduler would compete with it for
/// the stores, and both would allocate IDs and timestamps.
fn check_quorum_is_lost(
    global: &Global,
    config: &server::config::Config,
    cluster: ClusterId,
) -> Result<(), CliError> {
    let known = &config.scheduler;
    let endpoints =
        [&global.endpoints()[..], &known.endpoints, &known.initial_cluster, &known.join].concat();
    let security = config::security(global)?;
    let found =
        block_on(async { Ok(recovery::find_leader(&endpoints, cluster, &security).await) })?;
    let Some(endpoint) = found else { return Ok(()) };

    let message =
        format!("cannot rebuild the scheduler: {endpoint} still serves cluster {cluster}");
    Err(CliError::new(Code::InvalidRequest, message).with_remedy(
        "start the lost member with an empty scheduler directory, so that it joins the others",
    ))
}

/// Fetches metadata from the stores at `addresses`. Returns the responses, and an error for each
/// store that did not respond.
async fn query_stores(
    global: &Global,
    addresses: &[String],
) -> Result<(Vec<Survivor>, Vec<CliError>), CliError> {
    let mut survivors = Vec::new();
    let mut failures = Vec::new();
    let security = config::security(global)?;
    for address in addresses {
        match recovery::fetch_inventory(address, None, global.timeout, &security).await {
            Ok(survivor) => survivors.push(survivor),
            Err(error) => failures.push(to_cli_error(error)),
        }
    }
    Ok((survivors, failures))
}

/// Reads the newest keyspaces and policies of `cluster`, if the arguments name a repository.
fn read_backup(
    global: &Global,
    args: &SchedulerArgs,
    cluster: ClusterId,
) -> Result<Option<Manifest>, CliError> {
    let Some(dir) = &args.backup else { return Ok(None) };
    let keys = args.backup_key_file.as_deref().map(key::read).transpose()?.unwrap_or_default();
    let repository = existing_repository(dir, &keys)?;

    let (newest, skipped) = block_on(async { Ok(repository.newest_metadata(cluster).await?) })?;
    for error in skipped {
        warn(global, &format!("newer keyspaces and policies may be missing: {error}"));
    }
    if newest.header.is_partial() {
        warn(global, "the backup has format 1, which contains no keyspace names");
    }
    Ok(Some(newest))
}

/// Warns about replicas that the new scheduler does not know, or may remove.
fn warn_about_replicas(global: &Global, rebuilt: &Rebuilt, replicas: usize) {
    if !rebuilt.missing.is_empty() || !rebuilt.gaps.is_empty() {
        warn(global, "some stores were not read; if they exist, add --stores or --store-data");
    }

    let surplus = rebuilt.regions.iter().filter(|region| {
        region.peers.iter().filter(|peer| peer.role == PeerRole::Voter).count() > replicas
    });
    let surplus = surplus.count();
    if surplus > 0 {
        let message = format!(
            "the scheduler will reduce {} to {}, unless a placement rule requires more; to keep \
             all replicas, add --config replication.max-replicas=N",
            count(surplus, "region"),
            count(replicas, "replica"),
        );
        warn(global, &message);
    }
}

pub(super) fn to_cli_error(error: StartError) -> CliError {
    CliError::new(error.code(), error.to_string()).with_remedy(error.remedy())
}

fn read_store_error(error: StartError) -> CliError {
    match error.code() {
        Code::DataDirLocked => to_cli_error(error)
            .with_remedy("the store is running; pass its address with --stores HOST:PORT"),
        _ => to_cli_error(error),
    }
}

/// Formats the recovery plan as human-readable text.
fn to_text(rebuilt: &Rebuilt, backup: Option<&Manifest>) -> String {
    let kind = match rebuilt.seen.key_mode {
        Some(KeyMode::Raw) => " · raw data",
        Some(KeyMode::Txn) => " · transactional data",
        None => "",
    };
    let mut out = format!(
        "cluster {} · storage.api {}{kind} · {} · {}\n",
        rebuilt.cluster_id,
        rebuilt.api_mode,
        count(rebuilt.stores.len() + rebuilt.missing.len(), "store"),
        count(rebuilt.regions.len(), "region"),
    );

    let columns = [("STORE", Align::Left), ("REGIONS", Align::Right), ("ADDRESS", Align::Left)];
    let region_count = |id: StoreId| {
        let regions = rebuilt.regions.iter().filter(|region| region.peer_on(id).is_some());
        regions.count().to_string()
    };
    let known = rebuilt.stores.iter().map(|store| {
        let address = match store.address.as_str() {
            "" => "unknown until the store starts",
            address => address,
        };
        vec![store.id.to_string(), region_count(store.id), address.to_owned()]
    });
    let missing = rebuilt.missing.iter().map(|id| {
        vec![id.to_string(), region_count(*id), "not queried, or did not respond".to_owned()]
    });
    out += &table(&columns, known.chain(missing));

    for hole in &rebuilt.gaps {
        out += &format!("! no queried store has the key range {}\n", format_range(hole));
    }

    let time = backup.map(|backup| format_time(backup.header.backup_ts));
    out += &match backup.zip(time.as_ref()) {
        Some((backup, time)) => format!(
            "from the backup, as of {time}: {} and {}\n",
            count(backup.keyspaces.len(), "keyspace"),
            count(backup.policies.len(), "policy definition"),
        ),
        None => "! add --backup DIR to take keyspaces and policies from a backup\n".to_owned(),
    };
    out += "! cannot be recovered from the stores:\n";
    for (state, action) in lost_state::list(time.as_deref()) {
        out += &format!("  - {state}. {action}\n");
    }
    out
}

/// Formats the recovery plan as a single JSON object.
fn to_json(rebuilt: &Rebuilt, survivors: &[Survivor], backup: Option<&Manifest>) -> String {
    let queried: Vec<_> = survivors.iter().map(|survivor| survivor.inventory.store_id.0).collect();
    let missing: Vec<_> = rebuilt.missing.iter().map(|id| id.0).collect();
    let holes: Vec<_> = rebuilt.gaps.iter().map(format_range).collect();

    let time = backup.map(|backup| format_time(backup.header.backup_ts));
    let lost: Vec<_> = lost_state::list(time.as_deref())
        .into_iter()
        .map(|(state, action)| json!({ "state": state, "action": action }))
        .collect();
    let backup = backup.map(|Manifest { keyspaces, policies, .. }| {
        json!({ "time": time, "keyspaces": keyspaces.len(), "policies": policies.len() })
    });

    let plan = json!({
        "cluster_id": rebuilt.cluster_id.0,
        "api_mode": rebuilt.api_mode.name(),
        "key_mode": rebuilt.seen.key_mode.map(KeyMode::name),
        "stores": queried,
        "missing_stores": missing,
        "regions": rebuilt.regions.len(),
        "holes": holes,
        "feature_level": rebuilt.level.0,
        "backup": backup,
        "lost": lost,
    });
    format!("{plan}\n")
}

/// Formats a key range. The keys stay in their encoded form.
pub(super) fn format_range(range: &KeyRange) -> String {
    if range.end.is_empty() {
        format!("[{}, end)", escape(&range.start))
    } else {
        format!("[{}, {})", escape(&range.start), escape(&range.end))
    }
}

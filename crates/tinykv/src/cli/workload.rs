//! `tinykv top`, `locks` and `du`: print the reports of [`health::workload`].

use std::io::{self, Write as _};

use clap::{Args, Subcommand, value_parser};
use client::Client;
use health::{
    Finding,
    workload::{Cell, Ending, Monitor, SpaceScan, StoreFailure, Table},
};
use indicatif::ProgressBar;
use serde::Serialize;
use serde_json::json;
use types::Code;

use super::{
    CliError, Exit, Format, Global,
    confirm::confirm,
    connection::{block_on, connect_to_keyspace},
    data::parse_key,
    output::{self, Align},
};

/// Arguments for `tinykv top`.
#[derive(Debug, Args)]
#[command(
    after_long_help = "The stores always keep this data, for clients of any kind. Reads and writes are estimated \
         from samples. A scan counts as a read of its prefix. A key's row names the connection \
         that uses the key most. A client's row sums the connections of its host."
)]
pub(super) struct TopArgs {
    /// Number of rows in each list.
    #[arg(long, value_name = "N", default_value = "10", value_parser = value_parser!(u16).range(1..=100))]
    limit: u16,
    /// Show only this keyspace [default: the whole cluster].
    #[arg(long, value_name = "NAME")]
    keyspace: Option<String>,
}

/// Arguments for `tinykv locks`.
#[derive(Debug, Args)]
#[command(
    args_conflicts_with_subcommands = true,
    after_long_help = "The list has the 100 oldest holders. A transaction's ID is its start timestamp. A running \
         client keeps renewing the TTL of its locks. TiDB lists its sessions' transactions under the \
         same ID in information_schema.cluster_tidb_trx."
)]
pub(super) struct LocksArgs {
    #[command(subcommand)]
    action: Option<LocksAction>,
    /// Show only this keyspace [default: the whole cluster].
    #[arg(long, value_name = "NAME")]
    keyspace: Option<String>,
}

#[derive(Debug, Subcommand)]
enum LocksAction {
    /// Roll a transaction back, and release its locks. Needs the role admin.
    ///
    /// The transaction's client gets an error when it commits. If the transaction has already
    /// committed, the command commits its remaining locks instead.
    ///
    /// The command cannot tell a client that never commits, such as a holder of TiDB's GET_LOCK.
    /// That client continues as if it held its locks, while another client can take them. End the
    /// client's session instead, in TiDB with KILL.
    End {
        /// The transaction's start timestamp, from `tinykv locks`.
        transaction: u64,
        /// Skip the confirmation prompt.
        #[arg(long)]
        yes: bool,
    },
}

/// Arguments for `tinykv du`.
#[derive(Debug, Args)]
#[command(after_long_help = "Examples:\n  tinykv du          compare user/, order/ and so on\n  \
         tinykv du user/    compare user/1/, user/2/ and so on\n\n\
         The command scans one replica of the keys in the background, so its time grows with their \
         size. `tinykv regions` shows estimates at once.\n\n\
         The number in TiDB's prefix [table 114 row] is the ID of a table or of a partition. Look it \
         up in information_schema.tables and information_schema.partitions.")]
pub(super) struct DuArgs {
    /// Measure only the keys with this prefix, which may be one that the command has printed.
    #[arg(value_parser = |text: &str| parse_key(text).map(|_| text.to_owned()))]
    prefix: Option<String>,
    /// Number of prefixes to show.
    #[arg(long, value_name = "N", default_value = "20", value_parser = value_parser!(u16).range(1..=2000))]
    limit: u16,
    /// Measure only this keyspace [default: the whole cluster, or DEFAULT with a prefix].
    #[arg(long, value_name = "NAME")]
    keyspace: Option<String>,
}

/// A cluster, and the ID of the keyspace that the user has named.
struct Target {
    client: Client,
    monitor: Monitor,
    keyspace: Option<u32>,
}

async fn connect(global: &Global, keyspace: Option<&str>) -> Result<Target, CliError> {
    let client = connect_to_keyspace(global, keyspace).await?;
    let monitor = Monitor::connect(&client, global.timeout).await?;
    let keyspace = keyspace.and(client.layout().keyspace());
    Ok(Target { client, monitor, keyspace })
}

/// Runs `tinykv top`.
pub(super) fn top(global: &Global, args: &TopArgs) -> Result<(), CliError> {
    block_on(async {
        let Target { monitor, keyspace, .. } = connect(global, args.keyspace.as_deref()).await?;
        let top = monitor.top(keyspace, args.limit.into()).await;
        if top.failures.len() < monitor.stores.len() {
            print(global, &top, &top.tables())?;
        }
        check_complete(&top.failures)
    })
}

/// Runs `tinykv locks`.
pub(super) fn locks(global: &Global, args: &LocksArgs) -> Result<(), CliError> {
    if let Some(LocksAction::End { transaction, yes }) = args.action {
        let question = format!(
            "A client that never commits, such as a holder of TiDB's GET_LOCK, will not notice that \
             it has lost its locks. Prefer to end its session, in TiDB with KILL.\n\
             Roll back transaction {transaction}, unless it has committed?"
        );
        confirm(yes, &question)?;
        return block_on(end(global, transaction));
    }

    block_on(async {
        let Target { client, monitor, keyspace } =
            connect(global, args.keyspace.as_deref()).await?;
        let locks = monitor.locks(keyspace, client.timestamp().await?.physical_ms()).await;
        if locks.failures.len() < monitor.stores.len() {
            print(global, &locks, &[locks.holder_table(), locks.waiter_table()])?;
        }
        for warning in &locks.warnings {
            output::warn(global, warning);
        }
        check_complete(&locks.failures)
    })
}

async fn end(global: &Global, start_ts: u64) -> Result<(), CliError> {
    let monitor = connect(global, None).await?.monitor;
    let Ending { locks, commit_ts, is_rolled_back, failures } =
        monitor.end_transaction(start_ts).await;
    if locks == 0 {
        check_complete(&failures)?;
        let message = format!("transaction {start_ts} holds no locks");
        return Err(CliError::new(Code::InvalidRequest, message)
            .with_cause("The transaction has ended, or the timestamp is wrong.")
            .with_remedy("run `tinykv locks` to list the transactions")
            .with_exit(Exit::NotFound));
    }

    let (outcome, text) = match (commit_ts, is_rolled_back) {
        (1.., _) => ("committed", "had already committed"),
        (0, true) => ("rolled_back", "is rolled back"),
        (0, false) => ("released", "had only leftover pessimistic locks"),
    };
    if global.output == Format::Json {
        writeln!(io::stdout(), "{}", json!({ "outcome": outcome, "locks": locks }))?;
    } else {
        let locks = output::count(locks as usize, "lock");
        writeln!(io::stdout(), "transaction {start_ts} {text}; resolved {locks}")?;
    }
    check_complete(&failures)
}

/// Runs `tinykv du`.
pub(super) fn du(global: &Global, args: DuArgs) -> Result<(), CliError> {
    block_on(async {
        let Target { monitor, keyspace, .. } = connect(global, args.keyspace.as_deref()).await?;
        let mut scan = SpaceScan::new(&monitor.keys, keyspace, &args.prefix.unwrap_or_default())
            .map_err(|reason| {
                CliError::new(Code::InvalidRequest, format!("invalid prefix: {reason}"))
            })?;

        let progress =
            if global.quiet { ProgressBar::hidden() } else { ProgressBar::new_spinner() };
        while !scan.is_complete() {
            scan.advance(&monitor).await.map_err(|(code, finding)| error(code, finding))?;
            progress.set_message(format!("scanned {}", output::bytes(scan.bytes())));
        }
        progress.finish_and_clear();

        let report = scan.report(&monitor.keys, args.limit.into());
        print(global, &report, &[report.table()])
    })
}

/// Fails if any store is missing from a result, so that a script does not take it for complete.
fn check_complete(failures: &[StoreFailure]) -> Result<(), CliError> {
    let mut findings: Vec<_> = failures.iter().map(|it| (it.code(), it.finding())).collect();
    findings.dedup();
    let errors = findings.into_iter().map(|(code, finding)| error(code, finding));
    errors.reduce(CliError::and).map_or(Ok(()), Err)
}

fn error(code: Code, finding: Finding) -> CliError {
    CliError::new(code, finding.message).with_remedy(finding.remedy.unwrap_or_default())
}

fn print(global: &Global, report: &impl Serialize, tables: &[Table]) -> Result<(), CliError> {
    let text = match global.output {
        Format::Json => format!("{}\n", json!(report)),
        Format::Plain => tables.iter().map(plain).collect(),
        Format::Table => Vec::from_iter(tables.iter().map(aligned)).join("\n"),
    };
    Ok(io::stdout().lock().write_all(text.as_bytes())?)
}

/// Formats each row with the table's name in front, and numbers without units.
fn plain(table: &Table) -> String {
    let cell = |cell: &Cell| cell.number().map_or_else(|| cell.text(), |n| n.to_string());
    let line = |row: &Vec<Cell>| {
        format!("{}\t{}\n", table.id, Vec::from_iter(row.iter().map(cell)).join("\t"))
    };
    table.rows.iter().map(line).collect()
}

fn aligned(table: &Table) -> String {
    if table.rows.is_empty() {
        return format!("{}\n{}\n", table.title, table.if_empty);
    }

    // The name comes last, because its width varies most.
    let order = [table.details(), vec![table.name]].concat();
    let headings: Vec<_> = table.columns.iter().map(|heading| heading.to_uppercase()).collect();
    let align = |index| if table.is_numeric(index) { Align::Right } else { Align::Left };
    let columns: Vec<_> = order.iter().map(|&index| (&headings[index][..], align(index))).collect();
    let rows = table.rows.iter().map(|row| order.iter().map(|&index| row[index].text()).collect());
    format!("{}\n{}", table.title, output::table(&columns, rows))
}

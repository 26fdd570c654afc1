//! `tinykv ok-to-stop`: asks the scheduler whether nodes can stop without the loss of a quorum.

use std::{
    io::{self, Write as _},
    time::Duration,
};

use clap::{ArgGroup, Args};
use client::admin::{AdminClient, AdminError};
use health::api::StopVerdict;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::{CliError, Exit, Format, Global, connection::block_on, output, pd};

/// The delay between two checks with `--wait`.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Arguments for `tinykv ok-to-stop`.
#[derive(Debug, Args)]
#[command(
    group(ArgGroup::new("nodes").required(true).multiple(true)),
    after_long_help = "Exits with 0 if all given nodes can stop together, 8 if they cannot, and 4 if no scheduler responds.\n\n\
        Examples:\n  tinykv ok-to-stop --store 4\n  tinykv ok-to-stop --host 10.0.0.2 --wait 10m"
)]
pub(super) struct OkToStopArgs {
    /// IDs or addresses of stores, separated by commas.
    #[arg(long, group = "nodes", value_delimiter = ',')]
    store: Vec<String>,
    /// IDs, names or addresses of scheduler members, separated by commas.
    #[arg(long, group = "nodes", value_delimiter = ',')]
    scheduler: Vec<String>,
    /// Machines, separated by commas. Selects every node that advertises an address on the host.
    #[arg(long, group = "nodes", value_delimiter = ',')]
    host: Vec<String>,
    /// Repeat the check for up to this long, until the nodes can stop.
    #[arg(long, value_name = "DURATION", value_parser = output::parse_duration)]
    wait: Option<Duration>,
}

/// Runs `tinykv ok-to-stop`, and prints the last verdict.
pub(super) fn run(global: &Global, args: &OkToStopArgs) -> Result<(), CliError> {
    let mut query = Vec::new();
    for (kind, values) in
        [("store", &args.store), ("scheduler", &args.scheduler), ("host", &args.host)]
    {
        query.extend(values.iter().map(|value| format!("{kind}={}", pd::path_segment(value))));
    }
    let path = format!("/pd/api/v1/ok-to-stop?{}", query.join("&"));

    let verdict = block_on(async {
        let started_at = Instant::now();
        let mut last_reason = String::new();
        loop {
            // The timeout grows, so that the check of a very large cluster eventually fits.
            let timeout = global.timeout.max(started_at.elapsed() / 2);
            let result = check(&pd::admin(&Global { timeout, ..global.clone() })?, &path).await;
            let reason = match &result {
                _ if started_at.elapsed() >= args.wait.unwrap_or_default() => return result,
                Ok(StopVerdict { reasons, .. }) if !reasons.is_empty() => reasons[0].clone(),
                Err(error) if error.exit() == Exit::Unreachable => error.to_string(),
                _ => return result,
            };
            if reason != last_reason && !global.quiet {
                writeln!(io::stderr(), "waiting: {reason}")?;
            }
            last_reason = reason;
            sleep(RETRY_INTERVAL).await;
        }
    })?;

    let nodes = verdict.nodes.join(", ");
    if global.output == Format::Json {
        writeln!(io::stdout(), "{}", json!(verdict))?;
    } else if !verdict.ok {
        writeln!(io::stdout(), "not ok to stop {nodes}\n- {}", verdict.reasons.join("\n- "))?;
    } else if !global.quiet {
        writeln!(io::stdout(), "ok to stop {nodes}")?;
    }
    if verdict.ok { Ok(()) } else { Err(CliError::silent(Exit::Unhealthy)) }
}

async fn check(admin: &AdminClient, path: &str) -> Result<StopVerdict, CliError> {
    match admin.get(path).await {
        Ok(verdict) => Ok(verdict),
        Err(AdminError::Rejected { status: 409, message, .. })
            if let Ok(verdict) = serde_json::from_str(&message) =>
        {
            Ok(verdict)
        }
        Err(error @ AdminError::Rejected { status: 500.., .. }) => {
            Err(CliError::from(error).with_exit(Exit::Unreachable))
        }
        Err(error) => Err(CliError::from(error)
            .with_remedy_if_invalid("list the nodes with `tinykv stores` and `tinykv scheduler`")),
    }
}

//! `tinykv probe`: checks whether one node is ready or live, for container health checks and
//! restart scripts.

use std::{
    io::{self, Write as _},
    time::Duration,
};

use clap::Args;
use client::{dial::host_port_for, shell::http};
use serde_json::json;
use tls::Security;
use tokio::time::{Instant, sleep};

use super::{CliError, Exit, Format, Global, config, connection::block_on, output};

/// The delay between two attempts with `--wait`.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Arguments for `tinykv probe`.
#[derive(Debug, Args)]
#[command(
    after_long_help = "Exits with 0 if the probe succeeds, 8 if it fails, and 4 if the node does not respond.\n\n\
        Examples:\n  tinykv probe 10.0.0.1:2379               check that a scheduler is ready\n  \
        tinykv probe 10.0.0.1:20180 --wait 10m   wait until a restarted store has caught up"
)]
pub(super) struct ProbeArgs {
    /// Address of a scheduler, or status address of a store. With the prefix http://, the probe
    /// uses no certificate even if one is configured.
    #[arg(value_name = "HOST:PORT")]
    address: String,
    /// Check only that the process responds (/livez instead of /readyz).
    #[arg(long)]
    live: bool,
    /// Repeat a failed probe for up to this long.
    #[arg(long, value_name = "DURATION", value_parser = output::parse_duration)]
    wait: Option<Duration>,
}

/// Runs `tinykv probe`, and prints the node's response.
pub(super) fn run(global: &Global, args: &ProbeArgs) -> Result<(), CliError> {
    let is_plaintext = args.address.starts_with("http://");
    let security = if is_plaintext { Security::default() } else { config::security(global)? };
    let address = host_port_for(&args.address, &security)?;
    let request = if args.live { "GET /livez" } else { "GET /readyz?verbose" };

    let (exit, text) = block_on(async {
        let started_at = Instant::now();
        loop {
            let response = http::send(&security, address, request, "", global.timeout).await;
            let (exit, text) = interpret(address, response);
            if exit == Exit::Ok || started_at.elapsed() >= args.wait.unwrap_or_default() {
                return Ok((exit, text));
            }
            sleep(RETRY_INTERVAL).await;
        }
    })?;

    let text = text.trim_end();
    if global.output == Format::Json {
        let report = json!({ "address": address, "ok": exit == Exit::Ok, "detail": text });
        writeln!(io::stdout(), "{report}")?;
    } else if exit != Exit::Ok || !global.quiet {
        writeln!(io::stdout(), "{text}")?;
    }
    if exit == Exit::Ok { Ok(()) } else { Err(CliError::silent(exit)) }
}

/// Returns the exit code and the text to print for a probe's outcome.
fn interpret(address: &str, response: io::Result<http::Response>) -> (Exit, String) {
    let reason = match response {
        Ok(response) if response.is_success() => return (Exit::Ok, response.body),
        Ok(response) if response.status != 0 => return (Exit::Unhealthy, response.body),
        Ok(_) => "invalid HTTP response".to_owned(),
        Err(error) => error.to_string(),
    };
    let text =
        format!("- no scheduler or status port responds at {address}: {reason}\nunreachable");
    (Exit::Unreachable, text)
}

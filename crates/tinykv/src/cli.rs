//! The `tinykv` command-line interface: argument parsing, output and exit codes.
//!
//! Data goes to stdout, and everything else goes to stderr. Each subcommand has its own module,
//! which defines the arguments and a `run` function. Subcommands return their errors, and [`main`]
//! prints them.

mod backup;
mod barriers;
mod cert;
mod competition;
mod config;
mod confirm;
mod connection;
mod copy;
pub mod course;
mod data;
mod debug;
mod doctor;
mod error;
mod exchange;
mod explain;
mod gc;
mod help;
mod key;
mod key_hints;
mod key_mode;
mod keyspaces;
mod level;
mod ok_to_stop;
mod operators;
mod output;
mod pd;
mod placement;
mod port_owner;
mod probe;
mod process;
mod recover;
mod regions;
mod run;
mod scheduler;
mod shell;
mod status;
mod stores;
mod verify;
mod watch;
mod workload;

use std::{process::ExitCode, time::Duration};

use clap::{Args, Parser, Subcommand};
use types::parse::address;

pub use error::{CliError, Exit};
pub use output::Format;
pub use process::set_memory_pressure_hook;

/// A TiKV-compatible transactional key-value store.
#[derive(Debug, Parser)]
#[command(name = "tinykv", version, propagate_version = true, max_term_width = 100)]
struct Cli {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    command: Command,
}

/// Options shared by all subcommands.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Global options")]
pub struct Global {
    /// Scheduler addresses or URLs, separated by commas or spaces [default: the scheduler.endpoints
    /// setting, or 127.0.0.1:2379].
    #[arg(
        short = 'e',
        long = "endpoints",
        global = true,
        env = "TINYKV_ENDPOINTS",
        value_name = "HOST:PORT"
    )]
    pub named_endpoints: Vec<String>,
    /// Output format.
    #[arg(short = 'o', long, global = true, value_enum, default_value_t = Format::Table)]
    pub output: Format,
    /// Timeout for each request, including retries.
    #[arg(long, global = true, value_name = "DURATION", default_value = "10s", value_parser = output::parse_duration)]
    pub timeout: Duration,
    /// Path to the CA certificates used to verify the cluster's certificates. Enables TLS.
    #[arg(long = "ca", global = true, value_name = "FILE", help_heading = "Global TLS options")]
    pub ca_path: Option<std::path::PathBuf>,
    /// Path to the TLS certificate that identifies this client or node.
    #[arg(long = "cert", global = true, value_name = "FILE", help_heading = "Global TLS options")]
    pub cert_path: Option<std::path::PathBuf>,
    /// Path to the private key of the TLS certificate.
    #[arg(long = "key", global = true, value_name = "FILE", help_heading = "Global TLS options")]
    pub key_path: Option<std::path::PathBuf>,
    /// Path to a TOML configuration file.
    #[arg(long, global = true, env = "TINYKV_CONFIG_FILE", value_name = "FILE")]
    pub config_file: Option<std::path::PathBuf>,
    /// Override a setting by its full name, e.g. log.level=debug. May be repeated.
    #[arg(long = "config", global = true, value_name = "KEY=VALUE")]
    pub settings: Vec<String>,
    /// Increase log verbosity (-v for debug, -vv for trace).
    #[arg(short, long, global = true, action = clap::ArgAction::Count)]
    pub verbose: u8,
    /// Suppress informational messages, and log only errors.
    #[arg(short, long, global = true)]
    pub quiet: bool,
    /// When to use coloured output. With auto, setting NO_COLOR disables colours.
    #[arg(long, global = true, value_enum, default_value_t = output::Color::Auto)]
    pub color: output::Color,
}

impl Global {
    /// Returns the scheduler endpoints. `--endpoints` takes precedence over the
    /// `scheduler.endpoints` setting, which defaults to localhost.
    pub fn endpoints(&self) -> Vec<String> {
        // Strip the `http://` scheme. Pass `https://` URLs and invalid addresses through unchanged,
        // because the client validates them and reports any error.
        let normalise = |lists: &[String]| -> Vec<String> {
            let addresses = lists.iter().flat_map(|text| address::split_list(text));
            addresses.map(|text| address::host_port(text).unwrap_or(text).to_owned()).collect()
        };
        let from_flag = normalise(&self.named_endpoints);
        if !from_flag.is_empty() {
            return from_flag;
        }

        // If the settings are invalid, return no endpoints. The caller gets the error later, when
        // it loads the TLS settings.
        config::client_settings(self)
            .map(|settings| normalise(&settings.endpoints))
            .unwrap_or_default()
    }
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Start a complete development cluster in a single process.
    Dev(run::DevArgs),
    /// Start a node that runs a scheduler, a store, or both.
    Start(run::StartArgs),
    /// Print the value of a key.
    Get(data::GetArgs),
    /// Set the value of a key.
    #[command(visible_alias = "set")]
    Put(data::PutArgs),
    /// Delete a key, or all keys with a prefix.
    #[command(visible_alias = "del")]
    Delete(data::DeleteArgs),
    /// Delete all keys in a range.
    DeleteRange(data::DeleteRangeArgs),
    /// List the keys and values in a range, in key order.
    Scan(data::ScanArgs),
    /// Count the keys in a range.
    Count(data::CountArgs),
    /// Set a key only if it has the expected value or version (compare-and-swap).
    Cas(data::CasArgs),
    /// Atomically add a number to a counter, and print the sum.
    Add(data::AddArgs),
    /// Print the remaining time to live (TTL) of a key.
    Ttl(data::TtlArgs),
    /// Set, extend or remove the TTL of a key, and keep its value.
    Expire(data::ExpireArgs),
    /// Print the changes to the keys with a prefix as they happen.
    Watch(watch::WatchArgs),
    /// Export keys and values as JSON Lines or CSV.
    Export(exchange::ExportArgs),
    /// Import keys and values from JSON Lines or CSV.
    Import(exchange::ImportArgs),
    /// Copy the keys of a live TiKV or tinykv cluster into this cluster.
    Copy(copy::CopyArgs),
    /// Start an interactive shell, or run a script from standard input.
    Shell(shell::ShellArgs),
    /// Show the health of the cluster.
    Status(status::StatusArgs),
    /// Show hot and contended keys, costly reads, heavy clients and slow requests.
    Top(workload::TopArgs),
    /// List the transactions that hold or wait for locks, or end one.
    Locks(workload::LocksArgs),
    /// Show the space of each key prefix, divided into live data and old versions.
    Du(workload::DuArgs),
    /// Check whether one node is ready or live.
    Probe(probe::ProbeArgs),
    /// Check whether a store, a scheduler or a machine can stop without an outage.
    OkToStop(ok_to_stop::OkToStopArgs),
    /// List stores, decommission a store, or cancel a decommission.
    Stores(stores::StoresArgs),
    /// List regions with their key ranges, leaders and replicas.
    Regions(regions::RegionsArgs),
    /// List, set or remove the placement of a prefix, a keyspace or the cluster.
    Placement(placement::PlacementArgs),
    /// List, create or cancel region operators, such as leader transfers and splits.
    Operators(operators::OperatorsArgs),
    /// List, create, disable or archive keyspaces.
    Keyspaces(keyspaces::KeyspacesArgs),
    /// Run one round of MVCC garbage collection, or show its status.
    Gc(gc::GcArgs),
    /// List or remove GC barriers (service safe points).
    Barriers(barriers::BarriersArgs),
    /// Check that all replicas of each region hold the same data.
    Verify(verify::VerifyArgs),
    /// Diagnose problems with this machine and the cluster, and suggest fixes.
    Doctor(doctor::DoctorArgs),
    /// Collect diagnostic data for a bug report.
    Debug(debug::DebugArgs),
    /// Show the cluster's feature level, or raise it to finalize an upgrade.
    Level(level::LevelArgs),
    /// Show whether the cluster holds raw or transactional keys, or release that choice.
    KeyMode(key_mode::KeyModeArgs),
    /// List or remove scheduler members, or transfer the scheduler's leadership.
    Scheduler(scheduler::SchedulerArgs),
    /// Back up the cluster to a directory or S3, or list, verify and prune backups.
    Backup(backup::BackupArgs),
    /// Restore data from a backup.
    Restore(backup::RestoreArgs),
    /// Recover from quorum loss or a lost scheduler.
    Recover(recover::RecoverArgs),
    /// Create a CA and issue TLS certificates for nodes and clients.
    Cert(cert::CertArgs),
    /// Create or rotate a key file, which encrypts data directories and backups.
    Key(key::KeyArgs),
    /// Run a benchmark and report throughput and latency.
    Bench(bench::BenchArgs),
    /// Read or change the cluster's settings, or validate a configuration file.
    Config(config::ConfigArgs),
    /// Show the cause and remedy of an error code.
    Explain(explain::ExplainArgs),
    /// Generate a shell completion script.
    Completions(explain::CompletionsArgs),
    /// Write man pages to a directory.
    Man(explain::ManArgs),
    /// Print the version, build profile and enabled features.
    Version,
}

/// Runs the `tinykv` command line. If the process was invoked as `tinykv-server` or
/// `tinyscheduler-server`, runs that TinyKV course binary instead.
pub fn main() -> ExitCode {
    if let Some(entry_point) = course::entry_point_for_argv0() {
        return entry_point();
    }

    let cli = help::parse();
    let global = &cli.global;
    let result = match cli.command {
        Command::Dev(args) => run::dev(global, args),
        Command::Start(args) => run::start(global, args),
        Command::Get(args) => data::get(global, args),
        Command::Put(args) => data::put(global, args),
        Command::Delete(args) => data::delete(global, args),
        Command::DeleteRange(args) => data::delete_range(global, args),
        Command::Scan(args) => data::scan(global, args),
        Command::Count(args) => data::count(global, args),
        Command::Cas(args) => data::cas(global, args),
        Command::Add(args) => data::add(global, args),
        Command::Ttl(args) => data::ttl(global, args),
        Command::Expire(args) => data::expire(global, args),
        Command::Watch(args) => watch::run(global, &args),
        Command::Export(args) => exchange::export(global, args),
        Command::Import(args) => exchange::import(global, args),
        Command::Copy(args) => copy::run(global, &args),
        Command::Shell(args) => shell::run(global, args),
        Command::Status(args) => status::run(global, args),
        Command::Top(args) => workload::top(global, &args),
        Command::Locks(args) => workload::locks(global, &args),
        Command::Du(args) => workload::du(global, args),
        Command::Probe(args) => probe::run(global, &args),
        Command::OkToStop(args) => ok_to_stop::run(global, &args),
        Command::Stores(args) => stores::run(global, args),
        Command::Regions(args) => regions::run(global, args),
        Command::Placement(args) => placement::run(global, args),
        Command::Operators(args) => operators::run(global, args),
        Command::Keyspaces(args) => keyspaces::run(global, args),
        Command::Gc(args) => gc::run(global, args),
        Command::Barriers(args) => barriers::run(global, args),
        Command::Verify(args) => verify::run(global, &args),
        Command::Doctor(args) => doctor::run(global, args),
        Command::KeyMode(args) => key_mode::run(global, args),
        Command::Debug(args) => debug::run(global, args),
        Command::Level(args) => level::run(global, args),
        Command::Scheduler(args) => scheduler::run(global, args),
        Command::Backup(args) => backup::run(global, args),
        Command::Restore(args) => backup::restore(global, args),
        Command::Recover(args) => recover::run(global, args),
        Command::Bench(args) => match args.competition() {
            Some(args) => competition::run(global, *args),
            None => bench(global, args),
        },
        Command::Cert(args) => cert::run(global, args),
        Command::Key(args) => key::run(global, args),
        Command::Config(args) => config::run(global, args),
        Command::Explain(args) => explain::explain(global, args),
        Command::Completions(args) => explain::completions::<Cli>(args),
        Command::Man(args) => explain::man::<Cli>(&args),
        Command::Version => explain::version(global),
    };

    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => error.report(global),
    }
}

fn bench(global: &Global, args: bench::BenchArgs) -> Result<(), CliError> {
    let args = args.with_security(config::security(global)?);
    Ok(bench::run(args, &global.endpoints(), global.output == Format::Json)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_accept_common_notations() {
        let endpoints = |args: &[&str]| {
            let args = [&["tinykv", "status"], args].concat();
            Cli::try_parse_from(args).unwrap().global.endpoints()
        };
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "pd.endpoints = ['http://a:1', 'b:2']\nnonsense = 1").unwrap();

        for args in [
            &["-e", "a:1,b:2"][..],
            &["-e", " http://a:1/ , http://b:2"],
            &["-e", "a:1 b:2"],
            &["-e", "a:1", "-e", "b:2"],
            &["--config", "scheduler.endpoints=a:1,b:2"],
            &["--config", "scheduler.endpoints=c:3", "-e", "a:1,b:2"],
            &["--config-file", file.path().to_str().unwrap()],
        ] {
            assert_eq!(endpoints(args), ["a:1", "b:2"], "{args:?}");
        }
        assert_eq!(
            endpoints(&["-e", ""]),
            ["127.0.0.1:2379"],
            "an empty value should select the default endpoint"
        );
    }
}

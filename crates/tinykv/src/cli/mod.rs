//! The command line: what people type, what they see, and the exit codes that scripts rely on.
//!
//! Data go to stdout, everything else to stderr. Each subcommand has a file of its own: arguments on top, then
//! `run`. Errors are printed in one place, here.

mod backup;
mod barriers;
mod cert;
mod competition;
mod config;
mod confirm;
pub mod course;
mod data;
mod doctor;
mod error;
mod exchange;
mod explain;
mod level;
mod operators;
mod output;
mod pd;
mod port_owner;
mod process;
mod recover;
mod regions;
mod run;
mod scheduler;
mod shell;
mod status;
mod stores;
mod txn_data;

use std::{process::ExitCode, time::Duration};

use clap::{Args, Parser, Subcommand};
use types::typed::address;

pub use error::{CliError, Exit};
pub use output::Format;
pub use process::when_memory_is_short;

/// A TiKV-compatible transactional key-value store.
#[derive(Debug, Parser)]
#[command(name = "tinykv", version, propagate_version = true, max_term_width = 100)]
struct Cli {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    command: Command,
}

/// Options that every subcommand takes.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Global options")]
pub struct Global {
    /// Scheduler addresses or URLs, separated by commas or blanks [default: scheduler.endpoints, else 127.0.0.1:2379].
    #[arg(
        short = 'e',
        long = "endpoints",
        global = true,
        env = "TINYKV_ENDPOINTS",
        value_name = "HOST:PORT"
    )]
    pub named_endpoints: Vec<String>,
    /// How results are printed.
    #[arg(short = 'o', long, global = true, value_enum, default_value_t = Format::Table)]
    pub output: Format,
    /// How long a request may take, retries included.
    #[arg(long, global = true, value_name = "DURATION", default_value = "10s", value_parser = output::parse_duration)]
    pub timeout: Duration,
    /// Certificates of the authority that the cluster's are from; with it connections are encrypted.
    #[arg(long = "ca", global = true, value_name = "FILE", help_heading = "Global TLS options")]
    pub ca_path: Option<std::path::PathBuf>,
    /// The certificate to show.
    #[arg(long = "cert", global = true, value_name = "FILE", help_heading = "Global TLS options")]
    pub cert_path: Option<std::path::PathBuf>,
    /// Its key.
    #[arg(long = "key", global = true, value_name = "FILE", help_heading = "Global TLS options")]
    pub key_path: Option<std::path::PathBuf>,
    /// Configuration file (TOML).
    #[arg(long, global = true, env = "TINYKV_CONFIG_FILE", value_name = "FILE")]
    pub config_file: Option<std::path::PathBuf>,
    /// One setting, by its full name; may be repeated.
    #[arg(long = "config", global = true, value_name = "KEY=VALUE")]
    pub settings: Vec<String>,
    /// More log lines (-v debug, -vv trace).
    #[arg(short, long, global = true, action = clap::ArgAction::Count)]
    pub verbose: u8,
    /// Errors only.
    #[arg(short, long, global = true)]
    pub quiet: bool,
    /// Colours: auto, always, never. NO_COLOR is respected.
    #[arg(long, global = true, value_enum, default_value_t = output::Color::Auto)]
    pub color: output::Color,
}

impl Global {
    /// Where the scheduler is: as named, else as `scheduler.endpoints` says, which is this machine by default.
    pub fn endpoints(&self) -> Vec<String> {
        // The client explains what is no address, or asks for TLS in vain.
        let tidy = |texts: &[String]| -> Vec<String> {
            let each = texts.iter().flat_map(|text| address::several(text));
            each.map(|text| address::host_port(text).unwrap_or(text).to_owned()).collect()
        };
        let named = tidy(&self.named_endpoints);
        if !named.is_empty() {
            return named;
        }
        // Broken settings name no scheduler. They are reported when the certificates are looked up.
        config::client_settings(self).map(|settings| tidy(&settings.endpoints)).unwrap_or_default()
    }
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Start a whole cluster in this process.
    Dev(run::DevArgs),
    /// Start one node: scheduler, store, or both.
    Start(run::StartArgs),
    /// Print the value of a key.
    Get(data::GetArgs),
    /// Set a key.
    Put(data::PutArgs),
    /// Remove a key, or all that begin alike.
    Delete(data::DeleteArgs),
    /// Remove all keys of a range.
    DeleteRange(data::DeleteRangeArgs),
    /// List keys in order.
    Scan(data::ScanArgs),
    /// Set a key only if it has the expected value.
    Cas(data::CasArgs),
    /// Write keys and values to a file, as JSON lines or CSV.
    Export(exchange::ExportArgs),
    /// Set the keys that a file has, JSON lines or CSV.
    Import(exchange::ImportArgs),
    /// Interactive client; reads commands from standard input when that is no terminal.
    Shell(shell::ShellArgs),
    /// One-screen health of the cluster.
    Status(status::StatusArgs),
    /// List the stores; send one away, or call it back.
    Stores(stores::StoresArgs),
    /// List the regions: which keys lie where.
    Regions(regions::RegionsArgs),
    /// What is being done to regions; have something done.
    Operators(operators::OperatorsArgs),
    /// List or remove GC barriers (service safe points).
    Barriers(barriers::BarriersArgs),
    /// Look at this machine and the cluster, and say what to do.
    Doctor(doctor::DoctorArgs),
    /// The cluster's feature level; raising it ends an upgrade.
    Level(level::LevelArgs),
    /// The members of the scheduler, and which of them leads.
    Scheduler(scheduler::SchedulerArgs),
    /// Back up everything to a folder or to S3; list, verify and prune backups.
    Backup(backup::BackupArgs),
    /// Bring back what a backup has.
    Restore(backup::RestoreArgs),
    /// Bring back what more than one failure at a time has taken.
    Recover(recover::RecoverArgs),
    /// Make certificates for an encrypted cluster.
    Cert(cert::CertArgs),
    /// Load generator with a latency report.
    Bench(bench::BenchArgs),
    /// Show, check or sample the configuration.
    Config(config::ConfigArgs),
    /// Cause and remedy of an error code.
    Explain(explain::ExplainArgs),
    /// Completions for a shell.
    Completions(explain::CompletionsArgs),
    /// Write manual pages into a folder.
    Man(explain::ManArgs),
    /// Version, build and compiled-in features.
    Version,
}

/// Runs the command line of this process: that of `tinykv`, or of the course's program whose name it was started by.
pub fn main() -> ExitCode {
    if let Some(program) = course::of_this_name() {
        return program();
    }
    let cli = Cli::parse();
    let global = &cli.global;
    let result = match cli.command {
        Command::Dev(args) => run::dev(global, args),
        Command::Start(args) => run::start(global, args),
        Command::Get(args) => data::get(global, args),
        Command::Put(args) => data::put(global, args),
        Command::Delete(args) => data::delete(global, args),
        Command::DeleteRange(args) => data::delete_range(global, args),
        Command::Scan(args) => data::scan(global, args),
        Command::Cas(args) => data::cas(global, args),
        Command::Export(args) => exchange::export(global, args),
        Command::Import(args) => exchange::import(global, args),
        Command::Shell(args) => shell::run(global, args),
        Command::Status(args) => status::run(global, args),
        Command::Stores(args) => stores::run(global, args),
        Command::Regions(args) => regions::run(global, args),
        Command::Operators(args) => operators::run(global, args),
        Command::Barriers(args) => barriers::run(global, args),
        Command::Doctor(args) => doctor::run(global, args),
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
    fn endpoints_are_understood_as_people_have_them() {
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
        assert_eq!(endpoints(&["-e", ""]), ["127.0.0.1:2379"], "an empty variable is none");
    }
}

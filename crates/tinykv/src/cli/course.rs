//! The TinyKV course binaries, `tinykv-server` and `tinyscheduler-server`. They run the same server
//! as `tinykv start`, but use the course's flags and exit codes.
//!
//! They deliberately differ from the original Go binaries in a few ways:
//!
//! - They listen on the given address instead of on every interface. Any address other than
//!   loopback needs TLS or `security.insecure`.
//! - They create missing directories, and store data in `./tinykv-data` instead of a temporary
//!   directory.
//! - They shut down gracefully.
//! - They report all configuration errors at once.
//!
//! The exit codes are:
//!
//! - 0 after SIGTERM.
//! - 1 after any other signal, and for runtime failures.
//! - 2 for usage errors.
//! - 3 for configuration errors.
//! - 7 for rejected operations, such as the use of an unimplemented feature.

use std::{
    ffi::OsString,
    io::{self, Write},
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use clap::{CommandFactory, FromArgMatches, Parser};
use server::{
    Roles, Server,
    config::{self, Base, Flag, LoadError, Machine, Sources},
};

use super::{
    CliError, Exit, Format, Global,
    config::{environment, read, warning_text},
    output::{Color, Style},
    process::{self, FlagNames, Launch, StopSignal},
};
use crate::course_flags::{normalise, parse_bool};

/// Run a store, using the command-line flags of the TinyKV course. Without arguments, a new server
/// becomes standalone if its first client arrives before a scheduler.
#[derive(Debug, Parser)]
#[command(name = "tinykv-server", disable_version_flag = true, max_term_width = 100)]
#[command(
    after_help = "Flags take one or two dashes, as -x v or -x=v. The environment variable LOG_LEVEL sets \
         the log level, and TINYKV_SECTION__KEY overrides any setting."
)]
struct StoreFlags {
    /// Comma-separated list of scheduler addresses [default: 127.0.0.1:2379].
    #[arg(long, value_name = "HOST:PORT")]
    scheduler: Option<String>,
    /// Run a standalone server. The process starts its own scheduler at the -scheduler address.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", value_parser = parse_bool, action = clap::ArgAction::Set)]
    standalone: bool,
    /// Address that the store listens on and advertises [default: 127.0.0.1:20160].
    #[arg(long, value_name = "HOST:PORT")]
    addr: Option<String>,
    /// Data directory [default: ./tinykv-data].
    #[arg(long, value_name = "DIR")]
    path: Option<String>,
    /// Log level: debug, info, warn, error or fatal [default: info].
    #[arg(long, value_name = "LEVEL")]
    loglevel: Option<String>,
    /// Listen address of the HTTP status server [default: an ephemeral port on 127.0.0.1].
    #[arg(long, value_name = "HOST:PORT")]
    status_addr: Option<String>,
    /// TOML configuration file, in tinykv or TiKV format.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Write the listen addresses to this file as JSON once the server is ready.
    #[arg(long, value_name = "FILE")]
    ready_file: Option<PathBuf>,
    /// Print the version.
    #[arg(long = "V", visible_alias = "version")]
    version: bool,
}

/// Run a scheduler, using the command-line flags of the TinyKV course.
#[derive(Debug, Parser)]
#[command(name = "tinyscheduler-server", disable_version_flag = true, max_term_width = 100)]
#[command(
    after_help = "Flags take one or two dashes, as -x v or -x=v. The environment variable LOG_LEVEL sets \
         the log level, and TINYKV_SECTION__KEY overrides any setting."
)]
struct SchedulerFlags {
    /// TOML configuration file, in tinykv, TinyKV course or PD format.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Validate the configuration and exit.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", value_parser = parse_bool, action = clap::ArgAction::Set)]
    config_check: bool,
    /// Name of this scheduler member [default: pd-HOSTNAME].
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Data directory [default: ./tinykv-data].
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
    /// URL that the scheduler listens on [default: http://127.0.0.1:2379].
    #[arg(long, value_name = "URL")]
    client_urls: Option<String>,
    /// URL to advertise to clients and stores [default: same as --client-urls].
    #[arg(long, value_name = "URL")]
    advertise_client_urls: Option<String>,
    /// Listen URL for peer traffic. Accepted for compatibility and ignored.
    #[arg(long, value_name = "URL")]
    peer_urls: Option<String>,
    /// Advertised URL for peer traffic. Accepted for compatibility and ignored.
    #[arg(long, value_name = "URL")]
    advertise_peer_urls: Option<String>,
    /// Initial scheduler membership. This flag supports only a single member. To run several
    /// members, list their client URLs under scheduler.initial-cluster in a configuration file.
    #[arg(long, value_name = "NAME=URL,...")]
    initial_cluster: Option<String>,
    /// Log level: debug, info, warn, error or fatal [default: info].
    #[arg(long = "L", value_name = "LEVEL")]
    level: Option<String>,
    /// Log file [default: standard error].
    #[arg(long, value_name = "FILE")]
    log_file: Option<String>,
    /// Path to the CA certificate for TLS.
    #[arg(long, value_name = "FILE")]
    cacert: Option<String>,
    /// Path to the server's TLS certificate.
    #[arg(long, value_name = "FILE")]
    cert: Option<String>,
    /// Path to the private key of the TLS certificate.
    #[arg(long, value_name = "FILE")]
    key: Option<String>,
    /// Force a new cluster from existing data. Accepted for compatibility and ignored.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = parse_bool, action = clap::ArgAction::Set)]
    force_new_cluster: Option<bool>,
    /// Write the listen addresses to this file as JSON once the server is ready.
    #[arg(long, value_name = "FILE")]
    ready_file: Option<PathBuf>,
    /// Print the version.
    #[arg(long = "V", visible_alias = "version")]
    version: bool,
}

/// The parsed command line of either course binary.
#[derive(Debug)]
struct Invocation {
    name: &'static str,
    roles: Roles,
    flag_names: FlagNames,
    config: Option<PathBuf>,
    config_check: bool,
    flags: Vec<Flag>,
    ready_file: Option<PathBuf>,
    version: bool,
}

/// Runs `tinykv-server` with this process's command-line arguments.
pub fn tinykv_server() -> ExitCode {
    main::<StoreFlags>()
}

/// Runs `tinyscheduler-server` with this process's command-line arguments.
pub fn tinyscheduler_server() -> ExitCode {
    main::<SchedulerFlags>()
}

/// Returns the entry point of the course binary that `argv[0]` names, if any. Packages install
/// `tinykv-server` and `tinyscheduler-server` as links to `tinykv`.
pub(super) fn entry_point_for_argv0() -> Option<fn() -> ExitCode> {
    let path = std::env::args_os().next()?;
    match Path::new(&path).file_name()?.to_str()? {
        "tinykv-server" => Some(tinykv_server),
        "tinyscheduler-server" => Some(tinyscheduler_server),
        _ => None,
    }
}

/// Returns the clap definitions of both course binaries.
pub(super) fn commands() -> [clap::Command; 2] {
    [StoreFlags::command(), SchedulerFlags::command()]
}

fn main<F: CommandFactory + FromArgMatches + Into<Invocation>>() -> ExitCode {
    match parse::<F>(std::env::args_os()) {
        Ok(flags) => run(flags.into()),
        Err(error) => {
            // Print the help text or the usage error. Ignore write errors, because they cannot be
            // reported if stderr is closed.
            let _ = error.print();
            ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(Exit::Usage as u8))
        }
    }
}

fn parse<F: CommandFactory + FromArgMatches>(
    args: impl IntoIterator<Item = OsString>,
) -> Result<F, clap::Error> {
    let mut command = F::command();
    let args = normalise(&command, args);
    let matches = command.try_get_matches_from_mut(args)?;
    F::from_arg_matches(&matches).map_err(|error| error.format(&mut command))
}

impl From<StoreFlags> for Invocation {
    fn from(flags: StoreFlags) -> Invocation {
        let scheduler_setting = if flags.standalone { "scheduler.addr" } else { "pd.endpoints" };
        let settings = [
            ("-scheduler", scheduler_setting, flags.scheduler),
            ("-addr", "server.addr", flags.addr.map(expand_wildcard_addr)),
            ("-path", "node.data-dir", flags.path),
            ("-loglevel", "log.level", flags.loglevel),
            ("-status-addr", "server.status-addr", flags.status_addr),
        ];
        Invocation {
            name: "tinykv-server",
            roles: Roles { scheduler: flags.standalone, store: true },
            flag_names: FlagNames {
                scheduler_addr: "-scheduler",
                store_addr: "-addr",
                status_addr: "-status-addr",
            },
            config: flags.config,
            config_check: false,
            flags: to_overrides(settings),
            ready_file: flags.ready_file,
            version: flags.version,
        }
    }
}

impl From<SchedulerFlags> for Invocation {
    fn from(flags: SchedulerFlags) -> Invocation {
        let settings = [
            ("-name", "name", flags.name),
            ("-data-dir", "data-dir", flags.data_dir),
            ("-client-urls", "client-urls", flags.client_urls),
            ("-advertise-client-urls", "advertise-client-urls", flags.advertise_client_urls),
            ("-peer-urls", "peer-urls", flags.peer_urls),
            ("-advertise-peer-urls", "advertise-peer-urls", flags.advertise_peer_urls),
            ("-initial-cluster", "initial-cluster", flags.initial_cluster),
            ("-L", "log.level", flags.level),
            ("-log-file", "log.file", flags.log_file),
            ("-cacert", "security.ca-path", flags.cacert),
            ("-cert", "security.cert-path", flags.cert),
            ("-key", "security.key-path", flags.key),
            (
                "-force-new-cluster",
                "force-new-cluster",
                flags.force_new_cluster.map(|force| force.to_string()),
            ),
        ];
        Invocation {
            name: "tinyscheduler-server",
            roles: Roles { scheduler: true, store: false },
            flag_names: FlagNames {
                scheduler_addr: "-client-urls",
                store_addr: "-addr",
                status_addr: "-status-addr",
            },
            config: flags.config,
            config_check: flags.config_check,
            flags: to_overrides(settings),
            ready_file: flags.ready_file,
            version: flags.version,
        }
    }
}

/// Converts command-line flags into setting overrides. As in the original Go binaries, an empty
/// value selects the default.
fn to_overrides<const N: usize>(settings: [(&str, &str, Option<String>); N]) -> Vec<Flag> {
    settings
        .into_iter()
        .filter_map(|(flag, setting, value)| {
            let value = value.filter(|value| !value.is_empty())?;
            Some(Flag::new(flag, setting, value))
        })
        .collect()
}

/// Expands Go's `:20160` shorthand, which means all interfaces, to `0.0.0.0:20160`.
fn expand_wildcard_addr(addr: String) -> String {
    if addr.starts_with(':') { format!("0.0.0.0{addr}") } else { addr }
}

fn run(invocation: Invocation) -> ExitCode {
    match try_run(invocation) {
        Ok(code) => code,
        Err(error) => {
            // The original Go binaries exit with 1 on any failure. Do the same, except for usage
            // errors, configuration errors and rejected operations.
            let exit = match error.exit() {
                exit @ (Exit::Ok | Exit::Usage | Exit::Config | Exit::Refused) => exit,
                _ => Exit::Failed,
            };
            error.with_exit(exit).report(&default_global())
        }
    }
}

fn try_run(invocation: Invocation) -> Result<ExitCode, CliError> {
    let mut out = io::stdout().lock();
    if invocation.version {
        writeln!(out, "{} {}", invocation.name, env!("CARGO_PKG_VERSION"))?;
        return Ok(ExitCode::SUCCESS);
    }

    let names_scheduler = invocation.flags.iter().any(|flag| flag.flag == "-scheduler");
    let mut loaded = config::load(Sources {
        machine: Machine::detect(),
        roles: invocation.roles,
        file: invocation.config.as_deref().map(read).transpose()?,
        environment: environment(),
        flags: invocation.flags,
        ..Sources::new(Base::Course)
    })?;
    loaded.recall();
    if invocation.roles == Roles::ALL {
        loaded.check_self_contained()?;
    } else if invocation.roles.scheduler {
        loaded.check_founding().map_err(LoadError::from)?;
    }

    if invocation.config_check {
        loaded.config.check_exposure(invocation.roles).map_err(LoadError::from)?;
        for warning in &loaded.warnings {
            out.write_all(warning_text(warning).as_bytes())?;
        }
        writeln!(out, "the configuration is valid")?;
        return Ok(ExitCode::SUCCESS);
    }
    drop(out);

    let stays_standalone = !names_scheduler && Server::is_standalone(&loaded.config);
    let is_bare =
        !invocation.roles.scheduler && (std::env::args_os().len() == 1 || stays_standalone);
    let launch = Launch {
        loaded,
        roles: invocation.roles,
        ready_file: invocation.ready_file,
        is_bare,
        print_ready: false,
        interactive: false,
        color: Color::Auto.stderr() == Style::Coloured,
        flags: invocation.flag_names,
    };
    Ok(match process::run(&launch)? {
        StopSignal::Terminated => ExitCode::SUCCESS,
        StopSignal::Interrupted => Exit::Failed.into(),
    })
}

/// Returns the default global options, which error reporting needs. The course binaries have no
/// flags that set these options.
fn default_global() -> Global {
    Global {
        named_endpoints: Vec::new(),
        ca_path: None,
        cert_path: None,
        key_path: None,
        output: Format::Table,
        timeout: Duration::ZERO,
        config_file: None,
        settings: Vec::new(),
        verbose: 0,
        quiet: false,
        color: Color::Auto,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn invocation<F: CommandFactory + FromArgMatches + Into<Invocation>>(line: &str) -> Invocation {
        let args =
            std::iter::once("program").chain(line.split_ascii_whitespace()).map(OsString::from);
        parse::<F>(args).unwrap().into()
    }

    fn load_config(invocation: Invocation) -> Result<config::Loaded, LoadError> {
        config::load(Sources {
            roles: invocation.roles,
            flags: invocation.flags,
            ..Sources::new(Base::Course)
        })
    }

    #[test]
    fn store_flags_map_to_settings() {
        let line = "-scheduler http://10.0.0.1:2379,10.0.0.2:2379 --addr=127.0.0.1:20161 -path=d \
             -loglevel warn";
        let config = load_config(invocation::<StoreFlags>(line)).unwrap().config;
        assert_eq!(config.scheduler.endpoints, ["10.0.0.1:2379", "10.0.0.2:2379"]);
        assert_eq!(config.server.addr, "127.0.0.1:20161");
        assert_eq!(config.node.data_dir, PathBuf::from("d"));
        assert_eq!(config.log.level, config::LogLevel::Warn);

        let config = load_config(invocation::<StoreFlags>("-addr= -path=")).unwrap().config;
        assert_eq!(
            (config.server.addr.as_str(), config.node.data_dir),
            ("127.0.0.1:20160", "./tinykv-data".into())
        );
        let everywhere = load_config(invocation::<StoreFlags>("-addr :20160")).unwrap().config;
        assert_eq!(everywhere.server.addr, "0.0.0.0:20160");
    }

    #[test]
    fn scheduler_flags_map_to_settings() {
        let line = "-name pd -data-dir d -client-urls http://127.0.0.1:1234 -advertise-client-urls \
             http://h:1234 -peer-urls http://127.0.0.1:2380 -initial-cluster \
             pd=http://127.0.0.1:2380 -L debug -log-file f -force-new-cluster=false -config-check \
             -cacert=";
        let invocation = invocation::<SchedulerFlags>(line);
        assert!(invocation.config_check);
        let loaded = load_config(invocation).unwrap();
        assert_eq!(loaded.config.node.name, "pd");
        assert_eq!(loaded.config.scheduler.addr, "127.0.0.1:1234");
        assert_eq!(loaded.config.scheduler.advertise_addr, "h:1234");
        assert_eq!(loaded.config.log.file, PathBuf::from("f"));
        assert_eq!(loaded.warnings.len(), 1, "{:?}", loaded.warnings);
    }

    #[test]
    fn multi_member_initial_cluster_is_rejected() {
        let line = "-initial-cluster a=http://h:1,b=http://h:2";
        let error = CliError::from(load_config(invocation::<SchedulerFlags>(line)).unwrap_err());
        assert_eq!(error.exit(), Exit::Refused);
    }

    #[test]
    fn positional_arguments_and_bad_flags_are_usage_errors() {
        let parsed = |line: &str| {
            let args = std::iter::once("program").chain(line.split(' ')).map(OsString::from);
            parse::<SchedulerFlags>(args)
        };
        for line in [
            "word",
            "-L info word",
            "-adr x",
            "-force-new-cluster false",
            "-config-check=maybe",
            "-name",
        ] {
            assert_eq!(parsed(line).unwrap_err().exit_code(), 2, "{line}");
        }
        assert!(parsed("-V").unwrap().version && parsed("--version").unwrap().version);
    }
}

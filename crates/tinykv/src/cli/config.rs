//! `tinykv config`, and configuration loading for all subcommands.
//!
//! Only this module reads the configuration file and the environment. `server::config` merges and
//! validates the sources.

mod live;

use std::{
    collections::BTreeMap,
    io::{self, Write},
    path::{Path, PathBuf},
};

use clap::{Args, Subcommand};
use serde_json::json;
use server::{
    Roles,
    config::{
        self, Base, ClientSettings, File, Flag, LoadError, Loaded, Machine, Problem, Sources,
    },
};
use tls::Security;
use types::Code;

use super::{
    CliError, Exit, Format, Global,
    output::{Align, table},
};

/// Arguments for `tinykv config`.
#[derive(Debug, Args)]
pub(super) struct ConfigArgs {
    #[command(subcommand)]
    command: ConfigCommand,
}

#[derive(Debug, Subcommand)]
enum ConfigCommand {
    /// Print the settings of the running cluster, with the source of each value.
    Get {
        /// Setting or section to print [default: all settings that can change without a restart].
        name: Option<String>,
    },
    /// Change settings on all nodes of the running cluster. The change survives restarts.
    #[command(after_long_help = "Examples:\n  \
        tinykv config set log.level debug\n  \
        tinykv config set gc.life-time=24h coprocessor.region-split-size=256MiB")]
    Set {
        /// Settings to change together, each as NAME=VALUE or NAME VALUE.
        #[arg(required = true, value_name = "NAME=VALUE", allow_negative_numbers = true)]
        assignments: Vec<String>,
    },
    /// Undo `tinykv config set`, so that each node uses its own configuration again.
    Reset {
        /// Settings to reset.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
    },
    /// Print the value of every setting, as `tinykv start` would load it on this machine.
    Show {
        /// Also print the source of each value, and include the changes made in the running
        /// cluster.
        #[arg(long)]
        origin: bool,
        /// With --origin, do not contact the cluster.
        #[arg(long)]
        local: bool,
        /// Print the configuration of `tinykv dev` instead of `tinykv start`.
        #[arg(long)]
        dev: bool,
    },
    /// Validate a configuration file. Exits with code 3 if the file is invalid.
    Check {
        /// Configuration file to validate.
        file: PathBuf,
    },
    /// Print a sample configuration file that documents every setting and its default.
    Sample,
}

/// Runs `tinykv config`.
pub(super) fn run(global: &Global, args: ConfigArgs) -> Result<(), CliError> {
    let mut out = io::stdout().lock();
    match args.command {
        ConfigCommand::Get { name } => write!(out, "{}", live::get(global, name.as_deref())?)?,
        ConfigCommand::Set { assignments } => write!(out, "{}", live::set(global, &assignments)?)?,
        ConfigCommand::Reset { names } => write!(out, "{}", live::reset(global, names)?)?,
        ConfigCommand::Show { origin, local, dev } => {
            let base = if dev { Base::Dev } else { Base::Server };
            let endpoints = endpoints_flag(global).filter(|_| !dev);
            let mut loaded = load(global, base, Roles::ALL, endpoints.into_iter().collect())?;
            if origin && !local {
                live::apply_overrides(global, &mut loaded);
            }
            out.write_all(show(&loaded, origin, global.output).as_bytes())?;
        }
        ConfigCommand::Check { file } => {
            let sources = Sources {
                machine: Machine::detect(),
                file: Some(read(&file)?),
                ..Sources::new(Base::Server)
            };
            let loaded = config::load(sources).map_err(CliError::from)?;
            loaded.config.check_exposure(Roles::ALL).map_err(LoadError::from)?;
            out.write_all(format_check_result(&file, &loaded, global.output).as_bytes())?;
        }
        ConfigCommand::Sample => out.write_all(config::sample().as_bytes())?,
    }
    Ok(())
}

/// Loads the configuration of this process. In increasing order of precedence, the sources are the
/// defaults, `--config-file`, the environment, `--config` and the subcommand's `flags`.
///
/// # Errors
/// Returns an error that lists all problems if the file cannot be read or a source is invalid. The
/// exit code is 7 if every problem is an unimplemented feature, and 3 otherwise.
pub(super) fn load(
    global: &Global,
    base: Base,
    roles: Roles,
    mut flags: Vec<Flag>,
) -> Result<Loaded, CliError> {
    match (global.quiet, global.verbose) {
        (true, _) => flags.push(Flag::new("--quiet", "log.level", "error")),
        (false, 0) => {}
        (false, 1) => flags.push(Flag::new("-v", "log.level", "debug")),
        (false, _) => flags.push(Flag::new("-vv", "log.level", "trace")),
    }

    let machine = Machine::detect();
    let mut loaded = config::load(Sources { machine, ..sources(global, base, roles, flags)? })?;
    loaded.recall();
    Ok(loaded)
}

/// Returns the `scheduler.endpoints` override from `--endpoints` or `TINYKV_ENDPOINTS`, if either
/// is set.
pub(super) fn endpoints_flag(global: &Global) -> Option<Flag> {
    let named = &global.named_endpoints;
    let endpoints = || Flag::new("--endpoints", "scheduler.endpoints", named.join(","));
    (!named.is_empty()).then(endpoints)
}

/// Loads the client's TLS settings. TLS is enabled if certificates are configured.
pub(super) fn security(global: &Global) -> Result<Security, CliError> {
    let opened = client_settings(global)?.security.open();
    opened.map_err(|error| CliError::new(error.code(), error.to_string()))
}

/// Loads the settings for a client command from the configuration file, the environment and the
/// flags.
pub(super) fn client_settings(global: &Global) -> Result<ClientSettings, CliError> {
    let no_roles = Roles { scheduler: false, store: false };
    Ok(ClientSettings::load(sources(global, Base::Server, no_roles, Vec::new())?)?)
}

fn sources(
    global: &Global,
    base: Base,
    roles: Roles,
    mut flags: Vec<Flag>,
) -> Result<Sources, CliError> {
    for (flag, setting, path) in [
        ("--ca", "security.ca-path", &global.ca_path),
        ("--cert", "security.cert-path", &global.cert_path),
        ("--key", "security.key-path", &global.key_path),
    ] {
        if let Some(path) = path {
            flags.push(Flag::new(flag, setting, path.display().to_string()));
        }
    }

    Ok(Sources {
        base,
        machine: Machine::default(),
        roles,
        file: global.config_file.as_deref().map(read).transpose()?,
        environment: environment(),
        settings: global.settings.clone(),
        flags,
    })
}

/// Returns the environment variables, skipping any variable that is not valid Unicode.
pub(super) fn environment() -> Vec<(String, String)> {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect()
}

/// Reads a configuration file.
pub(super) fn read(path: &Path) -> Result<File, CliError> {
    match std::fs::read(path) {
        Ok(bytes) => File::decode(path, &bytes)
            .map_err(|problem| LoadError { problems: vec![problem] }.into()),
        Err(error) => {
            let message = format!("cannot read configuration file {}: {error}", path.display());
            Err(CliError::new(Code::InvalidSetting, message)
                .with_cause("The file was specified with --config-file or TINYKV_CONFIG_FILE.")
                .with_remedy("check the path, or create a file with `tinykv config sample`"))
        }
    }
}

impl From<LoadError> for CliError {
    fn from(error: LoadError) -> CliError {
        let only_unimplemented =
            error.problems.iter().all(|problem| problem.code == Code::NotAvailableYet);
        let report = |problem: &Problem| {
            CliError::new(problem.code, problem.to_string()).with_remedy(problem.remedy())
        };
        let reports = error.problems.iter().map(report).reduce(CliError::and);
        let all = reports.unwrap_or_else(|| CliError::new(error.code(), error.to_string()));
        all.with_exit(if only_unimplemented { Exit::Refused } else { Exit::Config })
    }
}

fn show(loaded: &Loaded, with_origin: bool, format: Format) -> String {
    match format {
        Format::Table => {
            let mut columns = vec![("", Align::Left), ("", Align::Left)];
            if with_origin {
                columns.push(("", Align::Left));
            }
            let rows = loaded.rows().map(|(name, value, origin)| {
                let value = if value.is_empty() { "\"\"".to_owned() } else { value };
                let mut row = vec![name.to_owned(), value];
                if with_origin {
                    row.push(origin.to_string());
                }
                row
            });
            table(&columns, rows)
        }
        Format::Plain => loaded
            .rows()
            .map(|(name, value, origin)| {
                if with_origin {
                    format!("{name}\t{value}\t{origin}\n")
                } else {
                    format!("{name}\t{value}\n")
                }
            })
            .collect(),
        Format::Json => {
            let mut object = json!({ "format": 1, "config": loaded.config });
            if with_origin {
                let mut origins: BTreeMap<&str, String> = BTreeMap::new();
                origins.extend(loaded.rows().map(|(name, _, origin)| (name, origin.to_string())));
                object["origin"] = json!(origins);
            }
            format!("{object}\n")
        }
    }
}

fn format_check_result(file: &Path, loaded: &Loaded, format: Format) -> String {
    let setting_count =
        loaded.origins.values().filter(|origin| matches!(origin, config::Origin::File(_))).count();

    match format {
        Format::Json => {
            let warnings: Vec<_> = loaded
                .warnings
                .iter()
                .map(|warning| {
                    json!({ "code": warning.code.to_string(), "message": warning.to_string(), "try": warning.remedy() })
                })
                .collect();
            format!(
                "{}\n",
                json!({ "format": 1, "ok": true, "settings": setting_count, "warnings": warnings })
            )
        }
        Format::Table | Format::Plain => {
            let mut text: String = loaded.warnings.iter().map(warning_text).collect();
            let warnings = super::output::count(loaded.warnings.len(), "warning");
            let setting_count = super::output::count(setting_count, "setting");
            text.push_str(&format!("{}: valid, {setting_count}, {warnings}\n", file.display()));
            text
        }
    }
}

/// Formats a configuration warning with its code and remedy.
pub(super) fn warning_text(warning: &Problem) -> String {
    format!("warn[{}]: {warning}\n  try    {}\n", warning.code, warning.remedy())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn loaded(text: &str) -> Loaded {
        let file = File { name: PathBuf::from("tinykv.toml"), text: text.to_owned() };
        config::load(Sources {
            file: Some(file),
            flags: vec![Flag::new("--addr", "server.addr", "127.0.0.1:7")],
            ..Sources::new(Base::Server)
        })
        .unwrap()
    }

    #[test]
    fn show_prints_origin_of_each_value() {
        let loaded = loaded("[memory]\nlimit = \"1GB\"\n");
        let table = show(&loaded, true, Format::Table);
        let selected_lines: Vec<&str> = table
            .lines()
            .filter(|line| line.contains("addr") || line.starts_with("memory"))
            .collect();
        insta::assert_snapshot!(selected_lines.join("\n"), @r#"
        server.addr                                    127.0.0.1:7      flag --addr
        server.advertise-addr                          ""               default
        server.status-addr                             127.0.0.1:20180  default
        scheduler.addr                                 127.0.0.1:2379   default
        scheduler.advertise-addr                       ""               default
        memory.limit                                   1GiB             file tinykv.toml:2
        "#);

        let plain = show(&loaded, false, Format::Plain);
        assert!(
            plain.contains("memory.limit\t1GiB\n") && plain.contains("log.file\t\n"),
            "{plain}"
        );

        let json: serde_json::Value =
            serde_json::from_str(&show(&loaded, true, Format::Json)).unwrap();
        assert_eq!(json["config"]["memory"]["limit"], "1GiB");
        assert_eq!(json["origin"]["server.addr"], "flag --addr");
        assert_eq!(json["origin"]["storage.api"], "default");
    }

    #[test]
    fn check_counts_settings_and_shows_warnings() {
        let loaded = loaded("[memory]\nlimit = \"1GB\"\n[rocksdb]\nmax-open-files = 1\n");
        insta::assert_snapshot!(format_check_result(Path::new("tinykv.toml"), &loaded, Format::Table), @r"
        warn[TK1024]: tinykv.toml:4:1 rocksdb.max-open-files has no effect in tinykv
          try    remove the TiKV or PD settings; `tinykv config sample` lists the supported ones
        tinykv.toml: valid, 1 setting, 1 warning
        ");
        let json: serde_json::Value =
            serde_json::from_str(&format_check_result(Path::new("f"), &loaded, Format::Json))
                .unwrap();
        assert_eq!((&json["ok"], &json["settings"]), (&true.into(), &1.into()));
        assert_eq!(json["warnings"][0]["code"], "TK1024");
    }

    #[test]
    fn config_problems_combine_into_one_error() {
        let exit = |settings: &[&str]| {
            let settings = settings.iter().map(|setting| (*setting).to_owned()).collect();
            let error = config::load(Sources { settings, ..Sources::new(Base::Dev) }).unwrap_err();
            CliError::from(error)
        };
        let error = exit(&["initial-cluster=a,b", "server.adr=y"]);
        assert_eq!((error.exit(), error.code()), (Exit::Config, Some(Code::NotAvailableYet)));
        insta::assert_snapshot!(error.to_text(super::super::output::Style::Plain), @r"
        error[TK1023]: --config initial-cluster=a,b: initial-cluster lists peer URLs, which tinykv schedulers do not have
          cause  The option requests a feature that this version of tinykv does not implement. Ignoring the option would be unsafe.
          try    list the members' client-urls in scheduler.initial-cluster
        error[TK1021]: --config server.adr=y: unknown setting server.adr
          cause  The configuration file, an environment variable or a flag names a setting that this version of tinykv does not have.
          try    server.addr
        ");
        assert_eq!(exit(&["initial-cluster=a,b"]).exit(), Exit::Refused);
    }

    #[test]
    fn missing_file_is_config_error() {
        assert_eq!(read(Path::new("/nowhere/tinykv.toml")).unwrap_err().exit(), Exit::Config);
    }
}

//! `tinykv dev` and `tinykv start`: translate flags into settings and run the server process (see
//! `process.rs`).
//!
//! Ctrl-C is the normal way to stop `tinykv dev`, so a graceful shutdown exits with code 0
//! regardless of the signal.

use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum, value_parser};
use server::{
    Roles,
    config::{Base, Flag, LoadError},
};

use super::{
    CliError, Format, Global, config,
    output::Style,
    process::{self, FlagNames, Launch},
};

/// Arguments for `tinykv dev`.
#[derive(Debug, Args)]
#[command(
    after_long_help = "Examples:\n  tinykv dev                              store data in ./tinykv-data\n  \
         tinykv dev --memory                     keep data in memory only\n  tinykv dev --stores \
         3                   run three stores, with three replicas per region\n  tinykv dev \
         --config storage.api=v2      allow keyspaces, and raw keys beside transactional ones\n  tinykv dev \
         --scheduler-addr 127.0.0.1:0 --store-addr 127.0.0.1:0 --status-addr 127.0.0.1:0 \
         --ready-file ready.json"
)]
pub(super) struct DevArgs {
    /// Number of stores [default: as many as the data directory holds, or 1 for a new cluster].
    #[arg(long, value_name = "N", value_parser = value_parser!(u16).range(1..))]
    stores: Option<u16>,
    /// Zones to assign to the stores in turn, such as a,b,c. Starts one store per zone by default.
    /// The data directory remembers them.
    /// With --faults, the line {"op":"crash_zone","zone":"a"} crashes a zone.
    #[arg(long, value_name = "NAME,...")]
    zones: Option<String>,
    /// Number of scheduler members. The members listen on consecutive ports [default: as many as
    /// the data directory holds, or 1 for a new cluster].
    #[arg(long, value_name = "N", value_parser = value_parser!(u16).range(1..))]
    schedulers: Option<u16>,
    /// Data directory [default: ./tinykv-data].
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Keep all data in memory. The data is lost when the process exits.
    #[arg(long, conflicts_with = "data")]
    memory: bool,
    /// Listen address of the scheduler, which is the endpoint for clients. Port 0 selects a free
    /// port.
    #[arg(long, value_name = "HOST:PORT")]
    scheduler_addr: Option<String>,
    /// Listen address of the first store. Additional stores use consecutive ports.
    #[arg(long, value_name = "HOST:PORT")]
    store_addr: Option<String>,
    /// Listen address of the store's HTTP status server.
    #[arg(long, value_name = "HOST:PORT")]
    status_addr: Option<String>,
    /// Write the listen addresses to this file as JSON once the cluster is ready.
    #[arg(long, value_name = "FILE")]
    ready_file: Option<PathBuf>,
    /// Read fault injection commands from stdin and respond on stdout, as JSON lines. The cluster
    /// stops when stdin is closed or the parent process exits.
    #[arg(long)]
    faults: bool,
}

/// Arguments for `tinykv start`.
#[derive(Debug, Args)]
#[command(
    after_long_help = "Examples:\n  tinykv start --roles scheduler --data /var/lib/tinykv\n  tinykv start \
         --roles scheduler --scheduler-addr 10.0.0.1:2379 --initial-cluster \
         10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379\n  tinykv start --roles scheduler \
         --scheduler-addr 10.0.0.4:2379 --join 10.0.0.1:2379\n  tinykv start --roles store --data \
         /var/lib/tinykv -e 10.0.0.1:2379 --addr 10.0.0.2:20160\n\n\
         A node listens on addresses other than loopback only with TLS (see `tinykv cert --help`), \
         or with --config security.insecure=true."
)]
pub(super) struct StartArgs {
    /// Comma-separated list of the roles that this node runs.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "scheduler,store")]
    roles: Vec<Role>,
    /// Data directory [default: ./tinykv-data].
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Keep all data in memory. The data is lost when the process exits.
    #[arg(long, conflicts_with = "data")]
    memory: bool,
    /// Listen address of the store.
    #[arg(long, value_name = "HOST:PORT")]
    addr: Option<String>,
    /// Store address to advertise to clients and other nodes.
    #[arg(long, value_name = "HOST:PORT")]
    advertise_addr: Option<String>,
    /// Listen address of the store's HTTP status server.
    #[arg(long, value_name = "HOST:PORT")]
    status_addr: Option<String>,
    /// Listen address of the scheduler.
    #[arg(long, value_name = "HOST:PORT")]
    scheduler_addr: Option<String>,
    /// Scheduler address to advertise to clients, stores and other scheduler members.
    #[arg(long, value_name = "HOST:PORT")]
    advertise_scheduler_addr: Option<String>,
    /// Addresses of all initial scheduler members of a new cluster, including this member. Every
    /// member must be given the same list.
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',', conflicts_with = "join")]
    initial_cluster: Vec<String>,
    /// Join an existing cluster as a new scheduler member. Takes the addresses of existing members.
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',')]
    join: Vec<String>,
    /// Write the listen addresses to this file as JSON once the node is ready.
    #[arg(long, value_name = "FILE")]
    ready_file: Option<PathBuf>,
}

/// A role that a node can run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Role {
    /// Places regions on stores and allocates timestamps and IDs, like TiKV's PD.
    Scheduler,
    /// Stores region replicas and serves reads and writes.
    Store,
}

/// Runs `tinykv dev`: starts a complete cluster in this process, and returns when it has shut down.
pub(super) fn dev(global: &Global, args: DevArgs) -> Result<(), CliError> {
    let loaded = config::load(global, Base::Dev, Roles::ALL, dev_flags(&args))?;
    loaded.check_self_contained()?;

    let launch = Launch {
        loaded,
        roles: Roles::ALL,
        ready_file: args.ready_file,
        is_bare: false,
        print_ready: global.output == Format::Json || args.faults,
        interactive: !global.quiet,
        color: global.color.stderr() == Style::Coloured,
        flags: FlagNames {
            scheduler_addr: "--scheduler-addr",
            store_addr: "--store-addr",
            status_addr: "--status-addr",
        },
    };
    let run = if args.faults { process::run_with_faults } else { process::run };
    run(&launch).map(|_| ())
}

/// Runs `tinykv start`: starts a single node, and returns when it has shut down.
pub(super) fn start(global: &Global, args: StartArgs) -> Result<(), CliError> {
    let roles = Roles {
        scheduler: args.roles.contains(&Role::Scheduler),
        store: args.roles.contains(&Role::Store),
    };
    let loaded = config::load(global, Base::Server, roles, start_flags(global, &args))?;
    if roles.scheduler {
        loaded.check_founding().map_err(LoadError::from)?;
    }

    let launch = Launch {
        loaded,
        roles,
        ready_file: args.ready_file,
        is_bare: false,
        print_ready: global.output == Format::Json,
        interactive: false,
        color: global.color.stderr() == Style::Coloured,
        flags: FlagNames {
            scheduler_addr: "--scheduler-addr",
            store_addr: "--addr",
            status_addr: "--status-addr",
        },
    };
    process::run(&launch).map(|_| ())
}

fn dev_flags(args: &DevArgs) -> Vec<Flag> {
    let mut flags = storage_flags(args.data.as_deref(), args.memory);
    if let Some(stores) = args.stores {
        flags.push(Flag::new("--stores", "node.stores", stores.to_string()));
    }
    push(&mut flags, "--zones", "node.zones", args.zones.as_ref());
    if let Some(schedulers) = args.schedulers {
        flags.push(Flag::new("--schedulers", "node.schedulers", schedulers.to_string()));
    }
    push(&mut flags, "--scheduler-addr", "scheduler.addr", args.scheduler_addr.as_ref());
    push(&mut flags, "--store-addr", "server.addr", args.store_addr.as_ref());
    push(&mut flags, "--status-addr", "server.status-addr", args.status_addr.as_ref());
    flags
}

fn start_flags(global: &Global, args: &StartArgs) -> Vec<Flag> {
    let mut flags = storage_flags(args.data.as_deref(), args.memory);
    push(&mut flags, "--addr", "server.addr", args.addr.as_ref());
    push(&mut flags, "--advertise-addr", "server.advertise-addr", args.advertise_addr.as_ref());
    push(&mut flags, "--status-addr", "server.status-addr", args.status_addr.as_ref());
    push(&mut flags, "--scheduler-addr", "scheduler.addr", args.scheduler_addr.as_ref());
    let advertise_scheduler = args.advertise_scheduler_addr.as_ref();
    push(&mut flags, "--advertise-scheduler-addr", "scheduler.advertise-addr", advertise_scheduler);
    for (flag, setting, addresses) in [
        ("--initial-cluster", "scheduler.initial-cluster", &args.initial_cluster),
        ("--join", "scheduler.join", &args.join),
    ] {
        if !addresses.is_empty() {
            flags.push(Flag::new(flag, setting, addresses.join(",")));
        }
    }
    flags.extend(config::endpoints_flag(global));
    flags
}

fn storage_flags(data: Option<&Path>, memory: bool) -> Vec<Flag> {
    let mut flags = Vec::new();
    if let Some(data) = data {
        flags.push(Flag::new("--data", "node.data-dir", data.display().to_string()));
    }
    if memory {
        flags.push(Flag::new("--memory", "storage.engine", "memory"));
    }
    flags
}

fn push(flags: &mut Vec<Flag>, flag: &str, setting: &str, value: Option<&String>) {
    flags.extend(value.map(|value| Flag::new(flag, setting, value)));
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::{
        super::{Cli, Command},
        *,
    };

    fn parse(line: &str) -> (Global, Command) {
        let cli = Cli::try_parse_from(line.split_ascii_whitespace()).unwrap();
        (cli.global, cli.command)
    }

    #[test]
    fn invalid_flags_are_rejected() {
        for line in
            ["tinykv dev --stores 0", "tinykv dev --memory --data x", "tinykv start --roles cook"]
        {
            assert!(Cli::try_parse_from(line.split_ascii_whitespace()).is_err(), "{line}");
        }
    }

    #[test]
    fn dev_flags_become_settings() {
        let line = "tinykv dev --memory --scheduler-addr 127.0.0.1:0 --store-addr 127.0.0.1:0 \
             --status-addr 127.0.0.1:0";
        let (global, Command::Dev(args)) = parse(line) else {
            panic!("expected the dev subcommand")
        };
        let loaded = config::load(&global, Base::Dev, Roles::ALL, dev_flags(&args)).unwrap();
        assert!(loaded.config.is_in_memory());
        for setting in ["scheduler.addr", "server.addr", "server.status-addr"] {
            assert!(loaded.origin(setting).to_string().starts_with("flag --"), "{setting}");
        }
    }

    #[test]
    fn start_flags_become_settings() {
        let line = "tinykv start --roles store --data d --addr h:1 --advertise-addr h:2 -e \
             10.0.0.1:2379,10.0.0.2:2379 -v";
        let (global, Command::Start(args)) = parse(line) else {
            panic!("expected the start subcommand")
        };
        assert_eq!(args.roles, [Role::Store]);
        let config = config::load(&global, Base::Server, Roles::ALL, start_flags(&global, &args))
            .unwrap()
            .config;
        assert_eq!(config.node.data_dir, PathBuf::from("d"));
        assert_eq!(
            (config.server.addr.as_str(), config.server.advertise_addr.as_str()),
            ("h:1", "h:2")
        );
        assert_eq!(config.scheduler.endpoints, ["10.0.0.1:2379", "10.0.0.2:2379"]);
        assert_eq!(config.log.level, server::config::LogLevel::Debug);

        let (global, Command::Start(args)) = parse("tinykv start") else {
            panic!("expected the start subcommand")
        };
        assert_eq!(args.roles, [Role::Scheduler, Role::Store]);
        assert!(
            start_flags(&global, &args).is_empty(),
            "omitted flags should not override the configuration file"
        );
        let line = "tinykv start -e 127.0.0.1:2379";
        let (global, Command::Start(args)) = parse(line) else {
            panic!("expected the start subcommand")
        };
        assert_eq!(
            start_flags(&global, &args).len(),
            1,
            "an explicit endpoint should override the configuration file, even if it equals the \
             default"
        );
    }
}

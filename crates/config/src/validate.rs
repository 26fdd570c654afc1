//! Validates a merged configuration: value ranges, dialable addresses, and consistency between
//! settings.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use types::{Code, limits::REPLICAS_MAX, parse::AddressError};

use super::{
    Address, ByteSize, Config, EngineKind, Machine, Origin, Problem, SyncMode, load::find,
};
use crate::Roles;

/// The maximum number of stores per process. Each store needs its own threads and files, so a
/// larger value is almost certainly a mistake.
const STORES_MAX: usize = 100;

/// The maximum number of scheduler members per process. More members would only slow down writes,
/// because each write waits for a quorum.
const SCHEDULERS_MAX: usize = 7;

/// The smallest memory limit at which the caches and memtables are large enough to be useful.
const MEMORY_LIMIT_MIN: ByteSize = ByteSize::mib(32);

/// The smallest write buffer and SST. A smaller size has probably lost its unit.
const ENGINE_SIZE_MIN: ByteSize = ByteSize(64 << 10);

/// The maximum number of compaction threads. A larger value is almost certainly a mistake.
const COMPACTION_THREADS_MAX: usize = 256;

/// A validation error or warning that has not been linked to the setting's origin yet.
pub(crate) struct Finding {
    setting: &'static str,
    code: Code,
    message: String,
    remedy: Option<String>,
}

impl Finding {
    fn invalid(setting: &'static str, reason: impl std::fmt::Display) -> Finding {
        Finding {
            setting,
            code: Code::InvalidSetting,
            message: format!("{setting} {reason}"),
            remedy: None,
        }
    }

    fn invalid_address(setting: &'static str, why: &AddressError) -> Finding {
        match why {
            AddressError::Malformed(_) => Finding::invalid(setting, why),
            AddressError::Tls(_) => Finding::invalid(setting, why)
                .with_remedy("set security.ca-path, cert-path and key-path, or use http://"),
        }
    }

    fn with_remedy(self, remedy: impl Into<String>) -> Finding {
        Finding { remedy: Some(remedy.into()), ..self }
    }

    /// Converts the finding to a [`Problem`] located at the setting's origin.
    pub(crate) fn at(self, origins: &BTreeMap<&'static str, Origin>) -> Problem {
        debug_assert!(find(self.setting).is_some(), "unknown setting {}", self.setting);
        Problem {
            code: self.code,
            origin: origins.get(self.setting).cloned(),
            message: self.message,
            remedy: self.remedy,
        }
    }
}

/// Returns the errors that make the configuration unusable.
pub(crate) fn errors(config: &Config, machine: &Machine, roles: Roles) -> Vec<Finding> {
    let mut findings = Vec::new();
    listen_addresses(config, roles, &mut findings);
    dialed_addresses(config, machine, &mut findings);

    if config.node.data_dir.as_os_str().is_empty() {
        findings.push(
            Finding::invalid("node.data-dir", "is empty")
                .with_remedy("node.data-dir = \"./tinykv-data\""),
        );
    }
    security(config, &mut findings);
    encryption(config, &mut findings);
    allowed_hosts(config, &mut findings);
    if config.node.name.is_empty() {
        findings.push(Finding::invalid("node.name", "is empty"));
    }
    if config.memory.limit < MEMORY_LIMIT_MIN {
        let message = format!("must be at least {MEMORY_LIMIT_MIN}, got {}", config.memory.limit);
        findings.push(Finding::invalid("memory.limit", message));
    }
    if let Err(why) = config.node.check_zones() {
        findings.push(Finding::invalid("node.zones", why));
    }
    if let Err((setting, why)) = config.schedule.check() {
        findings.push(Finding::invalid(setting, why));
    }
    if let Err((setting, why)) = config.replication.check() {
        findings.push(Finding::invalid(setting, why));
    }
    if !(1..=REPLICAS_MAX).contains(&config.replication.max_replicas) {
        let message = format!("must be between 1 and {REPLICAS_MAX}");
        findings.push(Finding::invalid("replication.max-replicas", message));
    }
    engine(config, &mut findings);
    intervals(config, &mut findings);
    if config.readpool.max_tasks_per_worker == 0 {
        let reason = "must be at least 1";
        findings.push(Finding::invalid("readpool.unified.max-tasks-per-worker", reason));
    }
    for (setting, count, max) in [
        ("node.stores", config.node.stores, STORES_MAX),
        ("node.schedulers", config.node.schedulers, SCHEDULERS_MAX),
    ] {
        if !(1..=max).contains(&count) {
            findings.push(Finding::invalid(
                setting,
                format_args!("must be between 1 and {max}, got {count}"),
            ));
        }
    }
    replication(config, &mut findings);
    findings.extend(region_limits(config));
    findings
}

/// Rejects entries of `http.allowed-hosts` that would never match a request, such as URLs.
fn allowed_hosts(config: &Config, findings: &mut Vec<Finding>) {
    let is_name_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
    for host in &config.http.allowed_hosts {
        // An IPv6 address is unnecessary here, but harmless.
        let is_ipv6 = host.starts_with('[') || host.parse::<std::net::Ipv6Addr>().is_ok();
        let with_port = host.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok());
        let name = with_port.map_or(host.as_str(), |(name, _)| name);
        if !is_ipv6 && (name.is_empty() || !name.bytes().all(is_name_byte)) {
            let reason = format!("has the entry \"{host}\", which is not a host name");
            findings.push(Finding::invalid("http.allowed-hosts", reason).with_remedy(
                "list each name without a scheme or a wildcard, such as \"kv.example.com\"",
            ));
        }
    }
}

fn engine(config: &Config, findings: &mut Vec<Finding>) {
    for (setting, size) in [
        ("storage.write-buffer-size", config.storage.write_buffer_size),
        ("storage.sst-size", config.storage.sst_size),
    ] {
        if size.0 > 0 && size < ENGINE_SIZE_MIN {
            let reason = format!("must be at least {ENGINE_SIZE_MIN}, got {size}");
            let remedy = "give a size such as \"32MiB\", or 0 to choose it automatically";
            findings.push(Finding::invalid(setting, reason).with_remedy(remedy));
        }
    }

    let threads = config.storage.compaction_threads;
    if threads > COMPACTION_THREADS_MAX {
        let reason = format!("must be at most {COMPACTION_THREADS_MAX}, got {threads}");
        findings.push(Finding::invalid("storage.compaction-threads", reason));
    }
}

fn intervals(config: &Config, findings: &mut Vec<Finding>) {
    for (setting, interval) in [
        ("storage.ttl-check-poll-interval", config.storage.ttl_check_poll_interval),
        ("gc.poll-safe-point-interval", config.gc.poll_safe_point_interval),
        (
            "server.end-point-request-max-handle-duration",
            config.server.end_point_request_max_handle_duration,
        ),
        (
            "raftstore.pd-store-heartbeat-tick-interval",
            config.raftstore.pd_store_heartbeat_tick_interval,
        ),
        ("raftstore.pd-heartbeat-tick-interval", config.raftstore.pd_heartbeat_tick_interval),
        ("raftstore.raft-base-tick-interval", config.raftstore.raft_base_tick_interval),
        ("raftstore.raft-log-gc-tick-interval", config.raftstore.raft_log_gc_tick_interval),
    ] {
        // A shorter interval would amount to a busy loop.
        if interval < Duration::from_millis(10) {
            findings.push(Finding::invalid(setting, "must be at least 10ms"));
        }
    }

    for (setting, interval) in [
        ("resolved-ts.advance-ts-interval", config.resolved_ts.advance_ts_interval),
        (
            "raftstore.split-region-check-tick-interval",
            config.raftstore.split_region_check_tick_interval,
        ),
    ] {
        if !interval.is_zero() && interval < Duration::from_millis(10) {
            findings.push(Finding::invalid(setting, "must be 0s or at least 10ms"));
        }
    }
}

fn replication(config: &Config, findings: &mut Vec<Finding>) {
    let raftstore = &config.raftstore;
    let heartbeat = raftstore.raft_heartbeat_ticks;
    let election = raftstore.raft_election_timeout_ticks;
    if heartbeat == 0 || election <= heartbeat || election > 1000 {
        let message = format!(
            "must be greater than raft-heartbeat-ticks ({heartbeat}) and at most 1000, got \
             {election}; raft-heartbeat-ticks must be at least 1"
        );
        findings.push(Finding::invalid("raftstore.raft-election-timeout-ticks", message));
    }
}

/// Checks that a split produces regions that are neither empty nor due for another split.
pub(crate) fn region_limits(config: &Config) -> Vec<Finding> {
    let regions = &config.coprocessor;
    let mut findings = Vec::new();

    let split = regions.region_split_size;
    let max = regions.region_max_size;
    if split.0 == 0 || split > max {
        let reason =
            format!("must be greater than 0 and at most region-max-size ({max}), got {split}");
        findings.push(Finding::invalid("coprocessor.region-split-size", reason));
    }

    let split = regions.region_split_keys;
    let max = regions.region_max_keys;
    if split == 0 || split > max {
        let reason =
            format!("must be greater than 0 and at most region-max-keys ({max}), got {split}");
        findings.push(Finding::invalid("coprocessor.region-split-keys", reason));
    }
    findings
}

/// Checks that either all three TLS files are set or none is. A server needs all three, because it
/// verifies its peers' certificates and also presents its own.
fn security(config: &Config, findings: &mut Vec<Finding>) {
    let security = &config.security;
    let files = [
        ("security.ca-path", &security.ca_path),
        ("security.cert-path", &security.cert_path),
        ("security.key-path", &security.key_path),
    ];
    let is_set = |(_, path): &(&'static str, &PathBuf)| !path.as_os_str().is_empty();

    let Some((named, _)) = files.into_iter().find(is_set) else {
        if !security.roles_path.as_os_str().is_empty() {
            let reason = "requires TLS, but no certificates are configured";
            findings.push(
                Finding::invalid("security.roles-path", reason)
                    .with_remedy("set security.ca-path, cert-path and key-path"),
            );
        }
        return;
    };

    for (missing, _) in files.into_iter().filter(|file| !is_set(file)) {
        findings.push(
            Finding::invalid(missing, format_args!("is required because {named} is set"))
                .with_remedy("run `tinykv cert --help` to see how to create the three files"),
        );
    }
}

/// Checks that the settings for encryption at rest take effect.
fn encryption(config: &Config, findings: &mut Vec<Finding>) {
    let security = &config.security;
    if !security.encrypts_data() && !security.encryption_previous_key_file.as_os_str().is_empty() {
        let reason = "requires security.encryption.key-file";
        findings.push(
            Finding::invalid("security.encryption.previous-key-file", reason)
                .with_remedy("set both files; to disable encryption, replace the node"),
        );
    }
}

/// Checks that the listen addresses are valid and do not conflict.
fn listen_addresses(config: &Config, roles: Roles, findings: &mut Vec<Finding>) {
    let has_status_port = roles.store && !config.server.status_addr.is_empty();
    let mut listeners: Vec<(&'static str, Address)> = Vec::new();
    for (is_enabled, setting, text) in [
        (roles.scheduler, "scheduler.addr", &config.scheduler.addr),
        (roles.store, "server.addr", &config.server.addr),
        (has_status_port, "server.status-addr", &config.server.status_addr),
    ] {
        if !is_enabled {
            continue;
        }
        let address = match text.parse::<Address>() {
            Ok(address) => address,
            Err(why) => {
                findings.push(Finding::invalid_address(setting, &why));
                continue;
            }
        };

        if let Some((other, _)) = listeners.iter().find(|(_, other)| conflicts(&address, other)) {
            let finding =
                Finding::invalid(setting, format_args!("({text}) conflicts with {other}"));
            let remedy = "give each listener its own port, or use port 0 to pick a free one";
            findings.push(finding.with_remedy(remedy));
        }
        listeners.push((setting, address));
    }
}

fn conflicts(address: &Address, other: &Address) -> bool {
    let same_host = other.host == address.host || other.is_wildcard() || address.is_wildcard();
    address.port != 0 && other.port == address.port && same_host
}

/// Checks the addresses that other nodes dial.
fn dialed_addresses(config: &Config, machine: &Machine, findings: &mut Vec<Finding>) {
    for (setting, flag, text) in [
        (
            "scheduler.advertise-addr",
            "--advertise-scheduler-addr",
            &config.scheduler.advertise_addr,
        ),
        ("server.advertise-addr", "--advertise-addr", &config.server.advertise_addr),
    ] {
        if text.is_empty() {
            continue;
        }
        match text.parse::<Address>() {
            Err(why) => findings.push(Finding::invalid_address(setting, &why)),
            Ok(address) if address.is_wildcard() => {
                let remedy = machine.address.or(machine.ipv6_address).map(|ip| {
                    let dialled = Address { host: ip.to_string(), port: address.port };
                    format!("{flag} {dialled} (address of this host)")
                });
                findings.push(Finding {
                    setting,
                    code: Code::AdvertisedWildcard,
                    message: format!("other nodes cannot dial {address}"),
                    remedy,
                });
            }
            Ok(_) => {}
        }
    }

    let scheduler = &config.scheduler;
    if scheduler.endpoints.is_empty() {
        findings.push(
            Finding::invalid(
                "scheduler.endpoints",
                "is empty, but a store needs at least one scheduler address",
            )
            .with_remedy("scheduler.endpoints = [\"127.0.0.1:2379\"]"),
        );
    }
    if !scheduler.join.is_empty() && !scheduler.initial_cluster.is_empty() {
        let reason = "cannot be combined with scheduler.initial-cluster";
        findings.push(Finding::invalid("scheduler.join", reason));
    }
    for (setting, addresses) in [
        ("scheduler.endpoints", &scheduler.endpoints),
        ("scheduler.initial-cluster", &scheduler.initial_cluster),
        ("scheduler.join", &scheduler.join),
    ] {
        for address in addresses {
            match address.parse::<Address>() {
                Err(why) => findings.push(Finding::invalid_address(setting, &why)),
                Ok(address) if address.port == 0 || address.is_wildcard() => {
                    let reason = format_args!("contains {address}, which cannot be dialled");
                    findings.push(Finding::invalid(setting, reason));
                }
                Ok(_) => {}
            }
        }
    }
}

/// Returns warnings about settings that are valid but risky.
pub(crate) fn warnings(config: &Config, machine: &Machine, roles: Roles) -> Vec<Finding> {
    let mut findings = Vec::new();
    let is_migrating = config.security.has_tls() && config.security.accept_plain;
    for (setting, text) in config.listeners(roles) {
        if is_migrating && text.parse::<Address>().is_ok_and(|address| !address.is_loopback()) {
            findings.push(Finding {
                setting,
                code: Code::PlainText,
                message: format!("{text} accepts unauthenticated plaintext connections"),
                remedy: Some(
                    "remove security.accept-plain once all nodes and clients use TLS".to_owned(),
                ),
            });
        }
    }

    let split_size = config.coprocessor.region_split_size;
    if roles.store && split_size > ByteSize::mib(1024) {
        findings.push(Finding {
            setting: "coprocessor.region-split-size",
            code: Code::InvalidSetting,
            message: format!(
                "regions of {split_size} are untested, and slow to move and to repair"
            ),
            remedy: Some("use at most 1GiB".to_owned()),
        });
    }

    if config.storage.sync == SyncMode::Os && config.storage.engine != EngineKind::Memory {
        findings.push(Finding {
            setting: "storage.sync",
            code: Code::UnsyncedWrites,
            message: "storage.sync = \"os\": a power failure can lose acknowledged writes"
                .to_owned(),
            remedy: None,
        });
    }
    if roles.store {
        lowered_engine_settings(config, machine, &mut findings);
    }
    findings
}

/// Warns about engine settings that are too large to apply in full.
fn lowered_engine_settings(config: &Config, machine: &Machine, findings: &mut Vec<Finding>) {
    let storage = &config.storage;
    let limit = config.memory.limit;
    let effective = config.of_store(0).engine_resources(machine.processors);
    let mut warn = |setting, value: String| {
        findings.push(Finding {
            setting,
            code: Code::IgnoredSetting,
            message: format!(
                "{setting} is lowered to {value}, the maximum with memory.limit {limit}"
            ),
            remedy: Some("lower the setting, or remove it to use the default".to_owned()),
        });
    };

    if storage.compaction_threads > effective.compaction_threads {
        warn("storage.compaction-threads", effective.compaction_threads.to_string());
    }
    if storage.write_buffer_size > effective.write_buffer {
        warn("storage.write-buffer-size", effective.write_buffer.to_string());
    }
    if storage.sst_size > effective.sst {
        warn("storage.sst-size", effective.sst.to_string());
    }
}

//! Merges the configuration sources (default < file < environment < flag) and tracks the origin of
//! every value.
//!
//! The caller reads the file and the environment. Loading continues after a problem, and the
//! remaining valid values are still applied. Checks that compare several settings therefore see the
//! values that the user intended.

use std::{collections::BTreeMap, fmt, path::PathBuf};

use types::{ApiMode, Code};

use super::{
    Address, ByteSize, Config, CoprocessorSettings, Input, LoadError, Location, LogLevel, Machine,
    Problem, SETTINGS, Setting, file, foreign, validate,
};
use crate::Roles;

/// The source of a setting's value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Origin {
    /// The built-in default.
    #[default]
    Default,
    /// Derived from the machine, the data directory or another setting. The string explains how.
    Detected(String),
    /// A line in the configuration file.
    File(Location),
    /// The environment variable with this name.
    Environment(String),
    /// A command-line flag, as the user typed it.
    Flag(String),
    /// A live setting that was changed in the running cluster.
    Cluster,
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Origin::Default => f.write_str("default"),
            Origin::Detected(explanation) => write!(f, "detected: {explanation}"),
            Origin::File(location) => {
                write!(f, "file {}:{}", location.file.display(), location.line)
            }
            Origin::Environment(name) => write!(f, "env {name}"),
            Origin::Flag(flag) => write!(f, "flag {flag}"),
            Origin::Cluster => f.write_str("cluster: changed over the HTTP API or by config set"),
        }
    }
}

/// How a process determines its API mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ApiModeSource {
    /// `storage.api` is set. The process only joins a cluster with that mode.
    Setting,
    /// `storage.api` is not set. The process adopts the cluster's mode. In a new cluster, the first
    /// store chooses the mode.
    Cluster,
}

/// The set of defaults that the sources are applied to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Base {
    /// A local development cluster, with a small fixed memory limit, quiet logs and the JSON API.
    Dev,
    /// A dedicated server, whose memory limit is derived from the machine's memory.
    Server,
    /// The TinyKV course binaries. Like `Server`, but with the course's default member name and an
    /// ephemeral status port. The port must be ephemeral because the course runs several stores on
    /// one machine and does not configure their status ports.
    Course,
}

/// A configuration file that the caller has read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct File {
    /// The file name, used in error messages.
    pub name: PathBuf,
    /// The file contents.
    pub text: String,
}

impl File {
    /// Decodes the contents of a file, which must be UTF-8, or UTF-16 with a byte order mark.
    ///
    /// # Errors
    /// Returns a problem with the location of the first invalid byte if the file has another
    /// encoding.
    pub fn decode(name: impl Into<PathBuf>, bytes: &[u8]) -> Result<File, Problem> {
        let name = name.into();
        let (text, _, is_malformed) = encoding_rs::UTF_8.decode(bytes);
        if !is_malformed {
            return Ok(File { name, text: text.into_owned() });
        }

        let offset = text.find(char::REPLACEMENT_CHARACTER).unwrap_or(0);
        Err(Problem {
            code: Code::InvalidSetting,
            origin: Some(Origin::File(Location::of(&name, &text, offset))),
            message: "the file is not valid UTF-8 or UTF-16 text".to_owned(),
            remedy: Some("save the file as UTF-8".to_owned()),
        })
    }
}

/// A setting given on the command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Flag {
    /// The flag as the user typed it, used in error messages.
    pub flag: String,
    /// The full name of the setting.
    pub setting: String,
    /// The unparsed value.
    pub value: String,
}

impl Flag {
    /// Creates a dedicated flag for one setting, such as `--addr`.
    pub fn new(
        flag: impl Into<String>,
        setting: impl Into<String>,
        value: impl Into<String>,
    ) -> Flag {
        Flag { flag: flag.into(), setting: setting.into(), value: value.into() }
    }
}

/// The inputs to [`load`], in increasing order of precedence.
#[derive(Clone, Debug)]
pub struct Sources {
    /// The defaults to start from.
    pub base: Base,
    /// The machine properties that some defaults depend on.
    pub machine: Machine,
    /// The servers that the process will run. The listen addresses of other servers are not
    /// validated.
    pub roles: Roles,
    /// The configuration file, if any.
    pub file: Option<File>,
    /// The environment variables. Only `TINYKV_SECTION__KEY` and `LOG_LEVEL` are used.
    pub environment: Vec<(String, String)>,
    /// The `KEY=VALUE` arguments of `--config`.
    pub settings: Vec<String>,
    /// Dedicated flags, which override `settings`.
    pub flags: Vec<Flag>,
}

impl Sources {
    /// Creates sources with only the defaults and no information about the machine.
    pub fn new(base: Base) -> Sources {
        Sources {
            base,
            machine: Machine::default(),
            roles: Roles::ALL,
            file: None,
            environment: Vec::new(),
            settings: Vec::new(),
            flags: Vec::new(),
        }
    }
}

/// A validated configuration and the origins of its values.
#[derive(Clone, Debug, PartialEq)]
pub struct Loaded {
    /// The merged configuration.
    pub config: Config,
    /// The origin of each value, by full setting name. Settings that are not listed have their
    /// default.
    pub origins: BTreeMap<&'static str, Origin>,
    /// Warnings about ignored settings and risky values.
    pub warnings: Vec<Problem>,
}

impl Loaded {
    /// Returns the origin of a setting's value.
    pub fn origin(&self, setting: &str) -> Origin {
        self.origins.get(setting).cloned().unwrap_or_default()
    }

    /// Returns whether the process requires the configured `storage.api` or adopts the cluster's.
    pub fn api_source(&self) -> ApiModeSource {
        match self.origin("storage.api") {
            Origin::Default | Origin::Detected(_) => ApiModeSource::Cluster,
            _ => ApiModeSource::Setting,
        }
    }

    /// Applies the live settings that were changed in the cluster.
    pub fn apply_overrides(&mut self, overrides: &crate::Overrides) {
        let config = self.config.with_overrides(overrides);
        for setting in SETTINGS.iter().filter(|setting| crate::is_live(setting.name)) {
            self.origins.extend(config.origin(setting).map(|origin| (setting.name, origin)));
        }
        self.config = config;
    }

    /// Returns the full name, display value and origin of every setting, in sample file order.
    pub fn rows(&self) -> impl Iterator<Item = (&'static str, String, Origin)> + '_ {
        SETTINGS.iter().map(|setting| {
            (setting.name, (setting.to_text)(&self.config), self.origin(setting.name))
        })
    }
}

/// Merges the sources and validates the result.
///
/// # Errors
/// Returns a [`LoadError`] that lists all errors in all sources.
pub fn load(sources: Sources) -> Result<Loaded, LoadError> {
    let machine = sources.machine.clone();
    let roles = sources.roles;
    merge(sources, |_| true).finish(&machine, roles)
}

/// Merges the sources, keeping only the settings for which `is_included` returns true.
pub(super) fn merge(sources: Sources, is_included: fn(&str) -> bool) -> Layers {
    let mut layers = Layers::new(sources.base, &sources.machine);

    if let Some(file) = &sources.file {
        match file::entries(file) {
            Ok(mut entries) => {
                entries.retain(|entry| is_included(&entry.name));
                // Apply aliases first. If the file sets a value under both names, tinykv's name
                // then wins regardless of the order of the lines.
                entries.sort_by_key(|entry| !foreign::is_alias(&entry.name));
                for entry in entries {
                    layers.apply(&entry.name, &entry.input, Origin::File(entry.location));
                }
            }
            Err(problems) => layers.errors.extend(problems),
        }
    }
    // Sort by name for determinism. `TINYKV_LOG__LEVEL` sorts after `LOG_LEVEL`, and therefore
    // overrides it.
    let mut environment = sources.environment;
    environment.sort_unstable();
    for (name, value) in environment {
        if let Some(setting) = environment_setting(&name).filter(|setting| is_included(setting)) {
            layers.apply(&setting, &Input::Text(value), Origin::Environment(name));
        }
    }
    for setting in sources.settings {
        let (name, value) = match setting.split_once('=') {
            Some((name, value)) => (name.trim(), Some(value)),
            None => (setting.trim(), None),
        };
        let flag = Origin::Flag(format!("--config {setting}"));
        match value {
            _ if !is_included(name) => {}
            Some(value) => layers.apply(name, &Input::Text(value.to_owned()), flag),
            None => layers.errors.push(Problem {
                code: Code::InvalidSetting,
                origin: Some(flag),
                message: "expected KEY=VALUE".to_owned(),
                remedy: Some("--config server.addr=127.0.0.1:20160".to_owned()),
            }),
        }
    }
    for flag in sources.flags.into_iter().filter(|flag| is_included(&flag.setting)) {
        layers.apply(&flag.setting, &Input::Text(flag.value), Origin::Flag(flag.flag));
    }
    layers
}

/// Maps an environment variable to a setting name, e.g. `TINYKV_SERVER__STATUS_ADDR` to
/// `server.status-addr`. `LOG_LEVEL` is supported for the TinyKV course. Other variables without a
/// double underscore, such as `TINYKV_ENDPOINTS`, are not settings.
fn environment_setting(name: &str) -> Option<String> {
    if name == "LOG_LEVEL" {
        return Some("log.level".to_owned());
    }
    let rest = name.strip_prefix("TINYKV_").filter(|rest| rest.contains("__"))?;
    Some(rest.to_ascii_lowercase().replace("__", ".").replace('_', "-"))
}

/// Looks up a setting by its full name.
pub(crate) fn find(name: &str) -> Option<&'static Setting> {
    SETTINGS.iter().find(|setting| setting.name == name)
}

fn source_order(problem: &Problem) -> (u8, usize, usize) {
    match &problem.origin {
        Some(Origin::File(location)) => (0, location.line, location.column),
        Some(Origin::Environment(_)) => (1, 0, 0),
        Some(Origin::Flag(_)) => (2, 0, 0),
        Some(Origin::Default | Origin::Detected(_) | Origin::Cluster) | None => (3, 0, 0),
    }
}

/// The intermediate state while the sources are merged.
pub(super) struct Layers {
    config: Config,
    origins: BTreeMap<&'static str, Origin>,
    errors: Vec<Problem>,
    warnings: Vec<Problem>,
    ignored: foreign::IgnoredSettings,
    /// The origin of TiKV's `storage.enable-ttl`, if it is enabled.
    time_to_live: Option<Origin>,
    /// Problems with the [`foreign::ALLOWED_NAMES`] setting. They become errors only if TLS is
    /// enabled.
    allowed_names: Vec<Problem>,
    encryption: foreign::EncryptionSettings,
}

impl Layers {
    fn new(base: Base, machine: &Machine) -> Layers {
        let mut config = Config::default();
        let mut origins = BTreeMap::new();
        if base == Base::Dev {
            config.log.level = LogLevel::Warn;
            config.http.data_api = true;
        }
        if base == Base::Course {
            config.server.status_addr = "127.0.0.1:0".to_owned();
            if let Some(hostname) = &machine.hostname {
                config.node.name = format!("pd-{hostname}");
            }
        }

        if let (Base::Server | Base::Course, Some(memory)) = (base, machine.memory) {
            config.memory.limit = default_memory_limit(memory);
            let source =
                if machine.is_memory_limited { "the cgroup limit" } else { "system memory" };
            origins.insert(
                "memory.limit",
                Origin::Detected(format!(
                    "a quarter of {source} ({memory}), clamped to between 128MiB and 8GiB"
                )),
            );
        }

        Layers {
            config,
            origins,
            errors: Vec::new(),
            warnings: Vec::new(),
            ignored: foreign::IgnoredSettings::default(),
            time_to_live: None,
            allowed_names: Vec::new(),
            encryption: foreign::EncryptionSettings::default(),
        }
    }

    /// Applies one value from one source, recording an error or warning if necessary.
    fn apply(&mut self, name: &str, input: &Input, origin: Origin) {
        if self.encryption.record(name, input, &origin) {
            return;
        }

        let (setting, input) = match foreign::translate(name, input) {
            foreign::Translation::Native { setting, input } => (setting, input),
            foreign::Translation::NotSet => return,
            foreign::Translation::TimeToLive => {
                self.time_to_live = Some(origin);
                return;
            }
            foreign::Translation::NoEffect { why: None } => return self.ignored.add(name, origin),
            foreign::Translation::NoEffect { why: Some(why) } => {
                return self.warnings.push(Problem {
                    code: Code::IgnoredSetting,
                    origin: Some(origin),
                    message: format!("{name} has no effect in tinykv: {why}"),
                    remedy: None,
                });
            }
            foreign::Translation::Rejected { message, remedy } => {
                let problem = Problem {
                    code: Code::NotAvailableYet,
                    origin: Some(origin),
                    message,
                    remedy: Some(remedy),
                };
                return match name {
                    foreign::ALLOWED_NAMES => self.allowed_names.push(problem),
                    _ => self.errors.push(problem),
                };
            }
            foreign::Translation::Unknown { nearest } => {
                return self.errors.push(Problem {
                    code: Code::UnknownSetting,
                    origin: Some(origin),
                    message: format!("unknown setting {name}"),
                    remedy: nearest.map(str::to_owned),
                });
            }
        };

        match (setting.set)(&mut self.config, &input) {
            Ok(()) => {
                self.origins.insert(setting.name, origin);
            }
            Err(why) => self.errors.push(Problem {
                code: Code::InvalidSetting,
                origin: Some(origin),
                message: format!("{name} {why}"),
                remedy: None,
            }),
        }
    }

    /// Returns the merged configuration, skipping the validation that servers need.
    pub(super) fn into_config(self) -> Result<Config, LoadError> {
        if self.errors.is_empty() {
            Ok(self.config)
        } else {
            Err(LoadError { problems: self.errors })
        }
    }

    fn finish(mut self, machine: &Machine, roles: Roles) -> Result<Loaded, LoadError> {
        let is_encrypted = !self.config.security.ca_path.as_os_str().is_empty();
        for problem in std::mem::take(&mut self.allowed_names) {
            match problem.origin {
                Some(origin) if !is_encrypted => {
                    self.ignored.add(foreign::ALLOWED_NAMES, origin);
                }
                _ => self.errors.push(problem),
            }
        }

        let security = &self.config.security;
        let (scope, warnings) = self.encryption.scope(security);
        self.errors.extend(self.encryption.errors(security));
        self.warnings.extend(warnings);
        self.config.origins.keys.loaded = (security.encryption_key_file.clone(), scope);

        self.config.normalize_addresses();
        self.derive();
        self.detect_advertised(machine);

        for finding in validate::errors(&self.config, machine, roles) {
            self.errors.push(finding.at(&self.origins));
        }
        if !self.errors.is_empty() {
            self.errors.sort_by_key(source_order);
            return Err(LoadError { problems: self.errors });
        }

        self.warnings.extend(self.ignored.into_problems());
        for finding in validate::warnings(&self.config, machine, roles) {
            self.warnings.push(finding.at(&self.origins));
        }
        self.warnings.sort_by_key(source_order);

        let Layers { config, origins, warnings, .. } = self;
        let mut loaded = Loaded { config, origins, warnings };
        loaded.record_origins();
        Ok(loaded)
    }

    /// Derives the values of unset settings from related settings that are set.
    fn derive(&mut self) {
        let Config {
            node, scheduler, storage, coprocessor: regions, raftstore, replication, ..
        } = &mut self.config;
        let has_other_members = scheduler.initial_cluster.len() > 1 || !scheduler.join.is_empty();
        if has_other_members && !self.origins.contains_key("node.name") {
            // Discard the default name that was derived from the host name, because members on the
            // same machine would all have that name.
            node.name = Config::default().node.name;
        }

        if let Some(origin) = self.time_to_live.take().filter(|_| storage.api == ApiMode::V1) {
            storage.api = ApiMode::V1Ttl;
            self.origins.insert("storage.api", origin);
        }

        if raftstore.pd_store_heartbeat_tick_interval > crate::STORE_HEARTBEAT_INTERVAL_MAX {
            raftstore.pd_store_heartbeat_tick_interval = crate::STORE_HEARTBEAT_INTERVAL_MAX;
            let why = "capped so that the store is not considered disconnected";
            let origin = Origin::Detected(why.to_owned());
            self.origins.insert("raftstore.pd-store-heartbeat-tick-interval", origin);
        }
        if raftstore.pd_heartbeat_tick_interval > crate::REGION_HEARTBEAT_INTERVAL_MAX {
            raftstore.pd_heartbeat_tick_interval = crate::REGION_HEARTBEAT_INTERVAL_MAX;
            let why = "capped so that the scheduler keeps scheduling idle regions";
            let origin = Origin::Detected(why.to_owned());
            self.origins.insert("raftstore.pd-heartbeat-tick-interval", origin);
        }

        if !node.zones.is_empty() {
            if mark_derived(&mut self.origins, "node.stores", "node.zones", "one for each of") {
                node.stores = node.zones.len();
            }
            if mark_derived(&mut self.origins, "replication.location-labels", "node.zones", "from")
            {
                replication.location_labels = vec![crate::NodeSettings::ZONE_LABEL.to_owned()];
            }
        }

        derive_region_limits(regions, &mut self.origins);

        let election = "raftstore.raft-election-timeout-ticks";
        let heartbeat = "raftstore.raft-heartbeat-ticks";
        if mark_derived(&mut self.origins, election, heartbeat, "four times") {
            raftstore.raft_election_timeout_ticks =
                raftstore.raft_heartbeat_ticks.saturating_mul(4);
        }
    }

    /// Sets `scheduler.advertise-addr` if it is empty and the scheduler listens on a wildcard
    /// address. The advertised host is the machine's primary IP address, or the loopback address if
    /// there is no network. A listen port of 0 is copied as is, and is replaced with the actual
    /// port after binding.
    ///
    /// Stores are not handled here. A store determines its address at startup, from its route to
    /// the scheduler.
    fn detect_advertised(&mut self, machine: &Machine) {
        let scheduler = &mut self.config.scheduler;
        let Ok(listen) = scheduler.addr.parse::<Address>() else { return };
        if !listen.is_wildcard() || !scheduler.advertise_addr.is_empty() {
            return;
        }

        // A listener on `[::]` accepts both IPv4 and IPv6. Advertise the IPv6 address if the other
        // members use IPv6 or if this machine has no IPv4 address.
        let is_ipv6 = listen.host.contains(':');
        let mut others = scheduler.initial_cluster.iter().chain(&scheduler.join);
        let ipv6 = machine.ipv6_address.filter(|_| is_ipv6);
        let address = if others.any(|other| other.starts_with('[')) && is_ipv6 {
            ipv6
        } else {
            machine.address.or(ipv6)
        };

        let (host, explanation) = match address {
            Some(ip) => (ip.to_string(), "the primary IP address of this machine"),
            None => {
                let loopback = if is_ipv6 { "::1" } else { "127.0.0.1" };
                (loopback.to_owned(), "this machine has no network address")
            }
        };
        scheduler.advertise_addr = Address { host, port: listen.port }.to_string();
        self.origins.insert("scheduler.advertise-addr", Origin::Detected(explanation.to_owned()));
    }
}

/// Makes each region limit that has no origin follow a related limit that has one.
pub(crate) fn derive_region_limits(
    regions: &mut CoprocessorSettings,
    origins: &mut BTreeMap<&'static str, Origin>,
) {
    const LARGER: &str = "1.5 times";
    const SMALLER: &str = "two thirds of";
    if mark_derived(origins, "coprocessor.region-max-size", "coprocessor.region-split-size", LARGER)
    {
        regions.region_max_size = regions.region_split_size.share(3, 2);
    } else if mark_derived(
        origins,
        "coprocessor.region-split-size",
        "coprocessor.region-max-size",
        SMALLER,
    ) {
        regions.region_split_size = regions.region_max_size.share(2, 3);
    }

    let keys = "coprocessor.region-split-keys";
    if mark_derived(origins, keys, "coprocessor.region-max-keys", SMALLER) {
        regions.region_split_keys = regions.region_max_keys / 3 * 2;
    } else if mark_derived(origins, keys, "coprocessor.region-split-size", "10,000 per MiB of") {
        let mebibytes = regions.region_split_size.0.div_ceil(1 << 20).max(1);
        regions.region_split_keys = usize::try_from(mebibytes * 10_000).unwrap_or(usize::MAX);
    }
    if mark_derived(origins, "coprocessor.region-max-keys", keys, LARGER) {
        regions.region_max_keys = regions.region_split_keys.saturating_mul(3) / 2;
    }
}

/// If `from` is set and `setting` is not, records that `setting` is derived and returns true.
fn mark_derived(
    origins: &mut BTreeMap<&'static str, Origin>,
    setting: &'static str,
    from: &str,
    explanation: &str,
) -> bool {
    let is_derived = !origins.contains_key(setting) && origins.contains_key(from);
    if is_derived {
        origins.insert(setting, Origin::Detected(format!("{explanation} {from}")));
    }
    is_derived
}

/// Returns a quarter of `memory`, clamped to between 128 MiB and 8 GiB. The remaining memory is
/// left for the page cache and other processes.
fn default_memory_limit(memory: ByteSize) -> ByteSize {
    let quarter = memory.share(1, 4).bytes() >> 20;
    ByteSize::mib(quarter).clamp(ByteSize::mib(128), ByteSize::gib(8))
}

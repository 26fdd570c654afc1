//! Layers of configuration: default < file < environment < flag, with the origin of every value.
//!
//! Pure: the caller reads the file and the environment. Nothing stops at the first problem; a source with a problem
//! still gives its other values, so that checks of values against each other see what the user meant.

use std::{collections::BTreeMap, fmt, path::PathBuf, time::Duration};

use types::{ApiMode, Code};

use super::{
    Address, ByteSize, Config, EngineKind, Input, LoadError, Location, LogLevel, Machine, Problem,
    SETTINGS, Setting, file, foreign, validate,
};
use crate::Roles;

/// Where a value came from.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Origin {
    /// Nobody set it.
    #[default]
    Default,
    /// Nobody set it, and it depends on the machine; the text says how.
    Detected(String),
    /// A line of the file.
    File(Location),
    /// An environment variable, by its name.
    Environment(String),
    /// A flag, as typed.
    Flag(String),
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Origin::Default => f.write_str("default"),
            Origin::Detected(how) => write!(f, "detected: {how}"),
            Origin::File(location) => {
                write!(f, "file {}:{}", location.file.display(), location.line)
            }
            Origin::Environment(name) => write!(f, "env {name}"),
            Origin::Flag(flag) => write!(f, "flag {flag}"),
        }
    }
}

/// Where a process gets its API mode from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ApiModeSource {
    /// `storage.api` was set. The process takes part only in a cluster with that mode.
    Setting,
    /// `storage.api` was not set. The process adopts the cluster's mode, which the first store chooses.
    Cluster,
}

/// The defaults to start from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Base {
    /// A whole cluster on a developer's machine: small, the same everywhere, and quiet.
    Dev,
    /// A process that has the machine for itself: memory follows the machine.
    Server,
    /// One of the course's programs: as `Server`, with the course's name of a member, and a free status port, since
    /// several of its stores run side by side and know nothing of that port.
    Course,
}

/// A configuration file, read by the caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct File {
    /// The name for messages.
    pub name: PathBuf,
    /// The text.
    pub text: String,
}

impl File {
    /// A file as it lies on the disk: UTF-8, or UTF-16 with the mark that editors write at its beginning.
    ///
    /// # Errors
    /// It is in another encoding; says where that shows.
    pub fn decode(name: impl Into<PathBuf>, bytes: &[u8]) -> Result<File, Problem> {
        let name = name.into();
        let utf_16 = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
            let units = bytes.chunks(2).map(|pair| <[u8; 2]>::try_from(pair).map_or(0xfffd, unit));
            String::from_utf16(&units.collect::<Vec<u16>>()).ok()
        };
        let text = match bytes {
            [0xff, 0xfe, rest @ ..] => utf_16(rest, u16::from_le_bytes),
            [0xfe, 0xff, rest @ ..] => utf_16(rest, u16::from_be_bytes),
            [0xef, 0xbb, 0xbf, rest @ ..] => std::str::from_utf8(rest).ok().map(str::to_owned),
            _ => std::str::from_utf8(bytes).ok().map(str::to_owned),
        };
        // TOML has no use for zero bytes; UTF-16 without its mark is full of them.
        if let Some(text) = text.filter(|text| !text.contains('\0')) {
            return Ok(File { name, text });
        }
        let valid = std::str::from_utf8(bytes).map_or_else(|error| error.valid_up_to(), str::len);
        let valid = bytes[..valid].iter().position(|byte| *byte == 0).unwrap_or(valid);
        let before = String::from_utf8_lossy(&bytes[..valid]);
        Err(Problem {
            code: Code::InvalidSetting,
            origin: Some(Origin::File(Location::of(&name, &before, before.len()))),
            message: "is in an encoding that is not known here".to_owned(),
            remedy: Some("save the file as UTF-8".to_owned()),
        })
    }
}

/// A setting given on the command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Flag {
    /// The flag as the user typed it, for messages.
    pub flag: String,
    /// Full name of the setting.
    pub setting: String,
    /// The value.
    pub value: String,
}

impl Flag {
    /// A flag of its own, such as `--addr`, for one setting.
    pub fn new(
        flag: impl Into<String>,
        setting: impl Into<String>,
        value: impl Into<String>,
    ) -> Flag {
        Flag { flag: flag.into(), setting: setting.into(), value: value.into() }
    }
}

/// Everything that a configuration is made of, from the weakest to the strongest.
#[derive(Clone, Debug)]
pub struct Sources {
    /// Defaults.
    pub base: Base,
    /// Facts that defaults depend on.
    pub machine: Machine,
    /// What the process will be; listeners of the other role are not judged.
    pub roles: Roles,
    /// The file, if one was named.
    pub file: Option<File>,
    /// The environment; only `TINYKV_SECTION__KEY` and `LOG_LEVEL` matter.
    pub environment: Vec<(String, String)>,
    /// Arguments of `--config`, `KEY=VALUE`.
    pub settings: Vec<String>,
    /// Flags of their own; stronger than `settings`.
    pub flags: Vec<Flag>,
}

impl Sources {
    /// Defaults alone, on a machine of which nothing is known.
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

/// A configuration that is valid, and where its values came from.
#[derive(Clone, Debug, PartialEq)]
pub struct Loaded {
    /// The configuration.
    pub config: Config,
    /// Origins by full name; a setting that is absent has its default.
    pub origins: BTreeMap<&'static str, Origin>,
    /// What was understood and has no effect, and what is allowed and unwise.
    pub warnings: Vec<Problem>,
}

impl Loaded {
    /// Where the value of a setting came from.
    pub fn origin(&self, setting: &str) -> Origin {
        self.origins.get(setting).cloned().unwrap_or_default()
    }

    /// Whether the process requires its `storage.api` or adopts the cluster's.
    pub fn api_source(&self) -> ApiModeSource {
        match self.origin("storage.api") {
            Origin::Default | Origin::Detected(_) => ApiModeSource::Cluster,
            _ => ApiModeSource::Setting,
        }
    }

    /// Every setting as (full name, value as people read it, origin), in the order of the sample file.
    pub fn rows(&self) -> impl Iterator<Item = (&'static str, String, Origin)> + '_ {
        SETTINGS.iter().map(|setting| {
            (setting.name, (setting.to_text)(&self.config), self.origin(setting.name))
        })
    }
}

/// Merges the sources and checks the result.
///
/// # Errors
/// All problems of all sources; a configuration with a problem is never used.
pub fn load(sources: Sources) -> Result<Loaded, LoadError> {
    let (machine, roles) = (sources.machine.clone(), sources.roles);
    merge(sources, |_| true).finish(&machine, roles)
}

/// Merges the settings of the sources whose names are `wanted`.
pub(super) fn merge(sources: Sources, wanted: fn(&str) -> bool) -> Layers {
    let mut layers = Layers::new(sources.base, &sources.machine);

    if let Some(file) = &sources.file {
        match file::entries(file) {
            Ok(mut entries) => {
                entries.retain(|entry| wanted(&entry.name));
                // Our own spelling wins over theirs, wherever it stands in the file.
                entries.sort_by_key(|entry| !foreign::is_alias(&entry.name));
                for entry in entries {
                    layers.apply(&entry.name, &entry.input, Origin::File(entry.location));
                }
            }
            Err(problems) => layers.errors.extend(problems),
        }
    }
    // In the order of the names: the same on every start, and `TINYKV_LOG__LEVEL` wins over `LOG_LEVEL`.
    let mut environment = sources.environment;
    environment.sort_unstable();
    for (name, value) in environment {
        if let Some(setting) = environment_setting(&name).filter(|setting| wanted(setting)) {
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
            _ if !wanted(name) => {}
            Some(value) => layers.apply(name, &Input::Text(value.to_owned()), flag),
            None => layers.errors.push(Problem {
                code: Code::InvalidSetting,
                origin: Some(flag),
                message: "takes KEY=VALUE".to_owned(),
                remedy: Some("--config server.addr=127.0.0.1:20160".to_owned()),
            }),
        }
    }
    for flag in sources.flags.into_iter().filter(|flag| wanted(&flag.setting)) {
        layers.apply(&flag.setting, &Input::Text(flag.value), Origin::Flag(flag.flag));
    }
    layers
}

/// The setting that an environment variable names: `TINYKV_SERVER__STATUS_ADDR` is `server.status-addr`.
/// `LOG_LEVEL` is the course's. Others without the double underscore have other meanings (`TINYKV_ENDPOINTS`) or are
/// not ours.
fn environment_setting(name: &str) -> Option<String> {
    if name == "LOG_LEVEL" {
        return Some("log.level".to_owned());
    }
    let rest = name.strip_prefix("TINYKV_").filter(|rest| rest.contains("__"))?;
    Some(rest.to_ascii_lowercase().replace("__", ".").replace('_', "-"))
}

/// The row of a full name.
pub(crate) fn find(name: &str) -> Option<&'static Setting> {
    SETTINGS.iter().find(|setting| setting.name == name)
}

fn in_order_of_sources(problem: &Problem) -> (u8, usize, usize) {
    match &problem.origin {
        Some(Origin::File(location)) => (0, location.line, location.column),
        Some(Origin::Environment(_)) => (1, 0, 0),
        Some(Origin::Flag(_)) => (2, 0, 0),
        Some(Origin::Default | Origin::Detected(_)) | None => (3, 0, 0),
    }
}

/// The state of a merge.
pub(super) struct Layers {
    config: Config,
    origins: BTreeMap<&'static str, Origin>,
    errors: Vec<Problem>,
    warnings: Vec<Problem>,
    ineffective: foreign::Ineffective,
    /// Where it was said, in TiKV's way, that raw keys may expire.
    time_to_live: Option<Origin>,
    /// What is said against [`foreign::ALLOWED_NAMES`], if connections are encrypted.
    allowed_names: Vec<Problem>,
}

impl Layers {
    fn new(base: Base, machine: &Machine) -> Layers {
        let mut config = Config::default();
        let mut origins = BTreeMap::new();
        if base == Base::Dev {
            config.log.level = LogLevel::Warn;
        }
        if base == Base::Course {
            config.server.status_addr = "127.0.0.1:0".to_owned();
            if let Some(hostname) = &machine.hostname {
                config.node.name = format!("pd-{hostname}");
            }
        }
        if let (Base::Server | Base::Course, Some(memory)) = (base, machine.memory) {
            config.memory.limit = default_memory_limit(memory);
            let whose = if machine.is_memory_limited { "its control group" } else { "the machine" };
            origins.insert(
                "memory.limit",
                Origin::Detected(format!("a quarter of {memory} of {whose}, within bounds")),
            );
        }
        Layers {
            config,
            origins,
            errors: Vec::new(),
            warnings: Vec::new(),
            ineffective: foreign::Ineffective::default(),
            time_to_live: None,
            allowed_names: Vec::new(),
        }
    }

    /// Takes one value of one source.
    fn apply(&mut self, name: &str, input: &Input, origin: Origin) {
        let (setting, input) = match foreign::translate(name, input) {
            foreign::Meaning::Ours { setting, input } => (setting, input),
            foreign::Meaning::NotSet => return,
            foreign::Meaning::TimeToLive => {
                self.time_to_live = Some(origin);
                return;
            }
            foreign::Meaning::NoEffect { why: None } => return self.ineffective.add(name, origin),
            foreign::Meaning::NoEffect { why: Some(why) } => {
                return self.warnings.push(Problem {
                    code: Code::IgnoredSetting,
                    origin: Some(origin),
                    message: format!("{name} has no effect here: {why}"),
                    remedy: None,
                });
            }
            foreign::Meaning::Refused { message, remedy } => {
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
            foreign::Meaning::Unknown { nearest } => {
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

    /// What was set, without the checks that a server needs.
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
                    self.ineffective.add(foreign::ALLOWED_NAMES, origin);
                }
                _ => self.errors.push(problem),
            }
        }
        self.config.tidy_addresses();
        self.derive();
        self.detect_advertised(machine);
        for finding in validate::errors(&self.config, machine, roles) {
            self.errors.push(finding.at(&self.origins));
        }
        if !self.errors.is_empty() {
            self.errors.sort_by_key(in_order_of_sources);
            return Err(LoadError { problems: self.errors });
        }
        self.warnings.extend(self.ineffective.into_problems());
        for finding in validate::warnings(&self.config, roles) {
            self.warnings.push(finding.at(&self.origins));
        }
        self.warnings.sort_by_key(in_order_of_sources);
        Ok(Loaded { config: self.config, origins: self.origins, warnings: self.warnings })
    }

    /// Sets what nobody has set and what follows from what somebody has.
    fn derive(&mut self) {
        let Config { node, scheduler, storage, coprocessor: regions, raftstore, .. } =
            &mut self.config;
        let is_one_of_many = 1 < scheduler.initial_cluster.len() || !scheduler.join.is_empty();
        if is_one_of_many && !self.origins.contains_key("node.name") {
            // Members on one machine can't all have its name.
            node.name = Config::default().node.name;
        }
        if let Some(origin) = self.time_to_live.take().filter(|_| storage.api == ApiMode::V1) {
            storage.api = ApiMode::V1Ttl;
            self.origins.insert("storage.api", origin);
        }
        // A store that is silent for twice as long gets neither leaders nor replicas.
        const REPORTS_MAX: Duration = Duration::from_secs(10);
        if REPORTS_MAX < raftstore.pd_store_heartbeat_tick_interval {
            raftstore.pd_store_heartbeat_tick_interval = REPORTS_MAX;
            let why = "the longest one that no store is missed for";
            let origin = Origin::Detected(why.to_owned());
            self.origins.insert("raftstore.pd-store-heartbeat-tick-interval", origin);
        }
        let origins = &mut self.origins;
        let mut follows = |setting, from, how: &str| {
            let does = !origins.contains_key(setting) && origins.contains_key(from);
            if does {
                origins.insert(setting, Origin::Detected(format!("{how} {from}")));
            }
            does
        };
        const LARGER: &str = "half as much again as";
        const SMALLER: &str = "two thirds of";
        if follows("coprocessor.region-max-size", "coprocessor.region-split-size", LARGER) {
            regions.region_max_size = regions.region_split_size.share(3, 2);
        } else if follows("coprocessor.region-split-size", "coprocessor.region-max-size", SMALLER) {
            regions.region_split_size = regions.region_max_size.share(2, 3);
        }
        let keys = "coprocessor.region-split-keys";
        if follows(keys, "coprocessor.region-max-keys", SMALLER) {
            regions.region_split_keys = regions.region_max_keys / 3 * 2;
        } else if follows(keys, "coprocessor.region-split-size", "10,000 for each MiB of") {
            let mebibytes = regions.region_split_size.0.div_ceil(1 << 20).max(1);
            regions.region_split_keys = usize::try_from(mebibytes * 10_000).unwrap_or(usize::MAX);
        }
        if follows("coprocessor.region-max-keys", keys, LARGER) {
            regions.region_max_keys = regions.region_split_keys.saturating_mul(3) / 2;
        }
        let (election, heartbeat) =
            ("raftstore.raft-election-timeout-ticks", "raftstore.raft-heartbeat-ticks");
        if follows(election, heartbeat, "four times") {
            raftstore.raft_election_timeout_ticks =
                raftstore.raft_heartbeat_ticks.saturating_mul(4);
        }
    }

    /// A scheduler on every interface with nothing to advertise: the address by which others most likely
    /// reach this machine is advertised; without a network there are no others. Port 0 stays, the bound port takes its place. (A store finds
    /// its address when it has found its scheduler.)
    fn detect_advertised(&mut self, machine: &Machine) {
        let scheduler = &mut self.config.scheduler;
        let Ok(listen) = scheduler.addr.parse::<Address>() else { return };
        if !listen.is_wildcard() || !scheduler.advertise_addr.is_empty() {
            return;
        }
        // `[::]` accepts both families. It advertises IPv6 if the other schedulers use that, or if there is nothing else.
        let is_ipv6 = listen.host.contains(':');
        let mut others = scheduler.initial_cluster.iter().chain(&scheduler.join);
        let ipv6 = machine.ipv6_address.filter(|_| is_ipv6);
        let address = if others.any(|other| other.starts_with('[')) && is_ipv6 {
            ipv6
        } else {
            machine.address.or(ipv6)
        };
        let (host, how) = match address {
            Some(ip) => {
                (ip.to_string(), "the address by which others most likely reach this machine")
            }
            None => {
                let loopback = if is_ipv6 { "::1" } else { "127.0.0.1" };
                (loopback.to_owned(), "this machine is on no network")
            }
        };
        scheduler.advertise_addr = Address { host, port: listen.port }.to_string();
        self.origins.insert("scheduler.advertise-addr", Origin::Detected(how.to_owned()));
    }
}

/// A quarter of what there is: the rest is the page cache's and the neighbours'.
fn default_memory_limit(memory: ByteSize) -> ByteSize {
    let quarter = memory.share(1, 4).bytes() >> 20;
    ByteSize::mib(quarter).clamp(ByteSize::mib(128), ByteSize::gib(8))
}

/// Whether the engine is in this binary.
pub(crate) fn is_compiled_in(engine: EngineKind) -> bool {
    match engine {
        EngineKind::Memory => true,
        EngineKind::Fjall => cfg!(feature = "fjall"),
        EngineKind::RocksDb => cfg!(feature = "rocksdb"),
    }
}

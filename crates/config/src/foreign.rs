//! Compatibility with TiKV and PD configuration files. Each TiKV or PD setting is mapped to a
//! tinykv setting, ignored with a warning, or rejected.
//!
//! Users should be able to reuse their existing files, so a valid TiKV or PD setting normally does
//! not prevent startup. The exception is a setting that would be unsafe to ignore, such as an
//! access restriction, a member list or a placement requirement.

mod encryption;

use std::time::Duration;

use types::{
    Code,
    parse::{self, ByteSize, address},
};

pub(crate) use self::encryption::EncryptionSettings;
use super::{Input, Origin, Problem, SETTINGS, Setting, load::find};

/// TiKV's name for `node.labels`. Under both names, the value is a table.
pub(crate) const LABELS: &str = "server.labels";

/// The TiKV and PD setting that lists the accepted certificate common names. PD's configuration
/// template includes this setting even though the template does not enable TLS.
pub(crate) const ALLOWED_NAMES: &str = "security.cert-allowed-cn";

/// The result of translating a setting.
pub(crate) enum Translation {
    /// A tinykv setting, with the value converted to tinykv's format.
    Native { setting: &'static Setting, input: Input },
    /// A value that TiKV or PD treats as unset.
    NotSet,
    /// TiKV's `storage.enable-ttl`, which turns API mode v1 into v1ttl.
    TimeToLive,
    /// A TiKV or PD setting that tinykv ignores.
    NoEffect {
        /// An optional explanation for the warning.
        why: Option<&'static str>,
    },
    /// An unsupported setting that would be unsafe to ignore.
    Rejected { message: String, remedy: String },
    /// A name that does not exist in tinykv, TiKV or PD.
    Unknown {
        /// The tinykv setting with the most similar name, if any.
        nearest: Option<&'static str>,
    },
}

/// Settings that also exist in PD, where an empty value or 0 selects the default.
const DEFAULT_IF_EMPTY: &[&str] = &[
    "log.level",
    "log.format",
    "replication.max-replicas",
    "schedule.max-store-down-time",
    "schedule.low-space-ratio",
];

/// The intervals of timers that cannot be disabled. TiKV configuration files may set them to 0,
/// which is ignored with a warning.
const ALWAYS_ON: &[&str] = &[
    "raftstore.pd-heartbeat-tick-interval",
    "raftstore.pd-store-heartbeat-tick-interval",
    "raftstore.raft-log-gc-tick-interval",
    "storage.ttl-check-poll-interval",
];

/// A TiKV or PD name, the corresponding tinykv name, and a function that converts the value.
type Alias = (&'static str, &'static str, fn(&Input) -> Input);

const ALIASES: &[Alias] = &[
    // TiKV
    ("storage.data-dir", "node.data-dir", same),
    (LABELS, "node.labels", same),
    ("pd.endpoints", "scheduler.endpoints", same),
    ("storage.api-version", "storage.api", same),
    ("memory-usage-limit", "memory.limit", same),
    ("rocksdb.max-background-jobs", "storage.compaction-threads", same),
    ("rocksdb.defaultcf.write-buffer-size", "storage.write-buffer-size", same),
    ("rocksdb.defaultcf.target-file-size-base", "storage.sst-size", same),
    ("raft-engine.purge-threshold", "raftstore.raft-log-purge-threshold", same),
    ("security.encryption.master-key.path", "security.encryption.key-file", same),
    ("security.encryption.previous-master-key.path", "security.encryption.previous-key-file", same),
    // Names from older TiKV releases.
    ("server.snap-max-write-bytes-per-sec", "server.snap-io-max-bytes-per-sec", same),
    ("raftstore.region-max-size", "coprocessor.region-max-size", same),
    ("raftstore.region-split-size", "coprocessor.region-split-size", same),
    ("log-level", "log.level", same),
    ("log-format", "log.format", same),
    ("log-file", "log.file", same),
    ("log.file.filename", "log.file", same),
    ("log.file.max-size", "log.max-size", mebibytes),
    ("log.file.max-backups", "log.max-backups", same),
    ("log-rotation-size", "log.max-size", same),
    ("slow-log-threshold", "log.slow-threshold", same),
    // PD
    ("data-dir", "node.data-dir", same),
    ("name", "node.name", same),
    ("client-urls", "scheduler.addr", first_address),
    ("advertise-client-urls", "scheduler.advertise-addr", first_address),
    ("join", "scheduler.join", same),
    ("security.cacert-path", "security.ca-path", same),
];

/// The setting names of TiKV and PD, one per line. The file's header describes the format.
const NAMES: &str = include_str!("foreign_names.txt");

/// Returns true if `name` is TiKV's or PD's name for a tinykv setting.
pub(crate) fn is_alias(name: &str) -> bool {
    ALIASES.iter().any(|(foreign_name, ..)| *foreign_name == name)
}

/// Returns true if `input` selects the default value of the setting `name`.
pub(crate) fn means_default(name: &str, input: &Input) -> bool {
    let is_blank = matches!(input, Input::Text(text) if text.trim().is_empty());
    DEFAULT_IF_EMPTY.contains(&name) && (is_blank || is_zero(input))
}

/// Translates a setting name and value, which may be in TiKV's or PD's format.
pub(crate) fn translate(name: &str, input: &Input) -> Translation {
    if let ("storage.engine", Input::Text(engine)) = (name, input)
        && let Some(translation) = unsupported_engine(engine)
    {
        return translation;
    }
    if means_default(name, input) {
        return Translation::NotSet;
    }
    if ALWAYS_ON.contains(&name) && is_zero(input) {
        return Translation::NoEffect { why: Some("this timer cannot be disabled") };
    }

    if let Some(setting) = find(name) {
        let input = match (name, input) {
            ("security.redact-info-log", Input::Text(mode)) => match mode.to_lowercase().as_str() {
                "on" | "marker" => Input::Boolean(true),
                "off" => Input::Boolean(false),
                _ => input.clone(),
            },
            _ => input.clone(),
        };
        return Translation::Native { setting, input };
    }
    if let Some((_, native_name, convert)) =
        ALIASES.iter().find(|(foreign_name, ..)| *foreign_name == name)
    {
        if means_unset(input) || (*native_name == "memory.limit" && is_zero(input)) {
            return Translation::NotSet;
        }
        let setting = find(native_name).expect("alias should refer to an existing setting");
        return Translation::Native { setting, input: convert(input) };
    }

    if let Some(rejection) = reject_unsafe(name, input) {
        return rejection;
    }
    if name == "storage.enable-ttl" {
        return if is_set(input) { Translation::TimeToLive } else { Translation::NotSet };
    }

    let names = || NAMES.lines().filter(|line| !line.starts_with('#'));
    if names().any(|known| is_nested_under(known, name)) {
        return Translation::NoEffect { why: None };
    }

    // Some TiKV and PD sections accept any name, to allow for settings from later releases. Even in
    // those sections, a name within one edit of a tinykv setting is reported as a typo.
    let mut sections = names().filter_map(|line| line.strip_suffix(".*"));
    let is_in_foreign_section = sections.any(|section| is_nested_under(section, name));
    match nearest(name) {
        Some((setting, distance)) if !is_in_foreign_section || distance <= 1 => {
            Translation::Unknown { nearest: Some(setting) }
        }
        _ if is_in_foreign_section => Translation::NoEffect { why: None },
        _ => Translation::Unknown { nearest: None },
    }
}

/// Translates a value of `storage.engine` that names an engine which tinykv does not have.
fn unsupported_engine(engine: &str) -> Option<Translation> {
    match engine.trim().to_ascii_lowercase().as_str() {
        "raft-kv" | "partitioned-raft-kv" => {
            Some(Translation::NoEffect { why: Some("the supported engines are lsm and memory") })
        }
        // Ignoring this value would convert a directory whose owner explicitly chose RocksDB. It
        // would also break a rollback, because the setting would contradict the converted directory.
        "rocksdb" => Some(Translation::Rejected {
            message: "storage.engine is rocksdb, but the supported engines are lsm and memory"
                .to_owned(),
            remedy: "remove the setting; to convert existing RocksDB data to lsm, then start a \
                     binary that was built with `--features rocksdb`"
                .to_owned(),
        }),
        _ => None,
    }
}

/// Rejects the settings that tinykv neither supports nor can safely ignore.
fn reject_unsafe(name: &str, input: &Input) -> Option<Translation> {
    let (message, remedy) = match name {
        ALLOWED_NAMES if is_set(input) && !means_unset(input) => {
            let message = format!("{name} is not supported, use security.roles-path instead");
            (message, "add the line \"NAME\" = \"peer\" to the roles file for each allowed name")
        }
        "security.ca" | "security.cert" | "security.key" if is_set(input) => {
            let message = format!("{name} is not supported and would not enable TLS");
            (message, "set security.ca-path, cert-path and key-path instead")
        }
        "initial-cluster" if has_multiple_items(input) => {
            let message = "initial-cluster lists peer URLs, which tinykv schedulers do not have";
            (message.to_owned(), "list the members' client-urls in scheduler.initial-cluster")
        }
        "label-property.reject-leader" if !means_unset(input) => (
            format!("{name} is not supported and would not keep leaders off any store"),
            "remove it, and use `tinykv placement` or `tinykv stores evict-leaders`",
        ),
        "replication.strictly-match-label" if is_set(input) => (
            format!("{name} is not supported and would not reject any store"),
            "remove it; `tinykv status` names the stores that lack a location label",
        ),
        "replication-mode.replication-mode" if is_set(input) && !is_majority(input) => (
            format!("{name} supports only \"majority\""),
            "remove it, and use three zones or a standby cluster (`tinykv restore --follow`)",
        ),
        _ => return None,
    };
    Some(Translation::Rejected { message, remedy: remedy.to_owned() })
}

fn is_set(input: &Input) -> bool {
    !matches!(input, Input::Boolean(false))
        && !matches!(input, Input::Text(text) if text.is_empty() || text == "false")
}

fn is_majority(input: &Input) -> bool {
    matches!(input, Input::Text(mode) if mode.eq_ignore_ascii_case("majority"))
}

fn has_multiple_items(input: &Input) -> bool {
    match input {
        Input::Text(text) => text.contains(','),
        Input::List(items) => items.len() > 1,
        _ => false,
    }
}

/// Returns true for the values that mean "unset" in TiKV's and PD's configuration templates.
fn means_unset(input: &Input) -> bool {
    match input {
        Input::Text(text) => {
            let text = text.trim();
            text.is_empty() || text.parse() == Ok(ByteSize(0))
        }
        Input::List(items) => items.is_empty(),
        _ => false,
    }
}

/// Returns true for the number 0 or a zero duration.
fn is_zero(input: &Input) -> bool {
    match input {
        Input::Integer(0) | Input::Float(0.0) => true,
        Input::Text(text) => parse::duration(text) == Ok(Duration::ZERO),
        _ => false,
    }
}

/// Returns true if `name` equals `parent` or is nested under it.
fn is_nested_under(parent: &str, name: &str) -> bool {
    name.strip_prefix(parent).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

/// Returns the setting most similar to `name` and its edit distance, or `None` if no setting is
/// close.
fn nearest(name: &str) -> Option<(&'static str, usize)> {
    let last = name.rsplit('.').next().unwrap_or(name);
    SETTINGS
        .iter()
        .map(|setting| {
            let (_, key) =
                setting.name.split_once('.').expect("setting name should include a section");
            let full_name = strsim::osa_distance(name, setting.name);
            // Also match a correct key in a wrong or missing section.
            let key_only = strsim::osa_distance(last, key) + 2;
            (setting.name, full_name.min(key_only))
        })
        .min_by_key(|(_, distance)| *distance)
        .filter(|(_, distance)| *distance <= 3 && *distance * 2 < name.len())
}

fn same(input: &Input) -> Input {
    input.clone()
}

/// Interprets a bare integer as a size in MiB.
fn mebibytes(input: &Input) -> Input {
    match input {
        Input::Integer(n) => Input::Text(format!("{n}MiB")),
        other => other.clone(),
    }
}

/// Picks the first address of a list, because the scheduler has a single listener.
fn first_address(input: &Input) -> Input {
    let first = match input {
        Input::Text(text) => address::split_list(text).next(),
        Input::List(items) => items.first().map(String::as_str),
        other => return other.clone(),
    };
    Input::Text(first.unwrap_or_default().to_owned())
}

/// Groups ignored settings by section, so that a full TiKV or PD file produces a few warnings
/// instead of hundreds.
#[derive(Default)]
pub(crate) struct IgnoredSettings {
    /// One tuple per section, in order of appearance: the section name, the name and origin of the
    /// section's first ignored setting, and the number of ignored settings.
    sections: Vec<(String, String, Origin, usize)>,
}

impl IgnoredSettings {
    /// Records an ignored setting.
    pub(crate) fn add(&mut self, name: &str, origin: Origin) {
        let section = name.split_once('.').map_or("", |(section, _)| section);
        match self.sections.iter_mut().find(|(known, ..)| known == section) {
            Some((.., count)) => *count += 1,
            None => self.sections.push((section.to_owned(), name.to_owned(), origin, 1)),
        }
    }

    /// Returns one warning per section.
    pub(crate) fn into_problems(self) -> impl Iterator<Item = Problem> {
        self.sections.into_iter().map(|(section, name, origin, count)| Problem {
            code: Code::IgnoredSetting,
            origin: Some(origin),
            message: match count {
                1 => format!("{name} has no effect in tinykv"),
                _ if section.is_empty() => {
                    format!("{name} and {} more settings have no effect in tinykv", count - 1)
                }
                _ => format!(
                    "{count} settings in [{section}] have no effect in tinykv, starting with {name}"
                ),
            },
            remedy: Some(
                "remove the TiKV or PD settings; `tinykv config sample` lists the supported ones"
                    .to_owned(),
            ),
        })
    }
}

//! TiKV's and PD's settings: those that mean one of ours, those without an effect here, and those that are refused.
//!
//! People bring the files they have. A name that those systems know never stops a start, with one exception: what
//! would silently be less safe than it says (who may come in, members that would not find each other) is refused.

use std::time::Duration;

use types::{
    Code,
    typed::{self, ByteSize, address},
};

use super::{Input, Origin, Problem, SETTINGS, Setting, load::find};

/// TiKV's name of the store's labels; a table like ours.
pub(crate) const LABELS: &str = "server.labels";

/// The names of certificates that TiKV and PD let in. PD's own template has some beside empty paths of certificates.
pub(crate) const ALLOWED_NAMES: &str = "security.cert-allowed-cn";

/// What a name means here.
pub(crate) enum Meaning {
    /// One of our settings, with the value in our form.
    Ours {
        /// The row.
        setting: &'static Setting,
        /// The value.
        input: Input,
    },
    /// Nothing: by this value they say that it is not set.
    NotSet,
    /// In API mode v1, that raw keys may expire.
    TimeToLive,
    /// Nothing: the name exists elsewhere.
    NoEffect {
        /// What to know about it, if there is something.
        why: Option<&'static str>,
    },
    /// Something that this version can't do and must not pretend to.
    Refused {
        /// What was asked for.
        message: String,
        /// The way out.
        remedy: String,
    },
    /// Nobody knows it.
    Unknown {
        /// The setting of ours that comes nearest.
        nearest: Option<&'static str>,
    },
}

/// Settings that have the same name here, and of which PD takes an empty value or 0 for one that is not set.
const DEFAULT_IF_EMPTY: &[&str] = &[
    "log.level",
    "log.format",
    "replication.max-replicas",
    "schedule.max-store-down-time",
    "schedule.low-space-ratio",
];

/// Timers that a store can't do without. Files of TiKV may have an interval of 0 for them.
const ALWAYS_ON: &[&str] = &[
    "raftstore.pd-heartbeat-tick-interval",
    "raftstore.pd-store-heartbeat-tick-interval",
    "raftstore.raft-log-gc-tick-interval",
    "storage.ttl-check-poll-interval",
];

/// Their name, our name, and how the value changes on the way.
type Alias = (&'static str, &'static str, fn(&Input) -> Input);

const ALIASES: &[Alias] = &[
    // TiKV
    ("storage.data-dir", "node.data-dir", same),
    (LABELS, "node.labels", same),
    ("pd.endpoints", "scheduler.endpoints", same),
    ("storage.api-version", "storage.api", same),
    ("memory-usage-limit", "memory.limit", same),
    // These were in another section once.
    ("raftstore.region-max-size", "coprocessor.region-max-size", same),
    ("raftstore.region-split-size", "coprocessor.region-split-size", same),
    ("log-level", "log.level", same),
    ("log-format", "log.format", same),
    ("log-file", "log.file", same),
    ("log.file.filename", "log.file", same),
    ("log.file.max-size", "log.max-size", mebibytes),
    ("log.file.max-backups", "log.max-backups", same),
    ("log-rotation-size", "log.max-size", same),
    // PD
    ("data-dir", "node.data-dir", same),
    ("name", "node.name", same),
    ("client-urls", "scheduler.addr", first_address),
    ("advertise-client-urls", "scheduler.advertise-addr", first_address),
    ("join", "scheduler.join", same),
    ("security.cacert-path", "security.ca-path", same),
];

/// The names of theirs, one a line. See there.
const NAMES: &str = include_str!("foreign_names.txt");

/// Whether `name` is another system's name of one of our settings.
pub(crate) fn is_alias(name: &str) -> bool {
    ALIASES.iter().any(|(theirs, ..)| *theirs == name)
}

/// Whether this value of one of our settings stands for its default.
pub(crate) fn means_default(name: &str, input: &Input) -> bool {
    let is_blank = matches!(input, Input::Text(text) if text.trim().is_empty());
    DEFAULT_IF_EMPTY.contains(&name) && (is_blank || is_zero(input))
}

/// What `name` with this value means here.
pub(crate) fn translate(name: &str, input: &Input) -> Meaning {
    if name == "storage.engine"
        && matches!(input, Input::Text(text) if text == "raft-kv" || text == "partitioned-raft-kv")
    {
        return Meaning::NoEffect { why: Some("the engines here are fjall, rocksdb and memory") };
    }
    if means_default(name, input) {
        return Meaning::NotSet;
    }
    if ALWAYS_ON.contains(&name) && is_zero(input) {
        return Meaning::NoEffect { why: Some("this timer can't be turned off") };
    }
    if let Some(setting) = find(name) {
        return Meaning::Ours { setting, input: input.clone() };
    }
    if let Some((_, ours, convert)) = ALIASES.iter().find(|(theirs, ..)| *theirs == name) {
        if says_not_set(input) || (*ours == "memory.limit" && is_zero(input)) {
            return Meaning::NotSet;
        }
        let setting = find(ours).expect("aliases name settings that exist");
        return Meaning::Ours { setting, input: convert(input) };
    }
    if let Some(refused) = refused(name, input) {
        return refused;
    }
    if name == "storage.enable-ttl" {
        return if is_set(input) { Meaning::TimeToLive } else { Meaning::NotSet };
    }
    let names = || NAMES.lines().filter(|line| !line.starts_with('#'));
    if names().any(|known| covers(known, name)) {
        return Meaning::NoEffect { why: None };
    }
    // A slip of the keyboard in a section that both have must not pass as one of theirs.
    let mut sections = names().filter_map(|line| line.strip_suffix(".*"));
    let is_theirs = sections.any(|section| covers(section, name));
    match nearest(name) {
        Some((setting, distance)) if !is_theirs || distance <= 1 => {
            Meaning::Unknown { nearest: Some(setting) }
        }
        _ if is_theirs => Meaning::NoEffect { why: None },
        _ => Meaning::Unknown { nearest: None },
    }
}

/// What must not be ignored: it promises more than this version keeps.
fn refused(name: &str, input: &Input) -> Option<Meaning> {
    let (message, remedy) = match name {
        ALLOWED_NAMES if is_set(input) && !says_not_set(input) => {
            let message = format!("{name} lets some names in; here security.roles-path does");
            (message, "name a file with the line \"NAME\" = \"peer\" for each of them")
        }
        "security.encryption.data-encryption-method"
            if is_set(input) && !matches!(input, Input::Text(method) if method == "plaintext") =>
        {
            let message =
                format!("{name} asks for encrypted files, and data are not encrypted here");
            (message, "encrypt the disk, and leave this out")
        }
        "security.ca" | "security.cert" | "security.key" if is_set(input) => {
            let message = format!("{name} asks for TLS by a name that has no effect here");
            (message, "security.ca-path, cert-path and key-path name the files")
        }
        "initial-cluster" if several(input) => {
            let message =
                "initial-cluster names schedulers by their peer-urls, which they do not have here";
            (message.to_owned(), "list their client-urls in scheduler.initial-cluster")
        }
        _ => return None,
    };
    Some(Meaning::Refused { message, remedy: remedy.to_owned() })
}

fn is_set(input: &Input) -> bool {
    !matches!(input, Input::Boolean(false))
        && !matches!(input, Input::Text(text) if text.is_empty() || text == "false")
}

fn several(input: &Input) -> bool {
    match input {
        Input::Text(text) => text.contains(','),
        Input::List(items) => items.len() > 1,
        _ => false,
    }
}

/// Whether a value of theirs stands for none, as their own templates have it.
fn says_not_set(input: &Input) -> bool {
    match input {
        Input::Text(text) => {
            let text = text.trim();
            text.is_empty() || text.parse() == Ok(ByteSize(0))
        }
        Input::List(items) => items.is_empty(),
        _ => false,
    }
}

/// Whether it is the number 0, or no time at all.
fn is_zero(input: &Input) -> bool {
    match input {
        Input::Integer(0) | Input::Float(0.0) => true,
        Input::Text(text) => typed::duration(text) == Ok(Duration::ZERO),
        _ => false,
    }
}

/// Whether `name` is `known`, or something below it.
fn covers(known: &str, name: &str) -> bool {
    name.strip_prefix(known).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

/// The setting of ours that comes nearest to `name`, with the distance, if it is near at all.
fn nearest(name: &str) -> Option<(&'static str, usize)> {
    let last = name.rsplit('.').next().unwrap_or(name);
    SETTINGS
        .iter()
        .map(|setting| {
            let (_, key) = setting.name.split_once('.').expect("settings have a section");
            let whole = strsim::osa_distance(name, setting.name);
            // The right key in the wrong section, or without one.
            let elsewhere = strsim::osa_distance(last, key) + 2;
            (setting.name, whole.min(elsewhere))
        })
        .min_by_key(|(_, distance)| *distance)
        .filter(|(_, distance)| *distance <= 3 && *distance * 2 < name.len())
}

fn same(input: &Input) -> Input {
    input.clone()
}

/// A number alone counts MiB.
fn mebibytes(input: &Input) -> Input {
    match input {
        Input::Integer(n) => Input::Text(format!("{n}MiB")),
        other => other.clone(),
    }
}

/// One listener is enough here: the first.
fn first_address(input: &Input) -> Input {
    let first = match input {
        Input::Text(text) => address::several(text).next(),
        Input::List(items) => items.first().map(String::as_str),
        other => return other.clone(),
    };
    Input::Text(first.unwrap_or_default().to_owned())
}

/// Collects settings without effect, so that a full file of theirs gives a few lines and not hundreds.
#[derive(Default)]
pub(crate) struct Ineffective {
    /// Section, first name, its origin, how many; in the order of their first appearance.
    sections: Vec<(String, String, Origin, usize)>,
}

impl Ineffective {
    /// Notes one.
    pub(crate) fn add(&mut self, name: &str, origin: Origin) {
        let section = name.split_once('.').map_or("", |(section, _)| section);
        match self.sections.iter_mut().find(|(known, ..)| known == section) {
            Some((.., count)) => *count += 1,
            None => self.sections.push((section.to_owned(), name.to_owned(), origin, 1)),
        }
    }

    /// One warning a section.
    pub(crate) fn into_problems(self) -> impl Iterator<Item = Problem> {
        self.sections.into_iter().map(|(section, name, origin, count)| Problem {
            code: Code::IgnoredSetting,
            origin: Some(origin),
            message: match count {
                1 => format!("{name} has no effect here"),
                _ if section.is_empty() => {
                    format!("{name} and {} more settings have no effect here", count - 1)
                }
                _ => format!(
                    "{count} settings of [{section}] have no effect here, {name} is the first"
                ),
            },
            remedy: Some("they are TiKV's or PD's; `tinykv config sample` prints ours".to_owned()),
        })
    }
}

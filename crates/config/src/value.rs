//! Parsing and formatting of setting values from files, flags and environment variables.
//!
//! Invariant: [`SettingValue::read`] parses the output of [`SettingValue::to_toml`] back to the
//! same value. The sample file and `config show` rely on this.

use std::{collections::BTreeMap, fmt, net::Ipv6Addr, path::PathBuf, str::FromStr, time::Duration};

use types::{ApiMode, KeyMode, parse};

use super::ByteSize;

/// An unparsed value from a configuration source. Flags and environment variables only produce
/// [`Input::Text`].
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Input {
    /// A string.
    Text(String),
    /// A TOML integer.
    Integer(i64),
    /// A TOML float.
    Float(f64),
    /// A TOML boolean.
    Boolean(bool),
    /// A TOML array of strings.
    List(Vec<String>),
    /// A TOML table with string values.
    Table(BTreeMap<String, String>),
    /// A value that no setting accepts, with a description for the error message.
    Other(&'static str),
}

impl Input {
    fn type_name(&self) -> &'static str {
        match self {
            Input::Text(_) => "a string",
            Input::Integer(_) => "an integer",
            Input::Float(_) => "a floating-point number",
            Input::Boolean(_) => "a boolean",
            Input::List(_) => "a list",
            Input::Table(_) => "a table",
            Input::Other(name) => name,
        }
    }

    fn mismatch(&self, takes: &str) -> String {
        format!("must be {takes}, got {}", self.type_name())
    }
}

/// The setting types that need special treatment. A table in a file is otherwise a section, and a
/// live change of a size or a duration must have a unit.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ValueKind {
    Table,
    Size,
    Duration,
    Other,
}

/// A type that a setting can have.
pub(crate) trait SettingValue: Sized {
    /// Describes the accepted values, completing the phrase "must be ...".
    const TAKES: &'static str;

    /// Selects the rules that apply beyond parsing.
    const KIND: ValueKind = ValueKind::Other;

    /// Parses a value. The error is a clause that the caller appends to the setting's name.
    fn read(input: &Input) -> Result<Self, String>;

    /// Formats the value as TOML. The default implementation emits JSON, which has the same syntax
    /// as TOML for strings, integers, booleans and lists.
    fn to_toml(&self) -> String {
        self.to_json().to_string()
    }

    /// Formats the value without quotes, for `config show`.
    fn to_text(&self) -> String;

    /// Converts the value to JSON.
    fn to_json(&self) -> serde_json::Value {
        self.to_text().into()
    }
}

/// Quotes `text` as a TOML basic string. JSON's escape sequences are a subset of TOML's.
fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

impl SettingValue for String {
    const TAKES: &'static str = "a string";

    fn read(input: &Input) -> Result<String, String> {
        match input {
            Input::Text(text) => Ok(text.clone()),
            other => Err(other.mismatch(Self::TAKES)),
        }
    }

    fn to_text(&self) -> String {
        self.clone()
    }
}

impl SettingValue for PathBuf {
    const TAKES: &'static str = "a path";

    fn read(input: &Input) -> Result<PathBuf, String> {
        match input {
            Input::Text(text) => Ok(PathBuf::from(text)),
            other => Err(other.mismatch(Self::TAKES)),
        }
    }

    fn to_text(&self) -> String {
        self.display().to_string()
    }
}

impl SettingValue for usize {
    const TAKES: &'static str = "a non-negative integer";

    fn read(input: &Input) -> Result<usize, String> {
        match input {
            Input::Integer(n) => {
                usize::try_from(*n).map_err(|_| format!("must be {}, got {n}", Self::TAKES))
            }
            Input::Text(text) => {
                text.trim().parse().map_err(|_| format!("must be {}, got \"{text}\"", Self::TAKES))
            }
            other => Err(other.mismatch(Self::TAKES)),
        }
    }

    fn to_text(&self) -> String {
        self.to_string()
    }

    fn to_json(&self) -> serde_json::Value {
        (*self).into()
    }
}

impl SettingValue for f64 {
    const TAKES: &'static str = "a number such as 0.8";

    fn read(input: &Input) -> Result<f64, String> {
        match input {
            Input::Float(x) => Ok(*x),
            Input::Integer(n) => Ok(*n as f64),
            Input::Text(text) => {
                text.trim().parse().map_err(|_| format!("must be {}, got \"{text}\"", Self::TAKES))
            }
            other => Err(other.mismatch(Self::TAKES)),
        }
    }

    /// Always includes a decimal point, so that TOML parses the value as a float.
    fn to_toml(&self) -> String {
        format!("{self:?}")
    }

    fn to_text(&self) -> String {
        self.to_string()
    }

    fn to_json(&self) -> serde_json::Value {
        (*self).into()
    }
}

impl SettingValue for bool {
    const TAKES: &'static str = "true or false";

    fn read(input: &Input) -> Result<bool, String> {
        match input {
            Input::Boolean(value) => Ok(*value),
            Input::Text(text) => {
                text.trim().parse().map_err(|_| format!("must be {}, got \"{text}\"", Self::TAKES))
            }
            other => Err(other.mismatch(Self::TAKES)),
        }
    }

    fn to_text(&self) -> String {
        self.to_string()
    }

    fn to_json(&self) -> serde_json::Value {
        (*self).into()
    }
}

/// A switch whose default, `None`, is chosen at startup.
impl SettingValue for Option<bool> {
    const TAKES: &'static str = "true, false or \"auto\"";

    fn read(input: &Input) -> Result<Option<bool>, String> {
        match input {
            Input::Boolean(value) => Ok(Some(*value)),
            Input::Text(text) if text.trim() == "auto" => Ok(None),
            Input::Text(text) => match text.trim().parse() {
                Ok(value) => Ok(Some(value)),
                Err(_) => Err(format!("must be {}, got \"{text}\"", Self::TAKES)),
            },
            other => Err(other.mismatch(Self::TAKES)),
        }
    }

    fn to_text(&self) -> String {
        self.map_or("auto".to_owned(), |value| value.to_string())
    }

    fn to_json(&self) -> serde_json::Value {
        self.map_or("auto".into(), Into::into)
    }
}

impl SettingValue for ByteSize {
    const TAKES: &'static str = "a size such as \"256MiB\"";
    const KIND: ValueKind = ValueKind::Size;

    fn read(input: &Input) -> Result<ByteSize, String> {
        match input {
            Input::Integer(n) => u64::try_from(*n)
                .map(ByteSize)
                .map_err(|_| format!("must be {}, got {n}", Self::TAKES)),
            Input::Text(text) => text.parse().map_err(|why| format!("is invalid: {why}")),
            other => Err(other.mismatch(Self::TAKES)),
        }
    }

    fn to_text(&self) -> String {
        self.to_string()
    }
}

/// A size in whole MiB. As in PD, a number without a unit is in MiB.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mebibytes(pub u64);

impl SettingValue for Mebibytes {
    const TAKES: &'static str = "a whole number of MiB";

    fn read(input: &Input) -> Result<Mebibytes, String> {
        if let Ok(number) = usize::read(input) {
            return Ok(Mebibytes(number as u64));
        }
        let invalid = |value: &str| format!("must be {}, got {value}", Self::TAKES);
        match input {
            Input::Integer(n) => Err(invalid(&n.to_string())),
            Input::Text(text) => match text.parse() {
                Ok(ByteSize(bytes))
                    if text.trim().ends_with(char::is_alphabetic)
                        && bytes.is_multiple_of(1 << 20) =>
                {
                    Ok(Mebibytes(bytes >> 20))
                }
                _ => Err(invalid(&quoted(text))),
            },
            other => Err(other.mismatch(Self::TAKES)),
        }
    }

    fn to_text(&self) -> String {
        self.0.to_string()
    }

    fn to_json(&self) -> serde_json::Value {
        self.0.into()
    }
}

impl SettingValue for Duration {
    const TAKES: &'static str = "a duration such as \"10s\" or \"1h30m\"";
    const KIND: ValueKind = ValueKind::Duration;

    fn read(input: &Input) -> Result<Duration, String> {
        match input {
            Input::Text(text) => parse::duration(text).map_err(|why| format!("is invalid: {why}")),
            // Only zero is valid without a unit. The parser explains that for other numbers.
            Input::Integer(n) => {
                parse::duration(&n.to_string()).map_err(|why| format!("is invalid: {why}"))
            }
            Input::Float(x) => {
                parse::duration(&x.to_string()).map_err(|why| format!("is invalid: {why}"))
            }
            other => Err(other.mismatch(Self::TAKES)),
        }
    }

    fn to_text(&self) -> String {
        humantime::format_duration(*self).to_string().replace(' ', "")
    }
}

/// Splits a string into names or addresses. Also accepts TOML array syntax such as `["a", "b"]`.
/// The brackets around an IPv6 address remain part of the item.
fn list_items(text: &str) -> Vec<String> {
    let mut items = Vec::new();
    for word in text.split(|c: char| c.is_whitespace() || ",;\"'".contains(c)) {
        let mut item = String::new();
        let mut rest = word;
        while let Some(at) = rest.find(['[', ']']) {
            let host = ipv6_host(&rest[at..]);
            item.push_str(&rest[..at]);
            match host {
                Some(host) => item.push_str(host),
                None => items.push(std::mem::take(&mut item)),
            }
            rest = &rest[at + host.map_or(1, str::len)..];
        }
        items.push(item + rest);
    }
    items.retain(|item| !item.is_empty());
    items
}

/// Returns the bracketed IPv6 host at the start of `text`. A malformed host is also returned if a
/// port follows it, so that validation can quote the complete address in its error.
fn ipv6_host(text: &str) -> Option<&str> {
    let (host, rest) = text.strip_prefix('[')?.split_once(']')?;
    let is_host =
        !host.contains('[') && (rest.starts_with(':') || host.parse::<Ipv6Addr>().is_ok());
    is_host.then(|| &text[..host.len() + 2])
}

impl SettingValue for Vec<String> {
    const TAKES: &'static str = "a list of strings";

    fn read(input: &Input) -> Result<Vec<String>, String> {
        match input {
            Input::List(items) => Ok(items.clone()),
            Input::Text(text) => Ok(list_items(text)),
            other => Err(other.mismatch(Self::TAKES)),
        }
    }

    fn to_text(&self) -> String {
        self.join(",")
    }

    fn to_json(&self) -> serde_json::Value {
        self.clone().into()
    }
}

impl SettingValue for BTreeMap<String, String> {
    const TAKES: &'static str = "a table of strings such as { zone = \"a\" }";
    const KIND: ValueKind = ValueKind::Table;

    fn read(input: &Input) -> Result<BTreeMap<String, String>, String> {
        match input {
            Input::Table(table) => Ok(table.clone()),
            Input::Text(text) if text.trim_start().starts_with('{') => {
                let table = text.trim().parse::<toml::Value>().and_then(toml::Value::try_into);
                table.map_err(|_| format!("must be {}, got {text}", Self::TAKES))
            }
            Input::Text(text) => {
                let mut table = BTreeMap::new();
                for pair in text.split([',', ';']).map(str::trim).filter(|pair| !pair.is_empty()) {
                    let Some((key, value)) = pair.split_once('=') else {
                        return Err(format!("must be a list of KEY=VALUE pairs, got \"{pair}\""));
                    };
                    table.insert(key.trim().to_owned(), value.trim().to_owned());
                }
                Ok(table)
            }
            other => Err(other.mismatch(Self::TAKES)),
        }
    }

    fn to_toml(&self) -> String {
        if self.is_empty() {
            return "{}".to_owned();
        }
        let pairs: Vec<String> = self
            .iter()
            .map(|(key, value)| format!("{} = {}", quoted(key), quoted(value)))
            .collect();
        format!("{{ {} }}", pairs.join(", "))
    }

    fn to_text(&self) -> String {
        let pairs: Vec<String> = self.iter().map(|(key, value)| format!("{key}={value}")).collect();
        pairs.join(",")
    }

    fn to_json(&self) -> serde_json::Value {
        self.iter()
            .map(|(key, value)| (key.clone(), value.clone().into()))
            .collect::<serde_json::Map<_, _>>()
            .into()
    }
}

/// Accepts the mode names, as well as TiKV's `api-version` values 1 and 2.
impl SettingValue for ApiMode {
    const TAKES: &'static str = "one of v1, v1ttl, v2";

    fn read(input: &Input) -> Result<ApiMode, String> {
        let text = match input {
            Input::Text(text) => text.trim().to_ascii_lowercase(),
            Input::Integer(n) => n.to_string(),
            other => return Err(other.mismatch(Self::TAKES)),
        };
        text.parse().map_err(|_| format!("must be {}, got \"{text}\"", Self::TAKES))
    }

    fn to_text(&self) -> String {
        self.name().to_owned()
    }
}

impl SettingValue for Option<KeyMode> {
    const TAKES: &'static str = "one of auto, raw, txn";

    fn read(input: &Input) -> Result<Option<KeyMode>, String> {
        let Input::Text(text) = input else { return Err(input.mismatch(Self::TAKES)) };
        match text.trim().to_ascii_lowercase().as_str() {
            "auto" => Ok(None),
            "raw" => Ok(Some(KeyMode::Raw)),
            "txn" | "transactional" => Ok(Some(KeyMode::Txn)),
            _ => Err(format!("must be {}, got \"{text}\"", Self::TAKES)),
        }
    }

    fn to_text(&self) -> String {
        let name = match self {
            None => "auto",
            Some(KeyMode::Raw) => "raw",
            Some(KeyMode::Txn) => "txn",
        };
        name.to_owned()
    }
}

/// Defines an enum-valued setting type with its names, aliases and parser.
macro_rules! choice {
    ($(#[$doc:meta])* $name:ident takes $takes:literal { $($(#[$variant_doc:meta])* $variant:ident = $word:literal $(| $also:literal)*,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $name {
            $($(#[$variant_doc])* $variant,)*
        }

        impl $name {
            /// Returns the value's name in the configuration.
            pub fn name(self) -> &'static str {
                match self {
                    $($name::$variant => $word,)*
                }
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(self.name())
            }
        }

        impl FromStr for $name {
            type Err = String;

            fn from_str(text: &str) -> Result<$name, String> {
                match text.trim().to_ascii_lowercase().as_str() {
                    $($word $(| $also)* => Ok($name::$variant),)*
                    _ => Err(format!(concat!("must be ", $takes, ", got \"{}\""), text)),
                }
            }
        }

        impl SettingValue for $name {
            const TAKES: &'static str = $takes;

            fn read(input: &Input) -> Result<$name, String> {
                match input {
                    Input::Text(text) => text.parse(),
                    other => Err(other.mismatch(Self::TAKES)),
                }
            }

            fn to_text(&self) -> String {
                self.name().to_owned()
            }
        }
    };
}

choice! {
    /// The compression of SSTs.
    #[non_exhaustive]
    Compression takes "one of auto, lz4, zstd, none" {
        /// LZ4 for recently written data, and zstd for the bottom of the LSM tree.
        Auto = "auto",
        /// LZ4 for all data.
        Lz4 = "lz4",
        /// zstd for all data.
        Zstd = "zstd",
        /// No compression. TiKV calls this `no`.
        None = "none" | "no",
    }
}

choice! {
    /// The storage engine of a store.
    EngineKind takes "one of lsm, memory" {
        /// tinykv's own LSM tree. This is the default.
        Lsm = "lsm" | "fjall",
        /// A non-persistent engine. The scheduler's state is then also held only in memory.
        Memory = "memory",
    }
}

choice! {
    /// When a store acknowledges a write.
    SyncMode takes "one of always, os" {
        /// After the Raft log has been fsynced.
        Always = "always",
        /// After the write has reached the OS page cache. A power failure can lose recent writes.
        Os = "os",
    }
}

choice! {
    /// The minimum log level. The level names of TiKV and the TinyKV course are accepted as
    /// aliases.
    LogLevel takes "one of trace, debug, info, warn, error, off" {
        /// The most verbose level.
        Trace = "trace",
        /// Diagnostic detail for developers.
        Debug = "debug",
        /// Normal operational events.
        Info = "info",
        /// Conditions that may need attention.
        Warn = "warn" | "warning",
        /// Failures.
        Error = "error" | "critical" | "fatal",
        /// Disables logging.
        Off = "off",
    }
}

choice! {
    /// The log output format.
    LogFormat takes "one of text, json, tikv" {
        /// Human-readable text.
        Text = "text" | "console",
        /// One JSON object per line.
        Json = "json",
        /// TiKV's unified log format, for tools that parse it.
        Tikv = "tikv",
    }
}

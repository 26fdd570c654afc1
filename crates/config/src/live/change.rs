//! Parses and validates requests to change live settings.

use std::{collections::BTreeMap, time::Duration};

use serde_json::{Map, Value};
use types::{Code, parse};

use super::{MAX_REPLICAS, Overrides, is_live, is_replication};
use crate::{
    ByteSize, Config, Input, Machine, Problem, Roles, Setting,
    foreign::{self, Translation},
    load::find,
    validate,
    value::ValueKind,
};

/// The maximum length of a value. The longest useful value is a list of a few labels.
const VALUE_BYTES_MAX: usize = 1024;

/// A smaller size without a unit was probably meant in MiB.
const BARE_SIZE_MIN: f64 = 65536.0;

/// The largest size and duration. They keep derived sizes and timer deadlines from overflowing.
const SIZE_MAX: ByteSize = ByteSize(1 << 50);
const DURATION_MAX: Duration = Duration::from_secs(1000 * 365 * 24 * 3600);

/// The requested values, by setting name as the user typed it. `None` resets a setting.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes(pub BTreeMap<String, Option<String>>);

/// The reason why a change was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message} [{code}]")]
#[non_exhaustive]
pub struct ChangeError {
    /// The error code.
    pub code: Code,
    /// The message, which names the setting.
    pub message: String,
}

impl ChangeError {
    fn invalid(name: &str, reason: &str) -> ChangeError {
        ChangeError { code: Code::InvalidSetting, message: format!("{name} {reason}") }
    }
}

impl Changes {
    /// Converts the body of an HTTP request, in which `null` resets a setting.
    ///
    /// # Errors
    /// Fails if a value is an array or an object.
    pub fn from_json(object: Map<String, Value>) -> Result<Changes, ChangeError> {
        let entry = |(name, value): (String, Value)| match value {
            Value::Null => Ok((name, None)),
            Value::String(text) => Ok((name, Some(text))),
            Value::Bool(_) | Value::Number(_) => Ok((name, Some(value.to_string()))),
            Value::Array(_) | Value::Object(_) => {
                Err(ChangeError::invalid(&name, "must be a number, a string or a boolean"))
            }
        };
        object.into_iter().map(entry).collect::<Result<_, _>>().map(Changes)
    }
}

impl Overrides {
    /// Returns the overrides that result from `changes`, on a node that is configured as `base`.
    ///
    /// # Errors
    /// Rejects all changes if one setting is unknown, needs a restart, has an invalid value or
    /// conflicts with another setting.
    pub fn changed(&self, base: &Config, changes: &Changes) -> Result<Overrides, ChangeError> {
        let mut changed = self.clone();
        for (name, value) in &changes.0 {
            let setting = live_setting(name)?;
            let name = setting.name.to_owned();
            match value {
                Some(value) => changed.0.insert(name, normalize(setting, value)?),
                None if is_replication(&name) && self.0.contains_key(&name) => {
                    changed.0.insert(name, (setting.to_text)(base))
                }
                None => changed.0.remove(&name),
            };
        }

        // An existing problem must not block an unrelated change.
        let existing = self.problems(base);
        match changed.problems(base).into_iter().find(|problem| !existing.contains(problem)) {
            Some(Problem { code, message, .. }) => Err(ChangeError { code, message }),
            None => Ok(changed),
        }
    }

    /// Returns the problems that would prevent a start with these values in the file.
    fn problems(&self, base: &Config) -> Vec<Problem> {
        let config = base.overlay(self, base.explicit_origins());
        let findings = validate::errors(&config, &Machine::default(), Roles::ALL);
        findings.into_iter().map(|finding| finding.at(&BTreeMap::new())).collect()
    }
}

/// Returns the full name of a setting. Also accepts TiKV's and PD's names, underscores, and
/// scheduling settings without their section.
///
/// # Errors
/// Fails if tinykv has no such setting.
pub fn setting_name(name: &str) -> Result<&'static str, ChangeError> {
    resolve(name).map(|setting| setting.name)
}

fn resolve(typed: &str) -> Result<&'static Setting, ChangeError> {
    let name = typed.trim().replace('_', "-");
    let in_section = |section| find(&format!("{section}.{name}"));
    if let Some(setting) = in_section("schedule").or_else(|| in_section("replication")) {
        return Ok(setting);
    }

    let hint = match foreign::translate(&name, &Input::Other("no value")) {
        Translation::Native { setting, .. } => return Ok(setting),
        Translation::Unknown { nearest: Some(nearest) } => format!("; did you mean {nearest}?"),
        Translation::Unknown { nearest: None } => String::new(),
        _ => ": tinykv does not have this TiKV or PD setting".to_owned(),
    };
    let message = format!("config item {typed} not found{hint}");
    Err(ChangeError { code: Code::UnknownSetting, message })
}

fn live_setting(name: &str) -> Result<&'static Setting, ChangeError> {
    let setting = resolve(name)?;
    let reason = match setting.name {
        name if is_live(name) => return Ok(setting),
        "storage.api" => "is fixed when the cluster is created",
        "storage.key-mode" => "is fixed while the cluster has data: see `tinykv key-mode`",
        name if super::is_permanent(name) => "is fixed when a store is created",
        _ => "needs a restart: change it in each node's configuration file, and restart the node",
    };
    Err(ChangeError::invalid(setting.name, reason))
}

/// Parses a value, and returns its canonical spelling.
fn normalize(setting: &Setting, value: &str) -> Result<String, ChangeError> {
    let invalid = |reason: String| ChangeError::invalid(setting.name, &reason);
    if value.len() > VALUE_BYTES_MAX {
        return Err(invalid(format!("must be at most {VALUE_BYTES_MAX} bytes long")));
    }

    let mut config = Config::default();
    let input = Input::Text(value.to_owned());
    if setting.name == MAX_REPLICAS || !foreign::means_default(setting.name, &input) {
        (setting.set)(&mut config, &input).map_err(invalid)?;
        check_quantity(setting, value.trim()).map_err(invalid)?;
    }
    Ok((setting.to_text)(&config))
}

/// Rejects a size that has lost its unit, and a size or duration that is out of range. The check is
/// stricter than for a file, because the value reaches all nodes at once.
fn check_quantity(setting: &Setting, value: &str) -> Result<(), String> {
    if setting.kind == ValueKind::Size {
        if value.parse::<f64>().is_ok_and(|bytes| 0.0 < bytes && bytes < BARE_SIZE_MIN) {
            return Err(format!("needs a unit, as in {value}KiB or {value}MiB"));
        }
        if value.parse().is_ok_and(|size: ByteSize| size > SIZE_MAX) {
            return Err(format!("must be at most {SIZE_MAX}"));
        }
    }

    if setting.kind == ValueKind::Duration {
        let duration = parse::duration(value)?;
        if duration > DURATION_MAX {
            return Err("must be less than 1000 years".to_owned());
        }
        if setting.name == "gc.life-time" && !duration.is_zero() && duration.as_secs() == 0 {
            return Err("must be 0s or at least 1s".to_owned());
        }
    }
    Ok(())
}

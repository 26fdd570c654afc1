//! Describes the settings of a running process: their values, origins and documentation.
//!
//! A program may change a [`Config`] after loading it. Each recorded origin therefore holds the
//! value that it explains, and applies only while the setting still has that value.

use std::{collections::BTreeMap, fmt, sync::Arc};

use super::{Config, Loaded, Origin, SETTINGS, Setting, load::find, master_keys::KeySource};

/// The origin that is reported for a value that a program assigned to a field of [`Config`].
const SET_BY_PROGRAM: &str = "set by the program";

/// One setting of a [`Config`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SettingInfo {
    /// The full name, `section.key`.
    pub name: String,
    /// The value, as `tinykv config show` prints it.
    pub value: String,
    /// The source of the value, such as `default`, `flag --addr` or `set by the program`.
    pub origin: String,
    /// The documentation, as one paragraph.
    pub description: String,
    /// Whether the value is the built-in default and no source has set it.
    pub is_default: bool,
}

/// The origins of a [`Config`]'s values. All `Origins` are equal, so they do not affect whether two
/// configurations are equal.
#[derive(Clone, Default)]
pub struct Origins {
    values: Arc<BTreeMap<&'static str, (String, Origin)>>,
    pub(crate) keys: KeySource,
}

impl PartialEq for Origins {
    fn eq(&self, _: &Origins) -> bool {
        true
    }
}

impl fmt::Debug for Origins {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Origins").finish_non_exhaustive()
    }
}

impl Config {
    /// Returns every setting with its value and origin, in sample file order.
    pub fn describe(&self) -> Vec<SettingInfo> {
        let describe = |setting: &Setting| {
            let origin = self.origin(setting);
            SettingInfo {
                name: setting.name.to_owned(),
                value: (setting.to_text)(self),
                origin: origin.as_ref().map_or(SET_BY_PROGRAM.to_owned(), Origin::to_string),
                description: setting.doc.split_whitespace().collect::<Vec<_>>().join(" "),
                is_default: origin == Some(Origin::Default),
            }
        };
        SETTINGS.iter().map(describe).collect()
    }

    /// Returns the origin of a setting's value, or `None` if a program has set the value.
    pub(super) fn origin(&self, setting: &Setting) -> Option<Origin> {
        let value = (setting.to_text)(self);
        match self.origins.values.get(setting.name) {
            Some((recorded, origin)) => (*recorded == value).then(|| origin.clone()),
            None => ((setting.to_text)(&Config::default()) == value).then_some(Origin::Default),
        }
    }

    /// Returns whether no file, variable, flag or program has set the setting `name`.
    pub fn is_default(&self, name: &str) -> bool {
        find(name).is_some_and(|setting| self.origin(setting) == Some(Origin::Default))
    }

    /// Returns the origins of the values that are neither defaults nor derived. A value that a
    /// program has set counts as a flag.
    pub(super) fn explicit_origins(&self) -> BTreeMap<&'static str, Origin> {
        let explicit = |setting: &Setting| match self.origin(setting) {
            Some(Origin::Default | Origin::Detected(_)) => None,
            Some(origin) => Some((setting.name, origin)),
            None => Some((setting.name, Origin::Flag(SET_BY_PROGRAM.to_owned()))),
        };
        let mut origins = BTreeMap::new();
        origins.extend(SETTINGS.iter().filter_map(explicit));
        origins
    }

    /// Records the origin of a setting's current value.
    pub(super) fn record_origin(&mut self, name: &'static str, origin: Origin) {
        let value = (find(name).expect("setting should exist").to_text)(self);
        Arc::make_mut(&mut self.origins.values).insert(name, (value, origin));
    }

    /// Records that the settings that differ from `base` were derived from it for `server`.
    pub(super) fn derived_from(mut self, base: &Config, server: &str) -> Config {
        for setting in SETTINGS {
            let value = (setting.to_text)(&self);
            if value != (setting.to_text)(base) {
                let origin = Origin::Detected(format!("derived for {server} of this process"));
                Arc::make_mut(&mut self.origins.values).insert(setting.name, (value, origin));
            }
        }
        self
    }
}

impl Loaded {
    /// Copies the origins into the configuration, so that they travel with it.
    pub(super) fn record_origins(&mut self) {
        let rows = self.rows().map(|(name, value, origin)| (name, (value, origin)));
        let mut origins = BTreeMap::new();
        origins.extend(rows);
        self.config.origins.values = Arc::new(origins);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Base, Flag, Sources, load};

    fn row(config: &Config, name: &str) -> (String, String, bool) {
        let found = config.describe().into_iter().find(|setting| setting.name == name).unwrap();
        (found.value, found.origin, found.is_default)
    }

    #[test]
    fn origins_travel_with_the_configuration() {
        let flags = vec![Flag::new("--stores", "node.stores", "1")];
        let config = load(Sources { flags, ..Sources::new(Base::Dev) }).unwrap().config;
        assert_eq!(row(&config, "node.stores"), ("1".into(), "flag --stores".into(), false));
        assert_eq!(row(&config, "log.level"), ("warn".into(), "default".into(), true));
        let second = config.of_scheduler(1, "127.0.0.1:2379");
        let derived = "detected: derived for scheduler 2 of this process";
        assert_eq!(
            row(&second, "scheduler.addr"),
            ("127.0.0.1:2380".into(), derived.into(), false)
        );
        assert_eq!(load(Sources::new(Base::Server)).unwrap().config, Config::default());
        let is_paragraph = |text: &str| text.ends_with('.') && !text.contains('\n');
        assert!(config.describe().iter().all(|setting| is_paragraph(&setting.description)));
    }

    #[test]
    fn assigned_value_is_not_a_default() {
        let flags = vec![Flag::new("--stores", "node.stores", "2")];
        let loaded = load(Sources { flags, ..Sources::new(Base::Dev) }).unwrap().config;
        for mut config in [Config::default(), loaded] {
            config.node.stores = 3;
            config.node.schedulers = 3;
            for name in ["node.stores", "node.schedulers"] {
                assert_eq!(row(&config, name), ("3".into(), SET_BY_PROGRAM.into(), false));
            }
            assert!(row(&config, "node.name").2);
        }
    }
}

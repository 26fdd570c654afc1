//! The settings of placement as the scheduler has them, and their names for those who ask for them over HTTP.

use std::collections::BTreeMap;

use scheduler::{ChangeStyle, ScheduleConfig};
use serde_json::Value;

use super::{Config, Input, ReplicationSettings, SETTINGS, ScheduleSettings, Setting, foreign};

/// What settings of placement are about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Section {
    /// How much is done at once, and when.
    Schedule,
    /// Where replicas are. How many there are is no such setting, but the cluster's.
    Replication,
}

impl Section {
    const ALL: [Section; 2] = [Section::Schedule, Section::Replication];

    /// The setting with that name, which has no section.
    fn find(self, key: &str) -> Option<&'static Setting> {
        self.settings().find(|(name, _)| *name == key).map(|(_, setting)| setting)
    }

    /// The settings, by their names without the section.
    fn settings(self) -> impl Iterator<Item = (&'static str, &'static Setting)> {
        let prefix = match self {
            Section::Schedule => "schedule.",
            Section::Replication => "replication.",
        };
        let settings = SETTINGS.iter().filter(|setting| setting.name != "replication.max-replicas");
        settings.filter_map(move |setting| Some((setting.name.strip_prefix(prefix)?, setting)))
    }
}

impl Config {
    /// Puts the settings of placement into the scheduler's; what has no setting stays.
    pub fn apply_placement(&self, schedule: &mut ScheduleConfig) {
        self.schedule.apply_to(schedule);
        let ReplicationSettings { location_labels, isolation_level, .. } = &self.replication;
        schedule.location_labels.clone_from(location_labels);
        schedule.isolation_level = Some(isolation_level.clone()).filter(|level| !level.is_empty());
    }

    /// The settings of placement that the scheduler has.
    fn with_placement(schedule: &ScheduleConfig) -> Config {
        let mut config = Config { schedule: ScheduleSettings::of(schedule), ..Config::default() };
        config.replication.location_labels.clone_from(&schedule.location_labels);
        config.replication.isolation_level = schedule.isolation_level.clone().unwrap_or_default();
        config
    }
}

impl ScheduleSettings {
    fn apply_to(&self, schedule: &mut ScheduleConfig) {
        let ScheduleSettings {
            max_store_down_time,
            leader_schedule_limit,
            region_schedule_limit,
            replica_schedule_limit,
            max_snapshot_count,
            max_pending_peer_count,
            low_space_ratio,
            enable_joint_consensus,
        } = *self;
        *schedule = ScheduleConfig {
            max_store_down_time,
            leader_schedule_limit,
            region_schedule_limit,
            replica_schedule_limit,
            max_snapshot_count: u32::try_from(max_snapshot_count).unwrap_or(u32::MAX),
            max_pending_peer_count: max_pending_peer_count as u64,
            low_space_ratio,
            change_style: if enable_joint_consensus {
                ChangeStyle::Joint
            } else {
                ChangeStyle::OneByOne
            },
            ..schedule.clone()
        };
    }

    /// The settings that the scheduler has.
    fn of(schedule: &ScheduleConfig) -> ScheduleSettings {
        ScheduleSettings {
            max_store_down_time: schedule.max_store_down_time,
            leader_schedule_limit: schedule.leader_schedule_limit,
            region_schedule_limit: schedule.region_schedule_limit,
            replica_schedule_limit: schedule.replica_schedule_limit,
            max_snapshot_count: schedule.max_snapshot_count as usize,
            max_pending_peer_count: usize::try_from(schedule.max_pending_peer_count)
                .unwrap_or(usize::MAX),
            low_space_ratio: schedule.low_space_ratio,
            enable_joint_consensus: schedule.change_style == ChangeStyle::Joint,
        }
    }
}

/// The settings of a running scheduler, by their names without the section. Lists are texts, as PD has them.
pub fn placement_to_json(
    schedule: &ScheduleConfig,
    section: Section,
) -> BTreeMap<&'static str, Value> {
    let config = Config::with_placement(schedule);
    let shown = |setting: &Setting| match (setting.to_json)(&config) {
        Value::Array(_) => Value::String((setting.to_text)(&config)),
        other => other,
    };
    section.settings().map(|(name, setting)| (name, shown(setting))).collect()
}

/// Changes settings of a running scheduler, all of `values` or none. Returns them as texts, to be remembered.
///
/// # Errors
/// A clause that says which name is unknown, or which value is wrong and how.
pub fn change_placement(
    schedule: &mut ScheduleConfig,
    section: Section,
    values: &serde_json::Map<String, Value>,
) -> Result<BTreeMap<String, String>, String> {
    let mut config = Config::with_placement(schedule);
    for (key, value) in values {
        let setting = section.find(key).ok_or_else(|| format!("config item {key} not found"))?;
        let mut input = input(value);
        if foreign::means_default(setting.name, &input) {
            input = Input::Text((setting.to_text)(&Config::default()));
        }
        (setting.set)(&mut config, &input).map_err(|why| format!("{key} {why}"))?;
    }
    config.schedule.check().map_err(|(name, why)| format!("{name} {why}"))?;
    config.replication.check().map_err(|(name, why)| format!("{name} {why}"))?;
    config.apply_placement(schedule);
    let text = |key: &String| Some((key.clone(), (section.find(key)?.to_text)(&config)));
    Ok(values.keys().filter_map(text).collect())
}

/// Changes settings again that were changed before the scheduler was started. One that this version does not know, or not
/// so, is left out.
pub fn restore_placement(schedule: &mut ScheduleConfig, texts: &BTreeMap<String, String>) {
    for section in Section::ALL {
        let known = texts.iter().filter(|(name, _)| section.find(name).is_some());
        let values = known.map(|(name, text)| (name.clone(), Value::String(text.clone())));
        let values: serde_json::Map<String, Value> = values.collect();
        // Together, since some make no sense without others. If that fails, as many as there are.
        let mut attempts = vec![values.clone()];
        if change_placement(&mut schedule.clone(), section, &values).is_err() {
            attempts = values.into_iter().map(|pair| [pair].into_iter().collect()).collect();
        }
        for values in attempts {
            if let Err(error) = change_placement(schedule, section, &values) {
                tracing::warn!(error, "a setting of placement is not as it was");
            }
        }
    }
    for (name, value) in texts {
        if Section::ALL.iter().any(|section| section.find(name).is_some()) {
            tracing::info!(name, value, "a setting of placement was changed before")
        } else {
            tracing::warn!(name, value, "a setting of placement is not known any more")
        }
    }
}

impl ReplicationSettings {
    /// What a type can't say of the values.
    ///
    /// # Errors
    /// The setting, and a clause about its value.
    pub(super) fn check(&self) -> Result<(), (&'static str, &'static str)> {
        let ReplicationSettings { location_labels, isolation_level, .. } = self;
        if isolation_level.is_empty() || location_labels.contains(isolation_level) {
            Ok(())
        } else {
            Err(("replication.isolation-level", "is one of replication.location-labels, or empty"))
        }
    }
}

impl ScheduleSettings {
    /// What a type can't say of a value.
    ///
    /// # Errors
    /// The setting, and a clause about its value.
    pub(super) fn check(&self) -> Result<(), (&'static str, &'static str)> {
        if 0.0 < self.low_space_ratio && self.low_space_ratio <= 1.0 {
            Ok(())
        } else {
            Err(("schedule.low-space-ratio", "is a share: more than 0, at most 1"))
        }
    }
}

/// Numbers and truth values as text, which every setting reads.
fn input(value: &Value) -> Input {
    match value {
        Value::String(text) => Input::Text(text.clone()),
        Value::Number(number) => Input::Text(number.to_string()),
        Value::Bool(value) => Input::Boolean(*value),
        Value::Null | Value::Array(_) | Value::Object(_) => Input::Other("something else"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn change(
        schedule: &mut ScheduleConfig,
        values: Value,
    ) -> Result<BTreeMap<String, String>, String> {
        let values = values.as_object().expect("is an object");
        change_placement(schedule, Section::Schedule, values)
    }

    #[test]
    fn the_defaults_are_the_schedulers() {
        let mut schedule = ScheduleConfig { max_snapshot_count: 77, ..ScheduleConfig::default() };
        Config::default().apply_placement(&mut schedule);
        assert_eq!(schedule, ScheduleConfig::default());
        let shown = placement_to_json(&schedule, Section::Schedule);
        assert_eq!(
            (&shown["leader-schedule-limit"], &shown["max-store-down-time"]),
            (&json!(4), &json!("30m"))
        );
    }

    #[test]
    fn settings_change_all_or_none() {
        let mut schedule = ScheduleConfig::default();
        let values = json!({ "leader-schedule-limit": 8, "max-store-down-time": "5m",
            "low-space-ratio": 0.5, "enable-joint-consensus": "false" });
        let texts = change(&mut schedule, values.clone()).expect("all of them exist");
        let shown = placement_to_json(&schedule, Section::Schedule);
        assert_eq!(
            (&shown["leader-schedule-limit"], &shown["low-space-ratio"]),
            (&json!(8), &json!(0.5))
        );
        assert_eq!(schedule.change_style, ChangeStyle::OneByOne);
        let mut again = ScheduleConfig::default();
        restore_placement(&mut again, &texts);
        assert_eq!(again, schedule);

        let before = schedule.clone();
        for (wrong, why) in [
            (json!({ "leader-schedule-limit": 1, "nonsense": 1 }), "nonsense not found"),
            (json!({ "leader-schedule-limit": 1, "max-snapshot-count": -1 }), "not negative"),
            (json!({ "low-space-ratio": 2 }), "is a share"),
            (json!({ "low-space-ratio": [] }), "takes a number"),
        ] {
            let error = change(&mut schedule, wrong).expect_err("is wrong");
            assert!(error.contains(why), "{error}");
            assert_eq!(schedule, before);
        }
    }

    #[test]
    fn zero_means_the_default_as_in_a_file() {
        let mut schedule = ScheduleConfig::default();
        change(&mut schedule, json!({ "max-store-down-time": "5m", "low-space-ratio": 0.5 }))
            .unwrap();
        change(&mut schedule, json!({ "max-store-down-time": "0s", "low-space-ratio": 0.0 }))
            .unwrap();
        assert_eq!(schedule, ScheduleConfig::default());
    }

    #[test]
    fn locations_are_settings_with_pds_names_and_shapes() {
        let mut schedule = ScheduleConfig::default();
        let mut change = |values: Value| {
            let values = values.as_object().expect("is an object");
            change_placement(&mut schedule, Section::Replication, values)
        };
        let refused = change(json!({ "isolation-level": "zone" })).expect_err("is no label");
        assert!(refused.contains("one of"), "{refused}");
        assert!(change(json!({ "max-replicas": 3 })).is_err(), "that is the cluster's");
        let values = json!({ "location-labels": "zone,host", "isolation-level": "zone" });
        let texts = change(values.clone()).expect("both make sense");
        let shown = json!(placement_to_json(&schedule, Section::Replication));
        assert_eq!(shown, values);
        let mut again = ScheduleConfig::default();
        restore_placement(&mut again, &texts);
        assert_eq!(again, schedule);
    }
}

//! Converts placement settings between [`Config`], the scheduler's [`ScheduleConfig`], and the JSON
//! of PD's HTTP config API.

use std::collections::BTreeMap;

use scheduler::{ChangeStyle, ScheduleConfig, SplitThresholds};
use serde_json::Value;

use super::{
    Config, Mebibytes, Overrides, ReplicationSettings, SETTINGS, ScheduleSettings, Setting,
};

/// A section of placement settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Section {
    /// Scheduling limits and timeouts.
    Schedule,
    /// Replica placement. This section excludes `max-replicas`, which is stored in the cluster's
    /// metadata.
    Replication,
}

impl Section {
    /// Returns the settings of this section, keyed by their names without the section prefix.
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
    /// Copies the placement settings into `schedule`. Fields without a corresponding setting are
    /// left unchanged.
    pub fn apply_placement(&self, schedule: &mut ScheduleConfig) {
        self.apply_sections(schedule);
        schedule.split_thresholds = self.split_thresholds();
    }

    /// Returns the thresholds at which a store with this configuration splits regions.
    pub fn split_thresholds(&self) -> SplitThresholds {
        SplitThresholds {
            size: self.coprocessor.region_split_size.0,
            keys: self.coprocessor.region_split_keys as u64,
            queries_per_second: self.split.qps_threshold as u64,
            bytes_per_second: self.split.byte_threshold.0,
        }
    }

    /// Copies the `schedule` and `replication` sections into `schedule`.
    pub fn apply_sections(&self, schedule: &mut ScheduleConfig) {
        self.schedule.apply_to(schedule);
        let ReplicationSettings { location_labels, isolation_level, .. } = &self.replication;
        schedule.location_labels.clone_from(location_labels);
        schedule.isolation_level = Some(isolation_level.clone()).filter(|level| !level.is_empty());
    }

    /// Returns the default configuration with the placement settings from `schedule`.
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
            merge_schedule_limit,
            hot_region_schedule_limit,
            max_merge_region_size,
            max_merge_region_keys,
            split_merge_interval,
            max_snapshot_count,
            max_pending_peer_count,
            low_space_ratio,
            enable_joint_consensus,
            enable_evict_slow_store,
        } = *self;

        *schedule = ScheduleConfig {
            max_store_down_time,
            leader_schedule_limit,
            region_schedule_limit,
            replica_schedule_limit,
            merge_schedule_limit,
            hot_region_schedule_limit,
            max_merge_region_size: max_merge_region_size.0.saturating_mul(1 << 20),
            max_merge_region_keys: max_merge_region_keys as u64,
            split_merge_interval,
            max_snapshot_count: u32::try_from(max_snapshot_count).unwrap_or(u32::MAX),
            max_pending_peer_count: max_pending_peer_count as u64,
            low_space_ratio,
            enable_evict_slow_store,
            change_style: if enable_joint_consensus {
                ChangeStyle::Joint
            } else {
                ChangeStyle::OneByOne
            },
            ..schedule.clone()
        };
    }

    /// Extracts the `schedule` section from the scheduler's configuration.
    fn of(schedule: &ScheduleConfig) -> ScheduleSettings {
        ScheduleSettings {
            max_store_down_time: schedule.max_store_down_time,
            leader_schedule_limit: schedule.leader_schedule_limit,
            region_schedule_limit: schedule.region_schedule_limit,
            replica_schedule_limit: schedule.replica_schedule_limit,
            merge_schedule_limit: schedule.merge_schedule_limit,
            hot_region_schedule_limit: schedule.hot_region_schedule_limit,
            max_merge_region_size: Mebibytes(schedule.max_merge_region_size >> 20),
            max_merge_region_keys: usize::try_from(schedule.max_merge_region_keys)
                .unwrap_or(usize::MAX),
            split_merge_interval: schedule.split_merge_interval,
            max_snapshot_count: schedule.max_snapshot_count as usize,
            max_pending_peer_count: usize::try_from(schedule.max_pending_peer_count)
                .unwrap_or(usize::MAX),
            low_space_ratio: schedule.low_space_ratio,
            enable_joint_consensus: schedule.change_style == ChangeStyle::Joint,
            enable_evict_slow_store: schedule.enable_evict_slow_store,
        }
    }
}

/// Returns one section of a running scheduler's settings as JSON values, keyed without the section
/// prefix. Lists become comma-separated strings, as in PD.
pub fn placement_to_json(
    schedule: &ScheduleConfig,
    section: Section,
) -> BTreeMap<&'static str, Value> {
    let config = Config::with_placement(schedule);
    let to_json = |setting: &Setting| match (setting.to_json)(&config) {
        Value::Array(_) => Value::String((setting.to_text)(&config)),
        other => other,
    };
    let mut values = BTreeMap::new();
    for (name, setting) in section.settings() {
        values.insert(name, to_json(setting));
    }
    values
}

/// Applies the persisted overrides to the configured `schedule` of a new scheduler leader.
pub fn restore_placement(schedule: &mut ScheduleConfig, persisted: &BTreeMap<String, String>) {
    let overrides = Overrides::from_persisted(persisted);
    Config::with_placement(schedule).with_overrides(&overrides).apply_sections(schedule);
}

impl ReplicationSettings {
    /// Checks that the isolation level is one of the location labels.
    ///
    /// # Errors
    /// Returns the name of the invalid setting and a clause that describes the problem.
    pub(super) fn check(&self) -> Result<(), (&'static str, &'static str)> {
        let ReplicationSettings { location_labels, isolation_level, .. } = self;
        if isolation_level.is_empty() || location_labels.contains(isolation_level) {
            Ok(())
        } else {
            Err((
                "replication.isolation-level",
                "must be empty or one of replication.location-labels",
            ))
        }
    }
}

impl ScheduleSettings {
    /// Checks that the values are in range.
    ///
    /// # Errors
    /// Returns the name of the invalid setting and a clause that describes the problem.
    pub(super) fn check(&self) -> Result<(), (&'static str, &'static str)> {
        if self.low_space_ratio > 0.0 && self.low_space_ratio <= 1.0 {
            Ok(())
        } else {
            Err(("schedule.low-space-ratio", "must be greater than 0 and at most 1"))
        }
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
        let base = Config::with_placement(schedule);
        let none = Overrides::default();
        let overrides = crate::Changes::from_json(serde_json::from_value(values).unwrap())
            .and_then(|changes| none.changed(&base, &changes))
            .map_err(|error| error.message)?;
        base.with_overrides(&overrides).apply_sections(schedule);
        Ok(overrides.to_persisted(&none))
    }

    #[test]
    fn defaults_match_scheduler_defaults() {
        let mut schedule = ScheduleConfig { max_snapshot_count: 77, ..ScheduleConfig::default() };
        Config::default().apply_placement(&mut schedule);
        assert_eq!(schedule, ScheduleConfig::default());
        let settings = placement_to_json(&schedule, Section::Schedule);
        assert_eq!(
            (&settings["leader-schedule-limit"], &settings["max-store-down-time"]),
            (&json!(4), &json!("30m"))
        );
    }

    #[test]
    fn setting_changes_are_atomic() {
        let mut schedule = ScheduleConfig::default();
        let values = json!({ "leader-schedule-limit": 8, "max-store-down-time": "5m",
            "low-space-ratio": 0.5, "enable-joint-consensus": "false" });
        let persisted =
            change(&mut schedule, values.clone()).expect("all settings should be valid");
        let settings = placement_to_json(&schedule, Section::Schedule);
        assert_eq!(
            (&settings["leader-schedule-limit"], &settings["low-space-ratio"]),
            (&json!(8), &json!(0.5))
        );
        assert_eq!(schedule.change_style, ChangeStyle::OneByOne);
        let mut again = ScheduleConfig::default();
        restore_placement(&mut again, &persisted);
        assert_eq!(again, schedule);

        let before = schedule.clone();
        for (invalid, why) in [
            (json!({ "leader-schedule-limit": 1, "nonsense": 1 }), "nonsense not found"),
            (json!({ "leader-schedule-limit": 1, "max-snapshot-count": -1 }), "non-negative"),
            (json!({ "low-space-ratio": 2 }), "at most 1"),
            (json!({ "low-space-ratio": [] }), "must be a number"),
        ] {
            let error =
                change(&mut schedule, invalid).expect_err("invalid change should be rejected");
            assert!(error.contains(why), "{error}");
            assert_eq!(schedule, before);
        }
    }

    #[test]
    fn merge_settings_use_pd_format() {
        let mut config = Config::default();
        config.coprocessor.region_split_size = crate::ByteSize::mib(2);
        let mut schedule = ScheduleConfig::default();
        config.apply_placement(&mut schedule);

        for size in [json!(54), json!("54"), json!("54MiB")] {
            let values = json!({ "max-merge-region-size": size, "split-merge-interval": "0h1m0s" });
            change(&mut schedule, values).unwrap();
            assert_eq!(schedule.max_merge_region_size, 54 << 20);
            assert_eq!(schedule.split_merge_interval.as_secs(), 60);
        }
        assert_eq!(placement_to_json(&schedule, Section::Schedule)["max-merge-region-size"], 54);
        assert_eq!(schedule.split_thresholds.size, 2 << 20, "a change should keep other settings");

        for size in [json!(-1), json!(0.5), json!("1KiB"), json!(true)] {
            let error =
                change(&mut schedule, json!({ "max-merge-region-size": size })).unwrap_err();
            assert!(error.contains("whole number of MiB"), "{error}");
        }

        change(&mut schedule, json!({ "max-merge-region-size": 0 })).unwrap();
        assert_eq!(schedule.max_merge_region_size, 0);
    }

    #[test]
    fn zero_resets_setting_to_default() {
        let mut schedule = ScheduleConfig::default();
        change(&mut schedule, json!({ "max-store-down-time": "300s", "low-space-ratio": 0.5 }))
            .unwrap();
        change(&mut schedule, json!({ "max-store-down-time": "0s", "low-space-ratio": 0.0 }))
            .unwrap();
        assert_eq!(schedule, ScheduleConfig::default());
    }

    #[test]
    fn location_settings_use_pd_format() {
        let mut schedule = ScheduleConfig::default();
        let mut change = |values| change(&mut schedule, values);

        let error =
            change(json!({ "isolation-level": "zone" })).expect_err("zone is not a location label");
        assert!(error.contains("one of"), "{error}");
        assert!(
            change(json!({ "max-replicas": 3 })).unwrap().is_empty(),
            "max-replicas is not a placement setting"
        );

        let values = json!({ "location-labels": "zone,host", "isolation-level": "zone" });
        let persisted = change(values.clone()).expect("both settings should be valid");
        let settings = json!(placement_to_json(&schedule, Section::Replication));
        assert_eq!(settings, values);

        let mut again = ScheduleConfig::default();
        restore_placement(&mut again, &persisted);
        assert_eq!(again, schedule);
    }
}

//! Tests of overrides and their validation.

use super::*;
use crate::{Base, ByteSize, LogLevel, Sources, load};

fn configured(settings: &str) -> Config {
    let settings = settings.split_whitespace().map(str::to_owned).collect();
    load(Sources { settings, ..Sources::new(Base::Server) }).unwrap().config
}

/// Applies words of the form `NAME=VALUE`. A word without a value is a reset.
fn change(overrides: &Overrides, base: &Config, words: &str) -> Result<Overrides, ChangeError> {
    let entry = |word: &str| match word.split_once('=') {
        Some((name, value)) => (name.to_owned(), Some(value.to_owned())),
        None => (word.to_owned(), None),
    };
    overrides.changed(base, &Changes(words.split(' ').map(entry).collect()))
}

fn set(words: &str) -> Result<Overrides, ChangeError> {
    change(&Overrides::default(), &Config::default(), words)
}

#[test]
fn every_live_setting_accepts_its_default() {
    for entry in LIVE {
        assert!(SETTINGS.iter().any(|setting| setting.name.starts_with(entry)), "{entry}");
    }
    let base = Config::default();
    for setting in base.describe().into_iter().filter(|setting| is_live(&setting.name)) {
        let overrides = set(&format!("{}={}", setting.name, setting.value)).unwrap();
        assert_eq!(base.with_overrides(&overrides), base);
    }
}

#[test]
fn invalid_changes_are_rejected_with_a_reason() {
    for (words, reason) in [
        ("log.levl=info", "did you mean log.level?"),
        ("raftstore.apply-pool-size=2", "does not have this TiKV or PD setting"),
        ("memory.limit=1GiB", "needs a restart"),
        ("memory.limit", "needs a restart"),
        ("storage.engine=memory", "is fixed"),
        ("storage.api-version=2", "is fixed"),
        ("log.level=loud", "must be one of"),
        ("max-store-down-time=5", "needs a unit"),
        ("gc.life-time=24", "needs a unit"),
        ("gc.life-time=10ms", "at least 1s"),
        ("gc.poll-safe-point-interval=0s", "at least 10ms"),
        ("gc.poll-safe-point-interval=18446744073709551615s", "1000 years"),
        ("coprocessor.region-split-size=96", "needs a unit"),
        ("coprocessor.region-split-size=0", "greater than 0"),
        ("coprocessor.region-split-size=16000000TiB", "at most"),
        ("coprocessor.region-split-size=2MiB coprocessor.region-max-size=1MiB", "(1MiB)"),
        ("max-replicas=0", "between 1 and"),
        ("isolation-level=zone", "one of replication.location-labels"),
    ] {
        let error = set(words).unwrap_err();
        assert!(error.message.contains(reason), "{words}: {error}");
    }
}

#[test]
fn persisted_overrides_round_trip_and_reset_to_the_configured_values() {
    let base = configured("log.level=error replication.location-labels=zone");
    let none = Overrides::default();
    let words = "log-level=WARNING leader_schedule_limit=9 location-labels=";
    let overrides = change(&none, &base, words).unwrap();
    assert_eq!(base.with_overrides(&overrides).log.level, LogLevel::Warn);

    let mut persisted = overrides.to_persisted(&none);
    assert_eq!(
        format!("{persisted:?}"),
        r#"{"leader-schedule-limit": "9", "location-labels": "", "log.level": "warn"}"#
    );
    assert_eq!(Overrides::from_persisted(&persisted), overrides);

    let reset = change(&overrides, &base, "log.level leader-schedule-limit location-labels");
    persisted.extend(reset.unwrap().to_persisted(&overrides));
    assert_eq!(base.with_overrides(&Overrides::from_persisted(&persisted)), base);
}

#[test]
fn reset_must_leave_related_settings_valid() {
    let overrides = set("location-labels=zone isolation-level=zone").unwrap();
    assert!(change(&overrides, &Config::default(), "location-labels").is_err());
}

#[test]
fn region_limits_follow_an_override_unless_the_node_sets_a_compatible_value() {
    let overrides = set("coprocessor.region-split-size=200MiB").unwrap();
    for (local, max_mib) in [
        ("", 300),
        ("coprocessor.region-split-size=8MiB", 300),
        ("coprocessor.region-max-size=1GiB", 1024),
        ("coprocessor.region-max-size=100MiB", 300),
    ] {
        let base = configured(local);
        let regions = base.with_overrides(&overrides).coprocessor;
        assert_eq!(regions.region_max_size, ByteSize::mib(max_mib), "{local}");
        assert_eq!(regions.region_max_keys, 3_000_000, "{local}");
        assert!(change(&overrides, &base, "log.level=debug").is_ok(), "{local}");
    }
}

#[test]
fn node_skips_overrides_that_it_cannot_apply() {
    let entries = [("gc.new", "1"), ("log.level", "new"), ("memory.limit", "1GiB")];
    let overrides = Overrides(entries.map(|(name, value)| (name.into(), value.into())).into());
    assert_eq!(Config::default().with_overrides(&overrides), Config::default());
}

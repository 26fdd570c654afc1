//! Parsing of times and durations. The golden file of the casts pins more of TiDB's results.

use mysql_types::{DateRules, Duration, Fsp, Outcome, Time, TimeKind, TimeZone};
use proptest::prelude::*;

use super::{parts, zone};
use crate::seeded;

static UTC: TimeZone = TimeZone::UTC;

fn lenient(zone: &TimeZone) -> DateRules<'_> {
    DateRules { zone, allows_zero_in_date: true, allows_invalid_dates: true }
}

fn parse(text: &str, kind: TimeKind, rules: DateRules<'_>) -> Option<String> {
    let time = Time::parse(text.as_bytes(), kind, Fsp::MIN, rules).ok()?;
    Some(time.exact().unwrap().to_string())
}

#[test]
fn rules_decide_which_dates_are_valid() {
    let lenient = lenient(&UTC);
    let no_zeros = DateRules { allows_zero_in_date: false, ..lenient };
    let calendar = DateRules { allows_invalid_dates: false, ..lenient };
    for (text, expected) in [
        ("0000-00-00", [true, true, true]),
        ("2021-00-09", [true, false, true]),
        ("2024-02-29", [true, true, true]),
        ("2100-02-29", [true, true, false]),
        ("2021-13-01", [false, false, false]),
    ] {
        let is_valid = |rules| parse(text, TimeKind::Date, rules).is_some();
        assert_eq!([lenient, no_zeros, calendar].map(is_valid), expected, "{text}");
    }
}

#[test]
fn suffixes_and_carries_follow_the_session_zone() {
    let berlin = zone("Europe/Berlin");
    for (text, kind, expected) in [
        ("2021-07-01 10:00:00Z", TimeKind::DateTime, Some("2021-07-01 12:00:00")),
        ("2021-01-01 00:30:00+05:30", TimeKind::DateTime, Some("2020-12-31 20:00:00")),
        ("2021-03-28 01:59:59.5", TimeKind::DateTime, Some("2021-03-28 03:00:00")),
        ("2021-03-28 02:30:00", TimeKind::DateTime, Some("2021-03-28 02:30:00")),
        ("2021-03-28 02:30:00", TimeKind::Timestamp, None),
        ("1970-01-01 01:00:00", TimeKind::Timestamp, None),
        ("2038-01-19 04:14:07", TimeKind::Timestamp, Some("2038-01-19 04:14:07")),
        ("2038-01-19 04:14:08", TimeKind::Timestamp, None),
    ] {
        assert_eq!(parse(text, kind, lenient(&berlin)).as_deref(), expected, "{text}");
    }
}

#[test]
fn a_number_implies_its_type_and_precision() {
    let rules = lenient(&UTC);
    let infer = |text: &str| Time::infer_from_decimal(text.parse().unwrap(), rules).unwrap();
    assert_eq!(infer("700101.9").to_string(), "1970-01-01");
    assert_eq!(infer("691231235958.25").to_string(), "2069-12-31 23:59:58.25");
    let time = Time::infer_from_f64(20_210_304_050_607.5, rules).unwrap();
    assert_eq!((time.parts().microsecond, time.fsp()), (500_000, Fsp::MIN));
}

proptest! {
    #![proptest_config(seeded(2000))]

    #[test]
    fn printed_times_parse_back(parts in parts()) {
        let time = Time::new(parts, TimeKind::DateTime, Fsp::MAX).unwrap();
        let rules = lenient(&UTC);
        let parsed = Time::parse(time.to_string().as_bytes(), time.kind(), time.fsp(), rules);
        prop_assert_eq!(parsed, Ok(Outcome::Exact(time)));
    }

    #[test]
    fn printed_durations_parse_back(micros in -3_020_399_000_000..=3_020_399_000_000_i64) {
        let duration = Duration::from_nanos(micros * 1000, Fsp::MAX);
        for text in [duration.to_string(), duration.to_decimal().to_string()] {
            let parsed = Duration::parse(text.as_bytes(), Fsp::MAX, lenient(&UTC));
            prop_assert_eq!(parsed, Ok(Outcome::Exact(duration)));
        }
    }

    #[test]
    fn any_text_gives_an_error_or_a_value_in_range(
        text in "([0-9]{0,4}[-:. +TZx]?){0,9}|[0-9]{0,22}(\\.[0-9]{0,9})?[-+Z]?[0-9:]{0,5}",
        fsp in (0..=6).prop_map(Fsp::new),
    ) {
        let text = text.as_bytes();
        let rules = lenient(&UTC);
        let as_string = Time::parse(text, TimeKind::DateTime, fsp, rules).map(Outcome::value);
        let as_number = Time::parse_number(text, TimeKind::DateTime, fsp, rules);
        for time in [as_string, as_number].into_iter().flatten() {
            prop_assert_eq!(time.with_fsp(Fsp::MAX).round(fsp, rules.zone), Ok(time));
        }
        if let Ok(duration) = Duration::parse(text, fsp, rules) {
            prop_assert!(duration.value().to_nanos().abs() <= Duration::NANOS_MAX);
        }
    }
}

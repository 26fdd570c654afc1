//! Times, durations and time zones.

mod parse;

use mysql_types::{Duration, Fsp, Time, TimeKind, TimeParts, TimeZone};
use proptest::prelude::*;
use proptest::sample::select;

use crate::seeded;

/// Parses a TIMESTAMP. Missing fields are zero, and a fraction has six digits.
fn time(text: &str) -> Time {
    let mut fields = text.split(['-', ' ', ':', '.']).map(|field| field.parse::<u32>().unwrap());
    let [year, month, day, hour, minute, second, microsecond] =
        [(); 7].map(|()| fields.next().unwrap_or(0));
    let [month, day, hour, minute, second] =
        [month, day, hour, minute, second].map(|field| field as u8);
    let parts = TimeParts { year: year as u16, month, day, hour, minute, second, microsecond };
    Time::new(parts, TimeKind::Timestamp, Fsp::MAX).unwrap()
}

fn zone(name: &str) -> TimeZone {
    TimeZone::from_request(name, 0).unwrap()
}

fn parts() -> impl Strategy<Value = TimeParts> {
    let year = prop_oneof![0..=9999u16, Just(2020)];
    (year, 0..=12u8, 0..=31u8, 0..24u8, 0..60u8, 0..60u8, 0..1_000_000u32).prop_map(
        |(year, month, day, hour, minute, second, microsecond)| TimeParts {
            year,
            month,
            day,
            hour,
            minute,
            second,
            microsecond,
        },
    )
}

#[test]
fn stored_form_keeps_dates_outside_the_calendar() {
    let packed = 0x19a8_ff7e_fb01_e848;
    let print = |kind, fsp| Time::from_packed(packed, kind, Fsp::new(fsp)).unwrap().to_string();
    assert_eq!(time("2021-02-31 23:59:59.125000").to_packed(), packed);
    assert_eq!(print(TimeKind::DateTime, -1), "2021-02-31 23:59:59");
    assert_eq!(print(TimeKind::DateTime, 3), "2021-02-31 23:59:59.125");
    assert_eq!(print(TimeKind::Timestamp, 31), "2021-02-31 23:59:59.125000");
    assert_eq!(print(TimeKind::Date, 3), "2021-02-31");
    assert_eq!(Time::zero(TimeKind::DateTime, Fsp::new(1)).to_string(), "0000-00-00 00:00:00.0");
}

#[test]
fn fields_out_of_range_are_rejected() {
    for packed in [1_000_000, 60 << 24, 60 << 30, 24 << 36, (16_384 * 13) << 46, u64::MAX] {
        assert!(Time::from_packed(packed, TimeKind::DateTime, Fsp::MIN).is_err(), "{packed:x}");
    }
    for parts in
        [TimeParts { month: 13, ..Default::default() }, TimeParts { day: 32, ..Default::default() }]
    {
        assert!(Time::new(parts, TimeKind::Date, Fsp::MIN).is_err());
    }
}

#[test]
fn durations_print_with_sign_and_precision() {
    for (nanos, fsp, text) in [
        (0, 0, "00:00:00"),
        (-1000, 6, "-00:00:00.000001"),
        (-3_020_398_250_000_000, 2, "-838:59:58.25"),
        (Duration::NANOS_MAX, 0, "838:59:59"),
        (i64::MIN, 0, "-2562047:47:16"),
    ] {
        assert_eq!(Duration::from_nanos(nanos, Fsp::new(fsp)).to_string(), text);
    }
    assert_eq!(Duration::from_nanos(5, Fsp::MIN), Duration::from_nanos(5, Fsp::MAX));
    assert!(Duration::from_nanos(-5, Fsp::MAX) < Duration::from_nanos(0, Fsp::MIN));
}

#[test]
fn name_takes_precedence_over_offset() {
    let noon = time("2020-07-01 12:00:00.000007");
    let local =
        |name, offset_s| TimeZone::from_request(name, offset_s).unwrap().to_local(noon).unwrap();
    assert_eq!(local("", -(12 * 3600 + 1800)), time("2020-06-30 23:30:00.000007"));
    assert_eq!(local("Europe/Berlin", 3600), time("2020-07-01 14:00:00.000007"));
    assert_eq!(local("UTC", 3600), noon);
    assert_eq!(zone("System").to_utc(local("System", 0)), Ok(noon));
    assert!(zone("").is_utc() && zone("UTC").is_utc() && !zone("Europe/London").is_utc());
}

#[test]
fn unknown_zones_are_rejected() {
    for name in ["Mars/Olympus", "Etc/Unknown", "../zoneinfo/UTC", "Europe"] {
        let error = TimeZone::from_request(name, 0).unwrap_err();
        assert_eq!(error.to_string(), format!("unknown or incorrect time zone: '{name}'"));
    }
    assert!(
        TimeZone::from_request("", 26 * 3600).is_err()
            && TimeZone::from_request("", i64::MIN).is_err()
    );
}

#[test]
fn repeated_hour_resolves_by_the_side_of_utc() {
    for (name, local, utc) in [
        ("America/New_York", "2011-11-06 01:30", "2011-11-06 05:30"),
        ("Europe/Berlin", "2011-10-30 02:30", "2011-10-30 01:30"),
        ("Europe/London", "2011-10-30 01:30", "2011-10-30 01:30"),
    ] {
        assert_eq!(zone(name).to_utc_strict(time(local)), Ok(time(utc)), "{name}");
    }
}

#[test]
fn skipped_time_becomes_the_clock_change() {
    for (name, local, utc) in [
        ("America/New_York", "2011-03-13 02:00", "2011-03-13 07:00"),
        ("America/New_York", "2011-03-13 02:59:59.999999", "2011-03-13 07:00"),
        ("Europe/Berlin", "2011-03-27 02:00", "2011-03-27 01:00"),
        ("Australia/Lord_Howe", "2011-10-02 02:15", "2011-10-01 15:30"),
    ] {
        assert_eq!(zone(name).to_utc(time(local)), Ok(time(utc)), "{name}");
        assert!(zone(name).to_utc_strict(time(local)).is_err(), "{name}");
    }
    // Samoa skipped this whole day.
    assert!(zone("Pacific/Apia").to_utc(time("2011-12-30 12:00")).is_err());
}

#[test]
fn conversion_keeps_zero_and_rejects_impossible_dates() {
    let tokyo = zone("Asia/Tokyo");
    assert_eq!(
        (tokyo.to_local(time("0")), tokyo.to_utc(time("0"))),
        (Ok(time("0")), Ok(time("0")))
    );
    assert_eq!(tokyo.to_local(time("9999-12-31 14:59:59")), Ok(time("9999-12-31 23:59:59")));
    for text in ["2021-02-29", "2021-00-01", "9999-12-31 15:00"] {
        assert!(tokyo.to_local(time(text)).is_err(), "{text}");
    }
    assert!(tokyo.to_utc(time("0000-01-01")).is_err());
}

proptest! {
    #![proptest_config(seeded(2000))]

    #[test]
    fn stored_form_round_trips_and_sorts(left in parts(), right in parts()) {
        let pack = |parts| Time::new(parts, TimeKind::DateTime, Fsp::MAX).unwrap().to_packed();
        let unpack = |parts| Time::from_packed(pack(parts), TimeKind::DateTime, Fsp::MAX).unwrap();
        prop_assert_eq!(unpack(left).parts(), left);
        prop_assert_eq!(pack(left).cmp(&pack(right)), left.cmp(&right));
        prop_assert_eq!(unpack(left).cmp(&unpack(right)), left.cmp(&right));
    }

    #[test]
    fn local_times_survive_a_round_trip(
        parts in parts(),
        name in select(vec!["America/St_Johns", "Europe/Dublin", "Australia/Lord_Howe"]),
    ) {
        let zone = zone(name);
        let utc = Time::new(parts, TimeKind::Timestamp, Fsp::MAX).unwrap();
        match zone.to_local(utc) {
            Ok(local) => {
                prop_assert_eq!(zone.to_local(zone.to_utc_strict(local).unwrap()), Ok(local));
            }
            Err(_) => {
                prop_assert!(parts.year == 0 || parts.month == 0 || !(1..=28).contains(&parts.day));
            }
        }
    }
}

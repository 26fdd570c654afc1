//! `tinykv restore --at`: parses the time, and finds the log and base backup that restore it.

use std::{collections::BTreeSet, time::Duration};

use backup::{Error, Header, Interval, Repository, RestorePoint, format_time};
use runtime::{Clock as _, real::RealClock};
use types::{ClusterId, Code, TimeStamp, timestamp::LOGICAL_END};

use super::{CliError, Global, output};
use crate::cli::Exit;

/// The smallest number that is accepted as a timestamp, in 2001. Smaller numbers are probably Unix
/// times, dates, or durations without a unit.
const TIMESTAMP_MIN: u64 = 1_000_000_000_000 * LOGICAL_END;

/// The lag of raw data that causes a warning. A running backup lags by less.
const RAW_LAG_MAX_MS: u64 = 20_000;

/// The value of `--at`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Choice {
    /// Everything that was saved, in a backup or in a log.
    Latest,
    Time(Time),
}

/// A moment within a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Time {
    At(TimeStamp),
    /// A wall-clock time, in the form of a timestamp.
    Wall(TimeStamp),
    Ago(Duration),
}

pub(super) fn parse_choice(text: &str) -> Result<Choice, &'static str> {
    if text.trim() == "latest" { Ok(Choice::Latest) } else { parse_time(text).map(Choice::Time) }
}

fn parse_time(text: &str) -> Result<Time, &'static str> {
    const EXPECTED: &str = "expected a time with a zone such as 2026-01-31T14:02:00Z, an 18-digit \
                            timestamp, a duration ago such as 10m, or latest";
    let text = text.trim();
    if let Ok(time) = text.parse::<jiff::Timestamp>() {
        let ms = u64::try_from(time.as_millisecond()).unwrap_or(0);
        return Ok(Time::Wall(TimeStamp(ms.saturating_mul(LOGICAL_END))));
    }
    if let Ok(ts @ TIMESTAMP_MIN..) = text.parse::<u64>() {
        return Ok(Time::At(TimeStamp(ts)));
    }

    let duration = text.strip_suffix("ago").or(text.strip_prefix('-')).unwrap_or(text).trim();
    if !duration.ends_with(char::is_alphabetic) {
        return Err(EXPECTED);
    }
    output::parse_duration(duration).map(Time::Ago).map_err(|_| EXPECTED)
}

/// Finds the restore point for `time`. Also returns its formatted wall-clock time.
pub(super) async fn find(
    global: &Global,
    repository: &Repository,
    time: Time,
    cluster: Option<u64>,
) -> Result<(RestorePoint, String), CliError> {
    let now = RealClock::new().wall();
    let cluster = cluster.map(ClusterId);
    let timeline = repository.timeline().await?;
    let mut intervals = timeline.intervals();
    intervals.retain(|interval| cluster.is_none_or(|id| id == interval.log.cluster));

    let (ts, found) = match time {
        Time::At(ts) => {
            intervals.retain(|it| (it.first_ts..=it.last_ts).contains(&ts));
            (ts, intervals)
        }
        Time::Wall(wall) => timeline.locate(&intervals, wall)?,
        Time::Ago(ago) => {
            let wall = TimeStamp::compose(now.saturating_sub(ago).as_millis() as u64, 0);
            timeline.locate(&intervals, wall)?
        }
    };
    check_one_cluster(&found)?;
    let point = timeline.point(found.first().map(|it| it.log.cluster).or(cluster), ts)?;

    let wall = timeline.time_of(&point.head.header, ts);
    if wall.is_none() && matches!(time, Time::Wall(_) | Time::Ago(_)) {
        let message = "the backup has no clock offset for that time, so the restored moment is \
                       wrong if the source's timestamps differed from its clocks";
        output::warn(global, message);
    }
    let wall = format_time(wall.unwrap_or(ts));

    if time != Time::At(ts) && time != Time::Wall(ts) {
        show_how_to_resume(global, &wall, ts);
    }
    Ok((point, wall))
}

/// Returns the last restorable checkpoint of the cluster of `backup`, and its formatted wall-clock
/// time. Returns `None` if `backup` is newer. Fails if an unreadable log may have later changes.
pub(super) async fn latest_after(
    global: &Global,
    repository: &Repository,
    backup: &Header,
) -> Result<Option<(RestorePoint, String)>, CliError> {
    let timeline = repository.timeline().await?;
    let is_of_cluster = |log: &Header| log.cluster == backup.cluster;
    let interval = timeline.intervals().into_iter().rfind(|it| is_of_cluster(&it.log));
    let newest = timeline.heads.iter().rfind(|head| is_of_cluster(&head.header));

    let checked = match newest {
        Some(head) => repository.check_newer_heads(&head.header.name()).await,
        None => repository.lost_heads().await?.pop().map_or(Ok(()), |(_, error)| Err(error)),
    };
    checked.map_err(|error| match error {
        Error::Corrupt { .. } => CliError::from(error)
            .with_cause("The log may have the latest changes. Nothing was restored.")
            .with_remedy(
                "repair it with `tinykv backup verify DIR --remove-damaged`, or choose earlier data \
                 with --backup or --at",
            ),
        error => error.into(),
    })?;

    let ts = interval.map_or(backup.backup_ts, |it| it.last_ts.max(backup.backup_ts));
    if let Some(head) = newest.filter(|head| head.checkpoint > ts) {
        let message = format!(
            "the changes up to {} cannot be restored, because log {} has no complete base",
            format_time(head.checkpoint),
            head.header.name()
        );
        output::warn(global, &message);
    }
    if ts == backup.backup_ts {
        return Ok(None);
    }

    let point = timeline.point(Some(backup.cluster), ts)?;
    let wall = format_time(timeline.time_of(&point.head.header, ts).unwrap_or(ts));
    show_how_to_resume(global, &wall, ts);
    Ok(Some((point, wall)))
}

fn show_how_to_resume(global: &Global, wall: &str, ts: TimeStamp) {
    if !global.quiet {
        eprintln!("restoring to {wall}; if interrupted, resume with --at {}", ts.0);
    }
}

fn check_one_cluster(intervals: &[Interval]) -> Result<(), CliError> {
    let mut clusters: BTreeSet<ClusterId> = BTreeSet::new();
    clusters.extend(intervals.iter().map(|interval| interval.log.cluster));
    if clusters.len() < 2 {
        return Ok(());
    }
    let intervals: Vec<String> = intervals.iter().map(Interval::to_string).collect();
    let message = format!("found backups of several clusters: {}", intervals.join(", "));
    Err(CliError::new(Code::InvalidRequest, message)
        .with_cause("A rebuilt cluster has a new ID. Nothing was restored.")
        .with_remedy("choose one with --cluster ID")
        .with_exit(Exit::Refused))
}

/// Warns if the raw data of a restore to `ts` is complete only up to a much earlier time.
pub(super) fn warn_if_raw_lags(global: &Global, ts: TimeStamp, complete_ts: TimeStamp) {
    if ts.physical_ms() > complete_ts.physical_ms() + RAW_LAG_MAX_MS {
        let message = format!(
            "raw writes after {} may be missing, because the backup was stopped or lagging then",
            format_time(complete_ts)
        );
        output::warn(global, &message);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_times_timestamps_and_durations() {
        let ts = TimeStamp::compose(1_769_847_300_123, 0);
        for text in [&format_time(ts), "2026-01-31 09:15:00.1239+01:00"] {
            assert_eq!(parse_time(text), Ok(Time::Wall(ts)), "{text}");
        }
        assert_eq!(parse_time(&ts.0.to_string()), Ok(Time::At(ts)));
        for text in ["10m", "-10m", "10m ago"] {
            assert_eq!(parse_time(text), Ok(Time::Ago(Duration::from_secs(600))), "{text}");
        }
        assert_eq!(parse_time("9999-01-01T00:00:00Z"), Ok(Time::Wall(TimeStamp::MAX)));
    }

    #[test]
    fn rejects_ambiguous_times() {
        for text in [
            "",
            "10",
            "10 ago",
            "14:02",
            "1769847300",
            "2026-01-31T08:15:00",
            "2026-02-30T00:00:00Z",
        ] {
            assert!(parse_time(text).is_err(), "{text}");
        }
    }
}

//! Works out the times to which a repository can restore.
//!
//! Any backup that was taken during a log is a base for that log. No file records this relation.
//! The intervals therefore stay correct if a release that knows no logs adds or prunes backups.

use std::{collections::BTreeMap, fmt, time::Duration};

use types::{
    ClusterId, TimeStamp,
    timestamp::{LOGICAL_END, utc},
};

use crate::{Error, Head, Header, Manifest, Result, clock::Offsets};

/// The uncertainty up to which a time is converted to a timestamp. An ordinary restart changes the
/// offset by a TSO window of 3 s, and a measurement adds up to 1 s.
const TIME_ERROR_MAX_MS: u64 = 4000;

/// The logs and backups of a repository.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Timeline {
    /// The heads of the logs, oldest first.
    pub heads: Vec<Head>,
    /// The backups with an intact manifest, oldest first.
    pub bases: Vec<BaseInfo>,
    /// The errors of the corrupt heads.
    pub unreadable: Vec<Error>,
    /// The clock offsets of each log, by name.
    pub(crate) offsets: BTreeMap<String, Offsets>,
}

/// The period during which a backup read its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BaseInfo {
    /// The source cluster and the backup timestamp.
    pub header: Header,
    /// No write or range deletion from after this timestamp has affected the backup.
    pub end_ts: TimeStamp,
}

/// A period in which every timestamp can be restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Interval {
    /// The header of the log that covers the period.
    pub log: Header,
    /// The earliest restorable timestamp.
    pub first_ts: TimeStamp,
    /// The latest restorable timestamp.
    pub last_ts: TimeStamp,
    /// The wall-clock times of both timestamps.
    times: [TimeStamp; 2],
}

/// A timestamp, and the log and backup from which to restore it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RestorePoint {
    /// The head of the log.
    pub head: Head,
    /// The header of the base backup.
    pub base: Header,
    /// The timestamp to restore.
    pub ts: TimeStamp,
    /// How to handle a range deletion that may have come before or after `ts`.
    pub on_inexact: OnInexact,
}

/// How a restore treats a range deletion that it cannot order with its timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum OnInexact {
    /// Fails before the first write.
    Fail,
    /// Keeps the deleted keys as they were last saved, and warns.
    KeepKeys,
    /// Applies the deletion, and warns. Only this state can be continued with the rest of the log.
    DeleteKeys,
}

impl BaseInfo {
    pub(crate) fn of(manifest: &Manifest) -> BaseInfo {
        let read_at_ms = manifest.sections.iter().map(|section| section.read_at_ms).max();
        let read_ts = TimeStamp(read_at_ms.unwrap_or(0).saturating_mul(LOGICAL_END));
        BaseInfo { header: manifest.header, end_ts: read_ts.max(manifest.header.backup_ts) }
    }
}

impl Interval {
    /// Returns the first and the last restorable millisecond, in RFC 3339 format.
    pub fn times(&self) -> [String; 2] {
        let [first, last] = self.times;
        let rounded_up = TimeStamp(first.0.saturating_add(LOGICAL_END - 1));
        [rounded_up, last].map(format_time)
    }
}

impl fmt::Display for Interval {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [first, last] = self.times();
        write!(f, "{first} to {last} (cluster {})", self.log.cluster)
    }
}

impl Timeline {
    /// Returns the restorable intervals, oldest first.
    pub fn intervals(&self) -> Vec<Interval> {
        let interval = |head: &Head| {
            let first_ts = self.bases_at(head, head.checkpoint).map(|base| base.end_ts).min()?;
            let offsets = self.offsets_of(&head.header);
            let times = [offsets.times_at(first_ts)[1], offsets.times_at(head.checkpoint)[0]];
            Some(Interval { log: head.header, first_ts, last_ts: head.checkpoint, times })
        };
        self.heads.iter().filter_map(interval).collect()
    }

    /// Chooses the log and the newest base from which to restore `ts`.
    ///
    /// # Errors
    /// Returns [`Error::NotRestorable`] if no interval contains `ts`. Returns the error of a corrupt
    /// head instead if there is one, because its log may have contained `ts`.
    pub fn point(&self, cluster: Option<ClusterId>, ts: TimeStamp) -> Result<RestorePoint> {
        for head in self.heads.iter().rev() {
            if cluster.is_none_or(|cluster| cluster == head.header.cluster)
                && ts <= head.checkpoint
                && let Some(base) = self.bases_at(head, ts).next_back()
            {
                let on_inexact = OnInexact::DeleteKeys;
                return Ok(RestorePoint { head: head.clone(), base: base.header, ts, on_inexact });
            }
        }
        Err(self.not_restorable(ts))
    }

    /// Returns the timestamp at which the source's clocks showed `time`, and those of `intervals`
    /// that contain that moment. `time` is a wall-clock time in the form of a timestamp.
    ///
    /// # Errors
    /// Returns the errors of [`Timeline::point`], and [`Error::NotRestorable`] if a clock step or a
    /// jump of the timestamps makes the time ambiguous.
    pub fn locate(
        &self,
        intervals: &[Interval],
        time: TimeStamp,
    ) -> Result<(TimeStamp, Vec<Interval>)> {
        let mut first = TimeStamp::MAX;
        let mut last = TimeStamp::ZERO;
        let mut found = Vec::new();
        for interval in intervals {
            for range in self.offsets_of(&interval.log).timestamps_at(time) {
                if *range.start() <= interval.last_ts && *range.end() >= interval.first_ts {
                    first = first.min(*range.start());
                    last = last.max(*range.end());
                    found.push(*interval);
                }
            }
        }
        found.dedup();

        if found.is_empty() {
            return Err(self.not_restorable(time));
        }
        if last.physical_ms() - first.physical_ms() > TIME_ERROR_MAX_MS {
            return Err(Error::NotRestorable(format!(
                "cannot restore to {}: the offset between the source's clocks and its timestamps \
                 changed, so that time is ambiguous; give --at a timestamp from {first} to {last}",
                format_time(time)
            )));
        }
        // The earliest candidate leaves out every write from after `time`.
        Ok((first, found))
    }

    /// Returns the wall-clock time of a timestamp of `log`, if the log has recorded the offset.
    pub fn time_of(&self, log: &Header, ts: TimeStamp) -> Option<TimeStamp> {
        let offsets = self.offsets_of(log);
        offsets.is_known_at(ts).then(|| offsets.times_at(ts)[1])
    }

    fn offsets_of(&self, log: &Header) -> &Offsets {
        self.offsets.get(&log.name()).unwrap_or(Offsets::UNKNOWN)
    }

    fn not_restorable(&self, ts: TimeStamp) -> Error {
        if let Some(error) = self.unreadable.last() {
            return error.clone();
        }
        let intervals: Vec<String> = self.intervals().iter().map(Interval::to_string).collect();
        let reason = if intervals.is_empty() {
            "the repository has no restorable interval".to_owned()
        } else {
            format!("the restorable intervals are {}", intervals.join(", "))
        };
        Error::NotRestorable(format!("cannot restore to {}: {reason}", format_time(ts)))
    }

    /// Returns the older backups that are needed to restore the times from `oldest_ts` on.
    pub(crate) fn bases_for_window(&self, oldest_ts: TimeStamp) -> Vec<Header> {
        let active = self.heads.iter().filter(|head| head.written_ts >= oldest_ts);
        let base = |head: &Head| {
            self.bases_at(head, oldest_ts.min(head.checkpoint)).next_back().map(|base| base.header)
        };
        active.filter_map(base).collect()
    }

    /// Returns the bases of a log that have no write from after `ts`, oldest first.
    pub(crate) fn bases_at(
        &self,
        head: &Head,
        ts: TimeStamp,
    ) -> impl DoubleEndedIterator<Item = &BaseInfo> {
        self.bases.iter().filter(move |base| head.precedes(&base.header) && base.end_ts <= ts)
    }
}

/// Formats a timestamp as an RFC 3339 time in UTC, with milliseconds.
pub fn format_time(ts: TimeStamp) -> String {
    let ms = ts.physical_ms();
    utc(Duration::from_millis(ms)).replace('Z', &format!(".{:03}Z", ms % 1000))
}

#[cfg(test)]
mod tests {
    use types::ApiMode;

    use super::*;

    fn ts(ms: u64) -> TimeStamp {
        TimeStamp::compose(ms, 0)
    }

    /// Returns two logs of cluster 1 with a gap from 50 to 70, and backups around them.
    fn timeline() -> Timeline {
        let header = |cluster, ms| Header::new(ClusterId(cluster), ApiMode::V2, ts(ms));
        let head = |(start, end)| Head {
            checkpoint: ts(end),
            written_ts: ts(end),
            ..Head::new(header(1, start))
        };
        let base =
            |(cluster, start, end)| BaseInfo { header: header(cluster, start), end_ts: ts(end) };
        let bases = [(1, 5, 12), (1, 15, 20), (2, 22, 22), (1, 30, 40), (1, 60, 60), (1, 75, 75)];
        Timeline {
            heads: [(10, 50), (70, 90)].map(head).into(),
            bases: bases.map(base).into(),
            ..Timeline::default()
        }
    }

    #[test]
    fn time_is_corrected_for_the_offset_or_rejected() {
        let mut timeline = timeline();
        timeline.heads[1].checkpoint = ts(600_000);
        let mut offsets = Offsets::default();
        assert!(offsets.add(ts(70), ts(70), 400));
        assert!(!offsets.add(ts(70), ts(100_000), -400));
        // Timestamps jump by a minute. Later, the clocks are set back by another minute.
        assert!(offsets.add(ts(100_000), ts(170_000), 60_000));
        assert!(offsets.add(ts(400_000), ts(410_000), 120_000));
        let offsets = Offsets::decode(&offsets.encode()).unwrap();
        timeline.offsets.insert(timeline.heads[1].header.name(), offsets);

        let intervals = timeline.intervals();
        let locate = |seconds: u64| timeline.locate(&intervals, ts(seconds * 1000));
        for (time, expected) in [(30, 30), (200, 260), (480, 600)] {
            assert_eq!(locate(time).unwrap().0, ts(expected * 1000));
        }
        for (time, error) in [(105, "ambiguous"), (320, "ambiguous"), (481, "00:08:00.000Z")] {
            assert!(locate(time).unwrap_err().to_string().contains(error), "{time}");
        }
    }

    #[test]
    fn restore_uses_newest_base_that_ended_in_time() {
        for (at, base) in [(20, 15), (39, 15), (40, 30), (50, 30), (75, 75), (90, 75)] {
            assert_eq!(timeline().point(None, ts(at)).unwrap().base.backup_ts, ts(base), "{at}");
        }
        assert!(timeline().point(Some(ClusterId(2)), ts(25)).is_err());
    }

    #[test]
    fn time_outside_intervals_is_rejected_with_the_intervals() {
        for at in [12, 19, 51, 60, 74, 91] {
            let error = timeline().point(None, ts(at)).unwrap_err().to_string();
            assert!(error.contains("00.020Z to 1970-01-01T00:00:00.050Z (cluster 1), "), "{error}");
            assert!(error.contains("00.075Z to 1970-01-01T00:00:00.090Z"), "{error}");
        }
    }
}

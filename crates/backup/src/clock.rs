//! Converts between a log's timestamps and wall-clock time.
//!
//! The *offset* is a timestamp's physical time minus the time on most machines of the cluster. A
//! log records it on both sides of each change. Between two samples, the offset is only known to
//! be between their values.

use std::ops::RangeInclusive;

use types::{
    TimeStamp,
    codec::{self, DecodeError, Reader, Writer},
    timestamp::LOGICAL_END,
};

const VERSION: u8 = 1;

/// The precision of a measured offset. Smaller offsets and changes are noise.
const NOISE_MS: u64 = 1000;

/// The number of samples that a log keeps, which take 256 KiB.
const SAMPLES_MAX: usize = 16_384;

/// The offsets of a log in milliseconds, in timestamp order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Offsets(Vec<(TimeStamp, i64)>);

impl Offsets {
    pub(crate) const UNKNOWN: &Offsets = &Offsets(Vec::new());

    /// Adds the offset at `ts`. The previous measurement was at `previous_ts`. Returns true if the
    /// samples have changed.
    pub(crate) fn add(&mut self, previous_ts: TimeStamp, ts: TimeStamp, offset_ms: i64) -> bool {
        let offset_ms = if offset_ms.unsigned_abs() > NOISE_MS { offset_ms } else { 0 };
        match self.0.last().copied() {
            Some((_, last_ms)) if last_ms.abs_diff(offset_ms) <= NOISE_MS => return false,
            Some((last_ts, last_ms)) if last_ts < previous_ts => {
                self.0.push((previous_ts, last_ms))
            }
            _ => {}
        }
        self.0.push((ts, offset_ms));
        self.0.drain(..self.0.len().saturating_sub(SAMPLES_MAX));
        true
    }

    /// Returns true if the offset at `ts` was measured. Earlier times use the first sample.
    pub(crate) fn is_known_at(&self, ts: TimeStamp) -> bool {
        self.0.first().is_some_and(|(first_ts, _)| *first_ts <= ts)
    }

    /// Returns the earliest and the latest time that the clocks may have shown at `ts`.
    pub(crate) fn times_at(&self, ts: TimeStamp) -> [TimeStamp; 2] {
        let period = self.periods().find(|(period, _)| period.contains(&ts));
        let (_, [low_ms, high_ms]) = period.expect("the periods cover all timestamps");
        [high_ms, low_ms].map(|offset_ms| shift(ts, offset_ms.saturating_neg()))
    }

    /// Returns the ranges of timestamps at which the clocks may have shown `time`.
    pub(crate) fn timestamps_at(
        &self,
        time: TimeStamp,
    ) -> impl Iterator<Item = RangeInclusive<TimeStamp>> {
        let ranges = self.periods().map(move |(period, [low_ms, high_ms])| {
            shift(time, low_ms).max(*period.start())..=shift(time, high_ms).min(*period.end())
        });
        ranges.filter(|range| !range.is_empty())
    }

    /// Returns the periods around the samples, each with its lowest and its highest offset.
    fn periods(&self) -> impl Iterator<Item = (RangeInclusive<TimeStamp>, [i64; 2])> {
        let before = (TimeStamp::ZERO, self.0.first().map_or(0, |sample| sample.1));
        let after = (TimeStamp::MAX, self.0.last().map_or(0, |sample| sample.1));
        let starts = [before].into_iter().chain(self.0.iter().copied());
        let ends = self.0.iter().copied().chain([after]);
        starts.zip(ends).map(|((start, a), (end, b))| (start..=end, [a.min(b), a.max(b)]))
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Writer::new();
        for (ts, offset_ms) in &self.0 {
            out.u64(ts.0).u64(offset_ms.cast_unsigned());
        }
        let mut file = Vec::new();
        codec::put_record(&mut file, VERSION, &out.finish());
        file
    }

    pub(crate) fn decode(file: &[u8]) -> Result<Offsets, DecodeError> {
        let (version, payload, _) = codec::get_record(file)?;
        if version > VERSION {
            return Err(DecodeError::Newer { found: version.into(), known: VERSION.into() });
        }
        let mut reader = Reader::new(payload);
        let mut samples = Vec::new();
        while reader.remaining() > 0 {
            samples.push((TimeStamp(reader.u64()?), reader.u64()?.cast_signed()));
        }
        Ok(Offsets(samples))
    }
}

fn shift(ts: TimeStamp, ms: i64) -> TimeStamp {
    TimeStamp(ts.0.saturating_add_signed(ms.saturating_mul(LOGICAL_END.cast_signed())))
}

//! A sample of an SST's keys, used to estimate how much of the SST lies in a key range.

use std::{
    iter::Sum,
    ops::{Add, Sub},
};

use types::{
    Bytes, KeyRange,
    codec::{self, DecodeError, Reader, Writer},
};

/// The maximum number of samples per SST. A large SST has between half this many and this many.
const SAMPLES_MAX: usize = 128;

/// The number of bytes that each entry adds to the distance between samples, on top of its key and
/// value. It ensures that a long sequence of tombstones is sampled even next to large values.
const ENTRY_WEIGHT: u64 = 128;

/// No SST comes near this many bytes or entries. The limit keeps sums of estimates from overflowing.
const TOTAL_MAX: u64 = 1 << 48;

const RECORD_VERSION: u8 = 1;

/// An amount of data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Size {
    /// The total size of the keys and values.
    pub(super) bytes: u64,
    /// The number of entries that have a value.
    pub(super) values: u64,
    /// The number of entries that delete a key.
    pub(super) tombstones: u64,
}

impl Size {
    pub(super) fn entries(self) -> u64 {
        self.values + self.tombstones
    }

    fn weight(self) -> u64 {
        self.bytes + ENTRY_WEIGHT * self.entries()
    }
}

impl Add for Size {
    type Output = Size;

    fn add(self, other: Size) -> Size {
        Size {
            bytes: self.bytes + other.bytes,
            values: self.values + other.values,
            tombstones: self.tombstones + other.tombstones,
        }
    }
}

impl Sub for Size {
    type Output = Size;

    fn sub(self, other: Size) -> Size {
        Size {
            bytes: self.bytes - other.bytes,
            values: self.values - other.values,
            tombstones: self.tombstones - other.tombstones,
        }
    }
}

impl Sum for Size {
    fn sum<I: Iterator<Item = Size>>(sizes: I) -> Size {
        sizes.fold(Size::default(), Add::add)
    }
}

/// Evenly spaced keys of an SST, each with the total size of the entries up to and including it.
/// The last sample is the SST's last key.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Summary {
    samples: Vec<(Bytes, Size)>,
    /// The size of the largest key and value.
    pub(super) largest_entry: u64,
}

/// The entries between two consecutive samples.
#[derive(Debug)]
pub(super) struct Chunk<'a> {
    /// The previous sample's key, or an empty key for the first chunk.
    pub(super) after: &'a [u8],
    /// The last key of the chunk.
    pub(super) last: &'a Bytes,
    pub(super) size: Size,
}

impl Summary {
    /// Returns a substitute for an unreadable summary, which places all data at `key`.
    pub(super) fn of_one_chunk(key: Bytes, size: Size) -> Summary {
        Summary { samples: vec![(key, size)], largest_entry: size.bytes / size.entries().max(1) }
    }

    /// Returns the size of the whole SST.
    pub(super) fn total(&self) -> Size {
        self.first_samples(self.samples.len())
    }

    /// Returns the approximate memory that the summary uses.
    pub(super) fn memory_bytes(&self) -> u64 {
        self.samples.iter().map(|(key, _)| (size_of::<(Bytes, Size)>() + key.len()) as u64).sum()
    }

    /// Estimates the size of the entries in `range`. A chunk counts towards the range that contains
    /// its last key, so the estimates of adjacent ranges add up exactly.
    pub(super) fn size(&self, range: &KeyRange) -> Size {
        let samples = self.samples_in(range);
        self.first_samples(samples.end) - self.first_samples(samples.start)
    }

    /// Returns the chunks whose last key is in `range`.
    pub(super) fn chunks(&self, range: &KeyRange) -> impl Iterator<Item = Chunk<'_>> + use<'_> {
        self.samples_in(range).map(|index| Chunk {
            after: index.checked_sub(1).map_or(&[], |previous| &self.samples[previous].0),
            last: &self.samples[index].0,
            size: self.samples[index].1 - self.first_samples(index),
        })
    }

    fn samples_in(&self, range: &KeyRange) -> std::ops::Range<usize> {
        let before = |bound: &Bytes| self.samples.partition_point(|(key, _)| key < bound);
        let start = before(&range.start);
        let end = if range.end.is_empty() { self.samples.len() } else { before(&range.end) };
        start..end.max(start)
    }

    /// Returns the size of the entries that the first `count` samples cover.
    fn first_samples(&self, count: usize) -> Size {
        self.samples[..count].last().map(|(_, size)| *size).unwrap_or_default()
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut payload = Writer::new();
        payload.u64(self.largest_entry);
        for (key, size) in &self.samples {
            payload.bytes(key).u64(size.bytes).u64(size.values).u64(size.tombstones);
        }
        let mut record = Vec::new();
        codec::put_record(&mut record, RECORD_VERSION, &payload.finish());
        record
    }

    pub(super) fn decode(record: &[u8]) -> Result<Summary, DecodeError> {
        let (RECORD_VERSION, payload, _) = codec::get_record(record)? else {
            return Err(DecodeError::NewerKind("an SST summary"));
        };
        let mut fields = Reader::new(payload);
        let mut samples = Vec::new();
        let largest_entry = fields.u64()?;
        while fields.remaining() > 0 {
            let key = Bytes::copy_from_slice(fields.bytes()?);
            let bytes = fields.u64()?;
            let values = fields.u64()?;
            let tombstones = fields.u64()?;
            if bytes.max(values).max(tombstones) > TOTAL_MAX {
                return Err(DecodeError::Invalid("sample size"));
            }
            samples.push((key, Size { bytes, values, tombstones }));
        }

        // Estimates subtract an earlier total from a later one.
        let is_cumulative = samples.is_sorted_by(|(_, a), (_, b)| {
            a.bytes <= b.bytes && a.values <= b.values && a.tombstones <= b.tombstones
        });
        if !is_cumulative {
            return Err(DecodeError::Invalid("sample size"));
        }
        Ok(Summary { samples, largest_entry })
    }
}

/// Builds a [`Summary`] from a sequence of entries of unknown length.
#[derive(Debug, Default)]
pub(super) struct Sampler {
    summary: Summary,
    total: Size,
    /// The minimum weight between two samples. It doubles whenever there are too many samples.
    spacing: u64,
}

impl Sampler {
    /// Adds the next entry in key order. A `value_bytes` of `None` is a tombstone.
    pub(super) fn add(&mut self, key: &[u8], value_bytes: Option<usize>) {
        let bytes = (key.len() + value_bytes.unwrap_or(0)) as u64;
        self.summary.largest_entry = self.summary.largest_entry.max(bytes);
        self.total.bytes += bytes;
        match value_bytes {
            Some(_) => self.total.values += 1,
            None => self.total.tombstones += 1,
        }
        if self.total.weight() < self.summary.total().weight() + self.spacing {
            return;
        }
        self.summary.samples.push((Bytes::copy_from_slice(key), self.total));
        if self.summary.samples.len() == SAMPLES_MAX {
            let samples = std::mem::take(&mut self.summary.samples);
            self.summary.samples = samples.into_iter().skip(1).step_by(2).collect();
            self.spacing = self.total.weight() / self.summary.samples.len() as u64;
        }
    }

    /// Returns the size of the entries added so far.
    pub(super) fn total(&self) -> Size {
        self.total
    }

    /// Returns the summary. `last_key` is the key of the last added entry.
    pub(super) fn finish(mut self, last_key: &[u8]) -> Summary {
        if self.summary.total() != self.total {
            self.summary.samples.push((Bytes::copy_from_slice(last_key), self.total));
        }
        self.summary
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: u32) -> Bytes {
        number.to_be_bytes().to_vec().into()
    }

    /// Summarizes 10,000 values of 996 bytes, followed by 10,000 tombstones.
    fn summary() -> Summary {
        let mut sampler = Sampler::default();
        for number in 0..20_000 {
            sampler.add(&key(number), (number < 10_000).then_some(996));
        }
        sampler.finish(&key(19_999))
    }

    #[test]
    fn estimates_locate_values_and_tombstones() {
        let summary = summary();
        assert!((SAMPLES_MAX / 2..=SAMPLES_MAX).contains(&summary.samples.len()));
        let total = Size { bytes: 10_040_000, values: 10_000, tombstones: 10_000 };
        assert_eq!((summary.total(), summary.size(&KeyRange::all())), (total, total));
        let values = summary.size(&KeyRange::new(key(2_000), key(7_000)));
        assert!(values.values.abs_diff(5_000) < 200 && values.tombstones == 0, "{values:?}");
        let tombstones = summary.size(&KeyRange::new(key(12_000), ""));
        assert!(tombstones.tombstones.abs_diff(8_000) < 1_500, "{tombstones:?}");
        assert_eq!(tombstones.values, 0);
        assert_eq!(summary.size(&KeyRange::new(key(7_000), key(2_000))), Size::default());
        assert_eq!(summary.chunks(&KeyRange::all()).map(|chunk| chunk.size).sum::<Size>(), total);
    }

    #[test]
    fn decreasing_totals_are_rejected() {
        let mut summary = summary();
        summary.samples.swap(0, 1);
        assert!(Summary::decode(&summary.encode()).is_err());
    }

    #[test]
    fn overflowing_totals_are_rejected() {
        let mut summary = summary();
        summary.samples.last_mut().unwrap().1.values = u64::MAX;
        assert!(Summary::decode(&summary.encode()).is_err());
    }

    #[test]
    fn encoding_round_trips_and_rejects_truncation() {
        let encoded = summary().encode();
        assert_eq!(Summary::decode(&encoded).unwrap(), summary());
        assert!((0..encoded.len()).all(|len| Summary::decode(&encoded[..len]).is_err()));
    }
}

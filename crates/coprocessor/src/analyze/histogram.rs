//! Builds a histogram from sorted values.

use proto::tipb;

use super::request::Version;

/// An equi-depth histogram. All occurrences of a value fall into the same bucket.
#[derive(Debug)]
pub(super) struct Histogram {
    /// The maximum number of buckets.
    max_buckets: usize,
    /// The number of values per bucket. When all buckets are full, adjacent pairs are merged and
    /// the depth doubles.
    depth: i64,
    distinct: i64,
    buckets: Vec<Bucket>,
}

#[derive(Debug)]
struct Bucket {
    /// The cumulative number of values in this bucket and all earlier buckets.
    count: i64,
    lower: Vec<u8>,
    upper: Vec<u8>,
    /// The number of occurrences of the upper bound.
    repeats: i64,
    /// The number of distinct values in this bucket.
    distinct: i64,
}

impl Histogram {
    /// Creates an empty histogram. `max_buckets` must be at least 1.
    pub(super) fn new(max_buckets: usize) -> Histogram {
        Histogram { max_buckets, depth: 1, distinct: 0, buckets: Vec::new() }
    }

    /// Adds a value. Values must be inserted in ascending order.
    pub(super) fn insert(&mut self, value: &[u8]) {
        // Equal values always share a bucket.
        if let Some(last) = self.buckets.last_mut().filter(|last| last.upper == value) {
            last.count += 1;
            last.repeats += 1;
            return;
        }

        self.distinct += 1;
        while self.buckets.len() == self.max_buckets && !self.last_bucket_has_space() {
            self.halve();
        }

        // Bucket counts are cumulative.
        let count = self.buckets.last().map_or(0, |last| last.count) + 1;
        if self.last_bucket_has_space()
            && let Some(last) = self.buckets.last_mut()
        {
            last.upper.clear();
            last.upper.extend_from_slice(value);
            last.count = count;
            last.repeats = 1;
            last.distinct += 1;
        } else {
            let lower = value.to_vec();
            let upper = value.to_vec();
            self.buckets.push(Bucket { count, lower, upper, repeats: 1, distinct: 1 });
        }
    }

    /// Returns whether the last bucket can take another value.
    fn last_bucket_has_space(&self) -> bool {
        match &self.buckets[..] {
            [.., before, last] => last.count - before.count < self.depth,
            [last] => last.count < self.depth,
            [] => false,
        }
    }

    /// Merges adjacent pairs of buckets and doubles the depth.
    fn halve(&mut self) {
        let mut buckets = std::mem::take(&mut self.buckets).into_iter();
        while let Some(first) = buckets.next() {
            self.buckets.push(match buckets.next() {
                Some(second) => Bucket {
                    lower: first.lower,
                    distinct: first.distinct + second.distinct,
                    ..second
                },
                None => first,
            });
        }
        self.depth *= 2;
    }

    pub(super) fn memory(&self) -> usize {
        let bounds = |bucket: &Bucket| bucket.lower.capacity() + bucket.upper.capacity();
        self.buckets.capacity() * size_of::<Bucket>()
            + self.buckets.iter().map(bounds).sum::<usize>()
    }

    pub(super) fn finish(self, version: Version) -> tipb::Histogram {
        let buckets = self.buckets.into_iter().map(|bucket| tipb::Bucket {
            count: Some(bucket.count),
            lower_bound: Some(bucket.lower.into()),
            upper_bound: Some(bucket.upper.into()),
            repeats: Some(bucket.repeats),
            ndv: (version == Version::Two).then_some(bucket.distinct),
        });
        tipb::Histogram { ndv: Some(self.distinct), buckets: buckets.collect() }
    }
}
